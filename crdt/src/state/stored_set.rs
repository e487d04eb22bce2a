//! The stored coverage of one holder: intervals in the runs of the chain store.
//!
//! Most runs have one interval, from their start. There are more where the engine has evicted a middle block. The chain
//! store keeps the blocks before each stored one, so that a gap can be closed again.
//!
//! Digest and count depend on the blocks only, not on the runs.

use smallvec::SmallVec;

use super::address::{Address, BlockRef, RunId};
use super::chain::{Chains, Depths};
use super::shared::Shared;
use super::stored::{Added, Removed};
use crate::change::{Change, HolderSlot};
use crate::digest::Digest;
use crate::hash::BlockHash;
use crate::table::Table;

/// Intervals of one run in ascending order, with a gap between any two.
type Intervals = SmallVec<[Depths; 2]>;

/// Stored blocks of one holder.
#[derive(Clone, Debug)]
pub struct StoredSet {
    slot: HolderSlot,
    /// Hash of the holder's keyspace and lane.
    pub(super) lane_hash: u64,
    /// Whether the worker has a layout, so that the index needs all intervals and not only the first.
    pub(super) reports_spans: bool,
    runs: Table<RunId, Intervals>,
    count: usize,
    digest: Digest,
}

impl StoredSet {
    pub(super) fn new(slot: HolderSlot, lane_hash: u64, reports_spans: bool) -> Self {
        Self {
            slot,
            lane_hash,
            reports_spans,
            runs: Table::default(),
            count: 0,
            digest: Digest::default(),
        }
    }

    /// Finds a block in the holder's own runs. A faulty engine of another worker can report the same hash after other
    /// blocks.
    fn locate(&self, chains: &Chains, address: Address) -> Option<BlockRef> {
        chains.locate(address, |run| self.runs.contains_key(&run))
    }

    /// Adds blocks. Blocks after an unknown address are ignored: only a faulty publisher sends them.
    pub(super) fn add(&mut self, shared: &mut Shared, added: &Added) {
        let Some(after) = self
            .locate(&shared.chains, added.after)
            .or_else(|| shared.chains.locate(added.after, |_| true))
        else {
            return;
        };
        let Ok(end) = shared
            .chains
            .insert(after, &added.hashes, &mut shared.changes)
        else {
            return;
        };
        for (run, depths) in shared.chains.descend(after.depth + added.skipped, end) {
            self.set(shared, run, depths, true);
        }
    }

    /// Removes blocks.
    pub(super) fn remove(&mut self, shared: &mut Shared, removed: Removed) {
        let Some(last) = self.locate(&shared.chains, removed.last) else {
            return;
        };
        for (run, depths) in shared
            .chains
            .descend(last.depth.saturating_sub(removed.blocks), last)
        {
            self.set(shared, run, depths, false);
        }
    }

    /// Adds or removes blocks of one run.
    fn set(&mut self, shared: &mut Shared, run: RunId, depths: Depths, is_stored: bool) {
        let (start, intervals) = (shared.chains.start(run), self.runs.entry(run).or_default());
        let before = extent(intervals, start);
        for old in take(intervals, &depths) {
            self.count -= old.len();
            self.digest
                .remove(digest_of(shared.chains.hashes(run, old)));
        }
        if is_stored {
            self.count += depths.len();
            self.digest
                .add(digest_of(shared.chains.hashes(run, depths.clone())));
            put(intervals, depths.clone());
        }
        let after = extent(intervals, start);
        if intervals.is_empty() {
            self.runs.remove(&run);
        }
        let (chains, slot) = (&mut shared.chains, self.slot);
        chains.set_holder(run, slot, before.deepest, after.deepest);
        if self.reports_spans {
            self.report_span(shared, run, depths, is_stored);
        } else {
            shared.set_reach(run, slot, before.reach, after.reach);
        }
    }

    fn report_span(&self, shared: &mut Shared, run: RunId, depths: Depths, is_held: bool) {
        shared.changes.push(Change::Span {
            slot: self.slot,
            run,
            run_start: shared.chains.start(run),
            depths,
            is_held,
        });
    }

    /// Reports all blocks to the index, as added or as removed.
    pub(super) fn report_all(&self, shared: &mut Shared, is_held: bool) {
        for (run, intervals) in self.sorted(&shared.chains) {
            let start = shared.chains.start(run);
            let reach = extent(intervals, start).reach;
            if self.reports_spans {
                for depths in intervals {
                    self.report_span(shared, run, depths.clone(), is_held);
                }
            } else if is_held {
                shared.set_reach(run, self.slot, start, reach);
            } else {
                shared.set_reach(run, self.slot, reach, start);
            }
        }
    }

    /// Moves the blocks of a run that is merged into its parent.
    pub(super) fn move_run(&mut self, shared: &mut Shared, from: RunId, into: RunId) {
        for depths in self.runs[&from].clone() {
            self.set(shared, from, depths.clone(), false);
            self.set(shared, into, depths, true);
        }
    }

    /// Removes all blocks and frees the slot.
    pub(super) fn free(self, shared: &mut Shared) {
        self.report_all(shared, false);
        for (run, intervals) in self.sorted(&shared.chains) {
            let start = shared.chains.start(run);
            let deepest = extent(intervals, start).deepest;
            shared.chains.set_holder(run, self.slot, deepest, start);
        }
        shared.free_slot(self.slot);
    }

    /// Returns the runs, each after its ancestors.
    fn sorted(&self, chains: &Chains) -> Vec<(RunId, &Intervals)> {
        let mut runs: Vec<_> = self
            .runs
            .iter()
            .map(|(run, intervals)| (*run, intervals))
            .collect();
        runs.sort_unstable_by_key(|(run, _)| (chains.start(*run), *run));
        runs
    }

    /// Returns all blocks for another replica. `sent` has the depth up to which it has each run.
    pub(super) fn whole(&self, chains: &Chains, sent: &mut Table<RunId, u32>) -> Vec<Added> {
        let mut all = Vec::new();
        for (run, intervals) in self.sorted(chains) {
            for depths in intervals {
                let end = BlockRef {
                    run,
                    depth: depths.end,
                };
                let shared = chains
                    .ascend(end)
                    .find_map(|at| Some(at.depth.min(*sent.get(&at.run)?)));
                let after = chains.ancestor(end, depths.start.min(shared.unwrap_or(0)));
                for (run, depths) in chains.descend(after.depth, end) {
                    let known = sent.entry(run).or_default();
                    *known = depths.end.max(*known);
                }
                let hashes = chains.since(after.depth, end);
                all.push(Added {
                    after: chains.address(after),
                    hashes,
                    skipped: depths.start - after.depth,
                });
            }
        }
        all
    }

    /// Returns the blocks, in no particular order.
    pub fn blocks<'a>(&'a self, chains: &'a Chains) -> impl Iterator<Item = BlockHash> + 'a {
        self.runs.iter().flat_map(|(run, all)| {
            all.iter()
                .flat_map(|depths| chains.hashes(*run, depths.clone()))
        })
    }

    /// Returns the number of blocks.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.count
    }

    /// Returns the digest of the blocks.
    #[must_use]
    pub const fn digest(&self) -> Digest {
        self.digest
    }

    pub(super) fn is_consistent(&self, chains: &Chains) -> bool {
        self.count > 0
            && self.count == self.blocks(chains).count()
            && self.digest == digest_of(self.blocks(chains))
    }
}

fn digest_of(blocks: impl Iterator<Item = BlockHash>) -> Digest {
    let mut digest = Digest::default();
    blocks.for_each(|block| digest.add(Digest::of(&block.0.to_be_bytes())));
    digest
}

/// The depths of a holder in a run. The start of the run stands for no block.
#[derive(Clone, Copy)]
struct Extent {
    /// The last block before the first gap.
    reach: u32,
    /// The last block.
    deepest: u32,
}

fn extent(intervals: &[Depths], start: u32) -> Extent {
    let reach = intervals
        .first()
        .filter(|first| first.start == start)
        .map_or(start, |first| first.end);
    Extent {
        reach,
        deepest: intervals.last().map_or(start, |last| last.end),
    }
}

/// Removes and returns the parts of the intervals that are within `depths`.
fn take(intervals: &mut Intervals, depths: &Depths) -> Intervals {
    let mut taken = Intervals::new();
    let mut nth = intervals.partition_point(|old| old.end <= depths.start);
    while intervals.get(nth).is_some_and(|old| old.start < depths.end) {
        let old = intervals.remove(nth);
        taken.push(old.start.max(depths.start)..old.end.min(depths.end));
        for rest in [old.start..depths.start, depths.end..old.end] {
            if !rest.is_empty() {
                intervals.insert(nth, rest);
                nth += 1;
            }
        }
    }
    taken
}

/// Adds an interval that overlaps no other one, and joins it with its neighbours.
fn put(intervals: &mut Intervals, mut depths: Depths) {
    let nth = intervals.partition_point(|old| old.end < depths.start);
    while intervals
        .get(nth)
        .is_some_and(|old| old.start <= depths.end)
    {
        let old = intervals.remove(nth);
        depths = old.start.min(depths.start)..old.end.max(depths.end);
    }
    intervals.insert(nth, depths);
}
