//! [`Covey`]: a router, its member of the mesh, and the tasks that drive both.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use covey_crdt::id::WorkerId;
use covey_mesh::input::Local;
use covey_mesh::net::{Mesh, MeshConfig};
use covey_mesh::node::NodeConfig;
use covey_mesh::status::Phase;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::mesh_adapter::{self, MeshSink};
use super::registry::{self, Registry};
use super::start_error::StartError;
use super::subscribers::{self, FeedBoard, Inbox, SubscriberView};
use super::{client, peers, probes};
use covey_router::Clock;
use covey_router::Config;
use covey_router::WorkerSpec;
use covey_router::{Router, TICK};

/// Timeout for leaving the mesh.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same if the replica is saved.
const SAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// A running gateway without its HTTP server. All methods except [`Self::leave`] return
/// immediately.
///
/// Dropping it stops its tasks and the mesh thread, without notifying the peers. This blocks for at
/// most half a second. Leases stay valid, but nothing wakes requests that wait for a worker.
pub struct Covey {
    router: Arc<Router>,
    mesh: Mesh,
    registry: Arc<Registry>,
    feeds: Arc<FeedBoard>,
    has_joined: AtomicBool,
    /// Continues after [`Self::leave`], because requests can still wait for a worker.
    _ticker: JoinSet<()>,
    tasks: Mutex<JoinSet<()>>,
}

impl Covey {
    /// Joins the mesh and starts to probe the workers. Call it within a tokio runtime.
    ///
    /// # Errors
    /// [`StartError`] if an address is in use or the configuration cannot be used.
    pub fn start(config: Config) -> Result<Self, StartError> {
        config.workers.iter().try_for_each(registry::check_url)?;
        let client = client::new(config.connect_timeout).map_err(StartError::Client)?;
        // Gateways with equal seeds sample the same workers. Without a mesh, those in containers can have equal names and process IDs.
        let seed = RandomState::new().hash_one(config.mesh.name.as_str());
        let router = Router::new(config.clone(), seed, Clock::default())?;
        let inbox = Arc::new(Inbox::default());
        let make_host = mesh_adapter::make_host(&router, Arc::<Inbox>::clone(&inbox));
        let mesh = MeshConfig {
            state: config.mesh.state.clone(),
            ..MeshConfig::new(node(&config), config.mesh.net.clone(), make_host)
        };
        let mesh = covey_mesh::net::start(mesh).map_err(StartError::Mesh)?;
        router.link().connect(MeshSink::new(mesh.clone()));

        let registry = Arc::new(Registry::new(Arc::clone(&router), config));
        let feeds = Arc::new(FeedBoard::default());
        let (ticks, changes) = (watch::Sender::new(()), watch::Sender::new(()));
        let (mut ticker, mut tasks) = (JoinSet::new(), JoinSet::new());
        let probing = probes::Context {
            router: Arc::clone(&router),
            client,
            registry: Arc::clone(&registry),
            ticks: ticks.subscribe(),
        };
        let subscribing = subscribers::Context::new(&router, &mesh, inbox, &feeds);
        tasks.spawn(probes::run(probing, changes.subscribe()));
        tasks.spawn(subscribers::run(subscribing, changes.subscribe()));
        tasks.spawn(peers::watch(Arc::clone(&router), mesh.clone()));
        tasks.spawn(Arc::clone(&registry).watch());
        ticker.spawn(tick(Arc::clone(&router), ticks, changes));
        Ok(Self {
            router,
            mesh,
            registry,
            feeds,
            has_joined: AtomicBool::new(false),
            _ticker: ticker,
            tasks: Mutex::new(tasks),
        })
    }

    /// Returns the router. Its configuration includes the workers that operators added.
    #[must_use]
    pub const fn router(&self) -> &Arc<Router> {
        &self.router
    }

    /// Returns the member of the mesh: its status, peers and addresses.
    #[must_use]
    pub const fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    /// Replaces the configuration, as [`Router::configure`] does. Workers that operators added stay.
    ///
    /// # Errors
    /// [`StartError`] if the configuration cannot be used.
    pub fn reconfigure(&self, config: Config) -> Result<(), StartError> {
        self.registry.reconfigure(config)
    }

    /// Returns whether the gateway has received the coverage of the mesh and has checked every
    /// worker.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.has_joined() && self.router.unchecked_workers() == 0
    }

    /// Returns whether the gateway has received the coverage of the mesh at least once. Until then,
    /// requests are routed by load.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        if self.has_joined.load(Ordering::Acquire) {
            return true;
        }
        let has_joined = self.mesh.condition().phase == Phase::Clean;
        if has_joined {
            // Otherwise, a ready gateway would reject the models of added workers for a moment.
            self.registry.use_added();
            self.has_joined.store(true, Ordering::Release);
        }
        has_joined
    }

    /// Leaves the mesh, and stops the probes and subscribers. Blocks for about two seconds at most, or
    /// for 30 seconds if the replica is saved. Returns whether it was complete in this time.
    pub fn leave(&self) -> bool {
        self.tasks.lock().abort_all();
        let saves = self.router.config().mesh.state.is_some();
        self.mesh
            .leave(if saves { SAVE_TIMEOUT } else { LEAVE_TIMEOUT })
    }

    /// Adds a worker on all gateways of the mesh. The others use it when this gateway has read its
    /// metrics.
    ///
    /// # Errors
    /// [`StartError::Worker`] if it cannot be used, for example because another worker has its ID
    /// or URL, or it is outside of [`Config::allowed_networks`].
    pub fn add_worker(&self, worker: WorkerSpec) -> Result<(), StartError> {
        self.registry.add(worker)
    }

    /// Returns the workers that other gateways have added, and that are outside of [`Config::allowed_networks`].
    #[must_use]
    pub fn refused_workers(&self) -> Vec<WorkerSpec> {
        self.registry.refused()
    }

    /// Sets whether the gateways of the mesh send no new requests to a worker. It applies until its
    /// engine restarts. Returns `false` if the mesh thread is busy.
    #[must_use]
    pub fn drain_worker(&self, worker: &WorkerId, is_drained: bool) -> bool {
        self.registry.drain(worker, is_drained)
    }

    /// Removes a worker and its coverage from the mesh. Gateways that have it in their configuration
    /// continue to use it. Returns `false` if the mesh thread is busy.
    #[must_use]
    pub fn remove_worker(&self, worker: &WorkerId) -> bool {
        self.registry.remove(worker)
    }

    /// Removes all coverage of a worker from the mesh. Returns `false` if the mesh thread is busy.
    #[must_use]
    pub fn forget_worker(&self, worker: &WorkerId) -> bool {
        let worker = worker.clone();
        self.router
            .link()
            .submit(Local::RaiseIncarnation { worker })
    }

    /// Returns the feeds of this gateway's workers: the state of the subscribers, and the replicated
    /// state.
    #[must_use]
    pub fn subscribers(&self) -> Vec<SubscriberView> {
        self.feeds.views(&self.router)
    }
}

impl Drop for Covey {
    fn drop(&mut self) {
        self.tasks.get_mut().abort_all();
        // The router has a handle of the mesh, and leases keep the router alive.
        self.mesh.shutdown();
    }
}

/// Calls [`Router::tick`]. Reports each call to `ticks`, and new workers, settings or descriptions
/// to `changes`.
async fn tick(router: Arc<Router>, ticks: watch::Sender<()>, changes: watch::Sender<()>) {
    let mut timer = interval(TICK);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut config = None;
    loop {
        timer.tick().await;
        let current = router.config();
        let is_same = config.is_some_and(|config| Arc::ptr_eq(&config, &current));
        config = Some(current);
        if router.tick() || !is_same {
            changes.send_replace(());
        }
        ticks.send_replace(());
    }
}

fn node(config: &Config) -> NodeConfig {
    let net = config.mesh.net.as_ref();
    NodeConfig {
        name: config.mesh.name.clone(),
        cluster: config.mesh.cluster.clone(),
        key_id: config.mesh.hash_key.id(),
        block_bytes: config.block_bytes,
        placement_ttl_ms: u64::try_from(config.placement_ttl.as_millis()).unwrap_or(u64::MAX),
        expect_peers: net.is_some_and(|net| !net.seeds.is_empty()),
    }
}
