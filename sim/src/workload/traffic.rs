//! Requests and workers of the simulated mesh. Gateways send conversations with shared prefixes to workers.
//!
//! Not here: boot-id-level workloads for real processes (`workload`).

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, ModelName, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_mesh::input::Load;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::kernel::Random;
use crate::scenario::Plan;
use crate::workload::conversation::Conversations;

/// A request.
#[derive(Clone, Debug)]
pub struct Request {
    /// The gateway that routes it.
    pub node: usize,
    /// The selected worker.
    pub worker: usize,
    /// Keyspace of its blocks.
    pub keyspace: Arc<Keyspace>,
    /// Its blocks.
    pub chain: Arc<[BlockHash]>,
}

/// Generates requests, loads and the names of workers.
#[derive(Clone, Debug)]
pub struct Traffic {
    random: Random,
    nodes: u64,
    workers: u64,
    sessions: u64,
    depth_max: u64,
    gap_us: f64,
    mask: u64,
    keyspaces: [Arc<Keyspace>; 2],
    seed: u64,
    ids: Vec<WorkerId>,
    numbers: BTreeMap<WorkerId, usize>,
    replaced: u64,
    /// Complete chains of the sessions that were used.
    chains: BTreeMap<u64, Arc<[BlockHash]>>,
    loads: Random,
    conversations: Option<Conversations>,
}

impl Traffic {
    /// Creates the traffic of a plan.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let keyspace = |model: &str| {
            let model = ModelName::new(model).expect("a valid name");
            Arc::new(
                Keyspace::new(model, Unit::Bytes, 256, HashKeyId(0)).expect("a valid block size"),
            )
        };
        let ids: Vec<WorkerId> = (0..plan.workers)
            .map(|nth| worker_id(&format!("worker-{nth}")))
            .collect();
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
            numbers: ids.iter().cloned().zip(0..).collect(),
            ids,
            replaced: 0,
            chains: BTreeMap::new(),
            loads: Random::new(plan.seed, "loads"),
            conversations: Conversations::of(plan),
        }
    }

    /// Creates the traffic for lookups. It does not change the sequence of requests.
    #[must_use]
    pub fn for_lookups(plan: &Plan) -> Self {
        Self {
            random: Random::new(plan.seed, "lookups"),
            ..Self::new(plan)
        }
    }

    /// Returns the time until the next request in microseconds, exponentially distributed.
    pub fn gap_us(&mut self) -> u64 {
        (-self.gap_us * (1.0 - self.random.unit()).ln()) as u64 + 1
    }

    /// Returns the next request.
    pub fn request(&mut self) -> Request {
        if let Some(conversations) = &mut self.conversations {
            let (worker, chain) = conversations.turn();
            let node = self.random.below(self.nodes) as usize;
            return Request {
                node,
                worker,
                keyspace: Arc::clone(&self.keyspaces[0]),
                chain: chain.into(),
            };
        }
        let session = self.random.below(self.sessions);
        let depth = self.random.between(1, self.depth_max);
        let keyspace = Arc::clone(&self.keyspaces[usize::from(self.random.chance(0.15))]);
        let node = self.random.below(self.nodes) as usize;
        let worker = self.random.below(self.workers) as usize;
        let chain = Arc::from(&self.session(session)[..depth as usize]);
        Request {
            node,
            worker,
            keyspace,
            chain,
        }
    }

    /// Returns the number of blocks of a chain before the first one that another chain has at the same depth. Only truncated hashes have such
    /// aliases. The read index can confuse them, the replica must not (P2).
    pub fn before_alias(&mut self, chain: &[BlockHash]) -> usize {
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

    /// Returns the present id of a worker.
    #[must_use]
    pub fn worker(&self, nth: usize) -> WorkerId {
        self.ids[nth].clone()
    }

    /// Returns the number of a worker, or `None` if it was replaced.
    #[must_use]
    pub fn number(&self, worker: &WorkerId) -> Option<usize> {
        self.numbers.get(worker).copied()
    }

    /// Replaces a worker by one with a new address. Returns the id of the old one.
    pub fn replace(&mut self, nth: usize) -> WorkerId {
        self.replaced += 1;
        let new = worker_id(&format!("worker-{nth}-{}", self.replaced));
        let old = std::mem::replace(&mut self.ids[nth], new.clone());
        self.numbers.remove(&old);
        self.numbers.insert(new, nth);
        old
    }

    /// Returns the boot ID of an engine process. The order of tokens has no meaning.
    #[must_use]
    pub fn boot_id(&self, worker: usize, process: u64) -> BootId {
        let word = xxh3_64_with_seed(&(worker as u64).to_le_bytes(), self.seed ^ process);
        BootId::new(&format!("{word:x}")).expect("a valid boot ID")
    }

    /// Returns a random worker and load.
    pub fn load(&mut self) -> (WorkerId, Load) {
        let worker = self.loads.index(self.ids.len());
        let load = Load {
            requests: self.loads.below(4) as u32,
            queued_tokens: self.loads.below(3) * 1_000,
        };
        (self.worker(worker), load)
    }
}

fn worker_id(name: &str) -> WorkerId {
    WorkerId::new(name, 0).expect("a valid name")
}
