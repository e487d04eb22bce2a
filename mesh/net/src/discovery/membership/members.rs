//! Turns snapshots of the gossip state into "member up" and "member down" events.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use covey_crdt::id::ReplicaId;

use super::service::MemberChange;

/// Gateways and the addresses that they advertise.
pub(super) type Members = BTreeMap<ReplicaId, SocketAddr>;

/// The live members as of the last update.
#[derive(Debug, Default)]
pub(super) struct LiveMembers(Members);

impl LiveMembers {
    /// Compares the members that are `live` now with the previous update, and returns the changes.
    ///
    /// Pass `false` for `may_remove` shortly after the service restarts, while `live` may still be incomplete.
    pub(super) fn update(&mut self, live: &Members, may_remove: bool) -> Vec<MemberChange> {
        let mut changes = Vec::new();
        for (&replica_id, &address) in live {
            if self.0.insert(replica_id, address) != Some(address) {
                changes.push(MemberChange::Up(replica_id, address));
            }
        }

        if may_remove {
            let gone = self
                .0
                .extract_if(.., |replica_id, _| !live.contains_key(replica_id));
            changes.extend(gone.map(|(replica_id, _)| MemberChange::Down(replica_id)));
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: ReplicaId = ReplicaId(1);

    #[test]
    fn a_member_is_reported_once_for_each_address() {
        let mut members = LiveMembers::default();
        for host in [1, 2] {
            let address = SocketAddr::from(([10, 0, 0, host], 1));
            let live = Members::from([(MEMBER, address)]);
            assert_eq!(
                members.update(&live, true),
                [MemberChange::Up(MEMBER, address)]
            );
            assert_eq!(members.update(&live, true), []);
        }
    }

    #[test]
    fn a_service_that_has_just_restarted_removes_no_member() {
        let mut members = LiveMembers(Members::from([(MEMBER, ([10, 0, 0, 1], 1).into())]));
        assert_eq!(members.update(&Members::new(), false), []);
        assert_eq!(
            members.update(&Members::new(), true),
            [MemberChange::Down(MEMBER)]
        );
        assert_eq!(members.update(&Members::new(), true), []);
    }
}
