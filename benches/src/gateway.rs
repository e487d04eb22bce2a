//! Covey under test: a node in virtual time, and the router with its read index.
//!
//! The time of a change includes state, digest, encoding, log, and the publication to both copies of the index. The
//! node's timers run between the changes and are not timed.

use std::ops::Range;
use std::sync::Arc;

use covey_crdt::chain::Tip;
use covey_crdt::change::Coverage;
use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::lane::LaneId;
use covey_crdt::op::{Op, Touch};
use covey_crdt::stored::{Added, Generation, Removed, StoredKey, StoredLane, StoredOp};
use covey_crdt::timestamp::{Hlc, Timestamp, WallMs};
use covey_mesh::host::Host;
use covey_mesh::input::{Input, Local, MonoTime};
use covey_mesh::limits::MAINTENANCE_MS;
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::Output;
use covey_router::{Clock, Config, MeshHost, Router, WorkerSpec};

use crate::prompt::{BLOCK_TOKENS, Prompt};
use crate::subject::{Pairs, Reader, Subject};
use crate::timing::timed;
use crate::workload::{PAIRS, WORKERS, Workload};

/// Wall clock at the start in milliseconds.
const WALL_MS: u64 = 1_700_000_000_000;

/// Returns the wall clock at a time since the start.
pub(crate) const fn wall(now_ms: u64) -> WallMs {
    WallMs(WALL_MS + now_ms)
}

/// Returns a keyspace of the model.
pub(crate) fn keyspace(unit: Unit, block_units: usize) -> Arc<Keyspace> {
    let model = ModelName::new("bench").expect("a name");
    Arc::new(
        Keyspace::new(model, unit, block_units as u32, HashKey::ZERO.id()).expect("a block size"),
    )
}

/// A gateway that gets a change every millisecond.
pub struct Gateway {
    pub(crate) node: Node,
    pub(crate) router: Arc<Router>,
    pub(crate) keyspace: Arc<Keyspace>,
    pub(crate) now_ms: u64,
    /// Frames for its peer, as the peer receives them.
    pub(crate) sent: Vec<Input>,
    /// Whether readers see all changes.
    pub(crate) is_published: bool,
    coverage: Coverage,
    host: MeshHost,
    incarnation: Incarnation,
    /// The workers, each with the position of its feed.
    workers: Vec<(WorkerId, u64)>,
}

impl Gateway {
    /// Creates a gateway that gets the coverage of its workers from placements or from events.
    #[must_use]
    pub fn new(coverage: Coverage, workers: usize) -> Self {
        let mut gateway = Self {
            coverage,
            ..Self::start("first", 0, false)
        };
        let spec = |no: usize| {
            let id = WorkerId::new(&format!("http://10.0.{}.{}:8000", no / 250, no % 250), 0)
                .expect("a name");
            let mut spec = WorkerSpec::new(id);
            spec.models = vec![gateway.keyspace.model.clone()];
            spec
        };
        let config = Config::new((0..workers).map(spec).collect());
        gateway
            .router
            .configure(config.clone())
            .expect("different workers");
        for worker in config.workers.into_iter().map(|spec| spec.id) {
            gateway.workers.push((worker.clone(), 0));
            let (started_at, boot_id) =
                (Incarnation::unknown(), gateway.incarnation.boot_id.clone());
            gateway.change(Local::Probed {
                worker: worker.clone(),
                started_at,
                boot_id,
                capacity_tokens: None,
            });
            gateway.change(Local::CanReadEvents {
                worker,
                can: coverage == Coverage::Stored,
            });
        }
        while coverage == Coverage::Stored
            && !gateway
                .workers
                .iter()
                .all(|(id, _)| gateway.node.feed_role(id).ingests())
        {
            gateway.wait(MAINTENANCE_MS);
        }
        gateway
    }

    /// Creates a gateway that has got the workload in pieces of `size` blocks.
    pub(crate) fn with(workload: &Workload, coverage: Coverage, size: usize) -> Self {
        let mut gateway = Self::new(coverage, WORKERS);
        workload.store(&mut gateway, size);
        assert_eq!(gateway.pairs(), PAIRS);
        gateway
    }

    /// Creates a gateway without workers.
    pub(crate) fn start(name: &str, now_ms: u64, expect_peers: bool) -> Self {
        let config = NodeConfig {
            placement_ttl_ms: 900_000,
            expect_peers,
            ..NodeConfig::new(GatewayName::new(name).expect("a name"))
        };
        let (replica_id, router) = (
            ReplicaId::new(WALL_MS + now_ms, 1),
            Router::new(Config::new(Vec::new()), 0, Clock::default()).expect("valid settings"),
        );
        Self {
            node: Node::new(
                config,
                replica_id,
                1,
                MonoTime::from_ms(now_ms),
                wall(now_ms),
            ),
            host: router.mesh_host(replica_id, None),
            router,
            keyspace: keyspace(Unit::Tokens, BLOCK_TOKENS),
            now_ms,
            sent: Vec::new(),
            is_published: true,
            coverage: Coverage::Placed,
            incarnation: Incarnation::unknown()
                .next(BootId::new("1764400000.5").expect("a boot ID")),
            workers: Vec::new(),
        }
    }

    /// Passes an input to the node and publishes its changes. Returns the time in nanoseconds.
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
            self.is_published = self.host.publish().is_none();
        })
    }

    /// Advances the clock and runs the timers. Returns their time in nanoseconds.
    pub(crate) fn wait(&mut self, ms: u64) -> f64 {
        self.now_ms += ms;
        let is_due = self
            .node
            .next_deadline()
            .is_some_and(|at| at <= MonoTime::from_ms(self.now_ms));
        if is_due {
            self.handle(Input::Elapsed)
        } else {
            0.0
        }
    }

    fn change(&mut self, local: Local) -> f64 {
        self.wait(1);
        self.handle(Input::Local(local))
    }

    pub(crate) fn place(&mut self, worker: usize, chain: &[BlockHash]) -> f64 {
        let (worker, keyspace) = (self.workers[worker].0.clone(), Arc::clone(&self.keyspace));
        self.change(Local::Place {
            worker,
            keyspace,
            incarnation: self.incarnation.clone(),
            chain: chain.into(),
            prompt_blocks: chain.len() as u32,
        })
    }

    /// Returns the op that would place a chain in `after_ms` milliseconds.
    pub(crate) fn touch(&self, worker: usize, chain: &[BlockHash], after_ms: u64) -> Op {
        let (worker, keyspace) = (self.workers[worker].0.clone(), Arc::clone(&self.keyspace));
        let timestamp = Timestamp {
            hlc: Hlc::new(WALL_MS + self.now_ms + after_ms, 0),
            replica_id: self.node.replica_id(),
        };
        Op::Touch(Touch {
            worker,
            keyspace,
            incarnation: self.incarnation.clone(),
            tip: Tip::of(chain),
            prompt_blocks: 0,
            timestamp,
        })
    }

    /// Sets the capacity of a worker to its number of placed blocks plus `more`.
    pub(crate) fn limit(&mut self, worker: usize, more: isize) -> f64 {
        let (worker, started_at) = (self.workers[worker].0.clone(), self.incarnation.clone());
        let blocks = self
            .node
            .replica()
            .totals(&worker)
            .expect("a known worker")
            .blocks;
        let capacity_tokens = Some(blocks.strict_add_signed(more as i64) * BLOCK_TOKENS as u64);
        self.change(Local::Probed {
            worker,
            boot_id: started_at.boot_id.clone(),
            started_at,
            capacity_tokens,
        })
    }

    fn report(&mut self, worker: usize, added: Vec<Added>, removed: Vec<Removed>) -> f64 {
        let (id, position) = self.workers[worker].clone();
        self.workers[worker].1 += 1;
        let key = StoredKey {
            incarnation: self.incarnation.clone(),
            generation: Generation::default(),
            position,
            part: 0,
        };
        let lanes = vec![StoredLane {
            keyspace: Arc::clone(&self.keyspace),
            lane: LaneId::PLAIN,
            added,
            removed,
        }];
        let op = StoredOp {
            worker: id,
            key,
            begins: position == 0,
            is_last: true,
            is_complete: true,
            layout: None,
            lanes,
        };
        self.change(Local::FeedOp(Box::new(op)))
    }

    /// Returns the number of pairs of worker and block.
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
            Coverage::Stored => {
                self.report(worker, vec![Added::of(chain, blocks.start)], Vec::new())
            }
        }
    }

    /// Placements are cut to a smaller capacity, which removes the same number of the least recent blocks.
    fn remove(&mut self, worker: usize, prompt: &Prompt, blocks: Range<usize>) -> f64 {
        match self.coverage {
            Coverage::Placed => self.limit(worker, -blocks.len().cast_signed()),
            Coverage::Stored => self.report(
                worker,
                Vec::new(),
                vec![Removed::of(&prompt.blocks[..blocks.end], blocks.start)],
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
    fn list(&self, prompt: &Prompt, pairs: &mut Pairs) {
        self.router
            .link()
            .reading()
            .lookup(&self.keyspace, &prompt.blocks)
            .list(pairs);
    }

    fn look_up(&self, prompt: &Prompt, _: &mut Pairs) {
        std::hint::black_box(
            &self
                .router
                .link()
                .reading()
                .lookup(&self.keyspace, &prompt.blocks),
        );
    }
}
