//! [`WaitingRoom`] holds the requests that cannot be submitted to a scheduler yet, because their pool is unknown.
//!
//! Such a request waits for the workers to list their models, or for the record of its stored response. It has no
//! claim to any capacity, and just sleeps until it looks again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

use crate::clock::Instant;
use crate::tenants::{Limit, Shares};

/// A bounded set of timers.
#[derive(Debug, Default)]
pub(crate) struct WaitingRoom(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    seats: Shares,
    /// The sleeping requests, by wake-up time and seat number.
    sleepers: BTreeMap<(Instant, u64), Waker>,
    next_number: u64,
}

/// A request's place in the waiting room, until it is dropped.
#[derive(Debug)]
pub(super) struct Seat {
    room: Arc<WaitingRoom>,
    tenant: u64,
    number: u64,
    until: Instant,
}

impl WaitingRoom {
    /// Returns a seat, unless the tenant has used up its share of `limit` (I14).
    pub(super) fn enter(self: &Arc<Self>, tenant: u64, limit: Limit) -> Option<Seat> {
        let mut state = self.0.lock();
        if !state.seats.take(tenant, 1, limit) {
            return None;
        }

        state.next_number += 1;
        Some(Seat {
            room: Arc::clone(self),
            tenant,
            number: state.next_number,
            until: Instant::ZERO,
        })
    }

    /// Wakes the requests that sleep until `now` or earlier. Returns whether any seats are taken.
    pub(crate) fn wake_until(&self, now: Instant) -> bool {
        let mut state = self.0.lock();
        let mut due = Vec::new();
        while let Some(first) = state.sleepers.first_entry()
            && first.key().0 <= now
        {
            due.push(first.remove());
        }
        let is_occupied = state.seats.total() > 0;
        drop(state);

        for waker in due {
            waker.wake();
        }
        is_occupied
    }
}

impl Seat {
    /// Starts the next sleep. The previous one must have ended.
    pub(super) fn sleep_until(&mut self, until: Instant) {
        self.until = until;
        let mut state = self.room.0.lock();
        state.sleepers.insert(self.timer(), Waker::noop().clone());
    }

    /// Completes when the sleep has ended.
    pub(super) fn poll(&self, waker: &Waker) -> Poll<()> {
        let mut state = self.room.0.lock();
        let Some(sleeper) = state.sleepers.get_mut(&self.timer()) else {
            return Poll::Ready(());
        };

        sleeper.clone_from(waker);
        Poll::Pending
    }

    const fn timer(&self) -> (Instant, u64) {
        (self.until, self.number)
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut state = self.room.0.lock();
        state.sleepers.remove(&self.timer());
        state.seats.release(self.tenant, 1);
    }
}
