//! [`Marks`]: for each run, the positions at which workers can have a hit.
//!
//! They are the positions that the sparsest group of each worker accepts, so they are upper bounds of the rule. Workers
//! with equal positions share an entry, so a system prompt of all workers costs one entry for each 64 of them.

use covey_crdt::change::RunId;
use covey_crdt::lane::Tier;
use covey_crdt::table::Table;
use smallvec::SmallVec;

use crate::bits::Bits;
use crate::fleet::WorkerNo;

/// The multiples of `alignment` from `first` to `last`. The order of the fields is the order of the entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Positions {
    pub(super) tier: Tier,
    pub(super) last: u32,
    pub(super) first: u32,
    pub(super) alignment: u32,
}

/// One word of a bitset of workers that have the same positions.
#[derive(Clone, Copy, Debug)]
struct Mark {
    positions: Positions,
    word: u32,
    bits: u64,
}

/// The runs of a prompt, each with the depth at which the prompt leaves it.
pub(in crate::index) type Path = SmallVec<[(RunId, u32); 4]>;

/// The marks of all runs that have any.
#[derive(Clone, Debug, Default)]
pub(super) struct Marks(Table<RunId, Vec<Mark>>);

impl Marks {
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds or removes positions of a worker.
    pub(super) fn set(
        &mut self,
        run: RunId,
        worker: WorkerNo,
        positions: Positions,
        is_held: bool,
    ) {
        let (marks, word, bit) = (
            self.0.entry(run).or_default(),
            worker.0 / 64,
            1 << (worker.0 % 64),
        );
        match marks.binary_search_by_key(&(positions, word), |mark| (mark.positions, mark.word)) {
            Ok(nth) if is_held => marks[nth].bits |= bit,
            Ok(nth) if marks[nth].bits == bit => drop(marks.remove(nth)),
            Ok(nth) => marks[nth].bits &= !bit,
            Err(nth) if is_held => marks.insert(
                nth,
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

    /// Returns the workers by their last position on a path up to `limit`, for each tier.
    pub(super) fn deepest(&self, path: &Path, limit: u32) -> [SmallVec<[(u32, Bits); 2]>; 3] {
        let mut steps: [SmallVec<[(u32, Bits); 2]>; 3] = Default::default();
        let mut done: [Bits; 3] = Default::default();
        for (run, depth) in path.iter().rev() {
            for Mark {
                positions,
                word,
                bits,
            } in self.0.get(run).into_iter().flatten().rev()
            {
                let (tier, word) = (positions.tier as usize, *word as usize);
                let new = bits & !done[tier].words().get(word).unwrap_or(&0);
                if new == 0 {
                    continue;
                }
                let last = positions.last.min(*depth).min(limit);
                let last = last - last % positions.alignment;
                if last < positions.first {
                    continue;
                }
                done[tier].insert_word(word, new);
                if steps[tier].last().is_none_or(|(depth, _)| *depth != last) {
                    steps[tier].push((last, Bits::default()));
                }
                if let Some((_, workers)) = steps[tier].last_mut() {
                    workers.insert_word(word, new);
                }
            }
        }
        steps
    }
}
