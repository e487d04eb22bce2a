//! [`ActiveBlocks`]: the blocks of the prompts in flight at one worker, as Dynamo's router counts them (`ActiveSequences`).

use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// The number of requests with each block. A block that requests share is one block.
#[derive(Clone, Debug, Default)]
pub(super) struct ActiveBlocks(HashMap<u64, u32>);

impl ActiveBlocks {
    /// Returns the number of blocks that there would be with one more prompt.
    pub(super) fn len_with(&self, chain: &[u64]) -> usize {
        self.0.len() + chain.len() - chain.partition_point(|block| self.0.contains_key(block))
    }

    pub(super) fn add(&mut self, chain: &[u64]) {
        for block in chain {
            *self.0.entry(*block).or_default() += 1;
        }
    }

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
