//! One gateway in virtual time: a router and a node, and the exchange between them.
//!
//! Not here: the network (`mesh`).

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use covey::request::RequestKey;
use covey::router::{MeshHost, Outcome};
use covey::{Clock, Config, End, Lease, Request, Router, WorkerSpec};
use covey_crdt::hash::HashKey;
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::timestamp::WallMs;
use covey_mesh::class::Class;
use covey_mesh::feed::Role;
use covey_mesh::input::{Input, Load, Local, MonoTime, PendingHashes};
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::{FeedCommand, Output};

use crate::eval::arms::Setting;

/// Shortest interval between publications of the load in microseconds, as in the driver of real gateways.
const LOAD_EVERY_US: u64 = 10_000;
/// Wall clock at the start of a run in milliseconds.
const WALL_MS: u64 = 1_700_000_000_000;
/// Lifetime of idle placements in milliseconds: the default of real gateways.
const PLACEMENT_TTL_MS: u64 = 900_000;

pub(super) struct Gateway {
    pub(super) router: Arc<Router>,
    /// Time of the router in microseconds.
    clock: Arc<AtomicU64>,
    node: Node,
    host: MeshHost,
    /// Ops that the router has submitted.
    locals: Arc<Mutex<Vec<Local>>>,
    in_flight: HashMap<usize, Lease>,
    roles: BTreeMap<WorkerId, Role>,
    /// Published load registers.
    loads: BTreeMap<WorkerId, Load>,
    /// Published pending prompts.
    pending: Vec<(WorkerId, PendingHashes)>,
    sampled_at_us: Option<u64>,
    deadline_us: Option<u64>,
    pub(super) delays_ms: Vec<u64>,
    pub(super) sent_bytes: u64,
}

impl Gateway {
    pub(super) fn new(nth: usize, setting: &Setting, now_us: u64) -> Self {
        let seed = setting.seed ^ ((nth as u64 + 1) << 32);
        let replica_id = ReplicaId::new(
            WALL_MS + now_us / 1_000,
            (u128::from(seed) << 16) | (nth as u128 + 1),
        );
        let config = NodeConfig {
            name: GatewayName::new(&format!("g{nth}")).expect("a valid name"),
            cluster: "eval".to_owned(),
            key_id: HashKey::ZERO.id(),
            block_bytes: 256,
            placement_ttl_ms: PLACEMENT_TTL_MS,
            expect_peers: setting.gateways > 1,
        };
        let clock = Arc::new(AtomicU64::new(now_us));
        let time = Arc::clone(&clock);
        let router_clock = Clock::new(move || time.load(Ordering::Relaxed));
        let router =
            Router::new(Config::new(Vec::new()), seed, router_clock).expect("valid settings");
        let locals: Arc<Mutex<Vec<Local>>> = Arc::default();
        let sink = Arc::clone(&locals);
        router.link().connect(move |local| {
            sink.lock()
                .unwrap_or_else(PoisonError::into_inner)
                .push(local);
            true
        });
        let host = router.mesh_host(replica_id, None);
        let node = Node::new(
            config,
            replica_id,
            seed,
            MonoTime { us: now_us },
            WallMs(WALL_MS + now_us / 1_000),
        );
        let mut gateway = Self {
            router,
            clock,
            node,
            host,
            locals,
            in_flight: HashMap::new(),
            roles: BTreeMap::new(),
            loads: BTreeMap::new(),
            pending: Vec::new(),
            sampled_at_us: None,
            deadline_us: None,
            delays_ms: Vec::new(),
            sent_bytes: 0,
        };
        let _no_frames_without_links = gateway.outputs();
        gateway
    }

    /// Lists a worker, and publishes the result of its first probe.
    pub(super) fn add_worker(
        &self,
        id: &WorkerId,
        model: &ModelName,
        boot_id: BootId,
        capacity_tokens: u64,
    ) {
        let mut config = Config::clone(&self.router.config());
        config.workers.push(WorkerSpec {
            models: vec![model.clone()],
            ..WorkerSpec::new(id.clone())
        });
        self.router.configure(config).expect("a new worker");
        let worker = self.router.worker(id).expect("a listed worker");
        self.router.probes().publish_boot_id(
            &worker,
            Incarnation::unknown(),
            boot_id,
            Some(capacity_tokens),
        );
    }

    pub(super) fn set_unreachable_share(&self, share: f64) {
        self.router.link().view().set_unreachable_share(share);
    }

    pub(super) const fn replica_id(&self) -> ReplicaId {
        self.node.replica_id()
    }

    pub(super) const fn node(&self) -> &Node {
        &self.node
    }

    /// Passes an input to the node. Returns the frames to send.
    pub(super) fn handle(&mut self, now_us: u64, input: Input) -> Vec<(ReplicaId, Class, Bytes)> {
        self.set_time(now_us);
        self.node.handle(
            MonoTime { us: now_us },
            WallMs(WALL_MS + now_us / 1_000),
            input,
        );
        self.outputs()
    }

    pub(super) fn set_time(&self, now_us: u64) {
        self.clock.store(now_us, Ordering::Relaxed);
    }

    fn outputs(&mut self) -> Vec<(ReplicaId, Class, Bytes)> {
        let mut frames = Vec::new();
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Send { to, class, bytes } => {
                    self.sent_bytes += bytes.len() as u64;
                    frames.push((to, class, bytes));
                }
                Output::Changed(change) => self.host.changed(change),
                Output::Load {
                    replica_id,
                    worker,
                    load,
                } => self.host.load(replica_id, &worker, load),
                Output::Pending {
                    replica_id,
                    worker,
                    hashes,
                } => self.host.pending(replica_id, &worker, hashes),
                Output::MeshEvent(event) => {
                    if let MeshEvent::Applied { delay_ms } = event {
                        self.delays_ms.push(delay_ms);
                    }
                    self.host.record_event(&event);
                }
                Output::Feed(FeedCommand::Role { worker, role }) => {
                    self.roles.insert(worker, role);
                }
                // The simulated network and feeds lose nothing, and no replica ID ends.
                Output::Feed(
                    FeedCommand::Export { .. }
                    | FeedCommand::HandedOff { .. }
                    | FeedCommand::OpenGeneration { .. },
                )
                | Output::Close { .. }
                | Output::NewReplicaId { .. } => {}
            }
        }
        frames
    }

    /// Returns whether the node has a deadline at this time or before.
    pub(super) fn is_due(&mut self, now_us: u64) -> bool {
        self.deadline_us.take_if(|at_us| *at_us == now_us);
        self.node
            .next_deadline()
            .is_some_and(|deadline| deadline.us <= now_us)
    }

    /// Returns the next deadline of the node, unless an event for it or for an earlier one exists.
    pub(super) fn new_deadline(&mut self, now_us: u64) -> Option<u64> {
        let at_us = self.node.next_deadline()?.us.max(now_us + 1);
        if self.deadline_us.is_some_and(|next_us| next_us <= at_us) {
            return None;
        }
        self.deadline_us = Some(at_us);
        self.deadline_us
    }

    pub(super) fn take_locals(&mut self) -> Vec<Local> {
        std::mem::take(&mut *self.locals.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the time of the next publication of the load, unless it is scheduled.
    pub(super) fn new_sample(&mut self, now_us: u64) -> Option<u64> {
        if self.sampled_at_us.is_some_and(|at_us| at_us > now_us) {
            return None;
        }
        let at_us = self
            .sampled_at_us
            .map_or(now_us, |last_us| (last_us + LOAD_EVERY_US).max(now_us + 1));
        self.sampled_at_us = Some(at_us);
        self.sampled_at_us
    }

    /// Returns the changes of the load and the pending prompts since the last call.
    pub(super) fn sample(&mut self) -> Vec<Local> {
        let mut sampled = Vec::new();
        self.host.sample_load(&mut sampled);
        sampled.retain(|(worker, load)| {
            self.loads.insert(worker.clone(), *load).unwrap_or_default() != *load
        });
        let loads = sampled.into_iter();
        let mut changed: Vec<_> = loads
            .map(|(worker, load)| Local::Load { worker, load })
            .collect();
        let pending = self.host.sample_pending();
        if pending != self.pending {
            self.pending.clone_from(&pending);
            changed.push(Local::Pending(pending));
        }
        changed
    }

    /// Returns whether this gateway reads the events of a worker.
    pub(super) fn ingests(&self, worker: &WorkerId) -> bool {
        self.roles.get(worker).is_some_and(|role| role.ingests())
    }

    /// Sets the load that another gateway has sent.
    pub(super) fn set_load_of(&mut self, replica_id: ReplicaId, worker: &WorkerId, load: Load) {
        self.host.load(replica_id, worker, Some(load));
    }

    /// Sets the pending prompts that another gateway has sent.
    pub(super) fn set_pending_of(
        &mut self,
        replica_id: ReplicaId,
        worker: &WorkerId,
        hashes: PendingHashes,
    ) {
        self.host.pending(replica_id, worker, hashes);
    }

    /// Makes the changes of the node visible to the router.
    pub(super) fn publish(&mut self) {
        let _no_concurrent_reader = self.host.publish();
    }

    /// Selects a worker. Also returns whether coverage was not available.
    pub(super) fn route(&mut self, nth: usize, key: RequestKey) -> (WorkerId, bool) {
        self.publish();
        let lease = self
            .router
            .route(&Arc::new(Request::hashed(key)))
            .expect("all workers are eligible");
        let selected = (
            lease.worker().id().clone(),
            lease.decision().outcome == Outcome::Stale,
        );
        self.in_flight.insert(nth, lease);
        selected
    }

    /// The worker has sent the response.
    pub(super) fn responded(&mut self, nth: usize) {
        if let Some(mut lease) = self.in_flight.remove(&nth) {
            lease.first_token();
            lease.finish(End::Completed);
        }
    }
}
