//! The runs of the chain store as lookups need them: found by their first block, each with the workers that have its
//! prefix.
//!
//! A chained hash identifies all blocks before it. A run is therefore found without its parent, and compared by one
//! hash. If two chains have the same 64-bit hash at the same depth, a lookup can confuse them. The replica never does
//! (P2).

use covey_crdt::chain::Hashes;
use covey_crdt::change::RunId;
use covey_crdt::hash::BlockHash;
use covey_crdt::limits::RUN_BLOCKS_MAX;
use covey_crdt::table::mix;
use hashbrown::HashTable;
use smallvec::SmallVec;

use super::reuse::Path;
use super::seats::Seat;

/// Number of a keyspace, lane and kind of coverage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct SpaceNo(pub(super) u32);

/// Workers that have the same number of blocks from the start of a run: one word of a bitset of seats. Empty words are
/// left out, so the size of a run does not depend on the size of the fleet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reach {
    pub(super) space: SpaceNo,
    pub(super) blocks: u16,
    /// Position of the word in the bitset.
    pub(super) word: u16,
    pub(super) bits: u64,
}

const _: () = assert!(RUN_BLOCKS_MAX <= u16::MAX as u32);

/// A run of block hashes.
#[derive(Clone, Debug)]
pub(super) struct Run {
    hashes: Hashes,
    /// A copy of the last hash. A lookup that matches the whole run reads none of its pages.
    last: BlockHash,
    /// Sorted by space, blocks and word.
    pub(super) reaches: SmallVec<[Reach; 2]>,
}

impl Run {
    /// Returns the number of its blocks that `chain` starts with. The first one is equal.
    #[inline(always)]
    pub(super) fn common(&self, chain: &[BlockHash]) -> usize {
        let len = self.hashes.len();
        if chain.get(len - 1) == Some(&self.last) {
            return len;
        }
        let (mut least, mut most) = (1, len.min(chain.len()));
        while least < most {
            let middle = (least + most).div_ceil(2);
            if self.hashes[middle - 1] == chain[middle - 1] {
                least = middle;
            } else {
                most = middle - 1;
            }
        }
        least
    }

    /// Changes the number of blocks that a worker has.
    pub(super) fn set_reach(&mut self, space: SpaceNo, seat: Seat, before: u32, after: u32) {
        let (word, bit) = (
            u16::try_from(seat.0 / 64).expect("workers are bounded"),
            1 << (seat.0 % 64),
        );
        let find = |reaches: &[Reach], blocks: u32| {
            reaches.binary_search_by_key(&(space, blocks as u16, word), |reach| {
                (reach.space, reach.blocks, reach.word)
            })
        };
        if let Ok(nth) = find(&self.reaches, before) {
            self.reaches[nth].bits &= !bit;
            if self.reaches[nth].bits == 0 {
                self.reaches.remove(nth);
            }
        }
        if after > 0 {
            match find(&self.reaches, after) {
                Ok(nth) => self.reaches[nth].bits |= bit,
                Err(nth) => self.reaches.insert(
                    nth,
                    Reach {
                        space,
                        blocks: after as u16,
                        word,
                        bits: bit,
                    },
                ),
            }
        }
    }
}

/// The first block of a run.
#[derive(Clone, Copy, Debug)]
struct Head {
    hash: BlockHash,
    start: u32,
    run: RunId,
}

/// All runs.
#[derive(Clone, Debug, Default)]
pub(super) struct Runs {
    runs: Vec<Option<Run>>,
    heads: HashTable<Head>,
}

impl Runs {
    /// Returns the run that starts with the block of `chain` after `start` others.
    #[inline]
    pub(super) fn find(&self, chain: &[BlockHash], start: u32) -> Option<&Run> {
        self.runs[self.find_id(chain, start)?.0 as usize].as_ref()
    }

    #[inline]
    fn find_id(&self, chain: &[BlockHash], start: u32) -> Option<RunId> {
        let hash = *chain.get(start as usize)?;
        let head = self
            .heads
            .find(mix(hash.0), |head| head.hash == hash && head.start == start)?;
        Some(head.run)
    }

    /// Returns the runs that a chain follows, each with the depth at which the chain leaves it.
    pub(super) fn path(&self, chain: &[BlockHash]) -> Path {
        let (mut path, mut depth) = (Path::new(), 0);
        while let Some(id) = self.find_id(chain, depth)
            && let Some(run) = &self.runs[id.0 as usize]
        {
            depth += run.common(&chain[depth as usize..]) as u32;
            path.push((id, depth));
        }
        path
    }

    pub(super) fn get_mut(&mut self, id: RunId) -> &mut Run {
        self.runs[id.0 as usize]
            .as_mut()
            .expect("only a stored run changes")
    }

    /// Adds a run, or changes its length.
    pub(super) fn set(&mut self, id: RunId, start: u32, hashes: Hashes) {
        let (nth, last) = (id.0 as usize, hashes[hashes.len() - 1]);
        if nth >= self.runs.len() {
            self.runs.resize(nth + 1, None);
        }
        if let Some(run) = &mut self.runs[nth] {
            (run.hashes, run.last) = (hashes, last);
        } else {
            let head = Head {
                hash: hashes[0],
                start,
                run: id,
            };
            self.heads
                .insert_unique(mix(head.hash.0), head, |head| mix(head.hash.0));
            self.runs[nth] = Some(Run {
                hashes,
                last,
                reaches: SmallVec::new(),
            });
        }
    }

    pub(super) fn free(&mut self, id: RunId) {
        let run = self.runs[id.0 as usize]
            .take()
            .expect("a run is freed once");
        self.heads
            .find_entry(mix(run.hashes[0].0), |head| head.run == id)
            .expect("each run has a head")
            .remove();
    }

    /// Returns the number of runs.
    pub(super) fn len(&self) -> usize {
        self.heads.len()
    }
}
