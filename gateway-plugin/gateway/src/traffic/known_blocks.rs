//! Prefix compression for traffic traces: each line only lists the prompt blocks that the trace does not contain yet.
//!
//! A prompt is a *chain* of block hashes, each of which covers the entire prefix up to its block. Only recent hashes
//! are remembered (I9: memory is bounded), and a forgotten block is simply written again.

use std::collections::HashSet;

use covey_mesh::inspection::Hex64;

/// Hashes in one generation. A set of this size takes 4.7 MB.
const GENERATION_BLOCKS_MAX: usize = 450_000;

/// Recently written block hashes. When the young generation is full, it replaces the old one.
#[derive(Debug, Default)]
pub(crate) struct KnownBlocks {
    young_generation: HashSet<u64>,
    old_generation: HashSet<u64>,
}

impl KnownBlocks {
    /// Splits a chain into its last known block, if any, and the new blocks after it. Remembers the new blocks.
    pub(crate) fn split(
        &mut self,
        chain: impl DoubleEndedIterator<Item = u64>,
    ) -> (Option<Hex64>, Vec<Hex64>) {
        let mut parent = None;
        let mut new = Vec::new();

        // Search from the end. A hash identifies its whole prefix, so the first known block ends the search.
        for block in chain.rev() {
            if self.young_generation.len() >= GENERATION_BLOCKS_MAX {
                std::mem::swap(&mut self.young_generation, &mut self.old_generation);
                self.young_generation.clear();
            }
            if !self.young_generation.insert(block) || self.old_generation.contains(&block) {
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
        assert!(
            known.young_generation.len().max(known.old_generation.len()) <= GENERATION_BLOCKS_MAX
        );
    }
}
