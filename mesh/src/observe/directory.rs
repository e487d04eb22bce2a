//! Gateways that this node or its peers have received reports about, by name, so that an unreachable gateway stays visible.
//!
//! Not here: linked peers (`members`). Upholds I9: a gateway is removed after some time without reports.

use std::collections::BTreeMap;

use covey_crdt::id::{GatewayName, ReplicaId};

use crate::input::MonoTime;
use crate::limits::{GONE_MAX, GONE_MS};
use crate::members::Members;
use crate::observe::summary::PeerSeen;

/// Reports with a smaller difference between their times describe the same sign of replica ID, in milliseconds. Each report adds the delay of its link, and
/// reports circulate, so a gateway that is gone would otherwise never grow old.
const SAME_MS: u64 = 500;

/// A gateway.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    /// Its current replica ID; `None` if only other gateways reported it.
    pub(crate) replica_id: Option<ReplicaId>,
    /// Time of its last sign of replica ID, received directly or by another gateway.
    pub(crate) reported_at: MonoTime,
    /// Whether it shut down gracefully.
    pub(crate) left: bool,
}

/// All gateways without this one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Directory {
    entries: BTreeMap<GatewayName, Entry>,
}

impl Directory {
    /// Records an exchange that `members` has seen. A name stands for its newest replica ID that stays in the mesh. That can be an
    /// earlier one: two gateways shared the name, or the gateway restarted with an earlier clock.
    pub(crate) fn on_exchange(&mut self, now: MonoTime, members: &Members, from: ReplicaId) {
        let Some(name) = members.get(from).and_then(|peer| peer.name.as_ref()) else {
            return;
        };
        let stays = |replica_id| {
            let last = members.get(replica_id).and_then(|peer| peer.last);
            last.is_some_and(|last| !last.leaves)
        };
        let known = self.entries.get(name).and_then(|entry| entry.replica_id);
        if known.is_none_or(|known| (stays(from), from) >= (stays(known), known)) {
            let entry = Entry {
                replica_id: Some(from),
                reported_at: now,
                left: !stays(from),
            };
            self.insert(name.clone(), entry);
        }
    }

    /// Records what a peer reports about another gateway.
    pub(crate) fn on_report(&mut self, now: MonoTime, seen: &PeerSeen) {
        let Some(last_seen_ms) = seen.last_seen_ms else {
            return;
        };
        let reported_at = MonoTime {
            us: now.us.saturating_sub(last_seen_ms.saturating_mul(1_000)),
        };
        match self.entries.get_mut(seen.name.as_str()) {
            Some(entry) if reported_at > entry.reported_at.plus_ms(SAME_MS) => {
                (entry.reported_at, entry.left) = (reported_at, seen.left)
            }
            Some(entry) => {
                entry.left |= seen.left && reported_at.plus_ms(SAME_MS) > entry.reported_at
            }
            None if last_seen_ms < GONE_MS => {
                let name =
                    GatewayName::new(&seen.name).expect("a valid summary contains valid names");
                self.insert(
                    name,
                    Entry {
                        replica_id: None,
                        reported_at,
                        left: seen.left,
                    },
                );
            }
            None => {}
        }
    }

    fn insert(&mut self, name: GatewayName, entry: Entry) {
        if self.entries.len() < GONE_MAX || self.entries.contains_key(&name) {
            self.entries.insert(name, entry);
        }
    }

    /// Removes gateways after some time without reports.
    pub(crate) fn trim(&mut self, now: MonoTime) {
        self.entries
            .retain(|_, entry| now.since_ms(entry.reported_at) < GONE_MS);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&GatewayName, &Entry)> {
        self.entries.iter()
    }

    /// Returns the name and entry of a replica ID.
    pub(crate) fn of_replica_id(&self, replica_id: ReplicaId) -> Option<(&GatewayName, &Entry)> {
        self.entries
            .iter()
            .find(|(_, entry)| entry.replica_id == Some(replica_id))
    }
}
