//! [`Overlap`]: the result of a lookup.
//!
//! Its size depends on the number of different depths, not on the number of workers.

use std::sync::Arc;

use smallvec::SmallVec;

use super::seats::{Seat, Seats};
use crate::bits::{Bits, elements};
use crate::fleet::WorkerNo;

/// A version of the index. All parts of a result are from the same version (I8).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// Number of replica IDs of the node in this process; 0 before the first.
    pub replica_id: u64,
    /// Number of changes since the start of the replica ID.
    pub changes: u64,
}

/// The seats of the workers of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
enum StepWorkers {
    One(Seat),
    Many(Bits),
}

/// Workers that have the same number of blocks from the start of the prompt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// Number of blocks, at least 1.
    pub depth: u32,
    /// The workers. Each is in one step only.
    workers: StepWorkers,
    /// `None` if each seat is the number of its worker.
    seats: Option<Arc<Seats>>,
}

impl Step {
    pub(super) const fn of(depth: u32, workers: Bits) -> Self {
        Self {
            depth,
            workers: StepWorkers::Many(workers),
            seats: None,
        }
    }

    /// Returns a step of the workers in one word of a bitset. A single one needs no bitset, which saves an allocation
    /// in large fleets.
    pub(super) fn of_word(depth: u32, word: usize, bits: u64) -> Self {
        if bits.is_power_of_two() {
            return Self {
                depth,
                workers: StepWorkers::One(Seat(word as u32 * 64 + bits.trailing_zeros())),
                seats: None,
            };
        }
        let mut workers = Bits::default();
        workers.insert_word(word, bits);
        Self::of(depth, workers)
    }

    pub(super) fn insert_word(&mut self, word: usize, bits: u64) {
        match &mut self.workers {
            StepWorkers::One(one) => {
                let mut many = Bits::from_iter([one.0]);
                many.insert_word(word, bits);
                self.workers = StepWorkers::Many(many);
            }
            StepWorkers::Many(many) => many.insert_word(word, bits),
        }
    }

    /// Removes workers. Returns `false` if none is left. The step must then be dropped.
    pub(super) fn subtract(&mut self, workers: &Bits) -> bool {
        match &mut self.workers {
            StepWorkers::One(one) => !workers.contains(one.0),
            StepWorkers::Many(many) => {
                many.subtract(workers);
                !many.is_empty()
            }
        }
    }

    /// Makes the step return the workers in these seats. It must not change afterwards.
    pub(super) fn resolve(&mut self, seats: &Arc<Seats>) {
        match &mut self.workers {
            StepWorkers::One(one) => *one = Seat(seats.worker(*one).0),
            StepWorkers::Many(_) => self.seats = Some(Arc::clone(seats)),
        }
    }

    /// Returns the seats as words of a bitset, with their positions.
    #[inline]
    pub(super) fn words(&self) -> impl Iterator<Item = (usize, u64)> + '_ {
        let (one, many) = match &self.workers {
            StepWorkers::One(one) => (Some((one.0 as usize / 64, 1 << (one.0 % 64))), &[][..]),
            StepWorkers::Many(many) => (None, many.words()),
        };
        one.into_iter().chain(many.iter().copied().enumerate())
    }

    /// Returns whether the step contains the worker.
    #[must_use]
    pub fn contains(&self, worker: WorkerNo) -> bool {
        match (&self.workers, &self.seats) {
            (StepWorkers::One(one), _) => one.0 == worker.0,
            (StepWorkers::Many(many), None) => many.contains(worker.0),
            (StepWorkers::Many(many), Some(seats)) => {
                seats.of(worker).is_some_and(|seat| many.contains(seat.0))
            }
        }
    }

    /// Returns the number of workers.
    #[must_use]
    pub fn len(&self) -> u32 {
        match &self.workers {
            StepWorkers::One(_) => 1,
            StepWorkers::Many(many) => many.len(),
        }
    }

    /// Returns `false`, because each step has a worker.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the workers. Their order is ascending in fleets of up to 256 workers.
    pub fn iter(&self) -> impl Iterator<Item = WorkerNo> + '_ {
        self.words()
            .flat_map(|(word, bits)| elements(word, bits))
            .map(|seat| self.worker_in(seat))
    }

    /// Returns the worker at a position of [`Self::iter`]. It skips 64 seats at a time.
    pub(crate) fn nth(&self, nth: u32) -> Option<WorkerNo> {
        let seat = match &self.workers {
            StepWorkers::One(one) => (nth == 0).then_some(one.0),
            StepWorkers::Many(many) => many.nth(nth),
        };
        seat.map(|seat| self.worker_in(seat))
    }

    fn worker_in(&self, seat: u32) -> WorkerNo {
        let seats = self.seats.as_deref();
        seats.map_or(WorkerNo(seat), |seats| seats.worker(Seat(seat)))
    }
}

/// Most results have two steps, which need no allocation: the holders of the conversation, and those of its system
/// prompt.
pub(super) type Steps = SmallVec<[Step; 2]>;

/// The workers that have a prefix of a prompt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overlap {
    pub(super) version: Version,
    pub(super) steps: Steps,
    pub(super) is_partly_hidden: bool,
}

impl Overlap {
    /// Creates a result from depths and workers, deepest first.
    #[cfg(test)]
    pub(crate) fn of(steps: &[(u32, &[u32])]) -> Self {
        let step =
            |(depth, workers): &(u32, &[u32])| Step::of(*depth, workers.iter().copied().collect());
        Self {
            steps: steps.iter().map(step).collect(),
            ..Self::default()
        }
    }

    /// Adds a worker, unless it is in a step already. Call it with the largest depths first.
    pub(crate) fn push(&mut self, depth: u32, worker: WorkerNo) {
        if self.depth_of(worker) > 0 {
            return;
        }
        let (word, bit) = (worker.0 as usize / 64, 1 << (worker.0 % 64));
        match self.steps.last_mut().filter(|last| last.depth == depth) {
            Some(last) => last.insert_word(word, bit),
            None => self.steps.push(Step::of_word(depth, word, bit)),
        }
    }

    /// Adds a worker that is in no step, unless `depth` is 0.
    pub(super) fn insert(&mut self, depth: u32, worker: WorkerNo) {
        let (word, bit) = (worker.0 as usize / 64, 1 << (worker.0 % 64));
        let nth = self.steps.partition_point(|step| step.depth > depth);
        match self.steps.get_mut(nth) {
            Some(step) if step.depth == depth && step.seats.is_none() => {
                step.insert_word(word, bit)
            }
            Some(_) | None if depth > 0 => self.steps.insert(nth, Step::of_word(depth, word, bit)),
            Some(_) | None => {}
        }
    }

    /// Returns the version of the index.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// Returns the steps, deepest first.
    #[must_use]
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    /// Appends each worker with its number of blocks, deepest first.
    pub fn list(&self, pairs: &mut Vec<(WorkerNo, u32)>) {
        for step in &self.steps {
            if step.seats.is_some() {
                pairs.extend(step.iter().map(|worker| (worker, step.depth)));
                continue;
            }
            for (word, mut bits) in step.words() {
                // Most workers have the system prompt. Consecutive numbers are written as a range, which the compiler
                // vectorizes.
                while bits != 0 {
                    let first = word as u32 * 64 + bits.trailing_zeros();
                    let count = (bits >> bits.trailing_zeros()).trailing_ones();
                    pairs.extend((first..first + count).map(|no| (WorkerNo(no), step.depth)));
                    bits &= u64::MAX.unbounded_shl(bits.trailing_zeros() + count);
                }
            }
        }
    }

    /// Returns whether workers that are removed or have no record also have blocks.
    #[must_use]
    pub const fn is_partly_hidden(&self) -> bool {
        self.is_partly_hidden
    }

    /// Returns the number of blocks that the worker has.
    #[must_use]
    pub fn depth_of(&self, worker: WorkerNo) -> u32 {
        self.steps
            .iter()
            .find(|step| step.contains(worker))
            .map_or(0, |step| step.depth)
    }
}
