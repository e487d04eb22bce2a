//! Benchmarks routing decisions: an index lookup, worker selection, and releasing the resulting lease.
//!
//! A *pool* is the set of workers that serve one model, and its *keyspace* defines how its prompts are hashed. Workers
//! are assigned to pools round robin. Every worker has cached its pool's system prompt, and each request's full prompt
//! is cached on exactly one worker.
//!
//! The router learns this either from *placements*, the record of where prompts were routed, or from *feeds*, the
//! numbered sequences of each worker's KV events.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::hash::HashKey;
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName, ReplicaId};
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

use crate::gateway::worker_id;
use crate::prompt::{BLOCK_TOKENS, Prompt, SHARED_BLOCKS};
use crate::workload::{LONG_BLOCKS, prompts};

/// Size of each worker's cache in tokens.
const CAPACITY_TOKENS: u64 = 1 << 20;
/// Blocks in a sliding window.
const WINDOW_BLOCKS: usize = 8;
/// The clocks stand still throughout the benchmark.
const NOW: MonoTime = MonoTime::from_ms(0);
const WALL_TIME: WallMs = WallMs(1_700_000_000_000);

/// A router with a populated index, and pre-hashed requests that cycle through its pools.
pub(crate) struct Decisions {
    router: Arc<Router>,
    requests: Vec<Arc<Request>>,
}

impl Decisions {
    /// Builds `pools` pools of `pool_workers` workers each, and places every request's prompt on a pseudo-random worker
    /// in its pool.
    pub(crate) fn new(pools: usize, pool_workers: usize, request_count: usize) -> Self {
        let workers = pools * pool_workers;
        let keyspaces: Vec<_> = (0..pools).map(keyspace).collect();
        let router = new_router(&keyspaces, workers);
        let mut mesh = Mesh::new(&router);

        let system_prompts: Vec<_> = keyspaces
            .iter()
            .map(|keyspace| hash_prompt(keyspace, &Prompt::new(0, SHARED_BLOCKS)))
            .collect();
        for worker in 0..workers {
            mesh.add_worker(worker);
            mesh.place(worker, &system_prompts[worker % pools]);
        }

        let mut requests = Vec::with_capacity(request_count);
        for (index, prompt) in prompts(2, request_count, LONG_BLOCKS).iter().enumerate() {
            let pool = index % pools;
            let index_in_pool = mix(index as u64) as usize % pool_workers;
            let key = hash_prompt(&keyspaces[pool], prompt);
            mesh.place(index_in_pool * pools + pool, &key);

            let mut request = Request::hashed(key);
            request.session = Some(mix(index as u64));
            request.model = Some(keyspaces[pool].model.as_str().to_owned());
            requests.push(Arc::new(request));
        }

        Self::publish_and_verify(router, mesh, requests)
    }

    /// Builds a single pool whose index is filled from KV events. The model has `window_groups` sliding-window
    /// attention groups, followed by one full-attention group.
    pub(crate) fn with_events(
        workers: usize,
        window_groups: u8,
        prompt_blocks: usize,
        request_count: usize,
    ) -> Self {
        let keyspace = keyspace(0);
        let router = new_router(std::slice::from_ref(&keyspace), workers);
        let mut mesh = Mesh::new(&router);
        for worker in 0..workers {
            mesh.add_worker(worker);
        }

        let mut feeds = Feeds {
            replica: Replica::default(),
            incarnation: Incarnation::unknown().next(mesh.boot_id.clone()),
            window_groups,
        };
        let system_prompt = hash_prompt(&keyspace, &Prompt::new(0, SHARED_BLOCKS));
        for worker in 0..workers {
            feeds.store(worker, &system_prompt, 0);
        }

        let prompts = prompts(2, request_count, prompt_blocks);
        let mut requests = Vec::with_capacity(request_count);
        for (index, prompt) in prompts.iter().enumerate() {
            let key = hash_prompt(&keyspace, prompt);
            let worker = mix(index as u64) as usize % workers;
            feeds.store(worker, &key, SHARED_BLOCKS);
            requests.push(Arc::new(Request::hashed(key)));
        }

        // Copy the result into the router's index.
        for change in feeds.replica.take_changes() {
            mesh.host.on(Output::Changed(change));
        }
        Self::publish_and_verify(router, mesh, requests)
    }

    /// Makes the index visible to the router, and checks that each request goes to the worker that cached its prompt.
    fn publish_and_verify(
        router: Arc<Router>,
        mut mesh: Mesh,
        requests: Vec<Arc<Request>>,
    ) -> Self {
        assert_eq!(mesh.host.publish(), None);
        let decisions = Self { router, requests };

        for index in 0..decisions.requests.len() {
            let lease = decisions.route(index);
            let decision = lease.decision();
            assert_eq!(decision.outcome, Outcome::Hit);
            assert!(
                decision.chosen.predicted_tokens > (SHARED_BLOCKS * BLOCK_TOKENS) as u64,
                "the selected worker should have cached more than the system prompt"
            );
        }
        decisions
    }

    /// Routes the request at `index`. The request counts as load until the lease is dropped.
    pub(crate) fn route(&self, index: usize) -> Lease {
        self.router
            .route(&self.requests[index])
            .expect("all workers should be eligible")
    }
}

/// Creates a router with one pool per keyspace. Its index updates are discarded, so routing never changes the index.
fn new_router(keyspaces: &[Arc<Keyspace>], workers: usize) -> Arc<Router> {
    let specs = (0..workers).map(|worker| {
        let mut spec = WorkerSpec::new(worker_id(worker));
        spec.models = vec![keyspaces[worker % keyspaces.len()].model.clone()];
        spec
    });

    let router = Router::new(
        Config::new(specs.collect()),
        1,
        Clock::new(|| covey_router::Instant::ZERO),
    )
    .expect("the router settings should be valid");
    router.link().connect(|_| true);
    router
}

/// Builds the workers' feeds in a standalone copy of the replicated state. Each attention group is a *lane*, a cache
/// that is evicted independently.
struct Feeds {
    replica: Replica,
    /// Identifies the current lifetime of the workers' caches.
    incarnation: Incarnation,
    window_groups: u8,
}

impl Feeds {
    /// Appends an update to the worker's feed that stores a prompt's blocks from `first_block` onwards in all lanes.
    fn store(&mut self, worker: usize, key: &RequestKey, first_block: usize) {
        let lanes: Vec<_> = (0..=self.window_groups)
            .map(|group| self.lane(group))
            .collect();
        let lane_updates = lanes
            .iter()
            .map(|lane| lane_update(lane, key, first_block))
            .collect();
        // A model with only full attention needs no lane description.
        let layout = if self.window_groups > 0 {
            Layout::new(BLOCK_TOKENS as u32, lanes).map(Arc::new)
        } else {
            None
        };

        let worker = worker_id(worker);
        let position = self
            .replica
            .feed(&worker)
            .map_or(0, |feed| feed.key.position + 1);
        let op = StoredOp {
            worker,
            key: StoredKey {
                incarnation: self.incarnation.clone(),
                generation: Generation::default(),
                position,
                part: 0,
            },
            resets_state: position == 0,
            is_last: true,
            is_complete: true,
            lanes: lane_updates,
            layout,
        };

        assert_eq!(self.replica.apply_feed(&op), Ok(Merged::Changed));
    }

    /// Describes an attention group's lane. Only the last group has full attention.
    fn lane(&self, group: u8) -> LaneMeta {
        let (kind, window_blocks) = if group < self.window_groups {
            (LaneKind::SlidingWindow, WINDOW_BLOCKS)
        } else {
            (LaneKind::Full, 0)
        };

        LaneMeta {
            lane: LaneId(group),
            kind,
            window_tokens: (window_blocks * BLOCK_TOKENS) as u32,
            block_tokens: BLOCK_TOKENS as u32,
        }
    }
}

/// Returns the blocks that one lane stores for a prompt. As in vLLM, a sliding window only keeps the prompt's end.
fn lane_update(lane: &LaneMeta, key: &RequestKey, first_block: usize) -> StoredLane {
    let skipped = if lane.kind == LaneKind::Full {
        0
    } else {
        // Keep one block more than the window, because a repeated prompt recomputes its last block.
        let new_blocks = key.chain().len() - first_block;
        new_blocks.saturating_sub(WINDOW_BLOCKS + 1) as u32
    };

    StoredLane {
        keyspace: Arc::clone(key.keyspace()),
        lane: lane.lane,
        added: vec![Added {
            skipped,
            ..Added::from_suffix(key.chain(), first_block)
        }],
        removed: Vec::new(),
    }
}

/// A mesh node without peers, whose changes `host` applies to a router's index.
struct Mesh {
    node: Node,
    host: MeshHost,
    boot_id: BootId,
}

impl Mesh {
    fn new(router: &Router) -> Self {
        let config = NodeConfig {
            placement_ttl: Duration::from_mins(15),
            ..NodeConfig::new(GatewayName::new("first").expect("the gateway name should be valid"))
        };
        let replica_id = ReplicaId::new(WALL_TIME.0, 1);
        Self {
            node: Node::new(config, replica_id, 1, NOW, WALL_TIME),
            host: router.mesh_host(replica_id, None),
            boot_id: BootId::new("1764400000.5").expect("the boot ID should be valid"),
        }
    }

    fn add_worker(&mut self, worker: usize) {
        self.handle(Local::Probed {
            worker: worker_id(worker),
            started_at: Incarnation::unknown(),
            boot_id: self.boot_id.clone(),
            capacity_tokens: Some(CAPACITY_TOKENS),
        });
    }

    fn place(&mut self, worker: usize, key: &RequestKey) {
        self.handle(Local::Placement {
            worker: worker_id(worker),
            keyspace: Arc::clone(key.keyspace()),
            incarnation: Incarnation::unknown().next(self.boot_id.clone()),
            chain: Arc::clone(key.chain()),
            prompt_blocks: 0,
        });
    }

    fn handle(&mut self, local: Local) {
        self.node.handle(NOW, WALL_TIME, Input::Local(local));
        while let Some(output) = self.node.poll_output() {
            self.host.on(output);
        }
    }
}

/// Returns the keyspace of the pool with the given index.
pub(crate) fn keyspace(pool: usize) -> Arc<Keyspace> {
    let model =
        ModelName::new(&format!("model-{pool:02}")).expect("the model name should be valid");
    Arc::new(
        Keyspace::new(model, Unit::Tokens, BLOCK_TOKENS as u32, HashKey::ZERO.id())
            .expect("the block size should be valid"),
    )
}

fn hash_prompt(keyspace: &Arc<Keyspace>, prompt: &Prompt) -> RequestKey {
    RequestKey::from_tokens(
        keyspace,
        &HashKey::ZERO,
        Scope::default(),
        &prompt.tokens(0..prompt.blocks.len()),
    )
}
