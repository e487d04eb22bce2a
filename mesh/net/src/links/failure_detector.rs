//! A timeout-based failure detector, which suspects a connected peer once its frames stop arriving.
//!
//! Even idle peers send regular heartbeats, so the detector needs no messages of its own.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_mesh::input::MonoTime;
use covey_mesh::status::LAST_SEEN_MS_MAX;

/// A peer is suspected once it has been silent for this long.
const SILENCE_LIMIT: Duration = Duration::from_millis(LAST_SEEN_MS_MAX + 1);
/// Time allowed for reading frames that are already in the socket buffer, before a peer is suspected.
const GRACE: Duration = Duration::from_millis(50);

/// Tracks which peers are live.
#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    /// When each live peer's next frame is due.
    deadlines: BTreeMap<ReplicaId, MonoTime>,
    check_at: Option<MonoTime>,
    /// Whether the previous check found an overdue peer and started the grace period.
    is_postponed: bool,
}

impl FailureDetector {
    /// Records a frame from a peer. Returns `true` if the peer was new or suspected until now.
    pub(crate) fn on_frame(&mut self, from: ReplicaId, now: MonoTime) -> bool {
        let deadline = now + (SILENCE_LIMIT - GRACE);
        self.check_at.get_or_insert(deadline);
        self.deadlines.insert(from, deadline).is_none()
    }

    pub(crate) fn remove(&mut self, peer: ReplicaId) {
        self.deadlines.remove(&peer);
    }

    pub(crate) fn live_count(&self) -> usize {
        self.deadlines.len()
    }

    pub(crate) const fn next_check(&self) -> Option<MonoTime> {
        self.check_at
    }

    /// Removes and returns the peers that have been silent for too long.
    pub(crate) fn check(&mut self, now: MonoTime) -> Vec<ReplicaId> {
        if self.check_at.is_none_or(|check_at| check_at > now) {
            return Vec::new();
        }

        // A peer can look overdue because this thread was paused. Postpone the check once, to read buffered frames.
        if !self.is_postponed && self.deadlines.values().any(|deadline| *deadline <= now) {
            self.is_postponed = true;
            self.check_at = Some(now + GRACE);
            return Vec::new();
        }
        self.is_postponed = false;

        let suspected = self
            .deadlines
            .extract_if(.., |_, deadline| *deadline + GRACE <= now)
            .map(|(peer, _)| peer)
            .collect();
        self.check_at = self
            .deadlines
            .values()
            .min()
            .map(|earliest| now.max(*earliest));
        suspected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_of_the_own_thread_makes_only_silent_peers_suspected() {
        let (mut detector, at) = (FailureDetector::default(), MonoTime::from_ms);
        let (live, dead) = (ReplicaId(1), ReplicaId(2));
        assert!(detector.on_frame(live, at(0)) && detector.on_frame(dead, at(0)));
        assert_eq!(detector.check(at(500)), []);
        assert_eq!(detector.check(at(LAST_SEEN_MS_MAX + 1)), []);
        assert!(!detector.on_frame(live, at(LAST_SEEN_MS_MAX + 2)));
        assert_eq!(detector.check(at(1_700)), [dead]);
        assert!(detector.on_frame(dead, at(1_800)));
    }
}
