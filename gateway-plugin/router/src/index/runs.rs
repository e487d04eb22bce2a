//! [`Runs`] is the index's prefix tree. A *run* is an unbranched sequence of block hashes, and records how many of its
//! blocks each worker has.
//!
//! A prompt is a *chain* of block hashes, in which each hash also covers all earlier blocks. A run can therefore be
//! found by its first hash without visiting its parent, and a prefix can be compared by its last hash alone. If two
//! chains have the same 64-bit hash at the same depth, a lookup can confuse them. The replicated state cannot, because
//! it identifies blocks by their path (P2).

use covey_crdt::chain::Hashes;
use covey_crdt::change::RunId;
use covey_crdt::hash::BlockHash;
use covey_crdt::limits::RUN_BLOCKS_MAX;
use covey_crdt::table::mix;
use hashbrown::HashTable;
use smallvec::SmallVec;

use super::local_ids::LocalId;
use super::reuse::Path;

/// Identifies a *space*: one combination of keyspace, cache lane, and source (routed prompts or KV events).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct SpaceId(pub(super) u32);

/// Up to 64 workers that have exactly the first `blocks` blocks of a run.
///
/// `bits` is one word of a bitset of [`LocalId`]s, which are compact worker numbers. Empty words are not stored, so a
/// run's size does not depend on the fleet size.
#[derive(Clone, Copy, Debug)]
pub(super) struct PrefixGroup {
    pub(super) space: SpaceId,
    pub(super) blocks: u16,
    /// The word's index in the bitset.
    pub(super) word: u16,
    pub(super) bits: u64,
}

const _: () = assert!(RUN_BLOCKS_MAX <= u16::MAX as u32);

/// A run of block hashes.
#[derive(Clone, Debug)]
pub(super) struct Run {
    hashes: Hashes,
    /// A copy of the last hash, so that a lookup that matches the whole run does not touch the memory behind `hashes`.
    last: BlockHash,
    /// Sorted by space, blocks and word.
    pub(super) prefix_groups: SmallVec<[PrefixGroup; 2]>,
}

impl Run {
    /// Returns the length of the common prefix of this run and `chain`. Their first blocks must be equal.
    #[inline(always)]
    pub(super) fn common_prefix_len(&self, chain: &[BlockHash]) -> usize {
        let len = self.hashes.len();
        if chain.get(len - 1) == Some(&self.last) {
            return len;
        }

        // Binary search works because equal hashes imply that all earlier blocks are equal too.
        let mut low = 1;
        let mut high = len.min(chain.len());
        while low < high {
            let middle = (low + high).div_ceil(2);
            if self.hashes[middle - 1] == chain[middle - 1] {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        low
    }

    /// Records that the worker with `local_id` now has the first `new_len` blocks of this run, instead of the first
    /// `old_len`.
    pub(super) fn set_prefix_len(
        &mut self,
        space: SpaceId,
        local_id: LocalId,
        old_len: u32,
        new_len: u32,
    ) {
        let word = u16::try_from(local_id.0 / 64)
            .expect("the worker limit should keep the word index within a u16");
        let bit = 1 << (local_id.0 % 64);

        if let Ok(index) = self.find_prefix_group(space, old_len as u16, word) {
            self.prefix_groups[index].bits &= !bit;
            if self.prefix_groups[index].bits == 0 {
                self.prefix_groups.remove(index);
            }
        }

        if new_len > 0 {
            let blocks = new_len as u16;
            match self.find_prefix_group(space, blocks, word) {
                Ok(index) => self.prefix_groups[index].bits |= bit,
                Err(index) => self.prefix_groups.insert(
                    index,
                    PrefixGroup {
                        space,
                        blocks,
                        word,
                        bits: bit,
                    },
                ),
            }
        }
    }

    /// Returns the index of the matching entry in `prefix_groups`, or the index at which to insert it.
    #[inline]
    fn find_prefix_group(&self, space: SpaceId, blocks: u16, word: u16) -> Result<usize, usize> {
        self.prefix_groups
            .binary_search_by_key(&(space, blocks, word), |group| {
                (group.space, group.blocks, group.word)
            })
    }
}

/// The hash table entry that maps a run's first block and its depth to the run.
#[derive(Clone, Copy, Debug)]
struct Head {
    hash: BlockHash,
    start: u32,
    run: RunId,
}

/// All runs, indexed by ID and by first block.
#[derive(Clone, Debug, Default)]
pub(super) struct Runs {
    runs: Vec<Option<Run>>,
    heads: HashTable<Head>,
}

impl Runs {
    /// Returns the run that begins at depth `start` with the block `chain[start]`.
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
        let mut path = Path::new();
        let mut depth = 0;

        while let Some(id) = self.find_id(chain, depth)
            && let Some(run) = &self.runs[id.0 as usize]
        {
            depth += run.common_prefix_len(&chain[depth as usize..]) as u32;
            path.push((id, depth));
        }
        path
    }

    pub(super) fn get_mut(&mut self, id: RunId) -> &mut Run {
        self.runs[id.0 as usize]
            .as_mut()
            .expect("the run should be stored before it is modified")
    }

    /// Adds a run that begins at depth `start`, or replaces the hashes of an existing run whose length changed.
    pub(super) fn set(&mut self, id: RunId, start: u32, hashes: Hashes) {
        let index = id.0 as usize;
        let last = hashes[hashes.len() - 1];
        if index >= self.runs.len() {
            self.runs.resize(index + 1, None);
        }

        if let Some(run) = &mut self.runs[index] {
            run.hashes = hashes;
            run.last = last;
        } else {
            let head = Head {
                hash: hashes[0],
                start,
                run: id,
            };
            self.heads
                .insert_unique(mix(head.hash.0), head, |head| mix(head.hash.0));
            self.runs[index] = Some(Run {
                hashes,
                last,
                prefix_groups: SmallVec::new(),
            });
        }
    }

    /// Removes a run.
    pub(super) fn free(&mut self, id: RunId) {
        let run = self.runs[id.0 as usize]
            .take()
            .expect("a run should be freed only once");
        self.heads
            .find_entry(mix(run.hashes[0].0), |head| head.run == id)
            .expect("every stored run should have an entry in `heads`")
            .remove();
    }

    /// Returns the number of runs.
    pub(super) fn len(&self) -> usize {
        self.heads.len()
    }
}
