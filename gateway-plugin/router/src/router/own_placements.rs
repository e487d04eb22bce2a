//! [`OwnPlacements`]: the chains that this gateway has placed itself. The rest of a prediction is known through other gateways.
//!
//! A chain is recorded at the points of a geometric grid of depths, with its length. If a prompt leaves a recorded
//! chain between two points, all blocks up to the next point count as known. This understates the gain of the mesh, by
//! at most 1/5 of the prompt. The table has a fixed size, and new entries replace old ones.

use std::sync::atomic::Ordering;

use covey_crdt::hash::BlockHash;
use covey_crdt::table::mix;
use covey_prompt::PromptLength;
use parking_lot::Mutex;

use super::decision::Prediction;
use super::pending::Table;
use super::sources::estimate_error;
use super::view::View;
use crate::fleet::Worker;

/// Entries of the table, 4 bytes each. A chain of 1,250 blocks has 36 points.
const ENTRIES: usize = 1 << 19;
/// The lower bits of an entry: the length of the longest chain through its point. The upper bits are a tag of worker
/// and block.
const LENGTH_MASK: u32 = (1 << 18) - 1;

const _: () = assert!(covey_crdt::limits::CHAIN_BLOCKS_MAX <= LENGTH_MASK);

/// A lossy table of the chains that this gateway has placed. It is empty until the first placement.
#[derive(Debug, Default)]
pub(super) struct OwnPlacements(Mutex<Vec<u32>>);

impl OwnPlacements {
    /// Records a chain at the worker with the ID hash `worker`.
    pub(super) fn record(&self, worker: u64, chain: &[BlockHash]) {
        let mut entries = self.0.lock();
        if entries.is_empty() {
            *entries = vec![0; ENTRIES];
        }
        let length = length(chain);
        for point in 1..=points_up_to(length) {
            let (index, tag) = locate(worker, chain, point);
            let entry = &mut entries[index];
            let is_same = *entry & !LENGTH_MASK == tag;
            *entry = (tag | length).max(if is_same { *entry } else { 0 });
        }
    }

    /// Returns the number of leading blocks of a chain that were recorded at a worker.
    pub(super) fn blocks(&self, worker: u64, chain: &[BlockHash]) -> u32 {
        let (entries, length) = (self.0.lock(), length(chain));
        let (mut low, mut high, mut blocks) = (1, points_up_to(length), 0);
        while low <= high {
            let point = low.midpoint(high);
            let (index, tag) = locate(worker, chain, point);
            let entry = entries.get(index).copied().unwrap_or_default();
            if entry != 0 && entry & !LENGTH_MASK == tag {
                blocks = (entry & LENGTH_MASK).min(depth_of(point + 1) - 1);
                low = point + 1;
            } else {
                high = point - 1;
            }
        }
        blocks.min(length)
    }
}

/// Returns the predicted tokens at a worker that this gateway would not know of from its own placements, its own
/// pending prompts and the KV events that it reads itself.
pub(super) fn through_mesh_tokens(
    placements: &OwnPlacements,
    view: &View,
    pending: &Table,
    chain: &[BlockHash],
    length: PromptLength,
    worker: &Worker,
    cached: &Prediction,
) -> u64 {
    if cached.tokens == 0 || view.gateways() == 1 {
        return 0;
    }
    let mut own_blocks = placements.blocks(worker.id_hash(), chain);
    if cached.pending_tokens > cached.settled_tokens {
        own_blocks = own_blocks.max(pending.own_blocks(worker.no(), chain));
    }
    let (own, stored) = (length.reusable_tokens(own_blocks), cached.stored.tokens);
    // Exact tokens of events can exceed the estimate for the same text.
    let is_same_text = length.is_text()
        && own >= cached.placed_tokens.max(1)
        && stored <= own + estimate_error(own);
    let own = if worker.reads_events.load(Ordering::Relaxed) || is_same_text {
        own.max(stored)
    } else {
        own
    };
    // A correction lowers both parts of the prediction alike.
    cached.claimed_tokens.saturating_sub(own) * cached.tokens / cached.claimed_tokens.max(1)
}

fn length(chain: &[BlockHash]) -> u32 {
    chain.len().min(LENGTH_MASK as usize) as u32
}

/// Returns the index and the tag of the entry for a point of a chain.
fn locate(worker: u64, chain: &[BlockHash], point: u32) -> (usize, u32) {
    let hash = mix(chain[depth_of(point) as usize - 1].0 ^ worker);
    (hash as usize % ENTRIES, (hash >> 32) as u32 & !LENGTH_MASK)
}

/// Returns the depth of a point: 1 to 8, then four for each doubling (10, 12, 14, 16, 20, …).
const fn depth_of(point: u32) -> u32 {
    if point < 8 {
        point
    } else {
        (4 + point % 4) << (point / 4 - 1)
    }
}

/// Returns the number of points that are not deeper than `depth`.
const fn points_up_to(depth: u32) -> u32 {
    if depth < 8 {
        return depth;
    }
    let shift = depth.ilog2() - 2;
    4 * shift + (depth >> shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_continued_chain_is_found_exactly_and_a_branch_is_never_understated() {
        let chain: Vec<_> = (1..=1_000).map(|nth| BlockHash(mix(nth))).collect();
        let own = OwnPlacements::default();
        assert_eq!(own.blocks(7, &chain), 0);
        for blocks in 1..=600 {
            own.record(7, &chain[..blocks]);
            assert_eq!(own.blocks(7, &chain) as usize, blocks);
        }
        assert_eq!(own.blocks(8, &chain), 0, "another worker");
        for shared in 0..600 {
            let branch = [&chain[..shared], &chain[600..]].concat();
            let found = own.blocks(7, &branch) as usize;
            assert!(shared <= found && 4 * found <= 5 * shared, "{shared}");
        }
    }
}
