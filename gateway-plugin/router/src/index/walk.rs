//! A lookup of one kind of coverage. It follows the runs from the root and removes workers that do not have the next
//! blocks.
//!
//! Workers are handled 64 at a time, by their seats.

use covey_crdt::hash::BlockHash;

use super::overlap::{Step, Steps};
use super::runs::{Run, Runs, SpaceNo};
use crate::bits::Bits;

/// Appends the depths of those of `workers` that have a prefix of `chain` in a space, shallowest first. `first` is the
/// run at which it starts.
pub(super) fn walk(
    runs: &Runs,
    first: &Run,
    space: SpaceNo,
    workers: &Bits,
    chain: &[BlockHash],
    steps: &mut Steps,
) {
    // `alive`: the workers that have all blocks up to `depth`.
    let (mut alive, mut depth, mut next) = (workers.clone(), 0, Some(first));
    while let Some(run) = next {
        let common = run.common(&chain[depth as usize..]) as u32;
        let (mut passed, first_inside) = (alive.emptied(), steps.len());
        let (stopped, passing) = (alive.words_mut(), passed.words_mut());
        for reach in run.reaches.iter().filter(|reach| reach.space == space) {
            let (word, blocks) = (usize::from(reach.word), u32::from(reach.blocks));
            let bits = stopped[word] & reach.bits;
            stopped[word] &= !bits;
            if blocks >= common {
                passing[word] |= bits;
            } else if bits != 0 {
                match steps.last_mut().filter(|last| last.depth == depth + blocks) {
                    Some(last) => last.insert_word(word, bits),
                    None => steps.push(Step::of_word(depth + blocks, word, bits)),
                }
            }
        }
        // The workers that are left have no block of this run.
        if depth > 0 && !alive.is_empty() {
            steps.insert(first_inside, Step::of(depth, alive));
        }
        if passed.is_empty() {
            return;
        }
        (alive, depth) = (passed, depth + common);
        next = runs.find(chain, depth);
    }
    steps.push(Step::of(depth, alive));
}

/// Combines the steps of several walks: each worker keeps its largest depth. The result is deepest first.
pub(super) fn keep_deepest(steps: &mut Steps) {
    steps.sort_by_key(|step| std::cmp::Reverse(step.depth));
    steps.dedup_by(|step, kept| {
        let is_equal = step.depth == kept.depth;
        if is_equal {
            step.words()
                .for_each(|(word, bits)| kept.insert_word(word, bits));
        }
        is_equal
    });
    let mut done = Bits::default();
    steps.retain_mut(|step| {
        let has_any = step.subtract(&done);
        step.words()
            .for_each(|(word, bits)| done.insert_word(word, bits));
        has_any
    });
}
