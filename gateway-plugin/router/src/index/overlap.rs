//! [`Overlap`] is the result of a prefix lookup: how much of a prompt each worker has cached.
//!
//! A worker's *depth* is the number of leading prompt blocks that it has. Workers with the same depth form a [`Step`],
//! so the result grows with the number of distinct depths rather than with the fleet. A step stores its workers as a
//! bitset of *local IDs*, which are compact worker numbers that [`LocalIds`] translates back.

use std::sync::Arc;

use smallvec::SmallVec;

use super::local_ids::{LocalId, LocalIds};
use crate::bits::{Bits, elements, word_and_bit};
use crate::workers::WorkerNo;

/// Identifies an index snapshot. A lookup reads a single snapshot, so its result is consistent (I8).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// How many index writers this process has created. Each new writer starts with an empty index.
    pub replica_id: u64,
    /// The number of changes that the current writer has applied.
    pub changes: u64,
}

/// The local IDs in a step.
#[derive(Clone, Debug, PartialEq, Eq)]
enum StepWorkers {
    One(LocalId),
    Many(Bits),
}

/// A group of workers that have the same prefix of the prompt cached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The prefix length in blocks, at least 1.
    pub depth: u32,
    /// Each worker appears in only one step of a result.
    workers: StepWorkers,
    /// Translates local IDs to worker numbers, or `None` if the two are identical.
    local_ids: Option<Arc<LocalIds>>,
}

impl Step {
    pub(super) const fn new(depth: u32, workers: Bits) -> Self {
        Self {
            depth,
            workers: StepWorkers::Many(workers),
            local_ids: None,
        }
    }

    /// Creates a step from `bits`, the bitset word at index `word`. A single worker is stored without a bitset, which
    /// saves an allocation in large fleets.
    pub(super) fn from_word(depth: u32, word: usize, bits: u64) -> Self {
        if bits.is_power_of_two() {
            return Self {
                depth,
                workers: StepWorkers::One(LocalId(word as u32 * 64 + bits.trailing_zeros())),
                local_ids: None,
            };
        }

        let mut workers = Bits::default();
        workers.insert_word(word, bits);
        Self::new(depth, workers)
    }

    /// Adds the local IDs in `bits`, the bitset word at index `word`.
    pub(super) fn insert_word(&mut self, word: usize, bits: u64) {
        match &mut self.workers {
            StepWorkers::One(local_id) => {
                let mut bitset = Bits::from_iter([local_id.0]);
                bitset.insert_word(word, bits);
                self.workers = StepWorkers::Many(bitset);
            }
            StepWorkers::Many(bitset) => bitset.insert_word(word, bits),
        }
    }

    /// Removes `workers`. Returns `false` if none are left, in which case the caller must drop the step.
    pub(super) fn subtract(&mut self, workers: &Bits) -> bool {
        match &mut self.workers {
            StepWorkers::One(local_id) => !workers.contains(local_id.0),
            StepWorkers::Many(bitset) => {
                bitset.subtract(workers);
                !bitset.is_empty()
            }
        }
    }

    /// Makes the step translate its local IDs to worker numbers. The step must not be modified afterwards.
    pub(super) fn resolve(&mut self, local_ids: &Arc<LocalIds>) {
        match &mut self.workers {
            StepWorkers::One(local_id) => *local_id = LocalId(local_ids.worker(*local_id).0),
            StepWorkers::Many(_) => self.local_ids = Some(Arc::clone(local_ids)),
        }
    }

    /// Returns the local IDs as pairs of a word index and a bitset word.
    #[inline]
    pub(super) fn words(&self) -> impl Iterator<Item = (usize, u64)> + '_ {
        let (local_id, bitset) = match &self.workers {
            StepWorkers::One(local_id) => (Some(word_and_bit(local_id.0)), &[][..]),
            StepWorkers::Many(bitset) => (None, bitset.words()),
        };
        local_id
            .into_iter()
            .chain(bitset.iter().copied().enumerate())
    }

    /// Returns whether the step contains the worker.
    #[must_use]
    #[inline]
    pub fn contains(&self, worker: WorkerNo) -> bool {
        match (&self.workers, &self.local_ids) {
            (StepWorkers::One(local_id), _) => local_id.0 == worker.0,
            (StepWorkers::Many(bitset), None) => bitset.contains(worker.0),
            (StepWorkers::Many(bitset), Some(local_ids)) => local_ids
                .get(worker)
                .is_some_and(|local_id| bitset.contains(local_id.0)),
        }
    }

    /// Returns the number of workers.
    #[must_use]
    pub fn len(&self) -> u32 {
        match &self.workers {
            StepWorkers::One(_) => 1,
            StepWorkers::Many(bitset) => bitset.len(),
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
            .map(|local_id| self.worker_for(local_id))
    }

    /// Returns the `n`th worker of [`Self::iter`], skipping 64 local IDs at a time.
    pub(crate) fn nth(&self, n: u32) -> Option<WorkerNo> {
        let local_id = match &self.workers {
            StepWorkers::One(local_id) => (n == 0).then_some(local_id.0),
            StepWorkers::Many(bitset) => bitset.nth(n),
        };
        local_id.map(|local_id| self.worker_for(local_id))
    }

    fn worker_for(&self, local_id: u32) -> WorkerNo {
        let local_ids = self.local_ids.as_deref();
        local_ids.map_or(WorkerNo(local_id), |local_ids| {
            local_ids.worker(LocalId(local_id))
        })
    }
}

/// Two steps are stored inline, which covers the usual result: the workers that have the conversation, and those that
/// have only its system prompt.
pub(super) type Steps = SmallVec<[Step; 2]>;

/// The workers that have a prefix of a prompt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overlap {
    pub(super) version: Version,
    pub(super) steps: Steps,
    pub(super) is_partly_hidden: bool,
}

impl Overlap {
    /// Creates a result from pairs of a depth and its workers, deepest first.
    #[cfg(test)]
    pub(crate) fn from_steps(steps: &[(u32, &[u32])]) -> Self {
        let step =
            |(depth, workers): &(u32, &[u32])| Step::new(*depth, workers.iter().copied().collect());
        Self {
            steps: steps.iter().map(step).collect(),
            ..Self::default()
        }
    }

    /// Adds a worker, unless it is already present. Calls must be in order of decreasing depth.
    pub(crate) fn push(&mut self, depth: u32, worker: WorkerNo) {
        if self.depth_of(worker) > 0 {
            return;
        }

        let (word, bit) = word_and_bit(worker.0);
        match self.steps.last_mut().filter(|last| last.depth == depth) {
            Some(last) => last.insert_word(word, bit),
            None => self.steps.push(Step::from_word(depth, word, bit)),
        }
    }

    /// Adds a worker that is not present yet, keeping the steps sorted. Does nothing if `depth` is 0.
    pub(super) fn insert(&mut self, depth: u32, worker: WorkerNo) {
        let (word, bit) = word_and_bit(worker.0);
        let index = self.steps.partition_point(|step| step.depth > depth);

        match self.steps.get_mut(index) {
            Some(step) if step.depth == depth && step.local_ids.is_none() => {
                step.insert_word(word, bit)
            }
            Some(_) | None if depth > 0 => {
                self.steps.insert(index, Step::from_word(depth, word, bit))
            }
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

    /// Appends each worker and its depth to `pairs`, deepest first.
    pub fn list(&self, pairs: &mut Vec<(WorkerNo, u32)>) {
        for step in &self.steps {
            if step.local_ids.is_some() {
                pairs.extend(step.iter().map(|worker| (worker, step.depth)));
                continue;
            }

            for (word, mut bits) in step.words() {
                // Long runs of set bits are common, because most workers have the system prompt. Emitting each run as a
                // range lets the compiler vectorize the writes.
                while bits != 0 {
                    let first = word as u32 * 64 + bits.trailing_zeros();
                    let count = (bits >> bits.trailing_zeros()).trailing_ones();
                    pairs.extend(
                        (first..first + count).map(|number| (WorkerNo(number), step.depth)),
                    );
                    bits &= u64::MAX.unbounded_shl(bits.trailing_zeros() + count);
                }
            }
        }
    }

    /// Returns whether matching workers were left out because they are removed or have no replicated record.
    #[must_use]
    pub const fn is_partly_hidden(&self) -> bool {
        self.is_partly_hidden
    }

    /// Returns how many leading blocks of the prompt `worker` has.
    #[must_use]
    pub fn depth_of(&self, worker: WorkerNo) -> u32 {
        self.steps
            .iter()
            .find(|step| step.contains(worker))
            .map_or(0, |step| step.depth)
    }
}
