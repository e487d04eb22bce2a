//! Two bounded collections that help a subscriber to put an engine's numbered event batches in order.
//!
//! The [`ReorderBuffer`] holds batches that cannot be applied yet. [`Fingerprints`] remembers the payload hashes of
//! recently applied batches. An engine restarts its sequence numbers at 0, so only the payload can distinguish a
//! duplicate from a batch sent by a new process.

use std::collections::{BTreeMap, VecDeque};

use super::Batch;

/// Maximum number of buffered batches.
const BATCHES_MAX: usize = 4_096;
/// The maximum total payload size of the buffered batches. Decoded batches take up to 12 times as much memory.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum number of remembered fingerprints.
pub(super) const FINGERPRINTS_MAX: usize = 1_024;

/// Batches that are waiting to be applied, ordered by sequence number.
#[derive(Clone, Debug, Default)]
pub(super) struct ReorderBuffer {
    batches: BTreeMap<u64, Batch>,
    bytes: usize,
    /// Whether batches were dropped for lack of space, and must be requested again.
    pub(super) has_overflowed: bool,
}

impl ReorderBuffer {
    /// Returns the lowest buffered sequence number.
    pub(super) fn first_seq(&self) -> Option<u64> {
        self.batches.keys().next().copied()
    }

    /// Returns the sequence number that follows the last buffered batch, or 0 if the buffer is empty.
    pub(super) fn end(&self) -> u64 {
        self.batches.keys().next_back().map_or(0, |last| last + 1)
    }

    /// Returns the highest sequence number that is missing between two buffered batches.
    pub(super) fn last_gap(&self) -> Option<u64> {
        let descending = self.batches.keys().rev();
        for (later, earlier) in descending.clone().zip(descending.skip(1)) {
            if later - earlier > 1 {
                return Some(later - 1);
            }
        }
        None
    }

    /// Buffers a batch, ignoring exact duplicates. If a different batch with the same sequence number is already
    /// buffered, returns the new batch instead of inserting it.
    pub(super) fn insert(&mut self, batch: Batch) -> Option<Batch> {
        if let Some(existing) = self.batches.get(&batch.seq) {
            let is_conflict = existing.fingerprint != batch.fingerprint;
            return is_conflict.then_some(batch);
        }

        self.bytes += batch.bytes;
        self.batches.insert(batch.seq, batch);

        // Drop the newest batches, which are needed last.
        while self.exceeds_limits()
            && let Some((_, dropped)) = self.batches.pop_last()
        {
            self.bytes -= dropped.bytes;
            self.has_overflowed = true;
        }
        None
    }

    /// Returns whether the buffer is too large. A single batch is always allowed, regardless of its size.
    fn exceeds_limits(&self) -> bool {
        self.batches.len() > BATCHES_MAX || (self.bytes > BYTES_MAX && self.batches.len() > 1)
    }

    /// Removes and returns the first batch if its sequence number is at most `seq`.
    pub(super) fn take_until(&mut self, seq: u64) -> Option<Batch> {
        if self.first_seq()? > seq {
            return None;
        }
        let (_, batch) = self.batches.pop_first()?;
        self.bytes -= batch.bytes;
        Some(batch)
    }
}

/// The `(sequence number, payload hash)` pairs of the most recently applied batches, oldest first and without gaps.
#[derive(Clone, Debug, Default)]
pub(super) struct Fingerprints(VecDeque<(u64, u64)>);

impl Fingerprints {
    pub(super) fn push(&mut self, seq: u64, fingerprint: u64) {
        if self.0.len() == FINGERPRINTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((seq, fingerprint));
    }

    /// Returns a batch's fingerprint, or `None` if the batch is not among the recently applied ones.
    pub(super) fn get(&self, seq: u64) -> Option<u64> {
        let (first_seq, _) = self.0.front()?;
        let index = usize::try_from(seq.checked_sub(*first_seq)?).ok()?;
        self.0.get(index).map(|(_, fingerprint)| *fingerprint)
    }

    /// Returns whether a different batch with the same sequence number was applied, which proves an engine restart.
    pub(super) fn conflicts_with(&self, batch: &Batch) -> bool {
        self.get(batch.seq)
            .is_some_and(|applied| applied != batch.fingerprint)
    }

    /// Returns the last `count` entries.
    pub(super) fn latest(&self, count: usize) -> impl ExactSizeIterator<Item = (u64, u64)> {
        self.0.range(self.0.len().saturating_sub(count)..).copied()
    }
}
