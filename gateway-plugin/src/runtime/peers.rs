//! Updates the state of the mesh that routing uses: the number of gateways, and the share that is unreachable.

use std::sync::Arc;
use std::time::Duration;

use covey_mesh::status::PeerStatus;
use covey_mesh_net::Mesh;
use covey_router::Router;
use tokio::time::{MissedTickBehavior, interval, timeout};

/// Pause between two updates.
const UPDATE_PAUSE: Duration = Duration::from_millis(250);
/// Longest pause while the mesh is idle. Reports about gateways without a link can change the status meanwhile.
const IDLE_PAUSE: Duration = Duration::from_secs(5);

/// Watches the mesh until the task is aborted.
pub(super) async fn watch(router: Arc<Router>, mesh: Mesh) {
    let mut updates = interval(UPDATE_PAUSE);
    updates.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut replica_id = String::new();
    loop {
        updates.tick().await;
        let status = mesh.fresh_status().await;
        if status.replica_id != replica_id {
            // The node may have started with an empty replica.
            replica_id.clone_from(&status.replica_id);
            router.link().report_listed();
        }
        router.probes().record_peers(&status);
        // No event follows if a late peer recovers before it is suspected.
        let is_late = |peer: &PeerStatus| peer.linked && !peer.left && !peer.is_reachable();
        if !status.peers.iter().any(is_late) {
            let _ = timeout(IDLE_PAUSE, mesh.active()).await;
        }
    }
}
