//! A scheduler on its own, with one worker that has one slot.

use std::borrow::Cow;

use arc_swap::ArcSwap;
use covey_crdt::id::WorkerId;
use covey_prompt::Api;

use super::*;
use crate::clock::{AtomicInstant, Clock};
use crate::config::{Config, WorkerSpec};
use crate::mesh::MeshLink;
use crate::scoring::Scorer;
use crate::tenants::Accounts;
use crate::workers::{Fleet, ModelCard};

const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// The concurrency limit of a worker with one slot, which includes the requests that may wait inside the engine.
const LIMIT: usize = 3;

struct Rig {
    schedulers: Schedulers,
    scheduler: SharedScheduler,
    now: Arc<AtomicInstant>,
}

impl Rig {
    fn new() -> Self {
        let mut worker = WorkerSpec::new(WorkerId::new("a", 0).expect("a name"));
        worker.slots = Some(1);
        worker.models.extend(ModelCard::name_of("m"));
        let mut config = Config::new(vec![worker]);
        config.queue_timeout = QUEUE_TIMEOUT;

        let now = Arc::new(AtomicInstant::new(Instant::from_micros(1)));
        let shared_now = Arc::clone(&now);
        let clock = Clock::new(move || shared_now.get());

        let fleet = Arc::new(Fleet::default());
        fleet.configure(&config);
        let snapshot = fleet.snapshot();
        let link = Arc::new(MeshLink::new(&fleet));
        let scorer = Scorer::new(
            config.policy,
            clock.clone(),
            Arc::clone(&fleet),
            Arc::clone(&link),
        );

        let schedulers = Schedulers::new(Environment {
            config: Arc::new(ArcSwap::from_pointee(config)),
            clock,
            seed: 1,
            fleet,
            accounts: Arc::new(Accounts::new(&link.registers)),
            link,
            scorer: Arc::new(scorer),
        });
        let pool = snapshot.models().pools().next().expect("one pool");
        Self {
            scheduler: schedulers.get(pool),
            schedulers,
            now,
        }
    }

    fn submit(&self) -> Arrival {
        let fleet = self.schedulers.environment().fleet.snapshot();
        let model = fleet.models().find(None).expect("the default model");
        let request = Request::read(
            Some(Api::Completions),
            br#"{"prompt": "Hello"}"#,
            |_| Cow::Borrowed(&model.format),
            &|| 0,
        );

        let submission = Submission {
            request: Arc::new(request),
            implied_model: None,
            number: 1,
            only: None,
            tried: Vec::new(),
            tried_prefill: None,
            has_failed_abroad: false,
            context_tokens_min: 0,
            waited: Duration::ZERO,
            waited_for: None,
            place: QueuePlace::default(),
            worker_deadline: Instant::ZERO,
            span: tracing::Span::none(),
        };
        self.scheduler
            .handle(|scheduler, context| scheduler.on_arrival(context, submission))
    }

    /// Starts as many requests as the worker may have.
    fn fill(&self) -> [Reservation; LIMIT] {
        [(); LIMIT].map(|()| {
            let Arrival::Decided(Verdict::Granted(grant)) = self.submit() else {
                panic!("the request should start");
            };
            grant.reservation.expect("the request runs the model")
        })
    }

    /// Submits a request that has to wait.
    fn enqueue(&self) -> QueueHandle {
        let Arrival::Queued(id) = self.submit() else {
            panic!("the request should be queued");
        };
        QueueHandle::new(&self.scheduler, id)
    }

    fn advance(&self, duration: Duration) {
        self.now.set(self.now.get() + duration);
        self.schedulers.tick();
    }
}

fn verdict(handle: &mut QueueHandle) -> Option<Verdict> {
    match handle.poll(Waker::noop()) {
        QueueStatus::Waiting { .. } => None,
        QueueStatus::Decided(verdict, _) => Some(verdict),
    }
}

#[test]
fn a_freed_slot_goes_to_the_oldest_request_without_a_tick() {
    let rig = Rig::new();
    let [running, _second, _third] = rig.fill();
    let mut older = rig.enqueue();
    rig.advance(Duration::from_millis(20));
    let mut newer = rig.enqueue();

    rig.schedulers.complete(&rig.scheduler, running);

    let granted = verdict(&mut older);
    assert!(matches!(granted, Some(Verdict::Granted(_))));
    assert!(verdict(&mut newer).is_none());
}

#[test]
fn only_the_queue_timeout_ends_the_wait_for_a_live_worker() {
    let rig = Rig::new();
    let _running = rig.fill();
    let mut queued = rig.enqueue();

    rig.advance(QUEUE_TIMEOUT - Duration::from_millis(1));
    assert!(verdict(&mut queued).is_none());

    rig.advance(Duration::from_millis(1));
    assert!(matches!(
        verdict(&mut queued),
        Some(Verdict::Rejected(Rejection::QueueTimeout))
    ));
}

#[test]
fn no_request_waits_for_a_closed_scheduler() {
    let rig = Rig::new();
    let _running = rig.fill();
    let mut queued = rig.enqueue();

    rig.schedulers.close();

    assert!(matches!(verdict(&mut queued), Some(Verdict::Rejected(_))));
    assert!(matches!(
        rig.submit(),
        Arrival::Decided(Verdict::Rejected(_))
    ));
}
