//! [`Seats`]: small numbers for the workers of one keyspace.
//!
//! The bitsets of the index contain seats, so the cost of a lookup depends on the workers of its keyspace and not on
//! the fleet.

use covey_crdt::table::Table;

use crate::bits::Bits;
use crate::fleet::WorkerNo;

/// Number of a worker within a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seat(pub(super) u32);

/// The seats of one keyspace. In fleets of up to [`Bits::INLINE`] workers, each seat is the number of its worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Seats {
    by_worker: Table<WorkerNo, Seat>,
    by_seat: Vec<Option<WorkerNo>>,
    /// Number of workers whose seat is not their number.
    moved: usize,
}

impl Seats {
    /// Returns the seat of a worker.
    pub(super) fn of(&self, worker: WorkerNo) -> Option<Seat> {
        self.by_worker.get(&worker).copied()
    }

    /// Returns the worker in a seat that is taken.
    #[inline]
    pub(super) fn worker(&self, seat: Seat) -> WorkerNo {
        self.by_seat[seat.0 as usize].expect("a seat with coverage is taken")
    }

    /// Returns whether any seat differs from the number of its worker.
    pub(super) const fn has_moved(&self) -> bool {
        self.moved > 0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_worker.is_empty()
    }

    /// Returns the seat of a worker. A new worker gets its own number if that is small and free, or else the lowest
    /// free seat.
    pub(super) fn take(&mut self, worker: WorkerNo) -> Seat {
        if let Some(seat) = self.of(worker) {
            return seat;
        }
        let is_free = |seat: &u32| self.by_seat.get(*seat as usize).is_none_or(Option::is_none);
        let own = (worker.0 < Bits::INLINE).then_some(worker.0);
        let mut candidates = own.into_iter().chain(0..=u32::MAX);
        let seat = Seat(candidates.find(is_free).expect("workers are bounded"));
        let at = seat.0 as usize;
        if at >= self.by_seat.len() {
            self.by_seat.resize(at + 1, None);
        }
        self.by_seat[at] = Some(worker);
        self.by_worker.insert(worker, seat);
        self.moved += usize::from(seat.0 != worker.0);
        seat
    }

    /// Frees the seat of a worker.
    pub(super) fn free(&mut self, worker: WorkerNo) {
        if let Some(seat) = self.by_worker.remove(&worker) {
            self.by_seat[seat.0 as usize] = None;
            self.moved -= usize::from(seat.0 != worker.0);
        }
    }
}
