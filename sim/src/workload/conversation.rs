//! Conversations: chains that grow by some blocks per turn, mostly on one worker, after a prefix that many of them share.
//!
//! Not here: the time of the next request (`traffic`).

use covey_crdt::hash::BlockHash;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::kernel::Random;
use crate::scenario::Plan;

/// Number of different shared prefixes (system prompts).
const PREFIXES: u64 = 8;
/// Probability that a turn goes to another worker than the previous one.
const MOVE_CHANCE: f64 = 0.1;

/// The current conversations.
#[derive(Clone, Debug)]
pub struct Conversations {
    random: Random,
    conversations: Vec<Conversation>,
    started: u64,
    turn_blocks: u64,
    depth_max: u64,
    workers: u64,
    seed: u64,
}

#[derive(Clone, Debug)]
struct Conversation {
    number: u64,
    depth: u64,
    worker: usize,
}

impl Conversations {
    /// Creates the conversations of a plan. Returns `None` if its chains have random lengths.
    #[must_use]
    pub fn of(plan: &Plan) -> Option<Self> {
        let mut all = Self {
            random: Random::new(plan.seed, "conversations"),
            conversations: Vec::new(),
            started: 0,
            turn_blocks: plan.turn_blocks,
            depth_max: plan.depth_max,
            workers: plan.workers as u64,
            seed: plan.seed,
        };
        all.conversations = (0..plan.sessions).map(|_| all.start()).collect();
        (plan.turn_blocks > 0).then_some(all)
    }

    fn start(&mut self) -> Conversation {
        self.started += 1;
        Conversation {
            number: self.started,
            depth: self.prefix(),
            worker: self.random.below(self.workers) as usize,
        }
    }

    /// Returns the number of shared blocks.
    const fn prefix(&self) -> u64 {
        self.depth_max / 8
    }

    /// Returns the worker and the chain of the next turn of a random conversation. A conversation that has reached its largest
    /// length is replaced by a new one.
    pub fn turn(&mut self) -> (usize, Vec<BlockHash>) {
        let nth = self.random.below(self.conversations.len() as u64) as usize;
        if self.conversations[nth].depth + self.turn_blocks > self.depth_max {
            self.conversations[nth] = self.start();
        }
        let moved = self
            .random
            .chance(MOVE_CHANCE)
            .then(|| self.random.below(self.workers) as usize);
        let conversation = &mut self.conversations[nth];
        conversation.depth += self.turn_blocks;
        conversation.worker = moved.unwrap_or(conversation.worker);
        let conversation = &self.conversations[nth];
        (
            conversation.worker,
            (0..conversation.depth)
                .map(|at| self.block(conversation.number, at))
                .collect(),
        )
    }

    fn block(&self, number: u64, at: u64) -> BlockHash {
        let mut bytes = [0; 16];
        let chain = if at < self.prefix() {
            number % PREFIXES
        } else {
            number + PREFIXES
        };
        bytes[..8].copy_from_slice(&chain.to_le_bytes());
        bytes[8..].copy_from_slice(&at.to_le_bytes());
        BlockHash(xxh3_64_with_seed(&bytes, self.seed))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    #[test]
    fn chains_grow_by_one_turn_after_a_shared_prefix() {
        let plan = Plan {
            sessions: 4,
            turn_blocks: 5,
            depth_max: 40,
            workers: 9,
            ..Plan::from_seed(1)
        };
        let mut conversations = Conversations::of(&plan).expect("chains grow");
        let turns: Vec<_> = (0..200).map(|_| conversations.turn().1).collect();
        assert!(turns.iter().all(|chain| (10..=40).contains(&chain.len())));
        let mut longest: BTreeMap<BlockHash, Vec<BlockHash>> = BTreeMap::new();
        let mut prefixes = BTreeSet::new();
        for chain in turns {
            prefixes.insert(chain[4]);
            let known = longest.entry(chain[5]).or_default();
            assert!(
                chain.starts_with(known) && chain.len() == known.len().max(5) + 5,
                "one turn longer"
            );
            *known = chain;
        }
        assert!(
            prefixes.len() <= 8 && longest.len() > 8,
            "conversations share prefixes only"
        );
        assert!(
            Conversations::of(&Plan {
                turn_blocks: 0,
                ..plan
            })
            .is_none()
        );
    }
}
