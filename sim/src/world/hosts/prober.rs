//! [`ProbeTasks`] runs a gateway's real [`Prober`]s, and holds their HTTP requests while those are under way.
//!
//! A real gateway has an async task for each engine. Here, the tasks are polled at the gateway's tick.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

use covey_crdt::id::WorkerId;
use covey_router::probes::{Action, Probe, ProbeRequest, Prober, Reply};
use covey_router::workers::Worker;
use covey_router::{Instant, Router};

use crate::check::invariants::i16_restarts::{Truth, Witness};

/// A gateway's probe tasks, by worker.
#[derive(Default)]
pub(crate) struct ProbeTasks(BTreeMap<WorkerId, ProbeTask>);

impl ProbeTasks {
    /// Starts tasks for the router's new workers, and cancels those of workers that it no longer lists.
    pub(crate) fn follow_workers(&mut self, router: &Arc<Router>) {
        let mut previous = std::mem::take(&mut self.0);
        for worker in router.fleet_snapshot().workers() {
            let task = previous
                .remove(worker.id())
                .unwrap_or_else(|| ProbeTask::new(router, worker));
            self.0.insert(worker.id().clone(), task);
        }
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ProbeTask> {
        self.0.values_mut()
    }
}

/// The probes of one worker.
pub(crate) struct ProbeTask {
    pub(crate) worker: Arc<Worker>,
    pub(crate) in_flight: Vec<SentProbe>,
    pub(crate) witness: Witness,
    /// The truth when the latest scrape was sent. It reaches the witness only if that scrape succeeds.
    pub(crate) truth_at_scrape: Option<Truth>,
    prober: Prober,
    is_woken: Arc<WakeFlag>,
    /// When to poll even without being woken, on the router's clock.
    deadline: Instant,
}

impl ProbeTask {
    fn new(router: &Arc<Router>, worker: &Arc<Worker>) -> Self {
        let url = worker.spec().url.clone();
        Self {
            worker: Arc::clone(worker),
            in_flight: Vec::new(),
            witness: Witness::default(),
            truth_at_scrape: None,
            prober: Prober::new(Arc::clone(router.probes()), url, vec![Arc::clone(worker)]),
            is_woken: Arc::default(),
            deadline: Instant::ZERO,
        }
    }

    /// Returns the prober's next action, or `None` while the task sleeps.
    pub(crate) fn poll(&mut self, now: Instant) -> Option<Action> {
        let is_woken = self.is_woken.0.swap(false, Ordering::Relaxed);
        if !is_woken && now < self.deadline {
            return None;
        }

        let waker = Waker::from(Arc::clone(&self.is_woken));
        let action = self.prober.poll(&mut Context::from_waker(&waker));
        if !self.worker.is_probe_owner() {
            self.witness.previous = None;
        }

        self.deadline = match action {
            Action::Wait { until } => until.unwrap_or(Instant::NEVER),
            Action::Send(_) | Action::Publish(_) => Instant::ZERO,
        };
        Some(action)
    }

    pub(crate) fn on_reply(&mut self, request: ProbeRequest, reply: Reply) {
        // After a failed scrape, the prober may publish a boot ID without having read anything, even during the next one.
        if request.probe == Probe::Metrics {
            let has_succeeded = matches!(reply, Reply::Response { status: 200, .. });
            self.witness.at_start = self.truth_at_scrape.filter(|_| has_succeeded);
        }

        self.prober.on_reply(request, reply);
        self.deadline = Instant::ZERO;
    }
}

/// A probe's HTTP request that is under way. Times are true times.
pub(crate) struct SentProbe {
    pub(crate) request: ProbeRequest,
    pub(crate) timeout_us: u64,
    /// When the request reaches the worker or, once there is a response, when that reaches the gateway.
    pub(crate) arrives_us: u64,
    pub(crate) response: Option<Reply>,
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}
