//! The prefix of a prompt that an engine reuses: first from the device, then from host memory.
//!
//! This follows vLLM's [coordinator] and its [offloading connector] step by step, block by block. It shares no code
//! with the gateway's index, because it is the reference for the index (I8).
//!
//! [coordinator]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_coordinator.py
//! [offloading connector]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_transfer/kv_connector/v1/offloading/scheduler.py

use std::ops::Range;

use covey_crdt::lane::Tier;

use super::group::Group;

/// The reusable prefix of a prompt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hit {
    /// Tokens that all groups accept on the device.
    pub device_tokens: u32,
    /// Further tokens that are loaded from host memory.
    pub host_tokens: u32,
    /// The longest prefix that some group has on the device. If it is longer than `device_tokens`, prompts branch
    /// there.
    pub shared_tokens: u32,
}

impl Hit {
    /// Looks up a prompt of at least one token. `holds(tier, group, index)` returns whether the prompt's block number
    /// `index` is cached.
    #[must_use]
    pub fn find(
        groups: &[Group],
        block_tokens: u32,
        prompt_tokens: u32,
        holds: &dyn Fn(Tier, u32, u32) -> bool,
    ) -> Self {
        let mut kinds: Vec<Group> = Vec::new();
        for group in groups {
            if !kinds.contains(group) {
                kinds.push(*group);
            }
        }
        kinds.sort_by_key(|kind| *kind != Group::Full);
        let lookup = Lookup {
            groups,
            kinds,
            block_tokens,
            prompt_tokens,
            holds,
        };
        let (device_blocks, shared_blocks) = lookup.device();
        Self {
            device_tokens: device_blocks * block_tokens,
            host_tokens: lookup.host(device_blocks),
            shared_tokens: shared_blocks * block_tokens,
        }
    }

    /// As [`find`](Self::find) for one group with full attention and no host memory. Such a cache evicts no block
    /// before its successors, so a binary search is enough.
    pub(crate) fn find_plain(
        block_tokens: u32,
        prompt_tokens: u32,
        holds: impl Fn(u32) -> bool,
    ) -> Self {
        let (mut cached, mut cached_max) = (0, (prompt_tokens - 1) / block_tokens);
        while cached < cached_max {
            let middle = cached.midpoint(cached_max);
            if holds(middle) {
                cached = middle + 1;
            } else {
                cached_max = middle;
            }
        }
        Self {
            device_tokens: cached * block_tokens,
            host_tokens: 0,
            shared_tokens: cached * block_tokens,
        }
    }

    /// Returns the tokens that a response reports as cached.
    #[must_use]
    pub const fn tokens(self) -> u32 {
        self.device_tokens + self.host_tokens
    }
}

struct Lookup<'a> {
    groups: &'a [Group],
    /// The different kinds of the groups, full attention first.
    kinds: Vec<Group>,
    block_tokens: u32,
    prompt_tokens: u32,
    holds: &'a dyn Fn(Tier, u32, u32) -> bool,
}

impl Lookup<'_> {
    /// Returns the blocks that all kinds accept, and the most blocks that one of them has accepted.
    fn device(&self) -> (u32, u32) {
        // The last token is always computed, because its output is needed.
        let mut hit = (self.prompt_tokens - 1) / self.block_tokens;
        let mut longest = 0;
        loop {
            let before = hit;
            for &kind in &self.kinds {
                hit = match kind {
                    Group::Full => self.leading(Tier::Device, kind, 0..hit),
                    Group::Sliding { window_tokens } => {
                        let window = (window_tokens - 1).div_ceil(self.block_tokens);
                        self.last_window(Tier::Device, kind, 0..hit, window, window)
                    }
                    Group::Recurrent => self.last_window(Tier::Device, kind, 0..hit, 1, 1),
                };
                longest = longest.max(hit);
            }
            // A shorter prefix can lack the window or the state of a kind that has accepted the longer one.
            if hit == before {
                return (hit, longest);
            }
        }
    }

    /// Returns the tokens after the first `start` blocks that all kinds accept in host memory. Blocks on the device do
    /// not fill its gaps.
    fn host(&self, start: u32) -> u32 {
        let block = self.block_tokens;
        // With full attention alone, the connector also loads the last token. It counts as cached, and is computed
        // again.
        let mut end_tokens = self.prompt_tokens - u32::from(self.kinds != [Group::Full]);
        if self.kinds.contains(&Group::Recurrent) {
            end_tokens -= end_tokens % block;
        }
        end_tokens = end_tokens.min(self.prompt_tokens / block * block);
        loop {
            let before = end_tokens;
            for &kind in &self.kinds {
                let blocks = start..end_tokens.div_ceil(block);
                let end = match kind {
                    Group::Full => self.leading(Tier::Host, kind, blocks),
                    Group::Sliding { window_tokens } => {
                        let window = window_tokens.div_ceil(block);
                        // A prefix that ends within a block has its window further left.
                        let padding = blocks.end * block - end_tokens;
                        let last = window.max((window_tokens - 1 + padding).div_ceil(block));
                        self.last_window(Tier::Host, kind, blocks, window, last)
                    }
                    Group::Recurrent => self.last_window(Tier::Host, kind, blocks, 1, 1),
                };
                end_tokens = end_tokens.min(end * block);
                if end_tokens < (start + 1) * block {
                    return 0;
                }
            }
            if end_tokens == before {
                return end_tokens - start * block;
            }
        }
    }

    /// Returns the end of the cached blocks at the start of a range.
    fn leading(&self, tier: Tier, kind: Group, blocks: Range<u32>) -> u32 {
        let missing = blocks.clone().find(|index| !self.has(tier, kind, *index));
        missing.unwrap_or(blocks.end)
    }

    /// Returns the end of the last `window` successive cached blocks in a range. At the end of the range,
    /// `window_at_end` are needed. At its start, fewer are enough.
    fn last_window(
        &self,
        tier: Tier,
        kind: Group,
        blocks: Range<u32>,
        window: u32,
        window_at_end: u32,
    ) -> u32 {
        let (mut run, mut needed) = (0, window_at_end);
        for index in blocks.clone().rev() {
            if self.has(tier, kind, index) {
                run += 1;
            } else {
                (run, needed) = (0, window);
            }
            if run == needed {
                return index + run;
            }
        }
        blocks.start + run
    }

    /// Returns whether all groups of a kind have a block.
    fn has(&self, tier: Tier, kind: Group, index: u32) -> bool {
        let mut numbers = (0..).zip(self.groups).filter(|(_, group)| **group == kind);
        numbers.all(|(number, _)| (self.holds)(tier, number, index))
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
