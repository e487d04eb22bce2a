//! [`HostedWorkers`] keeps the workers that the host reports on, and drives a [`Reporter`] for each.
//!
//! It is the only writer of the router's configuration, in which it combines these workers with any probed ones.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use covey_crdt::id::WorkerId;
use covey_router::probes::Reporter;
use covey_router::{Config, InvalidConfig, Router, WorkerSpec};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::supervisor::supervise;

pub(crate) struct HostedWorkers {
    router: Arc<Router>,
    runtime: Handle,
    state: Mutex<State>,
    requests: Arc<MetricsRequests>,
}

struct State {
    /// The settings and the probed workers.
    base: Config,
    specs: Vec<WorkerSpec>,
    running: BTreeMap<WorkerId, Running>,
}

struct Running {
    reporter: Arc<Mutex<Reporter>>,
    _task: JoinSet<()>,
}

/// The workers whose metrics the host should read. Each is listed once, so a host may ignore them (I9).
#[derive(Default)]
struct MetricsRequests {
    workers: Mutex<VecDeque<WorkerId>>,
    added: Notify,
}

impl HostedWorkers {
    pub(super) fn new(router: &Arc<Router>, base: Config, runtime: &Handle) -> Self {
        Self {
            router: Arc::clone(router),
            runtime: runtime.clone(),
            state: Mutex::new(State {
                base,
                specs: Vec::new(),
                running: BTreeMap::new(),
            }),
            requests: Arc::default(),
        }
    }

    /// Replaces the settings and the probed workers.
    pub(crate) fn set_base(&self, base: Config) -> Result<(), InvalidConfig> {
        let mut state = self.state.lock();
        self.configure(&base, &state.specs)?;
        state.base = base;
        Ok(())
    }

    /// Replaces the settings, but none of the workers.
    pub(super) fn set_settings(&self, mut config: Config) -> Result<(), InvalidConfig> {
        config.workers.clone_from(&self.state.lock().base.workers);
        self.set_base(config)
    }

    /// Replaces the hosted workers.
    pub(super) fn set(&self, mut specs: Vec<WorkerSpec>) -> Result<(), InvalidConfig> {
        for spec in &mut specs {
            spec.is_hosted = true;
            spec.events = None;
            // The router takes workers with the same URL for the ranks of one engine.
            if spec.url.is_empty() {
                spec.url = spec.id.name().to_owned();
            }
        }

        let mut state = self.state.lock();
        if specs == state.specs {
            return Ok(());
        }
        self.configure(&state.base, &specs)?;

        // A worker with a new URL starts over, as it does in the router.
        let mut previous = std::mem::take(&mut state.running);
        let urls: BTreeMap<_, _> = specs.iter().map(|spec| (&spec.id, &spec.url)).collect();
        for old in &state.specs {
            if urls.get(&old.id) != Some(&&old.url) {
                previous.remove(&old.id);
            }
        }
        self.requests
            .workers
            .lock()
            .retain(|id| urls.contains_key(id));

        for spec in &specs {
            let running = previous
                .remove(&spec.id)
                .unwrap_or_else(|| self.start(&spec.id));
            state.running.insert(spec.id.clone(), running);
        }
        state.specs = specs;
        Ok(())
    }

    fn configure(&self, base: &Config, specs: &[WorkerSpec]) -> Result<(), InvalidConfig> {
        let mut config = base.clone();
        config.workers.extend_from_slice(specs);
        self.router.configure(config)
    }

    fn start(&self, id: &WorkerId) -> Running {
        let worker = self
            .router
            .worker(id)
            .expect("the router should have a configured worker");
        let reporter = Arc::new(Mutex::new(Reporter::new(
            Arc::clone(self.router.probes()),
            worker,
        )));
        let driver = Driver {
            worker: id.clone(),
            router: Arc::clone(&self.router),
            reporter: Arc::clone(&reporter),
            requests: Arc::clone(&self.requests),
        };

        let mut task = JoinSet::new();
        task.spawn_on(
            supervise("hosted worker", move || driver.clone().run()),
            &self.runtime,
        );
        Running {
            reporter,
            _task: task,
        }
    }

    pub(super) fn report(&self, worker: &WorkerId, report: impl FnOnce(&mut Reporter)) {
        // Hold the lock throughout, or a report could bring back a worker that was just removed.
        if let Some(running) = self.state.lock().running.get(worker) {
            report(&mut running.reporter.lock());
        }
    }

    pub(super) fn are_registered(&self) -> bool {
        let state = self.state.lock();
        state
            .running
            .values()
            .all(|running| !running.reporter.lock().awaits_registration())
    }

    pub(super) async fn next_metrics_request(&self) -> WorkerId {
        loop {
            // Subscribing before the check ensures that no request is missed.
            let added = self.requests.added.notified();
            if let Some(worker) = self.requests.workers.lock().pop_front() {
                return worker;
            }
            added.await;
        }
    }
}

impl MetricsRequests {
    fn add(&self, worker: &WorkerId) {
        let mut workers = self.workers.lock();
        if !workers.contains(worker) {
            workers.push_back(worker.clone());
            self.added.notify_waiters();
        }
    }
}

/// Supplies one reporter with timers.
#[derive(Clone)]
struct Driver {
    worker: WorkerId,
    router: Arc<Router>,
    reporter: Arc<Mutex<Reporter>>,
    requests: Arc<MetricsRequests>,
}

impl Driver {
    async fn run(self) {
        let mut timer = pin!(sleep(Duration::ZERO));

        poll_fn(|cx| -> Poll<()> {
            loop {
                let mut reporter = self.reporter.lock();
                let until = reporter.poll(cx);
                if reporter.take_metrics_request() {
                    self.requests.add(&self.worker);
                }

                let pause = until - self.router.clock().now();
                timer.as_mut().reset(Instant::now() + pause);
                ready!(timer.as_mut().poll(cx));
            }
        })
        .await;
    }
}
