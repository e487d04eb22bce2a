//! [`Queue`]: the requests that wait for a pool, at this gateway and at the others.
//!
//! Each gateway publishes the [`head`] of its requests, puts those of its peers into the same [`lines`], and admits
//! its part of an [`offer`]. When a request has to wait is decided in `router::admission`.
//!
//! Upholds I11: a peer that leaves its turn unused is skipped. Upholds I16: the order is that of one gateway.

mod head;
mod intervals;
mod lines;
mod offer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use covey_crdt::id::ReplicaId;
use covey_crdt::table::Table;
use covey_prompt::Tenant;
use parking_lot::Mutex;

use self::head::{HEAD_LEN, Head, remember};
use self::intervals::Intervals;
use self::lines::{FairQueue, Ticket};
use self::offer::Assignment;
pub(crate) use self::offer::{Aging, Headroom, Offer};
use super::working_set::WorkingSet;
use crate::clock::Now;
use crate::mesh::encode;
use crate::random::mix;
use crate::tenants::{Limit, Shares, WORK_DECAY_S};
use crate::workers::WorkerNo;

/// Time after which a peer that leaves its turn unused is skipped, and the duration of that, in microseconds.
const UNUSED_US_MAX: u64 = 1_500_000;
const SKIPPED_US: u64 = 10_000_000;
/// Time for which a retry can inherit the place of a request, in microseconds, and the number of such places.
const INHERITED_US_MAX: u64 = 30_000_000;
const ABANDONED_MAX: usize = 4_096;
/// Ratio of the work of two keys from which a conversation can lose its room.
const UNFAIR_RATIO: f64 = 1.1;

/// A request that has to wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueEntry {
    pub(crate) tenant: Tenant,
    pub(crate) priority: i32,
    /// Room that it needs in a cache; 0 if it only needs a slot.
    pub(crate) tokens: u64,
    pub(crate) scope: u32,
    /// The recent work of its key in the pool.
    pub(crate) work: f64,
    /// Whether its model has no worker yet. Its deadline then only wakes it, and it keeps its place.
    pub(crate) awaits_worker: bool,
    /// Time that it counts as having waited already.
    pub(crate) head_start_us: u64,
    pub(crate) deadline_us: u64,
    /// A hash of its key and its prompt, by which a retry is recognized.
    pub(crate) fingerprint: u64,
    /// The seed of its gateway, which makes its ID unique in the mesh.
    pub(crate) seed: u64,
}

/// The queue of one pool.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    state: Mutex<State>,
    /// Copies of the state, so that requests pass an empty queue without the lock.
    len: AtomicUsize,
    is_slot_awaited: AtomicBool,
    is_awaited: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// The requests of this gateway, and the same with the first ones of its peers.
    own: FairQueue,
    all: FairQueue,
    waiters: Table<u64, Waiter>,
    deadlines: BTreeSet<(u64, u64)>,
    /// Number of the waiters that await a worker.
    cold: usize,
    /// Whether its pool no longer exists, so that nothing would wake a request.
    is_closed: bool,
    /// Requests that were admitted and do not count as load yet, and their sums for each worker.
    admitted: Table<u64, (WorkerNo, u32)>,
    promised: Table<WorkerNo, Reservation>,
    /// The places that retries can inherit, by fingerprint.
    abandoned: Table<u64, Abandoned>,
    peers: BTreeMap<ReplicaId, Peer>,
    head: Head,
    published: Head,
    register: Option<Arc<[u8]>>,
    /// Last time at which the first request that needs room has got it, or at which there was none.
    moved_us: u64,
    /// Microseconds since 1970, but it grows with each use.
    clock: i64,
    /// Its value at the start of the monotonic clock, so that it keeps running if the date steps back.
    epoch: i64,
    shares: Shares,
    intervals: Intervals,
}

#[derive(Debug)]
struct Waiter {
    ticket: Ticket,
    joined_us: u64,
    deadline_us: u64,
    fingerprint: u64,
    awaits_worker: bool,
    waker: Waker,
}

#[derive(Debug, Default)]
struct Reservation {
    slots: u32,
    tokens: i64,
}

#[derive(Debug)]
struct Abandoned {
    since: i64,
    /// `None` until the next tick.
    until_us: Option<u64>,
}

#[derive(Debug, Default)]
struct Peer {
    register: Arc<[u8]>,
    head: Head,
    /// Its tickets that are in the lines.
    listed: Vec<Ticket>,
    /// The ID of its first request that could go to a worker, and since when.
    unused: Option<(u64, u64)>,
    skipped_until_us: u64,
}

/// A request in a queue. It leaves the queue when this is dropped.
#[derive(Debug)]
pub(crate) struct QueueHandle {
    queue: Arc<Queue>,
    id: u64,
    pub(crate) deadline_us: u64,
}

impl Queue {
    /// Returns the number of requests that wait at this gateway.
    pub(crate) fn len(&self) -> usize {
        self.len.load(Ordering::Relaxed)
    }

    /// Returns how many of them have joined before a time, and await no cold start.
    pub(crate) fn joined_before(&self, us: u64) -> usize {
        self.state
            .lock()
            .waiters
            .values()
            .filter(|it| it.joined_us < us && !it.awaits_worker)
            .count()
    }

    pub(crate) fn waiting_for_room(&self) -> usize {
        self.state.lock().own.needing_room()
    }

    /// Returns whether any request waits at any gateway.
    pub(crate) fn is_awaited(&self) -> bool {
        self.is_awaited.load(Ordering::Relaxed)
    }

    /// Returns whether one of them needs only a slot.
    pub(crate) fn is_slot_awaited(&self) -> bool {
        self.is_slot_awaited.load(Ordering::Relaxed)
    }

    /// Returns whether `is_rival` holds for the scope of one of them, and for whether it needs only a slot.
    pub(crate) fn has_rival(&self, is_rival: impl Fn(u32, bool) -> bool) -> bool {
        self.is_awaited()
            && self
                .state
                .lock()
                .all
                .needs()
                .any(|(scope, is_slot_only)| is_rival(scope, is_slot_only))
    }

    /// Returns whether one of them needs room.
    pub(crate) fn is_room_awaited(&self) -> bool {
        self.is_awaited() && self.state.lock().all.needing_room() > 0
    }

    /// Returns whether a new request of a key with this recent work would be before all that wait.
    pub(crate) fn would_lead(&self, tenant: Tenant, priority: i32, work: f64, now: Now) -> bool {
        let state = &mut *self.state.lock();
        let virtual_time = Some(virtual_time(work, state.stamp(now)));
        let leads = |first: &Ticket| {
            let is_peer = first.priority_min == tenant.priority_min;
            let priority = if is_peer {
                first.priority
            } else {
                priority.max(tenant.priority_min)
            };
            (priority, virtual_time) < (first.priority, state.all.virtual_time(first.tenant))
        };
        state.all.virtual_time(tenant.id).is_none() && state.all.in_order().next().is_none_or(leads)
    }

    /// Returns whether a conversation of a key with this recent work gives its room to a key with less. That happens only if
    /// no request has got room for `still_us`, as with conversations that never end.
    pub(crate) fn preempts(&self, tenant: Tenant, work: f64, still_us: u64, now: Now) -> bool {
        let state = &mut *self.state.lock();
        let virtual_time = Some(virtual_time(work / UNFAIR_RATIO, state.stamp(now)));
        let is_short_of_share = |first: &Ticket| {
            first.tokens > 0
                && first.tenant != tenant.id
                && first.priority_min <= tenant.priority_min
                && state.all.virtual_time(first.tenant) < virtual_time
        };
        let preempts = now.us.saturating_sub(state.moved_us) >= still_us
            && state.all.in_order().next().is_some_and(is_short_of_share);
        if preempts {
            (state.moved_us, state.head.moves) = (now.us, state.head.moves + 1);
        }
        preempts
    }

    /// Updates the virtual times of this gateway's leading tenants from their recent work. Others follow when they lead.
    pub(crate) fn update_virtual_times(&self, work_of: impl Fn(u64) -> f64, now: Now) {
        let state = &mut *self.state.lock();
        let (at, mut updated) = (state.stamp(now), BTreeSet::new());
        loop {
            let Some(tenant) = state
                .own
                .in_order()
                .take(HEAD_LEN)
                .map(|it| it.tenant)
                .find(|it| updated.insert(*it))
            else {
                return;
            };
            state.raise(tenant, virtual_time(work_of(tenant), at));
        }
    }

    /// Adds a request, unless its client has used its share of the places.
    pub(crate) fn join(
        self: &Arc<Self>,
        applicant: QueueEntry,
        places: Limit,
        now: Now,
    ) -> Option<QueueHandle> {
        let id = self.change(|state| {
            state
                .shares
                .take(applicant.tenant.id, 1, places)
                .then(|| state.insert(applicant, now))
        })?;
        Some(QueueHandle {
            queue: Arc::clone(self),
            id,
            deadline_us: applicant.deadline_us,
        })
    }

    /// Returns whether a request with this fingerprint would inherit a place.
    pub(crate) fn has_place_of(&self, fingerprint: u64) -> bool {
        self.state.lock().abandoned.contains_key(&fingerprint)
    }

    /// Admits the requests of this gateway that get a part of the offer.
    pub(crate) fn admit(&self, offer: Offer<'_>, now: Now) {
        self.change(|state| state.admit(offer, now))
            .into_iter()
            .for_each(Waker::wake);
    }

    /// Returns how long a new request would wait; `None` if that is not known yet. `in_flight` returns the number of
    /// this gateway's requests at the workers.
    pub(crate) fn expected_wait_us(
        &self,
        tenant: Tenant,
        priority: i32,
        in_flight: impl FnOnce() -> u64,
        now_us: u64,
    ) -> Option<u64> {
        let state = self.state.lock();
        let interval_us = state.intervals.mean_us(in_flight, now_us)?;
        let ahead = state.own.ahead(
            tenant.id,
            tenant.priority_min,
            priority.max(tenant.priority_min),
        );
        Some(interval_us.saturating_mul(ahead as u64))
    }

    /// Wakes the requests whose deadline is not after `now_us`.
    pub(crate) fn expire(&self, now_us: u64) {
        let due = self.change(|state| {
            state.abandoned.retain(|_, place| {
                now_us
                    < *place
                        .until_us
                        .get_or_insert(now_us.saturating_add(INHERITED_US_MAX))
            });
            let next = || {
                let (_, id) = *state
                    .deadlines
                    .first()
                    .filter(|(at_us, _)| *at_us <= now_us)?;
                state.deadlines.pop_first();
                let waiter = &state.waiters[&id];
                if waiter.awaits_worker {
                    Some(waiter.waker.clone())
                } else {
                    Some(state.remove(id)?.waker)
                }
            };
            std::iter::from_fn(next).collect::<Vec<_>>()
        });
        due.into_iter().for_each(Waker::wake);
    }

    /// Removes and wakes the requests whose scope has lost its workers. They try unhealthy ones, are rejected, or
    /// return to wait for a cold start.
    pub(crate) fn release(&self, has_worker: impl Fn(u32) -> bool) {
        let released = self.change(|state| {
            let lost: BTreeSet<u32> = state
                .own
                .needs()
                .map(|(scope, _)| scope)
                .filter(|it| !has_worker(*it))
                .collect();
            if lost.is_empty() || state.cold == state.own.len() {
                return Vec::new();
            }
            let is_lost =
                |it: &&Ticket| lost.contains(&it.scope) && !state.waiters[&it.id].awaits_worker;
            let ids: Vec<u64> = state
                .own
                .in_order()
                .filter(is_lost)
                .map(|it| it.id)
                .collect();
            ids.into_iter().filter_map(|id| state.remove(id)).collect()
        });
        released.into_iter().for_each(|waiter| waiter.waker.wake());
    }

    /// Admits all requests, because the pool no longer exists or the router is closed.
    pub(crate) fn admit_all(&self) {
        self.state.lock().is_closed = true;
        self.expire(u64::MAX);
    }

    /// Replaces the registers of the other gateways.
    pub(crate) fn read_peers(
        &self,
        registers: &BTreeMap<ReplicaId, Arc<[u8]>>,
        working_set: &WorkingSet,
        now: Now,
    ) {
        self.change(|state| {
            let mut peers = std::mem::take(&mut state.peers);
            for (replica_id, register) in registers {
                let peer = peers.entry(*replica_id).or_default();
                let is_new = !Arc::ptr_eq(&peer.register, register);
                if is_new {
                    state.read_head(peer, register, now);
                    working_set.adopt(&peer.head.estimates);
                }
                if is_new || peer.skipped_until_us > 0 {
                    state.list(peer, now);
                }
            }
            if peers.len() > registers.len() {
                for (_, gone) in
                    peers.extract_if(.., |replica_id, _| !registers.contains_key(replica_id))
                {
                    gone.listed
                        .iter()
                        .for_each(|ticket| state.all.remove(ticket));
                }
            }
            state.peers = peers;
        });
    }

    /// Updates the register of this gateway. Returns whether it has changed.
    pub(crate) fn publish(&self, working_set: &WorkingSet, now: Now) -> bool {
        let state = &mut *self.state.lock();
        if state.all.len() == 0 && state.abandoned.is_empty() {
            let had_one = state.register.take().is_some();
            if had_one {
                (state.head, state.published) = Default::default();
            }
            return had_one;
        }
        // The pool may be cold only for this gateway. Its requests must not keep slots free at the others.
        let first = state.own.in_order().take(HEAD_LEN);
        state.head.tickets = first
            .filter(|it| !state.waiters[&it.id].awaits_worker)
            .copied()
            .collect();
        let clients: BTreeSet<u64> = state.head.tickets.iter().map(|it| it.tenant).collect();
        state.head.virtual_times = clients
            .into_iter()
            .filter_map(|it| Some((it, state.all.virtual_time(it)?)))
            .collect();
        let estimates = working_set.estimates();
        // Repeating those of a peer would multiply the frames by the number of gateways.
        if state
            .peers
            .values()
            .all(|peer| peer.head.estimates != estimates)
        {
            state.head.estimates = estimates;
        }
        if state.head == state.published {
            return false;
        }
        state.head.written = state.stamp(now);
        state.published.clone_from(&state.head);
        state.register = Some(encode(&state.head));
        true
    }

    /// Returns the register of this gateway, if it has one.
    pub(crate) fn register(&self) -> Option<Arc<[u8]>> {
        self.state.lock().register.clone()
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        state.intervals.is_open &= state.own.len() > 0;
        self.len.store(state.own.len(), Ordering::Relaxed);
        self.is_awaited
            .store(state.all.len() > 0, Ordering::Relaxed);
        self.is_slot_awaited.store(
            state.all.len() > state.all.needing_room(),
            Ordering::Relaxed,
        );
        result
    }
}

impl State {
    fn stamp(&mut self, now: Now) -> i64 {
        self.epoch = self.epoch.max(now.unix_ms as i64 * 1_000 - now.us as i64);
        self.clock = (self.clock + 1).max(self.epoch + now.us as i64);
        self.clock
    }

    fn insert(&mut self, applicant: QueueEntry, now: Now) -> u64 {
        let (
            QueueEntry {
                tenant,
                deadline_us,
                fingerprint,
                ..
            },
            arrival,
        ) = (applicant, self.stamp(now));
        let inherited = self.abandoned.remove(&fingerprint).map(|place| place.since);
        if inherited.is_some() {
            remember(&mut self.head.abandoned, fingerprint, None);
        }
        let ticket = Ticket {
            priority: applicant.priority.max(tenant.priority_min),
            since: inherited
                .unwrap_or(arrival)
                .min(arrival.saturating_sub_unsigned(applicant.head_start_us)),
            id: mix(mix(applicant.seed) ^ arrival as u64),
            tenant: tenant.id,
            priority_min: tenant.priority_min,
            scope: applicant.scope,
            tokens: u32::try_from(applicant.tokens).unwrap_or(u32::MAX),
        };
        if self.all.needing_room() == 0 {
            self.moved_us = now.us;
        }
        self.cold += usize::from(applicant.awaits_worker);
        self.own.insert(ticket);
        self.all.insert(ticket);
        self.raise(tenant.id, virtual_time(applicant.work, arrival));
        self.deadlines.insert((deadline_us, ticket.id));
        self.waiters.insert(
            ticket.id,
            Waiter {
                ticket,
                joined_us: now.us,
                deadline_us,
                fingerprint,
                awaits_worker: applicant.awaits_worker,
                waker: Waker::noop().clone(),
            },
        );
        ticket.id
    }

    /// Advances a waiting tenant's virtual time. Virtual times never fall, so all gateways arrive at the same ones.
    fn raise(&mut self, tenant: u64, virtual_time: i64) {
        self.all.raise(tenant, virtual_time);
        self.own.raise(
            tenant,
            self.all.virtual_time(tenant).unwrap_or(virtual_time),
        );
    }

    fn remove(&mut self, id: u64) -> Option<Waiter> {
        let waiter = self.waiters.remove(&id)?;
        self.cold -= usize::from(waiter.awaits_worker);
        self.own.remove(&waiter.ticket);
        self.all.remove(&waiter.ticket);
        self.deadlines.remove(&(waiter.deadline_us, id));
        self.shares.release(waiter.ticket.tenant, 1);
        Some(waiter)
    }

    fn admit(&mut self, mut offer: Offer<'_>, now: Now) -> Vec<Waker> {
        for room in &mut offer.rooms {
            if let Some(promised) = self.promised.get(&room.worker) {
                room.slots = room.slots.saturating_sub(promised.slots);
                room.tokens = room.tokens.saturating_sub(promised.tokens);
            }
        }
        let (turns, at, still_us) = (
            offer.turns,
            self.stamp(now),
            now.us.saturating_sub(self.moved_us),
        );
        let has_turn = |ticket: &Ticket| {
            // Only its own gateway decides that, because the estimates of the speed differ.
            turns
                .filter(|_| self.waiters.contains_key(&ticket.id))
                .is_some_and(|turns| {
                    ticket.since <= at.saturating_sub_unsigned(turns.after_us)
                        && still_us as f64
                            >= (turns.us_per_token * f64::from(ticket.tokens))
                                .min(turns.after_us as f64)
                })
        };
        let assigned = offer.assign(&self.all, has_turn);
        if turns.is_some() {
            let ids = assigned.iter().map(|it| it.ticket.id).collect();
            self.peers
                .values_mut()
                .for_each(|peer| peer.record_assigned(&ids, now.us));
        }
        assigned
            .iter()
            .filter_map(|it| self.grant(it, now))
            .collect()
    }

    /// Admits a request, if it is one of this gateway.
    fn grant(&mut self, assignment: &Assignment, now: Now) -> Option<Waker> {
        let Waiter { ticket, waker, .. } = self.remove(assignment.ticket.id)?;
        if ticket.tokens > 0 && assignment.is_in_order {
            self.head.moves += 1;
            self.moved_us = now.us;
        }
        self.intervals.record_admission(now.us);
        self.admitted
            .insert(ticket.id, (assignment.worker, ticket.tokens));
        let promised = self.promised.entry(assignment.worker).or_default();
        promised.slots += 1;
        promised.tokens += i64::from(ticket.tokens);
        Some(waker)
    }

    fn leave(&mut self, id: u64) {
        if let Some(Waiter {
            fingerprint,
            ticket,
            ..
        }) = self.remove(id)
        {
            self.keep_place(fingerprint, ticket.since);
            remember(&mut self.head.abandoned, fingerprint, Some(ticket.since));
        } else if let Some((worker, tokens)) = self.admitted.remove(&id) {
            let promised = self
                .promised
                .get_mut(&worker)
                .expect("added at its admission");
            promised.slots -= 1;
            promised.tokens -= i64::from(tokens);
        }
    }

    fn keep_place(&mut self, fingerprint: u64, since: i64) {
        if self.abandoned.len() < ABANDONED_MAX {
            self.abandoned.insert(
                fingerprint,
                Abandoned {
                    since,
                    until_us: None,
                },
            );
        }
    }

    fn read_head(&mut self, peer: &mut Peer, register: &Arc<[u8]>, now: Now) {
        let head = Head::decode(register, self.stamp(now));
        if head.moves > peer.head.moves {
            self.moved_us = now.us;
        }
        for &(fingerprint, since) in &head.abandoned {
            let is_known = peer
                .head
                .abandoned
                .iter()
                .any(|it| (it.0, it.1.is_some()) == (fingerprint, since.is_some()));
            match since {
                _ if is_known => {}
                Some(since) => self.keep_place(fingerprint, since),
                None => _ = self.abandoned.remove(&fingerprint),
            }
        }
        (peer.register, peer.head) = (Arc::clone(register), head);
    }

    /// Puts the tickets of a peer into the lines, unless it is skipped.
    fn list(&mut self, peer: &mut Peer, now: Now) {
        let tickets = if now.us < peer.skipped_until_us {
            &[][..]
        } else {
            &peer.head.tickets
        };
        if tickets != peer.listed {
            // In this order, a line does not become empty, which would forget its virtual time.
            tickets.iter().for_each(|ticket| self.all.insert(*ticket));
            peer.listed.iter().for_each(|old| self.all.remove(old));
            peer.listed = tickets.to_vec();
        }
        for &(tenant, virtual_time) in &peer.head.virtual_times {
            self.raise(tenant, virtual_time);
        }
    }
}

/// Returns a tenant's virtual time: when its recent work will have decayed to one token. Unlike the work, it stays
/// the same while the key gets nothing.
fn virtual_time(work: f64, at: i64) -> i64 {
    if work <= 1.0 {
        return i64::MIN;
    }
    // Errors of rounding must not change the register.
    at.saturating_add((work.ln() * WORK_DECAY_S * 1e6) as i64) / 1_000 * 1_000
}

impl Peer {
    /// Records which requests could go to a worker now.
    fn record_assigned(&mut self, ids: &BTreeSet<u64>, now_us: u64) {
        let first = || {
            self.listed
                .iter()
                .find(|it| ids.contains(&it.id))
                .map(|it| (it.id, now_us))
        };
        self.unused = self
            .unused
            .filter(|(id, _)| ids.contains(id))
            .or_else(first);
        // It is paused or dead, or it cannot reach the worker.
        if self
            .unused
            .is_some_and(|(_, since_us)| now_us >= since_us + UNUSED_US_MAX)
        {
            self.skipped_until_us = now_us + SKIPPED_US;
        }
    }
}

impl QueueHandle {
    /// Completes when the request is admitted, with the worker that has room for it, or when its deadline has passed.
    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> Poll<Option<WorkerNo>> {
        let state = &mut *self.queue.state.lock();
        match state.waiters.get_mut(&self.id) {
            Some(waiter)
                if !state.is_closed && state.deadlines.contains(&(waiter.deadline_us, self.id)) =>
            {
                waiter.waker.clone_from(cx.waker())
            }
            Some(_) | None => {
                return Poll::Ready(state.admitted.get(&self.id).map(|(worker, _)| *worker));
            }
        }
        Poll::Pending
    }

    /// Sets a new deadline after the old one has passed. Returns `false` if the request is not in that queue.
    pub(crate) fn extend(&mut self, queue: &Arc<Queue>, deadline_us: u64) -> bool {
        let state = &mut *self.queue.state.lock();
        let Some(waiter) = state
            .waiters
            .get_mut(&self.id)
            .filter(|_| Arc::ptr_eq(queue, &self.queue))
        else {
            return false;
        };
        (waiter.deadline_us, self.deadline_us) = (deadline_us, deadline_us);
        state.deadlines.insert((deadline_us, self.id))
    }
}

impl Drop for QueueHandle {
    fn drop(&mut self) {
        self.queue.change(|state| state.leave(self.id));
    }
}

#[cfg(test)]
mod tests;
