//! A cache of chained blocks that evicts the least recently used block first, as engines do.
//!
//! The last block of a chain is touched first, so its root is the most recent one. Therefore a block is never evicted later than its
//! successors, and a binary search finds the cached part of a chain. Not here: time, workers (`fleet`).

use crate::engine::Recency;

/// A cache with a fixed capacity.
#[derive(Clone, Debug)]
pub struct Lru {
    capacity: usize,
    blocks: Recency<u64>,
}

/// Changes of a cache.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    /// New blocks.
    pub added: Vec<u64>,
    /// Evicted blocks.
    pub removed: Vec<u64>,
}

impl Lru {
    /// Creates an empty cache for `capacity` blocks, at least one.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity: capacity.max(1),
            blocks: Recency::default(),
        }
    }

    /// Returns the number of cached blocks from the root of the chain on.
    #[must_use]
    pub fn depth(&self, chain: &[u64]) -> usize {
        chain.partition_point(|block| self.blocks.contains(block))
    }

    /// Uses all blocks of a chain and stores the missing ones.
    pub fn touch(&mut self, chain: &[u64]) -> Touched {
        let added = chain
            .iter()
            .rev()
            .copied()
            .filter(|block| self.blocks.touch(*block))
            .collect();
        let mut touched = Touched {
            added,
            removed: Vec::new(),
        };
        while self.blocks.len() > self.capacity {
            touched.removed.extend(self.blocks.pop_oldest());
        }
        if chain.len() > self.capacity {
            // The end of the chain was added and evicted: neither is reported.
            touched
                .removed
                .retain(|block| !touched.added.contains(block));
            touched.added.retain(|block| self.blocks.contains(block));
        }
        touched
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_chain_is_evicted_from_its_end() {
        let mut lru = Lru::new(5);
        assert_eq!(lru.touch(&[1, 2, 3]).added.len(), 3);
        assert_eq!(
            lru.touch(&[1, 9]),
            Touched {
                added: vec![9],
                removed: vec![]
            }
        );
        assert_eq!(lru.touch(&[1, 8, 7]).removed, [3]);
        assert_eq!(
            (lru.depth(&[1, 2, 3]), lru.depth(&[1, 9]), lru.depth(&[4])),
            (2, 2, 0)
        );
        assert_eq!(lru.touch(&[1, 6]).removed, [2]);
        assert_eq!(lru.blocks.len(), 5);
    }

    #[test]
    fn a_chain_longer_than_the_cache_keeps_its_root() {
        let mut lru = Lru::new(2);
        let touched = lru.touch(&[1, 2, 3, 4]);
        assert_eq!(lru.depth(&[1, 2, 3, 4]), 2);
        assert_eq!((touched.added.len(), touched.removed), (2, vec![]));
        assert_eq!(
            lru.touch(&[5]),
            Touched {
                added: vec![5],
                removed: vec![2]
            }
        );
    }

    /// The reference: a list of blocks, the most recent one last.
    fn touch_list(list: &mut Vec<u64>, chain: &[u64], capacity: usize) {
        for block in chain.iter().rev() {
            list.retain(|other| other != block);
            list.push(*block);
        }
        let excess = list.len().saturating_sub(capacity);
        list.drain(..excess);
    }

    proptest::proptest! {
        #[test]
        fn the_cache_equals_a_list(
            chains in proptest::collection::vec(proptest::collection::btree_set(0_u64..30, 1..9), 1..60),
            capacity in 1_usize..20,
        ) {
            let (mut lru, mut list) = (Lru::new(capacity), Vec::new());
            for chain in chains {
                let chain: Vec<u64> = chain.into_iter().collect();
                let before = list.clone();
                let touched = lru.touch(&chain);
                touch_list(&mut list, &chain, capacity);
                let mut after: Vec<u64> = before.into_iter().filter(|block| !touched.removed.contains(block)).collect();
                after.extend(&touched.added);
                after.sort_unstable();
                let mut expected = list.clone();
                expected.sort_unstable();
                proptest::prop_assert_eq!(after, expected);
                proptest::prop_assert_eq!(lru.blocks.len(), list.len());
            }
        }
    }
}
