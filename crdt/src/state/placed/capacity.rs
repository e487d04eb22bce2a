//! Cutting a holder's coverage to the capacity of its worker, least recent blocks first, and raising its watermark.
//!
//! The cut depends on the touches only, not on their order, so all replicas cut the same blocks.
//!
//! Not here: touches (`placed`). Upholds I2, I4 (watermark), I5 (watermark).

use super::{Mark, Placed, Segment, Segments, segment};
use crate::lattice::Merged;
use crate::mutant;
use crate::state::address::{RunId, Tip};
use crate::state::shared::Shared;
use crate::timestamp::{Rank, Timestamp, Watermark};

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
    pub(super) fn cut_to_capacity(&mut self, shared: &mut Shared) {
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

    /// Removes and returns the segments of a timestamp, in the order of their path ids. No timestamp is older, so they need no search.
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

/// Returns the depth up to which the blocks of one timestamp remain when the deepest `excess` of them are removed. Blocks of
/// equal depth have equal rank, so they are removed together.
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
