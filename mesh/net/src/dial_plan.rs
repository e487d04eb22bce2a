//! Decides which addresses to dial, and when.
//!
//! Addresses come from *seeds*, which are configured `host:port` strings, and from the membership service. Seeds are
//! dialled forever, while members are eventually forgotten after they go down. An address is skipped while there is a
//! *link* (an established connection) to the gateway behind it.
//!
//! Retries use exponential backoff with jitter, from one to five seconds. When a stable link is lost, its address is
//! retried every half second for a few minutes, so that the mesh recovers quickly from a partition.
//!
//! The plan does no I/O and is deterministic. It limits both its targets and its concurrent dials (I9: memory is
//! bounded).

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
/// Delay before the first dial to a new address.
const FIRST_DIAL_MS: u64 = 60;
/// Delay before the first redial after a stable link is lost.
const FIRST_REDIAL_MS: u64 = 100;
/// A link counts as stable once it has been up for this long.
const STABLE_LINK_MS: u64 = 5_000;
/// How long quick redials continue after a stable link is lost. Replicas must agree within two seconds after a
/// partition heals, and only a dial can detect that it has. After this period, the normal backoff applies.
const QUICK_REDIAL_WINDOW_MS: u64 = 300_000;
/// Delay between quick redials. A dial takes a few packets, so an unreachable peer costs the others about 4 kB/s each.
const QUICK_REDIAL_MS: u64 = 500;
/// Timeout for the first reply to a quick redial. QUIC retransmits with exponential backoff, so a longer attempt would
/// spend most of its time sending nothing.
const QUICK_REDIAL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Backoff for an address that turned out to be this gateway's. It is retried because it could move to another host.
const OWN_ADDRESS_BACKOFF_MS: u64 = 600_000;
/// How long to keep dialling a member after the membership service reports it as down.
const DOWN_MEMBER_TTL_MS: u64 = 900_000;
/// How long to keep dialling a newly discovered member that is never confirmed as live.
const DISCOVERED_MEMBER_TTL_MS: u64 = 60_000;
/// Enough targets for the largest mesh, plus the stale addresses from several rolling updates.
const TARGETS_MAX: usize = 6 * GATEWAYS_MAX;
/// The limit on concurrent dials. It is high enough that stale addresses do not delay dials to live members.
const DIALS_MAX: usize = 2 * GATEWAYS_MAX;
/// A dial that completes within this time after a link came up may have crossed with the peer's dial. Such a dial is
/// allowed to finish, so that both sides choose between the same two connections.
pub(crate) const CONCURRENT_DIAL_MS: u64 = 1_000;

/// Actions that are due.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DueActions {
    /// Seeds to resolve, each as its index and its `host:port`.
    pub(crate) seeds: Vec<(usize, String)>,
    /// Addresses to dial, each with the timeout for the first reply.
    pub(crate) dials: Vec<(SocketAddr, Duration)>,
}

/// A seed and the schedule for resolving it.
#[derive(Debug)]
struct Seed {
    text: String,
    next_at: MonoTime,
    backoff_ms: u64,
    is_resolving: bool,
}

/// The dialling state of one address.
#[derive(Debug)]
struct Target {
    /// Indices of the seeds that resolve to this address.
    seeds: BTreeSet<usize>,
    /// The replica ID that replied last, or else the first one that was reported at this address.
    replica_id: Option<ReplicaId>,
    next_at: MonoTime,
    backoff_ms: u64,
    /// When a stable link to this address was last lost.
    lost_at: Option<MonoTime>,
    /// Whether the last dial reached a peer and still failed. A new link clears this.
    has_refused_dial: bool,
    is_dialling: bool,
}

impl Target {
    fn is_in_quick_redial(&self, now: MonoTime) -> bool {
        self.lost_at
            .is_some_and(|at| now.since_ms(at) < QUICK_REDIAL_WINDOW_MS)
    }

    /// Returns whether the target has neither a link nor a dial in progress.
    fn needs_dial(&self, linked: &BTreeMap<ReplicaId, ActiveLink>) -> bool {
        let is_linked = self
            .replica_id
            .is_some_and(|replica_id| linked.contains_key(&replica_id));
        !self.is_dialling && !is_linked
    }
}

#[derive(Debug)]
struct ActiveLink {
    dialer: ReplicaId,
    since: MonoTime,
}

/// A gateway that the membership service has reported.
#[derive(Debug)]
struct Member {
    address: SocketAddr,
    /// When to forget the member, or `None` while it is live.
    expires_at: Option<MonoTime>,
}

/// The schedule of DNS lookups and dials.
#[derive(Debug)]
pub(crate) struct DialPlan {
    own_replica_id: ReplicaId,
    own_addresses: BTreeSet<SocketAddr>,
    seeds: Vec<Seed>,
    targets: BTreeMap<SocketAddr, Target>,
    linked: BTreeMap<ReplicaId, ActiveLink>,
    members: BTreeMap<ReplicaId, Member>,
    /// State of the random number generator behind [`Self::jittered`].
    jitter: u64,
}

impl DialPlan {
    /// Creates a plan in which every seed is due for a DNS lookup. `jitter` seeds the random number generator.
    pub(crate) fn new(
        own_replica_id: ReplicaId,
        own_addresses: &[SocketAddr],
        seeds: &[String],
        jitter: u64,
    ) -> Self {
        let seeds = seeds.iter().map(|text| Seed {
            text: text.clone(),
            next_at: MonoTime::default(),
            backoff_ms: BACKOFF_MS_MIN,
            is_resolving: false,
        });

        Self {
            own_replica_id,
            own_addresses: own_addresses.iter().copied().collect(),
            seeds: seeds.collect(),
            targets: BTreeMap::new(),
            linked: BTreeMap::new(),
            members: BTreeMap::new(),
            jitter,
        }
    }

    /// Returns the actions that are due and records them as in progress.
    pub(crate) fn due(&mut self, now: MonoTime) -> DueActions {
        let mut due = DueActions::default();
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
        let available = DIALS_MAX.saturating_sub(in_progress);

        let ready = self
            .targets
            .iter_mut()
            .filter(|(_, target)| target.needs_dial(&self.linked) && target.next_at <= now);
        for (address, target) in ready.take(available) {
            target.is_dialling = true;
            let timeout = if target.is_in_quick_redial(now) {
                QUICK_REDIAL_TIMEOUT
            } else {
                HANDSHAKE_TIMEOUT
            };
            due.dials.push((*address, timeout));
        }
        due
    }

    /// Returns when the next action is due. The time can be in the past while dials wait for the concurrency limit.
    pub(crate) fn next_due(&self) -> Option<MonoTime> {
        let seeds = self
            .seeds
            .iter()
            .filter(|seed| !seed.is_resolving)
            .map(|seed| seed.next_at);
        let targets = self
            .targets
            .values()
            .filter(|target| target.needs_dial(&self.linked));
        seeds.chain(targets.map(|target| target.next_at)).min()
    }

    /// Removes expired members, and then the targets that no seed or member refers to.
    fn remove_unused(&mut self, now: MonoTime) {
        self.members
            .retain(|_, member| member.expires_at.is_none_or(|expiry| now < expiry));

        let members: BTreeSet<_> = self.members.values().map(|member| member.address).collect();
        self.targets.retain(|address, target| {
            target.is_dialling || !target.seeds.is_empty() || members.contains(address)
        });
    }

    /// Records the result of a seed's DNS lookup and schedules the next one. An empty `addresses` means that the lookup
    /// failed, in which case the previous addresses are kept.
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

        // A member that dialled us is linked before it is reported. Recording its ID prevents a redundant dial.
        target.replica_id.get_or_insert(replica_id);
        self.members.insert(
            replica_id,
            Member {
                address,
                expires_at: None,
            },
        );
    }

    /// Records a member learned through gossip. It may be long gone, so it expires unless it is confirmed as live.
    pub(crate) fn on_discovered(
        &mut self,
        replica_id: ReplicaId,
        address: SocketAddr,
        now: MonoTime,
    ) {
        if self.members.contains_key(&replica_id) {
            return;
        }

        self.on_member_up(replica_id, address, now);
        if let Some(member) = self.members.get_mut(&replica_id) {
            member.expires_at = Some(now.plus_ms(DISCOVERED_MEMBER_TTL_MS));
        }
    }

    /// Records that the membership service reports a replica ID as down.
    pub(crate) fn on_member_down(&mut self, replica_id: ReplicaId, now: MonoTime) {
        if let Some(member) = self.members.get_mut(&replica_id) {
            member
                .expires_at
                .get_or_insert(now.plus_ms(DOWN_MEMBER_TTL_MS));
        }
    }

    /// Finds or creates the target for an address. Returns `None` if the address is not dialable or the plan is full.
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
            // Jitter keeps gateways that start together from dialling each other simultaneously.
            let next_at = now.plus_ms(self.jittered(FIRST_DIAL_MS));
            let target = Target {
                seeds: BTreeSet::new(),
                replica_id: None,
                next_at,
                backoff_ms: BACKOFF_MS_MIN,
                lost_at: None,
                has_refused_dial: false,
                is_dialling: false,
            };
            self.targets.insert(address, target);
        }
        self.targets.get_mut(&address)
    }

    /// Records the result of a dial and schedules the next attempt. `replica_id` is the peer's ID, if it is known.
    ///
    /// Returns `true` if the address turned out to be this gateway's own.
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

        // Only unreachable peers get quick redials. A peer that refused this dial would refuse the next one too.
        let is_unreachable = matches!(
            result,
            Err(LinkFailure::TimedOut | LinkFailure::Unreachable | LinkFailure::Closed)
        );
        let is_quick = is_unreachable && target.is_in_quick_redial(now);
        let backoff_ms = if is_quick {
            QUICK_REDIAL_MS
        } else {
            target.backoff_ms
        };
        let wait_ms = self.jittered(backoff_ms);
        let is_own = result == Err(LinkFailure::OwnAddress);

        let Some(target) = self.targets.get_mut(&address) else {
            return false;
        };
        target.is_dialling = false;
        target.has_refused_dial = result.is_err() && !is_unreachable;
        target.replica_id = replica_id.or(target.replica_id);
        target.next_at = now.plus_ms(if is_own {
            OWN_ADDRESS_BACKOFF_MS
        } else {
            wait_ms
        });
        if !is_quick {
            target.backoff_ms = next_backoff(target.backoff_ms);
        }
        is_own
    }

    /// Brings the next dial to `address` forward, because a connection from there failed with a sign of
    /// misconfiguration. Only an outgoing dial can confirm that and raise an incident.
    ///
    /// After the confirmation, the backoff applies again. Otherwise, the two sides would dial each other in a loop.
    pub(crate) fn on_incoming_refused(&mut self, address: SocketAddr, now: MonoTime) {
        if let Some(target) = self.targets.get_mut(&address)
            && !target.has_refused_dial
        {
            target.next_at = target.next_at.min(now.plus_ms(FIRST_REDIAL_MS));
        }
    }

    /// Records a new link, which pauses dials to the peer's `addresses`. `dialer` is the side that opened the link.
    pub(crate) fn on_link_up(
        &mut self,
        replica_id: ReplicaId,
        dialer: ReplicaId,
        addresses: &[SocketAddr],
        now: MonoTime,
    ) {
        self.linked
            .insert(replica_id, ActiveLink { dialer, since: now });
        for address in addresses {
            if let Some(target) = self.targets.get_mut(address) {
                target.replica_id = Some(replica_id);
                target.has_refused_dial = false;
            }
        }
    }

    /// Records a lost link. The peer is redialled almost immediately if the link was stable, or after the maximum
    /// backoff if it was refused. Otherwise, the current backoff continues.
    pub(crate) fn on_link_down(&mut self, replica_id: ReplicaId, is_refused: bool, now: MonoTime) {
        let Some(link) = self.linked.remove(&replica_id) else {
            return;
        };
        let was_stable = !is_refused && now.since_ms(link.since) >= STABLE_LINK_MS;

        let short_delay_ms = self.jittered(FIRST_REDIAL_MS);
        let long_delay_ms = self.jittered(BACKOFF_MS_MAX);
        for target in self.targets.values_mut() {
            if target.replica_id != Some(replica_id) {
                continue;
            }
            if was_stable {
                target.backoff_ms = BACKOFF_MS_MIN;
                target.next_at = now.plus_ms(short_delay_ms);
                target.lost_at = Some(now);
            } else if is_refused {
                target.lost_at = None;
                target.backoff_ms = BACKOFF_MS_MAX;
                target.next_at = now.plus_ms(long_delay_ms);
            }
        }

        // The peer may have moved to a new address, so resolve the seeds again.
        if was_stable {
            for seed in &mut self.seeds {
                seed.backoff_ms = BACKOFF_MS_MIN;
                seed.next_at = seed.next_at.min(now.plus_ms(short_delay_ms));
            }
        }
    }

    /// Returns whether a new outgoing connection to `replica_id` should be dropped in favour of an existing link.
    ///
    /// The peer relies on this check: it takes a late second connection as evidence that we lost the first.
    pub(crate) fn keeps_link(&self, replica_id: ReplicaId, now: MonoTime) -> bool {
        self.linked.get(&replica_id).is_some_and(|link| {
            link.dialer <= self.own_replica_id || now.since_ms(link.since) >= CONCURRENT_DIAL_MS
        })
    }

    /// Returns `ms` with ±25 % of random jitter.
    fn jittered(&mut self, ms: u64) -> u64 {
        // A linear congruential generator with Knuth's MMIX constants. Its high bits are the most random.
        self.jitter = self
            .jitter
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        ms * 3 / 4 + (self.jitter >> 33) % (ms / 2 + 1)
    }
}

/// Multiplies the backoff by 1.6, up to the maximum.
fn next_backoff(backoff_ms: u64) -> u64 {
    (backoff_ms * 8 / 5).min(BACKOFF_MS_MAX)
}

#[cfg(test)]
mod tests;
