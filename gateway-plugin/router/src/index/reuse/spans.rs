//! [`Spans`] stores a worker's cached blocks as sorted intervals, and [`OnPath`] queries them along a prompt.
//!
//! There is one `Spans` per worker and *run*, an unbranched stretch of the prefix tree. It holds the intervals of all
//! *lanes* (attention group × memory tier) in one vector. Intervals are measured in the lane's block size, so
//! consecutive blocks always merge. Prompt depths are measured in *positions*, and a block is `stride` positions long.

use std::ops::Range;

use covey_crdt::limits::CHAIN_BLOCKS_MAX;

/// Identifies one interval list: either a lane's complete blocks or its partial blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Track(u8);

impl Track {
    /// Returns the track for the complete blocks of the lane at `lane_index` in the layout.
    pub(super) const fn whole(lane_index: usize) -> Self {
        Self(lane_index as u8 * 2)
    }

    /// Returns the track of the lane's partial blocks, which are counted in positions.
    pub(super) const fn partial(self) -> Self {
        Self(self.0 | 1)
    }

    /// Returns the sort key of an interval that starts at `block`, which is at most [`CHAIN_BLOCKS_MAX`].
    const fn key(self, block: u32) -> u32 {
        (self.0 as u32) << START_BITS | block
    }
}

/// The half-open interval of blocks `start..end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    /// The track and the start packed into one integer, which halves the instruction count of a binary search.
    key: u32,
    pub(super) end: u32,
}

const START_BITS: u32 = 24;
const _: () = assert!(CHAIN_BLOCKS_MAX < 1 << START_BITS);

impl Span {
    pub(super) const fn start(self) -> u32 {
        self.key % (1 << START_BITS)
    }

    const fn track(self) -> Track {
        Track((self.key >> START_BITS) as u8)
    }
}

/// Intervals sorted by track and start. Intervals on the same track never overlap or touch.
#[derive(Clone, Debug, Default)]
pub(super) struct Spans(Vec<Span>);

impl Spans {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds (`is_held`) or removes `blocks`, merging or splitting intervals as needed. Calls `changed` with `false` for
    /// each replaced interval, and then with `true` for each new one.
    pub(super) fn set(
        &mut self,
        track: Track,
        blocks: Range<u32>,
        is_held: bool,
        mut changed: impl FnMut(Span, bool),
    ) {
        if blocks.is_empty() {
            return;
        }

        // Find the intervals that overlap or touch `blocks`, and their combined extent.
        let from = self
            .0
            .partition_point(|span| (span.track(), span.end) < (track, blocks.start));
        let to = self
            .0
            .partition_point(|span| span.key <= track.key(blocks.end));
        let touched = &self.0[from..to];
        let start = touched
            .first()
            .map_or(blocks.start, |first| first.start().min(blocks.start));
        let end = touched
            .last()
            .map_or(blocks.end, |last| last.end.max(blocks.end));

        // Adding merges them into one interval. Removing keeps whatever lies on either side of `blocks`.
        let ranges = if is_held {
            [start..end, 0..0]
        } else {
            [start..blocks.start, blocks.end..end]
        };
        let replacements =
            ranges
                .into_iter()
                .filter(|range| !range.is_empty())
                .map(|Range { start, end }| Span {
                    key: track.key(start),
                    end,
                });

        touched.iter().for_each(|span| changed(*span, false));
        self.0
            .splice(from..to, replacements.inspect(|span| changed(*span, true)));
    }

    /// Returns the last interval that starts before block number `block`.
    #[inline]
    fn before(&self, track: Track, block: u32) -> Option<&Span> {
        let key = track.key(block);
        let after = self.0.partition_point(|span| span.key < key);
        self.0[..after].last().filter(|span| span.track() == track)
    }
}

/// One worker's cached blocks along a prompt's path through the prefix tree.
#[derive(Debug)]
pub(super) struct OnPath<'a>(
    /// For each run with cached blocks, in path order: the depth at which the prompt leaves the run, and its intervals.
    pub(super) &'a [(u32, &'a Spans)],
);

impl OnPath<'_> {
    /// Returns the end of the last cached block among the first `limit` blocks, or 0 if there is none.
    pub(super) fn last(&self, track: Track, stride: u32, limit: u32) -> u32 {
        self.0
            .iter()
            .rev()
            .find_map(|(depth, spans)| {
                let limit = limit.min(depth / stride);
                spans.before(track, limit).map(|span| span.end.min(limit))
            })
            .unwrap_or(0)
    }

    /// Returns the index of the first block in `blocks` that is not cached, or `blocks.end` if all are.
    #[inline]
    pub(super) fn first_gap(&self, track: Track, stride: u32, blocks: Range<u32>) -> u32 {
        let mut reached = blocks.start;

        for (depth, spans) in self.0 {
            let run_end = blocks.end.min(depth / stride);
            if run_end <= reached {
                continue;
            }

            // Advance to the end of the interval that contains the next block, if there is one.
            let span_end = spans.before(track, reached + 1).map_or(0, |span| span.end);
            reached = span_end.min(run_end).max(reached);
            if reached < run_end || reached == blocks.end {
                break;
            }
        }

        reached
    }
}
