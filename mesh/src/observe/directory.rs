//! [`Directory`]: every gateway that this node has heard of, so that unreachable gateways stay visible in status
//! displays.
//!
//! The node hears of a gateway either directly, through its periodic *exchange* messages, or second-hand, through other
//! gateways' summaries. Entries are keyed by name, because a gateway gets a new replica ID whenever it restarts. They
//! expire after a while and are limited in number (I9).

use std::collections::BTreeMap;

use covey_crdt::id::{GatewayName, ReplicaId};

use crate::input::MonoTime;
use crate::limits::{DEPARTED_GATEWAYS_MAX, GATEWAYS_MAX, GONE_MS};
use crate::members::Members;
use crate::observe::summary::PeerSummary;

/// Two sightings less than this many milliseconds apart are assumed to be the same one.
///
/// Each time a sighting is relayed, network latency makes it look slightly more recent. Without this margin, sightings
/// circulating between gateways would keep a dead gateway's entry from ageing.
const LAST_SEEN_MARGIN_MS: i64 = 500;

/// A directory entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownGateway {
    /// The gateway's current replica ID, or `None` if it is only known second-hand.
    pub(crate) replica_id: Option<ReplicaId>,
    /// When any gateway last heard from this one, on the local monotonic clock. Negative if that was before this
    /// process started.
    seen_at_ms: i64,
    /// Whether the gateway shut down gracefully.
    pub(crate) has_left: bool,
}

impl KnownGateway {
    /// Returns how long ago the gateway was last seen.
    pub(crate) fn age_ms(&self, now: MonoTime) -> u64 {
        u64::try_from(signed_ms(now) - self.seen_at_ms).unwrap_or(0)
    }
}

const fn signed_ms(time: MonoTime) -> i64 {
    (time.us / 1_000).cast_signed()
}

/// The known gateways, by name.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    entries: BTreeMap<GatewayName, KnownGateway>,
}

impl Directory {
    /// Records a direct sighting of a peer, after its exchange was stored in `members`.
    pub(crate) fn on_exchange(&mut self, now: MonoTime, members: &Members, from: ReplicaId) {
        let Some(name) = members.get(from).and_then(|peer| peer.name.as_ref()) else {
            return;
        };
        let is_sender_active = is_active(members, from);

        // If several replica IDs have this name, prefer an active one, and then the newest. The active one can be the
        // older one if two gateways shared the name, or if the gateway restarted with an earlier clock.
        if let Some(current) = self.entries.get(name).and_then(|entry| entry.replica_id)
            && (is_active(members, current), current) > (is_sender_active, from)
        {
            return;
        }

        let entry = KnownGateway {
            replica_id: Some(from),
            seen_at_ms: signed_ms(now),
            has_left: !is_sender_active,
        };
        self.insert(name.clone(), entry);
    }

    /// Records a second-hand sighting from a peer's summary.
    pub(crate) fn on_report(&mut self, now: MonoTime, report: &PeerSummary) {
        let Some(age_ms) = report.last_seen_ms else {
            return;
        };
        if age_ms >= GONE_MS {
            return;
        }
        let seen_at_ms = signed_ms(now) - age_ms.cast_signed();

        let Some(entry) = self.entries.get_mut(report.name.as_str()) else {
            let name = GatewayName::new(&report.name)
                .expect("the gateway name should have been validated");
            let entry = KnownGateway {
                replica_id: None,
                seen_at_ms,
                has_left: report.left,
            };
            return self.insert(name, entry);
        };

        let newer_by_ms = seen_at_ms - entry.seen_at_ms;
        if newer_by_ms > LAST_SEEN_MARGIN_MS {
            entry.seen_at_ms = seen_at_ms;
            entry.has_left = report.left;
        } else if newer_by_ms > -LAST_SEEN_MARGIN_MS {
            // We already know this sighting, but the peer may have seen a shutdown announcement that we missed.
            entry.has_left |= report.left;
        }
    }

    /// Marks the gateway with this replica ID as having left the mesh.
    pub(crate) fn set_left(&mut self, replica_id: ReplicaId) {
        for entry in self.entries.values_mut() {
            if entry.replica_id == Some(replica_id) {
                entry.has_left = true;
            }
        }
    }

    /// Adds or replaces an entry, and evicts the least recently seen one if the directory is full.
    fn insert(&mut self, name: GatewayName, entry: KnownGateway) {
        self.entries.insert(name, entry);
        if self.entries.len() <= GATEWAYS_MAX + DEPARTED_GATEWAYS_MAX {
            return;
        }

        // Every rolling update of a Kubernetes Deployment creates new names, which old entries must not crowd out.
        let oldest = self.iter().min_by_key(|(_, entry)| entry.seen_at_ms);
        if let Some((name, _)) = oldest {
            self.entries.remove(&name.clone());
        }
    }

    /// Removes the gateways that have not been seen for [`GONE_MS`].
    pub(crate) fn trim(&mut self, now: MonoTime) {
        self.entries.retain(|_, entry| entry.age_ms(now) < GONE_MS);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&GatewayName, &KnownGateway)> {
        self.entries.iter()
    }

    /// Returns the current replica ID of each gateway that was seen directly.
    pub(crate) fn replica_ids(&self) -> impl Iterator<Item = ReplicaId> {
        self.entries.values().filter_map(|entry| entry.replica_id)
    }

    /// Finds the gateway that currently has `replica_id`.
    pub(crate) fn find(&self, replica_id: ReplicaId) -> Option<(&GatewayName, &KnownGateway)> {
        self.iter()
            .find(|(_, entry)| entry.replica_id == Some(replica_id))
    }
}

/// Returns whether a replica ID belongs to a connected peer that is not shutting down.
fn is_active(members: &Members, replica_id: ReplicaId) -> bool {
    let last_exchange = members.get(replica_id).and_then(|peer| peer.last_exchange);
    last_exchange.is_some_and(|exchange| !exchange.is_leaving)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::status::PeerStatus;

    /// Hazard: each new gateway reports all dead ones as seen at its start. They then seem to have died together, and
    /// are never forgotten.
    #[test]
    fn an_exchange_from_before_the_start_keeps_its_age() {
        let seen = PeerSummary::from(PeerStatus {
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
