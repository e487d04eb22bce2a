//! The chain store: the blocks of all placed and stored coverage, each stored once.
//!
//! Chains share their prefixes. A *run* is a list of up to [`RUN_BLOCKS_MAX`] block hashes that continues a block of another run. A run grows
//! when its chain grows. It is never split: a branch is a new run. Chains are inserted by comparing all their hashes, so two chains that share a 64-bit
//! hash remain two chains (P2).
//!
//! In submodules: finding blocks by tips and addresses (`resolve`), cutting and merging runs (`compact`), content for peers (`content`).
//! Not here: coverage (`placed`, `stored_set`).

mod compact;
mod content;
mod directory;
mod hashes;
mod resolve;
mod run;

use std::collections::BTreeMap;
use std::ops::Range;

use smallvec::SmallVec;

use self::compact::Compaction;
pub use self::content::{ChainChunk, MissingContent};
use self::directory::Directory;
pub use self::hashes::Hashes;
use self::run::Run;
pub use super::address::{Address, Tags, Tip, anchor_depth, tag};
use super::address::{BlockRef, RunId};
use crate::change::{Change, HolderSlot};
use crate::hash::BlockHash;
use crate::limits::{CHAIN_BLOCKS_MAX, RUN_BLOCKS_MAX};
use crate::mutant;

/// The chain would have more than [`CHAIN_BLOCKS_MAX`] blocks. Fault: the sender. Nothing was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooDeep;

/// Blocks of a run: those after the depth `start`, up to the depth `end`.
pub(crate) type Depths = Range<u32>;

/// All chains of one replica. A [`BlockRef`] is valid until the changes of the replica are taken, or as long as it is pinned.
#[derive(Clone, Debug)]
pub struct Chains {
    /// Runs by their numbers. The first is the root.
    runs: Vec<Run>,
    free: Vec<RunId>,
    directory: Directory,
    compaction: Compaction,
    /// The last chain that was prepared. Its op follows at once and needs the tip several times.
    prepared: (BlockRef, Tip),
    blocks: u64,
}

impl Default for Chains {
    fn default() -> Self {
        Self {
            runs: vec![Run::default()],
            free: Vec::new(),
            directory: Directory::default(),
            compaction: Compaction::default(),
            prepared: (BlockRef::ROOT, Tip::ROOT),
            blocks: 0,
        }
    }
}

impl Chains {
    fn run(&self, id: RunId) -> &Run {
        &self.runs[id.0 as usize]
    }

    fn run_mut(&mut self, id: RunId) -> &mut Run {
        &mut self.runs[id.0 as usize]
    }

    /// Stores `hashes` after `from`, without those stored already. Returns the last block.
    pub(crate) fn insert(
        &mut self,
        from: BlockRef,
        hashes: &[BlockHash],
        changes: &mut Vec<Change>,
    ) -> Result<BlockRef, TooDeep> {
        if hashes.len() > (CHAIN_BLOCKS_MAX - from.depth) as usize {
            return Err(TooDeep);
        }
        let (mut at, mut rest) = (from, hashes);
        while let Some(&next) = rest.first() {
            let run = self.run(at.run);
            let done = if run.hash(at.depth + 1) == Some(next) {
                run.hashes.common((at.depth - run.start()) as usize, rest)
            } else if let Some(child) = self.child(at, next) {
                at = BlockRef {
                    run: child,
                    depth: self.start(child),
                };
                0
            } else {
                let mut room = if at.depth == run.end() { run.room() } else { 0 };
                if room == 0 {
                    (at.run, room) = (self.add_run(at), RUN_BLOCKS_MAX as usize);
                }
                let new = &rest[..room.min(rest.len())];
                self.grow(at.run, new, changes);
                new.len()
            };
            at.depth += done as u32;
            rest = &rest[done..];
        }
        Ok(at)
    }

    /// Returns the run that continues `at` with the hash `next`.
    fn child(&self, at: BlockRef, next: BlockHash) -> Option<RunId> {
        if mutant::is_active("paths-by-alias") {
            let alias = self
                .runs
                .iter()
                .position(|run| run.hash(run.start() + 1) == Some(next));
            return alias.map(|nth| RunId(nth as u32));
        }
        // The end of a conversation has no branches, which saves a cache miss in the directory.
        self.run(at.run)
            .children
            .deepest()
            .filter(|(depth, _)| *depth >= at.depth)?;
        self.directory.find(at.depth + 1, tag(next), |id| {
            self.run(id).parent == at && self.run(id).hashes[0] == next
        })
    }

    fn add_run(&mut self, parent: BlockRef) -> RunId {
        let id = self.free.pop().unwrap_or_else(|| {
            self.runs.push(Run::default());
            RunId(self.runs.len() as u32 - 1)
        });
        self.run_mut(id).parent = parent;
        self.run_mut(parent.run).children.insert(parent.depth, id);
        id
    }

    fn grow(&mut self, id: RunId, hashes: &[BlockHash], changes: &mut Vec<Change>) {
        let run = &mut self.runs[id.0 as usize];
        let end = run.end();
        run.hashes.extend(hashes);
        self.directory.insert(id, run.listed(end));
        self.blocks += hashes.len() as u64;
        changes.push(Change::Run {
            run: id,
            start: run.start(),
            hashes: run.hashes.clone(),
        });
        self.examine_later(id);
    }

    /// Records that the deepest block of a holder in a run has changed. The start of the run stands for no block.
    pub(crate) fn set_holder(&mut self, id: RunId, slot: HolderSlot, before: u32, after: u32) {
        if before == after {
            return;
        }
        let run = self.run_mut(id);
        run.has_lost |= after < before;
        run.holders.remove(before, slot);
        if after > run.start() {
            run.holders.insert(after, slot);
        }
        self.examine_later(id);
    }

    /// Keeps the chain of a block in the store until [`Self::unpin`].
    pub(crate) fn pin(&mut self, at: BlockRef) {
        self.run_mut(at.run).pins += 1;
    }

    pub(crate) fn unpin(&mut self, at: BlockRef) {
        let run = self.run_mut(at.run);
        (run.pins, run.has_lost) = (run.pins - 1, true);
        self.examine_later(at.run);
    }

    /// Returns the block that a run continues.
    pub(crate) fn parent(&self, run: RunId) -> BlockRef {
        self.run(run).parent
    }

    /// Returns the depth before the first block of a run.
    pub(crate) fn start(&self, run: RunId) -> u32 {
        self.run(run).start()
    }

    /// Returns the last block of a chain in each of its runs, from its tip to the root.
    pub fn ascend(&self, at: BlockRef) -> impl Iterator<Item = BlockRef> + '_ {
        std::iter::successors(Some(at), |at| Some(self.parent(at.run)))
            .take_while(|at| at.run != RunId::ROOT)
    }

    /// Returns the blocks of a chain that are deeper than `after`, run by run, shallowest first.
    pub(crate) fn descend(
        &self,
        after: u32,
        end: BlockRef,
    ) -> impl Iterator<Item = (RunId, Depths)> + use<> {
        let deeper = self.ascend(end).take_while(|at| at.depth > after);
        let parts: SmallVec<[_; 4]> = deeper
            .map(|at| (at.run, after.max(self.start(at.run))..at.depth))
            .collect();
        parts.into_iter().rev()
    }

    /// Returns the ancestor of `at` at a depth, or `at` itself if it is not deeper.
    #[must_use]
    pub fn ancestor(&self, at: BlockRef, depth: u32) -> BlockRef {
        let found = self.ascend(at).find(|at| self.start(at.run) < depth);
        found.map_or(BlockRef::ROOT, |at| BlockRef {
            run: at.run,
            depth: at.depth.min(depth),
        })
    }

    /// Returns the depth of the last block that two chains share.
    pub(crate) fn fork(&self, one: BlockRef, other: BlockRef) -> u32 {
        let runs: BTreeMap<RunId, u32> = self.ascend(one).map(|at| (at.run, at.depth)).collect();
        self.ascend(other)
            .find_map(|at| Some(at.depth.min(*runs.get(&at.run)?)))
            .unwrap_or(0)
    }

    /// Returns hashes of a run.
    pub(crate) fn hashes(
        &self,
        run: RunId,
        depths: Depths,
    ) -> impl Iterator<Item = BlockHash> + '_ {
        self.run(run).slices(depths).flatten().copied()
    }

    /// Returns all hashes of a run, without copying them.
    pub(crate) fn share(&self, run: RunId) -> Hashes {
        self.run(run).hashes.clone()
    }

    /// Returns the hashes of a chain that are deeper than `after`.
    #[must_use]
    pub fn since(&self, after: u32, end: BlockRef) -> Vec<BlockHash> {
        let mut hashes = Vec::with_capacity(end.depth.saturating_sub(after) as usize);
        for (run, depths) in self.descend(after, end) {
            self.run(run)
                .slices(depths)
                .for_each(|slice| hashes.extend_from_slice(slice));
        }
        hashes
    }

    /// Returns the number of stored blocks.
    #[must_use]
    pub const fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Returns the number of stored runs.
    #[must_use]
    pub const fn runs(&self) -> usize {
        self.runs.len() - 1 - self.free.len()
    }
}

#[cfg(test)]
mod tests;
