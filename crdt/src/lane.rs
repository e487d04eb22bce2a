//! Lanes: the caches within one worker that evict independently of each other.
//!
//! A hybrid model has several *attention groups*, such as its full-attention layers and its sliding-window layers. An
//! engine may also offload blocks to slower memory *tiers*. Each combination of a group and a tier is a lane.
//!
//! Lanes can have different block sizes. To describe them all with one hash chain, each block or checkpoint is recorded
//! at the *position* in the chain where it ends. The router combines the lanes into one reusable prefix.
//!
//! Only KV events reveal lanes, so they exist only in token keyspaces. Placements always use [`LaneId::PLAIN`].

use std::fmt;

use crate::digest::Digest;
use crate::limits::{BLOCK_UNITS_MAX, LANES_MAX};

/// The kind of memory that holds a lane. The engine copies blocks to device memory before it uses them.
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

    /// Returns a human-readable name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Device => "device memory",
            Self::Host => "host memory",
            Self::Storage => "storage",
        }
    }
}

/// Identifies a lane within a worker. The low 6 bits hold the attention group, and the high 2 bits hold the tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LaneId(pub u8);

impl LaneId {
    /// The default lane: group 0 in device memory. Placements and engines with a single cache use this lane.
    pub const PLAIN: Self = Self(0);

    const GROUP_BITS: u32 = 6;
    const GROUP_MASK: u8 = (1 << Self::GROUP_BITS) - 1;

    /// Creates the ID for an attention group in a tier. Returns `None` unless `group` is below [`LANES_MAX`].
    #[must_use]
    pub const fn new(group: u8, tier: Tier) -> Option<Self> {
        if group as usize >= LANES_MAX {
            return None;
        }
        let tier = match tier {
            Tier::Device => 0,
            Tier::Host => 1,
            Tier::Storage => 2,
        };
        Some(Self(group | tier << Self::GROUP_BITS))
    }

    /// Returns the attention group.
    #[must_use]
    pub const fn group(self) -> u8 {
        self.0 & Self::GROUP_MASK
    }

    /// Returns the tier. An unknown value counts as storage.
    #[must_use]
    pub const fn tier(self) -> Tier {
        match self.0 >> Self::GROUP_BITS {
            0 => Tier::Device,
            1 => Tier::Host,
            _ => Tier::Storage,
        }
    }
}

/// A lane's attention type, which determines what must be cached before a prefix can be reused. The wire encodings must
/// never be reassigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LaneKind {
    /// Full attention, including multi-head latent attention: needs the entire prefix.
    Full,
    /// Sliding window: needs the last `window` tokens before the reused position.
    SlidingWindow,
    /// Chunked local attention: needs the current chunk only.
    ChunkedLocal,
    /// Recurrent state: needs a checkpoint at exactly the reused position.
    Recurrent,
    /// A kind that this version does not support. The worker's KV events are then not used for routing.
    Unknown(u8),
}

impl LaneKind {
    /// Used when the engine has not described a group, or has reported a kind that this version does not recognize.
    pub const UNKNOWN: Self = Self::Unknown(u8::MAX);

    /// Returns a human-readable name.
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

    /// Returns the wire encoding.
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

    /// Decodes a kind from its wire encoding.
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

/// Describes one lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LaneMeta {
    /// The lane's attention group and tier.
    pub lane: LaneId,
    /// The lane's attention type.
    pub kind: LaneKind,
    /// The sliding window size in tokens. 0 for other kinds, or if the size is unknown.
    pub window_tokens: u32,
    /// The block size in tokens.
    pub block_tokens: u32,
}

impl LaneMeta {
    /// Returns whether the lane ID is well-formed, and the block size is a supported multiple of `unit_tokens`.
    fn is_valid(&self, unit_tokens: u32) -> bool {
        (1..=BLOCK_UNITS_MAX).contains(&self.block_tokens)
            && self.block_tokens.is_multiple_of(unit_tokens)
            && LaneId::new(self.lane.group(), self.lane.tier()) == Some(self.lane)
    }

    /// Returns whether two lanes have the same human-readable description.
    fn has_same_description(&self, other: &Self) -> bool {
        self.lane.tier() == other.lane.tier()
            && self.kind == other.kind
            && self.window_tokens == other.window_tokens
    }
}

/// Describes all of a worker's lanes. A worker with just one full-attention cache in device memory has no layout.
///
/// The layout is replicated together with the worker's KV events, so a replica never has the blocks without it.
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
        let is_valid = (1..=LANES_MAX).contains(&lanes.len())
            && lanes.iter().all(|meta| meta.is_valid(unit_tokens))
            && lanes.is_sorted_by(|previous, next| previous.lane < next.lane);
        is_valid.then_some(Self { unit_tokens, lanes })
    }

    /// Returns the number of tokens between two consecutive positions.
    #[must_use]
    pub const fn unit_tokens(&self) -> u32 {
        self.unit_tokens
    }

    /// Returns all lanes, including empty ones, ordered by tier and then by group.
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
        Digest::from_content(&bytes)
    }
}

/// Groups similar lanes, as in `5 × sliding window of 64 tokens, full attention, full attention in host memory`.
impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, similar_lanes) in self
            .lanes
            .chunk_by(LaneMeta::has_same_description)
            .enumerate()
        {
            if index > 0 {
                f.write_str(", ")?;
            }
            if similar_lanes.len() > 1 {
                write!(f, "{} × ", similar_lanes.len())?;
            }

            let meta = &similar_lanes[0];
            f.write_str(meta.kind.name())?;
            if meta.window_tokens > 0 {
                write!(f, " of {} tokens", meta.window_tokens)?;
            }
            if meta.lane.tier() != Tier::Device {
                write!(f, " in {}", meta.lane.tier().name())?;
            }
        }
        Ok(())
    }
}

/// Returns the greatest common divisor, using Euclid's algorithm. `gcd(0, n)` is `n`.
#[must_use]
pub const fn gcd(mut value: u32, mut other: u32) -> u32 {
    while other > 0 {
        (value, other) = (other, value % other);
    }
    value
}

/// Returns the least common multiple of two positive numbers, saturating at [`u32::MAX`].
#[must_use]
pub const fn lcm(value: u32, other: u32) -> u32 {
    (value / gcd(value, other)).saturating_mul(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lane_is_a_group_in_a_tier() {
        for group in 0..64 {
            for tier in [Tier::Device, Tier::Host, Tier::Storage] {
                let lane = LaneId::new(group, tier).expect("a group");
                assert_eq!((lane.group(), lane.tier()), (group, tier));
            }
        }
        assert_eq!(LaneId::new(0, Tier::Device), Some(LaneId::PLAIN));
        assert_eq!(LaneId::new(64, Tier::Device), None);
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
