//! The parts of a plan that describe request serving: the clients, the engines and the routing method.

use covey_crdt::id::ModelName;
use covey_engine::{EngineConfig, StepCosts};
use covey_router::workers::{Description, ModelCard};
use covey_router::{Slo, Tuning};
use serde::{Deserialize, Serialize};

use super::{AutoscalerPlan, CachePlan, Method, Zone};
use crate::workload::{ClientPlan, MODEL, Source, is_default};

/// The smallest block size. A simulated block's first two tokens encode its ID.
pub(super) const BLOCK_TOKENS_MIN: u32 = 2;

/// Configures a run in which clients send requests through the gateways to simulated engines.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Serving {
    /// The requests. Each goes to a random gateway that is ready.
    #[serde(rename = "workload")]
    pub workload: Source,
    /// Virtual time of the first request in milliseconds. The last one arrives before the fault phase ends.
    #[serde(rename = "from_ms")]
    pub from_ms: u64,
    /// The engine for workers outside `groups`. Their cache size is the plan's `capacity_tokens`.
    #[serde(rename = "engine", default)]
    pub engine: EnginePlan,
    /// The block size of all engines in tokens, or `None` for the smallest block size among the workloads.
    #[serde(rename = "block_tokens")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block_tokens: Option<u32>,
    /// Explicit worker groups, which are assigned worker numbers starting from 0.
    #[serde(rename = "groups", default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<WorkerGroup>,
    /// Whether requests keep arriving after the fault phase, until every session has ended.
    #[serde(rename = "runs_to_end", default, skip_serializing_if = "is_default")]
    pub runs_to_end: bool,
    /// How the gateways route.
    #[serde(rename = "method", default)]
    pub method: Method,
    /// Whether admission control is on. Only the methods `covey` and `covey-events` use it.
    #[serde(rename = "admission_control")]
    #[serde(default, skip_serializing_if = "is_default")]
    pub admission_control: bool,
    /// Maximum number of queued requests per gateway, or `None` for the production default.
    #[serde(rename = "gateway_waiting_max")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_waiting_max: Option<usize>,
    /// How long a request may wait in a gateway's queue, in milliseconds, or `None` for the production default.
    #[serde(rename = "queue_timeout_ms")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_timeout_ms: Option<u64>,
    /// The cache size that gateways assume, in tokens, or `None` for the actual size.
    #[serde(rename = "assumed_cache_tokens")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assumed_cache_tokens: Option<u64>,
    /// Router tuning parameters, or `None` for the production defaults.
    #[serde(rename = "tuning", default, skip_serializing_if = "Option::is_none")]
    pub tuning: Option<Tuning>,
    /// The gateways' SLO, or `None` for the production default.
    #[serde(rename = "slo", default, skip_serializing_if = "Option::is_none")]
    pub slo: Option<Slo>,
    /// The longest time that a request or a probe needs between a gateway and a worker, in milliseconds.
    #[serde(rename = "worker_delay_ms", default)]
    pub worker_delay_ms: u64,
    /// Whether each router's monotonic clock starts with its process, instead of showing the time of the run.
    #[serde(rename = "has_local_clocks")]
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_local_clocks: bool,
    /// Starts and stops workers according to the load.
    #[serde(rename = "autoscaler")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscaler: Option<AutoscalerPlan>,
    /// The zones, which groups and clients may refer to. Unless the list is empty, it covers all gateways in order.
    #[serde(rename = "zones", default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<Zone>,
    /// Whether the routers and mesh nodes are told no zones. Requests still pay the delays between zones.
    #[serde(rename = "ignores_zones", default, skip_serializing_if = "is_default")]
    pub ignores_zones: bool,
    /// Changes the routers' random choices, and nothing else.
    #[serde(rename = "router_seed", default, skip_serializing_if = "is_default")]
    pub router_seed: u64,
}

/// Identical workers with consecutive numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkerGroup {
    /// The name by which faults and reports refer to the group.
    #[serde(rename = "name")]
    pub name: String,
    /// Number of workers in the group.
    #[serde(rename = "workers")]
    pub workers: usize,
    /// The model that the workers serve. All groups with the same model form a pool.
    #[serde(rename = "model")]
    pub model: String,
    /// The workers' role in prefill/decode disaggregation.
    #[serde(rename = "role")]
    pub role: WorkerRole,
    /// Each worker's GPU KV cache size.
    #[serde(rename = "cache_tokens")]
    pub cache_tokens: u64,
    /// The engine of each worker.
    #[serde(rename = "engine")]
    pub engine: EnginePlan,
    /// The workers' zone, or `None` if they are next to every gateway.
    #[serde(rename = "zone", default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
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
            zone: None,
        }
    }

    /// Returns what the workers report about themselves, or `None` if they report nothing.
    pub(crate) fn description(&self) -> Option<Description> {
        let plan = self.engine.description.as_ref()?;
        let parse = |name: &str| {
            ModelName::new(name).expect("model names should have been validated with the plan")
        };

        let base = parse(&self.model);
        let mut models = vec![ModelCard::base(&base)];
        models.extend(
            plan.adapters
                .iter()
                .map(|name| ModelCard::adapter(&parse(name), &base)),
        );

        Some(Description {
            models,
            context_tokens: plan.context_tokens,
            slots: plan.states_slots.then_some(self.engine.running_max as u32),
            ..Description::default()
        })
    }

    /// Returns whether the workers have the model and the adapter that a client requests.
    pub(crate) fn has_model_of(&self, client: &ClientPlan) -> bool {
        let has_adapter = |name| {
            self.engine
                .description
                .as_ref()
                .is_some_and(|plan| plan.adapters.contains(name))
        };
        self.model == client.model && client.adapter.as_ref().is_none_or(has_adapter)
    }

    /// Returns the workers' context length, or `None` if it is unlimited.
    pub(crate) fn context_tokens(&self) -> Option<u64> {
        self.engine.description.as_ref()?.context_tokens
    }

    /// Returns whether the workers can serve a client's requests, however long a gateway estimates them to be.
    pub(crate) fn serves_all_requests_of(&self, client: &ClientPlan) -> bool {
        self.has_model_of(client) && self.context_tokens().is_none()
    }

    /// Returns whether two groups use the same external KV store, assuming that they use one at all.
    pub(crate) fn shares_store_with(&self, other: &Self) -> bool {
        self.model == other.model
            && self.zone == other.zone
            && self.engine.cache.groups == other.engine.cache.groups
            && self.engine.external_store_tokens == other.engine.external_store_tokens
    }

    /// Returns a worker's GPU or host cache size in tokens, whichever is larger.
    pub(crate) fn largest_tier_tokens(&self, block_tokens: u32) -> u64 {
        self.cache_tokens
            .max(self.engine.cache.host_blocks * u64::from(block_tokens))
    }
}

/// A worker's role in prefill/decode (P/D) disaggregation. The handover follows vLLM's protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerRole {
    /// Runs both prefill and decode.
    #[serde(rename = "both")]
    #[default]
    Both,
    /// Prefills prompts for decode workers.
    #[serde(rename = "prefill")]
    Prefill,
    /// Generates responses. Also prefills short prompts, and all prompts when no prefill worker is available.
    #[serde(rename = "decode")]
    Decode,
}

/// An engine's performance model and cache layout. The defaults are round numbers that match no particular GPU.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EnginePlan {
    /// Prefill rate at the start of a prompt.
    #[serde(rename = "prefill_tokens_per_s")]
    pub prefill_tokens_per_s: u32,
    /// The context length at which prefilling a token takes twice as long, or 0 for a constant rate.
    #[serde(rename = "attention_tokens")]
    pub attention_tokens: u32,
    /// Maximum number of prompt tokens per step (chunked prefill).
    #[serde(rename = "chunk_tokens")]
    pub chunk_tokens: u32,
    /// Minimum step duration in microseconds, or 0 if decoding takes no time.
    #[serde(rename = "decode_step_us")]
    pub decode_step_us: u64,
    /// The rate at which decoding reads context tokens, or 0 if reading takes no time.
    #[serde(rename = "decode_read_tokens_per_s")]
    pub decode_read_tokens_per_s: u64,
    /// Overheads, and the costs that grow with the batch size.
    #[serde(rename = "costs", skip_serializing_if = "StepCosts::is_zero")]
    pub costs: StepCosts,
    /// Maximum number of concurrently running requests.
    #[serde(rename = "running_max")]
    pub running_max: usize,
    /// Maximum number of queued requests. The engine rejects any more with status 503.
    #[serde(rename = "waiting_max")]
    pub waiting_max: usize,
    /// The rate of loading from host memory, or `None` for four times the prefill rate.
    #[serde(rename = "host_tokens_per_s")]
    pub host_tokens_per_s: Option<u64>,
    /// The KV transfer rate from prefill to decode workers. Must be at least 1.
    #[serde(rename = "transfer_tokens_per_s")]
    pub transfer_tokens_per_s: u64,
    /// Attention groups and host memory.
    #[serde(rename = "cache")]
    pub cache: CachePlan,
    /// The size of the shared external KV store, or `None` if the engine uses no store.
    #[serde(rename = "external_store_tokens")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external_store_tokens: Option<u64>,
    /// The rate of loading from the external KV store, or `None` for four times the prefill rate.
    #[serde(rename = "external_store_tokens_per_s")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external_store_tokens_per_s: Option<u64>,
    /// The GPU cache size in the engine's metrics, or `None` for the actual size.
    #[serde(rename = "reported_cache_tokens")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reported_cache_tokens: Option<u64>,
    /// Whether responses leave out `cached_tokens`.
    #[serde(rename = "omits_cached_tokens", skip_serializing_if = "is_default")]
    pub omits_cached_tokens: bool,
    /// Whether the metrics leave out the start time, so that gateways must infer restarts from the counters.
    #[serde(rename = "omits_start_time", skip_serializing_if = "is_default")]
    pub omits_start_time: bool,
    /// What the engine reports about itself, or `None` if the gateways take its model from their settings.
    #[serde(rename = "description", skip_serializing_if = "Option::is_none")]
    pub description: Option<DescriptionPlan>,
}

/// What gateways learn by probing an engine, besides its base model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DescriptionPlan {
    /// The loaded LoRA adapters. Requests for other adapters get status 404.
    #[serde(rename = "adapters")]
    pub adapters: Vec<String>,
    /// The context length, or `None` for no limit. Longer requests get status 400.
    #[serde(rename = "context_tokens")]
    pub context_tokens: Option<u64>,
    /// Whether the engine states how many requests it runs concurrently. If not, gateways have to learn that.
    #[serde(rename = "states_slots")]
    pub states_slots: bool,
}

impl EnginePlan {
    /// Builds the engine model's configuration for the given cache size and block size. The caller attaches the
    /// external KV store, because several engines share it.
    #[must_use]
    pub fn config(&self, cache_tokens: u64, block_tokens: u32, hash_seed: u64) -> EngineConfig {
        EngineConfig {
            cache_tokens,
            block_tokens,
            groups: self.cache.groups.clone(),
            host_tokens: self.cache.host_blocks * u64::from(block_tokens),
            has_self_describing_events: self.cache.has_self_describing_events,
            host_tokens_per_s: self.host_tokens_per_s,
            external_store: None,
            external_store_tokens_per_s: self.external_store_tokens_per_s,
            prefill_tokens_per_s: self.prefill_tokens_per_s,
            attention_tokens: self.attention_tokens,
            chunk_tokens: self.chunk_tokens,
            decode_step_us: self.decode_step_us,
            decode_read_tokens_per_s: self.decode_read_tokens_per_s,
            costs: self.costs,
            running_max: self.running_max,
            waiting_max: self.waiting_max,
            hash_seed,
            // A trace may have been recorded on a fleet with larger caches.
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
            costs: StepCosts::default(),
            running_max: 256,
            waiting_max: 100_000,
            host_tokens_per_s: None,
            // 128 KiB per token, at 80 % of 400 Gbit/s.
            transfer_tokens_per_s: 300_000,
            cache: CachePlan::default(),
            external_store_tokens: None,
            external_store_tokens_per_s: None,
            reported_cache_tokens: None,
            omits_cached_tokens: false,
            omits_start_time: false,
            description: None,
        }
    }
}
