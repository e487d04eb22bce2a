//! Updates the state of the mesh that routing uses: the number of gateways, and the share that is unreachable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use covey_mesh::net::Mesh;
use covey_mesh::status::Status;
use tokio::time::{MissedTickBehavior, interval};

use crate::router::Router;

/// Pause between two updates.
const UPDATE_PAUSE: Duration = Duration::from_millis(250);

/// Watches the mesh until the task is aborted.
pub(super) async fn watch(router: Arc<Router>, mesh: Mesh) {
    let mut updates = interval(UPDATE_PAUSE);
    updates.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut replica_id = String::new();
    loop {
        updates.tick().await;
        let status = mesh.fresh_status().await;
        let view = router.link().view();
        if status.replica_id != replica_id {
            // The node may have started with an empty replica.
            replica_id.clone_from(&status.replica_id);
            router.link().report_listed();
        }
        let unreachable = unreachable_share(&status);
        if unreachable > 0.0 && view.unreachable_share() == 0.0 {
            // From now on, only the workers report the load of the unreachable gateways.
            for worker in router.roster().workers() {
                worker.probe_wanted.raise();
            }
        }
        view.set_unreachable_share(unreachable);
        let peers = status
            .peers
            .iter()
            .filter(|peer| peer.is_reachable() && !peer.left)
            .count();
        view.set_gateways(u32::try_from(peers).unwrap_or(u32::MAX).saturating_add(1));
    }
}

/// Returns the share of the other gateways that are unreachable. Gateways are compared by name, because a restarted one has another replica ID.
/// Gateways that shut down gracefully do not count. If the gateway should have peers and has met none, the share is 1.
fn unreachable_share(status: &Status) -> f64 {
    if status.has_met_no_peer {
        return 1.0;
    }
    let mut others: BTreeMap<&str, bool> = BTreeMap::new();
    for peer in status
        .peers
        .iter()
        .filter(|peer| !peer.left && peer.name != status.name)
    {
        *others.entry(&peer.name).or_default() |= peer.is_reachable();
    }
    let unreachable = others
        .values()
        .filter(|is_reachable| !**is_reachable)
        .count();
    unreachable as f64 / others.len().max(1) as f64
}

#[cfg(test)]
mod tests {
    use covey_mesh::status::{LAST_SEEN_MS_MAX, PeerStatus};

    use super::*;

    #[test]
    fn gateways_count_once_by_name_and_those_that_left_do_not_count() {
        let last_seen_ms = Some(LAST_SEEN_MS_MAX);
        let peer = |name: &str, linked, left| PeerStatus {
            name: name.into(),
            linked,
            left,
            last_seen_ms,
            ..PeerStatus::default()
        };
        let share = |peers: Vec<PeerStatus>| {
            unreachable_share(&Status {
                name: "me".into(),
                peers,
                ..Status::default()
            })
        };
        assert_eq!(share(Vec::new()), 0.0, "no peer yet");
        assert_eq!(
            share(vec![peer("a", true, false), peer("me", false, false)]),
            0.0,
            "an earlier replica ID of this gateway"
        );
        assert_eq!(
            share(vec![
                peer("a", false, false),
                peer("a", true, false),
                peer("b", false, true)
            ]),
            0.0
        );
        assert_eq!(
            share(vec![peer("a", false, false), peer("b", true, false)]),
            0.5
        );
        assert_eq!(
            share(vec![PeerStatus {
                member: Some(false),
                ..peer("a", true, false)
            }]),
            1.0
        );
        let unreachable = PeerStatus {
            last_seen_ms: Some(LAST_SEEN_MS_MAX + 1),
            ..peer("a", true, false)
        };
        assert_eq!(
            share(vec![unreachable, peer("b", true, false)]),
            0.5,
            "connected and unreachable"
        );
        assert_eq!(
            unreachable_share(&Status {
                has_met_no_peer: true,
                ..Status::default()
            }),
            1.0
        );
    }
}
