//! Eight threads send, cancel and retry requests for two pools that share workers, while another thread ticks.
//!
//! Checks I18 against races that the single-threaded simulator cannot find: no worker exceeds its concurrency limit,
//! and no reservation leaks. A queued request is polled only after it was woken, so a lost wake-up fails the test too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use covey_crdt::id::ModelName;
use covey_mesh::input::Load;
use covey_prompt::{Api, Tenant, Work};
use covey_router::workers::Check;
use covey_router::{
    Clock, Config, Dispatch, End, Failure, Lease, Router, TICK, WorkerSpec, micros, mix,
};

const THREADS: u64 = 8;
/// The requests that each thread keeps open. Together, they are several times what the workers can take.
const OPEN_PER_THREAD: usize = 16;
/// The real time without any progress after which a thread's requests count as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(60);
const MODELS: [&str; 2] = ["a", "b"];

/// A worker, and the test's own count of its attempts.
struct Engine {
    spec: WorkerSpec,
    limit: usize,
    attempts: AtomicUsize,
    peak: AtomicUsize,
}

impl Engine {
    fn new(name: &str, models: &[&str], slots: u32) -> Self {
        let mut spec = WorkerSpec::parse(&format!("{name}=http://{name}.test")).unwrap();
        spec.slots = Some(slots);
        for model in models {
            spec.models.push(ModelName::new(model).unwrap());
        }

        Self {
            spec,
            limit: (slots + (slots / 2).max(2)) as usize,
            attempts: AtomicUsize::new(0),
            peak: AtomicUsize::new(0),
        }
    }
}

/// A router on a virtual clock. The clock runs fast, so that backoffs and ejections pass quickly.
struct Gateway {
    router: Arc<Router>,
    engines: [Engine; 4],
    now_us: Arc<AtomicU64>,
}

impl Gateway {
    fn new() -> Self {
        let engines = [
            Engine::new("only-a", &["a"], 2),
            Engine::new("only-b", &["b"], 2),
            Engine::new("small", &["a", "b"], 1),
            Engine::new("large", &["b", "a"], 4),
        ];
        let mut config = Config::new(engines.iter().map(|engine| engine.spec.clone()).collect());
        // A timeout would hide a request that is stuck in the queue.
        config.queue_timeout = Duration::from_secs(365 * 24 * 3_600);

        let now_us = Arc::new(AtomicU64::new(1));
        let time = Arc::clone(&now_us);
        let router = Router::new(
            config,
            1,
            Clock::new(move || covey_router::Instant::from_micros(time.load(SeqCst))),
        )
        .unwrap();
        assert_eq!(router.fleet_snapshot().models().pools().len(), MODELS.len());

        Self {
            router,
            engines,
            now_us,
        }
    }

    /// Advances the clock, passes all health checks and ticks.
    fn tick(&self, elapsed: Duration) {
        self.now_us.fetch_add(micros(elapsed), SeqCst);
        for worker in self.router.fleet_snapshot().workers() {
            self.router.probes().record_check(worker, Check::Passed);
        }
        self.router.tick();
    }

    /// Creates a request whose model, tenant, priority and kind of work follow from `random`.
    fn dispatch(&self, random: u64) -> Dispatch {
        let [model, tenant, priority, work, prompt, ..] = random.to_le_bytes();
        let model = MODELS[usize::from(model) % MODELS.len()];
        let body = format!(r#"{{"model":"{model}","prompt":"{prompt}"}}"#);

        let mut request = self.router.read(Some(Api::Completions), body.as_bytes());
        request.tenant = Tenant::new(1 + u64::from(tenant % 4));
        request.priority = i32::from(priority % 2);
        if work.is_multiple_of(8) {
            request.work = Work::Computation;
        }
        self.router.dispatch(request)
    }

    fn engine_of(&self, lease: &Lease) -> &Engine {
        let is_target = |engine: &&Engine| engine.spec.id == lease.target().id;
        self.engines.iter().find(is_target).unwrap()
    }

    fn assert_idle(&self) {
        let fleet = self.router.fleet_snapshot();
        for worker in fleet.workers() {
            assert_eq!(worker.reservations(), 0, "{}", worker.id());
            assert_eq!(worker.local_load(), Load::default(), "{}", worker.id());
        }
        for pool in fleet.models().pools() {
            assert_eq!(pool.waiting(), 0, "{}", pool.name());
        }
    }

    /// Asserts that the workers' whole capacity can still be used, whatever the router's own counters say.
    fn assert_full_capacity(&self) {
        let mut context = Context::from_waker(Waker::noop());
        let mut start = |number| match self.dispatch(mix(number)).poll_lease(&mut context) {
            Poll::Ready(lease) => Some(lease.unwrap()),
            Poll::Pending => None,
        };

        // Let every worker recover from its last failures.
        self.tick(Duration::from_secs(600));
        for _ in 0..10 {
            let leases: Vec<_> = (0..100).filter_map(&mut start).collect();
            leases.into_iter().for_each(complete);
        }

        let leases: Vec<_> = (0..100).filter_map(&mut start).collect();
        let capacity: usize = self.engines.iter().map(|engine| engine.limit).sum();
        assert_eq!(leases.len(), capacity);
    }
}

/// What happens to an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    CancelledInQueue,
    /// The scheduler has woken the request, but the client leaves without taking the lease.
    CancelledWhenGranted,
    CancelledWhileRunning,
    Retried,
    Completed,
    /// The router refuses the request or its retry. A client never plans this.
    Rejected,
}

impl Fate {
    fn plan(random: u64) -> Self {
        match random % 10 {
            0 => Self::CancelledInQueue,
            1 => Self::CancelledWhenGranted,
            2 => Self::CancelledWhileRunning,
            3 => Self::Retried,
            _ => Self::Completed,
        }
    }
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, SeqCst);
    }
}

enum Stage {
    Unsent,
    Queued(Arc<WakeFlag>),
    Running(Box<Lease>),
}

/// A request that has not ended yet.
struct OpenRequest {
    dispatch: Dispatch,
    plan: Fate,
    stage: Stage,
}

/// One sending thread.
struct Client<'a> {
    gateway: &'a Gateway,
    random_state: u64,
    fates: BTreeMap<Fate, u64>,
    last_progress: Instant,
}

impl<'a> Client<'a> {
    fn new(gateway: &'a Gateway, index: u64) -> Self {
        Self {
            gateway,
            random_state: index << 48,
            fates: BTreeMap::new(),
            last_progress: Instant::now(),
        }
    }

    /// Sends the requests, and returns how many attempts met each fate.
    fn run(mut self, mut unsent: u64) -> BTreeMap<Fate, u64> {
        let mut open = Vec::new();
        while unsent > 0 || !open.is_empty() {
            while unsent > 0 && open.len() < OPEN_PER_THREAD {
                let dispatch = self.gateway.dispatch(self.random());
                open.push(self.plan_attempt(dispatch));
                unsent -= 1;
            }

            open = open
                .into_iter()
                .filter_map(|request| self.advance(request))
                .collect();

            let is_stuck = self.last_progress.elapsed() > STUCK_AFTER;
            assert!(!is_stuck, "{} requests are stuck", open.len());
            // Let the other threads run while this one holds its leases. Unlike a yield, a sleep does not give the rest
            // of the time slice to other processes.
            thread::sleep(Duration::from_micros(1));
        }
        self.fates
    }

    fn random(&mut self) -> u64 {
        self.random_state += 1;
        mix(self.random_state)
    }

    fn plan_attempt(&mut self, dispatch: Dispatch) -> OpenRequest {
        OpenRequest {
            dispatch,
            plan: Fate::plan(self.random()),
            stage: Stage::Unsent,
        }
    }

    fn record(&mut self, fate: Fate) {
        *self.fates.entry(fate).or_default() += 1;
        self.last_progress = Instant::now();
    }

    /// Takes a request one step further. Returns `None` if it has ended.
    fn advance(&mut self, request: OpenRequest) -> Option<OpenRequest> {
        match request.stage {
            Stage::Unsent => self.poll(request),
            Stage::Queued(ref flag) => match (request.plan, flag.0.load(SeqCst)) {
                (Fate::CancelledInQueue, false) | (Fate::CancelledWhenGranted, true) => {
                    self.record(request.plan);
                    None
                }
                (_, true) => self.poll(request),
                (_, false) => Some(request),
            },
            Stage::Running(lease) => self.end_attempt(request.dispatch, *lease, request.plan),
        }
    }

    fn poll(&mut self, mut request: OpenRequest) -> Option<OpenRequest> {
        let flag = Arc::new(WakeFlag::default());
        let waker = Waker::from(Arc::clone(&flag));
        let mut context = Context::from_waker(&waker);

        request.stage = match request.dispatch.poll_lease(&mut context) {
            Poll::Pending => Stage::Queued(flag),
            Poll::Ready(Ok(lease)) => {
                let engine = self.gateway.engine_of(&lease);
                let attempts = engine.attempts.fetch_add(1, SeqCst) + 1;
                engine.peak.fetch_max(attempts, SeqCst);
                Stage::Running(Box::new(lease))
            }
            Poll::Ready(Err(_)) => {
                self.record(Fate::Rejected);
                return None;
            }
        };
        Some(request)
    }

    /// Ends a running attempt. Returns the request if it is retried.
    fn end_attempt(
        &mut self,
        mut dispatch: Dispatch,
        lease: Lease,
        plan: Fate,
    ) -> Option<OpenRequest> {
        // The count falls before the lease ends, so it never includes an attempt whose slot was handed on.
        self.gateway.engine_of(&lease).attempts.fetch_sub(1, SeqCst);

        if plan == Fate::Completed {
            complete(lease);
            self.record(Fate::Completed);
            return None;
        }
        if plan != Fate::Retried {
            self.record(Fate::CancelledWhileRunning);
            return None;
        }

        let failure = match self.random() % 32 {
            0 => Failure::Unreachable,
            1 => Failure::Broken,
            2 => Failure::Status(500),
            3 => Failure::Status(503),
            _ => Failure::Status(429),
        };
        if !dispatch.retry(lease, failure) {
            self.record(Fate::Rejected);
            return None;
        }
        self.record(Fate::Retried);
        Some(self.plan_attempt(dispatch))
    }
}

fn complete(mut lease: Lease) {
    lease.responded(200);
    lease.first_token();
    lease.finish(End::Completed);
}

fn stress(gateway: &Gateway, requests: u64) {
    let mut fates = BTreeMap::<Fate, u64>::new();
    thread::scope(|scope| {
        let spawn =
            |index| scope.spawn(move || Client::new(gateway, index).run(requests / THREADS));
        let clients: Vec<_> = (0..THREADS).map(spawn).collect();

        while !clients.iter().all(|client| client.is_finished()) {
            gateway.tick(TICK);
            thread::sleep(Duration::from_micros(200));
        }

        for client in clients {
            for (fate, count) in client.join().unwrap() {
                *fates.entry(fate).or_default() += count;
            }
        }
    });
    eprintln!("{fates:?}");

    // A lower peak would mean that the test has never pushed against the limit.
    for engine in &gateway.engines {
        assert_eq!(engine.peak.load(SeqCst), engine.limit, "{}", engine.spec.id);
    }
    for fate in (0..10).map(Fate::plan) {
        let count = fates.get(&fate).copied().unwrap_or(0);
        assert!(count > requests / 50, "{fate:?} was hardly tested");
    }

    gateway.assert_idle();
    gateway.assert_full_capacity();
}

#[test]
fn racing_threads_uphold_the_schedulers_invariants() {
    let gateway = Gateway::new();
    gateway.router.enable_invariant_checks();
    stress(&gateway, 16_000);
}

mod slow {
    use super::*;

    #[test]
    fn a_million_racing_requests_exceed_no_limit_and_leak_no_reservation() {
        stress(&Gateway::new(), 1_000_000);
    }
}
