//! [`Queue`] merges this gateway's waiting requests with the queue heads of its peers into one order.
//!
//! The queue knows requests only as [`Ticket`]s. It keeps them in a [`fair_queue`], exchanges its [`head`] with the other
//! gateways, and is served in [`round`]s.
//!
//! Upholds I11: a peer that leaves its capacity unused is skipped. Upholds I16: the order is that of a single gateway.

mod drain_rate;
mod fair_queue;
mod head;
mod lifts;
mod round;
#[cfg(test)]
mod tests;
mod time;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::table::Table;
use covey_prompt::Tenant;

use self::drain_rate::DrainRate;
pub(super) use self::fair_queue::{FairQueue, Group, Target, Ticket, TicketId};
use self::head::Head;
pub(super) use self::head::{HEAD_LEN, WorkerSet};
pub(super) use self::lifts::CREDIT;
use self::lifts::Lifts;
pub(super) use self::round::{Assigned, Opening, Requests, Round};
pub(super) use self::time::QueueTime;
use self::time::{QueueClock, RESOLUTION};
use super::horizon::{Estimates, ReuseHorizon};
use crate::clock::{Instant, Now};
use crate::random::mix;
use crate::registers::encode;
use crate::workers::Worker;

/// How long a peer may leave its capacity unused, and how long it is then skipped.
const UNUSED_MAX: Duration = Duration::from_millis(1_500);
const SKIPPED_FOR: Duration = Duration::from_secs(10);
/// How long a client's retry can inherit an abandoned place, and how many such places are kept.
const ABANDONED_AGE_MAX: Duration = Duration::from_secs(30);
const ABANDONED_MAX: usize = 4_096;
/// The ratio between two tenants' usage at which the heavier one can be preempted.
const UNFAIR_RATIO: f64 = 1.1;
/// The most virtual times that one tick updates.
const UPDATES_MAX: usize = 256;

/// A request that joins the queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewTicket {
    pub(super) tenant: Tenant,
    /// The tenant's recent usage of the pool, in weighted tokens.
    pub(super) usage: f64,
    /// The recent usage of the tenant's whole API key.
    pub(super) key_usage: f64,
    pub(super) priority: i32,
    pub(super) tokens: u32,
    pub(super) target: Target,
    /// The [`Ticket::since`] from the request's previous stay in the queue.
    pub(super) since: Option<QueueTime>,
    /// How long the request counts as having waited already.
    pub(super) head_start: Duration,
    /// A hash of the tenant and the prompt, by which a client's retry is recognized.
    pub(super) fingerprint: u64,
}

/// The queue of one pool.
#[derive(Debug, Default)]
pub(super) struct Queue {
    /// This gateway's tickets, with the virtual times that it has computed itself.
    own: FairQueue,
    own_by_id: Table<TicketId, Ticket>,
    /// The number of tickets and the ID of each key in `own`.
    keys_by_len: BTreeSet<(usize, u64)>,
    /// This gateway's tickets together with those that its peers publish. A tenant has the highest of its virtual times.
    all: FairQueue,
    peers: BTreeMap<ReplicaId, Peer>,
    peer_by_ticket: Table<TicketId, ReplicaId>,
    /// The highest virtual time that any peer currently publishes for each key and tenant.
    peer_virtual_times: Table<u64, QueueTime>,
    lifts: Lifts,

    /// The places that clients' retries can inherit, by fingerprint.
    abandoned: Table<u64, AbandonedPlace>,
    /// When the first request that needs headroom last got it, or when there was no such request.
    moved_at: Instant,
    drain_rate: DrainRate,

    head: Head,
    published: Head,
    clock: QueueClock,
    /// Makes this gateway's ticket IDs unique in the mesh.
    seed: u64,
}

#[derive(Debug)]
struct AbandonedPlace {
    since: QueueTime,
    expires_at: Instant,
}

#[derive(Debug, Default)]
struct Peer {
    register: Arc<[u8]>,
    head: Head,
    /// The peer's tickets that are in the merged queue.
    merged: Vec<Ticket>,
    /// The ID of a ticket that has had capacity left for it, and since when.
    unused: Option<(TicketId, Instant)>,
    skipped_until: Option<Instant>,
}

/// A change to this gateway's register.
pub(super) enum Publication {
    Unchanged,
    Replace(Arc<[u8]>),
    Withdraw,
}

impl Queue {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            seed,
            ..Self::default()
        }
    }

    /// Returns this gateway's tickets.
    pub(super) const fn own(&self) -> &FairQueue {
        &self.own
    }

    /// Returns the known tickets of all gateways.
    pub(super) const fn all(&self) -> &FairQueue {
        &self.all
    }

    /// Returns one of this gateway's tickets, which must exist.
    pub(super) fn ticket(&self, id: TicketId) -> Ticket {
        self.own_by_id[&id]
    }

    fn is_own(&self, ticket: &Ticket) -> bool {
        self.own_by_id.get(&ticket.id) == Some(ticket)
    }

    /// Returns the workers that a peer can use for its ticket.
    fn peer_workers(&self, ticket: &Ticket) -> Option<&WorkerSet> {
        let peer = self.peers.get(self.peer_by_ticket.get(&ticket.id)?)?;
        Some(&peer.head.workers)
    }

    /// Returns whether any of a group's tickets may compete for a worker. A queue that waits in another zone must not
    /// hold up the requests in the worker's own.
    pub(super) fn competes_for(&self, group: Group, worker: &Worker) -> bool {
        if worker.zone_id().is_unset() || self.own.has_group(group) {
            return true;
        }

        self.peers
            .values()
            .filter(|peer| peer.head.workers.contains(worker.id_hash()))
            .flat_map(|peer| &peer.merged)
            .any(|ticket| ticket.group() == group)
    }

    /// Returns the largest number of tickets that one API key has, and that key's ID.
    pub(super) fn longest_key_queue(&self) -> Option<(usize, u64)> {
        self.keys_by_len.last().copied()
    }

    /// Removes the abandoned place of a client that has come back, and returns its [`Ticket::since`].
    pub(super) fn take_abandoned(
        &mut self,
        fingerprint: impl FnOnce() -> u64,
    ) -> Option<QueueTime> {
        if self.abandoned.is_empty() {
            return None;
        }

        let fingerprint = fingerprint();
        let place = self.abandoned.remove(&fingerprint)?;
        self.head.set_abandoned(fingerprint, None);
        Some(place.since)
    }

    pub(super) fn push(&mut self, new: NewTicket, now: Now) -> Ticket {
        self.reset_if_idle(now);

        let arrival = self.clock.read(now);
        let mut since = arrival - new.head_start;
        if let Some(previous) = new.since {
            since = previous;
        } else if let Some(inherited) = self.take_abandoned(|| new.fingerprint) {
            since = since.min(inherited);
        }

        let mut ticket = Ticket {
            priority: new.priority.max(new.tenant.priority_min),
            since,
            id: TicketId(mix(mix(self.seed) ^ arrival.as_micros() as u64)),
            tenant: new.tenant.queue_id(),
            key: new.tenant.id,
            priority_min: new.tenant.priority_min,
            tokens: new.tokens,
            target: new.target,
        };
        if mutant::is_active("priorities-ignored") {
            (ticket.priority, ticket.priority_min) = (0, 0);
        }

        let len_before = self.own.key_len(ticket.key);
        self.replace(ticket, now.instant);
        self.on_key_resized(ticket.key, len_before);

        self.lifts.on_queued(&ticket);
        self.advance(ticket.tenant, new.usage, arrival);
        self.advance(ticket.key, new.key_usage, arrival);
        ticket
    }

    /// Drops the lifts once nobody waits. Also sets the clock to mesh time, unless some stored times would then be wrong.
    fn reset_if_idle(&mut self, now: Now) {
        if self.all.len() > 0 {
            return;
        }

        self.lifts = Lifts::default();
        let has_times = !self.peer_virtual_times.is_empty() || !self.abandoned.is_empty();
        if !has_times && self.clock.is_off(now) {
            self.clock = QueueClock::default();
        }
    }

    /// Stores a ticket instead of the one with the same ID, to change what it waits for without losing its place.
    pub(super) fn replace(&mut self, ticket: Ticket, now: Instant) {
        if self.all.needing_headroom() == 0 {
            self.moved_at = now;
        }

        // Insert before removing, because a tenant without tickets loses its virtual time.
        self.own.insert(ticket);
        self.all.insert(ticket);
        if let Some(old) = self.own_by_id.insert(ticket.id, ticket) {
            self.own.remove(&old);
            self.all.remove(&old);
        }
    }

    pub(super) fn remove(&mut self, id: TicketId) -> Ticket {
        let ticket = self
            .own_by_id
            .remove(&id)
            .expect("the ticket should be queued");
        let len_before = self.own.key_len(ticket.key);
        self.own.remove(&ticket);
        self.all.remove(&ticket);
        self.on_key_resized(ticket.key, len_before);
        self.merge_virtual_time(ticket.key);
        self.merge_virtual_time(ticket.tenant);

        if self.own.len() == 0 {
            self.drain_rate.on_empty();
        }
        ticket
    }

    fn on_key_resized(&mut self, key: u64, len_before: usize) {
        self.keys_by_len.remove(&(len_before, key));

        let len = self.own.key_len(key);
        if len > 0 {
            self.keys_by_len.insert((len, key));
        }
    }

    /// Keeps the place of a request whose client gave up, so that the client's retry can inherit it at any gateway.
    pub(super) fn abandon(&mut self, fingerprint: u64, since: QueueTime, now: Instant) {
        self.keep_place(fingerprint, since, now);
        self.head.set_abandoned(fingerprint, Some(since));
    }

    fn keep_place(&mut self, fingerprint: u64, since: QueueTime, now: Instant) {
        if self.abandoned.len() < ABANDONED_MAX {
            let expires_at = now + ABANDONED_AGE_MAX;
            self.abandoned
                .insert(fingerprint, AbandonedPlace { since, expires_at });
        }
    }

    /// Returns whether a new request from this tenant would be first in the queue.
    pub(super) fn would_lead(
        &self,
        tenant: Tenant,
        priority: i32,
        usage_of: impl Fn(u64) -> f64,
        now: Now,
    ) -> bool {
        let Some(first) = self.all.in_order().next() else {
            return true;
        };
        let (own, rival) = first.rivalry_with(tenant);
        if self.all.virtual_time(own).is_some() {
            return false;
        }

        // Priorities do not matter between the tenants of one class.
        let priority = if first.priority_min == tenant.priority_min {
            first.priority
        } else {
            priority.max(tenant.priority_min)
        };
        let time = self.clock.peek(now);
        let usage = self.lifts.lifted(own, usage_of(own), time);
        let virtual_time = QueueTime::from_usage(usage, time);
        (priority, Some(virtual_time)) < (first.priority, self.all.virtual_time(rival))
    }

    /// Returns whether the first request needs headroom and comes from a tenant with clearly less usage than this one.
    pub(super) fn is_led_by_lighter_tenant(
        &self,
        tenant: Tenant,
        usage_of: impl Fn(u64) -> f64,
    ) -> bool {
        let Some(first) = self.all.in_order().next() else {
            return false;
        };

        let (own, rival) = first.rivalry_with(tenant);
        first.tokens > 0
            && own != rival
            && first.priority_min <= tenant.priority_min
            && UNFAIR_RATIO * usage_of(rival) < usage_of(own)
    }

    /// Returns how long the first request that needs headroom has been first.
    pub(super) fn standstill(&self, now: Instant) -> Duration {
        now - self.moved_at
    }

    /// Ends the standstill at all gateways.
    pub(super) const fn record_move(&mut self, now: Instant) {
        self.moved_at = now;
        self.head.moves += 1;
    }

    /// Returns how long a ticket counts as having waited.
    pub(super) fn age(&self, ticket: &Ticket, now: Now) -> Duration {
        self.clock.peek(now) - ticket.since
    }

    /// Predicts how long a new request would wait. `in_flight` returns the number of this gateway's running requests.
    pub(super) fn expected_wait(
        &self,
        tenant: Tenant,
        priority: i32,
        in_flight: impl FnOnce() -> u64,
        now: Instant,
    ) -> Option<Duration> {
        let interval = self.drain_rate.interval(in_flight, now)?;
        let position = self.own.position(tenant, priority.max(tenant.priority_min));
        Some(interval.saturating_mul(position as u32))
    }

    /// Updates the virtual times of the tenants at the front. The others are updated when they get there.
    pub(super) fn update_virtual_times(&mut self, usage_of: impl Fn(u64) -> f64, now: Now) {
        let time = self.clock.read(now);
        for (&id, &virtual_time) in self.peer_virtual_times.iter() {
            self.lifts.match_peer(id, virtual_time, &usage_of, time);
        }

        let mut updated = BTreeSet::new();
        while updated.len() < UPDATES_MAX {
            let outdated = self
                .own
                .in_order()
                .take(HEAD_LEN)
                .flat_map(|ticket| [ticket.key, ticket.tenant])
                .find(|id| !updated.contains(id));
            let Some(id) = outdated else {
                return;
            };

            updated.insert(id);
            self.advance(id, usage_of(id), time);
        }
    }

    /// Returns the usage that would take a key or a tenant from its current `usage` beyond `time`, despite any rounding.
    pub(super) fn usage_until(&self, time: QueueTime, id: u64, usage: f64, now: Now) -> f64 {
        let now = self.clock.peek(now);
        (time + 3 * RESOLUTION).to_usage(now) + 1.0 - self.lifts.lifted(id, usage, now)
    }

    /// Updates the virtual time of a key or a tenant from its `usage`. It falls when an overestimate is refunded.
    fn advance(&mut self, id: u64, usage: f64, now: QueueTime) {
        let Some(previous) = self.own.virtual_time(id) else {
            return;
        };

        self.lifts.lift(id, usage, now);
        let current = QueueTime::from_usage(self.lifts.lifted(id, usage, now), now);

        // A tenant without usage keeps its arrival time. Rounding errors must not keep changing the register.
        let current = current.max(previous.min(now));
        if current.abs_diff(previous) > RESOLUTION {
            self.own.set_virtual_time(id, current);
        }
        self.merge_virtual_time(id);
    }

    /// Gives a key or a tenant the highest virtual time that any gateway has computed, so that all agree on the order.
    fn merge_virtual_time(&mut self, id: u64) {
        let at_peers = self.peer_virtual_times.get(&id).copied();
        if let Some(highest) = self.own.virtual_time(id).max(at_peers) {
            self.all.set_virtual_time(id, highest);
        }
    }

    /// Records the progress of a round. Call this before removing the started tickets.
    pub(super) fn record_round(&mut self, assigned: &Assigned, now: Now) {
        self.lifts.record_leader(&self.all, self.clock.peek(now));
        for _ in 0..assigned.starts {
            self.drain_rate.on_admission(now.instant);
        }
        if assigned.has_moved {
            self.record_move(now.instant);
        }
    }

    /// Skips the peers that keep leaving their capacity unused, because they are paused or dead. `assigned` must come
    /// from a round over all workers.
    pub(super) fn skip_idle_peers(&mut self, assigned: &Assigned, now: Instant) {
        for peer in self.peers.values_mut() {
            match peer.unused {
                Some((id, since)) if assigned.tickets.contains(&id) => {
                    if now >= since + UNUSED_MAX {
                        peer.skipped_until = Some(now + SKIPPED_FOR);
                    }
                }
                Some(_) | None => {
                    let first = peer
                        .merged
                        .iter()
                        .find(|ticket| assigned.tickets.contains(&ticket.id));
                    peer.unused = first.map(|ticket| (ticket.id, now));
                }
            }
        }
    }

    /// Replaces the peers' tickets with those in their current registers.
    pub(super) fn read_peers(
        &mut self,
        registers: &BTreeMap<ReplicaId, Arc<[u8]>>,
        horizon: &mut ReuseHorizon,
        now: Now,
    ) {
        if self.all.needing_headroom() == 0 {
            self.moved_at = now.instant;
        }

        self.abandoned
            .retain(|_, place| now.instant < place.expires_at);
        self.reset_if_idle(now);

        let mut peers = std::mem::take(&mut self.peers);
        let mut has_any_changed = false;

        for (replica_id, mut gone) in
            peers.extract_if(.., |replica_id, _| !registers.contains_key(replica_id))
        {
            gone.head = Head::default();
            self.merge_tickets(replica_id, &mut gone, now.instant);
            has_any_changed = true;
        }

        for (replica_id, register) in registers {
            let peer = peers.entry(*replica_id).or_default();
            let has_changed = !Arc::ptr_eq(&peer.register, register);
            if has_changed {
                self.read_head(peer, register, now);
                horizon.adopt(&peer.head.estimates);
            }
            if has_changed || peer.skipped_until.is_some() {
                self.merge_tickets(*replica_id, peer, now.instant);
                has_any_changed = true;
            }
        }

        self.peers = peers;
        if has_any_changed {
            self.read_virtual_times();
        }
        self.lifts.review(&self.all, self.clock.peek(now));
    }

    /// Replaces the peers' virtual times with those in their current heads.
    fn read_virtual_times(&mut self) {
        let previous = std::mem::take(&mut self.peer_virtual_times);
        let heads = self.peers.values().map(|peer| &peer.head);
        for &(id, time) in heads.flat_map(|head| &head.virtual_times) {
            let highest = self.peer_virtual_times.entry(id).or_insert(time);
            *highest = time.max(*highest);
        }

        let current = self.peer_virtual_times.keys();
        let ids: BTreeSet<u64> = current.chain(previous.keys()).copied().collect();
        for id in ids {
            self.merge_virtual_time(id);
        }
    }

    fn read_head(&mut self, peer: &mut Peer, register: &Arc<[u8]>, now: Now) {
        let head = Head::decode(register, self.clock.read(now));
        if head.moves > peer.head.moves {
            self.moved_at = now.instant;
        }

        for &(fingerprint, since) in &head.abandoned {
            let mut previous = peer.head.abandoned.iter();
            if previous.any(|(known, known_since)| {
                *known == fingerprint && known_since.is_some() == since.is_some()
            }) {
                continue;
            }

            match since {
                Some(since) => self.keep_place(fingerprint, since, now.instant),
                None => _ = self.abandoned.remove(&fingerprint),
            }
        }

        peer.register = Arc::clone(register);
        peer.head = head;
    }

    /// Makes the merged queue contain a peer's current tickets, or none of them while the peer is skipped.
    fn merge_tickets(&mut self, replica_id: ReplicaId, peer: &mut Peer, now: Instant) {
        let tickets = if peer.skipped_until.is_some_and(|until| now < until) {
            &[][..]
        } else {
            &peer.head.tickets
        };

        if tickets != peer.merged {
            // Insert before removing, because a tenant without tickets loses its virtual time.
            for ticket in tickets {
                self.all.insert(*ticket);
                self.lifts.on_queued(ticket);
            }
            for old in &peer.merged {
                self.all.remove(old);
                self.peer_by_ticket.remove(&old.id);
            }

            self.peer_by_ticket
                .extend(tickets.iter().map(|ticket| (ticket.id, replica_id)));
            peer.merged = tickets.to_vec();
        }
    }

    /// Updates this gateway's register with its first `tickets` and the `workers` that it can use for them.
    pub(super) fn publish(
        &mut self,
        tickets: Vec<Ticket>,
        workers: WorkerSet,
        estimates: Estimates,
        now: Now,
    ) -> Publication {
        if self.all.len() == 0 && self.abandoned.is_empty() {
            self.head = Head::default();
            let previous = std::mem::take(&mut self.published);
            return if previous == self.head {
                Publication::Unchanged
            } else {
                Publication::Withdraw
            };
        }

        // A peer's times must not be passed on. With clock skew, each hop would add its network delay to them.
        let tenants: BTreeSet<u64> = tickets
            .iter()
            .flat_map(|ticket| [ticket.key, ticket.tenant])
            .collect();
        let source = if mutant::is_active("virtual-times-relayed") {
            &self.all
        } else {
            &self.own
        };
        self.head.virtual_times = tenants
            .into_iter()
            .filter_map(|tenant| Some((tenant, source.virtual_time(tenant)?)))
            .collect();
        self.head.tickets = tickets;
        self.head.workers = workers;

        // Repeating a peer's estimates would multiply the gossip by the number of gateways.
        if self
            .peers
            .values()
            .all(|peer| peer.head.estimates != estimates)
        {
            self.head.estimates = estimates;
        }

        if self.head == self.published {
            return Publication::Unchanged;
        }
        self.head.written = self.clock.read(now);
        self.published.clone_from(&self.head);
        Publication::Replace(encode(&self.head))
    }

    /// Panics if the queue's indexes disagree.
    pub(super) fn assert_invariants(&self) {
        self.own.assert_invariants();
        self.all.assert_invariants();

        let own_len = self.own.len();
        assert_eq!(self.own_by_id.len(), own_len);
        assert_eq!(
            self.keys_by_len.iter().map(|(len, _)| len).sum::<usize>(),
            own_len
        );

        let peer_tickets: usize = self.peers.values().map(|peer| peer.merged.len()).sum();
        assert!(
            (own_len..=own_len + peer_tickets).contains(&self.all.len()),
            "the merged queue should hold only current tickets (I19)"
        );
    }
}
