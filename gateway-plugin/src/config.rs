//! Configuration of the library.
//!
//! Not here: command lines and files (`covey-gateway`), addresses and secret of the mesh
//! ([`NetConfig`](covey_mesh::net::NetConfig)).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::hash::HashKey;
use covey_crdt::id::{GatewayName, ModelName, NameError, WorkerId};
use covey_crdt::limits::BLOCK_UNITS_MAX;
use covey_mesh::net::{NetConfig, derive_hash_key};
use http::HeaderValue;

use crate::policy::{Policy, RoutingMode};
use crate::request::Tokenizer;
use crate::runtime::runner::Source;
use crate::runtime::workers::WorkerSpec;

/// Configuration of [`Covey`](crate::Covey). [`Config::new`] sets the defaults.
#[derive(Clone, Debug)]
pub struct Config {
    /// Workers with different ids. Workers with the same URL are the ranks of one engine, in order.
    pub workers: Vec<WorkerSpec>,
    /// Models that the workers serve, at least one. Requests that name no model mean the first.
    pub models: Vec<ModelName>,
    /// The mesh. By default, the gateway is alone.
    pub mesh: MeshSettings,
    /// How prompts become token ids. By default, prompts are compared by their text.
    pub tokens: TokenSettings,
    /// Endpoints of workers' KV events. The coverage of other workers consists of placements.
    pub events: Vec<(WorkerId, Source)>,
    /// Cache size of each worker, in tokens. By default, the workers' metrics contain it.
    pub worker_capacity_tokens: Option<u64>,
    /// `Authorization` header for requests to workers. If it is set, workers do not get the clients' keys.
    pub worker_authorization: Option<HeaderValue>,
    /// How workers are chosen.
    pub policy: Policy,
    /// Routing mode, by model. It is on for models that are missing.
    pub routing_mode: BTreeMap<ModelName, RoutingMode>,
    /// Size of a block of text in bytes, at most [`BLOCK_UNITS_MAX`]. All gateways of a mesh need the same.
    pub block_bytes: u32,
    /// Time after which an unused placement expires.
    pub placement_ttl: Duration,
    /// Length of a prompt in tokens from which a prefill worker computes it for a decode worker. 0: decode workers cannot
    /// compute prompts.
    pub prefill_tokens_min: u64,
    /// Time limit for connecting to a worker.
    pub connect_timeout: Duration,
    /// Pause between two health checks of a worker.
    pub health_interval: Duration,
    /// Pause between two reads of a worker's metrics.
    pub probe_interval: Duration,
}

impl Config {
    /// Creates a configuration with the defaults: no mesh, no tokenizer, no events.
    #[must_use]
    pub fn new(models: Vec<ModelName>, workers: Vec<WorkerSpec>) -> Self {
        Self {
            workers,
            models,
            mesh: MeshSettings::default(),
            tokens: TokenSettings::default(),
            events: Vec::new(),
            worker_capacity_tokens: None,
            worker_authorization: None,
            policy: Policy::default(),
            routing_mode: BTreeMap::new(),
            block_bytes: 256,
            placement_ttl: Duration::from_secs(3_600),
            prefill_tokens_min: 512,
            connect_timeout: Duration::from_secs(2),
            health_interval: Duration::from_secs(1),
            probe_interval: Duration::from_secs(3),
        }
    }

    /// Returns the reason why the library cannot use the configuration.
    pub(crate) fn fault(&self) -> Option<&'static str> {
        let has_id_twice = |(at, worker): (usize, &WorkerSpec)| {
            self.workers[..at].iter().any(|other| other.id == worker.id)
        };
        match self {
            _ if self.models.is_empty() => Some("it has no model"),
            _ if !(1..=BLOCK_UNITS_MAX).contains(&self.block_bytes) => {
                Some("the block size is not between 1 and 65536")
            }
            _ if self.workers.iter().enumerate().any(has_id_twice) => {
                Some("two workers have the same id")
            }
            _ => None,
        }
    }
}

/// The gateway as a member of the mesh.
#[derive(Clone, Debug)]
pub struct MeshSettings {
    /// Name of the gateway, unique in the mesh.
    pub name: GatewayName,
    /// Name of the mesh. Gateways of other meshes are rejected.
    pub cluster: String,
    /// Key of the block hashes, the same in the whole mesh.
    pub hash_key: HashKey,
    /// Addresses and secret. `None`: the gateway is alone.
    pub net: Option<NetConfig>,
}

impl MeshSettings {
    /// Creates the settings of a member of the mesh `covey`, with a hash key that is derived from the mesh's secret.
    ///
    /// # Errors
    /// [`NameError`] if `name` is not a valid name.
    pub fn new(name: &str, net: NetConfig) -> Result<Self, NameError> {
        let hash_key = derive_hash_key(&net.secret);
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
        let name = GatewayName::new("alone").expect("a valid name");
        Self {
            name,
            cluster: "covey".to_owned(),
            hash_key: HashKey::ZERO,
            net: None,
        }
    }
}

/// How prompts become token ids.
#[derive(Clone, Debug, Default)]
pub struct TokenSettings {
    /// Tokenizers by model. For a model without one, only prompts that consist of token ids are compared by tokens.
    pub tokenizers: Vec<(ModelName, Arc<Tokenizer>)>,
    /// Tokens in a block, until the events of a worker contain it.
    pub block_tokens: Option<u32>,
    /// Names of LoRA adapters of the first model.
    pub adapters: Vec<ModelName>,
}
