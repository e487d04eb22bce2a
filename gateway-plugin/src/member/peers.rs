//! Keeps the router informed of how many gateways there are, and which of them are unreachable.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use covey_mesh::status::PeerStatus;
use covey_mesh_net::Mesh;
use covey_router::Router;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

/// The update interval while the mesh is active.
const UPDATE_PAUSE: Duration = Duration::from_millis(250);
/// The update interval while the mesh is idle. News about unconnected gateways can still change the status then.
const IDLE_PAUSE: Duration = Duration::from_secs(5);
/// How often a joining gateway checks whether its replica is in sync.
const SYNC_POLL_PAUSE: Duration = Duration::from_millis(5);

/// Polls the mesh status and passes it to the router, until the task is aborted.
///
/// Sets `has_joined` once the router has seen a status in which the replica is in sync. With only an earlier one, it
/// would route its first requests as if it had met no peer.
pub(super) async fn watch(router: Arc<Router>, mesh: Mesh, has_joined: Arc<AtomicBool>) {
    let mut updates = interval(UPDATE_PAUSE);
    updates.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut replica_id = String::new();

    loop {
        if has_joined.load(Ordering::Acquire) {
            updates.tick().await;
        } else {
            let _ = timeout(UPDATE_PAUSE, until_synced(&router, &mesh)).await;
        }

        let status = mesh.fresh_status().await;
        if status.replica_id != replica_id {
            // A new replica ID can mean that the mesh thread restarted, so send it our worker list again.
            replica_id.clone_from(&status.replica_id);
            router.link().report_listed();
        }
        router.probes().record_peers(&status);

        if router.link().is_synced(status.phase) {
            has_joined.store(true, Ordering::Release);
        }

        // Slow down while the mesh is idle, unless a peer is late. Nothing would wake us if that peer recovered.
        let is_late = |peer: &PeerStatus| peer.linked && !peer.left && !peer.is_reachable();
        if has_joined.load(Ordering::Acquire) && !status.peers.iter().any(is_late) {
            let _ = timeout(IDLE_PAUSE, mesh.active()).await;
        }
    }
}

async fn until_synced(router: &Router, mesh: &Mesh) {
    while !router.link().is_synced(mesh.basic_status().phase) {
        sleep(SYNC_POLL_PAUSE).await;
    }
}
