//! [`Serving`]: the clients and the engines of a scenario, and the method that routes between them.

use covey_engine::EngineConfig;
use covey_router::{Slo, Tuning};
use serde::{Deserialize, Serialize};

use super::CachePlan;
use crate::compare::Method;
use crate::workload::{MODEL, Source};

/// Clients send requests to the gateways, whose routers select engines.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Serving {
    /// The requests. Each goes to a random gateway that is ready.
    pub workload: Source,
    /// Virtual time of the first request in milliseconds. The last one arrives before the fault phase ends.
    pub from_ms: u64,
    /// The engine of each worker that is in no group. The size of its cache is the plan's `capacity_tokens`.
    #[serde(default)]
    pub engine: EnginePlan,
    /// The first workers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<WorkerGroup>,
    /// Whether requests still arrive after the fault phase, until the last session of the workloads has ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_to_end: bool,
    /// How the gateways route.
    #[serde(default)]
    pub method: Method,
    /// Most requests that wait in a gateway; `None` for the product's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_waiting_max: Option<usize>,
    /// The size that gateways assume for each cache, in tokens; `None` for the true one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assumed_cache_tokens: Option<u64>,
    /// Other weights for the routers; `None` for those of the product.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tuning: Option<Tuning>,
    /// The SLO of the gateways; `None` for the product's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slo: Option<Slo>,
}

/// Equal workers with consecutive numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkerGroup {
    /// Its name in faults and reports.
    pub name: String,
    /// Number of its workers.
    pub workers: usize,
    /// The groups with one model are a pool.
    pub model: String,
    /// The part of a request that its workers compute.
    pub role: WorkerRole,
    /// Size of the KV cache on the device.
    pub cache_tokens: u64,
    /// The engine of each worker.
    pub engine: EnginePlan,
}

impl WorkerGroup {
    /// Creates workers that serve whole requests for the default model.
    #[must_use]
    pub fn new(workers: usize, cache_tokens: u64, engine: EnginePlan) -> Self {
        Self {
            name: String::new(),
            workers,
            model: MODEL.to_owned(),
            role: WorkerRole::Both,
            cache_tokens,
            engine,
        }
    }

    /// Returns the size of a worker's larger tier of memory in tokens.
    pub(crate) fn largest_tier_tokens(&self, block_tokens: u32) -> u64 {
        self.cache_tokens
            .max(self.engine.cache.host_blocks * u64::from(block_tokens))
    }
}

/// The part of a request that a worker computes. The hand-over is that of vLLM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WorkerRole {
    /// The prompt and the response.
    #[default]
    Both,
    /// Prompts for decode workers.
    Prefill,
    /// The response, and prompts that are short or have no prefill worker.
    Decode,
}

/// Speed and kind of an engine. The defaults are round numbers of no particular GPU.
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
    /// Speed of loading from host memory; `None` for four times that of the prefill.
    pub host_tokens_per_s: Option<u64>,
    /// Speed at which a decode worker receives the KV blocks of a prompt, at least 1.
    pub transfer_tokens_per_s: u64,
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
            host_tokens_per_s: self.host_tokens_per_s,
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
            host_tokens_per_s: None,
            // 128 KiB for each token, at 80 % of 400 Gbit/s.
            transfer_tokens_per_s: 300_000,
            cache: CachePlan::default(),
        }
    }
}
