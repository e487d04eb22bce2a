//! Generates realistic multi-turn conversations for long scenarios that run without a router.
//!
//! [`Shape`] generates the sessions. Their turns are interleaved at random, and a session usually stays on one worker.
//! Each turn yields a *chain*: the block hashes of the conversation so far.

use std::sync::Arc;
use std::vec;

use covey_crdt::hash::BlockHash;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::kernel::Random;
use crate::scenario::Plan;
use crate::workload::generate::BLOCK_TOKENS;
use crate::workload::{ClientRequest, Distribution, Shape};

/// Number of different shared prefixes (system prompts).
const PREFIXES: u64 = 8;
/// The probability that a session picks a new random worker before a turn.
const MOVE_CHANCE: f64 = 0.1;

/// A fixed-size set of active sessions. Finished sessions are replaced by new ones.
#[derive(Debug)]
pub(crate) struct OpenSessions {
    shape: Shape,
    /// Generates the contents of new sessions.
    session_random: Random,
    /// Selects the next session and its worker.
    random: Random,
    sessions: Vec<Session>,
    started: u64,
    workers: usize,
    seed: u64,
}

#[derive(Debug)]
struct Session {
    /// The remaining turns.
    turns: vec::IntoIter<ClientRequest>,
    worker: usize,
}

impl OpenSessions {
    /// Starts the plan's sessions. Returns `None` if `turn_blocks` is 0, which selects random chains instead.
    pub(crate) fn from_plan(plan: &Plan) -> Option<Self> {
        // The system prompt takes an eighth of the longest chain, and the turns fill the rest.
        let shared_blocks = plan.depth_max / 8;
        let turns = (plan.depth_max - shared_blocks).checked_div(plan.turn_blocks)?;
        let block_tokens = u64::from(BLOCK_TOKENS);

        // The message and the response are each half of a turn.
        let half_turn_tokens = plan.turn_blocks * block_tokens / 2;
        let mut open = Self {
            shape: Shape {
                prefixes: PREFIXES,
                shared_prefix: Distribution::constant(shared_blocks * block_tokens),
                first_message: Distribution::constant(half_turn_tokens),
                followup_message: Distribution::constant(half_turn_tokens),
                output: Distribution::constant(half_turn_tokens),
                turns: Distribution::constant(turns.max(1)),
                ..Shape::SINGLE
            },
            session_random: Random::new(plan.seed, "sessions"),
            random: Random::new(plan.seed, "conversations"),
            sessions: Vec::new(),
            started: 0,
            workers: plan.workers,
            seed: plan.seed,
        };

        open.sessions = (0..plan.sessions).map(|_| open.start()).collect();
        Some(open)
    }

    /// Advances a random session by one turn. Returns its worker index and its chain, including the response.
    pub(crate) fn turn(&mut self) -> (usize, Arc<[BlockHash]>) {
        let index = self.random.index(self.sessions.len());
        if self.sessions[index].turns.as_slice().is_empty() {
            self.sessions[index] = self.start();
        }

        let session = &mut self.sessions[index];
        if self.random.chance(MOVE_CHANCE) {
            session.worker = self.random.index(self.workers);
        }

        let turn = session
            .turns
            .next()
            .expect("an open session should have a remaining turn");
        let depth = (turn.prompt_tokens + turn.output_tokens) / BLOCK_TOKENS;
        let hash = |id: &u64| BlockHash(xxh3_64_with_seed(&id.to_le_bytes(), self.seed));
        let chain = turn.blocks[..depth as usize].iter().map(hash).collect();
        (session.worker, chain)
    }

    /// Generates a new session on a random worker.
    fn start(&mut self) -> Session {
        self.started += 1;
        let turns = self.shape.session(self.started, &mut self.session_random);
        Session {
            turns: turns.into_iter(),
            worker: self.random.index(self.workers),
        }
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
        let mut sessions = OpenSessions::from_plan(&plan).expect("chains grow");
        let turns: Vec<_> = (0..200).map(|_| sessions.turn().1.to_vec()).collect();
        assert!(turns.iter().all(|chain| (10..=40).contains(&chain.len())));
        assert!(
            turns.iter().any(|chain| chain.len() == 40),
            "the full depth"
        );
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
            "sessions share prefixes only"
        );
        assert!(
            OpenSessions::from_plan(&Plan {
                turn_blocks: 0,
                ..plan
            })
            .is_none()
        );
    }
}
