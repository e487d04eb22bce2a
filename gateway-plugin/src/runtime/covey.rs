//! [`Covey`]: a gateway's member of the mesh, its workers, and the routing of requests.
//!
//! Not here: a request after it was routed (`choice`), reading prompts (`prompt`), the state of workers (`workers`).

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use covey_crdt::id::{ModelName, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_mesh::net::{MakeHost, Mesh, MeshConfig};
use covey_mesh::node::NodeConfig;
use covey_mesh::status::Phase;
use tokio::task::JoinSet;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::{mesh_event_log, peers};
use crate::choice::Choice;
use crate::config::Config;
use crate::fleet::Role;
use crate::predictions::Predictions;
use crate::prompt::{Prompt, Tokenizers, us_since};
use crate::request::BlockSizes;
use crate::router::{Hints, NoWorker, Plugin, PluginConfig, RequestKey, Subscriptions};
use crate::runtime::registry::{self, Added, AddedWorker};
use crate::runtime::runner::Source;
use crate::runtime::subscribers::{self, FeedBoard, Orders};
use crate::runtime::workers::{self, Worker, WorkerSpec, Workers, client};

/// Keyspace of the IDs of stored responses, and the size of the hash of an ID in hexadecimal digits.
const RESPONSES: &str = "responses-api";
const RESPONSE_BYTES: u32 = 32;

/// Time limit for leaving the mesh.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reason why [`Covey::start`] or [`Covey::reconfigure`] failed. Nothing has changed.
#[derive(Debug)]
pub enum StartError {
    /// The configuration cannot be used. Fault: the caller.
    Config(&'static str),
    /// The member of the mesh cannot be started, for example because its address is in use.
    Mesh(covey_mesh::net::StartError),
    /// The HTTP client for health checks cannot be created. Fault: the TLS configuration of the system.
    Client(reqwest::Error),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config(fault) => write!(f, "the configuration cannot be used: {fault}"),
            Self::Mesh(error) => write!(f, "cannot start the mesh: {error}"),
            Self::Client(error) => write!(f, "cannot create the HTTP client: {error}"),
        }
    }
}

impl std::error::Error for StartError {}

/// The parts that [`Covey::reconfigure`] replaces.
struct Current {
    /// Includes the workers that operators added.
    config: Arc<Config>,
    /// Workers without these, and the endpoints of their events.
    given: (Vec<WorkerSpec>, Vec<(WorkerId, Source)>),
    workers: Arc<Workers>,
    keyspaces: Vec<(ModelName, Arc<Keyspace>)>,
}

impl Current {
    fn new(mut config: Config, added: &Added, previous: Option<&Workers>) -> Self {
        let given = (config.workers.clone(), config.events.clone());
        for AddedWorker { spec, events } in added.values().map(|entry| &entry.worker) {
            if given
                .0
                .iter()
                .all(|other| other.id != spec.id && other.url != spec.url)
            {
                config.workers.push(spec.clone());
                config
                    .events
                    .extend(events.clone().map(|source| (spec.id.clone(), source)));
            }
        }
        let key_id = config.mesh.hash_key.id();
        let keyspace = |model: &ModelName| {
            let keyspace = Keyspace::new(model.clone(), Unit::Bytes, config.block_bytes, key_id);
            (
                model.clone(),
                Arc::new(keyspace.expect("the block size was checked")),
            )
        };
        Self {
            keyspaces: config
                .models
                .iter()
                .chain(&config.tokens.adapters)
                .map(keyspace)
                .collect(),
            given,
            workers: Arc::new(Workers::new(&config.workers, previous)),
            config: Arc::new(config),
        }
    }
}

/// Tasks of a running gateway. They end when this is dropped.
#[derive(Default)]
struct Tasks {
    _permanent: JoinSet<()>,
    /// Checks of each address, and the workers that they check.
    checks: HashMap<String, (Vec<Arc<Worker>>, JoinSet<()>)>,
}

/// The member of the mesh in a gateway. All methods except [`Self::leave`] return immediately.
pub struct Covey {
    current: ArcSwap<Current>,
    plugin: Arc<Plugin>,
    mesh: Mesh,
    client: reqwest::Client,
    responses: Arc<Keyspace>,
    tokenizers: Tokenizers,
    block_sizes: Arc<BlockSizes>,
    predictions: Predictions,
    feeds: FeedBoard,
    orders: Arc<Orders>,
    has_joined: AtomicBool,
    tasks: Mutex<Option<Tasks>>,
    pub(crate) added: Mutex<Added>,
}

impl Covey {
    /// Joins the mesh and starts to check the workers. Call it within a tokio runtime.
    ///
    /// # Errors
    /// [`StartError`] if an address is in use or the configuration cannot be used.
    pub fn start(config: Config) -> Result<Arc<Self>, StartError> {
        Self::start_with(config, |make_host| make_host)
    }

    /// Does the same, but wraps the host of the mesh thread. For tests that cause faults in this thread.
    ///
    /// # Errors
    /// [`StartError`], as for [`Self::start`].
    #[doc(hidden)]
    pub fn start_with(
        config: Config,
        wrap: impl FnOnce(MakeHost) -> MakeHost,
    ) -> Result<Arc<Self>, StartError> {
        if let Some(fault) = config.fault() {
            return Err(StartError::Config(fault));
        }
        config
            .workers
            .iter()
            .try_for_each(|worker| client::check_ca_bundle(&worker.url))
            .map_err(StartError::Config)?;
        let client = client::new(config.connect_timeout).map_err(StartError::Client)?;
        let seed = xxh3_64(format!("{}{}", config.mesh.name, std::process::id()).as_bytes());
        let plugin = Arc::new(Plugin::new(&PluginConfig {
            policy: config.policy,
            seed,
            ..PluginConfig::default()
        }));
        let (orders, ordered) = Orders::new(&config.events);
        plugin.subscribe_with(Arc::clone(&orders) as Arc<dyn Subscriptions>);
        let make_host = wrap(mesh_event_log::logging(plugin.make_host()));
        let net = config.mesh.net.clone();
        let mesh = covey_mesh::net::start(MeshConfig::new(node(&config), net, make_host))
            .map_err(StartError::Mesh)?;
        plugin.connect(mesh.clone());
        for worker in &config.workers {
            plugin.worker_listed(&worker.id, worker.is_drained, worker.role);
        }
        let covey = Arc::new(Self::new(config, plugin, mesh, client, orders));
        let mut tasks = Tasks::default();
        tasks
            ._permanent
            .spawn(subscribers::run(Arc::clone(&covey), ordered));
        tasks._permanent.spawn(peers::watch(Arc::clone(&covey)));
        tasks._permanent.spawn(registry::watch(Arc::clone(&covey)));
        covey.check(&mut tasks);
        *covey.tasks.lock().unwrap_or_else(PoisonError::into_inner) = Some(tasks);
        Ok(covey)
    }

    fn new(
        config: Config,
        plugin: Arc<Plugin>,
        mesh: Mesh,
        client: reqwest::Client,
        orders: Arc<Orders>,
    ) -> Self {
        let key_id = config.mesh.hash_key.id();
        let responses = ModelName::new(RESPONSES).expect("a valid name");
        Self {
            // An ID is one block.
            responses: Arc::new(
                Keyspace::new(responses, Unit::Bytes, RESPONSE_BYTES, key_id)
                    .expect("a valid size"),
            ),
            tokenizers: Tokenizers::new(config.tokens.clone()),
            block_sizes: Arc::new(BlockSizes::new(
                &config.models,
                config.tokens.block_tokens,
                key_id,
            )),
            predictions: Predictions::default(),
            feeds: FeedBoard::default(),
            has_joined: AtomicBool::new(false),
            tasks: Mutex::default(),
            added: Mutex::default(),
            current: ArcSwap::from_pointee(Current::new(config, &Added::new(), None)),
            orders,
            plugin,
            mesh,
            client,
        }
    }

    /// Replaces the workers, models, tokenizers, event endpoints, and the intervals of checks. Requests in flight continue.
    ///
    /// The mesh, the policy, the block sizes, `placement_ttl` and `connect_timeout` keep their values. Call it within a tokio runtime.
    ///
    /// # Errors
    /// [`StartError::Config`] if the configuration cannot be used.
    pub fn reconfigure(self: &Arc<Self>, new: Config) -> Result<(), StartError> {
        self.change(|_| new)
    }

    /// Replaces the configuration by what `change` returns for the current one, which does not include the workers that operators added.
    pub(crate) fn change(
        self: &Arc<Self>,
        change: impl FnOnce(Config) -> Config,
    ) -> Result<(), StartError> {
        let mut guard = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        // The gateway has left the mesh.
        let Some(tasks) = guard.as_mut() else {
            return Ok(());
        };
        let new = change(self.given());
        let (old, old_workers) = (self.config(), self.workers());
        let config = Config {
            mesh: old.mesh.clone(),
            policy: old.policy,
            block_bytes: old.block_bytes,
            placement_ttl: old.placement_ttl,
            connect_timeout: old.connect_timeout,
            ..new
        };
        if let Some(fault) = config.fault() {
            return Err(StartError::Config(fault));
        }
        let current = Current::new(config, &self.added(), Some(&old_workers));
        let (config, workers) = (Arc::clone(&current.config), Arc::clone(&current.workers));
        // Requests are routed only to workers that `workers` contains.
        let removed = old_workers
            .all()
            .iter()
            .filter(|worker| workers.find(&worker.id).is_none());
        removed.for_each(|worker| self.plugin.worker_unlisted(&worker.id));
        self.tokenizers.replace(config.tokens.clone());
        self.block_sizes.serve(&config.models);
        self.current.store(Arc::new(current));
        for worker in &config.workers {
            match old_workers.find(&worker.id) {
                None => self
                    .plugin
                    .worker_listed(&worker.id, worker.is_drained, worker.role),
                Some(_) => {
                    self.plugin
                        .worker_configured(&worker.id, worker.is_drained, worker.role)
                }
            }
        }
        self.check(tasks);
        self.orders.reconfigured(&old.events, &config.events);
        Ok(())
    }

    /// Starts the checks of new addresses, and stops those of removed ones.
    fn check(self: &Arc<Self>, tasks: &mut Tasks) {
        let mut old = std::mem::take(&mut tasks.checks);
        for workers in self.workers().addresses() {
            let is_same = |(checked, _): &(Vec<Arc<Worker>>, JoinSet<()>)| {
                checked.len() == workers.len()
                    && checked
                        .iter()
                        .zip(workers)
                        .all(|(one, other)| Arc::ptr_eq(one, other))
            };
            let checks = old
                .remove(&workers[0].url)
                .filter(is_same)
                .unwrap_or_else(|| {
                    let mut checks = JoinSet::new();
                    checks.spawn(workers::watch_health(Arc::clone(self), workers.to_vec()));
                    checks.spawn(workers::watch_metrics(Arc::clone(self), workers.to_vec()));
                    (workers.to_vec(), checks)
                });
            tasks.checks.insert(workers[0].url.clone(), checks);
        }
    }

    /// Selects a worker for a request. The request counts as load of the worker until the choice is dropped.
    ///
    /// # Errors
    /// [`NoWorker`] if all workers are unusable or excluded.
    pub fn route(
        self: &Arc<Self>,
        prompt: &Arc<Prompt>,
        hints: &Hints<'_>,
    ) -> Result<Choice, NoWorker> {
        let start = Instant::now();
        loop {
            let current = self.current.load();
            let model = &prompt.key.keyspace().model;
            // An adapter belongs to the first model.
            let model = if current.config.tokens.adapters.contains(model) {
                &current.config.models[0]
            } else {
                model
            };
            let routing_mode = current
                .config
                .routing_mode
                .get(model)
                .copied()
                .unwrap_or_default();
            let routed = self.plugin.route(
                &prompt.key,
                &Hints {
                    routing_mode,
                    ..*hints
                },
            )?;
            // The worker was removed after its selection. The next selection does not include it.
            let Some(worker) = self.current.load().workers.find(&routed.worker).cloned() else {
                continue;
            };
            if routed.needs_report {
                worker.request_report();
            }
            let lookup_us = prompt.hashing_us + us_since(start);
            return Ok(Choice::new(
                Arc::clone(self),
                Arc::clone(prompt),
                worker,
                routed,
                lookup_us,
            ));
        }
    }

    /// Selects the worker that computes the prompt for a decode worker. Returns `None` if the decode worker computes it itself: the
    /// prompt is too short for a transfer, or there is no prefill worker.
    pub fn route_prefill(
        self: &Arc<Self>,
        prompt: &Arc<Prompt>,
        hints: &Hints<'_>,
        decode: &mut Choice,
    ) -> Option<Choice> {
        // The length of other prompts is unknown.
        let is_short = prompt.is_scorable && prompt.tokens() < self.config().prefill_tokens_min;
        if decode.worker().role != Role::Decode || prompt.api.is_none() || is_short {
            return None;
        }
        let prefill = self
            .route(
                prompt,
                &Hints {
                    role: Role::Prefill,
                    only: None,
                    ..*hints
                },
            )
            .ok()?;
        if prefill.worker().is_up() == Some(false) && self.config().prefill_tokens_min > 0 {
            // No prefill worker is healthy.
            return None;
        }
        decode.relieve();
        Some(prefill)
    }

    /// Returns the worker that has a response of the responses API, or `None` if no gateway has reported one. Only that worker can
    /// continue or return the response.
    #[must_use]
    pub fn holder_of_response(&self, id: &str) -> Option<WorkerId> {
        self.plugin.holder(&self.response_key(id))
    }

    pub(crate) fn response_key(&self, id: &str) -> RequestKey {
        let name = format!("{:032x}", xxh3_128(id.as_bytes()));
        RequestKey::of_bytes(
            &self.responses,
            &self.current.load().config.mesh.hash_key,
            b"",
            name.as_bytes(),
        )
    }

    /// Returns whether requests wait in the engines of all workers. Keep further requests until a worker is free.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.plugin.is_full()
    }

    /// Returns whether the gateway has received the coverage of the mesh and has checked every worker. Until then, requests are
    /// routed by load.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.has_joined() && self.workers().unknown() == 0
    }

    /// Returns whether the gateway has received the coverage of the mesh at least once.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        if self.has_joined.load(Ordering::Acquire) {
            return true;
        }
        let has_joined = self.mesh.condition().phase == Phase::Clean;
        if has_joined {
            self.has_joined.store(true, Ordering::Release);
        }
        has_joined
    }

    /// Leaves the mesh and stops all tasks. Blocks for at most two seconds. Returns whether the peers were notified.
    pub fn leave(&self) -> bool {
        drop(
            self.tasks
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .take(),
        );
        self.mesh.leave(LEAVE_TIMEOUT)
    }

    /// Returns the configuration without the workers that operators added.
    fn given(&self) -> Config {
        let current = self.current.load();
        let (workers, events) = current.given.clone();
        Config {
            workers,
            events,
            ..Config::clone(&current.config)
        }
    }

    /// Returns whether the configuration contains the worker, and not only a command of an operator.
    pub(crate) fn is_given(&self, worker: &WorkerId) -> bool {
        self.current
            .load()
            .given
            .0
            .iter()
            .any(|given| given.id == *worker)
    }

    /// Returns the current configuration. It includes the workers that operators added.
    #[must_use]
    pub fn config(&self) -> Arc<Config> {
        Arc::clone(&self.current.load().config)
    }

    /// Returns the routing state.
    #[must_use]
    pub const fn plugin(&self) -> &Arc<Plugin> {
        &self.plugin
    }

    /// Returns the member of the mesh: its status, peers and addresses.
    #[must_use]
    pub const fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    /// Returns the workers and their health.
    #[must_use]
    pub fn workers(&self) -> Arc<Workers> {
        Arc::clone(&self.current.load().workers)
    }

    /// Returns the comparison of predicted and reported cached tokens.
    #[must_use]
    pub const fn predictions(&self) -> &Predictions {
        &self.predictions
    }

    /// Returns the block sizes of the models' engines.
    #[must_use]
    pub const fn block_sizes(&self) -> &Arc<BlockSizes> {
        &self.block_sizes
    }

    /// Returns the tokenizers.
    #[must_use]
    pub const fn tokenizers(&self) -> &Tokenizers {
        &self.tokenizers
    }

    pub(crate) const fn feeds(&self) -> &FeedBoard {
        &self.feeds
    }

    pub(crate) const fn client(&self) -> &reqwest::Client {
        &self.client
    }

    /// Returns the byte keyspace of a model; of the first model for `None`.
    pub(crate) fn keyspace(&self, model: Option<&str>) -> Option<Arc<Keyspace>> {
        let current = self.current.load();
        let found = match model {
            None => current.keyspaces.first(),
            Some(name) => current
                .keyspaces
                .iter()
                .find(|(model, _)| model.as_str() == name),
        };
        found.map(|(_, keyspace)| Arc::clone(keyspace))
    }
}

fn node(config: &Config) -> NodeConfig {
    NodeConfig {
        name: config.mesh.name.clone(),
        cluster: config.mesh.cluster.clone(),
        key_id: config.mesh.hash_key.id(),
        block_bytes: config.block_bytes,
        placement_ttl_ms: u64::try_from(config.placement_ttl.as_millis()).unwrap_or(u64::MAX),
        expect_peers: config
            .mesh
            .net
            .as_ref()
            .is_some_and(|net| !net.seeds.is_empty()),
    }
}
