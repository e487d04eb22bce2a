//! [`Outbox`]: passes the outputs of the subscribers to the mesh thread. It stores and drops nothing:
//! the sender waits instead.

use std::time::Duration;

use covey_mesh::input::Local;
use covey_mesh_net::{COMMANDS_MAX, Mesh};
use tokio::sync::Mutex;
use tokio::time::sleep;

/// Length of the mesh thread's queue at which subscribers wait. The rest is for placements and
/// commands, whose senders cannot wait.
const QUEUED_MAX: usize = COMMANDS_MAX / 2;
/// Pause before the queue is checked again.
const RETRY: Duration = Duration::from_millis(2);

/// The entrance of all subscribers to the queue of the mesh thread.
pub(super) struct Outbox {
    /// The lock is fair, so a busy engine cannot starve others. Only its holder polls the queue.
    mesh: Mutex<Mesh>,
}

impl Outbox {
    pub(super) fn new(mesh: Mesh) -> Self {
        Self {
            mesh: Mutex::new(mesh),
        }
    }

    /// Submits an input to the node. If its queue is too long, this waits.
    pub(super) async fn submit(&self, input: Local) {
        let mesh = self.mesh.lock().await;
        while mesh.queued() >= QUEUED_MAX || !mesh.submit(input.clone()) {
            sleep(RETRY).await;
        }
    }
}
