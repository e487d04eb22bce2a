//! Why the tokens of a prompt are computed. Nothing here affects a decision.
//!
//! Coverage shows what workers have now. [`LastHolders`] remembers a sample of the blocks that they had, from the
//! placements of all gateways. Its entries overwrite each other, so content counts as new again after some 20,000 other
//! conversations.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use covey_crdt::change::Touched;
use covey_crdt::hash::BlockHash;

use crate::index::IndexSnapshot;
use crate::workers::{Worker, WorkerNo};

const ENTRIES: usize = 1 << 18;
/// A chain has `2^GRID_BITS` samples for each doubling of its length.
const GRID_BITS: u32 = 2;
/// Difference between two lengths that results from estimating tokens and from whole blocks: a share, and tokens.
const ERROR_SHARE: f64 = 0.04;
const ERROR_TOKENS: f64 = 64.0;

/// Where the start of a prompt was computed before, at the time of a decision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MissEvidence {
    /// The most tokens that another eligible worker has.
    pub elsewhere_tokens: u64,
    /// The most tokens that any worker has, or had.
    pub known_tokens: u64,
    /// Whether the last worker that had them has stopped, restarted or left since.
    pub is_lost: bool,
    /// Time since their last use, if no worker has them.
    pub unused_for: Duration,
    /// Whether it is known to start a conversation.
    pub is_first_turn: bool,
}

/// The computed tokens of a prompt by their cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MissesByCause {
    /// No earlier request had them.
    pub new: u64,
    /// A cache has dropped them.
    pub evicted: u64,
    /// Another worker had them.
    pub elsewhere: u64,
    /// Their worker has stopped, restarted or left.
    pub lost: u64,
}

impl MissesByCause {
    /// Explains the numbers that a worker has reported for a prompt, whose length the decision had estimated.
    #[must_use]
    pub fn attribute(
        origin: MissEvidence,
        estimated_tokens: u64,
        prompt_tokens: u64,
        cached_tokens: u64,
    ) -> Self {
        let scale = prompt_tokens as f64 / estimated_tokens.max(1) as f64;
        let beyond = |before: u64, estimate: u64| match estimate as f64 * scale {
            tokens if tokens > before as f64 * (1.0 + ERROR_SHARE) + ERROR_TOKENS => {
                prompt_tokens.min(tokens as u64)
            }
            _ => before,
        };
        let cached = cached_tokens.min(prompt_tokens);
        let held = beyond(cached, origin.elsewhere_tokens);
        let known = beyond(held, origin.known_tokens);
        let lost = if origin.is_lost { known - held } else { 0 };
        Self {
            new: prompt_tokens - known,
            evicted: known - held - lost,
            elsewhere: held - cached,
            lost,
        }
    }
}

/// The last worker of each sampled block. Only the mesh thread writes it.
#[derive(Debug)]
pub(crate) struct LastHolders(Box<[AtomicU64]>);

impl LastHolders {
    pub(crate) fn new() -> Self {
        Self((0..ENTRIES).map(|_| AtomicU64::new(0)).collect())
    }

    /// Records the samples that a placement adds to its worker, and renews the one before them.
    pub(crate) fn record(
        &self,
        touched: &Touched,
        worker: &Worker,
        reading: &IndexSnapshot,
        now_us: u64,
    ) {
        let value = process(worker, reading) << 32
            | u64::from(worker.no().0 as u16) << 16
            | u64::from(seconds(now_us));
        for depth in grid(touched.blocks(), GRID_BITS) {
            if let Some(hash) = touched.hash(depth) {
                self.slot(hash)
                    .store(tag(hash.0) | value, Ordering::Relaxed);
            }
            if depth <= touched.held_blocks {
                break;
            }
        }
    }

    /// Returns the deepest known sample of a chain beyond `held_blocks`, with its depth.
    pub(crate) fn deepest(
        &self,
        chain: &[BlockHash],
        held_blocks: u32,
    ) -> Option<(u32, LastHolder)> {
        let mut depths =
            grid(chain.len() as u32, GRID_BITS).take_while(|depth| *depth > held_blocks);
        depths.find_map(|depth| {
            let hash = chain[depth as usize - 1];
            let entry = self.slot(hash).load(Ordering::Relaxed);
            (tag(entry) == tag(hash.0)).then_some((depth, LastHolder(entry)))
        })
    }

    fn slot(&self, hash: BlockHash) -> &AtomicU64 {
        &self.0[hash.0 as usize % ENTRIES]
    }
}

/// From the top: 24 bits of the block's hash, 8 bits of the worker's process, its number, and 16 bits of time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastHolder(u64);

impl LastHolder {
    pub(crate) fn worker(self) -> WorkerNo {
        WorkerNo(((self.0 >> 16) as u16).into())
    }

    /// Returns whether the worker with its number is still the same process.
    pub(crate) fn is(self, worker: &Worker, reading: &IndexSnapshot) -> bool {
        self.0 >> 32 & 0xff == process(worker, reading)
    }

    pub(crate) fn age(self, now_us: u64) -> Duration {
        Duration::from_secs(seconds(now_us).wrapping_sub(self.0 as u16).into())
    }
}

/// Returns `2^bits` depths for each doubling up to `blocks`, deepest first. Only their highest bits are set.
pub(crate) fn grid(blocks: u32, bits: u32) -> impl Iterator<Item = u32> {
    let floor = move |depth: u32| {
        let unset = depth.checked_ilog2()?.saturating_sub(bits);
        Some(depth >> unset << unset)
    };
    std::iter::successors(floor(blocks), move |depth| floor(depth - 1))
}

const fn tag(bits: u64) -> u64 {
    bits >> 40 << 40
}

const fn seconds(us: u64) -> u16 {
    (us / 1_000_000) as u16
}

fn process(worker: &Worker, reading: &IndexSnapshot) -> u64 {
    let incarnation = reading
        .worker(worker.no())
        .map_or(0, |it| it.incarnation.counter);
    worker.id_hash().wrapping_add(incarnation) & 0xff
}
