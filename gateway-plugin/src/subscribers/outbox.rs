//! Passes updates from the KV event subscribers to the mesh thread. When that thread falls behind, senders wait, so
//! nothing is buffered or dropped here.

use std::time::Duration;

use covey_mesh::input::Local;
use covey_mesh_net::{COMMANDS_MAX, Mesh};
use tokio::sync::Mutex;
use tokio::time::sleep;

/// Subscribers may fill only half of the mesh thread's queue. The rest is reserved for senders that cannot wait.
const QUEUED_MAX: usize = COMMANDS_MAX / 2;
/// Pause before the queue is checked again.
const RETRY: Duration = Duration::from_millis(2);

/// The subscribers' shared access to the mesh thread's queue.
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

    /// Submits an input to the mesh thread, waiting while its queue is too long.
    pub(super) async fn submit(&self, input: Local) {
        let mesh = self.mesh.lock().await;
        while mesh.queued() >= QUEUED_MAX || !mesh.submit(input.clone()) {
            sleep(RETRY).await;
        }
    }
}
