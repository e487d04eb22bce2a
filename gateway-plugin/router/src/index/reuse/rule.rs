//! [`Rule`]: how the engine of one worker combines its lanes.
//!
//! It follows vLLM 0.32: the [coordinator] for the device, the [finders] of the kinds, and the [offloading connector]
//! for the other tiers. All lengths are positions: multiples of the layout's unit.
//!
//! [coordinator]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_coordinator.py
//! [finders]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/single_type_kv_cache_manager.py
//! [offloading connector]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_transfer/kv_connector/v1/offloading/scheduler.py

use std::ops::Range;

use covey_crdt::lane::{LaneId, LaneKind, LaneMeta, Layout, Tier, lcm};

use super::ReuseSettings;
use super::spans::{OnPath, Track};

/// An attention group in the lookup of one tier.
#[derive(Clone, Copy, Debug)]
pub(super) struct Group {
    kind: LaneKind,
    pub(super) track: Track,
    /// The group's blocks in host memory, in the lookup of storage: an engine loads each block from either.
    faster: Option<Track>,
    /// Number of positions in a block.
    pub(super) stride: u32,
    /// Number of blocks that a window or a recurrent state needs before a position; 1 for other kinds.
    pub(super) window: u32,
}

impl Group {
    /// Returns the group of the `nth` lane.
    pub(super) fn of(layout: &Layout, nth: usize) -> Self {
        let meta = layout.lanes()[nth];
        let (stride, window) = match meta.kind {
            // A checkpoint is a position, whatever the size of the block that contains it.
            LaneKind::Recurrent => (1, 1),
            LaneKind::SlidingWindow => {
                // The window includes the token that is computed next. Only the lookup on the device leaves it out.
                let left_out = u32::from(meta.lane.tier() == Tier::Device);
                let blocks = meta
                    .window_tokens
                    .saturating_sub(left_out)
                    .div_ceil(meta.block_tokens);
                (meta.block_tokens / layout.unit_tokens(), blocks.max(1))
            }
            LaneKind::Full | LaneKind::ChunkedLocal | LaneKind::Unknown(_) => {
                (meta.block_tokens / layout.unit_tokens(), 1)
            }
        };
        Self {
            kind: meta.kind,
            track: Track::whole(nth),
            faster: None,
            stride,
            window,
        }
    }

    fn last(&self, held: &OnPath<'_>, limit: u32) -> u32 {
        let last = |track| held.last(track, self.stride, limit);
        last(self.track).max(self.faster.map_or(0, last))
    }

    fn extent(&self, held: &OnPath<'_>, mut blocks: Range<u32>) -> u32 {
        loop {
            let own = held.extent(self.track, self.stride, blocks.clone());
            match self
                .faster
                .map(|track| held.extent(track, self.stride, own..blocks.end))
            {
                Some(further) if further > own => blocks.start = further,
                Some(_) | None => return own,
            }
        }
    }
}

/// The lookup in one tier.
#[derive(Clone, Debug)]
pub(super) struct Stage {
    pub(super) tier: Tier,
    /// Those with full attention come first, and equal ones are adjacent.
    groups: Vec<Group>,
    /// Number of groups with full attention.
    full: usize,
    /// Hits are multiples of this number.
    pub(super) alignment: u32,
}

/// The question to one stage.
#[derive(Clone, Copy)]
pub(super) struct Search<'a> {
    pub(super) held: &'a OnPath<'a>,
    /// The hit in faster tiers.
    pub(super) from: u32,
    /// Number of positions in a chunk of chunked local attention.
    pub(super) chunk: u32,
}

/// The result of a stage.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hit {
    pub(super) depth: u32,
    /// The hit of the groups with full attention; that of all if there are none.
    pub(super) prefix: u32,
    pub(super) limited_by: Option<LaneKind>,
}

impl Stage {
    /// Returns `None` if a group has no lane in the tier: it then accepts nothing more.
    fn new(layout: &Layout, tier: Tier) -> Option<Self> {
        let lanes = layout.lanes();
        let find = |device: &LaneMeta, tier| {
            let lane = LaneId::of(device.lane.group(), tier)?;
            lanes.iter().position(|meta| meta.lane == lane)
        };
        let device = || lanes.iter().filter(|meta| meta.lane.tier() == Tier::Device);
        let (mut groups, mut sizes) = (Vec::new(), Vec::new());
        for meta in device() {
            let nth = find(meta, tier)?;
            let host = find(meta, Tier::Host).filter(|_| tier == Tier::Storage);
            let host = host.filter(|host| lanes[*host].block_tokens == lanes[nth].block_tokens);
            groups.push(Group {
                faster: host.map(Track::whole),
                ..Group::of(layout, nth)
            });
            sizes.push(lanes[nth].block_tokens);
        }
        let has_device_sizes = device()
            .map(|meta| meta.block_tokens)
            .eq(sizes.iter().copied());
        let alignment = if has_device_sizes && has_partial_hits(layout) {
            1
        } else {
            sizes
                .iter()
                .map(|size| size / layout.unit_tokens())
                .reduce(lcm)?
        };
        let unsorted = groups.clone();
        groups.sort_by_key(|group| {
            let is_equal = |other: &Group| (other.kind, other.stride) == (group.kind, group.stride);
            (
                group.kind != LaneKind::Full,
                unsorted.iter().position(is_equal),
            )
        });
        Some(Self {
            tier,
            full: groups.partition_point(|group| group.kind == LaneKind::Full),
            groups,
            alignment,
        })
    }

    /// Returns the hit, which is at least `search.from` and otherwise at most `limit`.
    pub(super) fn hit(&self, search: Search<'_>, limit: u32) -> Hit {
        let (full, others) = self.groups.split_at(self.full);
        // Full attention accepts every position before its hit, so it is asked only once.
        let prefix = full
            .chunk_by(|one, next| one.stride == next.stride)
            .fold(limit, |limit, equal| self.settle(equal, search, limit).0);
        let (depth, limited_by) = self.settle(others, search, prefix);
        Hit {
            depth,
            prefix: if full.is_empty() { depth } else { prefix },
            limited_by: limited_by.filter(|_| !full.is_empty()),
        }
    }

    /// Returns the largest position up to `limit` that all groups accept, and the kind of the group that lowered it
    /// last.
    fn settle(
        &self,
        groups: &[Group],
        search: Search<'_>,
        mut limit: u32,
    ) -> (u32, Option<LaneKind>) {
        let (mut agreeing, mut limited_by) = (0, None);
        for group in groups.iter().cycle() {
            if agreeing == groups.len() || limit <= search.from {
                break;
            }
            let found = self.find(group, search, limit);
            if found < limit {
                (limit, agreeing, limited_by) = (found, 0, Some(group.kind));
            }
            agreeing += 1;
        }
        (limit.max(search.from), limited_by)
    }

    /// Returns the largest position up to `limit` that one group accepts. Any position up to `search.from` means none.
    fn find(&self, group: &Group, search: Search<'_>, limit: u32) -> u32 {
        let (Search { held, from, chunk }, stride) = (search, group.stride);
        let aligned = |position: u32| position - position % self.alignment;
        match group.kind {
            LaneKind::Full => {
                let whole = group.extent(held, from / stride..limit / stride) * stride;
                if self.alignment >= stride {
                    return aligned(whole);
                }
                // A partial block counts only directly after the whole ones.
                let partial =
                    |track: Track| held.last(track.partial(), 1, limit.min(whole + stride - 1));
                whole
                    .max(partial(group.track))
                    .max(group.faster.map_or(0, partial))
            }
            LaneKind::SlidingWindow | LaneKind::Recurrent => {
                let mut end = aligned(limit);
                while end > from {
                    let last = end / stride;
                    let first = last.saturating_sub(group.window).max(from / stride);
                    match group.extent(held, first..last) {
                        reached if reached == last => break,
                        // Every window between the gap and this one contains the gap.
                        reached => end = aligned(group.last(held, reached) * stride),
                    }
                }
                end
            }
            LaneKind::ChunkedLocal => {
                // Attention does not reach into earlier chunks.
                let start = (limit - limit % chunk).max(from);
                aligned(group.extent(held, start / stride..limit / stride) * stride)
            }
            LaneKind::Unknown(_) => 0,
        }
    }
}

/// Returns whether the engine also reuses prefixes that end within its blocks.
fn has_partial_hits(layout: &Layout) -> bool {
    let is_large = |meta: &&LaneMeta| {
        meta.lane.tier() == Tier::Device && meta.block_tokens > layout.unit_tokens()
    };
    let large = || layout.lanes().iter().filter(is_large).map(|meta| meta.kind);
    large().any(|kind| kind == LaneKind::Recurrent)
        && large().all(|kind| matches!(kind, LaneKind::Full | LaneKind::Recurrent))
}

/// The rule of one worker.
#[derive(Clone, Debug)]
pub(super) struct Rule {
    /// One for each tier in which the worker can continue a prefix, the fastest first.
    pub(super) stages: Vec<Stage>,
    /// Distance between the positions at which the device blocks of all groups end.
    pub(super) whole: u32,
    /// The group that has the fewest acceptable positions. Every hit ends with one of its blocks.
    pub(super) sparsest: Option<u8>,
    /// Whether the events have shown all that the rule needs.
    pub(super) is_known: bool,
}

impl Rule {
    pub(super) fn new(layout: &Layout) -> Self {
        let device = || {
            layout
                .lanes()
                .iter()
                .filter(|meta| meta.lane.tier() == Tier::Device)
        };
        let of_kind = |kind| {
            device()
                .find(|meta| meta.kind == kind)
                .map(|meta| meta.lane.group())
        };
        let strides = device().map(|meta| meta.block_tokens / layout.unit_tokens());
        Self {
            stages: Tier::ALL
                .into_iter()
                .filter_map(|tier| Stage::new(layout, tier))
                .collect(),
            is_known: ReuseSettings::default().lacks(layout).is_none(),
            whole: strides.fold(1, lcm),
            sparsest: [LaneKind::Recurrent, LaneKind::SlidingWindow, LaneKind::Full]
                .into_iter()
                .find_map(of_kind),
        }
    }
}
