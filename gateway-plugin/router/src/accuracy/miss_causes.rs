//! Attributes cache misses to their causes, for metrics and `covey explain`. The result never affects routing.
//!
//! Coverage only shows what workers have cached now. To tell an eviction from new content, [`LastHolders`] remembers a
//! sample of the blocks that they once had, from the placements of all gateways. Colliding entries overwrite each
//! other, so content counts as new again after about 20,000 other conversations.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use covey_crdt::change::AppliedPlacement;
use covey_crdt::hash::BlockHash;

use crate::clock::Instant;
use crate::index::IndexSnapshot;
use crate::workers::{Worker, WorkerNo};

/// The size of the [`LastHolders`] table.
const ENTRIES: usize = 1 << 18;
/// A chain has `2^GRID_BITS` samples for each doubling of its length.
const GRID_BITS: u32 = 2;
/// The relative error of a prefix length that comes from estimating tokens.
const ERROR_SHARE: f64 = 0.04;
/// The absolute error of a prefix length that comes from rounding to whole blocks.
const ERROR_TOKENS: f64 = 64.0;

/// What was known about earlier uses of a prompt's prefix when the request was routed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MissEvidence {
    /// The prefix that the selected worker has cached, according to the coverage.
    pub claimed_tokens: u64,
    /// Whether the selected worker's requests in flight, including this one, exceed its cache. They can then evict the
    /// claimed prefix while the request waits in the engine.
    pub is_cache_full: bool,
    /// The longest prefix that another eligible worker has cached.
    pub elsewhere_tokens: u64,
    /// The longest prefix that any worker has or once had.
    pub known_tokens: u64,
    /// Whether the last worker with the known prefix has since stopped, restarted or left.
    pub is_lost: bool,
    /// The time since the known prefix was last used, if no worker has it any more.
    pub unused_for: Duration,
    /// Whether the request is known to start a conversation.
    pub is_first_turn: bool,
}

/// The uncached tokens of a prompt, by the cause of the miss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MissesByCause {
    /// Tokens that no earlier request contained.
    pub new: u64,
    /// Tokens that were evicted from a cache.
    pub evicted: u64,
    /// Tokens that another worker had cached.
    pub elsewhere: u64,
    /// Tokens whose worker has stopped, restarted or left.
    pub lost: u64,
    /// Tokens that the worker should have had, and for which its cache had room.
    pub unexpected: u64,
}

impl MissesByCause {
    /// Splits a prompt's uncached tokens by cause.
    ///
    /// `prompt_tokens` and `cached_tokens` come from the worker's usage report. `estimated_tokens` is the prompt length
    /// that the router assumed, which is needed to convert `evidence` to the worker's tokens.
    #[must_use]
    pub fn attribute(
        evidence: MissEvidence,
        estimated_tokens: u64,
        prompt_tokens: u64,
        cached_tokens: u64,
    ) -> Self {
        let scale = prompt_tokens as f64 / estimated_tokens.max(1) as f64;
        let elsewhere_tokens = evidence.elsewhere_tokens as f64 * scale;
        let known_tokens = evidence.known_tokens as f64 * scale;

        let expected_tokens = if evidence.is_cache_full {
            0.0
        } else {
            evidence.claimed_tokens as f64 * scale
        };

        // These are nested prefixes: cached at this worker, expected there, cached at any worker, and ever seen.
        let cached = cached_tokens.min(prompt_tokens);
        let expected = extend_prefix(cached, expected_tokens).min(prompt_tokens);
        let held = extend_prefix(expected, elsewhere_tokens).min(prompt_tokens);
        let known = extend_prefix(held, known_tokens).min(prompt_tokens);

        let lost = if evidence.is_lost { known - held } else { 0 };
        Self {
            new: prompt_tokens - known,
            evicted: known - held - lost,
            elsewhere: held - expected,
            lost,
            unexpected: expected - cached,
        }
    }
}

/// Returns `estimated_tokens` if that exceeds `tokens` by more than the estimation error, and otherwise `tokens`.
fn extend_prefix(tokens: u64, estimated_tokens: f64) -> u64 {
    if estimated_tokens > tokens as f64 * (1.0 + ERROR_SHARE) + ERROR_TOKENS {
        estimated_tokens as u64
    } else {
        tokens
    }
}

/// A direct-mapped table of the worker that last had each sampled block. Only the mesh thread writes to it.
#[derive(Debug)]
pub(crate) struct LastHolders(Box<[AtomicU64]>);

impl LastHolders {
    pub(crate) fn new() -> Self {
        Self((0..ENTRIES).map(|_| AtomicU64::new(0)).collect())
    }

    /// Records the sampled blocks that a placement adds to its worker, and refreshes the deepest one that the worker
    /// already had.
    pub(crate) fn record(
        &self,
        placement: &AppliedPlacement,
        worker: &Worker,
        index: &IndexSnapshot,
        now: Instant,
    ) {
        let value = process_tag(worker, index) << 32
            | u64::from(worker.no().0 as u16) << 16
            | u64::from(wrapping_seconds(now));

        for depth in grid(placement.blocks(), GRID_BITS) {
            if let Some(hash) = placement.hash(depth) {
                self.slot(hash)
                    .store(tag(hash.0) | value, Ordering::Relaxed);
            }
            if depth <= placement.held_blocks {
                break;
            }
        }
    }

    /// Returns the depth and last holder of the chain's deepest remembered block beyond the first `held_blocks`.
    pub(crate) fn deepest(
        &self,
        chain: &[BlockHash],
        held_blocks: u32,
    ) -> Option<(u32, LastHolder)> {
        let mut depths =
            grid(chain.len() as u32, GRID_BITS).take_while(|depth| *depth > held_blocks);
        depths.find_map(|depth| Some((depth, self.find(chain[depth as usize - 1])?)))
    }

    /// Returns the last holder of the blocks that a placement adds to its worker. Call this before [`Self::record`].
    pub(crate) fn previous(&self, placement: &AppliedPlacement) -> Option<LastHolder> {
        let mut depths = grid(placement.prompt_blocks, GRID_BITS)
            .take_while(|depth| *depth > placement.held_blocks);
        depths.find_map(|depth| self.find(placement.hash(depth)?))
    }

    fn find(&self, hash: BlockHash) -> Option<LastHolder> {
        let entry = self.slot(hash).load(Ordering::Relaxed);
        (tag(entry) == tag(hash.0)).then_some(LastHolder(entry))
    }

    fn slot(&self, hash: BlockHash) -> &AtomicU64 {
        &self.0[hash.0 as usize % ENTRIES]
    }
}

/// One entry of [`LastHolders`]. From the most significant bit, it packs 24 bits of the block hash, 8 bits that
/// identify the engine process, the 16-bit worker number, and a 16-bit time in seconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastHolder(u64);

impl LastHolder {
    pub(crate) fn worker(self) -> WorkerNo {
        WorkerNo(((self.0 >> 16) as u16).into())
    }

    /// Returns whether `worker` is still the process that had the block. Engines restart, and worker numbers are
    /// reused.
    pub(crate) fn is(self, worker: &Worker, index: &IndexSnapshot) -> bool {
        (self.0 >> 32) & 0xff == process_tag(worker, index)
    }

    /// Returns the time since the block was last used. The result wraps around after about 18 hours.
    pub(crate) fn age(self, now: Instant) -> Duration {
        Duration::from_secs(wrapping_seconds(now).wrapping_sub(self.0 as u16).into())
    }
}

/// Returns the depths of a geometric grid up to `blocks`, deepest first, with `2^bits` depths per doubling.
///
/// For example, `grid(21, 1)` yields 16, 12, 8, 6, 4, 3, 2 and 1. Chains of any length share the same grid, so a lookup
/// finds a common prefix with a logarithmic number of probes.
pub(crate) fn grid(blocks: u32, bits: u32) -> impl Iterator<Item = u32> {
    std::iter::successors(round_down_to_grid(blocks, bits), move |depth| {
        round_down_to_grid(depth - 1, bits)
    })
}

/// Keeps only the `bits + 1` most significant bits of `depth`. Returns `None` for depth 0.
fn round_down_to_grid(depth: u32, bits: u32) -> Option<u32> {
    let cleared_bits = depth.checked_ilog2()?.saturating_sub(bits);
    Some(depth >> cleared_bits << cleared_bits)
}

/// Keeps the top 24 bits of a hash or an entry, which tell apart the blocks that share a slot.
const fn tag(bits: u64) -> u64 {
    bits >> 40 << 40
}

/// Returns the 16-bit time that an entry stores.
fn wrapping_seconds(time: Instant) -> u16 {
    (time - Instant::ZERO).as_secs() as u16
}

/// Returns an 8-bit fingerprint of a worker's ID and incarnation.
fn process_tag(worker: &Worker, index: &IndexSnapshot) -> u64 {
    let incarnation = index
        .worker(worker.no())
        .map_or(0, |record| record.incarnation.counter);
    worker.id_hash().wrapping_add(incarnation) & 0xff
}
