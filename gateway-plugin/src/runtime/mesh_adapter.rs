//! Connects a router to the mesh thread: [`MeshSink`] for its ops, and a host for
//! the outputs of the node.

use std::sync::Arc;
use std::time::Duration;

use covey_mesh::input::Local;
use covey_mesh::net::{MakeHost, Mesh, NoHost};
use covey_mesh::status::Phase;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use covey_router::{Router, Sink, Subscriptions};

/// Maximum number of offloaded jobs that run or wait. Each holds a prompt and occupies a thread.
const OFFLOADED_MAX: usize = 64;

/// Passes the ops of a router to the mesh thread.
pub(super) struct MeshSink {
    mesh: Mesh,
    runtime: Handle,
    permits: Arc<Semaphore>,
}

impl MeshSink {
    /// Creates a sink that offloads work to the current tokio runtime.
    pub(super) fn new(mesh: Mesh) -> Self {
        Self {
            mesh,
            runtime: Handle::current(),
            permits: Arc::new(Semaphore::new(OFFLOADED_MAX)),
        }
    }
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
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            self.runtime.spawn_blocking(move || {
                work();
                drop(permit);
            });
        }
    }
}

/// Returns the function with which the driver creates the host of each mesh thread.
pub(super) fn make_host(router: &Arc<Router>, subscriptions: Arc<dyn Subscriptions>) -> MakeHost {
    // The router's sink holds the mesh, which holds this function.
    let router = Arc::downgrade(router);
    Arc::new(move |replica_id| match router.upgrade() {
        Some(router) => Box::new(router.mesh_host(replica_id, Some(Arc::clone(&subscriptions)))),
        // The router was dropped, so the thread is about to stop.
        None => Box::new(NoHost),
    })
}
