//! The set of blocks in one cache (a *holder*), as reported by the engine's KV events.
//!
//! The block hashes live in the replica's chain store, a prefix tree whose nodes are *runs* of consecutive blocks. For
//! each run, this set records the depth intervals that the holder has. An interval `start..end` contains the blocks
//! after depth `start`, up to and including depth `end`.
//!
//! Most runs have a single interval that begins at the run's start. Gaps appear when the engine evicts a block from the
//! middle of a chain. The chain store keeps the ancestors of every held block, so a gap can be filled again later.
//!
//! The digest and the count depend only on the blocks, and not on how this replica divides them into runs.

use smallvec::SmallVec;

use super::address::{Address, BlockRef, RunId};
use super::chain::{Chains, Depths};
use super::shared::Shared;
use super::stored::{Added, Removed};
use crate::change::{Change, HolderSlot};
use crate::digest::Digest;
use crate::hash::BlockHash;
use crate::table::Table;

/// The held intervals within one run, in ascending order. Intervals never overlap or touch.
type Intervals = SmallVec<[Depths; 2]>;

/// Whether a holder has a range of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Held,
    Absent,
}

/// The blocks that one holder has, according to its engine's KV events.
#[derive(Clone, Debug)]
pub struct StoredSet {
    slot: HolderSlot,
    /// Hash of the holder's keyspace and lane.
    pub(super) lane_hash: u64,
    /// Whether the router's read index needs every interval, rather than just each run's gapless prefix. This is the
    /// case for workers with a layout (hybrid models and offloading), which can reuse blocks beyond a gap.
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

    /// Finds a block within the runs that this holder uses. The search is restricted because another worker's faulty
    /// engine could have reported the same hash under a different prefix.
    fn locate(&self, chains: &Chains, address: Address) -> Option<BlockRef> {
        chains.locate(address, |run| self.runs.contains_key(&run))
    }

    /// Adds a range of blocks. The entry is ignored if its parent block is unknown or the chain would be too long,
    /// which only a faulty publisher can cause.
    pub(super) fn add(&mut self, shared: &mut Shared, added: &Added) {
        // Prefer this holder's runs, but the parent may also lie in a run in which the holder has no blocks.
        let parent = self
            .locate(&shared.chains, added.after)
            .or_else(|| shared.chains.locate(added.after, |_| true));
        let Some(parent) = parent else {
            return;
        };
        let Ok(end) = shared
            .chains
            .insert(parent, &added.hashes, &mut shared.changes)
        else {
            return;
        };

        // The skipped hashes only bridge a gap. They enter the chain store, but not this set.
        for (run, depths) in shared.chains.descend(parent.depth + added.skipped, end) {
            self.set_range(shared, run, depths, Presence::Held);
        }
    }

    /// Removes a range of blocks. The entry is ignored if its last block is unknown.
    pub(super) fn remove(&mut self, shared: &mut Shared, removed: Removed) {
        let Some(last) = self.locate(&shared.chains, removed.last) else {
            return;
        };

        let keep_depth = last.depth.saturating_sub(removed.blocks);
        for (run, depths) in shared.chains.descend(keep_depth, last) {
            self.set_range(shared, run, depths, Presence::Absent);
        }
    }

    /// Marks a range of blocks within one run as held or absent, and notifies the chain store and the read index.
    fn set_range(&mut self, shared: &mut Shared, run: RunId, depths: Depths, presence: Presence) {
        let run_start = shared.chains.start(run);
        let intervals = self.runs.entry(run).or_default();
        let old_extent = extent(intervals, run_start);

        // Clear the range even when adding, so that blocks that are already held are not counted twice.
        for removed in remove_range(intervals, &depths) {
            self.count -= removed.len();
            self.digest
                .remove(digest_blocks(shared.chains.hashes(run, removed)));
        }
        if presence == Presence::Held {
            self.count += depths.len();
            self.digest
                .add(digest_blocks(shared.chains.hashes(run, depths.clone())));
            insert_range(intervals, depths.clone());
        }

        let new_extent = extent(intervals, run_start);
        if intervals.is_empty() {
            self.runs.remove(&run);
        }

        shared
            .chains
            .set_holder_depth(run, self.slot, old_extent.deepest, new_extent.deepest);
        if self.reports_spans {
            self.report_span(shared, run, depths, presence);
        } else {
            shared.report_covered_prefix(
                run,
                self.slot,
                old_extent.prefix_end,
                new_extent.prefix_end,
            );
        }
    }

    fn report_span(&self, shared: &mut Shared, run: RunId, depths: Depths, presence: Presence) {
        shared.changes.push(Change::Span {
            slot: self.slot,
            run,
            run_start: shared.chains.start(run),
            depths,
            is_held: presence == Presence::Held,
        });
    }

    /// Reports every block in the set to the read index, as either held or absent. The set itself does not change.
    pub(super) fn report_all(&self, shared: &mut Shared, presence: Presence) {
        for (run, intervals) in self.sorted_runs(&shared.chains) {
            if self.reports_spans {
                for depths in intervals {
                    self.report_span(shared, run, depths.clone(), presence);
                }
                continue;
            }

            let run_start = shared.chains.start(run);
            let prefix_end = extent(intervals, run_start).prefix_end;
            match presence {
                Presence::Held => {
                    shared.report_covered_prefix(run, self.slot, run_start, prefix_end)
                }
                Presence::Absent => {
                    shared.report_covered_prefix(run, self.slot, prefix_end, run_start)
                }
            }
        }
    }

    /// Moves the intervals from the run `from` to its parent `into`, after the chain store has merged the two.
    pub(super) fn move_run(&mut self, shared: &mut Shared, from: RunId, into: RunId) {
        for depths in self.runs[&from].clone() {
            self.set_range(shared, from, depths.clone(), Presence::Absent);
            self.set_range(shared, into, depths, Presence::Held);
        }
    }

    /// Removes all blocks and frees the slot.
    pub(super) fn free(self, shared: &mut Shared) {
        self.report_all(shared, Presence::Absent);
        for (run, intervals) in self.sorted_runs(&shared.chains) {
            let start = shared.chains.start(run);
            let deepest = extent(intervals, start).deepest;
            shared
                .chains
                .set_holder_depth(run, self.slot, deepest, start);
        }
        shared.free_slot(self.slot);
    }

    /// Returns the runs in a deterministic order in which ancestors come before their descendants.
    fn sorted_runs(&self, chains: &Chains) -> Vec<(RunId, &Intervals)> {
        let mut runs: Vec<_> = self
            .runs
            .iter()
            .map(|(run, intervals)| (*run, intervals))
            .collect();
        runs.sort_unstable_by_key(|(run, _)| (chains.start(*run), *run));
        runs
    }

    /// Exports the set as a list of additions, one per interval, from which another replica can rebuild it.
    ///
    /// `sent_depths` tracks the depth up to which earlier additions contain each run, and is updated along the way.
    pub(super) fn export(
        &self,
        chains: &Chains,
        sent_depths: &mut Table<RunId, u32>,
    ) -> Vec<Added> {
        let mut additions = Vec::new();
        for (run, intervals) in self.sorted_runs(chains) {
            for interval in intervals {
                let end = BlockRef {
                    run,
                    depth: interval.end,
                };

                // Attach the interval to its deepest ancestor that the receiver already knows. The blocks in between
                // are sent too, but marked as skipped.
                let known_depth = chains.ascend(end).find_map(|block| {
                    let sent_depth = sent_depths.get(&block.run)?;
                    Some(block.depth.min(*sent_depth))
                });
                let base = chains.ancestor(end, interval.start.min(known_depth.unwrap_or(0)));
                additions.push(Added {
                    after: chains.address(base),
                    hashes: chains.hashes_after(base.depth, end),
                    skipped: interval.start - base.depth,
                });

                for (sent_run, depths) in chains.descend(base.depth, end) {
                    let sent_depth = sent_depths.entry(sent_run).or_default();
                    *sent_depth = depths.end.max(*sent_depth);
                }
            }
        }
        additions
    }

    /// Returns the blocks, in no particular order.
    pub fn blocks<'a>(&'a self, chains: &'a Chains) -> impl Iterator<Item = BlockHash> + 'a {
        self.runs.iter().flat_map(|(run, intervals)| {
            intervals
                .iter()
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

    /// Returns whether the set is non-empty, and its incrementally maintained count and digest are correct.
    pub(super) fn is_consistent(&self, chains: &Chains) -> bool {
        self.count > 0
            && self.count == self.blocks(chains).count()
            && self.digest == digest_blocks(self.blocks(chains))
    }
}

fn digest_blocks(blocks: impl Iterator<Item = BlockHash>) -> Digest {
    let mut digest = Digest::default();
    blocks.for_each(|block| digest.add(Digest::from_content(&block.0.to_be_bytes())));
    digest
}

/// How far a holder's blocks extend into a run. A depth equal to the run's start means that there is no such block.
#[derive(Clone, Copy)]
struct Extent {
    /// The depth of the last block before the first gap.
    prefix_end: u32,
    /// The depth of the last block, regardless of gaps.
    deepest: u32,
}

/// Computes the extent of `intervals` in a run that begins after depth `start`.
fn extent(intervals: &[Depths], start: u32) -> Extent {
    let prefix_end = intervals
        .first()
        .filter(|first| first.start == start)
        .map_or(start, |first| first.end);
    Extent {
        prefix_end,
        deepest: intervals.last().map_or(start, |last| last.end),
    }
}

/// Removes `depths` from the intervals, splitting them where necessary. Returns the parts that were removed.
fn remove_range(intervals: &mut Intervals, depths: &Depths) -> Intervals {
    let mut removed = Intervals::new();
    let mut index = intervals.partition_point(|interval| interval.end <= depths.start);

    while intervals
        .get(index)
        .is_some_and(|interval| interval.start < depths.end)
    {
        let overlapping = intervals.remove(index);
        removed.push(overlapping.start.max(depths.start)..overlapping.end.min(depths.end));

        // Put back the parts that extend beyond either end of the range.
        for remainder in [overlapping.start..depths.start, depths.end..overlapping.end] {
            if !remainder.is_empty() {
                intervals.insert(index, remainder);
                index += 1;
            }
        }
    }
    removed
}

/// Inserts an interval that overlaps no existing one, and coalesces it with any adjacent intervals.
fn insert_range(intervals: &mut Intervals, mut depths: Depths) {
    let index = intervals.partition_point(|interval| interval.end < depths.start);
    while intervals
        .get(index)
        .is_some_and(|interval| interval.start <= depths.end)
    {
        let interval = intervals.remove(index);
        depths = interval.start.min(depths.start)..interval.end.max(depths.end);
    }
    intervals.insert(index, depths);
}
