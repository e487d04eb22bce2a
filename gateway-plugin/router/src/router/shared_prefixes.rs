//! Counts prefixes that many requests share, such as the system prompt of an application.
//!
//! A worker without this prefix has it after one request, so load should decide. Without this rule, a worker with an
//! empty cache would get no requests as long as another one has the prefix.
//!
//! Each gateway counts its own requests. Two requests at the same time can count as one.

use std::sync::atomic::{AtomicU64, Ordering};

use covey_crdt::hash::BlockHash;

/// Prefixes that are counted at one time.
const SIZE: usize = 1_024;
/// Counts are halved after this time, in microseconds.
const HALF_US: u64 = 10_000_000;

/// Counts of the last blocks that any worker has of recent prompts.
#[derive(Debug)]
pub(super) struct SharedPrefixes {
    /// From the top: 32 bits of the hash, 16 bits of time, 16 bits of count.
    counts: Vec<AtomicU64>,
}

impl Default for SharedPrefixes {
    fn default() -> Self {
        Self {
            counts: (0..SIZE).map(|_| AtomicU64::new(0)).collect(),
        }
    }
}

impl SharedPrefixes {
    /// Counts a request with the last cached block `block`. Returns the number of recent requests with this block.
    pub(super) fn count(&self, block: BlockHash, now_us: u64) -> u32 {
        let hash = block.0;
        let slot = &self.counts[hash as usize % SIZE];
        let (tag, era) = (hash >> 32, (now_us / HALF_US) & 0xffff);
        let before = slot.load(Ordering::Relaxed);
        let age = era.wrapping_sub(before >> 16) & 0xffff;
        let count = (before & 0xffff) >> age.min(16);
        if before >> 32 == tag {
            let count = (count + 1).min(0xffff);
            slot.store(tag << 32 | era << 16 | count, Ordering::Relaxed);
            return count as u32;
        }
        // The slot belongs to another prefix until that one is less popular.
        let new = if count > 1 {
            before >> 32 << 32 | era << 16 | (count - 1)
        } else {
            tag << 32 | era << 16 | 1
        };
        slot.store(new, Ordering::Relaxed);
        1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_prefixes_are_counted_for_some_time() {
        let prefixes = SharedPrefixes::default();
        let (shared, other) = (BlockHash(7 << 40 | 5), BlockHash(9 << 40 | 5));
        assert_eq!((1..=20).map(|_| prefixes.count(shared, 0)).max(), Some(20));
        assert_eq!((1..=5).map(|_| prefixes.count(other, 0)).max(), Some(1));
        assert_eq!(prefixes.count(shared, 0), 16);
        assert_eq!(
            prefixes.count(shared, HALF_US),
            9,
            "half as many after ten seconds"
        );
        assert_eq!(prefixes.count(shared, 100 * HALF_US), 1);
        assert_eq!(prefixes.count(other, 200 * HALF_US), 1);
        assert_eq!(
            prefixes.count(other, 200 * HALF_US),
            2,
            "the slot is free again"
        );
    }
}
