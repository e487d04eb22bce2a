//! [`Hit`]: finds the prompt prefix that an engine can reuse, first on the device (GPU) and then in host (CPU) memory.
//!
//! A model's layers form *attention groups*, and a prefix is only reusable if every group has the blocks that it needs.
//! Full attention needs all blocks of the prefix, a sliding window needs the last few, and a recurrent layer needs only
//! the last one.
//!
//! The lookup mirrors vLLM's [coordinator] and [offloading connector]. It deliberately shares no code with the
//! gateway's index, because it is the reference for invariant I8: the index predicts what the engine would reuse.
//!
//! [coordinator]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_coordinator.py
//! [offloading connector]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_transfer/kv_connector/v1/offloading/scheduler.py

use std::ops::Range;

use covey_crdt::lane::Tier;

use super::group::Group;

/// The reusable prefix of a prompt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hit {
    /// Length of the prefix that every group can reuse from the device.
    pub device_tokens: u32,
    /// Additional tokens that can be loaded from host memory.
    pub host_tokens: u32,
    /// Tokens beyond the device and host hits that come from the external store. The store is only queried when a
    /// request is admitted, so predictions leave this at zero.
    pub store_tokens: u32,
    /// Length of the longest prefix that any group has on the device. If this exceeds `device_tokens`, it marks where
    /// the prompt diverges from an earlier one.
    pub shared_tokens: u32,
}

impl Hit {
    /// Looks up a non-empty prompt. `is_cached(tier, group, index)` tells whether the prompt's block at `index` is
    /// cached in that memory tier and attention group.
    #[must_use]
    pub fn find(
        groups: &[Group],
        block_tokens: u32,
        prompt_tokens: u32,
        is_cached: &dyn Fn(Tier, u32, u32) -> bool,
    ) -> Self {
        let lookup = Lookup {
            groups,
            kinds: distinct_kinds(groups),
            block_tokens,
            prompt_tokens,
            is_cached,
        };
        let device = lookup.device_hit();

        Self {
            device_tokens: device.reusable_blocks * block_tokens,
            host_tokens: lookup.host_tokens(device.reusable_blocks),
            store_tokens: 0,
            shared_tokens: device.shared_blocks * block_tokens,
        }
    }

    /// A faster [`find`](Self::find) for a single full-attention group without offloading. Such a cache evicts prompts
    /// from back to front, so the cached blocks form a prefix and a binary search finds its end.
    pub(crate) fn find_by_bisection(
        block_tokens: u32,
        prompt_tokens: u32,
        is_cached: impl Fn(u32) -> bool,
    ) -> Self {
        let mut low = 0;
        // The last token is always computed, because it produces the first output token.
        let mut high = (prompt_tokens - 1) / block_tokens;
        while low < high {
            let middle = low.midpoint(high);
            if is_cached(middle) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }

        Self {
            device_tokens: low * block_tokens,
            host_tokens: 0,
            store_tokens: 0,
            shared_tokens: low * block_tokens,
        }
    }

    /// Returns the number of tokens that the response reports as cached.
    #[must_use]
    pub const fn tokens(self) -> u32 {
        self.device_tokens + self.loaded_tokens()
    }

    /// Returns the number of tokens that must be copied to the device.
    pub(crate) const fn loaded_tokens(self) -> u32 {
        self.host_tokens + self.store_tokens
    }
}

/// Returns the group kinds without duplicates, with full attention first.
fn distinct_kinds(groups: &[Group]) -> Vec<Group> {
    let mut kinds = Vec::new();
    for group in groups {
        if !kinds.contains(group) {
            kinds.push(*group);
        }
    }

    kinds.sort_by_key(|kind| *kind != Group::Full);
    kinds
}

/// The inputs of one [`Hit::find`] call.
struct Lookup<'a> {
    groups: &'a [Group],
    /// The distinct kinds in `groups`, with full attention first.
    kinds: Vec<Group>,
    block_tokens: u32,
    prompt_tokens: u32,
    is_cached: &'a dyn Fn(Tier, u32, u32) -> bool,
}

struct DeviceHit {
    /// The longest prefix that every kind can reuse.
    reusable_blocks: u32,
    /// The longest prefix that any kind matched during the search.
    shared_blocks: u32,
}

impl Lookup<'_> {
    /// Finds the reusable prefix on the device by fixed-point iteration.
    ///
    /// Each kind shortens the candidate to a prefix that it can reuse. One pass is not enough, because a kind that
    /// matched the longer prefix may lack the window or state for the shorter one.
    fn device_hit(&self) -> DeviceHit {
        // The last token is always computed, because it produces the first output token.
        let mut candidate = (self.prompt_tokens - 1) / self.block_tokens;
        let mut shared_blocks = 0;

        loop {
            let previous = candidate;
            for &kind in &self.kinds {
                candidate = self.device_match_end(kind, 0..candidate);
                shared_blocks = shared_blocks.max(candidate);
            }

            debug_assert!(
                candidate <= previous,
                "the candidate hit length should never grow"
            );
            if candidate == previous {
                return DeviceHit {
                    reusable_blocks: candidate,
                    shared_blocks,
                };
            }
        }
    }

    /// Returns the length, in blocks, of the longest prefix within `blocks` that `kind` can reuse from the device.
    fn device_match_end(&self, kind: Group, blocks: Range<u32>) -> u32 {
        match kind {
            Group::Full => self.first_gap(Tier::Device, kind, blocks),
            Group::Sliding { window_tokens } => {
                let window = (window_tokens - 1).div_ceil(self.block_tokens);
                self.last_window_end(Tier::Device, kind, blocks, window, window)
            }
            Group::Recurrent => self.last_window_end(Tier::Device, kind, blocks, 1, 1),
        }
    }

    /// Returns how many tokens after the device hit can be loaded from host memory, using the same fixed-point
    /// iteration as [`Self::device_hit`]. Blocks on the device cannot fill gaps in host memory.
    fn host_tokens(&self, device_blocks: u32) -> u32 {
        let device_tokens = device_blocks * self.block_tokens;
        let mut end_tokens = self.host_end_tokens_max();

        loop {
            let previous = end_tokens;
            for &kind in &self.kinds {
                let end_block = self.host_match_end(kind, device_blocks, end_tokens);
                end_tokens = end_tokens.min(end_block * self.block_tokens);

                // The connector never loads less than a block.
                if end_tokens < device_tokens + self.block_tokens {
                    return 0;
                }
            }

            if end_tokens == previous {
                return end_tokens - device_tokens;
            }
        }
    }

    /// Returns the length of the longest prefix that the connector would load if every block were in host memory.
    fn host_end_tokens_max(&self) -> u32 {
        let mut end_tokens = self.prompt_tokens;
        // Only a pure full-attention model also loads the last token, which counts as cached but is recomputed.
        if self.kinds != [Group::Full] {
            end_tokens -= 1;
        }
        if self.kinds.contains(&Group::Recurrent) {
            end_tokens -= end_tokens % self.block_tokens;
        }

        let full_block_tokens = self.prompt_tokens / self.block_tokens * self.block_tokens;
        end_tokens.min(full_block_tokens)
    }

    /// Returns the length, in blocks, to which host memory can extend the device hit for `kind`. The search stops at
    /// the block that covers the first `end_tokens` tokens.
    fn host_match_end(&self, kind: Group, device_blocks: u32, end_tokens: u32) -> u32 {
        let blocks = device_blocks..end_tokens.div_ceil(self.block_tokens);
        match kind {
            Group::Full => self.first_gap(Tier::Host, kind, blocks),
            Group::Sliding { window_tokens } => {
                let window = window_tokens.div_ceil(self.block_tokens);

                // If the prefix ends in the middle of a block, its window starts earlier and may span an extra block.
                let padding = blocks.end * self.block_tokens - end_tokens;
                let padded_window = (window_tokens - 1 + padding).div_ceil(self.block_tokens);
                self.last_window_end(Tier::Host, kind, blocks, window, window.max(padded_window))
            }
            Group::Recurrent => self.last_window_end(Tier::Host, kind, blocks, 1, 1),
        }
    }

    /// Returns the index of the first uncached block in `blocks`, or the end of the range if all are cached.
    fn first_gap(&self, tier: Tier, kind: Group, blocks: Range<u32>) -> u32 {
        let gap = blocks
            .clone()
            .find(|index| !self.has_block(tier, kind, *index));
        gap.unwrap_or(blocks.end)
    }

    /// Searches `blocks` backwards for `window` consecutive cached blocks, and returns the index just past them.
    ///
    /// A run that touches the end of the range needs `window_at_end` blocks instead. If no run is long enough, the
    /// result is the end of the shorter, possibly empty, run at the start of the range.
    fn last_window_end(
        &self,
        tier: Tier,
        kind: Group,
        blocks: Range<u32>,
        window: u32,
        window_at_end: u32,
    ) -> u32 {
        let mut run_length = 0;
        let mut needed = window_at_end;

        for index in blocks.clone().rev() {
            if self.has_block(tier, kind, index) {
                run_length += 1;
            } else {
                run_length = 0;
                needed = window;
            }

            if run_length == needed {
                return index + run_length;
            }
        }
        blocks.start + run_length
    }

    /// Returns whether every group of this kind has the block at `index`.
    fn has_block(&self, tier: Tier, kind: Group, index: u32) -> bool {
        (0..)
            .zip(self.groups)
            .filter(|(_, group_kind)| **group_kind == kind)
            .all(|(group, _)| (self.is_cached)(tier, group, index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLIDING: Group = Group::Sliding { window_tokens: 8 };

    /// Looks up a prompt with blocks of 4 tokens. Each group has a letter for each block: `d` on the device, `h` in
    /// host memory, `b` in both.
    fn find(groups: &[(Group, &str)], prompt_tokens: u32) -> (u32, u32) {
        let holds = |tier, group: u32, index: u32| {
            let letter = groups[group as usize].1.as_bytes()[index as usize];
            letter == b'b' || letter == if tier == Tier::Device { b'd' } else { b'h' }
        };
        let kinds: Vec<_> = groups.iter().map(|(kind, _)| *kind).collect();
        let hit = Hit::find(&kinds, 4, prompt_tokens, &holds);
        (hit.device_tokens, hit.host_tokens)
    }

    #[test]
    fn the_hit_is_not_the_shortest_hit_of_the_groups() {
        let groups = [
            (SLIDING, "dd-dd-dd"),
            (Group::Recurrent, "-d-d-d-d"),
            (Group::Full, "ddddddd-"),
        ];
        assert_eq!(find(&groups, 33), (8, 0));
    }

    #[test]
    fn a_prefix_that_is_shorter_than_the_window_needs_only_its_blocks() {
        assert_eq!(find(&[(SLIDING, "d-d"), (Group::Full, "ddd")], 13), (4, 0));
    }

    #[test]
    fn a_group_without_blocks_accepts_nothing() {
        let groups = [(SLIDING, "ddd"), (SLIDING, "---"), (Group::Full, "ddd")];
        assert_eq!(find(&groups, 13), (0, 0));
    }

    #[test]
    fn host_memory_continues_the_device_but_not_the_reverse() {
        assert_eq!(find(&[(Group::Full, "dbhhdh")], 25), (8, 8));
        let groups = [(Group::Recurrent, "d-h-d"), (Group::Full, "bbbbh")];
        assert_eq!(find(&groups, 21), (4, 8));
    }

    #[test]
    fn host_memory_can_end_within_the_last_block() {
        assert_eq!(find(&[(Group::Full, "hhh")], 12), (0, 12));
        assert_eq!(find(&[(SLIDING, "-hh"), (Group::Full, "hhh")], 12), (0, 11));
    }
}
