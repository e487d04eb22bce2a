//! The workload for counting the instructions of the *cache curve* estimator, which predicts a pool's cache hit rate at
//! several cache sizes.
//!
//! The estimator's input is *placements*, the records of which worker each prompt was routed to. A real mesh node
//! processes each placement and emits a [`Change::Placement`] notification. Only the handling of that notification is
//! counted here, because other cases cover the rest.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use covey_crdt::change::Change;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_crdt::table::mix;
use covey_mesh::host::Host;
use covey_mesh::input::{Input, Local, MonoTime};
use covey_mesh::output::Output;
use covey_router::{Clock, Config, MeshHost, Router};

use crate::gateway::{Gateway, wall};
use crate::prompt::SHARED_BLOCKS;
use crate::workload::{EVENT_BLOCKS, LONG_BLOCKS, Random};

/// Cache capacity of each worker.
const WORKER_TOKENS: u64 = 400_000;
const USERS: usize = 400;
const TURNS_PER_CONVERSATION: usize = 16;
const TURN_INTERVAL_MS: u64 = 5;

/// A pool of workers with known capacity, in virtual time.
pub(crate) struct Pool {
    gateway: Gateway,
    /// Applies the node's changes to the router, and runs the estimator.
    pub(crate) host: MeshHost,
    now_ms: Arc<AtomicU64>,
    workers: Vec<WorkerId>,
    boot_id: BootId,
    /// The worker that received the latest uncached prompt.
    round_robin: usize,
}

impl Pool {
    /// Creates a pool of empty workers, and reports their capacity to the node.
    pub(crate) fn new(worker_count: usize) -> Self {
        let mut gateway = Gateway::start("first", 0, false);
        let workers: Vec<_> = (0..worker_count)
            .map(|index| {
                WorkerId::new(&format!("http://worker-{index}"), 0)
                    .expect("the worker ID should be valid")
            })
            .collect();

        // Replace the gateway's router with one that follows this pool's virtual clock.
        let now_ms = Arc::new(AtomicU64::new(0));
        let clock_ms = Arc::clone(&now_ms);
        let clock = Clock::new(move || {
            covey_router::Instant::from_micros(clock_ms.load(Ordering::Relaxed) * 1_000)
        });
        let specs = workers.iter().map(|id| gateway.worker_spec(id.clone()));
        gateway.router = Router::new(Config::new(specs.collect()), 0, clock)
            .expect("the router settings should be valid");

        let mut pool = Self {
            host: gateway.router.mesh_host(gateway.node.replica_id(), None),
            gateway,
            now_ms,
            workers,
            boot_id: BootId::new("boot").expect("the boot ID should be valid"),
            round_robin: 0,
        };
        for worker in pool.workers.clone() {
            pool.handle(Input::Local(Local::Probed {
                worker,
                started_at: Incarnation::unknown(),
                boot_id: pool.boot_id.clone(),
                capacity_tokens: Some(WORKER_TOKENS),
            }));
        }
        pool
    }

    /// Passes an input to the node, and applies the resulting changes. A placement notification is returned instead of
    /// applied, so that the caller can measure it separately.
    fn handle(&mut self, input: Input) -> Option<Change> {
        let now_ms = self.now_ms.load(Ordering::Relaxed);
        let node = &mut self.gateway.node;
        node.handle(MonoTime::from_ms(now_ms), wall(now_ms), input);

        let mut notification = None;
        while let Some(output) = node.poll_output() {
            let Output::Changed(change) = output else {
                continue;
            };
            if matches!(change, Change::Placement(_)) {
                notification = Some(change);
            } else {
                self.host.on(Output::Changed(change));
            }
        }

        self.host.publish();
        notification
    }

    /// Places the prompt with the block hashes `chain` at time `at_ms`, using cache affinity or else round robin.
    /// Returns the placement notification.
    fn place(&mut self, at_ms: u64, chain: &[BlockHash]) -> Option<Change> {
        self.now_ms.fetch_max(at_ms, Ordering::Relaxed);
        self.handle(Input::Elapsed);

        let worker = self.worker_with_most_of(chain).unwrap_or_else(|| {
            self.round_robin = (self.round_robin + 1) % self.workers.len();
            self.workers[self.round_robin].clone()
        });

        self.handle(Input::Local(Local::Placement {
            worker,
            keyspace: Arc::clone(&self.gateway.keyspace),
            incarnation: Incarnation::unknown().next(self.boot_id.clone()),
            chain: chain.into(),
            prompt_blocks: chain.len() as u32,
        }))
    }

    /// Returns the worker with the longest cached prefix, provided that it covers more than half of the prompt.
    fn worker_with_most_of(&self, chain: &[BlockHash]) -> Option<WorkerId> {
        let index = self.gateway.router.link().index_snapshot();
        let overlap = index.lookup(&self.gateway.keyspace, chain);

        let longest = overlap.steps().first()?;
        if 2 * longest.depth as usize <= chain.len() {
            return None;
        }
        index.id(longest.iter().next()?).cloned()
    }

    /// Simulates `turns` requests from randomly chosen users, and returns their placement notifications.
    pub(crate) fn run_conversations(&mut self, turns: u64) -> Vec<Change> {
        let mut random = Random(1);
        let mut turns_by_user = [0; USERS];
        let mut notifications = Vec::new();

        for turn in 0..turns {
            let user = random.below(USERS);
            let chain = next_prompt(user, turns_by_user[user]);
            turns_by_user[user] += 1;

            let notification = self
                .place(turn * TURN_INTERVAL_MS, &chain)
                .expect("each turn should create a new placement");
            notifications.push(notification);
        }
        notifications
    }
}

/// Returns the block hashes of a user's next prompt. A conversation starts at 20,000 tokens and grows by 1,024 per
/// turn, until the user starts a new one.
fn next_prompt(user: usize, earlier_turns: usize) -> Vec<BlockHash> {
    let conversation = 1 + user + earlier_turns / TURNS_PER_CONVERSATION * USERS;
    let blocks = LONG_BLOCKS + earlier_turns % TURNS_PER_CONVERSATION * EVENT_BLOCKS;

    (0..blocks)
        .map(|index| {
            // All conversations start with the same system prompt.
            let seed = if index < SHARED_BLOCKS {
                0
            } else {
                conversation
            };
            BlockHash(mix(mix((seed << 32 | index) as u64)))
        })
        .collect()
}
