//! [`Gateway`]: the real router of one simulated gateway, with the product's default settings, and its connection to the node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::host::Host;
use covey_mesh::input::Local;
use covey_mesh::load_sample::LoadSample;
use covey_router::{Clock, Config, IDLE_TICK, MeshHost, Router, Sink, WorkerSpec, micros};
use parking_lot::Mutex;

use super::prober::Prober;
use super::stats::Stats;

/// Shortest time between two samples of the load in microseconds, as in the driver of real gateways.
const SAMPLE_US: u64 = 10_000;

/// A router between the start and the end of its process.
pub(in crate::world) struct Gateway {
    pub(super) router: Arc<Router>,
    /// Receives the outputs of the node.
    pub(in crate::world) host: MeshHost,
    /// Time until which it may announce the prompts of clients that have given up.
    pub(in crate::world) keeps_pending_until_us: u64,
    pub(super) stats: Stats,
    inbox: Arc<Inbox>,
    /// The workers that discovery reports, and whether the router has other ones.
    listed: BTreeSet<WorkerId>,
    is_list_changed: bool,
    last_sample: LoadSample,
    /// Time of the last sample, or of the next one if it is scheduled.
    sample_us: u64,
    is_sample_scheduled: bool,
    ticked_us: u64,
    pub(super) prober: Prober,
}

/// What the router has passed to the mesh thread.
#[derive(Default)]
struct Inbox {
    ops: Mutex<Vec<Local>>,
    is_load_changed: AtomicBool,
    is_joining: AtomicBool,
}

struct InboxSink(Arc<Inbox>);

impl Sink for InboxSink {
    fn submit(&self, op: Local) -> bool {
        let mut ops = self.0.ops.lock();
        ops.push(op);
        true
    }

    fn load_changed(&self) {
        self.0.is_load_changed.store(true, Ordering::Relaxed);
    }

    fn is_joining(&self) -> bool {
        self.0.is_joining.load(Ordering::Relaxed)
    }
}

impl Gateway {
    /// Creates a gateway without workers.
    pub(super) fn new(config: Config, seed: u64, clock: Clock, replica_id: ReplicaId) -> Self {
        let router = Router::new(config, seed, clock).expect("valid settings");
        let inbox = Arc::new(Inbox::default());
        router.link().connect(InboxSink(Arc::clone(&inbox)));
        Self {
            host: router.mesh_host(replica_id, None),
            router,
            keeps_pending_until_us: 0,
            stats: Stats::default(),
            inbox,
            listed: BTreeSet::new(),
            is_list_changed: false,
            last_sample: LoadSample::default(),
            sample_us: 0,
            is_sample_scheduled: false,
            ticked_us: 0,
            prober: Prober::default(),
        }
    }

    /// Returns the router of a gateway whose node has left. Its view is stale from now on.
    pub(super) fn into_router(self) -> Arc<Router> {
        self.inbox.is_joining.store(true, Ordering::Relaxed);
        self.router
    }

    /// Adds a worker to the configuration or removes it, from the next [`Self::refresh`] on.
    pub(in crate::world) fn list(&mut self, worker: &WorkerId, is_listed: bool) {
        self.is_list_changed |= if is_listed {
            self.listed.insert(worker.clone())
        } else {
            self.listed.remove(worker)
        };
    }

    /// Makes the changes of the node and of discovery visible to the router.
    pub(super) fn refresh(&mut self, is_joining: bool, spec: impl Fn(&WorkerId) -> WorkerSpec) {
        if std::mem::take(&mut self.is_list_changed) {
            let mut config = Config::clone(&self.router.config());
            config.workers = self.listed.iter().map(spec).collect();
            self.router.configure(config).expect("the IDs differ");
            self.prober.list(&self.router);
        }
        self.inbox.is_joining.store(is_joining, Ordering::Relaxed);
        let _no_concurrent_reader = self.host.publish();
    }

    /// Calls the tick of the router if a real gateway would.
    pub(super) fn tick(&mut self, now_us: u64) {
        if self
            .router
            .poll_tick(&mut Context::from_waker(Waker::noop()))
            .is_ready()
            || now_us >= self.ticked_us + micros(IDLE_TICK)
        {
            self.ticked_us = now_us;
            self.router.tick();
        }
    }

    /// Returns the ops that the router has submitted since the last call.
    pub(super) fn take_ops(&self) -> Vec<Local> {
        let mut ops = self.inbox.ops.lock();
        std::mem::take(&mut ops)
    }

    /// Returns the time of the next sample, if the load has changed and none is scheduled.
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

    /// Returns the changes of the load and of the pending prompts since the last sample.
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
