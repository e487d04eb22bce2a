//! Connects a real router to a simulated gateway's mesh node.
//!
//! In production, the router and the node run on different threads. Here, the router's operations collect in an inbox
//! that the simulator drains, and the simulator decides when to tick the router and sample its load.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::host::Host;
use covey_mesh::input::Local;
use covey_mesh::load_sample::LoadSample;
use covey_router::workers::Worker;
use covey_router::{Clock, Config, IDLE_TICK, MeshHost, Router, Sink, WorkerSpec, micros};
use covey_status::{Readiness, ReadinessCheck};
use parking_lot::Mutex;

use super::instant_prober::InstantProber;
use super::prober::ProbeTasks;
use super::stats::Stats;

/// The minimum interval between load samples, as in the real mesh driver.
const SAMPLE_US: u64 = 10_000;

/// The router of a running gateway process, and the state needed to drive it.
pub(in crate::world) struct Gateway {
    pub(in crate::world) router: Arc<Router>,
    /// Receives the outputs of the node.
    pub(in crate::world) host: MeshHost,
    /// Until this time, the gateway may still announce the prompts of abandoned requests.
    pub(in crate::world) keeps_pending_until_us: u64,
    pub(super) stats: Stats,
    /// Whether the replica has been in sync at least once.
    pub(super) has_joined: bool,
    readiness: ReadinessCheck,
    inbox: Arc<Inbox>,
    /// The workers that service discovery reports.
    discovered_workers: BTreeSet<WorkerId>,
    /// Whether `discovered_workers` changed since the router was last configured.
    is_list_changed: bool,
    last_sample: LoadSample,
    /// Time of the last sample, or of the next one if it is scheduled.
    sample_us: u64,
    is_sample_scheduled: bool,
    ticked_us: u64,
    pub(super) probing: Probing,
    /// The pings to silent workers that are under way, each with the time at which it times out.
    pub(super) pings: Vec<(Arc<Worker>, u64)>,
}

/// How a gateway probes its workers.
pub(super) enum Probing {
    Http(ProbeTasks),
    Instant(InstantProber),
}

/// The state shared between the router and the simulated mesh thread.
#[derive(Default)]
struct Inbox {
    ops: Mutex<Vec<Local>>,
    is_load_changed: AtomicBool,
    is_joining: AtomicBool,
}

struct InboxSink {
    inbox: Arc<Inbox>,
}

impl Sink for InboxSink {
    fn submit(&self, op: Local) -> bool {
        let mut ops = self.inbox.ops.lock();
        ops.push(op);
        true
    }

    fn load_changed(&self) {
        self.inbox.is_load_changed.store(true, Ordering::Relaxed);
    }

    fn is_joining(&self) -> bool {
        self.inbox.is_joining.load(Ordering::Relaxed)
    }
}

impl Gateway {
    /// Creates a router with no workers, and connects it to an empty inbox.
    pub(super) fn new(
        config: Config,
        seed: u64,
        clock: Clock,
        replica_id: ReplicaId,
        probing: Probing,
    ) -> Self {
        let router =
            Router::new(config, seed, clock).expect("the router configuration should be valid");
        let inbox = Arc::new(Inbox::default());
        router.link().connect(InboxSink {
            inbox: Arc::clone(&inbox),
        });

        Self {
            host: router.mesh_host(replica_id, None),
            router,
            keeps_pending_until_us: 0,
            stats: Stats::default(),
            has_joined: false,
            readiness: ReadinessCheck::default(),
            inbox,
            discovered_workers: BTreeSet::new(),
            is_list_changed: false,
            last_sample: LoadSample::default(),
            sample_us: 0,
            is_sample_scheduled: false,
            ticked_us: 0,
            probing,
            pings: Vec::new(),
        }
    }

    /// Returns whether the gateway passes its readiness probe, leaving aside a shutdown.
    pub(super) fn is_ready(&self) -> bool {
        self.has_joined && self.readiness.check(&self.router) == Readiness::Ready
    }

    /// Adds or removes a worker. The change takes effect at the next [`Self::refresh`].
    pub(in crate::world) fn list(&mut self, worker: &WorkerId, is_listed: bool) {
        self.is_list_changed |= if is_listed {
            self.discovered_workers.insert(worker.clone())
        } else {
            self.discovered_workers.remove(worker)
        };
    }

    /// Publishes the latest worker list and mesh state to the router.
    pub(super) fn refresh(&mut self, is_joining: bool, spec: impl Fn(&WorkerId) -> WorkerSpec) {
        if std::mem::take(&mut self.is_list_changed) {
            let mut config = Config::clone(&self.router.config());
            config.workers = self.discovered_workers.iter().map(spec).collect();
            self.router
                .configure(config)
                .expect("worker IDs should be unique");
            match &mut self.probing {
                Probing::Http(tasks) => tasks.follow_workers(&self.router),
                Probing::Instant(prober) => prober.wake_all(&self.router),
            }
        }

        self.inbox.is_joining.store(is_joining, Ordering::Relaxed);
        let _no_concurrent_reader = self.host.publish();
    }

    /// Runs the router's periodic work if the router asked for it, or if the idle interval has elapsed.
    pub(super) fn tick(&mut self, now_us: u64) {
        let mut context = Context::from_waker(Waker::noop());
        let is_requested = self.router.poll_tick(&mut context).is_ready();
        if is_requested || now_us >= self.ticked_us + micros(IDLE_TICK) {
            self.ticked_us = now_us;
            self.router.tick();
        }
    }

    /// Returns the ops that the router has submitted since the last call.
    pub(super) fn take_ops(&self) -> Vec<Local> {
        let mut ops = self.inbox.ops.lock();
        std::mem::take(&mut ops)
    }

    /// Returns when the caller must take the next load sample, or `None` if the load is unchanged or a sample is
    /// already scheduled.
    pub(super) fn schedule_sample(&mut self, now_us: u64) -> Option<u64> {
        if self.is_sample_scheduled || !self.inbox.is_load_changed.load(Ordering::Relaxed) {
            return None;
        }

        self.is_sample_scheduled = true;
        self.sample_us = now_us.max(self.sample_us + SAMPLE_US);
        Some(self.sample_us)
    }

    /// Forgets the scheduled sample, because the process is suspended.
    pub(super) const fn skip_sample(&mut self) {
        self.is_sample_scheduled = false;
    }

    /// Returns what changed since the last sample: loads, in-flight prompts, and the registers that routers share.
    pub(super) fn sample(&mut self) -> Vec<Local> {
        self.is_sample_scheduled = false;
        self.inbox.is_load_changed.store(false, Ordering::Relaxed);

        let mut loads = Vec::new();
        self.host.sample_load(&mut loads);
        let mut changed = self.last_sample.update(loads, self.host.sample_pending());
        changed.extend(
            self.last_sample
                .update_registers(self.host.sample_registers()),
        );
        changed
    }
}
