//! [`Serving`]: the clients and the engines of a scenario, and the method that routes between them.

use covey_engine::EngineConfig;
use covey_router::index::ReuseSettings;
use serde::{Deserialize, Serialize};

use super::CachePlan;
use crate::compare::Method;
use crate::workload::Source;

/// Clients send requests to the gateways, whose routers select engines.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Serving {
    /// The requests. Each goes to a random gateway that is ready.
    pub workload: Source,
    /// Virtual time of the first request in milliseconds. The last one arrives before the fault phase ends.
    pub from_ms: u64,
    /// The engine of each worker. The size of its cache is the plan's `capacity_tokens`.
    #[serde(default)]
    pub engine: EnginePlan,
    /// How the gateways route.
    #[serde(default)]
    pub method: Method,
    /// Most requests that wait in a gateway; `None` for the product's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_waiting_max: Option<usize>,
}

/// Speed and kind of an engine. The defaults resemble a model with 8 billion parameters on one H100.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EnginePlan {
    /// Tokens per second at the start of a prompt.
    pub prefill_tokens_per_s: u32,
    /// Length of the context at which a prompt token takes twice as long, in tokens; 0 for a constant rate.
    pub attention_tokens: u32,
    /// Most prompt tokens in one step.
    pub chunk_tokens: u32,
    /// Shortest step in microseconds; 0 if decoding takes no time.
    pub decode_step_us: u64,
    /// Tokens of context that decoding requests read per second; 0 if that takes no time.
    pub decode_read_tokens_per_s: u64,
    /// Most requests that run at the same time.
    pub running_max: usize,
    /// Most requests that wait. The engine rejects further ones with status 503.
    pub waiting_max: usize,
    /// Attention groups and host memory.
    pub cache: CachePlan,
}

impl EnginePlan {
    /// Returns the configuration of an engine with this size of its cache and of its blocks.
    #[must_use]
    pub fn config(&self, cache_tokens: u64, block_tokens: u32, hash_seed: u64) -> EngineConfig {
        EngineConfig {
            cache_tokens,
            block_tokens,
            groups: self.cache.groups.clone(),
            host_tokens: self.cache.host_blocks * u64::from(block_tokens),
            has_self_describing_events: self.cache.has_self_describing_events,
            host_cost_percent: (ReuseSettings::default().host_cost * 100.0).round() as u32,
            prefill_tokens_per_s: self.prefill_tokens_per_s,
            attention_tokens: self.attention_tokens,
            chunk_tokens: self.chunk_tokens,
            decode_step_us: self.decode_step_us,
            decode_read_tokens_per_s: self.decode_read_tokens_per_s,
            running_max: self.running_max,
            waiting_max: self.waiting_max,
            hash_seed,
            // Traces come from fleets with other caches.
            rejects_long_requests: false,
            has_events: true,
            reports_each_token: false,
        }
    }
}

impl Default for EnginePlan {
    fn default() -> Self {
        Self {
            prefill_tokens_per_s: 20_000,
            attention_tokens: 64_000,
            chunk_tokens: 8_192,
            decode_step_us: 10_000,
            decode_read_tokens_per_s: 20_000_000,
            running_max: 256,
            waiting_max: 100_000,
            cache: CachePlan::default(),
        }
    }
}
