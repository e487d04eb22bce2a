//! Decisions in fleets with different numbers of pools: a lookup, the selection of a worker, and the end of its lease.
//!
//! The pools are interleaved in the list of workers, and each has its own keyspace. All workers of a pool have its
//! system prompt, and each prompt has one holder.

use std::sync::Arc;

use covey_crdt::hash::HashKey;
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::lane::{LaneId, LaneKind, LaneMeta, Layout};
use covey_crdt::lattice::Merged;
use covey_crdt::replica::Replica;
use covey_crdt::scope::Scope;
use covey_crdt::stored::{Added, Generation, StoredKey, StoredLane, StoredOp};
use covey_crdt::table::mix;
use covey_crdt::timestamp::WallMs;
use covey_mesh::host::Host;
use covey_mesh::input::{Input, Local, MonoTime};
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::Output;
use covey_prompt::{Request, RequestKey};
use covey_router::{Clock, Config, Lease, MeshHost, Outcome, Router, WorkerSpec};

use crate::prompt::{BLOCK_TOKENS, Prompt, SHARED};
use crate::report::Report;
use crate::timing::{alternate, median, timed};
use crate::workload::{LONG, prompts};

/// Size of each worker's cache in tokens.
const CAPACITY_TOKENS: u64 = 1 << 20;
/// Blocks in a sliding window.
const WINDOW_BLOCKS: usize = 8;
/// Time of the node, which does not advance.
const NOW: (MonoTime, WallMs) = (MonoTime::from_ms(0), WallMs(1_700_000_000_000));

/// A router with coverage, and hashed requests that go to its pools in turn.
pub(crate) struct Decisions {
    router: Arc<Router>,
    requests: Vec<Arc<Request>>,
}

impl Decisions {
    pub(crate) fn new(pools: usize, pool_workers: usize, requests: usize) -> Self {
        let keyspaces: Vec<_> = (0..pools).map(keyspace).collect();
        let spec = |no: usize| {
            let mut spec = WorkerSpec::new(worker(no));
            spec.models = vec![keyspaces[no % pools].model.clone()];
            spec
        };
        let workers = (0..pools * pool_workers).map(spec).collect();
        let router =
            Router::new(Config::new(workers), 1, Clock::new(|| 0)).expect("valid settings");
        router.link().connect(|_| true);
        let mut mesh = Mesh::new(&router);
        let system: Vec<_> = keyspaces
            .iter()
            .map(|keyspace| key(keyspace, &Prompt::new(0, SHARED)))
            .collect();
        for no in 0..pools * pool_workers {
            mesh.probe(no);
            mesh.place(no, &system[no % pools]);
        }
        let request = |(nth, prompt): (usize, &Prompt)| {
            let (pool, member) = (nth % pools, mix(nth as u64) as usize % pool_workers);
            let key = key(&keyspaces[pool], prompt);
            mesh.place(member * pools + pool, &key);
            let mut request = Request::hashed(key);
            request.session = Some(mix(nth as u64));
            request.model = Some(keyspaces[pool].model.as_str().to_owned());
            Arc::new(request)
        };
        let requests = prompts(2, requests, LONG)
            .iter()
            .enumerate()
            .map(request)
            .collect();
        Self::checked(router, mesh, requests)
    }

    /// Returns one pool whose coverage comes from KV events. Its engines have `windows` groups with a sliding window
    /// before the one with full attention. Each prompt has `blocks` blocks.
    pub(crate) fn with_events(workers: usize, windows: u8, blocks: usize, requests: usize) -> Self {
        let keyspace = keyspace(0);
        let spec = |no| {
            let mut spec = WorkerSpec::new(worker(no));
            spec.models = vec![keyspace.model.clone()];
            spec
        };
        let config = Config::new((0..workers).map(spec).collect());
        let router = Router::new(config, 1, Clock::new(|| 0)).expect("valid settings");
        router.link().connect(|_| true);
        let mut mesh = Mesh::new(&router);
        (0..workers).for_each(|no| mesh.probe(no));
        let mut feeds = Feeds {
            replica: Replica::default(),
            incarnation: Incarnation::unknown().next(mesh.boot_id.clone()),
            windows,
        };
        let system = key(&keyspace, &Prompt::new(0, SHARED));
        (0..workers).for_each(|no| feeds.store(no, &system, 0));
        let request = |(nth, prompt): (usize, &Prompt)| {
            let key = key(&keyspace, prompt);
            feeds.store(mix(nth as u64) as usize % workers, &key, SHARED);
            Arc::new(Request::hashed(key))
        };
        let prompts = prompts(2, requests, blocks);
        let requests = prompts.iter().enumerate().map(request).collect();
        for change in feeds.replica.take_changes() {
            mesh.host.on(Output::Changed(change));
        }
        Self::checked(router, mesh, requests)
    }

    /// Checks that each request finds its holder.
    fn checked(router: Arc<Router>, mut mesh: Mesh, requests: Vec<Arc<Request>>) -> Self {
        assert_eq!(mesh.host.publish(), None);
        let decisions = Self { router, requests };
        for nth in 0..decisions.requests.len() {
            let lease = decisions.route(nth);
            let decision = lease.decision();
            assert_eq!(decision.outcome, Outcome::Hit);
            assert!(
                decision.chosen.predicted_tokens > (SHARED * BLOCK_TOKENS) as u64,
                "the holder is selected"
            );
        }
        decisions
    }

    /// Replaces the requests by first turns of the same length. No worker has more than their system prompt, so the
    /// most workers are sampled.
    fn with_first_turns(mut self) -> Self {
        let keyspace = keyspace(0);
        let request = |prompt| Arc::new(Request::hashed(key(&keyspace, prompt)));
        let prompts = prompts(3, self.requests.len(), LONG);
        self.requests = prompts.iter().map(request).collect();
        self
    }

    pub(crate) fn route(&self, nth: usize) -> Lease {
        self.router
            .route(&self.requests[nth])
            .expect("all workers are eligible")
    }
}

/// Measures the time of a decision among 2,000 workers, in one pool and in 50, and for prompts without a holder.
pub(crate) fn measure(report: &mut Report) {
    const REQUESTS: usize = 2_000;
    let mut fleets = [
        Decisions::new(1, 2_000, REQUESTS),
        Decisions::new(50, 40, REQUESTS),
        Decisions::new(1, 2_000, REQUESTS).with_first_turns(),
    ];
    let ns = alternate(&mut fleets, |fleet| {
        [median((0..REQUESTS).map(|nth| timed(|| fleet.route(nth))))]
    });
    report.add("decision_2000", "ns", ns[0][0], None);
    report.add("decision_2000_in_50", "ns", ns[1][0], None);
    report.add("decision_2000_first_turn", "ns", ns[2][0], None);
}

/// The feeds of workers, in a replica of their own.
struct Feeds {
    replica: Replica,
    incarnation: Incarnation,
    windows: u8,
}

impl Feeds {
    /// Stores the blocks of a prompt after the first `from`. Windows keep only its end, as vLLM does.
    fn store(&mut self, no: usize, key: &RequestKey, from: usize) {
        let meta = |group| LaneMeta {
            lane: LaneId(group),
            kind: if group < self.windows {
                LaneKind::SlidingWindow
            } else {
                LaneKind::Full
            },
            window_tokens: u32::from(group < self.windows) * (WINDOW_BLOCKS * BLOCK_TOKENS) as u32,
            block_tokens: BLOCK_TOKENS as u32,
        };
        let lanes: Vec<_> = (0..=self.windows).map(meta).collect();
        // One block more than the window, because the last block of a repeated prompt is computed again.
        let before_window = (key.chain().len() - from).saturating_sub(WINDOW_BLOCKS + 1) as u32;
        let change = |meta: &LaneMeta| StoredLane {
            keyspace: Arc::clone(key.keyspace()),
            lane: meta.lane,
            added: vec![Added {
                skipped: if meta.kind == LaneKind::Full {
                    0
                } else {
                    before_window
                },
                ..Added::of(key.chain(), from)
            }],
            removed: Vec::new(),
        };
        let position = self
            .replica
            .feed(&worker(no))
            .map_or(0, |feed| feed.key.position + 1);
        let op = StoredOp {
            worker: worker(no),
            key: StoredKey {
                incarnation: self.incarnation.clone(),
                generation: Generation::default(),
                position,
                part: 0,
            },
            begins: position == 0,
            is_last: true,
            is_complete: true,
            lanes: lanes.iter().map(change).collect(),
            layout: Layout::new(BLOCK_TOKENS as u32, lanes)
                .filter(|_| self.windows > 0)
                .map(Arc::new),
        };
        assert_eq!(self.replica.apply_feed(&op), Ok(Merged::Changed));
    }
}

/// A node without peers that fills the index of a router.
struct Mesh {
    node: Node,
    host: MeshHost,
    boot_id: BootId,
}

impl Mesh {
    fn new(router: &Router) -> Self {
        let config = NodeConfig {
            placement_ttl_ms: 900_000,
            ..NodeConfig::new(GatewayName::new("first").expect("a name"))
        };
        let replica_id = ReplicaId::new(NOW.1.0, 1);
        Self {
            node: Node::new(config, replica_id, 1, NOW.0, NOW.1),
            host: router.mesh_host(replica_id, None),
            boot_id: BootId::new("1764400000.5").expect("a boot ID"),
        }
    }

    fn probe(&mut self, no: usize) {
        self.handle(Local::Probed {
            worker: worker(no),
            started_at: Incarnation::unknown(),
            boot_id: self.boot_id.clone(),
            capacity_tokens: Some(CAPACITY_TOKENS),
        });
    }

    fn place(&mut self, no: usize, key: &RequestKey) {
        self.handle(Local::Place {
            worker: worker(no),
            keyspace: Arc::clone(key.keyspace()),
            incarnation: Incarnation::unknown().next(self.boot_id.clone()),
            chain: Arc::clone(key.chain()),
            prompt_blocks: 0,
        });
    }

    fn handle(&mut self, local: Local) {
        self.node.handle(NOW.0, NOW.1, Input::Local(local));
        while let Some(output) = self.node.poll_output() {
            self.host.on(output);
        }
    }
}

pub(crate) fn worker(no: usize) -> WorkerId {
    WorkerId::new(&format!("http://10.0.{}.{}:8000", no / 250, no % 250), 0).expect("a name")
}

pub(crate) fn keyspace(pool: usize) -> Arc<Keyspace> {
    let model = ModelName::new(&format!("model-{pool:02}")).expect("a name");
    Arc::new(
        Keyspace::new(model, Unit::Tokens, BLOCK_TOKENS as u32, HashKey::ZERO.id())
            .expect("a block size"),
    )
}

fn key(keyspace: &Arc<Keyspace>, prompt: &Prompt) -> RequestKey {
    RequestKey::of_tokens(
        keyspace,
        &HashKey::ZERO,
        Scope::default(),
        &prompt.tokens(0..prompt.blocks.len()),
    )
}
