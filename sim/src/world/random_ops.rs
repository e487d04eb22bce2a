//! [`RandomOps`]: placements and loads that nodes receive directly, in plans without routers.
//!
//! They test the protocol, and include ops that no router would write: chains of any length on any worker, and
//! truncated hashes. If the plan sets `turn_blocks`, the chains are those of generated sessions instead
//! ([`OpenSessions`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_mesh::input::Load;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::open_sessions::OpenSessions;
use crate::kernel::Random;
use crate::scenario::Plan;

/// A chain that a gateway places on a worker.
#[derive(Debug)]
pub(super) struct Placement {
    pub(super) node: usize,
    pub(super) worker: usize,
    pub(super) keyspace: Arc<Keyspace>,
    pub(super) chain: Arc<[BlockHash]>,
}

/// Draws placements and loads.
#[derive(Debug)]
pub(super) struct RandomOps {
    random: Random,
    nodes: u64,
    workers: u64,
    sessions: u64,
    depth_max: u64,
    gap_us: f64,
    mask: u64,
    keyspaces: [Arc<Keyspace>; 2],
    seed: u64,
    /// Complete chains of the sessions that were used.
    chains: BTreeMap<u64, Arc<[BlockHash]>>,
    loads: Random,
    open_sessions: Option<OpenSessions>,
}

impl RandomOps {
    pub(super) fn new(plan: &Plan) -> Self {
        let keyspace = |model: &str| {
            let model = ModelName::new(model).expect("a valid name");
            Arc::new(
                Keyspace::new(model, Unit::Bytes, 256, HashKeyId(0)).expect("a valid block size"),
            )
        };
        Self {
            random: Random::new(plan.seed, "traffic"),
            nodes: plan.nodes as u64,
            workers: plan.workers as u64,
            sessions: plan.sessions,
            depth_max: plan.depth_max,
            gap_us: 6e7 / plan.ops_per_min as f64,
            mask: if plan.hash_bits == 64 {
                u64::MAX
            } else {
                (1 << plan.hash_bits) - 1
            },
            keyspaces: [keyspace("large"), keyspace("small")],
            seed: plan.seed,
            chains: BTreeMap::new(),
            loads: Random::new(plan.seed, "loads"),
            open_sessions: OpenSessions::of(plan),
        }
    }

    /// Creates a second sequence of the same chains, so that lookups do not change the placements.
    pub(super) fn for_lookups(plan: &Plan) -> Self {
        Self {
            random: Random::new(plan.seed, "lookups"),
            ..Self::new(plan)
        }
    }

    /// Returns the time until the next placement in microseconds, exponentially distributed.
    pub(super) fn gap_us(&mut self) -> u64 {
        self.random.exponential(self.gap_us) as u64 + 1
    }

    /// Returns the next placement.
    pub(super) fn placement(&mut self) -> Placement {
        if let Some(sessions) = &mut self.open_sessions {
            let (worker, chain) = sessions.turn();
            let node = self.random.below(self.nodes) as usize;
            return Placement {
                node,
                worker,
                keyspace: Arc::clone(&self.keyspaces[0]),
                chain,
            };
        }
        let session = self.random.below(self.sessions);
        let depth = self.random.between(1, self.depth_max);
        let keyspace = Arc::clone(&self.keyspaces[usize::from(self.random.chance(0.15))]);
        let node = self.random.below(self.nodes) as usize;
        let worker = self.random.below(self.workers) as usize;
        let chain = Arc::from(&self.session(session)[..depth as usize]);
        Placement {
            node,
            worker,
            keyspace,
            chain,
        }
    }

    /// Returns the number of blocks of a chain before the first one that another chain has at the same depth. Only
    /// truncated hashes have such aliases. The read index can confuse them, the replica must not (P2).
    pub(super) fn before_alias(&mut self, chain: &[BlockHash]) -> usize {
        let sessions = if self.mask == u64::MAX {
            0
        } else {
            self.sessions
        };
        let first_alias = |session| {
            let other = self.session(session);
            let mut pairs = chain
                .iter()
                .zip(other.iter())
                .enumerate()
                .skip_while(|(_, (one, other))| one == other);
            pairs
                .find(|(_, (one, other))| one == other)
                .map(|(nth, _)| nth)
        };
        (0..sessions)
            .filter_map(first_alias)
            .min()
            .unwrap_or(chain.len())
    }

    fn session(&mut self, session: u64) -> Arc<[BlockHash]> {
        if let Some(chain) = self.chains.get(&session) {
            return Arc::clone(chain);
        }
        let chain: Arc<[BlockHash]> = (0..self.depth_max)
            .map(|at| self.block(session, at))
            .collect();
        self.chains.insert(session, Arc::clone(&chain));
        chain
    }

    /// Session `s` shares a random number of blocks with session `s / 2`.
    fn block(&self, session: u64, at: u64) -> BlockHash {
        let branch = xxh3_64_with_seed(&session.to_le_bytes(), self.seed) % self.depth_max;
        if session > 0 && at < branch {
            return self.block(session / 2, at);
        }
        let mut bytes = session.to_le_bytes().to_vec();
        bytes.extend_from_slice(&at.to_le_bytes());
        BlockHash(xxh3_64_with_seed(&bytes, self.seed) & self.mask)
    }

    /// Returns the number of a random worker, and a load.
    pub(super) fn load(&mut self) -> (usize, Load) {
        let worker = self.loads.below(self.workers) as usize;
        let load = Load {
            requests: self.loads.below(4) as u32,
            queued_tokens: self.loads.below(3) * 1_000,
            ..Load::default()
        };
        (worker, load)
    }
}
