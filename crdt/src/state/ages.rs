//! [`AgeProfile`]: a summary of when the blocks in a cache were last used. The router uses it to estimate the cost of
//! evicting them.
//!
//! A profile is computed from the placed coverage of one cache (a *holder*). That coverage consists of *segments*:
//! consecutive blocks that were last placed by the same request. Profiles depend on the order in which ops arrive,
//! so they are neither replicated nor included in digests.

use crate::limits::CAPACITY_BLOCKS_UNKNOWN;
use crate::timestamp::Timestamp;

/// How many profiles are computed while a whole cache's worth of blocks is added, reused or removed.
const PROFILES_PER_TURNOVER: u64 = 32;
/// Computing a profile visits every segment. Each placement or segment removal pays for this many visits, which keeps the
/// amortized cost at O(1).
const SEGMENTS_PER_UPDATE: u64 = 32;
/// Reuse ages are capped at this value, to limit the effect of a clock that jumps forward.
const REUSE_AGE_MS_MAX: u64 = 600_000;

/// A summary of a holder's placed coverage, in eviction order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgeProfile {
    /// How many more blocks fit before eviction starts.
    pub free_blocks: u32,
    /// Number of covered blocks.
    pub blocks: u32,
    /// Quantiles of the blocks' last use, in Unix milliseconds. The blocks are divided into equal slices, least
    /// recently used first, and each entry is the median of one slice.
    pub used_ms: [u64; Self::SLICES],
    /// Time of the latest placement, in Unix milliseconds.
    pub newest_ms: u64,
    /// Statistics on the blocks that were reused since the previous profile.
    pub reuses: Reuses,
}

impl AgeProfile {
    /// Number of slices.
    pub const SLICES: usize = 16;
}

/// Statistics on reused blocks. A block's age at reuse is the time since its previous placement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reuses {
    /// Sum of the ages, in milliseconds.
    pub ages_ms: u64,
    /// Sum of the squared ages, in square milliseconds.
    pub squared_ages: u64,
}

/// Tracks how much a holder has changed since its last profile.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AgeTracker {
    /// The number of blocks added, reused or removed.
    blocks: u64,
    /// The number of placements and segment removals.
    updates: u64,
    reuses: Reuses,
}

impl AgeTracker {
    /// Creates the tracker for a new holder, whose first profile is due immediately.
    pub(super) fn already_due() -> Self {
        let mut tracker = Self::default();
        tracker.invalidate();
        tracker
    }

    /// Counts blocks that were added, reused or removed.
    pub(super) const fn count_blocks(&mut self, blocks: u32) {
        self.blocks = self.blocks.saturating_add(blocks as u64);
    }

    /// Counts placements or removed segments.
    pub(super) const fn count_updates(&mut self, updates: usize) {
        self.updates = self.updates.saturating_add(updates as u64);
    }

    /// Counts reused blocks whose timestamp advances from `before` to `after`.
    pub(super) fn count_reuse(&mut self, blocks: u32, before: Timestamp, after: Timestamp) {
        let age_ms = (after.hlc.ms() - before.hlc.ms()).min(REUSE_AGE_MS_MAX);
        let total_age_ms = u64::from(blocks) * age_ms;

        let reuses = &mut self.reuses;
        reuses.ages_ms = reuses.ages_ms.saturating_add(total_age_ms);
        reuses.squared_ages = reuses.squared_ages.saturating_add(total_age_ms * age_ms);
    }

    /// Makes the next profile due immediately.
    pub(super) const fn invalidate(&mut self) {
        self.blocks = u64::MAX;
        self.updates = u64::MAX;
    }

    /// Returns whether the holder needs a new profile, given its capacity in blocks and its segment count. A holder of
    /// unknown capacity never does.
    pub(super) const fn is_due(&self, capacity: u32, segments: usize) -> bool {
        capacity < CAPACITY_BLOCKS_UNKNOWN
            && self.blocks.saturating_mul(PROFILES_PER_TURNOVER) >= capacity as u64
            && self.updates.saturating_mul(SEGMENTS_PER_UPDATE) >= segments as u64
    }

    /// Computes the profile of a holder that covers `blocks` out of `capacity` blocks.
    ///
    /// `segments` yields each segment's last use in Unix milliseconds and its length in blocks, oldest first.
    pub(super) fn into_profile(
        self,
        capacity: u32,
        blocks: u32,
        mut segments: impl DoubleEndedIterator<Item = (u64, u32)>,
    ) -> AgeProfile {
        let mut current_ms = 0;
        let mut blocks_seen = 0;
        let used_ms = std::array::from_fn(|slice| {
            // The capacity is at most 2^24 blocks, so the product cannot overflow.
            let median_block = blocks * (2 * slice as u32 + 1) / (2 * AgeProfile::SLICES as u32);

            // Advance to the segment that contains this slice's median block.
            while blocks_seen <= median_block
                && let Some((segment_ms, length)) = segments.next()
            {
                current_ms = segment_ms;
                blocks_seen += length;
            }
            current_ms
        });

        AgeProfile {
            free_blocks: capacity - blocks,
            blocks,
            used_ms,
            newest_ms: segments
                .next_back()
                .map_or(current_ms, |(segment_ms, _)| segment_ms),
            reuses: self.reuses,
        }
    }
}
