//! The cache contents that the benchmarks start from, with 850,875 (worker, block) pairs on 240 workers.
//!
//! Every worker caches a shared prefix of 2,000 tokens. On top of that, 1,000 short prompts are cached on one worker
//! each, and 488 long prompts of 20,000 tokens are cached on one or two workers.

use covey_crdt::table::mix;

use crate::prompt::{Prompt, SHARED_BLOCKS};
use crate::subject::{Baseline, Subject};

/// Number of workers.
pub const WORKERS: usize = 240;
/// Blocks per KV event.
pub(crate) const EVENT_BLOCKS: usize = 64;
/// Length of a long prompt, including the shared prefix.
pub(crate) const LONG_BLOCKS: usize = 1_250;
/// Length of a short prompt, excluding the shared prefix.
const SHORT_SUFFIX_BLOCKS: usize = 3;
const SHORT_PROMPTS: usize = 1_000;
const LONG_PROMPTS: usize = 488;
/// How many long prompts are also cached on a second worker.
const DUPLICATED_PROMPTS: usize = 239;

/// Total number of (worker, block) pairs.
pub(crate) const PAIRS: usize = WORKERS * SHARED_BLOCKS
    + SHORT_PROMPTS * SHORT_SUFFIX_BLOCKS
    + (LONG_PROMPTS + DUPLICATED_PROMPTS) * (LONG_BLOCKS - SHARED_BLOCKS);
const _: () = assert!(PAIRS == 850_875);

/// Returns the first `count` prompts of a numbered series, each `blocks` long. Different prompts only have the shared
/// prefix in common. The workload itself uses series 1 and 2.
pub(crate) fn prompts(series: usize, count: usize, blocks: usize) -> Vec<Prompt> {
    (0..count)
        .map(|index| Prompt::new(prompt_seed(series, index), blocks))
        .collect()
}

/// Returns the content seed for prompt `index` of a series.
pub(crate) const fn prompt_seed(series: usize, index: usize) -> usize {
    series << 24 | index
}

/// The workload's prompts.
pub(crate) struct Workload {
    pub(crate) shared: Prompt,
    pub(crate) short: Vec<Prompt>,
    pub(crate) long: Vec<Prompt>,
}

impl Workload {
    pub(crate) fn new() -> Self {
        Self {
            shared: Prompt::new(0, SHARED_BLOCKS),
            short: prompts(1, SHORT_PROMPTS, SHARED_BLOCKS + SHORT_SUFFIX_BLOCKS),
            long: prompts(2, LONG_PROMPTS, LONG_BLOCKS),
        }
    }

    /// Returns which worker caches which prompt, starting with the long prompts. The result is always the same.
    pub(crate) fn assignments(&self) -> Vec<(usize, &Prompt)> {
        let mut random = Random(1);
        let prompts = self.long.iter().chain(&self.short);
        let mut assignments: Vec<_> = prompts
            .map(|prompt| (random.below(WORKERS), prompt))
            .collect();

        // Duplicate some long prompts, and move one copy of each to the next worker.
        assignments.extend_from_within(..DUPLICATED_PROMPTS);
        for (worker, _) in &mut assignments[..DUPLICATED_PROMPTS] {
            *worker = (*worker + 1) % WORKERS;
        }
        assignments
    }

    /// Creates a baseline index that contains the workload.
    pub(crate) fn load_baseline(&self, baseline: Baseline) -> Box<dyn Subject> {
        let mut subject = (baseline.new)();
        self.store(&mut *subject, EVENT_BLOCKS);
        subject
    }

    /// Stores the shared prefix on every worker, and then all prompts, in writes of at most `chunk_blocks` blocks.
    pub(crate) fn store(&self, subject: &mut dyn Subject, chunk_blocks: usize) {
        for worker in 0..WORKERS {
            for start in (0..SHARED_BLOCKS).step_by(chunk_blocks) {
                let end = SHARED_BLOCKS.min(start + chunk_blocks);
                subject.store(worker, &self.shared, start..end);
            }
        }

        store_interleaved(subject, self.assignments(), chunk_blocks);
    }
}

/// A prompt whose blocks from `next_block` onwards still have to be stored.
struct Unfinished<'a> {
    worker: usize,
    prompt: &'a Prompt,
    next_block: usize,
}

/// Stores each prompt on its assigned worker, which must already have the shared prefix. Chunks of different prompts
/// are interleaved at random, like concurrent prefills.
pub(crate) fn store_interleaved<'a>(
    subject: &mut dyn Subject,
    assignments: impl IntoIterator<Item = (usize, &'a Prompt)>,
    chunk_blocks: usize,
) {
    let mut random = Random(2);
    let mut unfinished: Vec<_> = assignments
        .into_iter()
        .map(|(worker, prompt)| Unfinished {
            worker,
            prompt,
            next_block: SHARED_BLOCKS,
        })
        .collect();

    while !unfinished.is_empty() {
        let mut entry = unfinished.swap_remove(random.below(unfinished.len()));
        let prompt_blocks = entry.prompt.blocks.len();
        let end = prompt_blocks.min(entry.next_block + chunk_blocks);
        subject.store(entry.worker, entry.prompt, entry.next_block..end);

        if end < prompt_blocks {
            entry.next_block = end;
            unfinished.push(entry);
        }
    }
}

/// A small deterministic random number generator, created from a seed.
#[derive(Debug)]
pub struct Random(pub u64);

impl Random {
    /// Returns a number in `0..end`.
    pub const fn below(&mut self, end: usize) -> usize {
        self.0 += 1 << 32;
        (mix(mix(self.0)) % end as u64) as usize
    }
}
