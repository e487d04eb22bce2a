//! [`Cluster`] drives routers as the gateway does. It sends their requests and probes to [`Engine`]s, retries failed
//! attempts, and exchanges load and registers between the routers after every step.
//!
//! All routers share one mesh node, so their replicas never differ. The simulator tests replication.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};
use covey_crdt::timestamp::WallMs;
use covey_mesh::host::Host as _;
use covey_mesh::input::{Input, Load, Local, MonoTime};
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::Output;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::SECOND;
use super::call::Call;
use super::engine::{Activity, Engine, Event, LIMIT, Response};
use crate::probes::{Action, Ping, ProbeRequest, Prober, Reply, Silence};
use crate::workers::{Ineligible, Worker};
use crate::{Clock, Config, Dispatch, End, Failure, Lease, MeshHost, Router, TICK, WorkerSpec};

/// How long a test waits for a condition before it fails.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Gateways, engines and clients on one virtual clock. Gateways and engines are identified by their index.
pub(super) struct Cluster {
    pub(super) engines: Vec<Engine>,
    gateways: Vec<Gateway>,
    /// How requests fail on each broken network path.
    cuts: BTreeMap<Path, Failure>,
    node: Node,
    submitted: Arc<Mutex<Vec<Local>>>,
    now: Arc<Mutex<Duration>>,
    /// The unanswered requests, by number.
    requests: BTreeMap<usize, OpenRequest>,
    next_number: usize,
    /// The requests that clients will send, and when.
    planned: Vec<(Duration, Call)>,
    answers: Vec<Answer>,
}

/// The network path from a gateway to an engine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Path {
    pub(super) gateway: usize,
    pub(super) engine: usize,
}

/// What a client has received.
#[derive(Clone, Copy, Debug)]
pub(super) struct Answer {
    label: &'static str,
    /// The HTTP status. A broken connection counts as 502, even within a stream.
    pub(super) status: u16,
    /// The engine of the last attempt.
    pub(super) engine: Option<usize>,
}

struct Gateway {
    router: Arc<Router>,
    host: MeshHost,
    /// The prober of each engine that the gateway lists.
    probers: BTreeMap<usize, Prober>,
    hanging_probes: Vec<HangingProbe>,
    announced_loads: BTreeMap<WorkerId, Load>,
}

struct HangingProbe {
    engine: usize,
    request: ProbeRequest,
    timeout_at: Duration,
}

struct OpenRequest {
    call: Call,
    dispatch: Dispatch,
    lease: Option<Lease>,
    /// The answer that the client gets if no further attempt succeeds.
    last_failure: Option<Answer>,
}

impl Cluster {
    /// Starts gateways that know only the addresses of their workers.
    pub(super) fn new(gateways: usize, engines: Vec<Engine>) -> Self {
        Self::with_config(gateways, engines, |_| {})
    }

    /// Starts gateways whose settings state each engine's slots.
    pub(super) fn with_stated_slots(gateways: usize, engines: Vec<Engine>) -> Self {
        let slots: Vec<_> = engines.iter().map(|engine| engine.slots as u32).collect();
        Self::with_config(gateways, engines, |config| {
            for (spec, slots) in config.workers.iter_mut().zip(slots) {
                spec.slots = Some(slots);
            }
        })
    }

    /// Starts gateways with admission control and changed settings, and lets them probe their workers.
    pub(super) fn with_config(
        gateways: usize,
        engines: Vec<Engine>,
        change: impl FnOnce(&mut Config),
    ) -> Self {
        let specs = (0..engines.len()).map(worker_spec).collect();
        let mut config = crate::tests::with_admission_control(Config::new(specs));
        change(&mut config);
        Self::with_configs(vec![config; gateways], engines)
    }

    /// Starts one gateway for each of `configs`, and lets them probe their workers.
    pub(super) fn with_configs(configs: Vec<Config>, engines: Vec<Engine>) -> Self {
        let node_config = NodeConfig::new(GatewayName::new("g").expect("a valid name"));
        let (mono, wall) = node_time(Duration::ZERO);
        let mut cluster = Self {
            engines,
            gateways: Vec::new(),
            cuts: BTreeMap::new(),
            node: Node::new(node_config, replica_id(0), 3, mono, wall),
            submitted: Arc::default(),
            now: Arc::default(),
            requests: BTreeMap::new(),
            next_number: 0,
            planned: Vec::new(),
            answers: Vec::new(),
        };

        let gateways = configs.len();
        for config in configs {
            cluster.add_gateway(config, gateways);
        }
        cluster.run(5 * SECOND);
        cluster
    }

    fn add_gateway(&mut self, config: Config, total: usize) {
        let index = self.gateways.len();
        let clock = virtual_clock(Arc::clone(&self.now));
        let router = Router::new(config, index as u64, clock).expect("valid settings");
        router.enable_invariant_checks();
        router.link().view().set_gateways(total as u32);

        let submitted = Arc::clone(&self.submitted);
        router.link().connect(move |local| {
            submitted.lock().push(local);
            true
        });

        self.gateways.push(Gateway {
            host: router.mesh_host(replica_id(index), None),
            router,
            probers: BTreeMap::new(),
            hanging_probes: Vec::new(),
            announced_loads: BTreeMap::new(),
        });
    }

    pub(super) fn router(&self, gateway: usize) -> &Router {
        &self.gateways[gateway].router
    }

    /// Returns the first gateway's state of an engine.
    pub(super) fn worker(&self, engine: usize) -> Arc<Worker> {
        let worker = self.router(0).worker(&worker_spec(engine).id);
        worker.expect("a known worker")
    }

    /// Returns whether the first gateway would send requests to an engine.
    pub(super) fn eligibility(&self, engine: usize) -> Result<(), Ineligible> {
        self.router(0).eligibility(&self.worker(engine))
    }

    /// Replaces the workers of all gateways, as service discovery does.
    pub(super) fn list_only(&self, engine: usize) {
        for gateway in &self.gateways {
            let mut config = Config::clone(&gateway.router.config());
            config.workers = vec![WorkerSpec {
                slots: config.workers[0].slots,
                ..worker_spec(engine)
            }];
            gateway.router.configure(config).expect("valid settings");
        }
    }

    /// Breaks the open connections on a path, and lets new requests fail with `failure` until [`Self::heal`].
    pub(super) fn cut(&mut self, path: Path, failure: Failure) {
        self.cuts.insert(path, failure);
    }

    pub(super) fn heal(&mut self) {
        self.cuts.clear();
    }

    pub(super) fn set_activity(&mut self, activity: Activity) {
        for engine in &mut self.engines {
            engine.activity = activity;
        }
    }

    /// Sends `count` requests at once.
    pub(super) fn send(&mut self, count: usize, call: &Call) {
        for _ in 0..count {
            self.open(call.clone());
        }
    }

    /// Sends one request, and waits for its answer.
    pub(super) fn ask(&mut self, call: &Call) -> Answer {
        let earlier = self.answers(call.label).count();
        self.send(1, call);
        self.run_until(call.label, |cluster| {
            cluster.answers(call.label).count() > earlier
        });
        self.answers(call.label).last().expect("an answer")
    }

    /// Sends one request that must succeed, and returns its engine.
    #[track_caller]
    pub(super) fn engine_for(&mut self, call: &Call) -> usize {
        let answer = self.ask(call);
        assert_eq!(answer.status, 200, "{answer:?}");
        answer.engine.expect("an engine has answered")
    }

    /// Disconnects all clients with this label.
    pub(super) fn disconnect(&mut self, label: &str) {
        let leaving = self
            .requests
            .extract_if(.., |_, request| request.call.label == label);
        for (number, request) in leaving {
            if let Some(lease) = request.lease {
                self.engines[engine_index(lease.worker())].cancel(number);
            }
        }
    }

    /// Returns how many requests with this label have reached an engine.
    pub(super) fn received(&self, label: &str) -> usize {
        let engines = self.engines.iter();
        engines.map(|engine| engine.received(label)).sum()
    }

    /// Returns the number of requests that wait in a gateway.
    pub(super) fn queued(&self, gateway: usize) -> usize {
        let requests = self.requests.values();
        requests
            .filter(|request| request.call.gateway == gateway && request.dispatch.is_queued())
            .count()
    }

    pub(super) fn answers(&self, label: &str) -> impl Iterator<Item = Answer> {
        let answers = self.answers.iter().copied();
        answers.filter(move |answer| answer.label == label)
    }

    /// Waits for `count` answers to the requests with this label, and asserts that all have this status. Returns how
    /// long that took.
    #[track_caller]
    pub(super) fn expect(&mut self, count: usize, label: &str, status: u16) -> Duration {
        let waited = self.run_until(label, |cluster| cluster.answers(label).count() >= count);

        let mut counts = BTreeMap::new();
        for answer in self.answers(label) {
            *counts.entry(answer.status).or_default() += 1;
        }
        assert_eq!(counts, BTreeMap::from([(status, count)]), "{label}");
        waited
    }

    /// Asserts that no engine has ever had more than [`LIMIT`] requests at once.
    #[track_caller]
    pub(super) fn assert_within_limits(&self) {
        let peaks: Vec<_> = self.engines.iter().map(|engine| engine.peak).collect();
        assert!(peaks.iter().all(|peak| *peak <= LIMIT), "{peaks:?}");
    }

    pub(super) fn now(&self) -> Duration {
        *self.now.lock()
    }

    pub(super) fn run(&mut self, duration: Duration) {
        let end = self.now() + duration;
        while self.now() < end {
            self.step();
        }
    }

    /// Runs until a condition holds, and returns how long that took.
    #[track_caller]
    pub(super) fn run_until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) -> Duration {
        let started = self.now();
        while !holds(self) {
            assert!(self.now() < started + TIMEOUT, "timed out: {what}");
            self.step();
        }
        self.now() - started
    }

    /// Watches the only open request, which has just been sent, as the gateway's watchdog does. Its worker answers all
    /// pings. Returns how long it takes until the router hedges the request, or `None` if it does not within `limit`.
    pub(super) fn time_until_hedge(&mut self, limit: Duration) -> Option<Duration> {
        let started = self.now();
        let sent_at = crate::Instant::ZERO + started;

        while self.now() < started + limit {
            self.step();
            let request = self.requests.values_mut().next().expect("an open request");
            let lease = request.lease.as_ref().expect("the request was sent");
            let worker = lease.worker();

            let probes = self.gateways[request.call.gateway].router.probes();
            if probes.check_silence(worker, sent_at) == Silence::Ping {
                probes.record_ping(worker, Ping::Answered);
            }
            if request.dispatch.hedge(worker, sent_at).is_some() {
                return Some(self.now() - started);
            }
        }
        None
    }

    /// Advances the time by one tick.
    pub(super) fn step(&mut self) {
        *self.now.lock() += TICK;
        let now = self.now();

        for engine in 0..self.engines.len() {
            for (number, event) in self.engines[engine].step(now) {
                self.on_event(number, event);
            }
        }

        for gateway in 0..self.gateways.len() {
            self.router(gateway).tick();
            self.probe(gateway);
        }

        for number in Vec::from_iter(self.requests.keys().copied()) {
            self.advance(number);
        }
        let due: Vec<_> = self.planned.extract_if(.., |(at, _)| *at <= now).collect();
        for (_, call) in due {
            self.open(call);
        }

        self.replicate();
    }

    fn open(&mut self, call: Call) {
        let number = self.next_number;
        self.next_number += 1;

        let router = &self.gateways[call.gateway].router;
        let mut request = router.read(Some(call.api), call.body(number).to_string().as_bytes());
        request.tenant = call.tenant;

        let request = OpenRequest {
            dispatch: router.dispatch(request),
            call,
            lease: None,
            last_failure: None,
        };
        self.requests.insert(number, request);
        self.advance(number);
    }

    /// Sends a waiting request if the router has a worker for it, or fails a request whose connection was cut.
    fn advance(&mut self, number: usize) {
        let request = self.requests.get_mut(&number).expect("an open request");
        let gateway = request.call.gateway;

        if let Some(lease) = &request.lease {
            let engine = engine_index(lease.worker());
            if self.cuts.contains_key(&Path { gateway, engine }) {
                self.engines[engine].cancel(number);
                self.fail(number, Failure::Broken);
            }
            return;
        }

        let mut context = Context::from_waker(Waker::noop());
        match request.dispatch.poll_lease(&mut context) {
            Poll::Pending => {}
            Poll::Ready(Ok(lease)) => {
                let engine = engine_index(lease.worker());
                request.lease = Some(lease);

                if let Some(failure) = self.cuts.get(&Path { gateway, engine }) {
                    self.fail(number, *failure);
                } else {
                    let call = &request.call;
                    self.engines[engine].accept(number, call.label, &call.body(number));
                }
            }
            Poll::Ready(Err(rejection)) => {
                let answer = request.last_failure.unwrap_or(Answer {
                    label: request.call.label,
                    status: rejection.status(),
                    engine: None,
                });
                self.close(number, answer);
            }
        }
    }

    fn on_event(&mut self, number: usize, event: Event) {
        let request = self.requests.get_mut(&number).expect("an open request");
        let lease = request.lease.as_mut().expect("the request was sent");

        match event {
            Event::FirstToken if lease.request().is_stream => {
                let delta = json!({"choices": [{"index": 0, "delta": {"content": "hi"}}]});
                lease.responded(200);
                lease.read(format!("data: {delta}\n\n").as_bytes(), false);
            }
            Event::FirstToken => {}
            Event::Ended { response, usage } => match response {
                Response::Text => self.complete(number, "hi", &usage),
                Response::Empty => self.complete(number, "", &usage),
                Response::BrokenOff => self.fail(number, Failure::Broken),
                Response::Status(status) => {
                    lease.responded(status);
                    self.fail(number, Failure::Status(status));
                }
            },
        }
    }

    fn complete(&mut self, number: usize, text: &str, usage: &Value) {
        let request = self.requests.get_mut(&number).expect("an open request");
        let mut lease = request.lease.take().expect("the request was sent");
        let answer = Answer {
            label: request.call.label,
            status: 200,
            engine: Some(engine_index(lease.worker())),
        };

        let body = if lease.request().is_stream {
            let choice = json!({"index": 0, "delta": {}, "finish_reason": "stop"});
            let event = json!({"choices": [choice], "usage": usage});
            format!("data: {event}\n\ndata: [DONE]\n\n")
        } else {
            let message = json!({"role": "assistant", "content": text});
            let choice = json!({"index": 0, "message": message, "finish_reason": "stop"});
            json!({"choices": [choice], "usage": usage}).to_string()
        };
        lease.responded(200);
        lease.read(body.as_bytes(), true);
        lease.finish(End::Completed);

        self.close(number, answer);
    }

    /// Ends a failed attempt. The request stays open if the router wants to retry it.
    fn fail(&mut self, number: usize, failure: Failure) {
        let request = self.requests.get_mut(&number).expect("an open request");
        let lease = request.lease.take().expect("the request was sent");
        let mut answer = Answer {
            label: request.call.label,
            status: 502,
            engine: Some(engine_index(lease.worker())),
        };
        if let Failure::Status(status) = failure {
            answer.status = status;
            request.last_failure = Some(answer);
        }

        // The client has received output, so the request cannot be sent again.
        if lease.has_first_token() {
            lease.finish(End::Failed(failure));
        } else if request.dispatch.retry(lease, failure) {
            return self.advance(number);
        }
        self.close(number, answer);
    }

    fn close(&mut self, number: usize, answer: Answer) {
        let request = self.requests.remove(&number).expect("an open request");
        self.answers.push(answer);

        if let Some((pause, call)) = request.call.follow_up(number, self.gateways.len()) {
            self.planned.push((self.now() + pause, call));
        }
    }

    /// Sends a gateway's probes that are due.
    fn probe(&mut self, index: usize) {
        let now = self.now();
        let gateway = &mut self.gateways[index];
        gateway.update_probers();
        gateway.time_out_probes(now);

        for (&engine, prober) in &mut gateway.probers {
            let path = Path {
                gateway: index,
                engine,
            };
            while let Some(request) = next_probe(&gateway.router, prober) {
                let reply = if self.cuts.contains_key(&path) {
                    Reply::ConnectionFailed
                } else {
                    self.engines[engine].reply(request.path)
                };

                if reply == Reply::TimedOut {
                    gateway.hanging_probes.push(HangingProbe {
                        engine,
                        request,
                        timeout_at: now + request.timeout(),
                    });
                } else {
                    prober.on_reply(request, reply);
                }
            }
        }
    }

    /// Gives every gateway the changes of the replica, and the news of its peers.
    fn replicate(&mut self) {
        let (mono, wall) = node_time(self.now());
        let submitted = std::mem::take(&mut *self.submitted.lock());
        for input in submitted
            .into_iter()
            .map(Input::Local)
            .chain([Input::Elapsed])
        {
            self.node.handle(mono, wall, input);
            while let Some(output) = self.node.poll_output() {
                for gateway in &mut self.gateways {
                    gateway.host.on(output.clone());
                }
            }
        }

        for sender in 0..self.gateways.len() {
            let news = self.gateways[sender].news(replica_id(sender));
            for (receiver, gateway) in self.gateways.iter_mut().enumerate() {
                if receiver != sender {
                    news.iter().for_each(|item| gateway.host.on(item.clone()));
                }
            }
        }

        for gateway in &mut self.gateways {
            assert_eq!(gateway.host.publish(), None);
        }
    }
}

impl Gateway {
    /// Keeps one prober for each listed worker.
    fn update_probers(&mut self) {
        let mut old = std::mem::take(&mut self.probers);
        for worker in self.router.fleet_snapshot().workers() {
            let engine = engine_index(worker);
            let prober = old.remove(&engine).unwrap_or_else(|| {
                let url = worker.spec().url.clone();
                Prober::new(
                    Arc::clone(self.router.probes()),
                    url,
                    vec![Arc::clone(worker)],
                )
            });
            self.probers.insert(engine, prober);
        }
    }

    fn time_out_probes(&mut self, now: Duration) {
        let is_over = |probe: &mut HangingProbe| probe.timeout_at <= now;
        for probe in self.hanging_probes.extract_if(.., is_over) {
            if let Some(prober) = self.probers.get_mut(&probe.engine) {
                prober.on_reply(probe.request, Reply::TimedOut);
            }
        }
    }

    /// Returns the loads and registers that have changed since the last call, as the peers receive them.
    fn news(&mut self, replica_id: ReplicaId) -> Vec<Output> {
        let mut sampled = Vec::new();
        self.host.sample_load(&mut sampled);

        // Idle workers are not sampled.
        let mut loads = self.announced_loads.clone();
        loads.values_mut().for_each(|load| *load = Load::default());
        loads.extend(sampled);

        let mut news = Vec::new();
        for (worker, load) in &loads {
            if self.announced_loads.get(worker) != Some(load) {
                news.push(Output::Load {
                    replica_id,
                    worker: worker.clone(),
                    load: Some(*load),
                });
            }
        }
        self.announced_loads = loads;

        for register in self.host.sample_registers() {
            news.push(Output::Register {
                replica_id,
                register,
            });
        }
        news
    }
}

/// Returns the next request that a prober wants to send now.
fn next_probe(router: &Router, prober: &mut Prober) -> Option<ProbeRequest> {
    loop {
        match prober.poll(&mut Context::from_waker(Waker::noop())) {
            Action::Wait { .. } => return None,
            Action::Send(request) => return Some(request),
            Action::Publish(process) => {
                router.probes().publish_boot_id(
                    &process.worker,
                    process.started_at,
                    process.boot_id,
                    process.capacity_tokens,
                );
            }
        }
    }
}

pub(super) fn worker_spec(engine: usize) -> WorkerSpec {
    WorkerSpec::parse(&format!("w{engine}=http://w{engine}")).expect("a valid worker")
}

fn engine_index(worker: &Worker) -> usize {
    let digits = &worker.id().name()[1..];
    digits.parse().expect("a name from `worker_spec`")
}

fn replica_id(gateway: usize) -> ReplicaId {
    ReplicaId(gateway as u128 + 1)
}

fn virtual_clock(now: Arc<Mutex<Duration>>) -> Clock {
    Clock::new(move || crate::Instant::ZERO + *now.lock())
}

/// Converts the cluster's time to the two clocks of the mesh node.
fn node_time(now: Duration) -> (MonoTime, WallMs) {
    let now_ms = now.as_millis() as u64;
    (
        MonoTime::default().plus_ms(now_ms),
        WallMs(1_000_000 + now_ms),
    )
}
