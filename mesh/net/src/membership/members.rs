//! Turns snapshots of the gossip state into "member up" and "member down" events.
//!
//! A gateway gets a higher *generation* each time it restarts. Its old entries linger in the gossip state for a while,
//! so only the highest generation at each address counts.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use covey_crdt::id::ReplicaId;

use super::service::MemberChange;

/// The maximum number of addresses whose highest generation is remembered.
const ADDRESSES_MAX: usize = 4_096;

/// A gateway that the gossip layer considers live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LiveEntry {
    pub(super) address: SocketAddr,
    pub(super) generation: u64,
    /// `None` until the gateway's replica ID has arrived through gossip.
    pub(super) replica_id: Option<ReplicaId>,
}

/// The live members as of the last update.
#[derive(Debug, Default)]
pub(super) struct LiveMembers {
    /// The generation and replica ID last reported as up at each address.
    live: BTreeMap<SocketAddr, (u64, ReplicaId)>,
    /// The highest generation ever seen at each address.
    highest: BTreeMap<SocketAddr, u64>,
}

impl LiveMembers {
    /// Compares the currently live `entries` with the previous update, and returns the changes.
    ///
    /// Pass `false` for `may_remove` shortly after the service restarts, while `entries` may still be incomplete.
    pub(super) fn update(&mut self, entries: &[LiveEntry], may_remove: bool) -> Vec<MemberChange> {
        for entry in entries {
            if self.highest.len() < ADDRESSES_MAX || self.highest.contains_key(&entry.address) {
                let highest = self.highest.entry(entry.address).or_default();
                *highest = (*highest).max(entry.generation);
            }
        }

        let present = self.select(entries);
        let mut changes = Vec::new();
        for (address, entry) in &present {
            let Some(replica_id) = entry.replica_id else {
                continue;
            };
            match self.live.insert(*address, (entry.generation, replica_id)) {
                Some((_, old)) if old == replica_id => {}
                Some((_, old)) => changes.extend([
                    MemberChange::Down(old),
                    MemberChange::Up(replica_id, *address),
                ]),
                None => changes.push(MemberChange::Up(replica_id, *address)),
            }
        }

        if may_remove {
            self.live.retain(|address, (_, replica_id)| {
                let is_live = present.contains_key(address);
                if !is_live {
                    changes.push(MemberChange::Down(*replica_id));
                }
                is_live
            });
            if self.highest.len() >= ADDRESSES_MAX {
                self.highest
                    .retain(|address, _| present.contains_key(address));
            }
        }
        changes
    }

    /// Selects the entry with the highest generation at each address. The current member is kept until its successor's
    /// replica ID is known.
    fn select(&self, entries: &[LiveEntry]) -> BTreeMap<SocketAddr, LiveEntry> {
        let mut selected: BTreeMap<SocketAddr, LiveEntry> = BTreeMap::new();
        for entry in entries {
            let is_current = self
                .live
                .get(&entry.address)
                .is_some_and(|(generation, _)| *generation == entry.generation);
            let is_superseded = self
                .highest
                .get(&entry.address)
                .is_some_and(|highest| *highest != entry.generation);
            if is_superseded && !is_current {
                continue;
            }

            // Prefer an entry with a known replica ID, and then the higher generation.
            let best = selected.entry(entry.address).or_insert(*entry);
            if (entry.replica_id.is_some(), entry.generation)
                > (best.replica_id.is_some(), best.generation)
            {
                *best = *entry;
            }
        }
        selected
    }

    /// Returns the number of live members.
    #[cfg(test)]
    fn len(&self) -> usize {
        self.live.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 1))
    }

    fn entry(host: u8, generation: u64, replica_id: u128) -> LiveEntry {
        LiveEntry {
            address: address(host),
            generation,
            replica_id: (replica_id != 0).then_some(ReplicaId(replica_id)),
        }
    }

    fn up(host: u8, replica_id: u128) -> MemberChange {
        MemberChange::Up(ReplicaId(replica_id), address(host))
    }

    fn down(replica_id: u128) -> MemberChange {
        MemberChange::Down(ReplicaId(replica_id))
    }

    #[test]
    fn a_member_is_reported_after_its_keys_have_arrived() {
        let mut members = LiveMembers::default();
        assert_eq!(members.update(&[entry(1, 5, 0)], true), []);
        assert_eq!(members.update(&[entry(1, 5, 1)], true), [up(1, 1)]);
        assert_eq!(members.update(&[entry(1, 5, 1)], true), []);
        assert_eq!(members.update(&[], true), [down(1)]);
        assert_eq!(members.len(), 0);
    }

    #[test]
    fn after_a_restart_the_previous_generation_does_not_return() {
        let mut members = LiveMembers::default();
        assert_eq!(members.update(&[entry(1, 5, 1)], true), [up(1, 1)]);
        assert_eq!(members.update(&[entry(1, 5, 1), entry(1, 9, 0)], true), []);
        assert_eq!(
            members.update(&[entry(1, 5, 1), entry(1, 9, 2)], true),
            [down(1), up(1, 2)]
        );
        assert_eq!(members.update(&[entry(1, 9, 2), entry(1, 5, 1)], true), []);
        assert_eq!(members.update(&[entry(1, 5, 1)], true), [down(2)]);
        assert_eq!(members.update(&[entry(1, 5, 1)], true), []);
    }

    #[test]
    fn a_service_that_has_just_restarted_removes_no_member() {
        let mut members = LiveMembers::default();
        assert_eq!(
            members.update(&[entry(1, 5, 1), entry(2, 5, 2)], true),
            [up(1, 1), up(2, 2)]
        );
        assert_eq!(members.update(&[entry(2, 5, 2)], false), []);
        assert_eq!(members.update(&[entry(2, 5, 2)], true), [down(1)]);
    }

    #[test]
    fn a_replica_id_that_takes_a_higher_generation_stays_up() {
        let mut members = LiveMembers::default();
        assert_eq!(members.update(&[entry(1, 5, 1)], true), [up(1, 1)]);
        assert_eq!(members.update(&[entry(1, 6, 1)], true), []);
    }
}
