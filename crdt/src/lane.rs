//! Lanes: the independently evicted caches of one worker, and their kinds.
//!
//! Placements apply to the plain lane only. The other lanes exist only in token keyspaces.
//!
//! A lane holds positions: each of its blocks or checkpoints is the block of the chain at which it *ends*.
//! The gateway's `index::reuse` combines the lanes into one reusable prefix.

use std::fmt;

use crate::digest::Digest;
use crate::limits::{BLOCK_UNITS_MAX, LANES_MAX};

/// Memory that contains a lane. The engine copies blocks to device memory before it uses them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Tier {
    /// Device memory.
    #[default]
    Device,
    /// Host memory.
    Host,
    /// Storage, local or remote.
    Storage,
}

impl Tier {
    /// All tiers, the fastest first.
    pub const ALL: [Self; 3] = [Self::Device, Self::Host, Self::Storage];

    /// Returns the name that people read.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Device => "device memory",
            Self::Host => "host memory",
            Self::Storage => "storage",
        }
    }
}

/// A lane of a worker: an attention group (the low 6 bits) in one tier (the high 2 bits). 0 is the plain lane, which
/// placements and engines with a single cache use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LaneId(pub u8);

impl LaneId {
    /// The lane of placements.
    pub const PLAIN: Self = Self(0);

    /// Creates the id of an attention group in a tier. `None`: the group number exceeds the bound.
    #[must_use]
    pub const fn of(group: u8, tier: Tier) -> Option<Self> {
        if group as usize >= LANES_MAX {
            return None;
        }
        let tier = match tier {
            Tier::Device => 0,
            Tier::Host => 1,
            Tier::Storage => 2,
        };
        Some(Self(group | tier << 6))
    }

    /// Returns the attention group.
    #[must_use]
    pub const fn group(self) -> u8 {
        self.0 & 0x3f
    }

    /// Returns the tier. An unknown value counts as storage.
    #[must_use]
    pub const fn tier(self) -> Tier {
        match self.0 >> 6 {
            0 => Tier::Device,
            1 => Tier::Host,
            _ => Tier::Storage,
        }
    }
}

/// Kind of a cache. Encoded values are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LaneKind {
    /// Full attention, also multi-head latent attention: a prefix from the root.
    Full,
    /// Sliding window: needs the last `window` tokens before the reused position.
    SlidingWindow,
    /// Chunked local attention: needs the current chunk only.
    ChunkedLocal,
    /// Recurrent state: a checkpoint is a position.
    Recurrent,
    /// A kind that this version does not support. The events of its worker are not used for routing.
    Unknown(u8),
}

impl LaneKind {
    /// The kind of a group that the engine has not described, or by a name that this version does not know.
    pub const UNKNOWN: Self = Self::Unknown(u8::MAX);

    /// Returns the name that people read.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Full => "full attention",
            Self::SlidingWindow => "sliding window",
            Self::ChunkedLocal => "chunked local attention",
            Self::Recurrent => "recurrent state",
            Self::Unknown(_) => "unknown kind",
        }
    }

    /// Returns the encoded byte.
    #[must_use]
    pub const fn to_byte(self) -> u8 {
        match self {
            Self::Full => 0,
            Self::SlidingWindow => 1,
            Self::ChunkedLocal => 2,
            Self::Recurrent => 3,
            Self::Unknown(byte) => byte,
        }
    }

    /// Returns the kind of an encoded byte.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Self {
        match byte {
            0 => Self::Full,
            1 => Self::SlidingWindow,
            2 => Self::ChunkedLocal,
            3 => Self::Recurrent,
            other => Self::Unknown(other),
        }
    }
}

/// Metadata of one lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LaneMeta {
    /// Id of the lane.
    pub lane: LaneId,
    /// Kind of the cache.
    pub kind: LaneKind,
    /// Size of a sliding window in tokens; 0 for other kinds, or if it is unknown.
    pub window_tokens: u32,
    /// Tokens in one block.
    pub block_tokens: u32,
}

/// All lanes of a worker that has more than one cache with full attention in device memory. It is part of the worker's
/// feed, so a replica never has the blocks without it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Layout {
    unit_tokens: u32,
    lanes: Vec<LaneMeta>,
}

impl Layout {
    /// Creates a layout. `unit_tokens` is the block size of the feed's keyspace.
    ///
    /// Returns `None` unless there are 1 to [`LANES_MAX`] lanes with ascending IDs, and each block size is a multiple
    /// of `unit_tokens` up to [`BLOCK_UNITS_MAX`].
    #[must_use]
    pub fn new(unit_tokens: u32, lanes: Vec<LaneMeta>) -> Option<Self> {
        let is_valid = |meta: &LaneMeta| {
            (1..=BLOCK_UNITS_MAX).contains(&meta.block_tokens)
                && meta.block_tokens.is_multiple_of(unit_tokens)
                && LaneId::of(meta.lane.group(), meta.lane.tier()) == Some(meta.lane)
        };
        let is_valid = (1..=LANES_MAX).contains(&lanes.len())
            && lanes.iter().all(is_valid)
            && lanes.is_sorted_by(|one, next| one.lane < next.lane);
        is_valid.then_some(Self { unit_tokens, lanes })
    }

    /// Returns the number of tokens between two positions.
    #[must_use]
    pub const fn unit_tokens(&self) -> u32 {
        self.unit_tokens
    }

    /// Returns the lanes, ordered by tier and group. A lane without coverage is listed, too.
    #[must_use]
    pub fn lanes(&self) -> &[LaneMeta] {
        &self.lanes
    }

    /// Returns the digest of the canonical content.
    pub(crate) fn digest(&self) -> Digest {
        let mut bytes = self.unit_tokens.to_be_bytes().to_vec();
        for meta in &self.lanes {
            bytes.extend_from_slice(&[meta.lane.0, meta.kind.to_byte()]);
            bytes.extend_from_slice(&meta.window_tokens.to_be_bytes());
            bytes.extend_from_slice(&meta.block_tokens.to_be_bytes());
        }
        Digest::of(&bytes)
    }
}

/// Lists equal lanes together: `5 × sliding window of 64 tokens, full attention, full attention in host memory`.
impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |meta: &LaneMeta| (meta.lane.tier(), meta.kind, meta.window_tokens);
        let equal = self.lanes.chunk_by(|one, next| shown(one) == shown(next));
        for (nth, lanes) in equal.enumerate() {
            let (tier, kind, window_tokens) = shown(&lanes[0]);
            f.write_str(if nth > 0 { ", " } else { "" })?;
            if lanes.len() > 1 {
                write!(f, "{} × ", lanes.len())?;
            }
            f.write_str(kind.name())?;
            if window_tokens > 0 {
                write!(f, " of {window_tokens} tokens")?;
            }
            if tier != Tier::Device {
                write!(f, " in {}", tier.name())?;
            }
        }
        Ok(())
    }
}

/// Returns the greatest common divisor. That of 0 and a number is the number.
#[must_use]
pub const fn gcd(mut one: u32, mut other: u32) -> u32 {
    while other > 0 {
        (one, other) = (other, one % other);
    }
    one
}

/// Returns the least common multiple of two positive numbers, at most [`u32::MAX`].
#[must_use]
pub const fn lcm(one: u32, other: u32) -> u32 {
    (one / gcd(one, other)).saturating_mul(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lane_is_a_group_in_a_tier() {
        for group in 0..64 {
            for tier in [Tier::Device, Tier::Host, Tier::Storage] {
                let lane = LaneId::of(group, tier).expect("a group");
                assert_eq!((lane.group(), lane.tier()), (group, tier));
            }
        }
        assert_eq!(LaneId::of(0, Tier::Device), Some(LaneId::PLAIN));
        assert_eq!(LaneId::of(64, Tier::Device), None);
    }

    #[test]
    fn a_layout_has_ordered_lanes_whose_blocks_end_at_positions() {
        let meta = |lane, kind, window_tokens, block_tokens| LaneMeta {
            lane: LaneId(lane),
            kind,
            window_tokens,
            block_tokens,
        };
        let window = |lane| meta(lane, LaneKind::SlidingWindow, 64, 16);
        let lanes = vec![window(0), window(1), meta(66, LaneKind::Full, 0, 32)];
        assert_eq!(
            Layout::new(16, lanes.clone()).expect("valid").to_string(),
            "2 × sliding window of 64 tokens, full attention in host memory"
        );
        for (unit_tokens, lanes) in [
            (32, lanes.clone()),
            (0, lanes),
            (16, Vec::new()),
            (16, vec![window(1), window(1)]),
            (16, vec![window(0xc0)]),
            (16, vec![meta(0, LaneKind::Full, 0, 0)]),
        ] {
            assert_eq!(Layout::new(unit_tokens, lanes), None);
        }
    }

    #[test]
    fn every_kind_byte_round_trips() {
        for byte in 0..=u8::MAX {
            assert_eq!(LaneKind::from_byte(byte).to_byte(), byte);
        }
    }
}
