//! The chain store: the blocks of all placed and stored coverage, each stored once.
//!
//! Chains share their prefixes. A *run* is a list of up to [`RUN_BLOCKS_MAX`] block hashes that continues a block of
//! another run. A run grows when its chain grows. It is never split: a branch is a new run. Chains are inserted by
//! comparing all their hashes, so two chains that share a 64-bit hash remain two chains (P2).

mod directory;
mod run;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use smallvec::SmallVec;

use self::directory::Directory;
use self::run::Run;
pub use super::address::{Address, Tags, Tip, anchor_depth, tag};
use super::address::{BlockRef, RunId};
pub use super::hashes::Hashes;
use crate::change::{Change, HolderSlot};
use crate::hash::{BlockHash, PathId};
use crate::limits::{ANCHOR_BLOCKS, CHAIN_BLOCKS_MAX, RUN_BLOCKS_MAX};
use crate::mutant;

/// The queue has room for this number of blocks, and for one more per [`BLOCKS_PER_UNUSED`] stored ones.
const UNUSED_BLOCKS_MIN: u64 = 16_384;
const BLOCKS_PER_UNUSED: u64 = 32;
/// Number of holders and branches up to which a run is merged. Each of them has to be moved.
const MOVED_USERS_MAX: usize = 64;

/// The chain would have more than [`CHAIN_BLOCKS_MAX`] blocks. Fault: the sender. Nothing was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooDeep;

/// Blocks of a run: those after the depth `start`, up to the depth `end`.
pub(crate) type Depths = Range<u32>;

/// All chains of one replica. A [`BlockRef`] is valid until the changes of the replica are taken, or as long as it is
/// pinned.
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
    pub(crate) fn ancestor(&self, at: BlockRef, depth: u32) -> BlockRef {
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

/// Conversion between blocks of the chain store and their tips and addresses.
///
/// A run stores the path ids of its anchors once a placement needs them. Any other path id is folded from the last
/// anchor.
impl Chains {
    /// Returns the last block of a chain, if the chain is stored.
    #[must_use]
    pub fn resolve(&self, tip: Tip) -> Option<BlockRef> {
        if self.prepared.1 == tip {
            return Some(self.prepared.0);
        }
        self.find(tip.depth, tip.tags, |at| self.path(at) == tip.path)
    }

    /// Returns the block with an address, if it is in a run for which `is_searched` holds.
    pub(crate) fn locate(
        &self,
        address: Address,
        is_searched: impl Fn(RunId) -> bool,
    ) -> Option<BlockRef> {
        self.find(address.depth, address.tags(), |at| {
            self.hash(at) == address.hash && is_searched(at.run)
        })
    }

    fn find(
        &self,
        depth: u32,
        tags: Tags,
        is_right: impl Fn(BlockRef) -> bool,
    ) -> Option<BlockRef> {
        if depth == 0 {
            return Some(BlockRef::ROOT).filter(|root| is_right(*root));
        }
        let has_block = |run| {
            self.run(run).hash(depth).map(tag) == Some(tags.block)
                && is_right(BlockRef { run, depth })
        };
        let with_anchor = self
            .directory
            .find(anchor_depth(depth), tags.anchor, has_block);
        let run = with_anchor.or_else(|| self.directory.find(depth, tags.block, has_block))?;
        Some(BlockRef { run, depth })
    }

    fn hash(&self, at: BlockRef) -> BlockHash {
        self.run(at.run)
            .hash(at.depth)
            .unwrap_or(Address::ROOT.hash)
    }

    /// Returns the address of a block.
    pub(crate) fn address(&self, at: BlockRef) -> Address {
        let anchor = self.ancestor(at, anchor_depth(at.depth));
        Address {
            depth: at.depth,
            hash: self.hash(at),
            anchor: tag(self.hash(anchor)),
        }
    }

    /// Returns the tip of the chain that ends with a block.
    #[must_use]
    pub fn tip(&self, at: BlockRef) -> Tip {
        if self.prepared.0 == at {
            return self.prepared.1;
        }
        Tip {
            path: self.path(at),
            depth: at.depth,
            tags: self.address(at).tags(),
        }
    }

    fn path(&self, at: BlockRef) -> PathId {
        let (known, path) = self.last_path(at);
        self.descend(known, at).fold(path, |path, (run, depths)| {
            self.run(run).slices(depths).fold(path, PathId::extend)
        })
    }

    /// Returns depth and path id of the deepest anchor of a chain that has one.
    fn last_path(&self, end: BlockRef) -> (u32, PathId) {
        self.ascend(end)
            .find_map(|at| self.run(at.run).last_path(at.depth))
            .unwrap_or((0, PathId::ROOT))
    }

    /// Prepares a chain for a placement: stores the path ids of its anchors. Returns its tip.
    pub(crate) fn prepare(&mut self, end: BlockRef) -> Tip {
        if self.prepared.0 == end {
            return self.prepared.1;
        }
        let (mut depth, mut path) = self.last_path(end);
        for (id, depths) in self.descend(depth, end) {
            let run = self.run_mut(id);
            let mut paths = std::mem::take(&mut run.paths);
            paths.reserve_exact(run.anchors(depths.end).saturating_sub(paths.len()));
            for mut hashes in run.slices(depths) {
                while let Some(to_anchor) =
                    hashes.split_off(..(ANCHOR_BLOCKS - depth % ANCHOR_BLOCKS) as usize)
                {
                    (depth, path) = (depth + to_anchor.len() as u32, path.extend(to_anchor));
                    paths.push(path);
                }
                (depth, path) = (depth + hashes.len() as u32, path.extend(hashes));
            }
            run.paths = paths;
        }
        self.prepared = (
            end,
            Tip {
                path,
                depth: end.depth,
                tags: self.address(end).tags(),
            },
        );
        self.prepared.1
    }
}

/// Hashes that continue a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainChunk {
    /// A chain that the receiver has.
    pub base: Tip,
    /// The hashes after it, from one run.
    pub hashes: Vec<BlockHash>,
}

impl ChainChunk {
    /// Returns the encoded size.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        Tip::BYTES + 2 + 8 * self.hashes.len()
    }
}

/// Chain content that a peer needs to resolve a tip.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissingContent {
    /// The chunks, shallowest first, each with its last block.
    pub chunks: Vec<(BlockRef, ChainChunk)>,
    /// Whether the peer has the whole chain once it has stored the chunks.
    pub is_complete: bool,
}

/// Chain content for peers: the hashes that a peer needs before it can apply a placement.
impl Chains {
    /// Returns the last block of a chain that a peer has. `known` returns the depth up to which it has a run, or 0.
    #[must_use]
    pub fn last_known(&self, end: BlockRef, known: &dyn Fn(RunId) -> u32) -> BlockRef {
        let mut shared = self.ascend(end).map(|at| BlockRef {
            run: at.run,
            depth: at.depth.min(known(at.run)),
        });
        shared
            .find(|at| at.depth > self.start(at.run))
            .unwrap_or(BlockRef::ROOT)
    }

    /// Returns the content of a chain that a peer does not have: up to about `bytes_max`, but at least one chunk if any
    /// is missing.
    #[must_use]
    pub fn missing(
        &self,
        end: BlockRef,
        known: &dyn Fn(RunId) -> u32,
        bytes_max: usize,
    ) -> MissingContent {
        let mut base = self.last_known(end, known);
        let (mut chunks, mut left) = (Vec::new(), bytes_max);
        for (run, depths) in self.descend(base.depth, end) {
            let last = BlockRef {
                run,
                depth: depths.end,
            };
            let chunk = ChainChunk {
                base: self.tip(base),
                hashes: self.since(base.depth, last),
            };
            if chunk.bytes() > left && !chunks.is_empty() {
                return MissingContent {
                    chunks,
                    is_complete: false,
                };
            }
            left = left.saturating_sub(chunk.bytes());
            chunks.push((last, chunk));
            base = last;
        }
        MissingContent {
            chunks,
            is_complete: true,
        }
    }
}

/// Work that is due.
#[derive(Clone, Debug, Default)]
struct Compaction {
    /// Runs that have changed.
    due: Vec<RunId>,
    /// Runs with unused blocks, oldest first. An entry can be obsolete. It then shortens the wait of its run.
    queue: VecDeque<RunId>,
    /// Unused blocks of the runs in the queue.
    unused: u64,
    unused_max: u64,
    is_flushing: bool,
}

/// The blocks of `from` were appended to `into`. The holders must move their coverage, then `from` is freed.
#[derive(Debug)]
pub(crate) struct Merge {
    pub(crate) from: RunId,
    pub(crate) into: RunId,
    pub(crate) holders: Vec<HolderSlot>,
}

/// Compaction: removing blocks that have no holder, and merging a run into the run that ends before it.
///
/// Unused blocks wait in a short queue before they are removed. An op that is in transit, or that a peer pulls a moment
/// later, therefore still finds its chain. The queue has a small share of all blocks, however many ops are retained.
///
/// Compaction runs when the changes are taken. The queue has room for 16,384 blocks plus 3 % of
/// all, a million at most. A run that continues the end of its parent is merged into it only if
/// both have few holders and the run has few branches.
///
/// Upholds I9.
impl Chains {
    /// Sets an upper bound on the number of unused blocks that wait.
    pub(crate) const fn set_unused_max(&mut self, blocks: u64) {
        self.compaction.unused_max = blocks;
    }

    /// Makes the next compaction remove all unused blocks.
    pub(crate) const fn flush(&mut self) {
        self.compaction.is_flushing = true;
    }

    fn examine_later(&mut self, id: RunId) {
        if id != RunId::ROOT && !std::mem::replace(&mut self.run_mut(id).is_due, true) {
            self.compaction.due.push(id);
        }
    }

    /// Compacts the runs that have changed, up to the next merge. The caller completes the merge and calls this again.
    pub(crate) fn compact(&mut self, changes: &mut Vec<Change>) -> Option<Merge> {
        loop {
            while let Some(id) = self.compaction.due.pop() {
                // A run that was freed in the meantime is not due.
                if !std::mem::take(&mut self.run_mut(id).is_due) {
                    continue;
                }
                if self.can_merge(id) {
                    return Some(self.merge(id, changes));
                }
                self.count_unused(id, changes);
            }
            let Compaction {
                queue,
                unused,
                unused_max,
                is_flushing,
                ..
            } = &mut self.compaction;
            let room = (UNUSED_BLOCKS_MIN + self.blocks / BLOCKS_PER_UNUSED).min(*unused_max);
            *is_flushing &= !queue.is_empty();
            if !*is_flushing && *unused <= room && queue.len() as u64 <= room {
                return None;
            }
            let oldest = queue.pop_front()?;
            self.set_unused(oldest, 0);
            self.trim(oldest, changes);
        }
    }

    fn count_unused(&mut self, id: RunId, changes: &mut Vec<Change>) {
        let run = self.run_mut(id);
        if std::mem::take(&mut run.has_lost) && run.covered() < run.end() {
            changes.push(Change::Unused {
                run: id,
                after: run.covered(),
            });
        }
        let unused = if run.pins > 0 {
            0
        } else {
            run.end() - run.covered()
        };
        if unused > 0 && run.unused == 0 {
            self.compaction.queue.push_back(id);
        }
        self.set_unused(id, unused);
    }

    fn set_unused(&mut self, id: RunId, blocks: u32) {
        let before = std::mem::replace(&mut self.run_mut(id).unused, blocks);
        self.compaction.unused = self.compaction.unused + u64::from(blocks) - u64::from(before);
    }

    /// Removes the blocks of a run that nothing needs, and those of its ancestors that only this run needed.
    fn trim(&mut self, mut id: RunId, changes: &mut Vec<Change>) {
        loop {
            let run = self.run(id);
            if run.pins > 0 || run.unused > 0 || needed(run) == run.end() {
                return;
            }
            if needed(run) > run.start() {
                return self.cut(id, needed(run), changes);
            }
            let parent = run.parent.run;
            self.free(id, changes);
            id = parent;
        }
    }

    fn cut(&mut self, id: RunId, depth: u32, changes: &mut Vec<Change>) {
        self.unlist(id, depth);
        let run = self.run_mut(id);
        run.hashes.truncate((depth - run.start()) as usize);
        run.paths.truncate(run.anchors(depth));
        run.paths.shrink_to(2 * run.paths.len());
        changes.push(Change::Unused {
            run: id,
            after: run.covered(),
        });
        changes.push(Change::Run {
            run: id,
            start: run.start(),
            hashes: run.hashes.clone(),
        });
        self.examine_last_child(id);
    }

    /// Frees a run that has no users.
    pub(crate) fn free(&mut self, id: RunId, changes: &mut Vec<Change>) {
        self.unlist(id, self.start(id));
        self.set_unused(id, 0);
        let Run {
            parent,
            holders,
            children,
            ..
        } = std::mem::take(self.run_mut(id));
        assert_eq!(
            holders.len() + children.len(),
            0,
            "a freed run has no users"
        );
        self.run_mut(parent.run).children.remove(parent.depth, id);
        self.free.push(id);
        changes.push(Change::RunFreed { run: id });
    }

    /// Forgets the blocks of a run that are deeper than `after`.
    fn unlist(&mut self, id: RunId, after: u32) {
        let run = &self.runs[id.0 as usize];
        self.directory.remove(id, run.listed(after));
        self.blocks -= u64::from(run.end() - after);
        self.prepared = (BlockRef::ROOT, Tip::ROOT);
    }

    /// A run has a new end, at which another one may start.
    fn examine_last_child(&mut self, id: RunId) {
        if let Some((_, child)) = self.run(id).children.deepest() {
            self.examine_later(child);
        }
    }

    fn can_merge(&self, id: RunId) -> bool {
        let (run, parent) = (self.run(id), self.run(self.parent(id).run));
        let fits = run.start() == parent.end() && run.hashes.len() <= parent.room();
        fits && run.pins == 0
            && run.holders.len() > 0
            && run.holders.len() + run.children.len() <= MOVED_USERS_MAX
    }

    fn merge(&mut self, from: RunId, changes: &mut Vec<Change>) -> Merge {
        let run = self.run(from);
        let (into, hashes) = (
            run.parent.run,
            self.since(
                run.start(),
                BlockRef {
                    run: from,
                    depth: run.end(),
                },
            ),
        );
        self.grow(into, &hashes, changes);
        changes.push(Change::RunMerged {
            run: from,
            after: self.parent(from),
        });
        self.run_mut(into).has_lost |= self.run(from).has_lost;
        // If a run has path ids, all anchors before it have them, too.
        let paths = std::mem::take(&mut self.run_mut(from).paths);
        self.run_mut(into).paths.extend(paths);
        for (depth, child) in std::mem::take(&mut self.run_mut(from).children).to_vec() {
            self.run_mut(child).parent.run = into;
            self.run_mut(into).children.insert(depth, child);
        }
        self.examine_last_child(into);
        Merge {
            from,
            into,
            holders: self
                .run(from)
                .holders
                .to_vec()
                .into_iter()
                .map(|(_, slot)| slot)
                .collect(),
        }
    }

    /// Returns whether all counts are right and each block is needed or will be removed (I9). For tests and the
    /// simulator.
    pub(crate) fn is_consistent(&self) -> bool {
        let sum = |of: fn(&Run) -> usize| self.runs.iter().map(of).sum::<usize>() as u64;
        self.runs
            .iter()
            .all(|run| run.is_due || run.pins > 0 || run.unused > 0 || needed(run) == run.end())
            && sum(|run| run.hashes.len()) == self.blocks
            && sum(|run| run.unused as usize) == self.compaction.unused
            && sum(|run| run.children.len()) == self.runs() as u64
            && sum(|run| run.listed(run.start()).count()) == self.directory.len() as u64
    }
}

/// Returns the depth of the last block that a holder or another run needs.
fn needed(run: &Run) -> u32 {
    run.covered()
        .max(run.children.deepest().map_or(0, |(depth, _)| depth))
}

#[cfg(test)]
mod tests;
