//! The workload: 240 workers with 850,875 pairs of worker and block.
//!
//! All workers have a shared prefix of 2,000 tokens. 1,000 short prompts have one holder each, and 488 long ones of
//! 20,000 tokens have one or two.

use covey_crdt::table::mix;

use crate::prompt::{Prompt, SHARED};
use crate::subject::{Rival, Subject};

/// Number of workers.
pub const WORKERS: usize = 240;
/// Blocks in one event.
pub(crate) const EVENT: usize = 64;
/// Blocks of a long prompt.
pub(crate) const LONG: usize = 1_250;
pub(crate) const PAIRS: usize = WORKERS * SHARED + 3 * SHORTS + (LONGS + DOUBLES) * (LONG - SHARED);
const SHORTS: usize = 1_000;
const LONGS: usize = 488;
/// Long prompts with a second holder.
const DOUBLES: usize = 239;

const _: () = assert!(PAIRS == 850_875);

/// Returns `count` prompts of `len` blocks. Prompts of different series have only the shared prefix in common.
pub(crate) fn prompts(series: usize, count: usize, len: usize) -> Vec<Prompt> {
    (0..count)
        .map(|nth| Prompt::new(series << 24 | nth, len))
        .collect()
}

/// The prompts of the workload.
pub(crate) struct Workload {
    pub(crate) shared: Prompt,
    pub(crate) short: Vec<Prompt>,
    pub(crate) long: Vec<Prompt>,
}

impl Workload {
    pub(crate) fn new() -> Self {
        Self {
            shared: Prompt::new(0, SHARED),
            short: prompts(1, SHORTS, SHARED + 3),
            long: prompts(2, LONGS, LONG),
        }
    }

    /// Returns the prompts with each of their holders.
    pub(crate) fn held(&self) -> Vec<(usize, &Prompt)> {
        let mut random = Random(1);
        let mut held: Vec<_> = self
            .long
            .iter()
            .chain(&self.short)
            .map(|prompt| (random.below(WORKERS), prompt))
            .collect();
        held.extend_from_within(..DOUBLES);
        held[..DOUBLES]
            .iter_mut()
            .for_each(|(worker, _)| *worker = (*worker + 1) % WORKERS);
        held
    }

    /// Returns a new index of a rival that has the workload.
    pub(crate) fn in_rival(&self, rival: Rival) -> Box<dyn Subject> {
        let mut subject = (rival.new)();
        self.store(&mut *subject, EVENT);
        subject
    }

    /// Stores the shared prefix, then all prompts in pieces of `size` blocks, in random order.
    pub(crate) fn store(&self, subject: &mut dyn Subject, size: usize) {
        for worker in 0..WORKERS {
            for from in (0..SHARED).step_by(size) {
                subject.store(worker, &self.shared, from..SHARED.min(from + size));
            }
        }
        store(subject, self.held(), size);
    }
}

/// Stores prompts after the shared prefix in pieces of `size` blocks, in random order.
pub(crate) fn store<'a>(
    subject: &mut dyn Subject,
    held: impl IntoIterator<Item = (usize, &'a Prompt)>,
    size: usize,
) {
    let (mut random, mut due) = (
        Random(2),
        held.into_iter()
            .map(|(worker, prompt)| (worker, prompt, SHARED))
            .collect::<Vec<_>>(),
    );
    while !due.is_empty() {
        let (worker, prompt, from) = due.swap_remove(random.below(due.len()));
        subject.store(worker, prompt, from..prompt.blocks.len().min(from + size));
        if from + size < prompt.blocks.len() {
            due.push((worker, prompt, from + size));
        }
    }
}

/// Reproducible random numbers.
#[derive(Debug)]
pub struct Random(pub u64);

impl Random {
    /// Returns a number below `end`.
    pub const fn below(&mut self, end: usize) -> usize {
        self.0 += 1 << 32;
        (mix(mix(self.0)) % end as u64) as usize
    }
}
