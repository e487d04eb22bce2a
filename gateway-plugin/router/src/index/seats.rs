//! [`Seats`] assigns compact numbers, called *seats*, to the workers of one keyspace.
//!
//! The index's bitsets hold seats instead of fleet-wide worker numbers. The cost of a lookup therefore depends on how
//! many workers serve the model, and not on the fleet size.

use covey_crdt::table::Table;

use crate::bits::Bits;
use crate::fleet::WorkerNo;

/// A worker's number within one keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seat(pub(super) u32);

/// A two-way map between workers and seats. In fleets of up to [`Bits::INLINE`] workers, it is the identity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Seats {
    by_worker: Table<WorkerNo, Seat>,
    by_seat: Vec<Option<WorkerNo>>,
    /// The number of workers whose seat differs from their worker number.
    moved: usize,
}

impl Seats {
    /// Returns a worker's seat.
    pub(super) fn get(&self, worker: WorkerNo) -> Option<Seat> {
        self.by_worker.get(&worker).copied()
    }

    /// Returns the worker in `seat`, which must be occupied.
    #[inline]
    pub(super) fn worker(&self, seat: Seat) -> WorkerNo {
        self.by_seat[seat.0 as usize].expect("a seat with coverage should have a worker")
    }

    /// Returns whether any seat differs from its worker's number.
    pub(super) const fn needs_translation(&self) -> bool {
        self.moved > 0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_worker.is_empty()
    }

    /// Returns a worker's seat, assigning one if necessary. The worker's number is preferred if it is small and free,
    /// because it needs no translation. Otherwise, the lowest free seat is used.
    pub(super) fn assign(&mut self, worker: WorkerNo) -> Seat {
        if let Some(seat) = self.get(worker) {
            return seat;
        }

        let is_free = |seat: &u32| self.by_seat.get(*seat as usize).is_none_or(Option::is_none);
        let preferred = (worker.0 < Bits::INLINE).then_some(worker.0);
        let mut candidates = preferred.into_iter().chain(0..=u32::MAX);
        let seat = Seat(
            candidates
                .find(is_free)
                .expect("the worker limit should leave a free seat"),
        );

        let index = seat.0 as usize;
        if index >= self.by_seat.len() {
            self.by_seat.resize(index + 1, None);
        }
        self.by_seat[index] = Some(worker);
        self.by_worker.insert(worker, seat);
        self.moved += usize::from(seat.0 != worker.0);
        seat
    }

    /// Frees a worker's seat.
    pub(super) fn free(&mut self, worker: WorkerNo) {
        if let Some(seat) = self.by_worker.remove(&worker) {
            self.by_seat[seat.0 as usize] = None;
            self.moved -= usize::from(seat.0 != worker.0);
        }
    }
}
