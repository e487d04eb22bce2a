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
use covey_mesh::input::{Local, MonoTime};
use covey_mesh::load_sample::LoadSample;
use covey_mesh::node::Node;
use covey_router::workers::Worker;
use covey_router::{Config, IDLE_TICK, MeshHost, Router, Sink, WorkerSpec, micros};
use covey_status::{Readiness, ReadinessCheck};
use parking_lot::Mutex;

use super::instant_prober::InstantProber;
use super::prober::ProbeTasks;
use super::stats::Stats;
use crate::scenario::Method;

/// The minimum interval between load samples, as in the real mesh driver.
const SAMPLE_US: u64 = 10_000;

/// The router of a running gateway process, and the state needed to drive it.
pub(crate) struct HostedRouter {
    pub(crate) router: Arc<Router>,
    /// Receives the outputs of the node.
    pub(crate) host: MeshHost,
    pub(crate) stats: Stats,
    /// Whether the replica has been in sync at least once.
    has_joined: bool,
    readiness: ReadinessCheck,
    inbox: Inbox,
    /// The workers that service discovery reports.
    discovered_workers: BTreeSet<WorkerId>,
    /// Whether `discovered_workers` changed since the router was last configured.
    is_list_changed: bool,
    last_sample: LoadSample,
    /// Time of the last sample, or of the next one if it is scheduled.
    sample_us: u64,
    is_sample_scheduled: bool,
    ticked_us: u64,
    pub(crate) probing: Probing,
    /// The pings to silent workers that are under way, each with the time at which it times out.
    pub(crate) pings: Vec<(Arc<Worker>, u64)>,
}

/// How a gateway probes its workers.
pub(crate) enum Probing {
    Http(ProbeTasks),
    Instant(InstantProber),
}

/// The state shared between the router and the simulated mesh thread. All clones refer to the same state.
#[derive(Clone, Default)]
struct Inbox {
    ops: Arc<Mutex<Vec<Local>>>,
    is_load_changed: Arc<AtomicBool>,
    is_joining: Arc<AtomicBool>,
}

impl Sink for Inbox {
    fn submit(&self, op: Local) -> bool {
        self.ops.lock().push(op);
        true
    }

    fn load_changed(&self) {
        self.is_load_changed.store(true, Ordering::Relaxed);
    }

    fn is_joining(&self) -> bool {
        self.is_joining.load(Ordering::Relaxed)
    }
}

impl HostedRouter {
    /// Connects a new router to an empty inbox.
    pub(crate) fn new(router: Arc<Router>, replica_id: ReplicaId, probing: Probing) -> Self {
        let inbox = Inbox::default();
        router.link().connect(inbox.clone());

        Self {
            host: router.mesh_host(replica_id, None),
            router,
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
    pub(crate) fn is_ready(&self) -> bool {
        self.has_joined && self.readiness.check(&self.router) == Readiness::Ready
    }

    /// Adds or removes a worker. The change takes effect at the next [`Self::refresh`].
    pub(crate) fn list(&mut self, worker: &WorkerId, is_listed: bool) {
        self.is_list_changed |= if is_listed {
            self.discovered_workers.insert(worker.clone())
        } else {
            self.discovered_workers.remove(worker)
        };
    }

    /// Publishes the latest worker list and mesh state to the router.
    pub(crate) fn refresh(&mut self, is_joining: bool, spec: impl Fn(&WorkerId) -> WorkerSpec) {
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

    /// Tells the router about its peers if an update is due. As in a real gateway, the router also gets an update when its
    /// replica is first in sync, before it counts as having joined.
    pub(crate) fn report_peers(
        &mut self,
        node: &Node,
        now: MonoTime,
        method: Method,
        is_due: bool,
    ) {
        let joins_now = !self.has_joined && self.router.link().is_synced(node.phase());
        if is_due || joins_now {
            let mut status = node.status(now);
            // The hash method is simulated by reporting that no peer was reached, which triggers the hashing fallback.
            status.has_met_no_peer |= method == Method::Hash;
            self.router.probes().record_peers(&status);
        }
        self.has_joined |= joins_now;
    }

    /// Runs the router's periodic work if the router asked for it, or if the idle interval has elapsed.
    pub(crate) fn tick(&mut self, now_us: u64) {
        let mut context = Context::from_waker(Waker::noop());
        let is_requested = self.router.poll_tick(&mut context).is_ready();
        if is_requested || now_us >= self.ticked_us + micros(IDLE_TICK) {
            self.ticked_us = now_us;
            self.router.tick();
        }
    }

    /// Returns the ops that the router has submitted since the last call.
    pub(crate) fn take_ops(&self) -> Vec<Local> {
        let mut ops = self.inbox.ops.lock();
        std::mem::take(&mut ops)
    }

    /// Returns when the caller must take the next load sample, or `None` if the load is unchanged or a sample is
    /// already scheduled.
    pub(crate) fn schedule_sample(&mut self, now_us: u64) -> Option<u64> {
        if self.is_sample_scheduled || !self.inbox.is_load_changed.load(Ordering::Relaxed) {
            return None;
        }

        self.is_sample_scheduled = true;
        self.sample_us = now_us.max(self.sample_us + SAMPLE_US);
        Some(self.sample_us)
    }

    /// Forgets the scheduled sample, because the process is suspended.
    pub(crate) const fn skip_sample(&mut self) {
        self.is_sample_scheduled = false;
    }

    /// Returns what changed since the last sample: loads, in-flight prompts, and the registers that routers share.
    pub(crate) fn sample(&mut self) -> Vec<Local> {
        self.is_sample_scheduled = false;
        self.inbox.is_load_changed.store(false, Ordering::Relaxed);

        let mut loads = Vec::new();
        self.host.sample_load(&mut loads);
        let mut changed = self.last_sample.update(loads, self.host.sample_pending());
        let registers = self.host.sample_registers();
        changed.extend(self.last_sample.update_registers(registers));
        changed
    }
}
