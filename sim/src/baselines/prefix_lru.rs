//! An LRU set of prompt blocks. It models llm-d's prefix index, and gives the demo an upper bound for cache hits.
//!
//! A *chain* is a prompt's list of block IDs. Simulated engines use the more detailed cache in [`covey_engine`].

use covey_engine::LruSet;

/// A bounded set of block IDs. Chains are evicted from the end, so a block's whole prefix is always present.
#[derive(Clone, Debug)]
pub struct PrefixLru {
    blocks_max: usize,
    blocks: LruSet<u64>,
}

impl PrefixLru {
    /// Creates an empty set.
    pub fn new(blocks_max: usize) -> Self {
        Self {
            blocks_max,
            blocks: LruSet::default(),
        }
    }

    /// Returns how many leading blocks of `chain` are in the set.
    pub fn depth(&self, chain: &[u64]) -> usize {
        chain.partition_point(|block| self.blocks.contains(block))
    }

    /// Marks a chain as most recently used, and evicts the oldest blocks if the set is over capacity.
    pub fn touch(&mut self, chain: &[u64]) {
        for block in chain.iter().rev() {
            _ = self.blocks.touch(*block);
        }

        while self.blocks.len() > self.blocks_max {
            self.blocks.pop_oldest();
        }
    }

    pub(super) fn clear(&mut self) {
        self.blocks = LruSet::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_chain_is_evicted_from_its_end() {
        let mut lru = PrefixLru::new(5);
        [&[1, 2, 3][..], &[1, 9], &[7, 8]]
            .iter()
            .for_each(|chain| lru.touch(chain));
        assert_eq!(
            [&[1, 2, 3][..], &[1, 9], &[7, 8]].map(|chain| lru.depth(chain)),
            [2, 2, 2]
        );
    }
}
