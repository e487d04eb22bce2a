//! [`FailureDetector`]: suspects a linked peer whose frames have stopped.
//!
//! Each peer sends an exchange at least with each heartbeat, so this needs no messages of its own.

use std::collections::BTreeMap;

use covey_crdt::id::ReplicaId;
use covey_mesh::input::MonoTime;
use covey_mesh::status::LAST_SEEN_MS_MAX;

/// Time for reading the frames that wait in the socket, before a peer is suspected.
const GRACE_MS: u64 = 50;

/// The live peers.
#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    /// Time at which each one is late, unless a frame arrives before.
    deadlines: BTreeMap<ReplicaId, MonoTime>,
    check_at: Option<MonoTime>,
    is_postponed: bool,
}

impl FailureDetector {
    /// Records a frame. Returns whether its sender was not live before.
    pub(crate) fn on_frame(&mut self, from: ReplicaId, now: MonoTime) -> bool {
        let deadline = now.plus_ms(LAST_SEEN_MS_MAX + 1 - GRACE_MS);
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

    /// Returns the peers that are suspected from now on.
    pub(crate) fn check(&mut self, now: MonoTime) -> Vec<ReplicaId> {
        let mut suspected = Vec::new();
        if self.check_at.is_none_or(|at| at > now) {
            return suspected;
        }
        // If this thread did not run, the frames may wait in the socket.
        self.is_postponed = !self.is_postponed && self.deadlines.values().any(|at| *at <= now);
        if self.is_postponed {
            self.check_at = Some(now.plus_ms(GRACE_MS));
            return suspected;
        }
        self.deadlines.retain(|peer, deadline| {
            let is_silent = deadline.plus_ms(GRACE_MS) <= now;
            suspected.extend(is_silent.then_some(*peer));
            !is_silent
        });
        self.check_at = self.deadlines.values().min().map(|at| now.max(*at));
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
