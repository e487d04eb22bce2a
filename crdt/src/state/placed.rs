//! Placed coverage: a replicated LRU model of one cache (a *holder*), built from the requests sent to its worker.
//!
//! # Model
//!
//! The state is a map from blocks to last-use timestamps, plus an eviction *watermark*. A request *places* every block
//! in its prompt's chain, from the root to the tip. Merging takes the maximum of each timestamp and of the watermarks.
//!
//! Blocks are ranked by `(timestamp, −depth)`, and a block is covered only while it ranks above the watermark. When
//! more than `capacity` blocks are covered, the watermark rises to the rank of the first block that does not fit. So:
//!
//! - With a fixed capacity, the coverage is exactly the most recently used blocks that fit (I2).
//! - Timestamps never increase with depth, so a covered block's prefix is always covered too (I3).
//! - The watermark never falls (I4), so a late or duplicate placement cannot bring an evicted block back (I5).
//!
//! # Representation
//!
//! The blocks that carry the same placement's timestamp are consecutive, and form a *segment*. For example, placing
//! `A B C D` at time 1 and then `A B X` at time 2 leaves two segments:
//!
//! ```text
//! A ─ B ─ C ─ D      time 1: C D
//!     └── X          time 2: A B X
//! ```
//!
//! Segments are sorted by timestamp, for eviction. *Marks* index the same information by location, for placements. The
//! chain store divides chains into *runs* of consecutive blocks, and a run's marks record where its timestamps change.
//! Placements, evictions and digest updates thus cost O(segments changed), not O(blocks).
//!
//! # Duplicate timestamps
//!
//! A timestamp normally has one segment. If a running gateway is cloned, however, both processes may use the same
//! timestamp for different chains (P12). Segments are therefore keyed by timestamp and by the tip's path ID. To keep
//! the representation canonical, there is one segment per branch, and shared blocks belong to the segment with the
//! largest path ID.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use smallvec::SmallVec;

use super::address::{BlockRef, RunId, Tags, Tip};
use super::ages::AgeTracker;
use super::chain::Chains;
pub use super::segment::Segment;
use super::shared::Shared;
use crate::change::{Change, HolderSlot};
use crate::digest::Digest;
use crate::hash::PathId;
use crate::lattice::Merged;
use crate::mutant;
use crate::table::Table;
use crate::timestamp::{LruRank, Timestamp, Watermark};

/// A value in the segment map: the fields of a [`Segment`] that are not part of the key.
#[derive(Clone, Copy, Debug)]
struct SegmentEntry {
    end: BlockRef,
    tags: Tags,
    start: u32,
}

impl SegmentEntry {
    /// Combines the entry with its key.
    const fn to_segment(self, (timestamp, path): SegmentKey) -> Segment {
        Segment {
            timestamp,
            tip: Tip {
                path,
                depth: self.end.depth,
                tags: self.tags,
            },
            end: self.end,
            start: self.start,
        }
    }
}

/// A segment's timestamp and the path ID of its tip.
type SegmentKey = (Timestamp, PathId);

/// States that a run's blocks after the previous mark, up to and including depth `end`, were last placed at
/// `timestamp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark {
    end: u32,
    timestamp: Timestamp,
}

/// The segments that share one timestamp. There is more than one only if a gateway was cloned (P12).
type Segments = SmallVec<[Segment; 1]>;

/// An older segment that lost its leading blocks to a newer placement.
#[derive(Clone, Copy, Debug)]
struct ShortenedSegment {
    timestamp: Timestamp,
    /// The depth of the first block that the segment keeps. If this is beyond its tip, the segment is now empty.
    new_start: u32,
}

type ShortenedSegments = SmallVec<[ShortenedSegment; 4]>;

/// One holder's placed coverage during one lifetime of the worker's cache.
#[derive(Clone, Debug)]
pub struct Placed {
    slot: HolderSlot,
    watermark: Watermark,
    /// The maximum number of covered blocks.
    capacity: u32,
    /// The current number of covered blocks.
    blocks: u32,
    /// All segments, least recently used first.
    segments: BTreeMap<SegmentKey, SegmentEntry>,
    /// The marks for each run with covered blocks, ordered by increasing depth and therefore by decreasing timestamp.
    marks: Table<RunId, SmallVec<[Mark; 1]>>,
    /// The sum of all segment digests.
    segment_digest: Digest,
    ages: AgeTracker,
}

impl Placed {
    /// Creates empty coverage that can hold `capacity` blocks.
    pub(crate) fn new(slot: HolderSlot, capacity: u32) -> Self {
        Self {
            slot,
            watermark: Watermark::LOWEST,
            capacity,
            blocks: 0,
            segments: BTreeMap::new(),
            marks: Table::default(),
            segment_digest: Digest(0),
            ages: AgeTracker::already_due(),
        }
    }

    /// Records that the chain from the root to `end` was used at `timestamp`, then evicts blocks if the capacity is
    /// exceeded.
    ///
    /// Blocks that already have a newer timestamp keep it. Blocks that would rank at or below the watermark are
    /// ignored.
    pub(crate) fn place(
        &mut self,
        shared: &mut Shared,
        end: BlockRef,
        timestamp: Timestamp,
    ) -> Merged {
        // Keep only the part of the chain that ranks above the watermark.
        let end = match timestamp.cmp(&self.watermark.timestamp) {
            _ if mutant::is_active("touch-ignores-watermark") => end,
            Ordering::Less => return Merged::Unchanged,
            Ordering::Equal => shared
                .chains
                .ancestor(end, self.watermark.depth.saturating_sub(1)),
            Ordering::Greater => end,
        };
        if mutant::is_active("timestamps-keyed-alone")
            && self.segments_at(timestamp).next().is_some()
        {
            return Merged::Unchanged;
        }

        let mut shortened = ShortenedSegments::new();
        let Some(start) = self.mark_chain(shared, end, timestamp, &mut shortened) else {
            return Merged::Unchanged;
        };
        self.ages.count_blocks(end.depth + 1 - start);
        self.ages.count_updates(1);

        // The updated blocks leave their old segments and form a new one.
        for older in shortened {
            self.shorten_segment(&shared.chains, older.timestamp, older.new_start);
        }
        let mut segments = if self.newest() < Some(timestamp) {
            // Fast path: this is the newest placement, so no existing segment shares its timestamp.
            Segments::new()
        } else {
            self.take_segments(timestamp)
        };
        segments.push(Segment {
            timestamp,
            tip: shared.chains.prepare(end),
            end,
            start,
        });
        self.insert_segments(&shared.chains, segments);

        self.evict_to_capacity(shared);
        Merged::Changed
    }

    /// Updates the marks for a placement, run by run from `end` towards the root. Returns the depth of the first block
    /// whose timestamp changed, or `None` if nothing changed.
    fn mark_chain(
        &mut self,
        shared: &mut Shared,
        end: BlockRef,
        timestamp: Timestamp,
        shortened: &mut ShortenedSegments,
    ) -> Option<u32> {
        let mut first_changed = None;
        let mut cursor = end;

        while cursor.run != RunId::ROOT
            && let Some(unchanged_depth) = self.mark_run(shared, cursor, timestamp, shortened)
        {
            first_changed = Some(unchanged_depth + 1);
            cursor = shared.chains.parent(cursor.run);

            // If the run starts with blocks that are at least as recent as the placement, so are all their ancestors.
            if unchanged_depth > cursor.depth {
                break;
            }
        }
        first_changed
    }

    /// Advances the blocks in one run to `timestamp`, up to and including the block `end`.
    ///
    /// Returns the depth just before the first changed block, or `None` if all blocks are already at least that recent.
    /// Older segments that lose blocks are added to `shortened`.
    fn mark_run(
        &mut self,
        shared: &mut Shared,
        end: BlockRef,
        timestamp: Timestamp,
        shortened: &mut ShortenedSegments,
    ) -> Option<u32> {
        let run_start = shared.chains.start(end.run);
        let marks = self.marks.entry(end.run).or_default();

        // Skip the leading blocks that are at least as recent as this placement.
        let first_older = marks.partition_point(|mark| mark.timestamp >= timestamp);
        let unchanged_depth = marks[..first_older]
            .last()
            .map_or(run_start, |mark| mark.end);
        if unchanged_depth >= end.depth {
            return None;
        }
        let covered_depth = marks.last().map_or(run_start, |mark| mark.end);

        // Where the placement overlaps an older mark, it reuses cached blocks and takes them from that mark's segment.
        let mut overlap_start = unchanged_depth;
        for mark in &marks[first_older..] {
            let overlap_end = mark.end.min(end.depth);
            self.ages
                .count_reuse(overlap_end - overlap_start, mark.timestamp, timestamp);
            overlap_start = overlap_end;

            // A segment can span several runs. They are visited deepest first, so the first entry has the right start.
            if shortened
                .iter()
                .all(|segment| segment.timestamp != mark.timestamp)
            {
                shortened.push(ShortenedSegment {
                    timestamp: mark.timestamp,
                    new_start: overlap_end + 1,
                });
            }
            if mark.end >= end.depth {
                break;
            }
        }

        // Replace the marks that the placement fully overlaps, including one with the same timestamp from another chain.
        marks.retain(|mark| mark.timestamp > timestamp || mark.end > end.depth);
        let index = marks.partition_point(|mark| mark.timestamp > timestamp);
        marks.insert(
            index,
            Mark {
                end: end.depth,
                timestamp,
            },
        );

        if end.depth > covered_depth {
            self.set_covered_depth(shared, end.run, covered_depth, end.depth);
        }
        Some(unchanged_depth)
    }

    /// Returns how many leading blocks of the chain that ends at `end` are covered.
    pub(crate) fn covered_prefix_len(&self, chains: &Chains, end: BlockRef) -> u32 {
        for block in chains.ascend(end) {
            if let Some(marks) = self.marks.get(&block.run)
                && let Some(deepest) = marks.last()
            {
                return deepest.end.min(block.depth);
            }
        }
        0
    }

    /// Updates the block count, the chain store and the read index when a run's covered depth moves from `before` to
    /// `after`.
    fn set_covered_depth(&mut self, shared: &mut Shared, run: RunId, before: u32, after: u32) {
        self.blocks = self.blocks + after - before;
        shared
            .chains
            .set_holder_depth(run, self.slot, before, after);
        shared.report_covered_prefix(run, self.slot, before, after);
    }

    /// Removes the blocks before depth `start` from the segment with `timestamp`. The marks must already be up to date.
    fn shorten_segment(&mut self, chains: &Chains, timestamp: Timestamp, start: u32) {
        let mut matching = self.segments.range_mut(key_range(timestamp));
        let first_match = matching.next();
        let (&key, entry) = match first_match {
            Some(only_match) if matching.next().is_none() => only_match,
            _ => {
                // Several chains share this timestamp. Reinserting their segments recomputes each start from the marks.
                let segments = self.take_segments(timestamp);
                self.insert_segments(chains, segments);
                return;
            }
        };

        self.segment_digest.remove(entry.to_segment(key).digest());
        if start > entry.end.depth {
            self.segments.remove(&key);
        } else {
            entry.start = start;
            self.segment_digest.add(entry.to_segment(key).digest());
        }
    }

    /// Sends a new summary of block ages to the read index, if enough blocks have changed since the last one.
    pub(crate) fn report_ages(&mut self, shared: &mut Shared) {
        if !self.ages.is_due(self.capacity, self.segments.len()) {
            return;
        }

        let segments = self.segments.iter().map(|((timestamp, _), entry)| {
            let length = entry.end.depth + 1 - entry.start;
            (timestamp.hlc.ms(), length)
        });
        let profile =
            std::mem::take(&mut self.ages).into_profile(self.capacity, self.blocks, segments);
        shared.changes.push(Change::Ages {
            slot: self.slot,
            profile: Arc::new(profile),
        });
    }

    /// Moves coverage from the run `from` to its parent `into`, after the chain store has merged the two. The set of
    /// covered blocks does not change.
    pub(crate) fn move_run(&mut self, shared: &mut Shared, from: RunId, into: RunId) {
        let moved_marks = self
            .marks
            .remove(&from)
            .expect("a run's holder should have marks in that run");
        let start = shared.chains.start(from);
        let end = moved_marks[moved_marks.len() - 1].end;

        // Segments that ended in the merged run now end in its parent.
        for mark in &moved_marks {
            for (_, entry) in self.segments.range_mut(key_range(mark.timestamp)) {
                if entry.end.run == from {
                    entry.end.run = into;
                }
            }
        }

        // A segment that crossed the boundary has a mark in both runs. Keep only the deeper one.
        let parent_marks = self
            .marks
            .get_mut(&into)
            .expect("placed coverage should contain the prefix of each block");
        parent_marks.retain(|mark| mark.timestamp != moved_marks[0].timestamp);
        parent_marks.extend(moved_marks);

        self.set_covered_depth(shared, from, end, start);
        self.set_covered_depth(shared, into, start, end);
    }

    /// Removes and returns the segments with `timestamp`, ordered by path ID. The marks are left unchanged.
    fn take_segments(&mut self, timestamp: Timestamp) -> Segments {
        let mut taken = Segments::new();
        for (key, entry) in self.segments.extract_if(key_range(timestamp), |_, _| true) {
            let segment = entry.to_segment(key);
            self.segment_digest.remove(segment.digest());
            taken.push(segment);
        }
        taken
    }

    /// Inserts all segments for one timestamp. Overlaps between them are resolved first, and empty segments are
    /// dropped.
    fn insert_segments(&mut self, chains: &Chains, mut segments: Segments) {
        segments.retain(|segment| !segment.is_empty());
        if segments.len() > 1 {
            self.resolve_overlaps(chains, &mut segments);
        }

        for segment in segments {
            if segment.is_empty() {
                continue;
            }
            self.segment_digest.add(segment.digest());
            let entry = SegmentEntry {
                end: segment.end,
                tags: segment.tip.tags,
                start: segment.start,
            };
            self.segments
                .insert((segment.timestamp, segment.tip.path), entry);
        }
    }

    /// Makes segments that share a timestamp disjoint, in a way that does not depend on their arrival order. A shared
    /// block goes to the segment with the largest path ID.
    fn resolve_overlaps(&self, chains: &Chains, segments: &mut Segments) {
        segments.sort_by_key(|segment| Reverse(segment.tip.path));
        segments.dedup_by_key(|segment| segment.tip.path);

        // A chain that is a prefix of another chain needs no segment of its own.
        let candidates = segments.clone();
        segments.retain(|segment| {
            let is_prefix = candidates.iter().any(|other| {
                other.tip.depth > segment.tip.depth
                    && chains.common_depth(segment.end, other.end) == segment.tip.depth
            });
            !is_prefix
        });

        // Each segment starts after the blocks that belong to newer placements or to segments with larger path IDs.
        for index in 0..segments.len() {
            let Segment { end, timestamp, .. } = segments[index];
            let mut start = self.first_depth_not_newer(chains, end, timestamp);
            for preceding_segment in &segments[..index] {
                start = start.max(chains.common_depth(end, preceding_segment.end) + 1);
            }
            segments[index].start = start;
        }
    }

    /// Returns the depth of the first block on the path to `end` that has not been placed after `timestamp`.
    fn first_depth_not_newer(&self, chains: &Chains, end: BlockRef, timestamp: Timestamp) -> u32 {
        for block in chains.ascend(end) {
            let Some(marks) = self.marks.get(&block.run) else {
                continue;
            };
            let newer_marks = marks.iter().take_while(|mark| mark.timestamp > timestamp);
            if let Some(deepest_newer) = newer_marks.last() {
                return deepest_newer.end.min(block.depth) + 1;
            }
        }
        1
    }

    /// Removes all coverage and resets the watermark, when the worker restarts or is removed.
    pub(crate) fn clear(&mut self, shared: &mut Shared) {
        // Sort the runs, so that the emitted changes do not depend on the hash table's iteration order.
        let mut covered_runs: Vec<_> = self
            .marks
            .drain()
            .filter_map(|(run, marks)| Some((run, marks.last()?.end)))
            .collect();
        covered_runs.sort_unstable();
        for (run, covered_depth) in covered_runs {
            self.set_covered_depth(shared, run, covered_depth, shared.chains.start(run));
        }

        let old_watermark = self.watermark;
        *self = Self::new(self.slot, self.capacity);
        if mutant::is_active("watermark-outlives-incarnation") {
            self.watermark = old_watermark;
        }
    }

    pub(crate) const fn slot(&self) -> HolderSlot {
        self.slot
    }

    /// Returns the watermark. All blocks at or below it are removed.
    #[must_use]
    pub const fn watermark(&self) -> Watermark {
        self.watermark
    }

    /// Returns the capacity in blocks.
    #[must_use]
    pub const fn capacity(&self) -> u32 {
        self.capacity
    }

    /// Returns the number of covered blocks.
    #[must_use]
    pub const fn blocks(&self) -> u32 {
        self.blocks
    }

    /// Returns the segments that are newer than `after`, oldest first. Pass `None` for all segments.
    pub fn segments(&self, after: Option<Timestamp>) -> impl Iterator<Item = Segment> + '_ {
        let from = after.map_or(Bound::Unbounded, |after| {
            Bound::Excluded((after, PathId(u128::MAX)))
        });
        self.segments
            .range((from, Bound::Unbounded))
            .map(|(key, entry)| entry.to_segment(*key))
    }

    /// Returns the segments with exactly this timestamp.
    pub(crate) fn segments_at(&self, timestamp: Timestamp) -> impl Iterator<Item = Segment> + '_ {
        self.segments
            .range(key_range(timestamp))
            .map(|(key, entry)| entry.to_segment(*key))
    }

    fn oldest(&self) -> Option<Timestamp> {
        self.segments
            .first_key_value()
            .map(|((timestamp, _), _)| *timestamp)
    }

    /// Returns the timestamp of the most recently used block.
    #[must_use]
    pub fn newest(&self) -> Option<Timestamp> {
        self.segments
            .last_key_value()
            .map(|((timestamp, _), _)| *timestamp)
    }

    pub(crate) fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Returns the digest of the canonical content: watermark and segments.
    #[must_use]
    pub fn digest(&self) -> Digest {
        let mut digest = self.segment_digest;
        if self.watermark > Watermark::LOWEST {
            let mut bytes = [0; 28];
            bytes[..24].copy_from_slice(&self.watermark.timestamp.to_bytes());
            bytes[24..].copy_from_slice(&self.watermark.depth.to_be_bytes());
            digest.add(Digest::from_content(&bytes));
        }
        digest
    }

    /// Returns whether the incrementally maintained digest and block count are correct, and the blocks fit the
    /// capacity. Intended for tests and the simulator.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        let mut digest = Digest::default();
        let mut blocks = 0;
        for segment in self.segments(None) {
            digest.add(segment.digest());
            blocks += segment.tip.depth - segment.start + 1;
        }

        digest == self.segment_digest && blocks == self.blocks && blocks <= self.capacity
    }
}

/// LRU eviction. The outcome depends only on the set of placements and not on their order, so all replicas evict the same
/// blocks without coordination.
impl Placed {
    /// Raises the watermark, and evicts all blocks that rank at or below it.
    pub(crate) fn raise_watermark(&mut self, shared: &mut Shared, watermark: Watermark) -> Merged {
        if watermark <= self.watermark {
            return Merged::Unchanged;
        }
        self.watermark = watermark;
        let blocks_before = self.blocks;

        // Segments that are older than the watermark are evicted entirely.
        while let Some(timestamp) = self.oldest()
            && timestamp < watermark.timestamp
        {
            let segments = self.take_oldest(timestamp);
            self.truncate_segments(shared, segments, 0);
        }

        // Segments with the watermark's exact timestamp keep the blocks before its depth.
        let segments = self.take_oldest(watermark.timestamp);
        self.truncate_segments(shared, segments, watermark.depth.saturating_sub(1));

        self.ages.count_blocks(blocks_before - self.blocks);
        Merged::Changed
    }

    /// Lowers the capacity to `capacity` blocks, and evicts the excess. A larger capacity is ignored, because growing
    /// would make the coverage depend on the order of updates.
    pub(crate) fn shrink(&mut self, shared: &mut Shared, capacity: u32) -> Merged {
        if capacity >= self.capacity && !mutant::is_active("capacity-grows") {
            return Merged::Unchanged;
        }
        self.capacity = capacity;
        self.ages.invalidate();
        self.evict_to_capacity(shared);
        Merged::Changed
    }

    /// Evicts the least recently used blocks until the rest fit, and raises the watermark to the highest evicted rank.
    fn evict_to_capacity(&mut self, shared: &mut Shared) {
        while self.blocks > self.capacity {
            let timestamp = self
                .oldest()
                .expect("covered blocks should belong to segments");
            let segments = self.take_oldest(timestamp);
            let keep_depth = depth_after_evicting(&segments, self.blocks - self.capacity);

            let highest_evicted = LruRank {
                timestamp,
                depth: keep_depth + 1,
            };
            self.watermark = self.watermark.max(highest_evicted);
            self.truncate_segments(shared, segments, keep_depth);
        }
    }

    /// Like [`Self::take_segments`], but requires that no segment is older than `timestamp`. The segments are then at
    /// the front of the map, which saves a search.
    fn take_oldest(&mut self, timestamp: Timestamp) -> Segments {
        debug_assert!(self.oldest().is_none_or(|oldest| oldest >= timestamp));

        let mut taken = Segments::new();
        while let Some(first) = self.segments.first_entry()
            && first.key().0 == timestamp
        {
            let (key, entry) = first.remove_entry();
            taken.push(entry.to_segment(key));
        }

        self.ages.count_updates(taken.len());
        for segment in &taken {
            self.segment_digest.remove(segment.digest());
        }
        taken
    }

    /// Evicts the blocks deeper than `keep_depth` from `segments`, and reinserts whatever remains.
    ///
    /// The segments must come from [`Self::take_oldest`]. Its order puts the owner of any shared blocks last, so
    /// branches are evicted before their common prefix.
    fn truncate_segments(&mut self, shared: &mut Shared, mut segments: Segments, keep_depth: u32) {
        for segment in &mut segments {
            if segment.tip.depth <= keep_depth {
                continue;
            }

            // The blocks before the segment's start belong to other segments, and must stay.
            let new_depth = keep_depth.max(segment.start - 1);
            for (run, depths) in shared.chains.descend(new_depth, segment.end) {
                self.truncate_last_mark(shared, run, segment.timestamp, depths.start);
            }

            segment.end = shared.chains.ancestor(segment.end, new_depth);
            segment.tip = if new_depth < segment.start {
                // Most segments are evicted entirely. Mark this one as empty, without computing a path ID.
                Tip::ROOT
            } else {
                shared.chains.tip(segment.end)
            };
        }
        self.insert_segments(&shared.chains, segments);
    }

    /// Evicts the blocks deeper than `end` from a run's last mark, which must have `timestamp`. Earlier marks are not
    /// affected.
    fn truncate_last_mark(
        &mut self,
        shared: &mut Shared,
        run: RunId,
        timestamp: Timestamp,
        end: u32,
    ) {
        let marks = self
            .marks
            .get_mut(&run)
            .expect("a segment should have a mark in each run of its path");
        let last_mark = marks
            .pop()
            .expect("a run's mark list should never be empty");
        assert_eq!(
            last_mark.timestamp, timestamp,
            "only the least recent blocks of a run should be removed"
        );

        // Put the mark back if any of its blocks remain.
        let previous_end = marks
            .last()
            .map_or(shared.chains.start(run), |mark| mark.end);
        let end = end.max(previous_end);
        if end > previous_end {
            marks.push(Mark { end, timestamp });
        }
        if marks.is_empty() {
            self.marks.remove(&run);
        }

        self.set_covered_depth(shared, run, last_mark.end, end);
    }
}

/// Returns the key range that contains all segments with `timestamp`.
const fn key_range(timestamp: Timestamp) -> RangeInclusive<SegmentKey> {
    (timestamp, PathId(0))..=(timestamp, PathId(u128::MAX))
}

/// Returns the depth to which segments with one timestamp must be truncated in order to evict `excess` blocks, or all
/// of their blocks if they have fewer.
///
/// Blocks at the same depth have the same rank, so they are evicted together, even if that frees more than `excess`.
fn depth_after_evicting(segments: &[Segment], excess: u32) -> u32 {
    if let [segment] = segments {
        return (segment.start - 1).max(segment.tip.depth.saturating_sub(excess));
    }

    let shallowest = segments
        .iter()
        .map(|segment| segment.start)
        .min()
        .unwrap_or(1);
    let deepest = segments
        .iter()
        .map(|segment| segment.tip.depth)
        .max()
        .unwrap_or(0);

    // Evict one depth at a time across all segments, starting at the deepest tip.
    let mut keep_depth = deepest;
    let mut evicted = 0;
    while evicted < excess && keep_depth >= shallowest {
        let blocks_at_depth = segments
            .iter()
            .filter(|segment| (segment.start..=segment.tip.depth).contains(&keep_depth))
            .count();
        evicted += blocks_at_depth as u32;
        keep_depth -= 1;
    }
    keep_depth
}
