//! [`KnownBlocks`]: the blocks that a trace already has, so that each line needs only its new ones.
//!
//! Upholds I9: it stores a bounded number of hashes. A block that it has forgotten is written again.

use std::collections::HashSet;

use covey_mesh::inspection::Hex64;

/// Hashes in one generation. A set of this size takes 4.7 MB.
const GENERATION_BLOCKS_MAX: usize = 450_000;

/// The hashes of recently written blocks, in two generations.
#[derive(Debug, Default)]
pub(crate) struct KnownBlocks {
    young: HashSet<u64>,
    old: HashSet<u64>,
}

impl KnownBlocks {
    /// Returns the last known block of a part of a chain, and the blocks behind it. These are known from now on.
    pub(crate) fn split(
        &mut self,
        chain: impl DoubleEndedIterator<Item = u64>,
    ) -> (Option<Hex64>, Vec<Hex64>) {
        let (mut parent, mut new) = (None, Vec::new());
        // A chained hash identifies its whole prefix, so the search ends at the first known block.
        for block in chain.rev() {
            if self.young.len() >= GENERATION_BLOCKS_MAX {
                std::mem::swap(&mut self.young, &mut self.old);
                self.young.clear();
            }
            if !self.young.insert(block) || self.old.contains(&block) {
                parent = Some(Hex64(block));
                break;
            }
            new.push(Hex64(block));
        }
        new.reverse();
        (parent, new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_blocks_behind_a_known_prefix_are_new() {
        let mut known = KnownBlocks::default();
        assert_eq!(known.split(1..3), (None, vec![Hex64(1), Hex64(2)]));
        assert_eq!(known.split(1..4), (Some(Hex64(2)), vec![Hex64(3)]));
        assert_eq!(known.split(1..2), (Some(Hex64(1)), vec![]));
    }

    #[test]
    fn old_blocks_are_forgotten_unless_they_are_used() {
        let (mut known, generation) = (KnownBlocks::default(), GENERATION_BLOCKS_MAX as u64);
        known.split(1..3);
        known.split(10..10 + generation);
        assert_eq!(known.split(1..2).0, Some(Hex64(1)));
        known.split(10 + generation..10 + 2 * generation);
        assert_eq!(known.split(1..3), (Some(Hex64(1)), vec![Hex64(2)]));
        assert!(known.young.len().max(known.old.len()) <= GENERATION_BLOCKS_MAX);
    }
}
