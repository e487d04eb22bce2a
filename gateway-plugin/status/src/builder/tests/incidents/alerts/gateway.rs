//! [`Gateway`] is a real router and mesh node in virtual time, whose engines can misbehave.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::task::{Context, Poll, Waker};

use covey_crdt::id::BootId;
use covey_crdt::timestamp::WallMs;
use covey_mesh::host::Host as _;
use covey_mesh::input::{Input, Local, MonoTime};
use covey_mesh::node::{Node, NodeConfig};
use covey_prompt::Api;
use covey_router::engine::{Report, Requests};
use covey_router::workers::Worker;
use covey_router::{End, Failure, Instant, Lease, MeshHost};

use super::*;

/// A response that reports no cached tokens.
const RESPONSE: &str = r#"data: {"choices":[{"text":"hi","finish_reason":"stop"}],"usage":{"prompt_tokens":1000,"completion_tokens":1,"prompt_tokens_details":{"cached_tokens":0}}}"#;

/// A standalone gateway with four workers of the model `m`.
pub(super) struct Gateway {
    router: Arc<Router>,
    workers: Vec<Arc<Worker>>,
    node: Node,
    host: MeshHost,
    problems: LocalProblems,
    now_us: Arc<AtomicU64>,
    /// The router's updates that the node has not applied yet.
    updates: Receiver<Local>,
    /// Adds the scraped boot IDs to `updates`, as the gateway's probing task does.
    probes: Sender<Local>,
    /// Makes the queue to the node reject updates.
    is_queue_full: Arc<AtomicBool>,
}

impl Gateway {
    /// Returns a gateway that has found all its workers healthy.
    pub(super) fn new() -> Self {
        let specs = ["w0", "w1", "w2", "w3"].map(|name| {
            let mut spec = WorkerSpec::new(worker(name));
            spec.url = format!("http://{name}");
            spec.models = vec![ModelName::new("m").expect("a name")];
            spec
        });
        let now_us = Arc::new(AtomicU64::new(1));
        let clock_us = Arc::clone(&now_us);
        let clock = Clock::new(move || Instant::from_micros(clock_us.load(Ordering::Relaxed)));
        let router = Router::new(Config::new(specs.into()), 1, clock).expect("valid settings");

        let (sender, updates) = mpsc::channel();
        let probes = sender.clone();
        let is_queue_full = Arc::new(AtomicBool::new(false));
        let is_full = Arc::clone(&is_queue_full);
        router
            .link()
            .connect(move |update| !is_full.load(Ordering::Relaxed) && sender.send(update).is_ok());

        let config = NodeConfig {
            block_bytes: router.config().mesh.block_bytes,
            ..NodeConfig::new(GatewayName::new("gw-0").expect("a name"))
        };
        let workers = router.fleet_snapshot().workers().cloned().collect();
        let mut gateway = Self {
            workers,
            node: Node::new(config, ReplicaId(1), 1, MonoTime::default(), WallMs(0)),
            host: router.mesh_host(ReplicaId(1), None),
            problems: LocalProblems::default(),
            router,
            now_us,
            updates,
            probes,
            is_queue_full,
        };

        // The node needs a few turns to become clean.
        for _ in 0..5 {
            for worker in &gateway.workers {
                gateway.router.probes().record_check(worker, Check::Passed);
                gateway.scrape(worker, "first", 0);
            }
            assert_eq!(gateway.run_second(Vec::new()), []);
        }

        let link = gateway.router.link();
        assert!(!link.is_stale());
        assert_eq!(link.incarnation(&worker("w0")).counter, 1);
        gateway
    }

    pub(super) fn now(&self) -> Instant {
        self.router.clock().now()
    }

    fn second(&self) -> u64 {
        self.now_us.load(Ordering::Relaxed) / 1_000_000
    }

    /// Lets a second pass. Returns the given problems together with those of the router.
    pub(super) fn run_second(&mut self, problems: Vec<Problem>) -> Vec<Problem> {
        self.now_us.fetch_add(1_000_000, Ordering::Relaxed);
        let now_ms = self.second() * 1_000;
        let now = MonoTime::default().plus_ms(now_ms);

        let updates = self.updates.try_iter().map(Input::Local);
        for input in updates.chain([Input::Elapsed]) {
            self.node.handle(now, WallMs(now_ms), input);
            while let Some(output) = self.node.poll_output() {
                self.host.on(output);
            }
        }
        assert_eq!(self.host.publish(), None);
        self.router.tick();

        self.problems.report(&self.router, true, problems)
    }

    pub(super) fn stop_engines(&self, count: usize) {
        for worker in &self.workers[..count] {
            self.router.probes().record_unreachable(worker);
        }
    }

    pub(super) fn hang_first_engine(&self) {
        self.scrape(&self.workers[0], "first", 2);
    }

    /// Lets two engines take turns at the first worker's address, as behind a load balancer.
    pub(super) fn alternate_two_engines(&self) {
        let boot_id = ["first", "second"][self.second() as usize % 2];
        self.scrape(&self.workers[0], boot_id, 0);
    }

    /// Sends four requests with different prompts. Every attempt at the first worker fails.
    pub(super) fn fail_at_first_engine(&self, failure: Failure) {
        for number in 0..4 {
            self.send(&format!("{} {number}", self.second()), Some(failure));
        }
    }

    /// Sends the same prompt as before, which no engine caches.
    pub(super) fn repeat_uncached_prompt(&self) {
        self.send("the same", None);
    }

    /// Serves a request while the queue to the node is full, unless a placement was already lost.
    pub(super) fn lose_one_placement(&self) {
        if self.router.link().dropped() > 0 {
            return;
        }

        self.is_queue_full.store(true, Ordering::Relaxed);
        self.send("lost", None);
        self.is_queue_full.store(false, Ordering::Relaxed);
    }

    /// Records the metrics of an engine that has `running` requests, and never generates a token.
    fn scrape(&self, worker: &Arc<Worker>, boot_id: &str, running: u32) {
        let report = Report {
            boot_id: boot_id.to_owned(),
            capacity_tokens: Some(1_000_000),
            requests: Some(Requests {
                running,
                ..Requests::default()
            }),
            progress: Some(1),
            ..Report::default()
        };
        let incarnation = self.router.link().incarnation(worker.id());
        self.router
            .probes()
            .record_report(worker, &report, &incarnation);

        let probed = Local::Probed {
            worker: worker.id().clone(),
            started_at: incarnation,
            boot_id: BootId::new(boot_id).expect("a boot ID"),
            capacity_tokens: report.capacity_tokens,
        };
        self.probes.send(probed).expect("the receiver exists");
    }

    /// Runs a request with its retries. Its prompt starts with `topic`. Attempts at the first worker end with `failure`.
    fn send(&self, topic: &str, failure: Option<Failure>) {
        let body = format!(r#"{{"model":"m","stream":true,"prompt":"{topic:4000}"}}"#);
        let request = self.router.read(Some(Api::Completions), body.as_bytes());
        let mut dispatch = self.router.dispatch(request);

        let mut context = Context::from_waker(Waker::noop());
        while let Poll::Ready(Ok(lease)) = dispatch.poll_lease(&mut context) {
            let is_first_worker = lease.target().id == *self.workers[0].id();
            let Some(failure) = failure.filter(|_| is_first_worker) else {
                complete(lease);
                return;
            };
            if !dispatch.retry(lease, failure) {
                return;
            }
        }
    }
}

fn complete(mut lease: Lease) {
    lease.responded(200);
    lease.read(RESPONSE.as_bytes(), true);
    lease.finish(End::Completed);
}
