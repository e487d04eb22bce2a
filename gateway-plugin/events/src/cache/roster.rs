//! [`ObservedLanes`]: the lanes of an engine, learned from its events.
//!
//! vLLM reports a store for every group at the same time, even an empty one, so the first batch lists all groups. Only
//! the blocks that a decode worker has received can come alone. What is learned stays when the cache is cleared. It
//! depends on the events only (P3).

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _};
use covey_crdt::lane::{LaneId, LaneKind, LaneMeta, Layout, Tier, gcd};
use covey_crdt::limits::{BLOCK_UNITS_MAX, LANES_MAX};

use super::super::Malformed;
use super::super::event::Stored;
use super::super::fields::{put_count, take_bool, take_count};

/// Minimum size of an exported lane: ID, flag, window, block size and number of ends.
const LANE_BYTES_MIN: usize = 2 + 4 + 4 + 1;
/// Number of offloaded blocks after which the divisor of their ends is their size. After a gap, the first block can end
/// anywhere. Taken as one large block, it would stand for the whole prefix before it.
pub(super) const ENDS_MIN: u8 = 16;

/// What the events of one lane have shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Observed {
    kind: Option<LaneKind>,
    window_tokens: u32,
    /// 0 until an event has shown it.
    block_tokens: u32,
    /// Number of blocks outside the device that have shown the size, at most [`ENDS_MIN`].
    ends: u8,
}

/// The lanes of an engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ObservedLanes(BTreeMap<LaneId, Observed>);

impl ObservedLanes {
    /// Records a store in a lane, unless there are too many lanes.
    pub(super) fn observe(&mut self, lane: LaneId, stored: &Stored) {
        let is_device = lane.tier() == Tier::Device;
        let is_full = self.0.len() >= LANES_MAX && !self.0.contains_key(&lane);
        if is_full || (is_device && stored.block_tokens == 0) {
            return;
        }
        let observed = self.0.entry(lane).or_default();
        if !is_device {
            return self.observe_end(lane, stored.block_tokens);
        }
        // Events of partial blocks have a smaller size.
        observed.block_tokens = observed.block_tokens.max(stored.block_tokens);
        let reported = (stored.kind, stored.window_tokens);
        if observed.kind.is_none() {
            (observed.kind, observed.window_tokens) = reported;
        } else if stored.kind.is_some() && reported != (observed.kind, observed.window_tokens) {
            // Otherwise, an engine that alternates could make all replicas index its blocks again and again.
            (observed.kind, observed.window_tokens) = (Some(LaneKind::UNKNOWN), 0);
        }
    }

    /// Records that a block outside the device ends after this many tokens.
    ///
    /// vLLM can offload several blocks as one. Its default events then contain the last hash and no size, so the size
    /// is the greatest common divisor of the ends.
    pub(super) fn observe_end(&mut self, lane: LaneId, tokens: u32) {
        if let Some(observed) = self.0.get_mut(&lane) {
            observed.block_tokens = gcd(observed.block_tokens, tokens);
            observed.ends = ENDS_MIN.min(observed.ends.saturating_add((tokens > 0).into()));
        }
    }

    fn device_lanes(&self) -> impl Iterator<Item = (LaneId, &Observed)> {
        let all = self.0.iter().map(|(lane, observed)| (*lane, observed));
        all.take_while(|(lane, _)| lane.tier() == Tier::Device)
    }

    /// Returns the number of tokens of which all block sizes are multiples; `None` before the first store.
    pub(super) fn unit_tokens(&self) -> Option<u32> {
        let sizes = self.device_lanes().map(|(_, it)| it.block_tokens);
        sizes.reduce(gcd)
    }

    /// Returns whether the lane was recorded.
    pub(super) fn contains(&self, lane: LaneId) -> bool {
        self.0.contains_key(&lane)
    }

    /// Returns whether the engine names the kinds of its groups, as vLLM does.
    pub(super) fn has_kinds(&self) -> bool {
        self.device_lanes().any(|(_, it)| it.kind.is_some())
    }

    /// Returns the metadata of the device lane of a lane's group.
    pub(super) fn on_device(&self, lane: LaneId) -> Option<LaneMeta> {
        let lane = LaneId::of(lane.group(), Tier::Device)?;
        let observed = self.0.get(&lane)?;
        // SGLang and TensorRT-LLM report full attention only, without naming it.
        let unnamed = || match self.device_lanes().count() {
            1 => LaneKind::Full,
            _ => LaneKind::UNKNOWN,
        };
        Some(LaneMeta {
            lane,
            kind: observed.kind.unwrap_or_else(unnamed),
            window_tokens: observed.window_tokens,
            block_tokens: observed.block_tokens,
        })
    }

    /// Returns the first device lane with full attention.
    pub(super) fn full_attention(&self) -> Option<LaneMeta> {
        let mut lanes = self
            .device_lanes()
            .filter_map(|(lane, _)| self.on_device(lane));
        lanes.find(|meta| meta.kind == LaneKind::Full)
    }

    /// Returns the number of device blocks in a block of a tier. Only full attention shows it, because it stores every
    /// block.
    fn blocks_per_block(&self, tier: Tier) -> Option<u32> {
        let full = self.full_attention()?;
        let observed = self.0.get(&LaneId::of(full.lane.group(), tier)?);
        let tokens = observed.filter(|it| it.ends >= ENDS_MIN)?.block_tokens;
        (tokens > 0 && tokens.is_multiple_of(full.block_tokens)).then(|| tokens / full.block_tokens)
    }

    /// Returns the layout; `None` if the engine has one cache, with full attention.
    pub(super) fn layout(&self) -> Option<Layout> {
        if self.0.len() == 1 && self.full_attention().is_some() {
            return None;
        }
        let meta = |lane: &LaneId| {
            let device = self.on_device(*lane)?;
            let blocks = self.blocks_per_block(lane.tier()).unwrap_or(1);
            let tokens = device.block_tokens.checked_mul(blocks);
            let tokens = tokens.filter(|tokens| *tokens <= BLOCK_UNITS_MAX);
            Some(LaneMeta {
                lane: *lane,
                block_tokens: tokens.unwrap_or(device.block_tokens),
                ..device
            })
        };
        let lanes = self.0.keys().filter_map(meta).collect();
        Layout::new(self.unit_tokens()?, lanes)
    }

    pub(super) fn export(&self, out: &mut Vec<u8>) {
        put_count(out, self.0.len());
        for (lane, observed) in &self.0 {
            out.put_u8(lane.0);
            out.put_u8(observed.kind.is_some().into());
            out.extend(observed.kind.map(LaneKind::to_byte));
            out.put_u32_le(observed.window_tokens);
            out.put_u32_le(observed.block_tokens);
            out.put_u8(observed.ends);
        }
    }

    pub(super) fn import(from: &mut &[u8]) -> Result<Self, Malformed> {
        let mut roster = Self::default();
        for _ in 0..take_count(from, LANES_MAX, LANE_BYTES_MIN)? {
            let (lane, has_kind) = (crate::fields::take_lane(from)?, take_bool(from)?);
            let kind = has_kind.then(|| from.try_get_u8()).transpose()?;
            let observed = Observed {
                kind: kind.map(LaneKind::from_byte),
                window_tokens: from.try_get_u32_le()?,
                block_tokens: from.try_get_u32_le()?,
                ends: from.try_get_u8()?,
            };
            let has_size = (1..=BLOCK_UNITS_MAX).contains(&observed.block_tokens);
            let is_next = roster.0.keys().next_back().is_none_or(|last| *last < lane);
            if !is_next || (lane.tier() == Tier::Device && !has_size) {
                return Err(Malformed);
            }
            roster.0.insert(lane, observed);
        }
        Ok(roster)
    }
}
