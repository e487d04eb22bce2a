//! Retries, the circuit breaker and the limits of the queue, in virtual time. No guess may harm a request (I20).

use std::task::Poll;

use super::pools::{advance, lease_at, now, poll, report, request};
use super::*;
use crate::engine::{Report, Requests};
use crate::workers::Scope;

const NAMES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
/// The concurrency limit of a worker with two slots.
const LIMIT: usize = 4;

const fn status(code: u16) -> End {
    End::Failed(Failure::Status(code))
}

/// A router whose workers have two slots each, and whose responses the test decides.
struct Fleet {
    router: Arc<Router>,
    now_us: Arc<AtomicU64>,
}

impl Fleet {
    fn new(workers: usize) -> Self {
        Self::with_config(config(&NAMES[..workers]))
    }

    fn with_config(mut config: Config) -> Self {
        config.policy = Policy::RoundRobin;
        for spec in &mut config.workers {
            spec.slots = Some(2);
        }

        let (router, now_us) = on_a_clock(config);
        Self { router, now_us }
    }

    fn wait_ms(&self, ms: u64) {
        advance(&self.router, &self.now_us, ms);
    }

    fn submit(&self, tenant: Tenant) -> Dispatch {
        let mut request = request(&self.router, "m", 10);
        request.tenant = tenant;
        self.router.dispatch(request)
    }

    /// Runs one request with its retries. `respond` gets the worker's name. Returns what the client receives.
    fn send(&self, tenant: Tenant, respond: impl Fn(&str) -> End) -> End {
        self.wait_ms(250);

        let mut dispatch = self.submit(tenant);
        loop {
            match poll(&mut dispatch) {
                Poll::Pending => self.wait_ms(20),
                Poll::Ready(lease) => {
                    let lease = lease.expect("the request should not be rejected");
                    let end = respond(lease.worker().id().name());
                    if !end_attempt(&mut dispatch, lease, end) {
                        return end;
                    }
                }
            }
        }
    }

    /// Returns the names of the workers that are ejected for a tenant.
    fn ejected(&self, tenant: Tenant) -> String {
        let now = self.router.clock().now();
        let fleet = self.router.fleet_snapshot();
        let ejected = fleet
            .workers()
            .filter(|worker| !worker.breaker.admits(Scope::of(tenant), now, 0));
        ejected.map(|worker| worker.id().name()).collect()
    }

    fn symptom(&self, name: &str) -> Option<End> {
        worker(&self.router, name).lasting_failure(self.router.clock().now())
    }

    fn fill(&self, name: &str) -> Vec<Lease> {
        (0..LIMIT)
            .map(|_| lease_at(&self.router, "m", name))
            .collect()
    }

    /// Ends every attempt of the queued requests with `end` for some time. Returns the number of attempts.
    fn drain(&self, queued: &mut Vec<Dispatch>, seconds: u64, end: End) -> usize {
        let mut attempts = 0;
        for _ in 0..10 * seconds {
            queued.retain_mut(|dispatch| match poll(dispatch) {
                Poll::Pending => true,
                Poll::Ready(Err(_)) => false,
                Poll::Ready(Ok(lease)) => {
                    attempts += 1;
                    end_attempt(dispatch, lease, end)
                }
            });
            self.wait_ms(100);
        }
        attempts
    }

    fn warm_up(&self) {
        for _ in 0..500 {
            self.send(Tenant::ANONYMOUS, |_| End::Completed);
        }
    }

    fn stall(&self, name: &str) {
        while !worker(&self.router, name).health().is_stalled() {
            self.wait_ms(1_000);
            report(&self.router, name, &gauges(2, 0, 1));
        }
    }

    fn enqueue(&self, tenant: Tenant, count: usize) -> Vec<Dispatch> {
        let mut queued: Vec<_> = (0..count).map(|_| self.submit(tenant)).collect();
        assert!(
            queued
                .iter_mut()
                .all(|dispatch| poll(dispatch).is_pending())
        );
        queued
    }
}

/// Ends an attempt as a driver would, and returns whether the request is retried.
fn end_attempt(dispatch: &mut Dispatch, mut lease: Lease, end: End) -> bool {
    if let End::Failed(failure) = end {
        return dispatch.retry(lease, failure);
    }

    let text = if end == End::Empty { "" } else { "hi" };
    let event = format!(r#"data: {{"choices":[{{"text":"{text}","finish_reason":"stop"}}]}}"#);
    lease.responded(200);
    lease.read(event.as_bytes(), true);
    assert_eq!(lease.conclude(End::Completed), end);
    false
}

/// Returns a responder for which the `broken` workers end every attempt with `end`.
fn failing(broken: &str, end: End) -> impl Fn(&str) -> End {
    move |name| {
        if broken.contains(name) {
            end
        } else {
            End::Completed
        }
    }
}

#[test]
fn a_worker_that_fails_every_request_is_ejected_and_named_within_a_minute_and_recovers() {
    let ends = [
        status(500),
        status(503),
        status(400),
        End::Failed(Failure::Broken),
        End::Empty,
    ];
    for (workers, end) in [2, 4]
        .into_iter()
        .flat_map(|workers| ends.map(|end| (workers, end)))
    {
        let fleet = Fleet::new(workers);
        let mut failed = 0;
        while fleet.symptom("a").is_none() || fleet.ejected(Tenant::ANONYMOUS).is_empty() {
            let received = fleet.send(Tenant::ANONYMOUS, failing("a", end));
            failed += usize::from(received.failure().is_some());
            assert!(
                fleet.router.clock().since(Instant::ZERO) < Duration::from_secs(60),
                "{end:?}"
            );
        }
        assert_eq!(fleet.symptom("a"), Some(end));
        assert_eq!(fleet.ejected(Tenant::ANONYMOUS), "a");
        assert_eq!(failed, if end == status(400) { 2 } else { 0 });

        for _ in 0..200 {
            fleet.send(Tenant::ANONYMOUS, |_| End::Completed);
        }
        assert_eq!(fleet.ejected(Tenant::ANONYMOUS), "");
        assert_eq!(fleet.symptom("a"), None);
    }
}

#[test]
fn a_worker_that_fails_every_other_request_is_ejected() {
    let fleet = Fleet::new(4);
    let is_ejected = (0..240).any(|number| {
        let broken = if mix(number).is_multiple_of(2) {
            "a"
        } else {
            ""
        };
        fleet.send(Tenant::ANONYMOUS, failing(broken, status(500)));
        fleet.ejected(Tenant::ANONYMOUS) == "a"
    });
    assert!(is_ejected);
}

#[test]
fn responses_that_any_worker_would_give_eject_nobody() {
    for (workers, retry_started) in [(2, true), (8, true), (8, false)] {
        for end in [End::Empty, status(500), status(400)] {
            for percent in [5, 20, 60, 100] {
                let fleet = Fleet::with_config(Config {
                    retry_started,
                    ..config(&NAMES[..workers])
                });

                // The bad requests start suddenly, when the pool looks flawless.
                for number in 0..1_500 {
                    let is_bad = number >= 500 && mix(number) % 100 < percent;
                    fleet.send(
                        Tenant::ANONYMOUS,
                        |_| if is_bad { end } else { End::Completed },
                    );
                    assert_eq!(
                        fleet.ejected(Tenant::ANONYMOUS),
                        "",
                        "{percent} % {end:?} at {workers} workers"
                    );
                    assert_eq!(fleet.symptom("a"), None);
                }
            }
        }
    }
}

#[test]
fn bad_requests_that_all_start_at_one_worker_do_not_eject_it() {
    let fleet = Fleet::new(8);
    fleet.warm_up();

    for is_client_retry in [false, true, true].repeat(10) {
        let mut request = request(&fleet.router, "m", 10);
        request.is_client_retry = is_client_retry;
        let mut dispatch = fleet.router.dispatch(request);
        now(&mut dispatch).expect("a worker").withdraw();

        let first = dispatch.redirected(&id("a")).expect("`a` should be listed");
        assert_eq!(fleet.router.eligibility(first.worker()), Ok(()));
        assert_eq!(
            dispatch.retry(first, Failure::Status(500)),
            !is_client_retry
        );
        if !is_client_retry {
            let second = now(&mut dispatch).expect("another worker");
            assert!(!dispatch.retry(second, Failure::Status(500)));
        }

        assert_eq!(dispatch.has_broken_two_workers(), !is_client_retry);
        assert!(!dispatch.forbids_client_retry());
        assert_eq!(fleet.ejected(Tenant::ANONYMOUS), "");
    }
}

#[test]
fn one_tenant_ejects_a_worker_only_for_itself() {
    let bystander = Tenant::new(9);
    for (tenants, for_bystander) in [(1, ""), (5, "a")] {
        let fleet = Fleet::new(4);
        let is_ejected = (0..200).any(|number| {
            fleet.send(Tenant::new(1 + number % tenants), failing("a", status(500)));
            fleet.ejected(Tenant::new(1)) == "a"
        });

        assert!(is_ejected);
        assert_eq!(fleet.ejected(bystander), for_bystander);
    }
}

#[test]
fn at_most_half_of_a_pool_is_ejected() {
    let fleet = Fleet::new(4);
    let mut most = 0;
    for broken in ["", "a", "ab", "abc"] {
        for _ in 0..400 {
            fleet.send(Tenant::ANONYMOUS, failing(broken, End::Empty));
            most = most.max(fleet.ejected(Tenant::ANONYMOUS).len());
        }
    }
    assert_eq!(most, 2);
}

#[test]
fn a_failing_majority_is_named_within_a_minute_although_it_is_not_ejected() {
    for (workers, broken) in [(3, "ab"), (5, "abc"), (8, "abcdef")] {
        // With round robin, the retry of one broken worker would always reach the next.
        let (router, now_us) = on_a_clock(Config {
            policy: Policy::LeastLoad,
            ..config(&NAMES[..workers])
        });
        let fleet = Fleet { router, now_us };
        let named = || -> String {
            let names = NAMES[..workers].iter().copied();
            names.filter(|name| fleet.symptom(name).is_some()).collect()
        };

        while named() != broken {
            fleet.send(Tenant::ANONYMOUS, failing(broken, status(500)));
            let elapsed = fleet.router.clock().since(Instant::ZERO);
            assert!(elapsed < Duration::from_secs(60), "{broken}: {}", named());
        }
        assert!(2 * fleet.ejected(Tenant::ANONYMOUS).len() <= workers);

        for _ in 0..400 {
            fleet.send(Tenant::ANONYMOUS, |_| End::Completed);
        }
        assert_eq!(named(), "");
    }
}

#[test]
fn with_ejection_turned_off_a_failing_worker_is_only_named() {
    let fleet = Fleet::with_config(Config {
        eject_outliers: false,
        ..config(&NAMES[..4])
    });
    for _ in 0..200 {
        fleet.send(Tenant::ANONYMOUS, failing("a", status(500)));
        assert_eq!(fleet.ejected(Tenant::ANONYMOUS), "");
    }
    assert_eq!(fleet.symptom("a"), Some(status(500)));
}

#[test]
fn a_worker_that_fails_at_once_does_not_drain_the_queue() {
    for end in [status(500), status(400), status(429), End::Empty] {
        let fleet = Fleet::new(2);
        let _healthy_slots = fleet.fill("b");
        let broken_slots = fleet.fill("a");
        let mut queued = fleet.enqueue(Tenant::ANONYMOUS, 200);
        drop(broken_slots);

        let attempts = fleet.drain(&mut queued, 10, end);
        assert!(attempts <= 16, "{end:?}: {attempts} attempts in 10 s");
    }
}

#[test]
fn a_worker_that_rejects_the_queued_requests_of_a_saturated_pool_is_ejected() {
    let fleet = Fleet::new(2);
    fleet.warm_up();
    lease_at(&fleet.router, "m", "b").finish(status(400));
    let _healthy_slots = fleet.fill("b");
    let broken_slots = fleet.fill("a");
    let mut queued = fleet.enqueue(Tenant::ANONYMOUS, 200);

    drop(broken_slots);
    assert!(fleet.drain(&mut queued, 20, status(400)) <= 20);
    assert_eq!(fleet.symptom("a"), Some(status(400)));

    // The ejected worker is now the best that is left, but it still gets only trials.
    fleet.stall("b");
    assert!(fleet.drain(&mut queued, 10, status(400)) <= 16);
}

#[test]
fn a_worker_that_rejects_everything_does_not_swallow_a_burst() {
    let fleet = Fleet::new(2);
    let _healthy_slots = fleet.fill("b");

    let mut waiting = Vec::new();
    for _ in 0..200 {
        let mut dispatch = fleet.submit(Tenant::ANONYMOUS);
        match poll(&mut dispatch) {
            Poll::Ready(lease) => lease.expect("a worker").finish(status(400)),
            Poll::Pending => waiting.push(dispatch),
        }
    }
    assert!(waiting.len() >= 180, "{}", waiting.len());
}

#[test]
fn one_busy_worker_does_not_slow_down_a_batch_of_invalid_requests() {
    for end in [status(400), End::Empty] {
        let fleet = Fleet::new(4);
        let _busy = fleet.fill("a");
        let others = ["b", "c", "d"].map(|name| fleet.fill(name));
        let mut queued = fleet.enqueue(Tenant::ANONYMOUS, 150);

        drop(others);
        fleet.drain(&mut queued, 3, end);
        assert!(queued.is_empty(), "{end:?}: {} are left", queued.len());
    }
}

#[test]
fn requests_that_fail_everywhere_do_not_keep_stalling_the_valid_ones_between_them() {
    let fleet = Fleet::new(2);
    let running = [fleet.fill("a"), fleet.fill("b")];
    let queued = fleet.enqueue(Tenant::ANONYMOUS, 600);
    let mut queued: Vec<_> = queued.into_iter().enumerate().collect();
    drop(running);

    // Nineteen of twenty requests get 500 from any worker.
    let started_at = fleet.router.clock().now();
    while !queued.is_empty() {
        queued.retain_mut(|(number, dispatch)| {
            let Poll::Ready(result) = poll(dispatch) else {
                return true;
            };
            let is_valid = number.is_multiple_of(20);
            let end = if is_valid {
                End::Completed
            } else {
                status(500)
            };
            result.is_ok_and(|lease| end_attempt(dispatch, lease, end))
        });
        fleet.wait_ms(20);
    }

    let elapsed = fleet.router.clock().now() - started_at;
    assert!(elapsed < Duration::from_secs(15), "{elapsed:?}");
}

#[test]
fn the_queue_waits_out_a_short_outage_despite_earlier_client_errors() {
    let fleet = Fleet::new(1);
    for _ in 0..20 {
        for end in [status(400), status(400), status(400), End::Completed] {
            fleet.send(Tenant::ANONYMOUS, |_| end);
        }
    }

    let running = fleet.fill("a");
    let mut queued = fleet.enqueue(Tenant::ANONYMOUS, 100);
    drop(running);
    fleet.drain(&mut queued, 5, status(500));

    assert!(queued.len() >= 80, "only {} are left", queued.len());
}

#[test]
fn the_empty_samples_of_one_prompt_do_not_eject_their_worker() {
    let fleet = Fleet::new(4);
    fleet.warm_up();
    for _ in 0..16 {
        lease_at(&fleet.router, "m", "a").finish(End::Empty);
    }
    assert_eq!(fleet.ejected(Tenant::ANONYMOUS), "");
}

#[test]
fn an_error_response_is_not_retried_at_a_stalled_worker() {
    let fleet = Fleet::new(2);
    fleet.stall("b");
    assert_eq!(
        fleet.send(Tenant::ANONYMOUS, failing("a", status(503))),
        status(503)
    );
}

#[test]
fn requests_from_before_a_worker_broke_do_not_end_its_backoff() {
    let fleet = Fleet::new(2);
    let _healthy_slots = fleet.fill("b");
    let mut earlier = fleet.fill("a");
    let mut queued = fleet.enqueue(Tenant::ANONYMOUS, 4);
    fleet.wait_ms(20);

    earlier.pop();
    for dispatch in &mut queued[..3] {
        now(dispatch).expect("the free slot").finish(status(500));
    }
    for lease in earlier {
        lease.finish(End::Completed);
    }
    assert!(poll(&mut queued[3]).is_pending());
}

#[test]
fn invalid_requests_do_not_queue_behind_their_own_cross_checks() {
    let fleet = Fleet::new(2);
    let _other_slots = fleet.fill("b");

    let mut checked = Vec::new();
    for _ in 0..30 {
        let mut dispatch = fleet.submit(Tenant::ANONYMOUS);
        let lease = now(&mut dispatch).expect("`a` is free");
        if dispatch.retry(lease, Failure::Status(400)) {
            assert!(poll(&mut dispatch).is_pending());
            checked.push(dispatch);
        }
        fleet.wait_ms(100);
    }
    assert_eq!(checked.len(), 3, "one per second");
}

#[test]
fn a_cross_check_takes_the_next_free_slot_or_gives_up_after_a_second() {
    for frees_slot in [true, false] {
        let fleet = Fleet::new(2);
        let mut other_slots = fleet.fill("b");
        for _ in 0..2 {
            fleet.send(Tenant::ANONYMOUS, |_| status(400));
        }

        let mut checked = fleet.submit(Tenant::ANONYMOUS);
        let lease = now(&mut checked).expect("`a` is free");
        let _own_slots = fleet.fill("a");
        let _earlier = fleet.enqueue(Tenant::ANONYMOUS, 5);
        assert!(checked.retry(lease, Failure::Status(400)) && checked.is_cross_checking());
        assert!(poll(&mut checked).is_pending());

        if frees_slot {
            other_slots.pop();
        } else {
            fleet.wait_ms(1_000);
        }
        assert_eq!(now(&mut checked).is_ok(), frees_slot);
    }
}

#[test]
fn requests_outlast_a_pause_of_all_engines() {
    for is_asleep in [false, true] {
        let fleet = Fleet::new(2);
        let running = [fleet.fill("a"), fleet.fill("b")];
        let scrape = |progress, is_asleep| {
            let metrics = Report {
                progress: Some(progress),
                is_asleep,
                ..Report::default()
            };
            report(&fleet.router, "a", &metrics);
            report(&fleet.router, "b", &metrics);
            fleet.wait_ms(1_000);
        };

        let mut queued = Vec::new();
        for _ in 0..60 {
            queued.extend(fleet.enqueue(Tenant::ANONYMOUS, 1));
            scrape(1, is_asleep);
            assert!(
                queued
                    .iter_mut()
                    .all(|dispatch| poll(dispatch).is_pending())
            );
        }
        assert!(
            fleet
                .router
                .eligibility(&worker(&fleet.router, "a"))
                .is_err()
        );

        scrape(2, false);
        drop(running);
        for dispatch in &mut queued {
            fleet.wait_ms(20);
            now(dispatch).expect("a worker").finish(End::Completed);
        }
    }
}

#[test]
fn a_tenant_whose_last_worker_is_ejected_still_takes_its_turn() {
    let [unlucky, other] = [1, 2].map(Tenant::new);
    let fleet = Fleet::new(2);
    while fleet.ejected(unlucky).is_empty() {
        fleet.send(unlucky, failing("a", status(500)));
    }
    fleet
        .router
        .probes()
        .record_unreachable(&worker(&fleet.router, "b"));

    let mut running = fleet.fill("a");
    let _ahead = fleet.enqueue(other, 1);
    let mut waiting = fleet.enqueue(unlucky, 1);
    // The backoff ends long before the ejection.
    fleet.wait_ms(2_000);

    running.truncate(LIMIT - 2);
    assert!(now(&mut waiting[0]).is_ok());
    assert_eq!(fleet.ejected(unlucky), "a");
}

#[test]
fn cancellations_do_not_shorten_the_wait_of_patient_clients() {
    let fleet = Fleet::new(1);
    let _running = fleet.fill("a");

    let mut patient = Vec::new();
    for _ in 0..539 {
        let _cancelled = fleet.enqueue(Tenant::ANONYMOUS, 2);
        patient.extend(fleet.enqueue(Tenant::ANONYMOUS, 1));
        fleet.wait_ms(1_000);
    }
    assert!(
        patient
            .iter_mut()
            .all(|dispatch| poll(dispatch).is_pending())
    );

    fleet.wait_ms(1_000);
    assert_eq!(now(&mut patient[0]).err(), Some(Rejection::QueueTimeout));
}

fn gauges(running: u32, waiting: u32, progress: u64) -> Report {
    Report {
        requests: Some(Requests {
            running,
            waiting,
            deferred: Default::default(),
        }),
        progress: Some(progress),
        ..Report::default()
    }
}

#[test]
fn clients_that_bypass_the_gateway_cannot_crowd_out_its_requests() {
    let mut config = config(&["a"]);
    config.workers[0].slots = Some(16);
    let mut rig = Rig::new(config);
    let router = Arc::clone(&rig.router);
    let limit = || worker(&router, "a").concurrency_limit();

    let limits = [1, 2, 3].map(|progress| {
        rig.wait_ms(3_000);
        report(&router, "a", &gauges(16, 48, progress));
        limit()
    });
    assert_eq!(limits, [24, 24, 192]);

    let start = |_| now(&mut router.dispatch(request(&router, "m", 10)));
    let _running: Vec<_> = (0..64).map(start).collect();

    // The engine may run each input of an embedding request separately.
    let mut embeddings = router.read(None, br#"{"input": ["a", "b"]}"#);
    embeddings.work = covey_prompt::Work::Computation;
    let _lease = now(&mut router.dispatch(embeddings));
    assert_eq!(limit(), 24);
}

#[test]
fn a_short_queue_timeout_keeps_slow_start() {
    let (router, _) = on_a_clock(Config {
        queue_timeout: Duration::from_secs(2),
        ..config(&["a"])
    });
    report(&router, "a", &gauges(0, 0, 1));
    assert_eq!(worker(&router, "a").concurrency_limit(), 12);
}

/// Starts a request on a fleet of two. Returns it with the names of its worker and of the other one.
fn start_on_pair(fleet: &Fleet) -> (Dispatch, Lease, [&'static str; 2]) {
    let mut dispatch = fleet.submit(Tenant::ANONYMOUS);
    let lease = now(&mut dispatch).expect("a worker");
    let names = if lease.worker().id().name() == "a" {
        ["a", "b"]
    } else {
        ["b", "a"]
    };
    (dispatch, lease, names)
}

fn hedge(dispatch: &mut Dispatch, lease: &Lease) -> Option<Dispatch> {
    dispatch.hedge(lease.worker(), crate::Instant::ZERO)
}

/// Starts a request, and stalls its worker.
fn start_stalled(fleet: &Fleet) -> (Dispatch, Lease) {
    let mut dispatch = fleet.submit(Tenant::ANONYMOUS);
    let lease = now(&mut dispatch).expect("a worker");
    assert!(hedge(&mut dispatch, &lease).is_none());
    fleet.stall(lease.worker().id().name());
    (dispatch, lease)
}

#[test]
fn no_request_is_hedged_if_the_workers_of_a_paused_pool_stall_one_after_the_other() {
    let fleet = Fleet::new(2);
    let (mut dispatch, lease, [own, other]) = start_on_pair(&fleet);
    for _ in 0..2 {
        fleet.wait_ms(1_000);
        report(&fleet.router, other, &gauges(2, 0, 1));
    }
    fleet.stall(own);

    assert!(!worker(&fleet.router, other).health().is_stalled());
    assert!(hedge(&mut dispatch, &lease).is_none());

    report(&fleet.router, other, &gauges(0, 0, 2));
    assert!(hedge(&mut dispatch, &lease).is_some());
}

/// Hazard: a client cancels during a prefill, and the idle worker then has no chance to show progress.
#[test]
fn a_worker_that_was_left_before_it_stalled_takes_a_hedge() {
    let fleet = Fleet::new(2);
    let (mut dispatch, lease, [own, other]) = start_on_pair(&fleet);
    for running in [2, 2, 0] {
        fleet.wait_ms(1_000);
        report(&fleet.router, other, &gauges(running, 0, 1));
    }
    fleet.stall(own);

    assert!(hedge(&mut dispatch, &lease).is_some());
}

#[test]
fn a_request_is_hedged_once_and_runs_on_at_most_two_engines() {
    let fleet = Fleet::new(4);
    let (mut dispatch, first) = start_stalled(&fleet);

    let mut second = hedge(&mut dispatch, &first).expect("a hedge");
    let lease = now(&mut second).expect("the reserved worker");
    assert_eq!(lease.decision().attempt, 2);
    assert_eq!(first.worker().reservations(), 1);

    fleet.stall(lease.worker().id().name());
    assert!(hedge(&mut dispatch, &first).is_none());
    assert!(hedge(&mut second, &lease).is_none());
    assert!(!second.retry(lease, Failure::Broken));
    assert!(!dispatch.retry(first, Failure::Broken));
}

#[test]
fn a_refused_hedge_does_not_use_up_the_retry_after_a_crash() {
    let fleet = Fleet::new(3);
    let (mut dispatch, first) = start_stalled(&fleet);

    let second = hedge(&mut dispatch, &first).expect("a hedge");
    second.branch().hedge_refused();
    assert!(hedge(&mut dispatch, &first).is_none());
    assert!(dispatch.retry(first, Failure::Broken));
}

#[test]
fn a_hedge_takes_only_a_free_slot_and_never_queues() {
    let fleet = Fleet::new(2);
    let (mut dispatch, lease, [own, other]) = start_on_pair(&fleet);
    let mut running = fleet.fill(other);
    fleet.stall(own);

    assert!(hedge(&mut dispatch, &lease).is_none());
    assert!(!dispatch.is_queued());
    running.pop();
    assert!(hedge(&mut dispatch, &lease).is_some());
}

#[test]
fn a_request_with_side_effects_is_never_hedged() {
    let fleet = Fleet::new(2);
    let mut request = request(&fleet.router, "m", 10);
    request.is_repeatable = false;
    let mut dispatch = fleet.router.dispatch(request);
    let lease = now(&mut dispatch).expect("a worker");
    fleet.stall(lease.worker().id().name());

    assert!(hedge(&mut dispatch, &lease).is_none());
}

#[test]
fn a_long_prompt_is_hedged_at_once_but_keeps_its_keep_alives() {
    let fleet = Fleet::new(2);
    let mut dispatch = fleet.router.dispatch(request(&fleet.router, "m", 400_000));
    let lease = now(&mut dispatch).expect("a worker");
    fleet.stall(lease.worker().id().name());

    assert!(!dispatch.lacks_progress(lease.worker(), crate::Instant::ZERO));
    assert!(hedge(&mut dispatch, &lease).is_some());
}
