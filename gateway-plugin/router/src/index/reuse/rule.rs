//! [`Rule`] reproduces how an engine finds the longest cache hit across attention groups and memory tiers.
//!
//! A *lane* is one attention group in one memory tier, and a worker's *layout* lists its lanes. Lengths are measured in
//! *positions*, the layout's unit, which divides the block size of every lane. A group *accepts* a position if it has
//! everything cached that it needs to resume from there. A hit must end at a position that all groups accept.
//!
//! The logic mirrors vLLM 0.32: the
//! [coordinator](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_coordinator.py) for GPU
//! memory, the [cache
//! managers](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/single_type_kv_cache_manager.py) for each
//! attention kind, and the [offloading
//! connector](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_transfer/kv_connector/v1/offloading/scheduler.py)
//! for the slower tiers.

use std::ops::Range;

use covey_crdt::lane::{LaneId, LaneKind, LaneMeta, Layout, Tier, lcm};

use super::UnknownRule;
use super::spans::{OnPath, Track};
use crate::config::ReuseSettings;

/// An attention group, as seen by the lookup in one memory tier.
#[derive(Clone, Copy, Debug)]
pub(super) struct Group {
    kind: LaneKind,
    /// Identifies the list of this lane's cached blocks.
    pub(super) track: Track,
    /// In the storage tier, the group's blocks in host memory. The engine can load each block from either tier.
    host_track: Option<Track>,
    /// Number of positions in a block.
    pub(super) stride: u32,
    /// How many blocks a sliding window needs right before a position. Always 1 for other kinds.
    pub(super) window: u32,
}

impl Group {
    /// Creates the group for the lane at `lane_index` in `layout`.
    pub(super) fn new(layout: &Layout, lane_index: usize) -> Self {
        let meta = layout.lanes()[lane_index];
        let (stride, window) = match meta.kind {
            // A recurrent checkpoint marks a single position, regardless of the block size.
            LaneKind::Recurrent => (1, 1),
            LaneKind::SlidingWindow => {
                // The window size includes the token that is computed next. Only vLLM's GPU lookup subtracts that
                // token.
                let excluded_tokens = u32::from(meta.lane.tier() == Tier::Device);
                let blocks = meta
                    .window_tokens
                    .saturating_sub(excluded_tokens)
                    .div_ceil(meta.block_tokens);
                (meta.block_tokens / layout.unit_tokens(), blocks.max(1))
            }
            LaneKind::Full | LaneKind::ChunkedLocal | LaneKind::Unknown(_) => {
                (meta.block_tokens / layout.unit_tokens(), 1)
            }
        };

        Self {
            kind: meta.kind,
            track: Track::whole(lane_index),
            host_track: None,
            stride,
            window,
        }
    }

    /// Returns the end of the group's last cached block among the first `limit` blocks, or 0 if there is none.
    fn last(&self, held: &OnPath<'_>, limit: u32) -> u32 {
        let last = |track| held.last(track, self.stride, limit);
        last(self.track).max(self.host_track.map_or(0, last))
    }

    /// Returns the index of the first block in `blocks` that the group lacks, or `blocks.end` if it has them all.
    fn first_gap(&self, held: &OnPath<'_>, mut blocks: Range<u32>) -> u32 {
        loop {
            let gap = held.first_gap(self.track, self.stride, blocks.clone());
            let Some(host_track) = self.host_track else {
                return gap;
            };

            // Host memory may bridge the gap.
            let host_gap = held.first_gap(host_track, self.stride, gap..blocks.end);
            if host_gap <= gap {
                return gap;
            }
            blocks.start = host_gap;
        }
    }
}

/// The lookup in one memory tier.
#[derive(Clone, Debug)]
pub(super) struct Stage {
    pub(super) tier: Tier,
    /// The full attention groups come first. Groups with the same kind and block size are adjacent.
    groups: Vec<Group>,
    /// The number of full attention groups.
    full_attention_groups: usize,
    /// Hits are multiples of this number.
    pub(super) alignment: u32,
}

/// The inputs for the lookup in one tier.
#[derive(Clone, Copy)]
pub(super) struct Search<'a> {
    /// The worker's cached blocks along the prompt.
    pub(super) held: &'a OnPath<'a>,
    /// The position that the faster tiers already reached.
    pub(super) from: u32,
    /// The chunk size of chunked local attention, in positions.
    pub(super) chunk: u32,
}

/// The result of a stage.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hit {
    pub(super) depth: u32,
    /// The hit that the full attention groups alone would allow. Equals `depth` if there are no such groups.
    pub(super) prefix: u32,
    /// The kind of group that keeps `depth` below `prefix`.
    pub(super) limited_by: Option<LaneKind>,
}

impl Stage {
    /// Builds the lookup for `tier`. Returns `None` if some group has no lane there, because the tier can then never
    /// extend a hit.
    fn new(layout: &Layout, tier: Tier) -> Option<Self> {
        let lanes = layout.lanes();
        let mut groups = Vec::new();
        let mut block_sizes = Vec::new();

        for device_lane in device_lanes(layout) {
            let index = find_lane(layout, device_lane, tier)?;
            let mut group = Group::new(layout, index);

            if tier == Tier::Storage
                && let Some(host_index) = find_lane(layout, device_lane, Tier::Host)
                && lanes[host_index].block_tokens == lanes[index].block_tokens
            {
                group.host_track = Some(Track::whole(host_index));
            }

            groups.push(group);
            block_sizes.push(lanes[index].block_tokens);
        }

        // A hit must end on a block boundary of every group, unless the engine supports partial blocks.
        let has_device_sizes = device_lanes(layout)
            .map(|meta| meta.block_tokens)
            .eq(block_sizes.iter().copied());
        let alignment = if has_device_sizes && has_partial_hits(layout) {
            1
        } else {
            block_sizes
                .iter()
                .map(|size| size / layout.unit_tokens())
                .reduce(lcm)?
        };

        // Put full attention first, and move groups with the same kind and block size next to each other.
        let unsorted = groups.clone();
        groups.sort_by_key(|group| {
            let first_similar = unsorted
                .iter()
                .position(|other| other.kind == group.kind && other.stride == group.stride);
            (group.kind != LaneKind::Full, first_similar)
        });

        Some(Self {
            tier,
            full_attention_groups: groups.partition_point(|group| group.kind == LaneKind::Full),
            groups,
            alignment,
        })
    }

    /// Returns the longest hit that this tier allows, between `search.from` and `limit`.
    pub(super) fn hit(&self, search: Search<'_>, limit: u32) -> Hit {
        let (full_groups, other_groups) = self.groups.split_at(self.full_attention_groups);

        // Full attention accepts every position before its hit, so it needs no second check after other groups shorten
        // the hit.
        let prefix = full_groups
            .chunk_by(|group, next| group.stride == next.stride)
            .fold(limit, |limit, similar_groups| {
                self.longest_common_hit(similar_groups, search, limit).0
            });
        let (depth, limited_by) = self.longest_common_hit(other_groups, search, prefix);

        Hit {
            depth,
            prefix: if full_groups.is_empty() {
                depth
            } else {
                prefix
            },
            limited_by: if full_groups.is_empty() {
                None
            } else {
                limited_by
            },
        }
    }

    /// Returns the largest position up to `limit` that all `groups` accept, and the kind of the last group that lowered
    /// it.
    ///
    /// This is a fixed-point iteration: whenever one group lowers the position, all others have to be checked again.
    fn longest_common_hit(
        &self,
        groups: &[Group],
        search: Search<'_>,
        mut limit: u32,
    ) -> (u32, Option<LaneKind>) {
        let mut agreeing_groups = 0;
        let mut limited_by = None;

        for group in groups.iter().cycle() {
            if agreeing_groups == groups.len() || limit <= search.from {
                break;
            }

            let accepted = self.longest_hit(group, search, limit);
            if accepted < limit {
                limit = accepted;
                limited_by = Some(group.kind);
                agreeing_groups = 0;
            }
            agreeing_groups += 1;
        }

        (limit.max(search.from), limited_by)
    }

    /// Returns the largest position up to `limit` that `group` accepts. A result at or below `search.from` means that
    /// the group cannot extend the hit.
    fn longest_hit(&self, group: &Group, search: Search<'_>, limit: u32) -> u32 {
        let Search { held, from, chunk } = search;
        let stride = group.stride;
        let aligned = |position: u32| position - position % self.alignment;

        match group.kind {
            // Full attention needs every block before the position.
            LaneKind::Full => {
                let whole_blocks_end =
                    group.first_gap(held, from / stride..limit / stride) * stride;
                if self.alignment >= stride {
                    return aligned(whole_blocks_end);
                }

                // A partial block counts only if it directly follows the complete blocks.
                let partial_block_end = |track: Track| {
                    held.last(track.partial(), 1, limit.min(whole_blocks_end + stride - 1))
                };
                whole_blocks_end
                    .max(partial_block_end(group.track))
                    .max(group.host_track.map_or(0, partial_block_end))
            }

            // These kinds need only the window before the position. Search backwards for a window without gaps.
            LaneKind::SlidingWindow | LaneKind::Recurrent => {
                let mut end = aligned(limit);
                while end > from {
                    let last = end / stride;
                    let first = last.saturating_sub(group.window).max(from / stride);
                    let gap = group.first_gap(held, first..last);
                    if gap == last {
                        break;
                    }

                    // Every window that ends between the gap and here contains the gap, so skip them all.
                    end = aligned(group.last(held, gap) * stride);
                }
                end
            }

            LaneKind::ChunkedLocal => {
                // Attention does not reach into earlier chunks.
                let start = (limit - limit % chunk).max(from);
                aligned(group.first_gap(held, start / stride..limit / stride) * stride)
            }
            LaneKind::Unknown(_) => 0,
        }
    }
}

/// Returns whether the engine also reuses prefixes that end inside a block. That requires a recurrent group with blocks
/// larger than one position, and no other such group except for full attention.
fn has_partial_hits(layout: &Layout) -> bool {
    let mut large_block_kinds = device_lanes(layout)
        .filter(|meta| meta.block_tokens > layout.unit_tokens())
        .map(|meta| meta.kind);

    large_block_kinds
        .clone()
        .any(|kind| kind == LaneKind::Recurrent)
        && large_block_kinds.all(|kind| matches!(kind, LaneKind::Full | LaneKind::Recurrent))
}

/// Iterates over the lanes in GPU memory.
fn device_lanes(layout: &Layout) -> impl Iterator<Item = &LaneMeta> + Clone {
    layout
        .lanes()
        .iter()
        .filter(|meta| meta.lane.tier() == Tier::Device)
}

/// Returns the index of the lane in `tier` that belongs to the same attention group as `device_lane`.
fn find_lane(layout: &Layout, device_lane: &LaneMeta, tier: Tier) -> Option<usize> {
    let lane = LaneId::new(device_lane.lane.group(), tier)?;
    layout.lanes().iter().position(|meta| meta.lane == lane)
}

/// The cache hit rule for one worker's layout.
#[derive(Clone, Debug)]
pub(super) struct Rule {
    /// One stage for each memory tier that can extend a hit, fastest first.
    pub(super) stages: Vec<Stage>,
    /// The distance between the positions at which all groups have a block boundary in GPU memory.
    pub(super) common_stride: u32,
    /// The group that accepts the fewest positions. Every hit ends with one of its blocks.
    pub(super) sparsest: Option<u8>,
    /// Whether the KV events provide every parameter that the rule needs.
    pub(super) is_known: bool,
}

impl Rule {
    /// Derives the rule from a worker's layout.
    pub(super) fn new(layout: &Layout) -> Self {
        let stages = Tier::ALL
            .into_iter()
            .filter_map(|tier| Stage::new(layout, tier))
            .collect();
        let strides = device_lanes(layout).map(|meta| meta.block_tokens / layout.unit_tokens());

        // The kinds are ordered from the fewest acceptable positions to the most.
        let sparsest_lane = [LaneKind::Recurrent, LaneKind::SlidingWindow, LaneKind::Full]
            .into_iter()
            .find_map(|kind| device_lanes(layout).find(|meta| meta.kind == kind));

        Self {
            stages,
            is_known: UnknownRule::of(layout, &ReuseSettings::default()).is_none(),
            common_stride: strides.fold(1, lcm),
            sparsest: sparsest_lane.map(|meta| meta.lane.group()),
        }
    }
}
