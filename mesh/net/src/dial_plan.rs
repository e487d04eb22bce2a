//! Dialling plan: which addresses to dial and when. Seeds are dialled forever, other members while the membership
//! service reports them. The backoff grows from one to five seconds. After the loss of a link, its address is dialled
//! every half second for some minutes.
//!
//! The plan is a plain value: time is an argument, jitter is seeded. Upholds I9: targets and dials in progress are
//! bounded.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_mesh::input::MonoTime;
use covey_mesh::limits::GATEWAYS_MAX;

use crate::metrics::LinkFailure;
use crate::transport::HANDSHAKE_TIMEOUT;

const BACKOFF_MS_MIN: u64 = 1_000;
pub(crate) const BACKOFF_MS_MAX: u64 = 5_000;
/// Age at which a link is stable. The peer is dialled immediately after the loss of a stable link.
const STABLE_LINK_MS: u64 = 5_000;
/// Time after the loss of a stable link in which its address is redialled quickly. Replicas must agree within two
/// seconds after a partition, and only a dial detects its end. Longer partitions and removed peers use the normal
/// backoff.
const QUICK_REDIAL_FOR_MS: u64 = 300_000;
/// Delay between quick redials. A dial takes a few packets, so an unreachable peer costs the others about 4 kB/s each.
const QUICK_REDIAL_MS: u64 = 500;
/// Limit for the first reply to a quick redial. QUIC repeats the first packet at growing intervals, so a longer attempt
/// would be silent most of the time. After the first reply, the normal limit applies.
const QUICK_REPLY: Duration = Duration::from_millis(1_500);
/// Backoff for this gateway's own address. Addresses can move to another host.
const OWN_ADDRESS_MS: u64 = 600_000;
/// Time for which a member is dialled after the membership service has reported it as down.
const GONE_MS: u64 = 900_000;
/// Time for which a discovered member is dialled, unless it is reported as live.
const DISCOVERED_MS: u64 = 60_000;
/// The largest mesh, and the addresses that several rolling updates leave behind.
const TARGETS_MAX: usize = 6 * GATEWAYS_MAX;
/// Dials in progress. The addresses that a rolling update has left behind must not delay the dials of the members.
const DIALS_MAX: usize = 2 * GATEWAYS_MAX;
/// If a link is younger than this, a dial by this gateway may be simultaneous with the peer's and is completed, so that
/// both sides select the same connection.
pub(crate) const CONCURRENT_DIAL_MS: u64 = 1_000;

/// Actions that are due.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Due {
    /// Seeds to resolve: index and text.
    pub(crate) seeds: Vec<(usize, String)>,
    /// Addresses to dial, with the limit for the first reply.
    pub(crate) dials: Vec<(SocketAddr, Duration)>,
}

#[derive(Debug)]
struct Seed {
    text: String,
    next_at: MonoTime,
    backoff_ms: u64,
    is_resolving: bool,
}

#[derive(Debug)]
struct Target {
    seeds: BTreeSet<usize>,
    /// The replica ID that replied last, or else the first one that was reported at this address.
    replica_id: Option<ReplicaId>,
    next_at: MonoTime,
    backoff_ms: u64,
    /// Time at which a stable link with it was lost.
    lost_at: Option<MonoTime>,
    is_dialling: bool,
}

impl Target {
    fn is_urgent(&self, now: MonoTime) -> bool {
        self.lost_at
            .is_some_and(|at| now.since_ms(at) < QUICK_REDIAL_FOR_MS)
    }
}

#[derive(Debug)]
struct Linked {
    dialer: ReplicaId,
    since: MonoTime,
}

#[derive(Debug)]
struct Reported {
    address: SocketAddr,
    /// Time at which it is forgotten; `None` while it is live.
    until: Option<MonoTime>,
}

/// The plan of one replica ID.
#[derive(Debug)]
pub(crate) struct Plan {
    own_replica_id: ReplicaId,
    own_addresses: BTreeSet<SocketAddr>,
    seeds: Vec<Seed>,
    targets: BTreeMap<SocketAddr, Target>,
    linked: BTreeMap<ReplicaId, Linked>,
    members: BTreeMap<ReplicaId, Reported>,
    jitter: u64,
}

impl Plan {
    pub(crate) fn new(
        own_replica_id: ReplicaId,
        own_addresses: &[SocketAddr],
        seeds: &[String],
        jitter: u64,
    ) -> Self {
        let seed = |text: &String| Seed {
            text: text.clone(),
            next_at: MonoTime::default(),
            backoff_ms: BACKOFF_MS_MIN,
            is_resolving: false,
        };
        Self {
            own_replica_id,
            own_addresses: own_addresses.iter().copied().collect(),
            seeds: seeds.iter().map(seed).collect(),
            targets: BTreeMap::new(),
            linked: BTreeMap::new(),
            members: BTreeMap::new(),
            jitter,
        }
    }

    /// Returns the actions that are due and records them as in progress.
    pub(crate) fn due(&mut self, now: MonoTime) -> Due {
        let mut due = Due::default();
        for (index, seed) in self.seeds.iter_mut().enumerate() {
            if !seed.is_resolving && seed.next_at <= now {
                seed.is_resolving = true;
                due.seeds.push((index, seed.text.clone()));
            }
        }
        self.remove_unused(now);
        let in_progress = self
            .targets
            .values()
            .filter(|target| target.is_dialling)
            .count();
        let linked = &self.linked;
        let ready = self.targets.iter_mut().filter(|(_, target)| {
            let is_linked = target
                .replica_id
                .is_some_and(|replica_id| linked.contains_key(&replica_id));
            !target.is_dialling && !is_linked && target.next_at <= now
        });
        for (address, target) in ready.take(DIALS_MAX - in_progress.min(DIALS_MAX)) {
            target.is_dialling = true;
            due.dials.push((
                *address,
                if target.is_urgent(now) {
                    QUICK_REPLY
                } else {
                    HANDSHAKE_TIMEOUT
                },
            ));
        }
        due
    }

    /// Returns the time of the next action if the plan does not change before. It is in the past if too many dials are
    /// in progress.
    pub(crate) fn next_due(&self) -> Option<MonoTime> {
        let seeds = self
            .seeds
            .iter()
            .filter(|seed| !seed.is_resolving)
            .map(|seed| seed.next_at);
        let is_linked = |target: &Target| {
            target
                .replica_id
                .is_some_and(|replica_id| self.linked.contains_key(&replica_id))
        };
        let targets = self
            .targets
            .values()
            .filter(|target| !target.is_dialling && !is_linked(target));
        seeds.chain(targets.map(|target| target.next_at)).min()
    }

    /// Removes members that have been down for long, and targets without seed and member.
    fn remove_unused(&mut self, now: MonoTime) {
        self.members
            .retain(|_, reported| reported.until.is_none_or(|until| now < until));
        let members: BTreeSet<_> = self.members.values().map(|it| it.address).collect();
        self.targets.retain(|address, target| {
            target.is_dialling || !target.seeds.is_empty() || members.contains(address)
        });
    }

    /// Records the addresses of a seed. `addresses` is empty if resolving failed; the previous addresses are kept then.
    pub(crate) fn on_resolved(&mut self, index: usize, addresses: &[SocketAddr], now: MonoTime) {
        let wait_ms = self.jittered(self.seeds[index].backoff_ms);
        let seed = &mut self.seeds[index];
        seed.is_resolving = false;
        seed.next_at = now.plus_ms(wait_ms);
        seed.backoff_ms = next_backoff(seed.backoff_ms);
        if addresses.is_empty() {
            return;
        }
        for (address, target) in &mut self.targets {
            if !addresses.contains(address) {
                target.seeds.remove(&index);
            }
        }
        for address in addresses {
            if let Some(target) = self.target(*address, now) {
                target.seeds.insert(index);
            }
        }
    }

    /// Records that the membership service reports a replica ID as live at an address.
    pub(crate) fn on_member_up(
        &mut self,
        replica_id: ReplicaId,
        address: SocketAddr,
        now: MonoTime,
    ) {
        if replica_id == self.own_replica_id {
            return;
        }
        let Some(target) = self.target(address, now) else {
            return;
        };
        // A member that has dialled this gateway is linked before it is reported. A dial would replace that link.
        target.replica_id.get_or_insert(replica_id);
        self.members.insert(
            replica_id,
            Reported {
                address,
                until: None,
            },
        );
    }

    /// Records a replica ID that may have ended before this one started.
    pub(crate) fn on_discovered(
        &mut self,
        replica_id: ReplicaId,
        address: SocketAddr,
        now: MonoTime,
    ) {
        if !self.members.contains_key(&replica_id) {
            self.on_member_up(replica_id, address, now);
            if let Some(reported) = self.members.get_mut(&replica_id) {
                reported.until = Some(now.plus_ms(DISCOVERED_MS));
            }
        }
    }

    /// Records that the membership service reports a replica ID as down.
    pub(crate) fn on_member_down(&mut self, replica_id: ReplicaId, now: MonoTime) {
        if let Some(reported) = self.members.get_mut(&replica_id) {
            reported.until.get_or_insert(now.plus_ms(GONE_MS));
        }
    }

    /// Returns the target at an address, or `None` if the address cannot be dialled or there are too many targets.
    fn target(&mut self, address: SocketAddr, now: MonoTime) -> Option<&mut Target> {
        if self.own_addresses.contains(&address)
            || address.ip().is_unspecified()
            || address.port() == 0
        {
            return None;
        }
        if !self.targets.contains_key(&address) {
            if self.targets.len() >= TARGETS_MAX {
                return None;
            }
            // The first dial has jitter too. Otherwise, gateways that start together would dial each other at the same
            // time.
            let next_at = now.plus_ms(self.jittered(60));
            let target = Target {
                seeds: BTreeSet::new(),
                replica_id: None,
                next_at,
                backoff_ms: BACKOFF_MS_MIN,
                lost_at: None,
                is_dialling: false,
            };
            self.targets.insert(address, target);
        }
        self.targets.get_mut(&address)
    }

    /// Records the result of a dial. `replica_id` is the peer, if it was identified. Returns whether the dial has just
    /// revealed that the address is this gateway's own.
    pub(crate) fn on_dialled(
        &mut self,
        address: SocketAddr,
        replica_id: Option<ReplicaId>,
        result: Result<(), LinkFailure>,
        now: MonoTime,
    ) -> bool {
        let Some(target) = self.targets.get(&address) else {
            return false;
        };
        // A peer that replied and refused would refuse the next dial too, so only unreachable ones are redialled
        // quickly.
        let is_unreachable = matches!(
            result,
            Err(LinkFailure::TimedOut | LinkFailure::Unreachable | LinkFailure::Closed)
        );
        let is_quick = is_unreachable && target.is_urgent(now);
        let wait_ms = self.jittered(if is_quick {
            QUICK_REDIAL_MS
        } else {
            target.backoff_ms
        });
        let is_own = result == Err(LinkFailure::OwnAddress);
        let Some(target) = self.targets.get_mut(&address) else {
            return false;
        };
        target.is_dialling = false;
        target.replica_id = replica_id.or(target.replica_id);
        target.next_at = now.plus_ms(if is_own { OWN_ADDRESS_MS } else { wait_ms });
        if !is_quick {
            target.backoff_ms = next_backoff(target.backoff_ms);
        }
        is_own
    }

    /// Records a new link. `addresses` are the peer's.
    pub(crate) fn on_link_up(
        &mut self,
        replica_id: ReplicaId,
        dialer: ReplicaId,
        addresses: &[SocketAddr],
        now: MonoTime,
    ) {
        self.linked
            .insert(replica_id, Linked { dialer, since: now });
        for address in addresses {
            if let Some(target) = self.targets.get_mut(address) {
                target.replica_id = Some(replica_id);
            }
        }
    }

    /// Records the loss of a link. The peer is dialled soon if the link was stable, and late if the peer has refused
    /// this gateway.
    pub(crate) fn on_link_down(&mut self, replica_id: ReplicaId, is_refused: bool, now: MonoTime) {
        let Some(link) = self.linked.remove(&replica_id) else {
            return;
        };
        let was_stable = !is_refused && now.since_ms(link.since) >= STABLE_LINK_MS;
        let soon_ms = self.jittered(100);
        let late_ms = self.jittered(BACKOFF_MS_MAX);
        for target in self
            .targets
            .values_mut()
            .filter(|target| target.replica_id == Some(replica_id))
        {
            if was_stable {
                target.backoff_ms = BACKOFF_MS_MIN;
                target.next_at = now.plus_ms(soon_ms);
                target.lost_at = Some(now);
            } else if is_refused {
                target.lost_at = None;
                target.backoff_ms = BACKOFF_MS_MAX;
                target.next_at = now.plus_ms(late_ms);
            }
        }
        for seed in self.seeds.iter_mut().filter(|_| was_stable) {
            seed.backoff_ms = BACKOFF_MS_MIN;
            seed.next_at = seed.next_at.min(now.plus_ms(soon_ms));
        }
    }

    /// Returns whether the existing link with `replica_id` is kept if this gateway dials the same replica ID again. The
    /// peer relies on it: it treats a later dial as evidence that this gateway has lost the link.
    pub(crate) fn keeps_link(&self, replica_id: ReplicaId, now: MonoTime) -> bool {
        self.linked.get(&replica_id).is_some_and(|link| {
            link.dialer <= self.own_replica_id || now.since_ms(link.since) >= CONCURRENT_DIAL_MS
        })
    }

    /// Returns a random number between three and five quarters of `ms`.
    fn jittered(&mut self, ms: u64) -> u64 {
        self.jitter = self
            .jitter
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        ms * 3 / 4 + (self.jitter >> 33) % (ms / 2 + 1)
    }
}

fn next_backoff(backoff_ms: u64) -> u64 {
    (backoff_ms * 8 / 5).min(BACKOFF_MS_MAX)
}

#[cfg(test)]
mod tests;
