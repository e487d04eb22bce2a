//! [`Config`] holds the library's settings. Parsing command lines and settings files is left to `covey-gateway`.

mod policy;
mod reuse_settings;
mod worker_spec;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use covey_crdt::hash::HashKey;
use covey_crdt::id::{GatewayName, ModelName, WorkerId, ZoneName};
use covey_crdt::limits::BLOCK_UNITS_MAX;
use covey_mesh::net_config::{NetConfig, StateConfig};
use covey_prompt::Tokenizer;
use http::HeaderValue;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use self::policy::{Policy, RoutingMode, UnknownName};
pub use self::reuse_settings::ReuseSettings;
pub use self::worker_spec::{InvalidWorker, Role, WorkerSpec, is_localhost};
use crate::engine::any_model;
use crate::slo::Slo;
use crate::tuning::Tuning;

/// The most workers that a mesh tracks, and therefore that a gateway accepts. Each data-parallel rank is one worker.
///
/// Gateways stop adding records at half the replica's hard limit, at which they would reject different ones.
pub const MESH_WORKERS_MAX: usize = covey_crdt::limits::WORKERS_MAX / 2;

/// The running configuration. A reload replaces it for all parts of the router at once.
pub(crate) type SharedConfig = Arc<ArcSwap<Config>>;

/// A gateway's settings. Start from [`Config::new`] and assign the fields that you want to change. Later versions may
/// add fields.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The workers, which must have unique IDs. Workers with the same URL are the data-parallel ranks of one engine, in
    /// order.
    pub workers: Vec<WorkerSpec>,
    /// The models assumed for workers that report none. The first is the default for requests without a model.
    pub models: Vec<ModelName>,
    /// The first model's LoRA adapters, assumed for workers that report no model.
    pub adapters: Vec<ModelName>,
    /// Additional models that are known even without a worker, such as those of a service that is scaled to zero.
    pub expected_models: Vec<ModelName>,
    /// Additional zones in which workers may be added at run time, such as that of a service that is scaled to zero.
    /// The gateway's own zone and the zones of `workers` are always allowed.
    pub allowed_zones: Vec<ZoneName>,
    /// The mesh settings. By default, the gateway runs standalone.
    pub mesh: MeshSettings,
    /// The tokenizer settings. By default, prompts are compared by their text.
    pub tokens: TokenSettings,
    /// Whether to subscribe to the KV event endpoints that workers advertise.
    pub discovers_events: bool,
    /// Each worker's KV cache size in tokens. By default, the size that the worker reports is used.
    pub worker_capacity_tokens: Option<u64>,
    /// The tokens that each worker can offload to host memory or disk. [`WorkerSpec::offload_tokens`] takes precedence.
    pub worker_offload_tokens: Option<u64>,
    /// The `Authorization` header for requests to workers. If set, the clients' API keys are not forwarded.
    pub worker_authorization: Option<HeaderValue>,
    /// The networks in which workers may be added at run time, through any gateway in the mesh. Such workers receive
    /// prompts and `worker_authorization`.
    pub allowed_networks: Vec<IpNet>,
    /// The load balancing policy.
    pub policy: Policy,
    /// The cost of loading a token from host memory, relative to recomputing it, from 0 to 1.
    pub host_cost: f64,
    /// The relative cost of loading a token from storage. Treated as at least `host_cost`.
    pub storage_cost: f64,
    /// The routing mode per model or for [`ANY_MODEL`](crate::ANY_MODEL). Defaults to on.
    pub routing_mode: BTreeMap<ModelName, RoutingMode>,
    /// Whether admission control is enabled, per model or for [`ANY_MODEL`](crate::ANY_MODEL). It queues new conversations while active
    /// ones fill the KV caches, and enforces the concurrency limits that Covey has learned. Defaults to disabled.
    pub admission_control: BTreeMap<ModelName, bool>,
    /// The default SLO for base models. A zone that is about to miss it spills over. Only the `covey` binary reports on
    /// SLOs.
    #[doc(hidden)]
    pub slo: Slo,
    /// Per-model overrides of `slo`.
    #[doc(hidden)]
    pub slo_by_model: BTreeMap<ModelName, Slo>,
    /// The scoring and admission control parameters. Only the simulator changes them.
    #[doc(hidden)]
    pub tuning: Tuning,
    /// The KV transfer protocol for prefill/decode (P/D) disaggregation.
    pub transfer: Transfer,
    /// The shortest prompt, in tokens, that is sent to a separate prefill worker. Use 0 if decode workers cannot run a
    /// prefill themselves.
    pub prefill_tokens_min: u64,
    /// The maximum number of queued requests per pool. In a full queue, the tenant with the most requests loses one.
    pub waiting_max: usize,
    /// How long a request may wait for a free slot or for KV cache headroom.
    pub queue_timeout: Duration,
    /// How long a request may wait while its pool has no healthy worker.
    pub cold_start_timeout: Duration,
    /// The time allowed from the first worker selection to the first token, or `None` for no limit.
    pub first_token_timeout: Option<Duration>,
    /// Whether to fail over when a worker fails before any output, but may already have started the request.
    pub retry_started: bool,
    /// Whether a worker that stalls, or fails far more requests than its pool, is avoided for a while.
    pub eject_outliers: bool,
    /// How long the autoscaling signal keeps its earlier value during an outage. Zero disables this.
    pub autoscaling_hold: Duration,
    /// Timeout for connecting to a worker.
    pub connect_timeout: Duration,
    /// The interval between a worker's health checks.
    pub health_interval: Duration,
    /// The interval at which a worker's models and metrics are polled.
    pub probe_interval: Duration,
}

impl Config {
    /// Default of [`Self::autoscaling_hold`].
    pub const AUTOSCALING_HOLD: Duration = Duration::from_hours(1);
    /// Default of [`Self::health_interval`].
    pub const HEALTH_INTERVAL: Duration = Duration::from_secs(1);

    /// Creates a configuration with the defaults: no mesh and no tokenizer. The workers report their models.
    #[must_use]
    pub fn new(workers: Vec<WorkerSpec>) -> Self {
        Self {
            workers,
            models: Vec::new(),
            adapters: Vec::new(),
            expected_models: Vec::new(),
            allowed_zones: Vec::new(),
            mesh: MeshSettings::default(),
            tokens: TokenSettings::default(),
            discovers_events: true,
            worker_capacity_tokens: None,
            worker_offload_tokens: None,
            worker_authorization: None,
            allowed_networks: Vec::new(),
            policy: Policy::default(),
            host_cost: ReuseSettings::default().host_cost,
            storage_cost: ReuseSettings::default().storage_cost,
            routing_mode: BTreeMap::new(),
            admission_control: BTreeMap::new(),
            slo: Slo::default(),
            slo_by_model: BTreeMap::new(),
            tuning: Tuning::DEFAULT,
            transfer: Transfer::default(),
            prefill_tokens_min: 512,
            waiting_max: 10_000,
            // The OpenAI and Anthropic SDKs time out after ten minutes, and must get the rejection before that.
            queue_timeout: Duration::from_mins(9),
            cold_start_timeout: Duration::ZERO,
            first_token_timeout: None,
            retry_started: true,
            eject_outliers: true,
            autoscaling_hold: Self::AUTOSCALING_HOLD,
            connect_timeout: Duration::from_secs(2),
            health_interval: Self::HEALTH_INTERVAL,
            probe_interval: Duration::from_secs(3),
        }
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn check(&self) -> Result<(), InvalidConfig> {
        if !(1..=BLOCK_UNITS_MAX).contains(&self.mesh.block_bytes) {
            return Err(InvalidConfig::BlockBytes(self.mesh.block_bytes));
        }

        if self.workers.len() > MESH_WORKERS_MAX {
            return Err(InvalidConfig::TooManyWorkers(self.workers.len()));
        }

        let mut ids = BTreeSet::new();
        for worker in &self.workers {
            if !ids.insert(&worker.id) {
                return Err(InvalidConfig::DuplicateWorkerId(worker.id.clone()));
            }
        }

        Ok(())
    }

    /// Resets the settings that need a restart to their values in `running`: `mesh`, `policy` and
    /// `tokens.block_tokens`. Returns the name of the first one that differed.
    pub fn keep_fixed(&mut self, running: &Self) -> Option<&'static str> {
        /// Overwrites `new` with `running`, and returns whether they differed.
        fn restore<T: Clone + PartialEq>(new: &mut T, running: &T) -> bool {
            let differs = new != running;
            new.clone_from(running);
            differs
        }

        let differences = [
            restore(&mut self.mesh, &running.mesh).then_some("mesh"),
            restore(&mut self.policy, &running.policy).then_some("policy"),
            restore(&mut self.tokens.block_tokens, &running.tokens.block_tokens)
                .then_some("tokens.block_tokens"),
        ];
        differences.into_iter().flatten().next()
    }

    /// Returns the SLO of a base model.
    #[must_use]
    #[doc(hidden)]
    pub fn slo_of(&self, model: &ModelName) -> Slo {
        self.slo_by_model.get(model).copied().unwrap_or(self.slo)
    }

    /// Returns the parameters for predicting a model's cache hits that KV events do not provide.
    #[must_use]
    #[doc(hidden)]
    pub fn reuse_settings(&self, model: &ModelName) -> ReuseSettings {
        let chunks = &self.tokens.attention_chunks;
        ReuseSettings {
            chunk_tokens: chunks
                .get(model)
                .or_else(|| chunks.get(&any_model()))
                .copied(),
            host_cost: self.host_cost,
            storage_cost: self.storage_cost,
        }
    }

    /// Returns how long a busy engine may show no progress before it is considered stalled.
    pub(crate) fn stall_timeout(&self) -> Duration {
        // Wait for three polls, because engines update some counters only every few seconds.
        self.probe_interval * 3 + Duration::from_secs(1)
    }
}

/// The reason why a configuration was rejected. The caller must fix it, and any running configuration is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidConfig {
    /// [`MeshSettings::block_bytes`] is out of range.
    #[error("block_bytes is {0}, but must be between 1 and {BLOCK_UNITS_MAX}")]
    BlockBytes(u32),
    /// Two workers have this ID.
    #[error("two workers have the ID {0}: worker IDs must be unique")]
    DuplicateWorkerId(WorkerId),
    /// This setting cannot be changed without a restart.
    #[error("{0} cannot change while the gateway is running: revert the change, or restart")]
    NeedsRestart(&'static str),
    /// There are this many workers, which is more than a mesh tracks.
    #[error(
        "there are {0} workers, counting each data-parallel rank, but the limit is {MESH_WORKERS_MAX}: split the fleet into several meshes"
    )]
    TooManyWorkers(usize),
}

/// The protocol that transfers KV blocks from prefill workers to decode workers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transfer {
    /// The prefill worker responds first. Its response describes the KV blocks.
    #[default]
    Vllm,
    /// Both workers receive the request concurrently. The decode worker cannot run a prefill itself.
    Sglang,
}

/// The settings for joining a gateway mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MeshSettings {
    /// The gateway's name, which must be unique in the mesh.
    pub name: GatewayName,
    /// The mesh's name. Gateways with a different name here are rejected.
    pub cluster: String,
    /// The gateway's zone. It prefers the workers whose [`WorkerSpec::zone`] is the same or unset. Without a zone, it
    /// treats all workers alike.
    pub zone: Option<ZoneName>,
    /// The secret key for block hashes. It must be the same on all gateways.
    pub hash_key: HashKey,
    /// The text block size in bytes, at most [`BLOCK_UNITS_MAX`]. It must be the same on all gateways.
    pub block_bytes: u32,
    /// How long the mesh remembers that a worker has a prompt, after the prompt's last use.
    pub placement_ttl: Duration,
    /// The mesh addresses and secret, or `None` to run standalone.
    pub net: Option<NetConfig>,
    /// Where to save the replicated state for a warm restart, or `None` to not save it.
    pub state: Option<StateConfig>,
}

impl MeshSettings {
    /// Creates the settings for a member of the default mesh, `covey`. All members need the same `hash_key`, even after
    /// the mesh secret is rotated.
    ///
    /// # Errors
    /// Returns [`NameError`](covey_crdt::id::NameError) if `name` is invalid.
    pub fn new(
        name: &str,
        net: NetConfig,
        hash_key: HashKey,
    ) -> Result<Self, covey_crdt::id::NameError> {
        Ok(Self {
            name: GatewayName::new(name)?,
            hash_key,
            net: Some(net),
            ..Self::default()
        })
    }
}

impl Default for MeshSettings {
    fn default() -> Self {
        Self {
            name: GatewayName::new("alone").expect("the default gateway name should be valid"),
            cluster: "covey".to_owned(),
            zone: None,
            hash_key: HashKey::ZERO,
            block_bytes: 256,
            placement_ttl: Duration::from_secs(3_600),
            net: None,
            state: None,
        }
    }
}

/// The settings for matching prompts by token IDs.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TokenSettings {
    /// The tokenizer per model or for [`ANY_MODEL`](crate::ANY_MODEL). Without one, only prompts that arrive as token IDs are matched by
    /// tokens.
    pub tokenizers: BTreeMap<ModelName, Arc<Tokenizer>>,
    /// The block size in tokens, used until a worker's KV events reveal it.
    pub block_tokens: Option<u32>,
    /// The chunk size of chunked local attention in tokens, per model or for [`ANY_MODEL`](crate::ANY_MODEL). KV events do not include
    /// it.
    pub attention_chunks: BTreeMap<ModelName, NonZeroU32>,
}
