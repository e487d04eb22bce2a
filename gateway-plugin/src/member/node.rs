//! Connects a router to the mesh thread, which replicates cache state between gateways.

use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread::{self, JoinHandle};
use std::time::Duration;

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
/// Timeout for leaving the mesh when the replica must also be saved.
const SAVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit on queued and running background jobs, each of which holds a prompt and occupies a thread.
const OFFLOADED_MAX: usize = 64;

/// A running member of the mesh. Dropping it stops the mesh thread.
pub(super) struct Node {
    pub(super) router: Arc<Router>,
    pub(super) mesh: Mesh,
}

impl Node {
    /// Creates the router and starts the mesh thread. `subscriptions` is told which workers' KV events to read.
    pub(super) fn start(
        config: Config,
        subscriptions: Arc<dyn Subscriptions>,
        runtime: &Handle,
    ) -> Result<Self, StartError> {
        // The seed must be truly random, or gateways would all sample the same workers. Names and process IDs are not
        // enough, since they can be identical across containers.
        let seed = RandomState::new().hash_one(config.mesh.name.as_str());
        let node = node_config(&config);
        let settings = config.mesh.clone();
        let router = Router::new(config, seed, Clock::default())?;

        let mut config = MeshConfig::new(node, settings.net, make_host(&router, subscriptions));
        config.state = settings.state;
        if cfg!(test) {
            // One unit test deliberately pauses the mesh thread, which must not trigger the watchdog.
            config.stall_after = Duration::from_secs(3_600);
        }
        let mesh = covey_mesh_net::start(config).map_err(StartError::Mesh)?;

        router.link().connect(MeshSink {
            mesh: mesh.clone(),
            runtime: runtime.clone(),
            permits: Arc::new(Semaphore::new(OFFLOADED_MAX)),
        });
        Ok(Self { router, mesh })
    }

    /// Starts a graceful shutdown on a separate thread, so that both sync and async callers can wait for it.
    pub(super) fn leave(&self) -> Leaving {
        let saves_replica = self.router.config().mesh.state.is_some();
        let timeout = if saves_replica {
            SAVE_TIMEOUT
        } else {
            LEAVE_TIMEOUT
        };

        let mesh = self.mesh.clone();
        let (sender, result) = oneshot::channel();
        let thread = thread::spawn(move || _ = sender.send(mesh.leave(timeout)));
        Leaving { thread, result }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.router.close();
        // Stop explicitly, because requests in flight keep the router and its mesh handle alive.
        self.mesh.shutdown();
    }
}

/// A graceful shutdown in progress. Await it, or call [`Self::wait`].
///
/// The result is `false` if the shutdown timed out, which takes 2 seconds, or 30 if the replica is being saved.
#[must_use = "if the process exits before this completes, its peers report it as dead"]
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

/// Passes the router's updates to the mesh thread.
struct MeshSink {
    mesh: Mesh,
    /// The runtime for background jobs.
    runtime: Handle,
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
        self.mesh.basic_status().phase == Phase::Joining
    }

    fn idle_for(&self) -> Duration {
        self.mesh.heartbeat_age()
    }

    fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        // Under overload the job is dropped, which only means that one response is not recorded as cached.
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            self.runtime.spawn_blocking(move || {
                work();
                drop(permit);
            });
        }
    }
}

/// Returns a factory for the *host*, the part of the router that runs on the mesh thread and updates the index.
fn make_host(router: &Arc<Router>, subscriptions: Arc<dyn Subscriptions>) -> MakeHost {
    // A strong reference would form a cycle: the router holds the mesh, which holds this closure.
    let router = Arc::downgrade(router);
    Arc::new(move |replica_id| match router.upgrade() {
        Some(router) => Box::new(router.mesh_host(replica_id, Some(Arc::clone(&subscriptions)))),
        // The router was dropped, so the thread is about to stop.
        None => Box::new(NoHost),
    })
}

fn node_config(config: &Config) -> NodeConfig {
    let net = config.mesh.net.as_ref();
    NodeConfig {
        name: config.mesh.name.clone(),
        zone: config.mesh.zone.clone(),
        cluster: config.mesh.cluster.clone(),
        key_id: config.mesh.hash_key.id(),
        block_bytes: config.mesh.block_bytes,
        placement_ttl: config.mesh.placement_ttl,
        expect_peers: net.is_some_and(|net| !net.seeds.is_empty()),
    }
}
