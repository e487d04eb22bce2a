//! [`Marks`] gives fast upper bounds on the cache hits of workers with several attention groups or memory tiers.
//!
//! For each *run*, an unbranched stretch of the prefix tree, it records the prompt positions at which a worker's
//! sparsest attention group could end a hit. A real hit needs all groups to agree, so it cannot be any deeper. Workers
//! with identical positions are stored as a bitset, so a system prompt that every worker has costs one entry per 64
//! workers.

use covey_crdt::change::RunId;
use covey_crdt::lane::Tier;
use covey_crdt::table::Table;
use smallvec::SmallVec;

use crate::bits::Bits;
use crate::workers::WorkerNo;

/// The multiples of `alignment` in `first..=last`. The field order determines how marks are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Positions {
    pub(super) tier: Tier,
    pub(super) last: u32,
    pub(super) first: u32,
    pub(super) alignment: u32,
}

/// Up to 64 workers that have the same positions. `bits` is the word at index `word` in a bitset of workers.
#[derive(Clone, Copy, Debug)]
struct Mark {
    positions: Positions,
    word: u32,
    bits: u64,
}

/// The runs that a prompt passes through, each with the depth at which the prompt leaves it.
pub(in crate::index) type Path = SmallVec<[(RunId, u32); 4]>;

/// Pairs of a depth and the workers that can reach it.
type WorkersByDepth = SmallVec<[(u32, Bits); 2]>;

/// The sorted marks of each run that has any.
#[derive(Clone, Debug, Default)]
pub(super) struct Marks(Table<RunId, Vec<Mark>>);

impl Marks {
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds (`is_held`) or removes a worker's positions in `run`. Marks and runs that become empty are dropped.
    pub(super) fn set(
        &mut self,
        run: RunId,
        worker: WorkerNo,
        positions: Positions,
        is_held: bool,
    ) {
        let marks = self.0.entry(run).or_default();
        let word = worker.0 / 64;
        let bit = 1 << (worker.0 % 64);

        match marks.binary_search_by_key(&(positions, word), |mark| (mark.positions, mark.word)) {
            Ok(index) if is_held => marks[index].bits |= bit,
            Ok(index) if marks[index].bits == bit => {
                marks.remove(index);
            }
            Ok(index) => marks[index].bits &= !bit,
            Err(index) if is_held => marks.insert(
                index,
                Mark {
                    positions,
                    word,
                    bits: bit,
                },
            ),
            Err(_) => {}
        }

        if marks.is_empty() {
            self.0.remove(&run);
        }
    }

    /// For each memory tier, groups the workers by their deepest marked position on `path`, up to `limit`.
    pub(super) fn deepest(&self, path: &Path, limit: u32) -> [WorkersByDepth; Tier::ALL.len()] {
        let mut groups: [WorkersByDepth; Tier::ALL.len()] = Default::default();
        let mut seen: [Bits; Tier::ALL.len()] = Default::default();

        // Walk backwards, so that the first usable mark of each worker is its deepest.
        for (run, depth) in path.iter().rev() {
            for mark in self.0.get(run).into_iter().flatten().rev() {
                let positions = &mark.positions;
                let tier = positions.tier as usize;
                let word = mark.word as usize;

                let new_workers = mark.bits & !seen[tier].words().get(word).unwrap_or(&0);
                if new_workers == 0 {
                    continue;
                }

                // Clip the mark to the part of the run that matches the prompt.
                let last = positions.last.min(*depth).min(limit);
                let last = last - last % positions.alignment;
                if last < positions.first {
                    continue;
                }

                seen[tier].insert_word(word, new_workers);
                if groups[tier].last().is_none_or(|(depth, _)| *depth != last) {
                    groups[tier].push((last, Bits::default()));
                }
                if let Some((_, workers)) = groups[tier].last_mut() {
                    workers.insert_word(word, new_workers);
                }
            }
        }
        groups
    }
}
