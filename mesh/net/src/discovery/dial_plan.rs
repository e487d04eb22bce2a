//! Decides which addresses to dial, and when.
//!
//! Addresses come from *seeds*, which are configured `host:port` strings, and from the membership service. Seeds are
//! dialled forever, and any gateway with the secret may answer there. All other addresses are only *remembered*. They
//! can be reassigned to another mesh, so only the gateway that was known there is accepted. A member is forgotten when
//! it says goodbye, or some time after it goes down.
//!
//! An address is skipped while there is a *link* (an established connection) to the gateway that advertises it and has
//! answered there. So a load balancer's address is dialled again and again, because more gateways may be behind it, and
//! a wrong advertised address is noticed.
//!
//! Retries use exponential backoff with jitter, from one to five seconds. When a stable link is lost, its address is
//! retried every half second for a few minutes, so that the mesh recovers quickly from a partition.
//!
//! The plan does no I/O and is deterministic. It limits both its targets and its concurrent dials (I9: memory is
//! bounded).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use covey_crdt::id::{GatewayName, ReplicaId};
use covey_mesh::input::MonoTime;
use covey_mesh::limits::GATEWAYS_MAX;
use covey_mesh::seeds::{Occupant, SeedId, SeedRecord, SeedView};
use xxhash_rust::xxh3::xxh3_64;

use crate::discovery::addresses::{AddressProblem, Addresses, PeerAddress};
use crate::statistics::link_failure::LinkFailure;
use crate::transport::quic::HANDSHAKE_TIMEOUT;

const BACKOFF_MIN: Duration = Duration::from_secs(1);
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Delay before the first dial to a new address.
const FIRST_DIAL_DELAY: Duration = Duration::from_millis(60);
/// Delay before the first redial after a stable link is lost.
const FIRST_REDIAL_DELAY: Duration = Duration::from_millis(100);
/// A link counts as stable once it has been up for this long.
const STABLE_LINK_AGE: Duration = Duration::from_secs(5);
/// How long quick redials continue after a stable link is lost. Replicas must agree within two seconds after a
/// partition heals, and only a dial can detect that it has. After this period, the normal backoff applies.
const QUICK_REDIAL_WINDOW: Duration = Duration::from_secs(300);
/// Delay between quick redials. A dial takes a few packets, so an unreachable peer costs the others about 7 kB/s each.
const QUICK_REDIAL_DELAY: Duration = Duration::from_millis(500);
/// Timeout for the first reply to a quick redial. QUIC retransmits with exponential backoff, so a longer attempt would
/// spend most of its time sending nothing.
const QUICK_REDIAL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Backoff for an address that led to no new gateway, while this one already has peers.
const REDUNDANT_BACKOFF: Duration = Duration::from_secs(30);
/// How long to keep dialling a member after its link was lost, or after it was reported as down.
const DOWN_MEMBER_TTL: Duration = Duration::from_secs(900);
/// How long to keep dialling a newly discovered member that is never confirmed as live.
const DISCOVERED_MEMBER_TTL: Duration = Duration::from_secs(60);
/// How long an address that a seed lists may stay silent. A restart must fit into this time, and so must the removal
/// of a stopped gateway from DNS, whose answers are often cached for 30 s.
const SEED_GRACE: Duration = Duration::from_secs(60);
/// Enough targets for the largest mesh, plus the stale addresses from several rolling updates.
const TARGETS_MAX: usize = 6 * GATEWAYS_MAX;
/// The limit on concurrent dials. It is high enough that stale addresses do not delay dials to live members.
const DIALS_MAX: usize = 2 * GATEWAYS_MAX;
/// A dial that completes within this time after a link came up may have crossed with the peer's dial. Such a dial is
/// allowed to finish, so that both sides choose between the same two connections.
pub(crate) const CONCURRENT_DIAL_WINDOW: Duration = Duration::from_secs(1);

/// Actions that are due.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DueActions {
    /// Seeds to resolve, each as its index and its `host:port`.
    pub(crate) seeds: Vec<(usize, String)>,
    /// Addresses to dial, each with the timeout for the first reply.
    pub(crate) dials: Vec<(SocketAddr, Duration)>,
}

/// The addresses that a seed resolved to. There are none if the lookup failed.
#[derive(Debug, Default)]
pub(crate) struct Lookup {
    /// This gateway's own addresses.
    pub(crate) own: Vec<SocketAddr>,
    pub(crate) others: Vec<SocketAddr>,
}

/// A link that has just come up.
#[derive(Debug)]
pub(crate) struct NewLink {
    pub(crate) replica_id: ReplicaId,
    pub(crate) name: GatewayName,
    /// The side that opened the link.
    pub(crate) dialer: ReplicaId,
    /// Where the peer's packets come from.
    pub(crate) remote: SocketAddr,
    pub(crate) advertised: SocketAddr,
}

/// How a link ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkEnd {
    /// The connection failed, or was replaced.
    Lost,
    /// One side refused the other.
    Refused,
    /// The peer is shutting down.
    Goodbye,
}

/// A seed and the schedule for resolving it.
#[derive(Debug)]
struct Seed {
    text: String,
    next_at: MonoTime,
    backoff: Duration,
    is_resolving: bool,
    /// The latest successful lookup.
    lookup: Option<Lookup>,
    /// Since when all lookups have failed.
    failing_since: Option<MonoTime>,
}

/// The dialling state of one address.
#[derive(Debug)]
struct Target {
    /// Indices of the seeds that resolve to this address.
    seeds: BTreeSet<usize>,
    /// The replica ID that last answered at this address.
    replica_id: Option<ReplicaId>,
    /// The name of the last connected gateway that advertised this address.
    owner: Option<GatewayName>,
    next_at: MonoTime,
    backoff: Duration,
    /// When a stable link to this address was last lost.
    lost_at: Option<MonoTime>,
    /// Why the last dial failed. A new link clears this.
    failure: Option<LinkFailure>,
    /// When the address last answered or had a link, or when the seeds began to list it if that is later.
    silent_since: MonoTime,
    /// When a connection attempt from this address last failed with a sign of misconfiguration.
    refused_incoming_at: Option<MonoTime>,
    is_dialling: bool,
}

impl Target {
    fn is_in_quick_redial(&self, now: MonoTime) -> bool {
        self.lost_at
            .is_some_and(|at| now.since(at) < QUICK_REDIAL_WINDOW)
    }

    /// Returns whether the latest lookup of some seed returned this address. A name often stops resolving when its last
    /// gateway is gone, so addresses that are kept after a failed lookup do not count.
    fn is_listed(&self, seeds: &BTreeMap<usize, Seed>) -> bool {
        self.seeds
            .iter()
            .any(|index| seeds[index].failing_since.is_none())
    }

    /// Returns whether the target at `address` has neither a link to its owner nor a dial in progress.
    fn needs_dial(&self, address: SocketAddr, members: &BTreeMap<ReplicaId, Member>) -> bool {
        let member = self
            .replica_id
            .and_then(|replica_id| members.get(&replica_id));
        let is_linked =
            member.is_some_and(|member| member.link.is_some() && member.address == address);
        !self.is_dialling && !is_linked
    }
}

#[derive(Debug)]
struct ActiveLink {
    dialer: ReplicaId,
    since: MonoTime,
}

/// A gateway that has connected, or that the membership service has reported.
#[derive(Debug)]
struct Member {
    /// The address that the gateway advertises.
    address: SocketAddr,
    /// `None` unless the gateway has connected.
    name: Option<GatewayName>,
    link: Option<ActiveLink>,
    /// Whether the membership service considers the gateway live.
    is_live: bool,
    /// Whether the gateway has said goodbye. It is kept so that late gossip cannot revive it.
    is_gone: bool,
    /// Whether another gateway advertised the same address while this one was running, as behind a load balancer.
    has_shared_address: bool,
    /// When to forget the gateway, unless it is linked or live.
    expires_at: MonoTime,
}

/// The schedule of DNS lookups and dials.
#[derive(Debug)]
pub(crate) struct DialPlan {
    own_replica_id: ReplicaId,
    /// The seeds by index. An index is never reused, because a lookup of a removed seed can still be running.
    seeds: BTreeMap<usize, Seed>,
    next_seed_index: usize,
    /// When each former seed was removed.
    removed_seeds: BTreeMap<SeedId, MonoTime>,
    targets: BTreeMap<SocketAddr, Target>,
    members: BTreeMap<ReplicaId, Member>,
    /// State of the random number generator behind [`Self::jittered`].
    jitter: u64,
}

impl DialPlan {
    /// Creates a plan in which every seed is due for a DNS lookup. `jitter` seeds the random number generator.
    pub(crate) fn new(own_replica_id: ReplicaId, seeds: &[String], jitter: u64) -> Self {
        let mut plan = Self {
            own_replica_id,
            seeds: BTreeMap::new(),
            next_seed_index: 0,
            removed_seeds: BTreeMap::new(),
            targets: BTreeMap::new(),
            members: BTreeMap::new(),
            jitter,
        };
        plan.set_seeds(seeds, MonoTime::default());
        plan
    }

    /// Replaces the seeds. Those that stay keep their addresses and their schedule, and existing links are not affected.
    pub(crate) fn set_seeds(&mut self, texts: &[String], now: MonoTime) {
        let is_removed = |_: &usize, seed: &mut Seed| !texts.contains(&seed.text);
        for (index, seed) in self.seeds.extract_if(.., is_removed) {
            self.removed_seeds
                .insert(SeedId(short_hash(&seed.text)), now);
            for target in self.targets.values_mut() {
                target.seeds.remove(&index);
            }
        }

        for text in texts {
            if self.seeds.values().any(|seed| seed.text == *text) {
                continue;
            }

            let seed = Seed {
                text: text.clone(),
                next_at: now,
                backoff: BACKOFF_MIN,
                is_resolving: false,
                lookup: None,
                failing_since: None,
            };
            self.removed_seeds.remove(&SeedId(short_hash(text)));
            self.seeds.insert(self.next_seed_index, seed);
            self.next_seed_index += 1;
        }
    }

    /// Returns the actions that are due and records them as in progress.
    pub(crate) fn due(&mut self, now: MonoTime) -> DueActions {
        let mut due = DueActions::default();
        for (&index, seed) in &mut self.seeds {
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

        let ready = self.targets.iter_mut().filter(|(address, target)| {
            target.needs_dial(**address, &self.members) && target.next_at <= now
        });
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
            .values()
            .filter(|seed| !seed.is_resolving)
            .map(|seed| seed.next_at);
        let targets = self
            .targets
            .iter()
            .filter(|(address, target)| target.needs_dial(**address, &self.members));
        seeds.chain(targets.map(|(_, target)| target.next_at)).min()
    }

    /// Removes expired members, and then the targets that no seed or member refers to.
    fn remove_unused(&mut self, now: MonoTime) {
        self.members
            .retain(|_, member| member.link.is_some() || member.is_live || now < member.expires_at);

        let members: BTreeSet<_> = self
            .members
            .values()
            .filter(|member| !member.is_gone)
            .map(|member| member.address)
            .collect();
        self.targets.retain(|address, target| {
            target.is_dialling || !target.seeds.is_empty() || members.contains(address)
        });
    }

    /// Records the result of a seed's DNS lookup and schedules the next one. After a failed lookup, the previous
    /// addresses are kept.
    pub(crate) fn on_resolved(&mut self, index: usize, lookup: Lookup, now: MonoTime) {
        let Some(backoff) = self.seeds.get(&index).map(|seed| seed.backoff) else {
            return;
        };
        let wait = self.jittered(backoff);
        let seed = self.seed_mut(index);
        seed.is_resolving = false;
        seed.next_at = now + wait;
        seed.backoff = next_backoff(seed.backoff);
        if lookup.own.is_empty() && lookup.others.is_empty() {
            // A name that has been deleted must not make the mesh expect its last gateway forever.
            if now.since(*seed.failing_since.get_or_insert(now)) >= DOWN_MEMBER_TTL {
                seed.lookup = None;
            }
            return;
        }

        // An address may have been dead for long when it is given to a gateway that is still starting.
        for address in &lookup.others {
            if let Some(target) = self.targets.get_mut(address)
                && !target.is_listed(&self.seeds)
            {
                target.silent_since = now;
            }
        }
        self.seed_mut(index).failing_since = None;

        for (address, target) in &mut self.targets {
            if !lookup.others.contains(address) {
                target.seeds.remove(&index);
            }
        }
        for address in &lookup.others {
            if let Some(target) = self.target(*address, now) {
                target.seeds.insert(index);
            }
        }
        self.seed_mut(index).lookup = Some(lookup);
    }

    fn seed_mut(&mut self, index: usize) -> &mut Seed {
        self.seeds.get_mut(&index).expect("the seed should exist")
    }

    /// Returns whether `address` is a seed's, as opposed to one that is only remembered.
    pub(crate) fn is_seed(&self, address: SocketAddr) -> bool {
        let Some(target) = self.targets.get(&address) else {
            return false;
        };

        // While lookups fail, the address of a gateway that used to answer may be free for reuse.
        target.is_listed(&self.seeds) || (!target.seeds.is_empty() && target.replica_id.is_none())
    }

    /// Returns whether a refusal at `address` is a fault. An address that is only remembered may belong to anyone by now,
    /// so it counts only while the gateway there is also trying to connect to this one.
    pub(crate) fn reports_refusals(&self, address: SocketAddr, now: MonoTime) -> bool {
        let attempt_at = self
            .targets
            .get(&address)
            .and_then(|target| target.refused_incoming_at);
        self.is_seed(address) || attempt_at.is_some_and(|at| now.since(at) < 2 * BACKOFF_MAX)
    }

    /// Returns whether to connect to the gateway that has answered a dial to `address`.
    pub(crate) fn accepts(
        &self,
        address: SocketAddr,
        name: &GatewayName,
        replica_id: ReplicaId,
    ) -> bool {
        let owner = self
            .targets
            .get(&address)
            .and_then(|target| target.owner.as_ref());
        self.is_seed(address) || owner == Some(name) || self.members.contains_key(&replica_id)
    }

    /// Records that the membership service reports a replica ID as live at an address.
    pub(crate) fn on_member_up(
        &mut self,
        replica_id: ReplicaId,
        address: SocketAddr,
        now: MonoTime,
    ) {
        self.on_discovered(replica_id, address, now);
        if let Some(member) = self.members.get_mut(&replica_id) {
            member.is_live = true;
        }
    }

    /// Records a member's address. The member may be long gone, so it expires unless it is confirmed as live.
    pub(crate) fn on_discovered(
        &mut self,
        replica_id: ReplicaId,
        address: SocketAddr,
        now: MonoTime,
    ) {
        if replica_id == self.own_replica_id {
            return;
        }

        let member = self.members.entry(replica_id).or_insert(Member {
            address,
            name: None,
            link: None,
            is_live: false,
            is_gone: false,
            has_shared_address: false,
            expires_at: now + DISCOVERED_MEMBER_TTL,
        });
        member.address = address;

        let owner = if member.link.is_some() {
            member.name.clone()
        } else {
            None
        };
        if let Some(target) = self.target(address, now)
            && owner.is_some()
        {
            target.owner = owner;
        }
    }

    /// Records that the membership service reports a replica ID as down.
    pub(crate) fn on_member_down(&mut self, replica_id: ReplicaId, now: MonoTime) {
        if let Some(member) = self.members.get_mut(&replica_id) {
            member.is_live = false;
            member.expires_at = now + DOWN_MEMBER_TTL;
        }
    }

    /// Finds or creates the target for an address. Returns `None` if the address is not dialable or the plan is full.
    fn target(&mut self, address: SocketAddr, now: MonoTime) -> Option<&mut Target> {
        if address.ip().is_unspecified() || address.port() == 0 {
            return None;
        }

        if !self.targets.contains_key(&address) {
            if self.targets.len() >= TARGETS_MAX {
                return None;
            }
            // Jitter keeps gateways that start together from dialling each other simultaneously.
            let next_at = now + self.jittered(FIRST_DIAL_DELAY);
            let target = Target {
                seeds: BTreeSet::new(),
                replica_id: None,
                next_at,
                backoff: BACKOFF_MIN,
                lost_at: None,
                failure: None,
                silent_since: now,
                refused_incoming_at: None,
                owner: None,
                is_dialling: false,
            };
            self.targets.insert(address, target);
        }
        self.targets.get_mut(&address)
    }

    /// Records the result of a dial and schedules the next attempt. `replica_id` is the peer's ID, if it is known.
    pub(crate) fn on_dialled(
        &mut self,
        address: SocketAddr,
        replica_id: Option<ReplicaId>,
        result: Result<(), LinkFailure>,
        now: MonoTime,
    ) {
        let Some(target) = self.targets.get(&address) else {
            return;
        };

        // Only unreachable peers get quick redials. A peer that refused this dial would refuse the next one too.
        let is_quick = result.is_err_and(is_unreachable) && target.is_in_quick_redial(now);
        let is_redundant = matches!(
            result,
            Err(LinkFailure::OwnAddress | LinkFailure::Duplicate)
        ) && self.members.values().any(|member| member.link.is_some());
        let backoff = if is_quick {
            QUICK_REDIAL_DELAY
        } else if is_redundant && target.owner.is_none() {
            REDUNDANT_BACKOFF
        } else {
            target.backoff
        };
        let wait = self.jittered(backoff);

        let Some(target) = self.targets.get_mut(&address) else {
            return;
        };
        target.is_dialling = false;
        target.failure = result.err();
        if result != Err(LinkFailure::TimedOut) {
            target.silent_since = now;
        }
        target.replica_id = replica_id.or(target.replica_id);
        target.next_at = now + wait;
        if !is_quick {
            target.backoff = next_backoff(target.backoff);
        }
    }

    /// Brings the next dial to `address` forward, because a connection from there failed with a sign of
    /// misconfiguration. Only an outgoing dial can confirm that and raise an incident.
    ///
    /// After the confirmation, the backoff applies again. Otherwise, the two sides would dial each other in a loop.
    pub(crate) fn on_incoming_refused(&mut self, address: SocketAddr, now: MonoTime) {
        let Some(target) = self.targets.get_mut(&address) else {
            return;
        };

        target.refused_incoming_at = Some(now);
        if target.failure != Some(LinkFailure::Secret) {
            target.next_at = target.next_at.min(now + FIRST_REDIAL_DELAY);
        }
    }

    /// Records a new link. If the peer advertises another address than the link uses, a later dial checks that address.
    pub(crate) fn on_link_up(&mut self, link: NewLink, now: MonoTime) {
        self.on_discovered(link.replica_id, link.advertised, now);
        if let Some(member) = self.members.get_mut(&link.replica_id) {
            member.name = Some(link.name.clone());
            member.link = Some(ActiveLink {
                dialer: link.dialer,
                since: now,
            });
            member.is_gone = false;
        }

        if let Some(target) = self.targets.get_mut(&link.remote) {
            target.replica_id = Some(link.replica_id);
        }
        if let Some(target) = self.targets.get_mut(&link.advertised) {
            target.owner = Some(link.name);
            target.failure = None;
            // An earlier check could replace the link.
            target.next_at = now + CONCURRENT_DIAL_WINDOW;
        }

        // Learn promptly whether DNS lists the peer, because its removal from DNS means nothing otherwise.
        if !self.is_seed(link.advertised) {
            self.resolve_again(now + FIRST_REDIAL_DELAY);
        }
    }

    /// Records the end of a link. A lost peer is redialled almost immediately if the link was stable, and otherwise with
    /// the current backoff. After a refusal or a goodbye, the maximum backoff applies.
    pub(crate) fn on_link_down(&mut self, replica_id: ReplicaId, end: LinkEnd, now: MonoTime) {
        let Some(member) = self.members.get_mut(&replica_id) else {
            return;
        };
        let Some(link) = member.link.take() else {
            return;
        };
        let was_stable = end == LinkEnd::Lost && now.since(link.since) >= STABLE_LINK_AGE;
        if end != LinkEnd::Refused {
            member.expires_at = now + DOWN_MEMBER_TTL;
        }

        let address = member.address;
        self.detect_shared_address(replica_id, now);

        // The goodbye also covers the replica IDs that had this address before.
        if end == LinkEnd::Goodbye {
            for member in self.members.values_mut() {
                member.is_gone |= member.address == address && member.link.is_none();
            }
        }

        if let Some(target) = self.targets.get_mut(&address) {
            target.silent_since = now;
        }

        let short_delay = self.jittered(FIRST_REDIAL_DELAY);
        let long_delay = self.jittered(BACKOFF_MAX);
        for target in self.targets.values_mut() {
            if target.replica_id != Some(replica_id) {
                continue;
            }
            if was_stable {
                target.backoff = BACKOFF_MIN;
                target.next_at = now + short_delay;
                target.lost_at = Some(now);
            } else if end != LinkEnd::Lost {
                target.lost_at = None;
                target.backoff = BACKOFF_MAX;
                target.next_at = now + long_delay;
            }
        }

        // The peer may have moved to a new address, or given up its old one.
        if was_stable || end == LinkEnd::Goodbye {
            self.resolve_again(now + short_delay);
        }
    }

    /// Records whether a member whose link has just ended was running beside another gateway with the same address. A
    /// crashed gateway's link times out before the link to its successor has become stable.
    fn detect_shared_address(&mut self, replica_id: ReplicaId, now: MonoTime) {
        let member = &self.members[&replica_id];
        let is_shared = self.members.values().any(|other| {
            let link = other.link.as_ref();
            let is_stable = link.is_some_and(|link| now.since(link.since) >= STABLE_LINK_AGE);
            is_stable && other.address == member.address && other.name != member.name
        });

        if let Some(member) = self.members.get_mut(&replica_id) {
            member.has_shared_address |= is_shared;
        }
    }

    /// Brings the next lookup of every seed forward to `at`.
    fn resolve_again(&mut self, at: MonoTime) {
        for seed in self.seeds.values_mut() {
            seed.backoff = BACKOFF_MIN;
            seed.next_at = seed.next_at.min(at);
        }
    }

    /// Returns whether a new outgoing connection to `replica_id` should be dropped in favour of an existing link.
    ///
    /// The peer relies on this check: it takes a late second connection as evidence that we lost the first.
    pub(crate) fn keeps_link(&self, replica_id: ReplicaId, now: MonoTime) -> bool {
        let link = self
            .members
            .get(&replica_id)
            .and_then(|member| member.link.as_ref());
        link.is_some_and(|link| {
            link.dialer <= self.own_replica_id || now.since(link.since) >= CONCURRENT_DIAL_WINDOW
        })
    }

    /// Returns `delay` with ±25 % of random jitter.
    fn jittered(&mut self, delay: Duration) -> Duration {
        // A linear congruential generator with Knuth's MMIX constants. Its high bits are the most random.
        self.jitter = self
            .jitter
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);

        let ms = delay.as_millis() as u64;
        Duration::from_millis(ms * 3 / 4 + (self.jitter >> 33) % (ms / 2 + 1))
    }
}

/// Reports on seeds and addresses. `advertised` is the address that this gateway advertises.
impl DialPlan {
    /// Returns what the seeds resolve to and what the gateways advertise, or `None` before the first lookup has ended.
    pub(crate) fn seed_view(
        &self,
        own_name: &GatewayName,
        advertised: Option<SocketAddr>,
    ) -> Option<SeedView> {
        let mut view = SeedView {
            // A gateway whose last seed was removed stops expecting peers.
            lists_only_self: self.next_seed_index > 0,
            removed: self.removed_seeds.clone(),
            ..SeedView::default()
        };
        for seed in self.seeds.values() {
            let Some(lookup) = &seed.lookup else {
                view.lists_only_self = false;
                continue;
            };

            let seed_id = SeedId(short_hash(&seed.text));
            if seed.text.parse::<SocketAddr>().is_err() {
                view.resolved_names.insert(seed_id);
            }

            for address in lookup.own.iter().chain(&lookup.others) {
                let is_own = lookup.own.contains(address) || advertised == Some(*address);
                view.lists_only_self &= is_own;

                let occupant = if is_own {
                    Occupant::Owner(own_name.clone())
                } else {
                    self.occupant(*address, own_name)
                };
                let record = SeedRecord {
                    seed: seed_id,
                    address: short_hash(&address.to_string()),
                };
                view.records.insert(record, occupant);
            }
        }

        let has_failures = self.seeds.values().any(|seed| seed.failing_since.is_some());
        if !self.seeds.is_empty() && !has_failures && view.records.is_empty() {
            return None;
        }

        self.add_advertised_addresses(&mut view, own_name, advertised);
        Some(view)
    }

    /// Adds which address each gateway advertised and who has it now, which shows the node that a gateway was replaced.
    fn add_advertised_addresses(
        &self,
        view: &mut SeedView,
        own_name: &GatewayName,
        advertised: Option<SocketAddr>,
    ) {
        // Of the replica IDs with one name, the linked or else the newest one comes last, and takes precedence.
        let mut members: Vec<_> = self
            .members
            .iter()
            .filter_map(|(replica_id, member)| Some((*replica_id, member.name.as_ref()?, member)))
            .collect();
        members.sort_by_key(|(_, _, member)| member.link.is_some());

        let mut linked_names = BTreeMap::new();
        let mut shared = BTreeSet::new();
        for &(_, name, member) in &members {
            let has_rival = member.link.is_some()
                && *linked_names.entry(member.address).or_insert(name) != name;
            if has_rival || member.has_shared_address || advertised == Some(member.address) {
                shared.insert(member.address);
            }
        }

        let mut add = |name: &GatewayName, address: SocketAddr, is_there: bool| {
            let record = (!shared.contains(&address)).then(|| SeedRecord {
                seed: SeedId::NONE,
                address: short_hash(&address.to_string()),
            });
            view.advertised.insert(name.clone(), record);
            if is_there && let Some(record) = record {
                view.owners.insert(record.address, name.clone());
            }
        };
        for (replica_id, name, member) in members {
            let target = self.targets.get(&member.address);
            let has_answered = target.is_some_and(|target| target.replica_id == Some(replica_id));
            add(name, member.address, member.link.is_some() && has_answered);
        }
        if let Some(address) = advertised {
            add(own_name, address, true);
        }
    }

    fn occupant(&self, address: SocketAddr, own_name: &GatewayName) -> Occupant {
        let Some(target) = self.targets.get(&address) else {
            return Occupant::Unknown;
        };
        if let Some(owner) = &target.owner {
            return Occupant::Owner(owner.clone());
        }

        let name = match target.replica_id {
            _ if target.failure.is_some_and(is_unreachable) => None,
            Some(replica_id) if replica_id == self.own_replica_id => Some(own_name.clone()),
            Some(replica_id) => self
                .members
                .get(&replica_id)
                .and_then(|member| member.name.clone()),
            None => None,
        };
        name.map_or(Occupant::Unknown, Occupant::Answered)
    }

    /// Returns the peers' advertised addresses, and the seed addresses that do not answer.
    pub(crate) fn addresses(&self, advertised: Option<SocketAddr>, now: MonoTime) -> Addresses {
        let mut members: Vec<_> = self.members.iter().collect();
        members.sort_by_key(|(_, member)| member.link.is_some());
        let peers = members.into_iter().filter_map(|(replica_id, member)| {
            Some(PeerAddress {
                name: member.name.clone()?,
                address: member.address,
                problem: self.address_problem(*replica_id, member, advertised),
            })
        });

        let unanswered = self.targets.iter().filter(|(address, target)| {
            let is_unknown = target.replica_id.is_none() && advertised != Some(**address);
            is_unknown && !target.seeds.is_empty() && target.failure == Some(LinkFailure::TimedOut)
        });
        Addresses {
            peers: peers.collect(),
            unanswered_seeds: unanswered.map(|(address, _)| *address).collect(),
            overdue_seeds: self.overdue_seeds(advertised, now),
        }
    }

    /// Returns the listed addresses that have been silent for [`SEED_GRACE`].
    ///
    /// A goodbye is no excuse. The gateway may have returned where it cannot be reached, and if it is the only seed, it
    /// knows of no peer to dial or to miss.
    fn overdue_seeds(&self, advertised: Option<SocketAddr>, now: MonoTime) -> Vec<SocketAddr> {
        // A linked gateway that does not answer at its advertised address has an `AddressProblem` instead.
        let linked = self.members.values().filter(|member| member.link.is_some());
        let in_use: BTreeSet<_> = linked
            .map(|member| member.address)
            .chain(advertised)
            .collect();

        let overdue = self.targets.iter().filter(|(address, target)| {
            target.failure == Some(LinkFailure::TimedOut)
                && now.since(target.silent_since) >= SEED_GRACE
                && target.is_listed(&self.seeds)
                && !in_use.contains(address)
        });
        overdue.map(|(address, _)| *address).collect()
    }

    /// Returns why a linked member cannot be reached at its advertised address, if it cannot.
    fn address_problem(
        &self,
        replica_id: ReplicaId,
        member: &Member,
        advertised: Option<SocketAddr>,
    ) -> Option<AddressProblem> {
        member.link.as_ref()?;

        // The link to a restarted gateway's previous process takes a moment to time out, so compare names.
        let is_rival = |other: &Member| {
            other.link.is_some() && other.address == member.address && other.name != member.name
        };
        if advertised == Some(member.address) || self.members.values().any(is_rival) {
            return Some(AddressProblem::Duplicated);
        }

        let target = self.targets.get(&member.address)?;
        let has_missed = target.failure.is_some() && target.replica_id != Some(replica_id);
        has_missed.then_some(AddressProblem::Unreachable)
    }
}

fn short_hash(text: &str) -> u32 {
    xxh3_64(text.as_bytes()) as u32
}

/// Returns whether a dial failed without any sign of who has the address.
const fn is_unreachable(failure: LinkFailure) -> bool {
    matches!(
        failure,
        LinkFailure::TimedOut | LinkFailure::Unreachable | LinkFailure::Closed
    )
}

/// Multiplies the backoff by 1.6, up to the maximum.
fn next_backoff(backoff: Duration) -> Duration {
    (backoff * 8 / 5).min(BACKOFF_MAX)
}

#[cfg(test)]
mod tests;
