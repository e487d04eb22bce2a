//! [`Spans`]: the blocks of one worker in one run, as intervals. [`OnPath`] reads them along a prompt.
//!
//! All lanes of a worker are adjacent. Blocks are counted in the block size of their lane, so that blocks which
//! follow each other form one interval, however many positions lie between their ends.

use std::ops::Range;

use covey_crdt::limits::CHAIN_BLOCKS_MAX;

/// Number of a list of intervals: the whole blocks of a lane, or its partial ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Track(u8);

impl Track {
    /// Returns the track of the whole blocks of the `nth` lane of a layout.
    pub(super) const fn whole(nth: usize) -> Self {
        Self(nth as u8 * 2)
    }

    /// Returns the track of the lane's partial blocks, which are counted in positions.
    pub(super) const fn partial(self) -> Self {
        Self(self.0 | 1)
    }

    /// Returns the key of an interval that starts after `block`, which is at most [`CHAIN_BLOCKS_MAX`].
    const fn key(self, block: u32) -> u32 {
        (self.0 as u32) << START_BITS | block
    }
}

/// The blocks after number `start`, up to number `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    /// Track and start in one number, which halves the instructions of a search.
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

/// Intervals by track and start, with a gap between any two of a track.
#[derive(Clone, Debug, Default)]
pub(super) struct Spans(Vec<Span>);

impl Spans {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds or removes blocks. Calls `changed` with each interval that disappears (`false`), then with each new one.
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
        let new = if is_held {
            [start..end, 0..0]
        } else {
            [start..blocks.start, blocks.end..end]
        };
        let new = new.into_iter().filter(|blocks| !blocks.is_empty());
        let new = new.map(|Range { start, end }| Span {
            key: track.key(start),
            end,
        });
        touched.iter().for_each(|span| changed(*span, false));
        self.0
            .splice(from..to, new.inspect(|span| changed(*span, true)));
    }

    /// Returns the last interval that starts before block number `block`.
    #[inline]
    fn before(&self, track: Track, block: u32) -> Option<&Span> {
        let key = track.key(block);
        let after = self.0.partition_point(|span| span.key < key);
        self.0[..after].last().filter(|span| span.track() == track)
    }
}

/// The blocks of one worker in the runs of a prompt.
#[derive(Debug)]
pub(super) struct OnPath<'a>(
    /// For each run with blocks: the depth at which the prompt leaves it, ascending.
    pub(super) &'a [(u32, &'a Spans)],
);

impl OnPath<'_> {
    /// Returns the number of the last block up to `limit`; 0 if there is none. A block has `stride` positions.
    pub(super) fn last(&self, track: Track, stride: u32, limit: u32) -> u32 {
        let last_in = |(depth, spans): &(u32, &Spans)| {
            let limit = limit.min(depth / stride);
            spans.before(track, limit).map(|span| span.end.min(limit))
        };
        self.0.iter().rev().find_map(last_in).unwrap_or(0)
    }

    /// Returns the number of the block before the first gap in `blocks`, or the end of `blocks`.
    #[inline]
    pub(super) fn extent(&self, track: Track, stride: u32, blocks: Range<u32>) -> u32 {
        let mut reached = blocks.start;
        for (depth, spans) in self.0 {
            let limit = blocks.end.min(depth / stride);
            if limit > reached {
                let end = spans.before(track, reached + 1).map_or(0, |span| span.end);
                reached = end.min(limit).max(reached);
                if reached < limit || reached == blocks.end {
                    break;
                }
            }
        }
        reached
    }
}
