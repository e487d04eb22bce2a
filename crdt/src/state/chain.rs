//! The chain store: a compressed prefix tree that holds every block hash in the replica exactly once.
//!
//! A *chain* is a prompt's sequence of block hashes. A block's *depth* is its position in the chain, counted from 1.
//! The tree's nodes are *runs* of up to [`RUN_BLOCKS_MAX`] consecutive blocks:
//!
//! ```text
//! depth     1   2   3   4   5   6
//! run 1     A ─ B ─ C ─ D ─ E          starts after depth 0 (the root), ends at depth 5
//!                   │
//! run 2             └── X ─ Y ─ Z      starts after depth 3, ends at depth 6
//! ```
//!
//! A run grows in place when its chain is extended. Unlike a radix tree node, it is never split: a branch becomes a new
//! run that points to a block in its parent. Insertion compares every hash along the way, so two chains stay distinct
//! even if they share a 64-bit hash (P2).
//!
//! A block is kept while a *holder* (a worker's cache) covers it, a child run depends on it, or a caller has *pinned*
//! it. Compaction removes all other blocks. Each change to the tree is appended to a `changes` list, from which the
//! router updates its read index.
//!
//! Run IDs are local, so peers refer to blocks by [`Tip`] or [`Address`]. To resolve these, a directory indexes the
//! *anchors* (every [`ANCHOR_BLOCKS`]th block) and the blocks that precede each run's first anchor.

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

/// The base allowance for unused blocks that wait for removal.
const UNUSED_BLOCKS_MIN: u64 = 16_384;
/// The allowance for unused blocks grows by one for every this many blocks in the store.
const BLOCKS_PER_UNUSED: u64 = 32;
/// A run with more holders and children than this is not merged into its parent, because each would have to be moved.
const MOVED_DEPENDENTS_MAX: usize = 64;

/// The chain would exceed [`CHAIN_BLOCKS_MAX`] blocks. The sender is at fault, and nothing was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooDeep;

/// A range of blocks: those after depth `start`, up to and including depth `end`.
pub(crate) type Depths = Range<u32>;

/// All chains in one replica.
///
/// Taking the replica's changes compacts the store, which invalidates every [`BlockRef`] that is not pinned.
#[derive(Clone, Debug)]
pub struct Chains {
    /// All runs, indexed by [`RunId`]. The first one is the root.
    runs: Vec<Run>,
    /// The IDs of freed runs, available for reuse.
    free_ids: Vec<RunId>,
    directory: Directory,
    compaction: Compaction,
    last_prepared: PreparedChain,
    /// The total number of blocks in all runs.
    blocks: u64,
}

/// The memoized result of [`Chains::prepare`]. The placement that follows needs the same tip several times.
#[derive(Clone, Copy, Debug)]
struct PreparedChain {
    end: BlockRef,
    tip: Tip,
}

impl PreparedChain {
    const ROOT: Self = Self {
        end: BlockRef::ROOT,
        tip: Tip::ROOT,
    };
}

impl Default for Chains {
    fn default() -> Self {
        Self {
            runs: vec![Run::default()],
            free_ids: Vec::new(),
            directory: Directory::default(),
            compaction: Compaction::default(),
            last_prepared: PreparedChain::ROOT,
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

    /// Inserts `hashes` after the block `from`, reusing any blocks that are already stored. Returns the last block.
    pub(crate) fn insert(
        &mut self,
        from: BlockRef,
        hashes: &[BlockHash],
        changes: &mut Vec<Change>,
    ) -> Result<BlockRef, TooDeep> {
        if hashes.len() > (CHAIN_BLOCKS_MAX - from.depth) as usize {
            return Err(TooDeep);
        }

        let mut cursor = from;
        let mut remaining = hashes;
        while let Some(&next) = remaining.first() {
            let run = self.run(cursor.run);
            let consumed = if run.hash(cursor.depth + 1) == Some(next) {
                // Follow the current run for as long as it matches.
                let offset = (cursor.depth - run.start()) as usize;
                run.hashes.common_prefix_len(offset, remaining)
            } else if let Some(child) = self.find_child(cursor, next) {
                // Enter an existing branch. The next iteration follows it.
                cursor = BlockRef {
                    run: child,
                    depth: self.start(child),
                };
                0
            } else {
                // The remaining blocks are new. Append them to the current run if possible, or else start a new run.
                let mut spare = if cursor.depth == run.end() {
                    run.spare_capacity()
                } else {
                    0
                };
                if spare == 0 {
                    cursor.run = self.add_run(cursor);
                    spare = RUN_BLOCKS_MAX as usize;
                }
                let appended = &remaining[..spare.min(remaining.len())];
                self.append(cursor.run, appended, changes);
                appended.len()
            };

            cursor.depth += consumed as u32;
            remaining = &remaining[consumed..];
        }
        Ok(cursor)
    }

    /// Returns the run that branches off at `parent` and starts with the hash `next`.
    fn find_child(&self, parent: BlockRef, next: BlockHash) -> Option<RunId> {
        // A deliberate bug for mutation testing: match on the hash alone, regardless of the parent.
        if mutant::is_active("paths-by-alias") {
            let alias = self
                .runs
                .iter()
                .position(|run| run.hash(run.start() + 1) == Some(next));
            return alias.map(|index| RunId(index as u32));
        }

        // Nothing branches off the end of a conversation. Checking this first avoids a CPU cache miss in the directory.
        let (deepest_branch, _) = self.run(parent.run).children.deepest()?;
        if deepest_branch < parent.depth {
            return None;
        }

        self.directory.find(parent.depth + 1, tag(next), |id| {
            let candidate = self.run(id);
            candidate.parent == parent && candidate.hashes[0] == next
        })
    }

    /// Creates an empty run that branches off at `parent`.
    fn add_run(&mut self, parent: BlockRef) -> RunId {
        let id = self.free_ids.pop().unwrap_or_else(|| {
            self.runs.push(Run::default());
            RunId(self.runs.len() as u32 - 1)
        });
        self.run_mut(id).parent = parent;
        self.run_mut(parent.run).children.insert(parent.depth, id);
        id
    }

    /// Appends `hashes` to a run, and indexes the new blocks.
    fn append(&mut self, id: RunId, hashes: &[BlockHash], changes: &mut Vec<Change>) {
        let run = &mut self.runs[id.0 as usize];
        let old_end = run.end();
        run.hashes.extend(hashes);
        debug_assert!(run.hashes.len() <= RUN_BLOCKS_MAX as usize);

        self.directory.insert(id, run.indexed_blocks(old_end));
        self.blocks += hashes.len() as u64;

        changes.push(Change::Run {
            run: id,
            start: run.start(),
            hashes: run.hashes.clone(),
        });
        self.schedule_compaction(id);
    }

    /// Records that a holder's deepest block in a run moved from `old_depth` to `new_depth`. A depth equal to the
    /// run's start means that the holder has no block in the run.
    pub(crate) fn set_holder_depth(
        &mut self,
        id: RunId,
        slot: HolderSlot,
        old_depth: u32,
        new_depth: u32,
    ) {
        if old_depth == new_depth {
            return;
        }

        let run = self.run_mut(id);
        run.has_lost_reference |= new_depth < old_depth;
        run.holders.remove(old_depth, slot);
        if new_depth > run.start() {
            run.holders.insert(new_depth, slot);
        }
        self.schedule_compaction(id);
    }

    /// Keeps `block` and its ancestors in the store until the matching call to [`Self::unpin`].
    pub(crate) fn pin(&mut self, block: BlockRef) {
        self.run_mut(block.run).pins += 1;
    }

    /// Releases one pin that was taken with [`Self::pin`].
    pub(crate) fn unpin(&mut self, block: BlockRef) {
        let run = self.run_mut(block.run);
        run.pins -= 1;
        run.has_lost_reference = true;
        self.schedule_compaction(block.run);
    }

    /// Returns the block that precedes a run.
    pub(crate) fn parent(&self, run: RunId) -> BlockRef {
        self.run(run).parent
    }

    /// Returns the depth of the block that precedes a run.
    pub(crate) fn start(&self, run: RunId) -> u32 {
        self.run(run).start()
    }

    /// Walks from `end` towards the root, and yields the chain's last block in each run along the way.
    pub fn ascend(&self, end: BlockRef) -> impl Iterator<Item = BlockRef> + '_ {
        std::iter::successors(Some(end), |block| Some(self.parent(block.run)))
            .take_while(|block| block.run != RunId::ROOT)
    }

    /// Walks a chain from depth `after` down to `end`, and yields the range of blocks in each run along the way. The
    /// iterator does not borrow the store.
    pub(crate) fn descend(
        &self,
        after: u32,
        end: BlockRef,
    ) -> impl Iterator<Item = (RunId, Depths)> + use<> {
        let deeper = self.ascend(end).take_while(|block| block.depth > after);
        let parts: SmallVec<[_; 4]> = deeper
            .map(|block| (block.run, after.max(self.start(block.run))..block.depth))
            .collect();
        parts.into_iter().rev()
    }

    /// Returns the ancestor of `end` at `depth`, or `end` itself if the chain is no longer than that.
    #[must_use]
    pub(crate) fn ancestor(&self, end: BlockRef, depth: u32) -> BlockRef {
        match self.ascend(end).find(|block| self.start(block.run) < depth) {
            Some(block) => BlockRef {
                run: block.run,
                depth: block.depth.min(depth),
            },
            None => BlockRef::ROOT,
        }
    }

    /// Returns the length of the common prefix of the chains that end at `left` and `right`.
    pub(crate) fn common_depth(&self, left: BlockRef, right: BlockRef) -> u32 {
        let left_depths: BTreeMap<RunId, u32> = self
            .ascend(left)
            .map(|block| (block.run, block.depth))
            .collect();

        for block in self.ascend(right) {
            if let Some(&left_depth) = left_depths.get(&block.run) {
                return block.depth.min(left_depth);
            }
        }
        0
    }

    /// Returns the hashes for a range of blocks within one run.
    pub(crate) fn hashes(
        &self,
        run: RunId,
        depths: Depths,
    ) -> impl Iterator<Item = BlockHash> + '_ {
        self.run(run).slices(depths).flatten().copied()
    }

    /// Returns a reference-counted handle to all of a run's hashes.
    pub(crate) fn shared_hashes(&self, run: RunId) -> Hashes {
        self.run(run).hashes.clone()
    }

    /// Returns a chain's hashes after depth `after`, up to and including the block `end`.
    #[must_use]
    pub fn hashes_after(&self, after: u32, end: BlockRef) -> Vec<BlockHash> {
        let mut hashes = Vec::with_capacity(end.depth.saturating_sub(after) as usize);
        for (run, depths) in self.descend(after, end) {
            for slice in self.run(run).slices(depths) {
                hashes.extend_from_slice(slice);
            }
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
        self.runs.len() - 1 - self.free_ids.len()
    }
}

/// Conversions between local block references and the tips and addresses that peers exchange.
///
/// A tip contains a *path ID*, a 128-bit hash over the whole chain. To avoid rehashing from the root, runs cache the
/// path IDs of their anchors once a placement needs them. Other path IDs are computed from the nearest cached one.
impl Chains {
    /// Returns the block that `tip` identifies, or `None` if its chain is not stored.
    #[must_use]
    pub fn resolve(&self, tip: Tip) -> Option<BlockRef> {
        if self.last_prepared.tip == tip {
            return Some(self.last_prepared.end);
        }
        self.find(tip.depth, tip.tags, |block| self.path(block) == tip.path)
    }

    /// Returns the block at `address`, considering only the runs that `accepts_run` allows.
    pub(crate) fn locate(
        &self,
        address: Address,
        accepts_run: impl Fn(RunId) -> bool,
    ) -> Option<BlockRef> {
        self.find(address.depth, address.tags(), |block| {
            self.hash(block) == address.hash && accepts_run(block.run)
        })
    }

    /// Searches the directory for the block at `depth`. `tags` holds 32 bits of the block's hash and of its anchor's
    /// hash. Tags can collide, so `is_match` must confirm each candidate.
    fn find(
        &self,
        depth: u32,
        tags: Tags,
        is_match: impl Fn(BlockRef) -> bool,
    ) -> Option<BlockRef> {
        if depth == 0 {
            return is_match(BlockRef::ROOT).then_some(BlockRef::ROOT);
        }

        let contains_block = |run| {
            self.run(run).hash(depth).map(tag) == Some(tags.block)
                && is_match(BlockRef { run, depth })
        };

        // Most blocks are in the same run as their anchor. All others have their own directory entry.
        let run = self
            .directory
            .find(anchor_depth(depth), tags.anchor, contains_block)
            .or_else(|| self.directory.find(depth, tags.block, contains_block))?;
        Some(BlockRef { run, depth })
    }

    fn hash(&self, block: BlockRef) -> BlockHash {
        self.run(block.run)
            .hash(block.depth)
            .unwrap_or(Address::ROOT.hash)
    }

    /// Returns the address of a block.
    pub(crate) fn address(&self, block: BlockRef) -> Address {
        let anchor = self.ancestor(block, anchor_depth(block.depth));
        Address {
            depth: block.depth,
            hash: self.hash(block),
            anchor: tag(self.hash(anchor)),
        }
    }

    /// Returns the tip of the chain that ends at `block`.
    #[must_use]
    pub fn tip(&self, block: BlockRef) -> Tip {
        if self.last_prepared.end == block {
            return self.last_prepared.tip;
        }
        Tip {
            path: self.path(block),
            depth: block.depth,
            tags: self.address(block).tags(),
        }
    }

    /// Computes the path ID of the chain that ends at `block`, starting from the nearest cached path ID.
    fn path(&self, block: BlockRef) -> PathId {
        let (cached_depth, cached_path) = self.last_cached_path(block);
        self.descend(cached_depth, block)
            .fold(cached_path, |path, (run, depths)| {
                self.run(run).slices(depths).fold(path, PathId::extend)
            })
    }

    /// Returns the depth and path ID of the chain's deepest anchor with a cached path ID, falling back to the root.
    fn last_cached_path(&self, end: BlockRef) -> (u32, PathId) {
        self.ascend(end)
            .find_map(|block| self.run(block.run).last_cached_path(block.depth))
            .unwrap_or((0, PathId::ROOT))
    }

    /// Prepares the chain that ends at `end` for a placement, by caching the path IDs of all its anchors. Returns the
    /// chain's tip.
    pub(crate) fn prepare(&mut self, end: BlockRef) -> Tip {
        if self.last_prepared.end == end {
            return self.last_prepared.tip;
        }

        let (mut depth, mut path) = self.last_cached_path(end);
        for (id, depths) in self.descend(depth, end) {
            // Move the cache out of the run, so that it can grow while the run's hashes are borrowed.
            let run = self.run_mut(id);
            let mut anchor_paths = std::mem::take(&mut run.anchor_paths);
            let uncached_anchors = run
                .anchor_count(depths.end)
                .saturating_sub(anchor_paths.len());
            anchor_paths.reserve_exact(uncached_anchors);

            for mut hashes in run.slices(depths) {
                while let Some(up_to_anchor) = hashes.split_off(..blocks_to_next_anchor(depth)) {
                    depth += up_to_anchor.len() as u32;
                    path = path.extend(up_to_anchor);
                    anchor_paths.push(path);
                }

                // The rest of this slice ends before the next anchor.
                depth += hashes.len() as u32;
                path = path.extend(hashes);
            }
            run.anchor_paths = anchor_paths;
        }

        let tip = Tip {
            path,
            depth: end.depth,
            tags: self.address(end).tags(),
        };
        self.last_prepared = PreparedChain { end, tip };
        tip
    }
}

/// A piece of a chain, in the form in which it is sent to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainChunk {
    /// The tip of a prefix that the peer already has.
    pub base: Tip,
    /// The hashes that follow `base`, at most [`RUN_BLOCKS_MAX`] of them.
    pub hashes: Vec<BlockHash>,
}

impl ChainChunk {
    /// Returns the encoded size: the base, a length prefix and the hashes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        Tip::BYTES + size_of::<u16>() + size_of::<BlockHash>() * self.hashes.len()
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

/// Sending chains to peers. A placement carries only a tip, so a peer needs the chain's hashes (its *content*) before
/// it can apply the placement.
impl Chains {
    /// Returns how many leading blocks of the chain up to `end` some worker's cache holds. Every replica that has
    /// applied the same ops stores these blocks too.
    #[must_use]
    pub fn covered_depth(&self, end: BlockRef) -> u32 {
        let covered = self.last_known(end, &|run| self.run(run).covered_depth());
        covered.depth
    }

    /// Returns a chain's hashes after depth `after`, up to and including the block `end`, in as few chunks as possible.
    pub fn chunks_after(&self, after: u32, end: BlockRef) -> impl Iterator<Item = ChainChunk> + '_ {
        let starts = (after..end.depth).step_by(RUN_BLOCKS_MAX as usize);
        starts.map(move |start| ChainChunk {
            base: self.tip(self.ancestor(end, start)),
            hashes: self.hashes_after(start, self.ancestor(end, start + RUN_BLOCKS_MAX)),
        })
    }

    /// Returns the deepest block on the path to `end` that a peer already has.
    ///
    /// `peer_depth` returns the depth up to which the peer has a run, or 0 if it has none of the run.
    fn last_known(&self, end: BlockRef, peer_depth: &dyn Fn(RunId) -> u32) -> BlockRef {
        for block in self.ascend(end) {
            let depth = block.depth.min(peer_depth(block.run));
            if depth > self.start(block.run) {
                return BlockRef {
                    run: block.run,
                    depth,
                };
            }
        }
        BlockRef::ROOT
    }

    /// Returns the part of the chain up to `end` that a peer lacks, as one chunk per run. `peer_depth` returns the
    /// depth up to which the peer has a run, or 0 if it has none of the run.
    ///
    /// The result is limited to `bytes_max`, except that the first chunk is always included to guarantee progress.
    #[must_use]
    pub fn missing(
        &self,
        end: BlockRef,
        peer_depth: &dyn Fn(RunId) -> u32,
        bytes_max: usize,
    ) -> MissingContent {
        let mut base = self.last_known(end, peer_depth);
        let mut chunks = Vec::new();
        let mut remaining_bytes = bytes_max;

        for (run, depths) in self.descend(base.depth, end) {
            let chunk_end = BlockRef {
                run,
                depth: depths.end,
            };
            let chunk = ChainChunk {
                base: self.tip(base),
                hashes: self.hashes_after(base.depth, chunk_end),
            };
            if chunk.bytes() > remaining_bytes && !chunks.is_empty() {
                return MissingContent {
                    chunks,
                    is_complete: false,
                };
            }

            remaining_bytes = remaining_bytes.saturating_sub(chunk.bytes());
            chunks.push((chunk_end, chunk));
            base = chunk_end;
        }

        MissingContent {
            chunks,
            is_complete: true,
        }
    }
}

/// Pending compaction work.
#[derive(Clone, Debug, Default)]
struct Compaction {
    /// Runs that have changed since the last compaction.
    changed_runs: Vec<RunId>,
    /// Runs whose unused blocks wait for removal, oldest first. An entry may be stale, which at worst shortens that
    /// run's grace period.
    removal_queue: VecDeque<RunId>,
    /// The total number of unused blocks in the queued runs.
    unused_blocks: u64,
    /// The configured upper bound for `unused_blocks`.
    unused_max: u64,
    /// Whether to drain the whole queue, regardless of the allowance.
    is_flushing: bool,
}

impl Compaction {
    /// Dequeues the oldest run if the removal queue exceeds its allowance or is being flushed. The allowance depends on
    /// `total_blocks`, the size of the whole store.
    fn next_run_to_trim(&mut self, total_blocks: u64) -> Option<RunId> {
        if self.removal_queue.is_empty() {
            self.is_flushing = false;
            return None;
        }

        let allowance = (UNUSED_BLOCKS_MIN + total_blocks / BLOCKS_PER_UNUSED).min(self.unused_max);
        let exceeds_allowance =
            self.unused_blocks > allowance || self.removal_queue.len() as u64 > allowance;
        if self.is_flushing || exceeds_allowance {
            self.removal_queue.pop_front()
        } else {
            None
        }
    }
}

/// A run merge in progress: the blocks in `from` have been appended to `into`. To complete it, the caller moves each
/// holder's coverage and then calls [`Chains::free`] on `from`.
#[derive(Debug)]
pub(crate) struct Merge {
    pub(crate) from: RunId,
    pub(crate) into: RunId,
    pub(crate) holders: Vec<HolderSlot>,
}

/// Compaction keeps the store's memory bounded (I9). It runs whenever the replica's changes are taken, and has two
/// jobs:
///
/// - **Garbage collection.** Blocks without a holder wait in a FIFO queue before they are removed. During this grace
///   period, an op that is still in transit, or that a peer pulls a moment later, can find its chain. The queue holds
///   16,384 blocks plus about 3 % of the store, up to a configured maximum, regardless of how many ops the logs retain.
/// - **Path compression.** A run that starts exactly at its parent's end is merged into the parent, provided that both
///   have few holders and the run has few children.
impl Chains {
    /// Limits the number of unused blocks that may wait for removal.
    pub(crate) const fn set_unused_max(&mut self, blocks: u64) {
        self.compaction.unused_max = blocks;
    }

    /// Makes the next compaction remove all unused blocks.
    pub(crate) const fn flush(&mut self) {
        self.compaction.is_flushing = true;
    }

    /// Schedules a run for the next compaction, unless it is already scheduled.
    fn schedule_compaction(&mut self, id: RunId) {
        if id == RunId::ROOT {
            return;
        }
        let run = self.run_mut(id);
        if !run.needs_compaction {
            run.needs_compaction = true;
            self.compaction.changed_runs.push(id);
        }
    }

    /// Compacts the store, and returns `None` once no work is left.
    ///
    /// Stops early when it merges two runs, because the store cannot update the holders itself. The caller must
    /// complete the returned [`Merge`], and then call this method again.
    pub(crate) fn compact(&mut self, changes: &mut Vec<Change>) -> Option<Merge> {
        loop {
            while let Some(id) = self.compaction.changed_runs.pop() {
                // The flag is already clear if the run was freed after it was scheduled.
                if !std::mem::take(&mut self.run_mut(id).needs_compaction) {
                    continue;
                }
                if self.can_merge(id) {
                    return Some(self.merge_into_parent(id, changes));
                }
                self.queue_unused_blocks(id, changes);
            }

            // Trimming can make another run mergeable, so check the changed runs again afterwards.
            let oldest = self.compaction.next_run_to_trim(self.blocks)?;
            self.set_unused(oldest, 0);
            self.trim(oldest, changes);
        }
    }

    /// Recounts the blocks at the end of a run that have no holder, and queues the run if it has any. The blocks in a
    /// pinned run always count as used.
    fn queue_unused_blocks(&mut self, id: RunId, changes: &mut Vec<Change>) {
        let run = self.run_mut(id);
        let has_lost_reference = std::mem::take(&mut run.has_lost_reference);
        if has_lost_reference && run.covered_depth() < run.end() {
            changes.push(Change::Unused {
                run: id,
                after: run.covered_depth(),
            });
        }

        let unused_blocks = if run.pins > 0 {
            0
        } else {
            run.end() - run.covered_depth()
        };
        let is_queued = run.unused_blocks > 0;
        if unused_blocks > 0 && !is_queued {
            self.compaction.removal_queue.push_back(id);
        }
        self.set_unused(id, unused_blocks);
    }

    /// Sets a run's unused block count, and adjusts the total.
    fn set_unused(&mut self, id: RunId, blocks: u32) {
        let previous = std::mem::replace(&mut self.run_mut(id).unused_blocks, blocks);
        self.compaction.unused_blocks += u64::from(blocks);
        self.compaction.unused_blocks -= u64::from(previous);
    }

    /// Removes the blocks in a run that no holder or child needs. If that frees the whole run, continues with its
    /// parent.
    fn trim(&mut self, mut id: RunId, changes: &mut Vec<Change>) {
        loop {
            let run = self.run(id);
            let is_in_grace_period = run.unused_blocks > 0;
            if run.pins > 0 || is_in_grace_period {
                return;
            }

            let needed_depth = run.needed_depth();
            if needed_depth == run.end() {
                return;
            }
            if needed_depth > run.start() {
                self.truncate(id, needed_depth, changes);
                return;
            }

            let parent = run.parent.run;
            self.free(id, changes);
            id = parent;
        }
    }

    /// Shortens a run so that it ends at `depth`. At least one block must remain.
    fn truncate(&mut self, id: RunId, depth: u32, changes: &mut Vec<Change>) {
        debug_assert!(depth > self.start(id), "an empty run must be freed instead");
        self.unindex(id, depth);

        let run = self.run_mut(id);
        run.hashes.truncate((depth - run.start()) as usize);
        run.anchor_paths.truncate(run.anchor_count(depth));
        run.anchor_paths.shrink_to(2 * run.anchor_paths.len());

        changes.push(Change::Unused {
            run: id,
            after: run.covered_depth(),
        });
        changes.push(Change::Run {
            run: id,
            start: run.start(),
            hashes: run.hashes.clone(),
        });
        self.schedule_deepest_child(id);
    }

    /// Removes a run from the tree, and recycles its ID. The run must have no holders or children.
    pub(crate) fn free(&mut self, id: RunId, changes: &mut Vec<Change>) {
        self.unindex(id, self.start(id));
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
            "a freed run must have no holders or children"
        );

        self.run_mut(parent.run).children.remove(parent.depth, id);
        self.free_ids.push(id);
        changes.push(Change::RunFreed { run: id });
    }

    /// Removes a run's blocks deeper than `after` from the directory and the block count, before they are dropped.
    fn unindex(&mut self, id: RunId, after: u32) {
        let run = &self.runs[id.0 as usize];
        self.directory.remove(id, run.indexed_blocks(after));
        self.blocks -= u64::from(run.end() - after);

        // The memoized chain may end at one of the dropped blocks.
        self.last_prepared = PreparedChain::ROOT;
    }

    /// Schedules a run's deepest child for compaction after the run's end has moved. If the child starts exactly at the
    /// new end, the two may now be mergeable.
    fn schedule_deepest_child(&mut self, id: RunId) {
        if let Some((_, child)) = self.run(id).children.deepest() {
            self.schedule_compaction(child);
        }
    }

    /// Returns whether a run can be appended to its parent, and is both in use and cheap to move.
    fn can_merge(&self, id: RunId) -> bool {
        let run = self.run(id);
        let parent = self.run(run.parent.run);
        let fits_in_parent =
            run.start() == parent.end() && run.hashes.len() <= parent.spare_capacity();

        fits_in_parent
            && run.pins == 0
            && run.holders.len() > 0
            && run.holders.len() + run.children.len() <= MOVED_DEPENDENTS_MAX
    }

    /// Appends the run `from` to its parent, and moves its cached path IDs and its children there. The returned
    /// [`Merge`] lists the holders, which the caller still has to move.
    fn merge_into_parent(&mut self, from: RunId, changes: &mut Vec<Change>) -> Merge {
        let run = self.run(from);
        let into = run.parent.run;
        let last_block = BlockRef {
            run: from,
            depth: run.end(),
        };
        let hashes = self.hashes_after(run.start(), last_block);

        self.append(into, &hashes, changes);
        changes.push(Change::RunMerged {
            run: from,
            after: self.parent(from),
        });
        // If the child lost a holder or pin, its unused blocks must still be reported, now as part of the parent.
        self.run_mut(into).has_lost_reference |= self.run(from).has_lost_reference;

        // Path IDs are cached from the root down. If `from` has any, the parent's list is complete, so appending them
        // leaves no gap.
        let anchor_paths = std::mem::take(&mut self.run_mut(from).anchor_paths);
        self.run_mut(into).anchor_paths.extend(anchor_paths);

        let children = std::mem::take(&mut self.run_mut(from).children);
        for (depth, child) in children.to_vec() {
            self.run_mut(child).parent.run = into;
            self.run_mut(into).children.insert(depth, child);
        }
        self.schedule_deepest_child(into);

        let holders = self.run(from).holders.to_vec();
        Merge {
            from,
            into,
            holders: holders.into_iter().map(|(_, slot)| slot).collect(),
        }
    }

    /// Returns whether all counters are correct and no block has leaked: each one is either needed or scheduled for
    /// removal (I9). Intended for tests and the simulator.
    pub(crate) fn is_consistent(&self) -> bool {
        let has_no_leaks = self.runs.iter().all(|run| {
            run.needs_compaction
                || run.pins > 0
                || run.unused_blocks > 0
                || run.needed_depth() == run.end()
        });
        let total = |count: fn(&Run) -> usize| self.runs.iter().map(count).sum::<usize>() as u64;

        has_no_leaks
            && total(|run| run.hashes.len()) == self.blocks
            && total(|run| run.unused_blocks as usize) == self.compaction.unused_blocks
            && total(|run| run.children.len()) == self.runs() as u64
            && total(|run| run.indexed_blocks(run.start()).count()) == self.directory.len() as u64
    }
}

/// Returns the distance from `depth` to the next deeper anchor.
const fn blocks_to_next_anchor(depth: u32) -> usize {
    (ANCHOR_BLOCKS - depth % ANCHOR_BLOCKS) as usize
}

#[cfg(test)]
mod tests;
