//! Hybrid logical clock (HLC) timestamps, and the LRU eviction order that is derived from them.
//!
//! Timestamps are totally ordered: by milliseconds, then by a logical counter, and finally by the ID of the replica
//! that issued them. Every replica therefore agrees on which of two blocks was used more recently.

use crate::id::ReplicaId;

/// The latest time that fits in a timestamp's 48 bits of milliseconds.
pub(crate) const TIMESTAMP_MS_MAX: u64 = (1 << 48) - 1;

/// A wall clock reading, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WallMs(pub u64);

/// A reading of *mesh time*, in milliseconds. All connected gateways agree on this time, but it need not be the date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MeshMs(pub u64);

/// A hybrid logical clock reading: 48 bits of milliseconds and a 16-bit counter, packed so that later readings compare
/// greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Hlc(u64);

impl Hlc {
    /// Creates a reading. Milliseconds beyond 48 bits saturate.
    #[must_use]
    pub const fn new(ms: u64, counter: u16) -> Self {
        let ms = if ms > TIMESTAMP_MS_MAX {
            TIMESTAMP_MS_MAX
        } else {
            ms
        };
        Self(ms << 16 | counter as u64)
    }

    /// Returns the mesh time in milliseconds.
    #[must_use]
    pub const fn ms(self) -> u64 {
        self.0 >> 16
    }

    /// Returns the number of earlier timestamps in the same millisecond.
    #[must_use]
    pub const fn counter(self) -> u16 {
        (self.0 & 0xffff) as u16
    }

    /// Returns the next reading, which is later than `self` and no earlier than `time`. If the counter overflows, it
    /// carries into the milliseconds.
    #[must_use]
    pub fn tick(self, time: MeshMs) -> Self {
        let physical = Self::new(time.0, 0);
        if physical > self {
            physical
        } else {
            Self(self.0.saturating_add(1))
        }
    }

    /// Returns the reading that is `step_ms` later, or earlier if `step_ms` is negative.
    #[must_use]
    pub const fn shifted(self, step_ms: i64) -> Self {
        Self::new(self.ms().saturating_add_signed(step_ms), self.counter())
    }

    /// Returns the packed representation, which sorts like the readings.
    #[must_use]
    pub const fn to_bits(self) -> u64 {
        self.0
    }

    /// Creates a reading from its packed representation.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }
}

/// When an op was created, and by which replica. Timestamps are totally ordered. They are also unique, unless a running
/// gateway was cloned and two processes share a replica ID (P12).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp {
    /// The hybrid logical clock reading.
    pub hlc: Hlc,
    /// The replica that issued the timestamp.
    pub replica_id: ReplicaId,
}

impl Timestamp {
    /// Lower than every timestamp that a gateway issues.
    pub const ZERO: Self = Self {
        hlc: Hlc::new(0, 0),
        replica_id: ReplicaId(0),
    };

    /// Returns the canonical big-endian encoding: milliseconds (6 bytes), counter (2 bytes) and replica ID (16 bytes).
    /// The encodings sort like the timestamps.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.hlc.to_bits().to_be_bytes());
        bytes[8..].copy_from_slice(&self.replica_id.0.to_be_bytes());
        bytes
    }
}

/// A placed block's position in LRU order. The block with the lowest rank is evicted first.
///
/// A newer timestamp ranks higher. For equal timestamps, the shallower block ranks higher, so a chain is evicted from
/// its tip towards its root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LruRank {
    /// When the block was last placed.
    pub timestamp: Timestamp,
    /// The block's position in its chain, counted from 1.
    pub depth: u32,
}

impl LruRank {
    /// Lower than the rank of every block.
    pub const LOWEST: Self = Self {
        timestamp: Timestamp::ZERO,
        depth: u32::MAX,
    };

    /// Returns the watermark that removes all blocks placed at or before `timestamp`, at any depth. Idle expiry and
    /// cache resets use such watermarks (R4).
    #[must_use]
    pub const fn through(timestamp: Timestamp) -> Self {
        Self {
            timestamp,
            depth: 0,
        }
    }
}

impl Ord for LruRank {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.timestamp
            .cmp(&other.timestamp)
            .then(other.depth.cmp(&self.depth))
    }
}

impl PartialOrd for LruRank {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// A cache's eviction threshold, which only ever rises. All blocks that rank at or below it are removed.
pub type Watermark = LruRank;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_order_by_their_canonical_bytes() {
        let all = [
            Timestamp::ZERO,
            Timestamp {
                hlc: Hlc::new(5, 0),
                replica_id: ReplicaId(9),
            },
            Timestamp {
                hlc: Hlc::new(5, 1),
                replica_id: ReplicaId(0),
            },
            Timestamp {
                hlc: Hlc::new(5, 1),
                replica_id: ReplicaId(1 << 100),
            },
            Timestamp {
                hlc: Hlc::new(6, 0),
                replica_id: ReplicaId(2),
            },
            Timestamp {
                hlc: Hlc::new(u64::MAX, u16::MAX),
                replica_id: ReplicaId(0),
            },
        ];
        for pair in all.windows(2) {
            assert!(pair[0] < pair[1]);
            assert!(pair[0].to_bytes() < pair[1].to_bytes());
        }
    }

    #[test]
    fn timestamps_rise_after_a_clock_steps_back() {
        let before = Hlc::new(1_000, 3);
        assert_eq!(before.tick(MeshMs(900)), Hlc::new(1_000, 4));
        assert_eq!(before.tick(MeshMs(1_001)), Hlc::new(1_001, 0));
        assert_eq!(
            Hlc::new(1_000, u16::MAX).tick(MeshMs(0)),
            Hlc::new(1_001, 0)
        );
    }

    #[test]
    fn the_deepest_block_of_a_placement_has_the_lowest_rank() {
        let timestamp = Timestamp {
            hlc: Hlc::new(7, 0),
            replica_id: ReplicaId(1),
        };
        assert!(
            LruRank {
                timestamp,
                depth: 2
            } < LruRank {
                timestamp,
                depth: 1
            }
        );
        assert!(
            LruRank {
                timestamp,
                depth: 1
            } < LruRank::through(timestamp)
        );
        assert!(
            LruRank::LOWEST
                < LruRank {
                    timestamp: Timestamp::ZERO,
                    depth: 9
                }
        );
    }
}
