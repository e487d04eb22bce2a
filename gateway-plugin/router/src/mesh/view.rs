//! [`View`] tells request threads whether the index is complete, and how much of the mesh this gateway can reach.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use covey_crdt::timestamp::MeshMs;
use covey_mesh::limits::GONE_AFTER;
use covey_mesh::status::Status;
use covey_mesh::time::millis;

use crate::clock::Clock;
use crate::workers::Drain;

/// The index is stale if the mesh thread has not run for this long.
pub const VIEW_AGE_MAX: Duration = Duration::from_secs(1);

/// The quality of this gateway's view of the mesh. A new view is incomplete.
#[derive(Debug, Default)]
pub struct View {
    /// Whether the replica has been in sync with its peers at least once since the node started, or has
    /// copied all that it could before it lost them.
    clean_once: AtomicBool,
    /// The fraction of peers that are unreachable, stored as `f64` bits.
    unreachable_share: AtomicU64,
    /// The mesh time at which the last known grace period of a draining worker ends.
    grace_until_ms: AtomicU64,
    /// The number of other gateways.
    others: AtomicU32,
}

impl View {
    /// Records the start of a node with an empty replica.
    pub(crate) fn started(&self) {
        self.clean_once.store(false, Ordering::Release);
    }

    /// Records that the replica is in sync with its peers, which makes the view complete.
    pub(crate) fn cleaned(&self) {
        self.clean_once.store(true, Ordering::Release);
    }

    /// Notes when a draining worker's grace period ends, for [`Self::may_have_grace`].
    pub(crate) fn record_drain(&self, drain: Option<Drain>) {
        if let Some(until) = drain.and_then(|drain| drain.grace_until) {
            self.grace_until_ms.fetch_max(until.0, Ordering::Relaxed);
        }
    }

    /// Returns whether any draining worker may be in its grace period. If not, routing can skip the search for one.
    pub(crate) fn may_have_grace(&self, clock: &Clock) -> bool {
        let until_ms = self.grace_until_ms.load(Ordering::Relaxed);
        until_ms > 0 && clock.mesh_time() < MeshMs(until_ms)
    }

    /// Sets the number of gateways, this one included.
    pub fn set_gateways(&self, count: u32) {
        self.others
            .store(count.saturating_sub(1), Ordering::Relaxed);
    }

    /// Returns the number of gateways, this one included.
    #[must_use]
    pub fn gateways(&self) -> u32 {
        self.others.load(Ordering::Relaxed).saturating_add(1)
    }

    /// Sets the fraction of peers that are unreachable, from 0 to 1.
    pub fn set_unreachable_share(&self, share: f64) {
        self.unreachable_share
            .store(share.clamp(0.0, 1.0).to_bits(), Ordering::Relaxed);
    }

    /// Returns the fraction of peers that are unreachable, from 0 to 1.
    #[must_use]
    pub fn unreachable_share(&self) -> f64 {
        f64::from_bits(self.unreachable_share.load(Ordering::Relaxed))
    }

    /// Returns whether some gateways are unreachable, so that their requests and placements are missing here.
    #[must_use]
    pub fn is_partitioned(&self) -> bool {
        self.unreachable_share() > 0.0
    }

    /// Returns whether the replica has been in sync with its peers at least once since the node started.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.clean_once.load(Ordering::Acquire)
    }
}

/// Returns the fraction of peers that are unreachable.
///
/// Peers are identified by name, because a restart changes the replica ID. Peers that shut down gracefully do not
/// count. The result is 1 if this gateway expects peers but has met none, or if a full mesh has refused it.
pub(crate) fn unreachable_share(status: &Status) -> f64 {
    if status.has_met_no_peer || status.is_mesh_full {
        return 1.0;
    }

    let mut reachable_by_name: BTreeMap<&str, bool> = BTreeMap::new();
    for peer in &status.peers {
        // The status can keep a silent peer forever, but a dead seed or zone must not affect routing for that long.
        let is_long_gone = peer.last_seen_ms.is_some_and(|ms| ms >= millis(GONE_AFTER));
        if !peer.left && !is_long_gone && peer.name != status.name {
            *reachable_by_name.entry(&peer.name).or_default() |= peer.is_reachable();
        }
    }

    let unreachable = reachable_by_name
        .values()
        .filter(|is_reachable| !**is_reachable)
        .count();
    unreachable as f64 / reachable_by_name.len().max(1) as f64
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
        let refused = Status {
            is_mesh_full: true,
            ..Status::default()
        };
        assert_eq!(unreachable_share(&refused), 1.0);
    }
}
