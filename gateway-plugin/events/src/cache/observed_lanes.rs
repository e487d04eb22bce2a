//! [`ObservedLanes`]: infers an engine's cache structure from its KV events.
//!
//! A *lane* is one attention group in one memory tier (device, host or storage). Store events reveal each lane's
//! attention kind, window size and block size. Together, these form the *layout* that gateways replicate.
//!
//! vLLM emits a store event for every group at the same time, even if the event is empty, so the first batch normally
//! reveals all groups. The exception is the blocks that a decode worker receives, which can be reported alone.
//!
//! The observations survive a cache reset. They depend only on the events, so all gateways infer the same layout (P3).

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _};
use covey_crdt::lane::{LaneId, LaneKind, LaneMeta, Layout, Tier, gcd};
use covey_crdt::limits::{BLOCK_UNITS_MAX, LANES_MAX};

use super::super::Malformed;
use super::super::event::Stored;
use super::super::fields::{put_count, take_bool, take_count, take_lane};

/// The minimum exported size of a lane: ID, kind flag, window size, block size and sample count.
const LANE_BYTES_MIN: usize = 2 + 4 + 4 + 1;
/// How many block end positions must be seen before their greatest common divisor is trusted as a tier's block size.
/// After lost events, the first block can end anywhere, and would look like one huge block that covers its whole
/// prefix.
pub(super) const ENDS_MIN: u8 = 16;

/// What the events have revealed about one lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Observed {
    kind: Option<LaneKind>,
    window_tokens: u32,
    /// The block size, or 0 while it is unknown.
    block_tokens: u32,
    /// For an offload tier, the number of samples behind `block_tokens`, capped at [`ENDS_MIN`].
    end_samples: u8,
}

/// An engine's lanes, sorted by ID. The lanes in device memory come first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ObservedLanes(BTreeMap<LaneId, Observed>);

impl ObservedLanes {
    /// Learns a lane's properties from a store event. Lanes beyond [`LANES_MAX`] are ignored.
    pub(super) fn observe(&mut self, lane: LaneId, stored: &Stored) {
        let is_device = lane.tier() == Tier::Device;
        let exceeds_lane_limit = self.0.len() >= LANES_MAX && !self.0.contains_key(&lane);
        if exceeds_lane_limit || (is_device && stored.block_tokens == 0) {
            return;
        }

        let observed = self.0.entry(lane).or_default();
        if !is_device {
            // An offload lane inherits its kind and window from the device lane, so only its block size matters.
            self.observe_end(lane, stored.block_tokens);
            return;
        }

        // Events for partial blocks report a smaller size, so keep the largest.
        observed.block_tokens = observed.block_tokens.max(stored.block_tokens);

        let differs =
            stored.kind != observed.kind || stored.window_tokens != observed.window_tokens;
        if observed.kind.is_none() {
            observed.kind = stored.kind;
            observed.window_tokens = stored.window_tokens;
        } else if stored.kind.is_some() && differs {
            // Conflicting reports make the kind permanently unknown. Otherwise, an engine that alternates between two
            // kinds would force every replica to reindex its blocks over and over.
            observed.kind = Some(LaneKind::UNKNOWN);
            observed.window_tokens = 0;
        }
    }

    /// Records that an offloaded block ends `tokens` tokens into its prompt. A value of 0 is ignored.
    ///
    /// vLLM can offload several device blocks as one larger block. By default, its events then carry only the last hash
    /// and no size. The size is inferred as the greatest common divisor of the end positions.
    pub(super) fn observe_end(&mut self, lane: LaneId, tokens: u32) {
        if let Some(observed) = self.0.get_mut(&lane) {
            observed.block_tokens = gcd(observed.block_tokens, tokens);
            let new_samples = u8::from(tokens > 0);
            observed.end_samples = observed
                .end_samples
                .saturating_add(new_samples)
                .min(ENDS_MIN);
        }
    }

    fn device_lanes(&self) -> impl Iterator<Item = (LaneId, &Observed)> {
        let lanes = self.0.iter().map(|(lane, observed)| (*lane, observed));
        lanes.take_while(|(lane, _)| lane.tier() == Tier::Device)
    }

    /// Returns the greatest common divisor of the device block sizes, or `None` before the first store event.
    pub(super) fn unit_tokens(&self) -> Option<u32> {
        let sizes = self
            .device_lanes()
            .map(|(_, observed)| observed.block_tokens);
        sizes.reduce(gcd)
    }

    /// Returns whether the lane was recorded.
    pub(super) fn contains(&self, lane: LaneId) -> bool {
        self.0.contains_key(&lane)
    }

    /// Returns whether the engine reports attention kinds, as vLLM does.
    pub(super) fn has_kinds(&self) -> bool {
        self.device_lanes()
            .any(|(_, observed)| observed.kind.is_some())
    }

    /// Describes the device lane in the same attention group as `lane`, or returns `None` if it has not been seen.
    pub(super) fn describe_device_lane(&self, lane: LaneId) -> Option<LaneMeta> {
        let lane = LaneId::new(lane.group(), Tier::Device)?;
        let observed = self.0.get(&lane)?;

        let kind = match observed.kind {
            Some(kind) => kind,
            // SGLang and TensorRT-LLM report no kind, and emit events only for full attention.
            None if self.device_lanes().count() == 1 => LaneKind::Full,
            None => LaneKind::UNKNOWN,
        };
        Some(LaneMeta {
            lane,
            kind,
            window_tokens: observed.window_tokens,
            block_tokens: observed.block_tokens,
        })
    }

    /// Returns the first device lane with full attention.
    pub(super) fn full_attention(&self) -> Option<LaneMeta> {
        let mut lanes = self
            .device_lanes()
            .filter_map(|(lane, _)| self.describe_device_lane(lane));
        lanes.find(|meta| meta.kind == LaneKind::Full)
    }

    /// Returns how many device blocks make up one block in `tier`, or `None` if that is not known yet. Only full
    /// attention reveals this ratio, because it stores every block.
    fn block_size_ratio(&self, tier: Tier) -> Option<u32> {
        let device = self.full_attention()?;
        let offloaded = self.0.get(&LaneId::new(device.lane.group(), tier)?)?;

        let is_reliable = offloaded.end_samples >= ENDS_MIN
            && offloaded.block_tokens > 0
            && offloaded.block_tokens.is_multiple_of(device.block_tokens);
        is_reliable.then(|| offloaded.block_tokens / device.block_tokens)
    }

    /// Returns the layout, or `None` if no lane is known or the engine has just one full-attention cache.
    pub(super) fn layout(&self) -> Option<Layout> {
        if self.0.len() == 1 && self.full_attention().is_some() {
            return None;
        }

        let lanes = self.0.keys().filter_map(|lane| self.describe(*lane));
        Layout::new(self.unit_tokens()?, lanes.collect())
    }

    /// Describes a lane in any tier. An offload lane is like its device lane, except that it may have larger blocks.
    fn describe(&self, lane: LaneId) -> Option<LaneMeta> {
        let device = self.describe_device_lane(lane)?;
        let ratio = self.block_size_ratio(lane.tier()).unwrap_or(1);
        let block_tokens = match device.block_tokens.checked_mul(ratio) {
            Some(tokens) if tokens <= BLOCK_UNITS_MAX => tokens,
            _ => device.block_tokens,
        };

        Some(LaneMeta {
            lane,
            block_tokens,
            ..device
        })
    }

    /// Serializes the observations for another gateway.
    pub(super) fn export(&self, out: &mut Vec<u8>) {
        put_count(out, self.0.len());
        for (lane, observed) in &self.0 {
            out.put_u8(lane.0);
            out.put_u8(observed.kind.is_some().into());
            out.extend(observed.kind.map(LaneKind::to_byte));
            out.put_u32_le(observed.window_tokens);
            out.put_u32_le(observed.block_tokens);
            out.put_u8(observed.end_samples);
        }
    }

    /// Reads the output of [`Self::export`]. Lane IDs must be strictly ascending, and every device lane must have a
    /// valid block size.
    pub(super) fn import(input: &mut &[u8]) -> Result<Self, Malformed> {
        let mut lanes = BTreeMap::new();
        for _ in 0..take_count(input, LANES_MAX, LANE_BYTES_MIN)? {
            let lane = take_lane(input)?;
            let has_kind = take_bool(input)?;
            let kind = if has_kind {
                Some(LaneKind::from_byte(input.try_get_u8()?))
            } else {
                None
            };
            let observed = Observed {
                kind,
                window_tokens: input.try_get_u32_le()?,
                block_tokens: input.try_get_u32_le()?,
                end_samples: input.try_get_u8()?,
            };

            let is_ascending = lanes.keys().next_back().is_none_or(|last| *last < lane);
            let has_valid_size = (1..=BLOCK_UNITS_MAX).contains(&observed.block_tokens);
            if !is_ascending || (lane.tier() == Tier::Device && !has_valid_size) {
                return Err(Malformed);
            }
            lanes.insert(lane, observed);
        }
        Ok(Self(lanes))
    }
}
