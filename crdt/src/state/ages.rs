//! [`AgeProfile`]: when the blocks of a holder were last used, from which the router estimates the cost of evicting them.
//!
//! Profiles are local and derived. They depend on the order of arrival, and are neither sent nor part of a digest.

use crate::limits::CAPACITY_BLOCKS_UNKNOWN;
use crate::timestamp::Timestamp;

/// A new profile is due when one in this many blocks of the capacity was added, raised or removed.
const BLOCKS_PER_CHANGED: u64 = 32;
/// Segments that a profile may visit for each touch and each removed segment, so that both cost O(1) amortized.
const SEGMENTS_PER_UPDATE: u64 = 32;
/// Highest age that counts for a reuse, in milliseconds. It limits the effect of a clock that steps forward.
const REUSE_AGE_MS_MAX: u64 = 600_000;

/// Summary of the placed coverage of a holder, in the order of eviction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgeProfile {
    /// Number of blocks that fit in before the first one is evicted.
    pub free_blocks: u32,
    /// Number of covered blocks.
    pub blocks: u32,
    /// The covered blocks in slices of equal size, least recent first: the time of the middle block of each, in Unix
    /// milliseconds.
    pub used_ms: [u64; Self::SLICES],
    /// Time of the latest touch, in Unix milliseconds.
    pub newest_ms: u64,
    /// The blocks that were used again since the previous profile.
    pub reuses: Reuses,
}

impl AgeProfile {
    /// Number of slices.
    pub const SLICES: usize = 16;
}

/// Sums over the blocks that a touch has raised. The age of a block is the time since its previous touch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reuses {
    /// Sum of the ages, in milliseconds.
    pub ages_ms: u64,
    /// Sum of their squares.
    pub squared_ages: u64,
}

/// The changes of a holder since its last profile.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Unprofiled {
    blocks: u64,
    updates: u64,
    reuses: Reuses,
}

impl Unprofiled {
    /// Returns the changes of a new holder, whose first profile is due at once.
    pub(super) fn all() -> Self {
        let mut all = Self::default();
        all.invalidate();
        all
    }

    /// Counts blocks that were added, raised or removed.
    pub(super) const fn count_blocks(&mut self, blocks: u32) {
        self.blocks = self.blocks.saturating_add(blocks as u64);
    }

    /// Counts touches or removed segments.
    pub(super) const fn count_updates(&mut self, updates: usize) {
        self.updates = self.updates.saturating_add(updates as u64);
    }

    /// Counts blocks that a touch raises from `before` to `after`.
    pub(super) fn count_reuse(&mut self, blocks: u32, before: Timestamp, after: Timestamp) {
        let age_ms = (after.hlc.ms() - before.hlc.ms()).min(REUSE_AGE_MS_MAX);
        let (sums, ages_ms) = (&mut self.reuses, u64::from(blocks) * age_ms);
        sums.ages_ms = sums.ages_ms.saturating_add(ages_ms);
        sums.squared_ages = sums.squared_ages.saturating_add(ages_ms * age_ms);
    }

    /// Makes a profile due at once.
    pub(super) const fn invalidate(&mut self) {
        (self.blocks, self.updates) = (u64::MAX, u64::MAX);
    }

    /// Returns whether a holder with this capacity in blocks and this number of segments needs a new profile.
    pub(super) const fn is_due(&self, capacity: u32, segments: usize) -> bool {
        capacity < CAPACITY_BLOCKS_UNKNOWN
            && self.blocks.saturating_mul(BLOCKS_PER_CHANGED) >= capacity as u64
            && self.updates.saturating_mul(SEGMENTS_PER_UPDATE) >= segments as u64
    }

    /// Returns the profile of a holder. `segments` has the time and the number of blocks of each segment, least recent
    /// first.
    pub(super) fn into_profile(
        self,
        capacity: u32,
        blocks: u32,
        mut segments: impl DoubleEndedIterator<Item = (u64, u32)>,
    ) -> AgeProfile {
        let (mut at_ms, mut passed) = (0, 0);
        let used_ms = std::array::from_fn(|slice| {
            // The capacity has at most 24 bits, so the product fits.
            let middle = blocks * (2 * slice as u32 + 1) / (2 * AgeProfile::SLICES as u32);
            while passed <= middle
                && let Some((ms, length)) = segments.next()
            {
                (at_ms, passed) = (ms, passed + length);
            }
            at_ms
        });
        AgeProfile {
            free_blocks: capacity - blocks,
            blocks,
            used_ms,
            newest_ms: segments.next_back().map_or(at_ms, |(ms, _)| ms),
            reuses: self.reuses,
        }
    }
}
