//! Gateways that this node or its peers have received reports about, by name, so that an unreachable gateway stays
//! visible.
//!
//! Upholds I9: a gateway is removed after some time without reports.

use std::collections::BTreeMap;

use covey_crdt::id::{GatewayName, ReplicaId};

use crate::input::MonoTime;
use crate::limits::{GATEWAYS_MAX, GONE_MAX, GONE_MS};
use crate::members::Members;
use crate::observe::summary::PeerSeen;

/// Reports with a smaller difference between their times describe the same exchange, in milliseconds. Each report adds
/// the delay of its link, and reports circulate, so a gateway that is gone would otherwise never grow old.
const SAME_MS: i64 = 500;

/// A gateway.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownGateway {
    /// Its current replica ID; `None` if only other gateways reported it.
    pub(crate) replica_id: Option<ReplicaId>,
    /// Monotonic time of its last exchange, received directly or by another gateway, in milliseconds. It is negative if
    /// that was before this process started.
    seen_ms: i64,
    /// Whether it shut down gracefully.
    pub(crate) left: bool,
}

impl KnownGateway {
    /// Returns the milliseconds since its last exchange.
    pub(crate) fn age_ms(&self, now: MonoTime) -> u64 {
        u64::try_from(signed_ms(now) - self.seen_ms).unwrap_or(0)
    }
}

const fn signed_ms(time: MonoTime) -> i64 {
    (time.us / 1_000).cast_signed()
}

/// All gateways without this one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Directory {
    entries: BTreeMap<GatewayName, KnownGateway>,
}

impl Directory {
    /// Records an exchange that `members` has seen. A name stands for its newest replica ID that stays in the mesh.
    /// That can be an earlier one: two gateways shared the name, or the gateway restarted with an earlier clock.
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
            let entry = KnownGateway {
                replica_id: Some(from),
                seen_ms: signed_ms(now),
                left: !stays(from),
            };
            self.insert(name.clone(), entry);
        }
    }

    /// Records what a peer reports about another gateway.
    pub(crate) fn on_report(&mut self, now: MonoTime, seen: &PeerSeen) {
        let Some(age_ms) = seen.last_seen_ms.filter(|ms| *ms < GONE_MS) else {
            return;
        };
        let seen_ms = signed_ms(now) - age_ms.cast_signed();
        match self.entries.get_mut(seen.name.as_str()) {
            Some(entry) if seen_ms > entry.seen_ms + SAME_MS => {
                (entry.seen_ms, entry.left) = (seen_ms, seen.left)
            }
            Some(entry) => entry.left |= seen.left && seen_ms + SAME_MS > entry.seen_ms,
            None => {
                let name =
                    GatewayName::new(&seen.name).expect("a valid summary contains valid names");
                self.insert(
                    name,
                    KnownGateway {
                        replica_id: None,
                        seen_ms,
                        left: seen.left,
                    },
                );
            }
        }
    }

    /// Records that a replica ID is no longer a member.
    pub(crate) fn set_left(&mut self, replica_id: ReplicaId) {
        for entry in self.entries.values_mut() {
            entry.left |= entry.replica_id == Some(replica_id);
        }
    }

    fn insert(&mut self, name: GatewayName, entry: KnownGateway) {
        self.entries.insert(name, entry);
        // Each rolling update of a Deployment brings new names. The old ones must not keep them out.
        if self.entries.len() > GATEWAYS_MAX + GONE_MAX
            && let Some((oldest, _)) = self.entries.iter().min_by_key(|(_, it)| it.seen_ms)
        {
            let oldest = oldest.clone();
            self.entries.remove(&oldest);
        }
    }

    /// Removes gateways after some time without reports.
    pub(crate) fn trim(&mut self, now: MonoTime) {
        self.entries.retain(|_, entry| entry.age_ms(now) < GONE_MS);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&GatewayName, &KnownGateway)> {
        self.entries.iter()
    }

    /// Returns the name and entry of a replica ID.
    pub(crate) fn of_replica_id(
        &self,
        replica_id: ReplicaId,
    ) -> Option<(&GatewayName, &KnownGateway)> {
        self.entries
            .iter()
            .find(|(_, entry)| entry.replica_id == Some(replica_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::status::PeerStatus;

    /// Hazard: each new gateway reports all dead ones as seen at its start. They then seem to have died together, and
    /// are never forgotten.
    #[test]
    fn an_exchange_from_before_the_start_keeps_its_age() {
        let seen = PeerSeen::from(PeerStatus {
            name: "dead".to_owned(),
            last_seen_ms: Some(GONE_MS - 3_000),
            ..PeerStatus::default()
        });
        let mut directory = Directory::default();
        directory.on_report(MonoTime::from_ms(1_000), &seen);
        let mut age_at = |ms| {
            let now = MonoTime::from_ms(ms);
            directory.trim(now);
            directory.iter().next().map(|(_, entry)| entry.age_ms(now))
        };
        assert_eq!(age_at(2_000), Some(GONE_MS - 2_000));
        assert_eq!(age_at(4_000), None);
    }
}
