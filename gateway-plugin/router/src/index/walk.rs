//! Walks the prefix tree to find the longest cached prefix of a prompt at every worker.
//!
//! The tree consists of *runs*, which are unbranched sequences of blocks. A run's *prefix groups* say how many of its
//! blocks each worker has. The walk starts with all workers as candidates, and drops each one at its first missing
//! block. Workers that drop out at the same depth form a [`Step`]. Candidates are kept in a bitset, so they are
//! processed 64 at a time.

use covey_crdt::hash::BlockHash;

use super::overlap::{Step, Steps};
use super::runs::{Run, Runs, SpaceId};
use crate::bits::Bits;

/// Appends to `steps` how many leading blocks of `chain` each of `workers` has, shortest prefix first. Workers without
/// any block are omitted.
///
/// `first` is the run that matches the start of `chain`. Only prefix groups that belong to `space` are considered.
pub(super) fn walk(
    runs: &Runs,
    first: &Run,
    space: SpaceId,
    workers: &Bits,
    chain: &[BlockHash],
    steps: &mut Steps,
) {
    // The workers that have all blocks up to `depth`.
    let mut candidates = workers.clone();
    let mut depth = 0;
    let mut next_run = Some(first);

    while let Some(run) = next_run {
        let matched_blocks = run.common_prefix_len(&chain[depth as usize..]) as u32;
        let mut survivors = candidates.empty_like();
        let first_new_step = steps.len();

        // A candidate with blocks in this run either has all matching blocks and survives, or drops out partway.
        let candidate_words = candidates.words_mut();
        let survivor_words = survivors.words_mut();
        for group in run
            .prefix_groups
            .iter()
            .filter(|group| group.space == space)
        {
            let word = usize::from(group.word);
            let blocks = u32::from(group.blocks);
            let bits = candidate_words[word] & group.bits;
            candidate_words[word] &= !bits;

            if blocks >= matched_blocks {
                survivor_words[word] |= bits;
            } else if bits != 0 {
                match steps.last_mut().filter(|last| last.depth == depth + blocks) {
                    Some(last) => last.insert_word(word, bits),
                    None => steps.push(Step::from_word(depth + blocks, word, bits)),
                }
            }
        }

        // The remaining candidates have no block in this run, so their prefix ends before it.
        if depth > 0 && !candidates.is_empty() {
            steps.insert(first_new_step, Step::new(depth, candidates));
        }
        if survivors.is_empty() {
            return;
        }

        candidates = survivors;
        depth += matched_blocks;
        next_run = runs.find(chain, depth);
    }

    steps.push(Step::new(depth, candidates));
}

/// Merges the steps of several walks, so that each worker appears once, at its greatest depth. The result is sorted
/// deepest first.
pub(super) fn keep_deepest(steps: &mut Steps) {
    steps.sort_by_key(|step| std::cmp::Reverse(step.depth));

    // Merge steps of equal depth.
    steps.dedup_by(|step, kept| {
        let is_same_depth = step.depth == kept.depth;
        if is_same_depth {
            step.words()
                .for_each(|(word, bits)| kept.insert_word(word, bits));
        }
        is_same_depth
    });

    // Remove the workers that already appear in a deeper step.
    let mut seen = Bits::default();
    steps.retain_mut(|step| {
        let has_workers = step.subtract(&seen);
        step.words()
            .for_each(|(word, bits)| seen.insert_word(word, bits));
        has_workers
    });
}
