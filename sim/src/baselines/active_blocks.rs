//! Tracks the prompt blocks that are in flight at one worker, like `ActiveSequences` in Dynamo's router.
//!
//! A *chain* is a prompt's list of block IDs. Each ID identifies the whole prefix up to its block.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// Reference counts by block ID. A block that several requests share counts as one active block.
#[derive(Clone, Debug, Default)]
pub(super) struct ActiveBlocks(HashMap<u64, u32>);

impl ActiveBlocks {
    /// Returns how many distinct blocks would be active after adding `chain`.
    pub(super) fn len_with(&self, chain: &[u64]) -> usize {
        let already_active = chain.partition_point(|block| self.0.contains_key(block));
        self.0.len() + chain.len() - already_active
    }

    /// Records that a request with this prompt started.
    pub(super) fn add(&mut self, chain: &[u64]) {
        for block in chain {
            *self.0.entry(*block).or_default() += 1;
        }
    }

    /// Records that a request with this prompt ended.
    pub(super) fn remove(&mut self, chain: &[u64]) {
        for block in chain {
            if let Entry::Occupied(mut requests) = self.0.entry(*block) {
                *requests.get_mut() -= 1;
                if *requests.get() == 0 {
                    requests.remove();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_prefix_counts_once_until_its_last_request_ends() {
        let mut active = ActiveBlocks::default();
        active.add(&[1, 2, 3]);
        active.add(&[1, 2, 4]);
        assert_eq!(active.len_with(&[1, 2, 5]), 5);
        active.remove(&[1, 2, 3]);
        assert_eq!(active.len_with(&[7]), 4);
        active.remove(&[1, 2, 4]);
        assert_eq!(active.len_with(&[]), 0);
    }
}
