//! [`Config`]: the settings of the library. Command lines and files are read by the package `covey-gateway`.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::hash::HashKey;
use covey_crdt::id::{GatewayName, ModelName, WorkerId};
use covey_crdt::limits::BLOCK_UNITS_MAX;
use covey_mesh::settings::{NetConfig, StateConfig};
use covey_prompt::Tokenizer;
use http::HeaderValue;
use ipnet::IpNet;
use serde::Deserialize;

use crate::index::ReuseSettings;
use crate::policy::{Policy, RoutingMode};
use crate::slo::Slo;
use crate::tuning::Tuning;
use crate::worker_spec::WorkerSpec;

/// Name that stands for all models in settings. It is also the pool of workers whose models are unknown.
pub const ANY_MODEL: &str = "*";

/// Settings of a gateway. [`Config::new`] sets the defaults; assign the fields that differ. Later versions add fields.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// Workers with different IDs. Workers with the same URL are the ranks of one engine, in order.
    pub workers: Vec<WorkerSpec>,
    /// Models of the workers that report none. Requests that name no model mean the first.
    pub models: Vec<ModelName>,
    /// LoRA adapters of the first model, at the workers that report no model.
    pub adapters: Vec<ModelName>,
    /// Further models that exist while they have no worker, such as those of a service that is scaled to zero.
    pub expected_models: Vec<ModelName>,
    /// The mesh. By default, the gateway is alone.
    pub mesh: MeshSettings,
    /// How prompts become token IDs. By default, prompts are compared by their text.
    pub tokens: TokenSettings,
    /// Whether the event endpoints that workers report are used.
    pub discovers_events: bool,
    /// Cache size of each worker, in tokens. By default, the workers report it.
    pub worker_capacity_tokens: Option<u64>,
    /// Tokens that each worker caches in host memory or on disk, unless its own settings state them.
    pub worker_offload_tokens: Option<u64>,
    /// `Authorization` header for requests to workers. If it is set, workers do not get the clients' keys.
    pub worker_authorization: Option<HeaderValue>,
    /// Networks of the workers that can be added at run time, here or on another gateway of the mesh. They get prompts
    /// and `worker_authorization`.
    pub allowed_networks: Vec<IpNet>,
    /// How workers are selected.
    pub policy: Policy,
    /// Cost of loading a token from host memory, as a part of computing it: 0 to 1.
    pub host_cost: f64,
    /// The same for storage, at least `host_cost`.
    pub storage_cost: f64,
    /// Routing mode by model or [`ANY_MODEL`]. It is on for other models.
    pub routing_mode: BTreeMap<ModelName, RoutingMode>,
    /// Whether new conversations wait while live ones fill the caches, by model or [`ANY_MODEL`]. It is on for other
    /// models.
    pub admission: BTreeMap<ModelName, bool>,
    /// The SLO of all base models, and the exceptions. Only the program `covey` reports on them.
    #[doc(hidden)]
    pub slo: Slo,
    #[doc(hidden)]
    pub slo_by_model: BTreeMap<ModelName, Slo>,
    /// Only the simulator changes it.
    #[doc(hidden)]
    pub tuning: Tuning,
    /// How prefill workers pass prompts to decode workers.
    pub transfer: Transfer,
    /// Length of a prompt in tokens from which a prefill worker computes it for a decode worker. 0: decode workers
    /// cannot compute prompts.
    pub prefill_tokens_min: u64,
    /// Number of requests that can wait. With several pools, each can use half of it.
    pub waiting_max: usize,
    /// Time for which a request waits for a slot, or for room in a cache.
    pub queue_timeout: Duration,
    /// Time for which a request waits if its pool has no healthy worker.
    pub cold_start_timeout: Duration,
    /// Time from the first selection of a worker until the first token must arrive; `None` for no limit.
    pub first_token_timeout: Option<Duration>,
    /// Whether a request is sent to a second worker if the first one may have started it, and fails before any output.
    pub retry_started: bool,
    /// Timeout for connecting to a worker.
    pub connect_timeout: Duration,
    /// Time between two health checks of a worker.
    pub health_interval: Duration,
    /// Time between two reads of a worker's models and metrics.
    pub probe_interval: Duration,
}

impl Config {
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
            admission: BTreeMap::new(),
            slo: Slo::default(),
            slo_by_model: BTreeMap::new(),
            tuning: Tuning::DEFAULT,
            transfer: Transfer::default(),
            prefill_tokens_min: 512,
            waiting_max: 10_000,
            queue_timeout: Duration::from_secs(600),
            cold_start_timeout: Duration::ZERO,
            first_token_timeout: None,
            retry_started: true,
            connect_timeout: Duration::from_secs(2),
            health_interval: Self::HEALTH_INTERVAL,
            probe_interval: Duration::from_secs(3),
        }
    }

    /// Checks the relations between the settings.
    ///
    /// # Errors
    /// [`InvalidConfig`] with the first problem.
    pub fn check(&self) -> Result<(), InvalidConfig> {
        if !(1..=BLOCK_UNITS_MAX).contains(&self.mesh.block_bytes) {
            return Err(InvalidConfig::BlockBytes(self.mesh.block_bytes));
        }
        let mut ids = BTreeSet::new();
        match self.workers.iter().find(|worker| !ids.insert(&worker.id)) {
            Some(worker) => Err(InvalidConfig::WorkerTwice(worker.id.clone())),
            None => Ok(()),
        }
    }

    /// Takes the settings that need a restart from `running`: `mesh`, `policy`, `connect_timeout` and
    /// `tokens.block_tokens`. Returns the first one that was different.
    pub fn keep_fixed(&mut self, running: &Self) -> Option<&'static str> {
        fn keep<T: Clone + PartialEq>(new: &mut T, running: &T) -> bool {
            std::mem::replace(new, running.clone()) != *running
        }
        let differences = [
            keep(&mut self.mesh, &running.mesh).then_some("mesh"),
            keep(&mut self.policy, &running.policy).then_some("policy"),
            keep(&mut self.connect_timeout, &running.connect_timeout).then_some("connect_timeout"),
            keep(&mut self.tokens.block_tokens, &running.tokens.block_tokens)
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

    /// Returns what the events of a model's workers do not contain.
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

    /// Returns the time without progress under load after which an engine counts as stalled.
    pub(crate) fn stall_timeout(&self) -> Duration {
        // Three reads in a row, because engines update some counters only every few seconds.
        self.probe_interval * 3 + Duration::from_secs(1)
    }
}

/// Reason why a configuration cannot be used. Fault: the caller. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidConfig {
    /// [`MeshSettings::block_bytes`] is out of range.
    #[error("block_bytes is {0}: use 1 to {BLOCK_UNITS_MAX}")]
    BlockBytes(u32),
    /// Two workers have this ID.
    #[error("two workers have the ID {0}: give one of them another ID")]
    WorkerTwice(WorkerId),
    /// A new configuration changes this setting.
    #[error("{0} cannot change while the gateway runs: keep its value, or restart")]
    NeedsRestart(&'static str),
    /// The name of a model is empty, too long or not printable.
    #[error("{0:?} is not the name of a model: use the name that its engines serve")]
    ModelName(String),
    /// The block size of a model is out of range.
    #[error("the block size is {0} tokens: use that of the engines, 1 to {BLOCK_UNITS_MAX}")]
    BlockTokens(u32),
}

/// Protocol with which prefill workers pass prompts to decode workers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transfer {
    /// The prefill worker responds first. Its response describes the KV blocks.
    #[default]
    Vllm,
    /// Both workers get the request at the same time. The decode worker cannot compute prompts.
    Sglang,
}

/// The gateway as a member of the mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MeshSettings {
    /// Name of the gateway, unique in the mesh.
    pub name: GatewayName,
    /// Name of the mesh. Gateways of other meshes are rejected.
    pub cluster: String,
    /// Key of the block hashes, the same in the whole mesh.
    pub hash_key: HashKey,
    /// Size of a block of text in bytes, at most [`BLOCK_UNITS_MAX`]. All gateways of a mesh need the same.
    pub block_bytes: u32,
    /// Time after which an unused placement expires.
    pub placement_ttl: Duration,
    /// Addresses and secret. `None`: the gateway is alone.
    pub net: Option<NetConfig>,
    /// Where the replica is saved for the next start. `None`: it is not saved.
    pub state: Option<StateConfig>,
}

impl MeshSettings {
    /// Creates the settings of a member of the mesh `covey`. All members need the same `hash_key`, also after a
    /// rotation of the secret.
    ///
    /// # Errors
    /// [`NameError`](covey_crdt::id::NameError) if `name` is not a valid name.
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
            name: GatewayName::new("alone").expect("a valid name"),
            cluster: "covey".to_owned(),
            hash_key: HashKey::ZERO,
            block_bytes: 256,
            placement_ttl: Duration::from_secs(3_600),
            net: None,
            state: None,
        }
    }
}

/// How prompts become token IDs.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TokenSettings {
    /// Tokenizers by model or [`ANY_MODEL`]. Without one, only prompts that consist of token IDs are compared by
    /// tokens.
    pub tokenizers: BTreeMap<ModelName, Arc<Tokenizer>>,
    /// Tokens in a block, until the events of a worker contain it.
    pub block_tokens: Option<u32>,
    /// Tokens in a chunk of chunked local attention, by model or [`ANY_MODEL`]. Events do not contain it.
    pub attention_chunks: BTreeMap<ModelName, NonZeroU32>,
}

impl TokenSettings {
    /// Returns the size of the caches of encoded text, in bytes.
    #[must_use]
    #[doc(hidden)]
    pub fn cached_bytes(&self) -> usize {
        // Several models can share a tokenizer.
        let mut seen = BTreeSet::new();
        let distinct = self
            .tokenizers
            .values()
            .filter(|tokenizer| seen.insert(Arc::as_ptr(tokenizer)));
        distinct.map(|tokenizer| tokenizer.cached_bytes()).sum()
    }
}

/// Returns [`ANY_MODEL`] as a name.
pub(crate) fn any_model() -> ModelName {
    ModelName::new(ANY_MODEL).expect("a valid name")
}
