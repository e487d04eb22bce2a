//! [`WaitingRoom`] holds the requests that cannot be submitted to a scheduler yet, because their pool is unknown.
//!
//! Such a request waits for the workers to list their models, or for the record of its stored response. It has no
//! claim to any capacity, and just sleeps until it looks again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

use super::rejection::Rejection;
use crate::tenants::Limit;

/// A bounded set of timers.
#[derive(Debug, Default)]
pub(crate) struct WaitingRoom(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The wake-up time of each taken seat.
    seats: BTreeMap<SeatId, u64>,
    /// The sleeping requests, by wake-up time.
    sleepers: BTreeMap<(u64, SeatId), Waker>,
    /// The number of seats of each tenant that has any, and the tenants ordered by that number.
    counts: BTreeMap<u64, usize>,
    tenants_by_count: BTreeSet<(usize, u64)>,
    next_number: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SeatId {
    tenant: u64,
    number: u64,
}

/// A request's place in the waiting room, until it is dropped.
#[derive(Debug)]
pub(super) struct Seat {
    room: Arc<WaitingRoom>,
    id: SeatId,
}

impl WaitingRoom {
    /// Returns a seat, by the same rule as a pool's queue: a tenant must leave as many seats free as it holds, or else
    /// push out the newest request of a heavier tenant (I14).
    pub(super) fn enter(self: &Arc<Self>, tenant: u64, limit: Limit) -> Option<Seat> {
        let mut state = self.0.lock();
        let held = state.counts.get(&tenant).copied().unwrap_or(0);
        let free = (limit.amount as usize).saturating_sub(state.seats.len());

        let mut pushed_out = None;
        if free == 0 || (limit.is_multi_tenant && free <= held) {
            let victim = state.newest_of_heavier_tenant(held)?;
            pushed_out = state.remove(victim);
        }

        state.next_number += 1;
        let id = SeatId {
            tenant,
            number: state.next_number,
        };
        state.seats.insert(id, 0);
        state.set_count(tenant, held + 1);
        drop(state);

        if let Some(waker) = pushed_out {
            waker.wake();
        }
        Some(Seat {
            room: Arc::clone(self),
            id,
        })
    }

    /// Wakes the requests that sleep until `now_us` or earlier. Returns whether any seats are taken.
    pub(crate) fn wake_until(&self, now_us: u64) -> bool {
        let mut state = self.0.lock();
        let mut due = Vec::new();
        while let Some(first) = state.sleepers.first_entry()
            && first.key().0 <= now_us
        {
            due.push(first.remove());
        }
        let is_occupied = !state.seats.is_empty();
        drop(state);

        for waker in due {
            waker.wake();
        }
        is_occupied
    }
}

impl State {
    fn newest_of_heavier_tenant(&self, held: usize) -> Option<SeatId> {
        let &(count, tenant) = self.tenants_by_count.last()?;
        let (newest, _) = self
            .seats
            .range(
                ..SeatId {
                    tenant,
                    number: u64::MAX,
                },
            )
            .next_back()?;
        (count > held + 1).then_some(*newest)
    }

    /// Frees a seat, unless it is free already. Returns its request's waker if that request is asleep.
    fn remove(&mut self, id: SeatId) -> Option<Waker> {
        let until_us = self.seats.remove(&id)?;
        self.set_count(id.tenant, self.counts[&id.tenant] - 1);
        self.sleepers.remove(&(until_us, id))
    }

    fn set_count(&mut self, tenant: u64, count: usize) {
        if let Some(previous) = self.counts.remove(&tenant) {
            self.tenants_by_count.remove(&(previous, tenant));
        }
        if count > 0 {
            self.counts.insert(tenant, count);
            self.tenants_by_count.insert((count, tenant));
        }
    }
}

impl Seat {
    /// Starts the next sleep. The previous one must have ended.
    pub(super) fn sleep_until(&mut self, until_us: u64) {
        let mut state = self.room.0.lock();
        if let Some(wake_up_us) = state.seats.get_mut(&self.id) {
            *wake_up_us = until_us;
            state
                .sleepers
                .insert((until_us, self.id), Waker::noop().clone());
        }
    }

    /// Completes when the sleep has ended, or with an error if the request was pushed out.
    pub(super) fn poll(&self, waker: &Waker) -> Poll<Result<(), Rejection>> {
        let mut state = self.room.0.lock();
        let until_us = *state.seats.get(&self.id).ok_or(Rejection::QueueFull)?;
        let Some(sleeper) = state.sleepers.get_mut(&(until_us, self.id)) else {
            return Poll::Ready(Ok(()));
        };

        sleeper.clone_from(waker);
        Poll::Pending
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.room.0.lock().remove(self.id);
    }
}
