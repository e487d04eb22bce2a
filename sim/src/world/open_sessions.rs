//! [`OpenSessions`]: places the turns of generated sessions on workers without a router, for the long scenarios.
//!
//! The sessions come from [`Shape`]. Their turns are taken in random order at the plan's rate, and mostly stay on one
//! worker.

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
/// Probability that a turn goes to another worker than the previous one.
const MOVE_CHANCE: f64 = 0.1;

/// A constant number of sessions. A new one replaces each that has ended.
#[derive(Debug)]
pub(super) struct OpenSessions {
    shape: Shape,
    /// Draws the sessions.
    outlines: Random,
    /// Selects the next session and its worker.
    random: Random,
    sessions: Vec<Session>,
    started: u64,
    workers: usize,
    seed: u64,
}

#[derive(Debug)]
struct Session {
    /// The turns that are not placed yet.
    turns: vec::IntoIter<ClientRequest>,
    worker: usize,
}

impl OpenSessions {
    /// Starts the sessions of a plan. Returns `None` if its chains have random lengths.
    pub(super) fn of(plan: &Plan) -> Option<Self> {
        let shared_blocks = plan.depth_max / 8;
        let turns = (plan.depth_max - shared_blocks).checked_div(plan.turn_blocks)?;
        let block_tokens = u64::from(BLOCK_TOKENS);
        // The message and the response are each half of a turn.
        let half = plan.turn_blocks * block_tokens / 2;
        let mut all = Self {
            shape: Shape {
                prefixes: PREFIXES,
                shared: Distribution::constant(shared_blocks * block_tokens),
                first: Distribution::constant(half),
                next: Distribution::constant(half),
                output: Distribution::constant(half),
                turns: Distribution::constant(turns.max(1)),
                ..Shape::SINGLE
            },
            outlines: Random::new(plan.seed, "sessions"),
            random: Random::new(plan.seed, "conversations"),
            sessions: Vec::new(),
            started: 0,
            workers: plan.workers,
            seed: plan.seed,
        };
        all.sessions = (0..plan.sessions).map(|_| all.start()).collect();
        Some(all)
    }

    /// Returns the worker and the chain of the next turn of a random session. The chain includes the response.
    pub(super) fn turn(&mut self) -> (usize, Arc<[BlockHash]>) {
        let nth = self.random.index(self.sessions.len());
        if self.sessions[nth].turns.as_slice().is_empty() {
            self.sessions[nth] = self.start();
        }
        let session = &mut self.sessions[nth];
        if self.random.chance(MOVE_CHANCE) {
            session.worker = self.random.index(self.workers);
        }
        let turn = session.turns.next().expect("a session has a turn");
        let depth = (turn.prompt_tokens + turn.output_tokens) / BLOCK_TOKENS;
        let hash = |id: &u64| BlockHash(xxh3_64_with_seed(&id.to_le_bytes(), self.seed));
        let chain = turn.blocks[..depth as usize].iter().map(hash).collect();
        (session.worker, chain)
    }

    fn start(&mut self) -> Session {
        self.started += 1;
        let turns = self.shape.session(self.started, &mut self.outlines);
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
        let mut sessions = OpenSessions::of(&plan).expect("chains grow");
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
            OpenSessions::of(&Plan {
                turn_blocks: 0,
                ..plan
            })
            .is_none()
        );
    }
}
