//! [`PrefixLru`]: the most recent blocks of prompts, up to a capacity. It is the index of llm-d and the demo's upper bound, and no engine.

use covey_engine::Recency;

/// A set of block IDs. The end of a chain is evicted before its start, so the set contains every prefix of its chains.
#[derive(Clone, Debug)]
pub struct PrefixLru {
    blocks_max: usize,
    blocks: Recency<u64>,
}

impl PrefixLru {
    /// Creates an empty set.
    pub fn new(blocks_max: usize) -> Self {
        Self {
            blocks_max,
            blocks: Recency::default(),
        }
    }

    /// Returns the number of blocks that it has from the root of a chain on.
    pub fn depth(&self, chain: &[u64]) -> usize {
        chain.partition_point(|block| self.blocks.contains(block))
    }

    /// Makes the blocks of a chain the most recent ones.
    pub fn touch(&mut self, chain: &[u64]) {
        chain
            .iter()
            .rev()
            .for_each(|block| _ = self.blocks.touch(*block));
        while self.blocks.len() > self.blocks_max {
            self.blocks.pop_oldest();
        }
    }

    pub(super) fn clear(&mut self) {
        self.blocks = Recency::default();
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
