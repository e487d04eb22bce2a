//! [`Gateway`]: Covey as a benchmark subject. It combines a mesh node, running in virtual time, with a router.
//!
//! The node tracks *coverage*, which is the set of blocks that each worker has cached. Coverage comes either from
//! *placements*, the record of where each prompt was routed, or from a worker's *feed*, its numbered sequence of KV
//! events. Each update is called an *op*. An *incarnation* is one lifetime of a worker's cache.
//!
//! An update's measured time covers the replicated state, its digest, encoding, the op log, and publishing to both
//! copies of the router's read index. The node's timers run between updates, and are not included.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::change::Coverage;
use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::lane::LaneId;
use covey_crdt::stored::{Added, Generation, Removed, StoredKey, StoredLane, StoredOp};
use covey_crdt::timestamp::WallMs;
use covey_mesh::host::Host;
use covey_mesh::input::{Input, Local, MonoTime};
use covey_mesh::limits::MAINTENANCE_PERIOD;
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::Output;
use covey_mesh::time::millis;
use covey_router::{Clock, Config, MeshHost, Router, WorkerSpec};

use crate::prompt::{BLOCK_TOKENS, Prompt};
use crate::subject::{Matches, Reader, Subject};
use crate::timing::timed;
use crate::workload::{PAIRS, WORKERS, Workload};

/// The wall clock at the start of virtual time, in Unix milliseconds.
const WALL_MS: u64 = 1_700_000_000_000;

/// Returns the wall clock after `now_ms` of virtual time.
pub(crate) const fn wall(now_ms: u64) -> WallMs {
    WallMs(WALL_MS + now_ms)
}

/// Returns a distinct, realistic worker ID for each index.
pub(crate) fn worker_id(index: usize) -> WorkerId {
    let url = format!("http://10.0.{}.{}:8000", index / 250, index % 250);
    WorkerId::new(&url, 0).expect("the worker ID should be valid")
}

/// Returns the benchmark model's keyspace (its hashing parameters).
fn keyspace() -> Arc<Keyspace> {
    let model = ModelName::new("bench").expect("the model name should be valid");
    Arc::new(
        Keyspace::new(model, Unit::Tokens, BLOCK_TOKENS as u32, HashKey::ZERO.id())
            .expect("the block size should be valid"),
    )
}

/// A gateway that receives one update per virtual millisecond. Updates return their real duration in nanoseconds.
pub struct Gateway {
    pub(crate) node: Node,
    pub(crate) router: Arc<Router>,
    pub(crate) keyspace: Arc<Keyspace>,
    pub(crate) now_ms: u64,
    /// Outgoing frames, already wrapped as inputs for the peer.
    pub(crate) sent: Vec<Input>,
    coverage: Coverage,
    /// Applies the node's changes to the router's read index.
    host: MeshHost,
    incarnation: Incarnation,
    workers: Vec<Worker>,
}

struct Worker {
    id: WorkerId,
    /// The position of the next op in this worker's feed.
    feed_position: u64,
}

impl Gateway {
    /// Creates a gateway with `workers` empty workers. `coverage` selects placements (`Placed`) or KV events (`Stored`).
    #[must_use]
    pub fn new(coverage: Coverage, workers: usize) -> Self {
        let mut gateway = Self::start("first", 0, false);
        gateway.coverage = coverage;

        let specs = (0..workers).map(|index| gateway.worker_spec(worker_id(index)));
        let config = Config::new(specs.collect());
        gateway
            .router
            .configure(config.clone())
            .expect("worker IDs should be unique");
        for spec in config.workers {
            gateway.add_worker(spec.id);
        }

        // The node needs some time before it takes on the workers' feeds.
        while coverage == Coverage::Stored && !gateway.ingests_all_feeds() {
            gateway.wait(millis(MAINTENANCE_PERIOD));
        }
        gateway
    }

    /// Creates a gateway and loads the workload into it, in updates of `chunk_blocks` blocks.
    pub(crate) fn with_workload(
        workload: &Workload,
        coverage: Coverage,
        chunk_blocks: usize,
    ) -> Self {
        let mut gateway = Self::new(coverage, WORKERS);
        workload.store(&mut gateway, chunk_blocks);
        assert_eq!(gateway.pairs(), PAIRS);
        gateway
    }

    /// Creates a gateway without workers at virtual time `now_ms`. Set `expect_peers` if it will join another gateway.
    pub(crate) fn start(name: &str, now_ms: u64, expect_peers: bool) -> Self {
        let config = NodeConfig {
            placement_ttl: Duration::from_mins(15),
            expect_peers,
            ..NodeConfig::new(GatewayName::new(name).expect("the gateway name should be valid"))
        };
        let replica_id = ReplicaId::new(WALL_MS + now_ms, 1);
        let router = Router::new(Config::new(Vec::new()), 0, Clock::default())
            .expect("the router settings should be valid");
        let now = MonoTime::from_ms(now_ms);

        Self {
            node: Node::new(config, replica_id, 1, now, wall(now_ms)),
            host: router.mesh_host(replica_id, None),
            router,
            keyspace: keyspace(),
            now_ms,
            sent: Vec::new(),
            coverage: Coverage::Placed,
            incarnation: Incarnation::unknown()
                .next(BootId::new("1764400000.5").expect("the boot ID should be valid")),
            workers: Vec::new(),
        }
    }

    /// Returns the router settings for a worker that serves the benchmark model.
    pub(crate) fn worker_spec(&self, id: WorkerId) -> WorkerSpec {
        let mut spec = WorkerSpec::new(id);
        spec.models = vec![self.keyspace.model.clone()];
        spec
    }

    /// Tells the node that a worker of unknown capacity is up, and whether its KV events are available.
    fn add_worker(&mut self, worker: WorkerId) {
        self.workers.push(Worker {
            id: worker.clone(),
            feed_position: 0,
        });

        self.update(Local::Probed {
            worker: worker.clone(),
            started_at: Incarnation::unknown(),
            boot_id: self.incarnation.boot_id.clone(),
            capacity_tokens: None,
        });
        self.update(Local::CanReadEvents {
            worker,
            can_read: self.coverage == Coverage::Stored,
        });
    }

    fn ingests_all_feeds(&self) -> bool {
        self.workers
            .iter()
            .all(|worker| self.node.feed_role(&worker.id).is_subscribed())
    }

    /// Passes an input to the node, queues its outgoing frames, and publishes its changes to the read index. Returns
    /// the elapsed nanoseconds.
    pub(crate) fn handle(&mut self, input: Input) -> f64 {
        timed(|| {
            self.node
                .handle(MonoTime::from_ms(self.now_ms), wall(self.now_ms), input);

            while let Some(output) = self.node.poll_output() {
                if let Output::Send { bytes, .. } = output {
                    let from = self.node.replica_id();
                    self.sent.push(Input::Received { from, bytes });
                } else {
                    self.host.on(output);
                }
            }

            self.host.publish();
        })
    }

    /// Advances virtual time and runs any timers that are due.
    pub(crate) fn wait(&mut self, ms: u64) {
        self.now_ms += ms;

        let is_due = self
            .node
            .next_deadline()
            .is_some_and(|deadline| deadline <= MonoTime::from_ms(self.now_ms));
        if is_due {
            self.handle(Input::Elapsed);
        }
    }

    /// Applies a local update one virtual millisecond from now.
    fn update(&mut self, local: Local) -> f64 {
        self.wait(1);
        self.handle(Input::Local(local))
    }

    /// Records that the prompt with the block hashes `chain` was routed to `worker`.
    pub(crate) fn place(&mut self, worker: usize, chain: &[BlockHash]) -> f64 {
        self.update(Local::Placement {
            worker: self.workers[worker].id.clone(),
            keyspace: Arc::clone(&self.keyspace),
            incarnation: self.incarnation.clone(),
            chain: chain.into(),
            prompt_blocks: chain.len() as u32,
        })
    }

    /// Places each of the workload's prompts on its assigned workers.
    pub(crate) fn place_all(&mut self, workload: &Workload) {
        for (worker, prompt) in workload.assignments() {
            self.place(worker, &prompt.blocks);
        }
    }

    /// Sets a worker's capacity to its currently placed blocks plus `spare_blocks`. A negative value evicts that many
    /// of the least recently used blocks.
    pub(crate) fn set_spare_capacity(&mut self, worker: usize, spare_blocks: isize) -> f64 {
        let worker = self.workers[worker].id.clone();
        let blocks = self
            .node
            .replica()
            .totals(&worker)
            .expect("the replica should know the worker")
            .blocks;
        let capacity_tokens =
            Some(blocks.strict_add_signed(spare_blocks as i64) * BLOCK_TOKENS as u64);

        self.update(Local::Probed {
            worker,
            boot_id: self.incarnation.boot_id.clone(),
            started_at: self.incarnation.clone(),
            capacity_tokens,
        })
    }

    /// Applies one batch of KV events as the next op in the worker's feed.
    fn append_to_feed(&mut self, worker: usize, added: Vec<Added>, removed: Vec<Removed>) -> f64 {
        let worker = &mut self.workers[worker];
        let position = worker.feed_position;
        worker.feed_position += 1;

        let key = StoredKey {
            incarnation: self.incarnation.clone(),
            generation: Generation::default(),
            position,
            part: 0,
        };
        // A lane is an independently evicted cache. These workers have only one.
        let lanes = vec![StoredLane {
            keyspace: Arc::clone(&self.keyspace),
            lane: LaneId::PLAIN,
            added,
            removed,
        }];
        let op = StoredOp {
            worker: worker.id.clone(),
            key,
            resets_state: position == 0,
            is_last: true,
            is_complete: true,
            layout: None,
            lanes,
        };

        self.update(Local::FeedOp(Box::new(op)))
    }

    /// Returns the number of (worker, block) pairs in the node's state.
    pub(crate) fn pairs(&self) -> usize {
        let counts = self.node.replica().counts();
        (counts.blocks + counts.stored_blocks) as usize
    }
}

impl Subject for Gateway {
    fn store(&mut self, worker: usize, prompt: &Prompt, blocks: Range<usize>) -> f64 {
        let chain = &prompt.blocks[..blocks.end];
        match self.coverage {
            Coverage::Placed => self.place(worker, chain),
            Coverage::Stored => self.append_to_feed(
                worker,
                vec![Added::from_suffix(chain, blocks.start)],
                Vec::new(),
            ),
        }
    }

    /// Placements cannot be removed individually. Lowering the capacity evicts the same number of blocks instead.
    fn remove(&mut self, worker: usize, prompt: &Prompt, blocks: Range<usize>) -> f64 {
        match self.coverage {
            Coverage::Placed => self.set_spare_capacity(worker, -blocks.len().cast_signed()),
            Coverage::Stored => self.append_to_feed(
                worker,
                Vec::new(),
                vec![Removed::from_suffix(
                    &prompt.blocks[..blocks.end],
                    blocks.start,
                )],
            ),
        }
    }

    fn reader(&self) -> Box<dyn Reader> {
        Box::new(IndexReader {
            router: Arc::clone(&self.router),
            keyspace: Arc::clone(&self.keyspace),
        })
    }
}

struct IndexReader {
    router: Arc<Router>,
    keyspace: Arc<Keyspace>,
}

impl Reader for IndexReader {
    fn list(&self, prompt: &Prompt, matches: &mut Matches) {
        self.router
            .link()
            .index_snapshot()
            .lookup(&self.keyspace, &prompt.blocks)
            .list(matches);
    }

    fn look_up(&self, prompt: &Prompt, _: &mut Matches) {
        std::hint::black_box(
            &self
                .router
                .link()
                .index_snapshot()
                .lookup(&self.keyspace, &prompt.blocks),
        );
    }
}
