//! [`Directory`]: every gateway that this node has heard of, so that unreachable gateways stay visible in status
//! displays.
//!
//! The node hears of a gateway either directly, through its periodic *exchange* messages, or second-hand, through other
//! gateways' summaries. Entries are keyed by name, because a gateway gets a new replica ID whenever it restarts. They
//! are limited in number (I9), and expire after a while unless a seed still lists the gateway.
//!
//! The last gateways of another zone are also kept if they went silent without a goodbye. A zone that is cut off often
//! drops out of DNS as well, so neither DNS nor time shows that it was removed on purpose, but removing its seed does.
//! Zones are only learned first-hand, so that a rolling restart forgets a zone that no seed has ever listed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use covey_crdt::id::{GatewayName, ReplicaId, ZoneName};

use crate::limits::{DEPARTED_GATEWAYS_MAX, GATEWAYS_MAX, GONE_AFTER, SUMMARY_PERIOD};
use crate::members::Members;
use crate::reports::seeds::{Occupant, SeedId, SeedRecord, SeedView};
use crate::reports::summary::PeerSummary;
use crate::time::{MonoTime, millis};

/// Two sightings less than this many milliseconds apart are assumed to be the same one.
///
/// Each time a sighting is relayed, network latency makes it look slightly more recent. Without this margin, sightings
/// circulating between gateways would keep a dead gateway's entry from ageing.
const LAST_SEEN_MARGIN_MS: i64 = 500;

/// DNS matters only once no gateway has heard from a peer for this long.
const SILENT_AFTER: Duration = SUMMARY_PERIOD.saturating_mul(3);

/// A directory entry.
#[derive(Clone, Debug)]
pub(crate) struct KnownGateway {
    /// The gateway's current replica ID, or `None` if it is only known second-hand.
    pub(crate) replica_id: Option<ReplicaId>,
    /// When any gateway last heard from this one, on the local monotonic clock. Negative if that was before this
    /// process started.
    seen_at_ms: i64,
    /// Whether the gateway shut down gracefully, or went silent and another one has taken over its address.
    pub(crate) has_left: bool,
    /// How a seed last listed the gateway, or else the address that it advertised.
    pub(crate) seed_record: Option<SeedRecord>,
    /// The gateway's zone, if it was seen directly and is in another zone than this gateway.
    remote_zone: Option<ZoneName>,
}

impl KnownGateway {
    /// Returns how long ago the gateway was last seen.
    pub(crate) fn age(&self, now: MonoTime) -> Duration {
        let age_ms = u64::try_from(signed_ms(now) - self.seen_at_ms).unwrap_or(0);
        Duration::from_millis(age_ms)
    }
}

const fn signed_ms(time: MonoTime) -> i64 {
    (time.us / 1_000).cast_signed()
}

/// For each other zone, when any of its gateways was last seen.
#[derive(Clone, Debug, Default)]
struct ZoneSightings {
    seen_at_ms: BTreeMap<ZoneName, i64>,
}

impl ZoneSightings {
    fn record(&mut self, entry: &KnownGateway) {
        if let Some(zone) = &entry.remote_zone {
            let seen_at_ms = self.seen_at_ms.entry(zone.clone()).or_insert(i64::MIN);
            *seen_at_ms = entry.seen_at_ms.max(*seen_at_ms);
        }
    }

    /// Forgets the zones without gateways, once there are more zones than gateways.
    fn trim(&mut self, entries: &BTreeMap<GatewayName, KnownGateway>) {
        if self.seen_at_ms.len() <= entries.len() {
            return;
        }

        let in_use: BTreeSet<_> = entries
            .values()
            .filter_map(|entry| entry.remote_zone.as_ref())
            .collect();
        self.seen_at_ms.retain(|zone, _| in_use.contains(zone));
    }

    /// Returns whether a silent gateway took its zone with it: it said no goodbye, and no gateway in its zone outlasted
    /// it by more than [`SILENT_AFTER`].
    fn has_vanished_with(&self, entry: &KnownGateway) -> bool {
        let Some(zone) = &entry.remote_zone else {
            return false;
        };
        let outlasted_ms = self.seen_at_ms[zone] - entry.seen_at_ms;
        !entry.has_left && outlasted_ms <= millis(SILENT_AFTER).cast_signed()
    }
}

/// The known gateways, by name.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    entries: BTreeMap<GatewayName, KnownGateway>,
    seeds: SeedView,
    zones: ZoneSightings,
}

impl Directory {
    /// Records what the seeds resolve to now, and retires the silent gateways whose seed was removed, or whose address has
    /// a new owner.
    pub(crate) fn set_seeds(&mut self, now: MonoTime, seeds: SeedView) {
        for (record, occupant) in &seeds.records {
            let (Occupant::Owner(name) | Occupant::Answered(name)) = occupant else {
                continue;
            };
            if let Some(entry) = self.entries.get_mut(name)
                && !entry
                    .seed_record
                    .is_some_and(|known| seeds.lists(name, known))
            {
                entry.seed_record = Some(*record);
            }
        }

        let mut abandoned_zones = BTreeSet::new();
        for (name, entry) in &mut self.entries {
            // A gateway that is still running after the removal of its seed is followed by its address instead.
            let removed_at = (entry.seed_record).and_then(|known| seeds.removed.get(&known.seed));
            if removed_at.is_some_and(|at| entry.seen_at_ms <= signed_ms(*at + SILENT_AFTER)) {
                if entry.age(now) > SILENT_AFTER {
                    if self.zones.has_vanished_with(entry) {
                        abandoned_zones.insert(entry.remote_zone.clone());
                    }
                    entry.has_left = true;
                }
                continue;
            }

            let is_followed = (entry.seed_record).is_some_and(|known| seeds.follows(name, known));
            if let Some(advertised) = seeds.advertised.get(name)
                && (advertised.is_none() || !is_followed)
            {
                entry.seed_record = *advertised;
            }

            let owner = (entry.seed_record).and_then(|record| seeds.owners.get(&record.address));
            entry.has_left |=
                entry.age(now) > SILENT_AFTER && owner.is_some_and(|owner| owner != name);
        }

        // An operator who removes a lost zone's seed also gives up on its gateways that no seed lists.
        for (name, entry) in &mut self.entries {
            let is_listed = (entry.seed_record).is_some_and(|known| seeds.lists(name, known));
            entry.has_left |= abandoned_zones.contains(&entry.remote_zone)
                && entry.age(now) > SILENT_AFTER
                && !is_listed;
        }
        self.seeds = seeds;
    }

    /// Returns whether the seeds show that this is the only gateway.
    pub(crate) const fn seeds_list_only_self(&self) -> bool {
        self.seeds.lists_only_self
    }

    /// Returns whether a silent gateway is no longer missed, because DNS has dropped it but its zone has not vanished.
    pub(crate) fn is_excused_by_dns(
        &self,
        now: MonoTime,
        name: &GatewayName,
        entry: &KnownGateway,
    ) -> bool {
        self.is_dropped_from_dns(now, name, entry) && !self.zones.has_vanished_with(entry)
    }

    /// Returns whether a gateway has gone silent without saying goodbye, and DNS has stopped listing it.
    fn is_dropped_from_dns(&self, now: MonoTime, name: &GatewayName, entry: &KnownGateway) -> bool {
        let is_silent = !entry.has_left && entry.age(now) > SILENT_AFTER;
        is_silent
            && entry
                .seed_record
                .is_some_and(|record| self.seeds.has_dropped(name, record))
    }

    /// Returns whether any gateway besides `own_name` is running, or may soon be reachable again.
    pub(crate) fn expects_peers(&self, now: MonoTime, own_name: &GatewayName) -> bool {
        self.iter().any(|(name, entry)| {
            let is_gone = entry.has_left
                || entry.age(now) >= GONE_AFTER
                || self.is_dropped_from_dns(now, name, entry);
            name != own_name && !is_gone
        })
    }

    /// Records a direct sighting of a peer, after its exchange was stored in `members`.
    pub(crate) fn on_exchange(
        &mut self,
        now: MonoTime,
        members: &Members,
        from: ReplicaId,
        own_zone: Option<&ZoneName>,
    ) {
        let Some(peer) = members.get(from) else {
            return;
        };
        let Some(name) = &peer.name else {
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

        // A restarted gateway may have a new address.
        let previous = self
            .entries
            .get(name)
            .filter(|entry| entry.replica_id == Some(from));
        let entry = KnownGateway {
            seed_record: previous.and_then(|entry| entry.seed_record),
            replica_id: Some(from),
            seen_at_ms: signed_ms(now),
            has_left: !is_sender_active,
            remote_zone: peer.zone.clone().filter(|zone| Some(zone) != own_zone),
        };
        self.insert(name.clone(), entry);
    }

    /// Records a second-hand sighting from a peer's summary.
    pub(crate) fn on_report(&mut self, now: MonoTime, report: &PeerSummary) {
        let Some(age_ms) = report.last_seen_ms else {
            return;
        };
        let seen_at_ms = signed_ms(now) - age_ms.cast_signed();

        let Some(entry) = self.entries.get_mut(report.name.as_str()) else {
            let name = GatewayName::new(&report.name)
                .expect("the gateway name should have been validated");
            let entry = KnownGateway {
                replica_id: None,
                seen_at_ms,
                has_left: report.left,
                seed_record: report.seed_record,
                remote_zone: None,
            };
            if !is_expired(now, &self.seeds, &name, &entry) {
                self.insert(name, entry);
            }
            return;
        };
        let listed = entry.seed_record.filter(|known| known.seed != SeedId::NONE);
        entry.seed_record = listed.or(report.seed_record).or(entry.seed_record);

        let newer_by_ms = seen_at_ms - entry.seen_at_ms;
        if newer_by_ms > LAST_SEEN_MARGIN_MS {
            entry.seen_at_ms = seen_at_ms;
            entry.has_left = report.left;
            self.zones.record(entry);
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
        self.zones.record(&entry);
        self.entries.insert(name, entry);
        self.zones.trim(&self.entries);
        if self.entries.len() <= GATEWAYS_MAX + DEPARTED_GATEWAYS_MAX {
            return;
        }

        // Every rolling update of a Kubernetes Deployment creates new names, which old entries must not crowd out.
        let oldest = self.iter().min_by_key(|(_, entry)| entry.seen_at_ms);
        if let Some((name, _)) = oldest {
            self.entries.remove(&name.clone());
        }
    }

    /// Removes the gateways that have not been seen for [`GONE_AFTER`], unless a seed still lists them or their whole zone
    /// has vanished.
    pub(crate) fn trim(&mut self, now: MonoTime) {
        self.entries.retain(|name, entry| {
            !is_expired(now, &self.seeds, name, entry) || self.zones.has_vanished_with(entry)
        });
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

fn is_expired(now: MonoTime, seeds: &SeedView, name: &GatewayName, entry: &KnownGateway) -> bool {
    let is_listed = entry
        .seed_record
        .is_some_and(|record| seeds.lists(name, record));
    entry.age(now) >= GONE_AFTER && (entry.has_left || !is_listed)
}

/// Returns whether a replica ID belongs to a connected peer that is not shutting down.
fn is_active(members: &Members, replica_id: ReplicaId) -> bool {
    let last_exchange = members.get(replica_id).and_then(|peer| peer.last_exchange);
    last_exchange.is_some_and(|exchange| !exchange.is_leaving)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reports::status::PeerStatus;

    #[test]
    fn removing_the_seed_of_a_lost_zone_retires_all_its_gateways_and_no_others() {
        let seed = SeedRecord {
            seed: SeedId(1),
            address: 1,
        };
        let mut directory = Directory::default();
        for (name, zone, seed_record) in [
            ("eu-seed", "eu", Some(seed)),
            ("eu-other", "eu", None),
            ("us-other", "us", None),
        ] {
            let entry = KnownGateway {
                replica_id: None,
                seen_at_ms: 0,
                has_left: false,
                seed_record,
                remote_zone: Some(ZoneName::new(zone).expect("valid")),
            };
            directory.insert(GatewayName::new(name).expect("valid"), entry);
        }

        let now = MonoTime::from_ms(60_000);
        let seeds = SeedView {
            removed: [(seed.seed, now)].into(),
            ..SeedView::default()
        };
        directory.set_seeds(now, seeds);

        let missed = directory.iter().filter(|(_, entry)| !entry.has_left);
        let names: Vec<_> = missed.map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["us-other"]);
    }

    /// Hazard: each new gateway reports all dead ones as seen at its start. They then seem to have died together, and
    /// are never forgotten.
    #[test]
    fn an_exchange_from_before_the_start_keeps_its_age() {
        let seen = PeerSummary::from(PeerStatus {
            name: "dead".to_owned(),
            last_seen_ms: Some(millis(GONE_AFTER) - 3_000),
            ..PeerStatus::default()
        });
        let mut directory = Directory::default();
        directory.on_report(MonoTime::from_ms(1_000), &seen);
        let mut age_at = |ms| {
            let now = MonoTime::from_ms(ms);
            directory.trim(now);
            directory.iter().next().map(|(_, entry)| entry.age(now))
        };
        assert_eq!(age_at(2_000), Some(GONE_AFTER - Duration::from_secs(2)));
        assert_eq!(age_at(4_000), None);
    }
}
