//! Placed coverage of one holder within one incarnation: `(watermark, block → timestamp)`, compressed.
//!
//! Timestamps never increase with depth. Therefore the blocks last raised by one touch form one path *segment*. Within
//! one run of the chain store, the coverage of a holder is a short list of *marks*. A repeated touch, a cut and a
//! digest update cost O(segments changed), not O(blocks).
//!
//! The rank of a block is `(timestamp, −depth)`. A block survives iff its rank is above the watermark. If more than
//! `capacity` blocks survive, the watermark rises to the rank of the first block that does not fit.
//!
//! Segments are keyed by `(timestamp, tip path)`, because a cloned gateway can use one timestamp for two paths (P16).
//! The segments of one timestamp are a function of the blocks that carry it: one for each deepest block. A block that
//! several of these paths share belongs to the path with the largest id.
//!
//! Upholds I2, I3, I4 (watermark), I5 (watermark).

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use smallvec::SmallVec;

use super::address::{BlockRef, RunId, Tags, Tip};
use super::ages::Unprofiled;
use super::chain::Chains;
pub use super::segment::Segment;
use super::shared::Shared;
use crate::change::{Change, HolderSlot};
use crate::digest::Digest;
use crate::hash::PathId;
use crate::lattice::Merged;
use crate::mutant;
use crate::table::Table;
use crate::timestamp::{Rank, Timestamp, Watermark};

/// The part of a segment that is not in its key.
#[derive(Clone, Copy, Debug)]
struct Span {
    end: BlockRef,
    tags: Tags,
    start: u32,
}

/// The blocks of a run from the previous mark up to the depth `end` carry `timestamp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark {
    end: u32,
    timestamp: Timestamp,
}

/// The segments of one timestamp. There is more than one only if a gateway was cloned (P16).
type Segments = SmallVec<[Segment; 1]>;

/// Timestamps of segments that lost their first blocks, each with its new start.
type Shortened = SmallVec<[(Timestamp, u32); 4]>;

/// Placed coverage of one holder.
#[derive(Clone, Debug)]
pub struct Placed {
    slot: HolderSlot,
    watermark: Watermark,
    capacity: u32,
    blocks: u32,
    segments: BTreeMap<(Timestamp, PathId), Span>,
    marks: Table<RunId, SmallVec<[Mark; 1]>>,
    segment_digest: Digest,
    unprofiled: Unprofiled,
}

impl Placed {
    /// Returns empty coverage with a capacity in blocks.
    pub(crate) fn new(slot: HolderSlot, capacity: u32) -> Self {
        Self {
            slot,
            watermark: Watermark::LOWEST,
            capacity,
            blocks: 0,
            segments: BTreeMap::new(),
            marks: Table::default(),
            segment_digest: Digest(0),
            unprofiled: Unprofiled::all(),
        }
    }

    /// Raises all blocks from the root to `end` to `timestamp`, except those with a newer timestamp or below the
    /// watermark.
    pub(crate) fn touch(
        &mut self,
        shared: &mut Shared,
        end: BlockRef,
        timestamp: Timestamp,
    ) -> Merged {
        let end = match timestamp.cmp(&self.watermark.timestamp) {
            _ if mutant::is_active("touch-ignores-watermark") => end,
            Ordering::Less => return Merged::Unchanged,
            Ordering::Equal => shared
                .chains
                .ancestor(end, self.watermark.depth.saturating_sub(1)),
            Ordering::Greater => end,
        };
        if mutant::is_active("timestamps-keyed-alone")
            && self.segments_of(timestamp).next().is_some()
        {
            return Merged::Unchanged;
        }
        let (mut shortened, mut start, mut at) = (Shortened::new(), None, end);
        while at.run != RunId::ROOT
            && let Some(newer) = self.raise(shared, at, timestamp, &mut shortened)
        {
            start = Some(newer + 1);
            at = shared.chains.parent(at.run);
            if newer > at.depth {
                break;
            }
        }
        let Some(start) = start else {
            return Merged::Unchanged;
        };
        self.unprofiled.count_blocks(end.depth + 1 - start);
        self.unprofiled.count_updates(1);
        for (older, start) in shortened {
            self.shorten(&shared.chains, older, start);
        }
        let mut segments = if self.newest() < Some(timestamp) {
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
        self.put_segments(&shared.chains, segments);
        self.cut_to_capacity(shared);
        Merged::Changed
    }

    /// Raises the blocks of a run up to `at`. Returns the depth before the first raised block, `None` if all carry this
    /// or a newer timestamp already. Adds the segments that lost blocks to `shortened`. The first entry of a segment is
    /// the deepest, because runs are visited from the tip up.
    fn raise(
        &mut self,
        shared: &mut Shared,
        at: BlockRef,
        timestamp: Timestamp,
        shortened: &mut Shortened,
    ) -> Option<u32> {
        let (start, marks) = (
            shared.chains.start(at.run),
            self.marks.entry(at.run).or_default(),
        );
        let first_older = marks.partition_point(|mark| mark.timestamp >= timestamp);
        let newer = first_older
            .checked_sub(1)
            .map_or(start, |nth| marks[nth].end);
        if newer >= at.depth {
            return None;
        }
        let covered = marks.last().map_or(start, |mark| mark.end);
        let mut raised = newer;
        for mark in &marks[first_older..] {
            let end = mark.end.min(at.depth);
            self.unprofiled
                .count_reuse(end - raised, mark.timestamp, timestamp);
            raised = end;
            if shortened.iter().all(|(seen, _)| *seen != mark.timestamp) {
                shortened.push((mark.timestamp, end + 1));
            }
            if mark.end >= at.depth {
                break;
            }
        }
        // A mark with the same timestamp, from another path, is replaced, too.
        marks.retain(|mark| mark.timestamp > timestamp || mark.end > at.depth);
        marks.insert(
            marks.partition_point(|mark| mark.timestamp > timestamp),
            Mark {
                end: at.depth,
                timestamp,
            },
        );
        if at.depth > covered {
            self.cover(shared, at.run, covered, at.depth);
        }
        Some(newer)
    }

    /// Returns the number of covered blocks of the chain that ends at `end`.
    pub(crate) fn held(&self, chains: &Chains, end: BlockRef) -> u32 {
        let covered = |at: BlockRef| Some(self.marks.get(&at.run)?.last()?.end.min(at.depth));
        chains.ascend(end).find_map(covered).unwrap_or(0)
    }

    /// Changes the depth up to which a run is covered.
    fn cover(&mut self, shared: &mut Shared, run: RunId, before: u32, after: u32) {
        self.blocks = self.blocks + after - before;
        shared.chains.set_holder(run, self.slot, before, after);
        shared.set_reach(run, self.slot, before, after);
    }

    /// Removes the blocks before the depth `start` from the segments of a timestamp.
    fn shorten(&mut self, chains: &Chains, timestamp: Timestamp, start: u32) {
        let mut found = self.segments.range_mut(keys_of(timestamp));
        let (Some((&key, span)), None) = (found.next(), found.next()) else {
            // The blocks of several paths are divided again.
            let segments = self.take_segments(timestamp);
            return self.put_segments(chains, segments);
        };
        self.segment_digest.remove(segment((&key, span)).element());
        if start > span.end.depth {
            self.segments.remove(&key);
        } else {
            span.start = start;
            self.segment_digest.add(segment((&key, span)).element());
        }
    }

    /// Reports the ages of the blocks, if enough of them have changed since the last report.
    pub(crate) fn report_ages(&mut self, shared: &mut Shared) {
        if !self.unprofiled.is_due(self.capacity, self.segments.len()) {
            return;
        }
        let segments = self
            .segments
            .iter()
            .map(|((timestamp, _), span)| (timestamp.hlc.ms(), span.end.depth + 1 - span.start));
        let changed = std::mem::take(&mut self.unprofiled);
        shared.changes.push(Change::Ages {
            slot: self.slot,
            profile: Arc::new(changed.into_profile(self.capacity, self.blocks, segments)),
        });
    }

    /// Moves the coverage of a run that is merged into its parent.
    pub(crate) fn move_run(&mut self, shared: &mut Shared, from: RunId, into: RunId) {
        let moved = self
            .marks
            .remove(&from)
            .expect("a holder of a run has marks in it");
        for mark in &moved {
            let spans = self
                .segments
                .range_mut(keys_of(mark.timestamp))
                .map(|(_, span)| span);
            spans
                .filter(|span| span.end.run == from)
                .for_each(|span| span.end.run = into);
        }
        let (start, end) = (shared.chains.start(from), moved[moved.len() - 1].end);
        let marks = self
            .marks
            .get_mut(&into)
            .expect("placed coverage contains the prefix of each block");
        marks.retain(|mark| mark.timestamp != moved[0].timestamp);
        marks.extend(moved);
        self.cover(shared, from, end, start);
        self.cover(shared, into, start, end);
    }

    /// Removes and returns the segments of a timestamp, in the order of their path ids.
    fn take_segments(&mut self, timestamp: Timestamp) -> Segments {
        let taken = self
            .segments
            .extract_if(keys_of(timestamp), |_, _| true)
            .map(|(key, span)| segment((&key, &span)));
        taken
            .inspect(|segment| self.segment_digest.remove(segment.element()))
            .collect()
    }

    /// Inserts the segments of a timestamp, without those that have no blocks left.
    fn put_segments(&mut self, chains: &Chains, mut segments: Segments) {
        segments.retain(|segment| segment.start <= segment.tip.depth);
        if segments.len() > 1 {
            self.divide(chains, &mut segments);
        }
        for segment in segments
            .into_iter()
            .filter(|segment| segment.start <= segment.tip.depth)
        {
            self.segment_digest.add(segment.element());
            let span = Span {
                end: segment.end,
                tags: segment.tip.tags,
                start: segment.start,
            };
            self.segments
                .insert((segment.timestamp, segment.tip.path), span);
        }
    }

    /// Divides the blocks of one timestamp between several paths. Shared blocks belong to the path with the largest id.
    fn divide(&self, chains: &Chains, segments: &mut Segments) {
        segments.sort_by_key(|segment| Reverse(segment.tip.path));
        segments.dedup_by_key(|segment| segment.tip.path);
        let all = segments.clone();
        segments.retain(|one| {
            let continues = |other: &Segment| {
                other.tip.depth > one.tip.depth && chains.fork(one.end, other.end) == one.tip.depth
            };
            !all.iter().any(continues)
        });
        for nth in 0..segments.len() {
            let (larger, rest) = segments.split_at_mut(nth);
            let forks = larger
                .iter()
                .map(|other| chains.fork(rest[0].end, other.end) + 1);
            rest[0].start = forks.fold(
                self.first_depth(chains, rest[0].end, rest[0].timestamp),
                u32::max,
            );
        }
    }

    /// Returns the depth of the first block on the path to `end` that has no newer timestamp than `timestamp`.
    fn first_depth(&self, chains: &Chains, end: BlockRef, timestamp: Timestamp) -> u32 {
        for at in chains.ascend(end) {
            let marks = self.marks.get(&at.run).map_or(&[][..], SmallVec::as_slice);
            let newer = marks
                .iter()
                .take_while(|mark| mark.timestamp > timestamp)
                .last()
                .map_or(0, |mark| mark.end);
            if newer > 0 {
                return newer.min(at.depth) + 1;
            }
        }
        1
    }

    /// Removes all coverage and the watermark, because the incarnation of the worker ended.
    pub(crate) fn clear(&mut self, shared: &mut Shared) {
        let mut ends: Vec<_> = self
            .marks
            .drain()
            .filter_map(|(run, marks)| Some((run, marks.last()?.end)))
            .collect();
        ends.sort_unstable();
        for (run, end) in ends {
            self.cover(shared, run, end, shared.chains.start(run));
        }
        let watermark = self.watermark;
        *self = Self::new(self.slot, self.capacity);
        if mutant::is_active("watermark-outlives-incarnation") {
            self.watermark = watermark;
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

    /// Returns the segments with a timestamp above `after`, least recent first.
    pub fn segments(&self, after: Option<Timestamp>) -> impl Iterator<Item = Segment> + '_ {
        let from = after.map_or(Bound::Unbounded, |after| {
            Bound::Excluded((after, PathId(u128::MAX)))
        });
        self.segments.range((from, Bound::Unbounded)).map(segment)
    }

    /// Returns the segments of one timestamp.
    pub(crate) fn segments_of(&self, timestamp: Timestamp) -> impl Iterator<Item = Segment> + '_ {
        self.segments.range(keys_of(timestamp)).map(segment)
    }

    fn oldest(&self) -> Option<Timestamp> {
        self.segments
            .first_key_value()
            .map(|((timestamp, _), _)| *timestamp)
    }

    /// Returns the latest touch that still covers blocks.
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
            digest.add(Digest::of(&bytes));
        }
        digest
    }

    /// Returns whether the incremental digest and block count equal recomputed ones. For tests and the simulator.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        let (mut digest, mut blocks) = (Digest::default(), 0);
        for segment in self.segments(None) {
            digest.add(segment.element());
            blocks += segment.tip.depth - segment.start + 1;
        }
        (digest, blocks) == (self.segment_digest, self.blocks) && blocks <= self.capacity
    }
}

/// Cutting a holder's coverage to the capacity of its worker, least recent blocks first, and raising its watermark.
///
/// The cut depends on the touches only, not on their order, so all replicas cut the same blocks.
///
/// Upholds I2, I4 (watermark), I5 (watermark).
impl Placed {
    /// Raises the watermark. Blocks at or below it are removed.
    pub(crate) fn raise_watermark(&mut self, shared: &mut Shared, watermark: Watermark) -> Merged {
        if watermark <= self.watermark {
            return Merged::Unchanged;
        }
        self.watermark = watermark;
        let blocks = self.blocks;
        while let Some(timestamp) = self
            .oldest()
            .filter(|timestamp| *timestamp < watermark.timestamp)
        {
            let segments = self.take_oldest(timestamp);
            self.trim(shared, segments, 0);
        }
        let segments = self.take_oldest(watermark.timestamp);
        self.trim(shared, segments, watermark.depth.saturating_sub(1));
        self.unprofiled.count_blocks(blocks - self.blocks);
        Merged::Changed
    }

    /// Sets the capacity to `capacity` blocks if that is less than now.
    pub(crate) fn shrink(&mut self, shared: &mut Shared, capacity: u32) -> Merged {
        if capacity >= self.capacity && !mutant::is_active("capacity-grows") {
            return Merged::Unchanged;
        }
        self.capacity = capacity;
        self.unprofiled.invalidate();
        self.cut_to_capacity(shared);
        Merged::Changed
    }

    /// Raises the watermark to the rank of the first block that does not fit.
    fn cut_to_capacity(&mut self, shared: &mut Shared) {
        while self.blocks > self.capacity {
            let timestamp = self.oldest().expect("covered blocks belong to segments");
            let segments = self.take_oldest(timestamp);
            let keep = depth_without(&segments, self.blocks - self.capacity);
            self.watermark = self.watermark.max(Rank {
                timestamp,
                depth: keep + 1,
            });
            self.trim(shared, segments, keep);
        }
    }

    /// Removes and returns the segments of a timestamp, in the order of their path ids. No timestamp is older, so they
    /// need no search.
    fn take_oldest(&mut self, timestamp: Timestamp) -> Segments {
        let mut taken = Segments::new();
        while let Some(entry) = self
            .segments
            .first_entry()
            .filter(|entry| entry.key().0 == timestamp)
        {
            let (key, span) = entry.remove_entry();
            taken.push(segment((&key, &span)));
        }
        self.unprofiled.count_updates(taken.len());
        taken
            .iter()
            .for_each(|segment| self.segment_digest.remove(segment.element()));
        taken
    }

    /// Puts the segments of the least recent timestamp back, without the blocks that are deeper than `keep`.
    fn trim(&mut self, shared: &mut Shared, mut segments: Segments, keep: u32) {
        // In the order of path ids, because the last path owns the shared blocks.
        for segment in segments
            .iter_mut()
            .filter(|segment| segment.tip.depth > keep)
        {
            let keep = keep.max(segment.start - 1);
            for (run, depths) in shared.chains.descend(keep, segment.end) {
                self.lower(shared, run, segment.timestamp, depths.start);
            }
            segment.end = shared.chains.ancestor(segment.end, keep);
            // Most segments are removed completely and need no path id.
            segment.tip = if keep < segment.start {
                Tip::ROOT
            } else {
                shared.chains.tip(segment.end)
            };
        }
        self.put_segments(&shared.chains, segments);
    }

    /// Reduces the coverage of a run to the depth `end`. Its last mark carries `timestamp`.
    fn lower(&mut self, shared: &mut Shared, run: RunId, timestamp: Timestamp, end: u32) {
        let marks = self
            .marks
            .get_mut(&run)
            .expect("a segment has a mark in each run of its path");
        let last = marks.pop().expect("a run without marks has no entry");
        assert_eq!(
            last.timestamp, timestamp,
            "only the least recent blocks of a run are removed"
        );
        let above = marks
            .last()
            .map_or(shared.chains.start(run), |mark| mark.end);
        let end = end.max(above);
        if end > above {
            marks.push(Mark { end, timestamp });
        }
        if marks.is_empty() {
            self.marks.remove(&run);
        }
        self.cover(shared, run, last.end, end);
    }
}

const fn keys_of(timestamp: Timestamp) -> RangeInclusive<(Timestamp, PathId)> {
    (timestamp, PathId(0))..=(timestamp, PathId(u128::MAX))
}

fn segment((&(timestamp, path), span): (&(Timestamp, PathId), &Span)) -> Segment {
    Segment {
        timestamp,
        tip: Tip {
            path,
            depth: span.end.depth,
            tags: span.tags,
        },
        end: span.end,
        start: span.start,
    }
}

/// Returns the depth up to which the blocks of one timestamp remain when the deepest `excess` of them are removed.
/// Blocks of equal depth have equal rank, so they are removed together.
fn depth_without(segments: &[Segment], excess: u32) -> u32 {
    if let [one] = segments {
        return (one.start - 1).max(one.tip.depth.saturating_sub(excess));
    }
    let first = segments
        .iter()
        .map(|segment| segment.start)
        .min()
        .unwrap_or(1);
    let mut keep = segments
        .iter()
        .map(|segment| segment.tip.depth)
        .max()
        .unwrap_or(0);
    let mut removed = 0;
    while removed < excess && keep >= first {
        removed += segments
            .iter()
            .filter(|one| (one.start..=one.tip.depth).contains(&keep))
            .count() as u32;
        keep -= 1;
    }
    keep
}
