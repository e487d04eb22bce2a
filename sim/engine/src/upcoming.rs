//! [`UpcomingBlocks`]: the blocks that waiting and prefilling requests are going to store on the device.
//!
//! Prefills run in arrival order, so a new request will find these blocks cached unless they are evicted first.

use std::collections::hash_map::Entry;

use super::content::BlockKey;
use super::hasher::FastMap;

/// A multiset that counts, for each attention group and block key, the requests that will store that block.
#[derive(Clone, Debug, Default)]
pub(crate) struct UpcomingBlocks(FastMap<(u32, BlockKey), u32>);

impl UpcomingBlocks {
    pub(crate) fn contains(&self, group: u32, key: BlockKey) -> bool {
        self.0.contains_key(&(group, key))
    }

    pub(crate) fn add(&mut self, blocks: impl Iterator<Item = (u32, BlockKey)>) {
        for block in blocks {
            *self.0.entry(block).or_default() += 1;
        }
    }

    pub(crate) fn remove(&mut self, blocks: impl Iterator<Item = (u32, BlockKey)>) {
        for block in blocks {
            match self.0.entry(block) {
                Entry::Occupied(entry) if *entry.get() == 1 => _ = entry.remove(),
                Entry::Occupied(mut entry) => *entry.get_mut() -= 1,
                Entry::Vacant(_) => {
                    unreachable!("a request should only remove blocks that it added")
                }
            }
        }
    }
}
