//! [`Member`]: a router and the mesh thread that it is connected to. Both ways to embed Covey are built on it.

use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use covey_crdt::id::WorkerId;
use covey_mesh::input::Local;
use covey_mesh::node::NodeConfig;
use covey_mesh::status::Phase;
use covey_mesh_net::{MakeHost, Mesh, MeshConfig, NoHost};
use covey_router::{Clock, Config, Router, Sink, Subscriptions};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

use crate::start_error::StartError;

/// Timeout for leaving the mesh.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same if the replica is saved.
const SAVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of offloaded jobs that run or wait. Each holds a prompt and occupies a thread.
const OFFLOADED_MAX: usize = 64;

/// A running member of the mesh. Dropping it stops the mesh thread.
pub(crate) struct Member {
    pub(crate) router: Arc<Router>,
    pub(crate) mesh: Mesh,
}

impl Member {
    pub(crate) fn start(
        config: Config,
        subscriptions: Option<Arc<dyn Subscriptions>>,
    ) -> Result<Self, StartError> {
        // Gateways with equal seeds sample the same workers. Without a mesh, those in containers can have equal names
        // and process IDs.
        let seed = RandomState::new().hash_one(config.mesh.name.as_str());
        let (node, settings) = (node(&config), config.mesh.clone());
        let router = Router::new(config, seed, Clock::default())?;
        let mut config = MeshConfig::new(node, settings.net, make_host(&router, subscriptions));
        config.state = settings.state;
        if cfg!(test) {
            // A unit test pauses the thread until its queue is half full, however long that takes.
            config.stall_after = Duration::from_secs(3_600);
        }
        let mesh = covey_mesh_net::start(config).map_err(StartError::Mesh)?;
        router.link().connect(MeshSink {
            mesh: mesh.clone(),
            runtime: Handle::try_current().ok(),
            permits: Arc::new(Semaphore::new(OFFLOADED_MAX)),
        });
        Ok(Self { router, mesh })
    }

    pub(crate) fn forget_worker(&self, worker: &WorkerId) -> bool {
        let worker = worker.clone();
        self.router
            .link()
            .submit(Local::RaiseIncarnation { worker })
    }

    pub(crate) fn leave(&self) -> Leaving {
        let saves = self.router.config().mesh.state.is_some();
        let timeout = if saves { SAVE_TIMEOUT } else { LEAVE_TIMEOUT };
        let (mesh, (sender, result)) = (self.mesh.clone(), oneshot::channel());
        let thread = thread::spawn(move || _ = sender.send(mesh.leave(timeout)));
        Leaving { thread, result }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.router.close();
        // The router has a handle of the mesh, and leases keep the router alive.
        self.mesh.shutdown();
    }
}

/// A gateway that is leaving the mesh. Await it, or call [`Self::wait`]. The result is `false` after a timeout: two
/// seconds, or 30 if the replica is saved.
#[must_use = "if the gateway ends before it has left, its peers report it as dead"]
pub struct Leaving {
    thread: JoinHandle<()>,
    result: oneshot::Receiver<bool>,
}

impl Leaving {
    /// Blocks until the gateway has left.
    pub fn wait(mut self) -> bool {
        self.thread.join().is_ok() && self.result.try_recv() == Ok(true)
    }
}

impl Future for Leaving {
    type Output = bool;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<bool> {
        Pin::new(&mut self.result)
            .poll(cx)
            .map(|result| result == Ok(true))
    }
}

/// Passes the ops of a router to the mesh thread.
struct MeshSink {
    mesh: Mesh,
    /// A member that routes no requests needs none.
    runtime: Option<Handle>,
    permits: Arc<Semaphore>,
}

impl Sink for MeshSink {
    fn submit(&self, op: Local) -> bool {
        self.mesh.submit(op)
    }

    fn load_changed(&self) {
        self.mesh.load_changed();
    }

    fn is_joining(&self) -> bool {
        self.mesh.condition().phase == Phase::Joining
    }

    fn idle_for(&self) -> Duration {
        self.mesh.silent_for()
    }

    fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        // Without a permit, the work is dropped. That costs the coverage of one response.
        if let Some(runtime) = &self.runtime
            && let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned()
        {
            runtime.spawn_blocking(move || {
                work();
                drop(permit);
            });
        }
    }
}

/// Returns the function with which the driver creates the host of each mesh thread.
fn make_host(router: &Arc<Router>, subscriptions: Option<Arc<dyn Subscriptions>>) -> MakeHost {
    // The router's sink holds the mesh, which holds this function.
    let router = Arc::downgrade(router);
    Arc::new(move |replica_id| match router.upgrade() {
        Some(router) => Box::new(router.mesh_host(replica_id, subscriptions.clone())),
        // The router was dropped, so the thread is about to stop.
        None => Box::new(NoHost),
    })
}

fn node(config: &Config) -> NodeConfig {
    let net = config.mesh.net.as_ref();
    NodeConfig {
        name: config.mesh.name.clone(),
        cluster: config.mesh.cluster.clone(),
        key_id: config.mesh.hash_key.id(),
        block_bytes: config.mesh.block_bytes,
        placement_ttl_ms: u64::try_from(config.mesh.placement_ttl.as_millis()).unwrap_or(u64::MAX),
        expect_peers: net.is_some_and(|net| !net.seeds.is_empty()),
    }
}
