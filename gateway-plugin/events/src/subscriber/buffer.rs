//! Batches that arrived before earlier ones, and the hashes of the last applied batches. Both are bounded.

use std::collections::{BTreeMap, VecDeque};

use super::Batch;

/// Maximum number of buffered batches.
const BATCHES_MAX: usize = 4_096;
/// Maximum size of their payloads in bytes. Decoded batches take up to twelve times as much.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of hashes.
pub(super) const PRINTS_MAX: usize = 1_024;

/// Batches by number.
#[derive(Clone, Debug, Default)]
pub(super) struct Buffer {
    batches: BTreeMap<u64, Batch>,
    bytes: usize,
    /// Whether batches were dropped. They have to be requested.
    pub(super) has_overflowed: bool,
}

impl Buffer {
    /// Returns the number of the first batch.
    pub(super) fn first(&self) -> Option<u64> {
        self.batches.keys().next().copied()
    }

    /// Returns the position after the last batch; 0 if there is none.
    pub(super) fn end(&self) -> u64 {
        self.batches.keys().next_back().map_or(0, |last| last + 1)
    }

    /// Returns the last missing number between two batches.
    pub(super) fn last_gap(&self) -> Option<u64> {
        let numbers = self.batches.keys().rev();
        numbers
            .clone()
            .zip(numbers.skip(1))
            .find(|(later, earlier)| *later - *earlier > 1)
            .map(|(later, _)| later - 1)
    }

    /// Inserts a batch, and drops the latest ones if there is no room. Returns the batch if there is a different one
    /// with its number.
    pub(super) fn insert(&mut self, batch: Batch) -> Option<Batch> {
        if let Some(present) = self.batches.get(&batch.seq) {
            return (present.print != batch.print).then_some(batch);
        }
        self.bytes += batch.bytes;
        self.batches.insert(batch.seq, batch);
        while self.batches.len() > BATCHES_MAX || (self.bytes > BYTES_MAX && self.batches.len() > 1)
        {
            let Some((_, last)) = self.batches.pop_last() else {
                break;
            };
            self.bytes -= last.bytes;
            self.has_overflowed = true;
        }
        None
    }

    /// Removes and returns the first batch if its number is at most `seq`.
    pub(super) fn take_until(&mut self, seq: u64) -> Option<Batch> {
        self.first().filter(|first| *first <= seq)?;
        let (_, batch) = self.batches.pop_first()?;
        self.bytes -= batch.bytes;
        Some(batch)
    }
}

/// Numbers and hashes of the last applied batches. The numbers are consecutive.
#[derive(Clone, Debug, Default)]
pub(super) struct Prints(VecDeque<(u64, u64)>);

impl Prints {
    pub(super) fn push(&mut self, seq: u64, print: u64) {
        if self.0.len() == PRINTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((seq, print));
    }

    /// Returns the hash of a batch.
    pub(super) fn of(&self, seq: u64) -> Option<u64> {
        let (first, _) = self.0.front()?;
        let nth = usize::try_from(seq.checked_sub(*first)?).ok()?;
        self.0.get(nth).map(|(_, print)| *print)
    }

    /// Returns the last `count` entries.
    pub(super) fn latest(&self, count: usize) -> impl ExactSizeIterator<Item = (u64, u64)> {
        self.0.range(self.0.len().saturating_sub(count)..).copied()
    }
}
