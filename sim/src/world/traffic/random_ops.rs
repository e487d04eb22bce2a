//! Generates random placements and loads to fuzz the mesh protocol in plans without routers.
//!
//! A *placement* records that a worker accepted a *chain*, the block hashes of a prompt. The generator includes cases
//! that no router would produce: chains of any length on any worker, and hashes truncated to force collisions. If the
//! plan sets `turn_blocks`, the chains come from [`OpenSessions`] instead.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{HashKeyId, Keyspace, RESPONSES_MODEL, Unit};
use covey_mesh::input::Load;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::open_sessions::OpenSessions;
use crate::kernel::Random;
use crate::scenario::{MILLION, Plan};

const MINUTE_US: f64 = 6e7;
/// The probability that a placement is for the second model.
const SECOND_MODEL_CHANCE: f64 = 0.15;

/// A chain that a gateway places on a worker.
#[derive(Debug)]
pub(crate) struct Placement {
    pub(crate) node: usize,
    pub(crate) worker: usize,
    pub(crate) keyspace: Arc<Keyspace>,
    pub(crate) chain: Arc<[BlockHash]>,
}

/// Draws placements and loads.
#[derive(Debug)]
pub(crate) struct RandomOps {
    random: Random,
    nodes: u64,
    workers: u64,
    sessions: u64,
    depth_max: u64,
    /// The mean time between placements.
    gap_us: f64,
    /// Truncates block hashes to the plan's `hash_bits`.
    mask: u64,
    keyspaces: [Arc<Keyspace>; 2],
    seed: u64,
    /// Memoizes each session's full chain.
    chains: BTreeMap<u64, Arc<[BlockHash]>>,
    loads: Random,
    responses: Random,
    /// The probability that a placement records a stored response.
    response_chance: f64,
    open_sessions: Option<OpenSessions>,
}

impl RandomOps {
    /// Creates a generator for the plan, with two models that each have a keyspace (a hash namespace).
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            random: Random::new(plan.seed, "traffic"),
            nodes: plan.nodes as u64,
            workers: plan.workers as u64,
            sessions: plan.sessions,
            depth_max: plan.depth_max,
            gap_us: MINUTE_US / plan.ops_per_min as f64,
            mask: if plan.hash_bits == 64 {
                u64::MAX
            } else {
                (1 << plan.hash_bits) - 1
            },
            keyspaces: [byte_keyspace("large"), byte_keyspace("small")],
            seed: plan.seed,
            chains: BTreeMap::new(),
            loads: Random::new(plan.seed, "loads"),
            responses: Random::new(plan.seed, "responses"),
            response_chance: plan.responses_ppm as f64 / MILLION as f64,
            open_sessions: OpenSessions::from_plan(plan),
        }
    }

    /// Creates an independent generator over the same chains, so that drawing lookups does not affect placements.
    pub(crate) fn for_lookups(plan: &Plan) -> Self {
        Self {
            random: Random::new(plan.seed, "lookups"),
            ..Self::new(plan)
        }
    }

    /// Returns the time until the next placement in microseconds, exponentially distributed.
    pub(crate) fn gap_us(&mut self) -> u64 {
        self.random.exponential(self.gap_us) as u64 + 1
    }

    /// Draws the next placement: a conversation turn if the plan has them, or else a random prefix of a random session
    /// or a stored response.
    pub(crate) fn placement(&mut self) -> Placement {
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
        let mut keyspace =
            Arc::clone(&self.keyspaces[usize::from(self.random.chance(SECOND_MODEL_CHANCE))]);
        let node = self.random.below(self.nodes) as usize;
        let worker = self.random.below(self.workers) as usize;
        let mut chain = Arc::from(&self.session(session)[..depth as usize]);
        if self.responses.chance(self.response_chance) {
            keyspace = byte_keyspace(RESPONSES_MODEL);
            chain = Arc::from([BlockHash(self.responses.next_u64())]);
        }

        Placement {
            node,
            worker,
            keyspace,
            chain,
        }
    }

    /// Returns the length of the longest prefix of `chain` that is free of hash collisions.
    ///
    /// A collision occurs when another session's chain diverges from `chain`, yet has the same hash at a later depth.
    /// Only truncated hashes collide. The lookup index may confuse such blocks, but the replica must not (rule P2).
    pub(crate) fn collision_free_len(&mut self, chain: &[BlockHash]) -> usize {
        let mut length = chain.len();
        if self.mask == u64::MAX {
            return length;
        }

        for session in 0..self.sessions {
            let other = self.session(session);
            let collision = chain
                .iter()
                .zip(other.iter())
                .enumerate()
                .skip_while(|(_, (ours, theirs))| ours == theirs)
                .find(|(_, (ours, theirs))| ours == theirs);
            if let Some((depth, _)) = collision {
                length = length.min(depth);
            }
        }
        length
    }

    /// Returns a session's full chain, computing it on first use.
    fn session(&mut self, session: u64) -> Arc<[BlockHash]> {
        if let Some(chain) = self.chains.get(&session) {
            return Arc::clone(chain);
        }

        let chain: Arc<[BlockHash]> = (0..self.depth_max)
            .map(|depth| self.block(session, depth))
            .collect();
        self.chains.insert(session, Arc::clone(&chain));
        chain
    }

    /// Returns a session's block hash at `depth`. Sessions form a binary tree, in which session `s` shares a prefix of
    /// random length with session `s / 2`.
    fn block(&self, session: u64, depth: u64) -> BlockHash {
        let branch_depth = xxh3_64_with_seed(&session.to_le_bytes(), self.seed) % self.depth_max;
        if session > 0 && depth < branch_depth {
            return self.block(session / 2, depth);
        }

        let mut bytes = session.to_le_bytes().to_vec();
        bytes.extend_from_slice(&depth.to_le_bytes());
        BlockHash(xxh3_64_with_seed(&bytes, self.seed) & self.mask)
    }

    /// Draws a worker index and a load for that worker.
    pub(crate) fn load(&mut self) -> (usize, Load) {
        let worker = self.loads.below(self.workers) as usize;
        let load = Load {
            requests: self.loads.below(4) as u32,
            queued_tokens: self.loads.below(3) * 1_000,
            ..Load::default()
        };
        (worker, load)
    }
}

/// Returns a keyspace that hashes a model's prompts in 256-byte blocks.
fn byte_keyspace(model: &str) -> Arc<Keyspace> {
    let model = ModelName::new(model).expect("the model name should be valid");
    let keyspace = Keyspace::new(model, Unit::Bytes, 256, HashKeyId(0));
    Arc::new(keyspace.expect("the block size should be valid"))
}
