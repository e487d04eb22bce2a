//! Several models in one router: names, context lengths, ejections, queues and cold starts.

use std::collections::BTreeSet;
use std::task::{Context, Poll, Waker};

use covey_crdt::id::Incarnation;
use serde_json::json;

use super::*;
use crate::engine::{Report, Requests};
use crate::workers::Description;

/// Returns the settings for pairs of a worker and its model.
fn serving(workers: &[(&str, &str)]) -> Config {
    let of = |(name, served): &(&str, &str)| WorkerSpec {
        models: vec![model(served)],
        ..spec(name)
    };
    Config::new(workers.iter().map(of).collect())
}

/// Returns a streaming request with a prompt of about `tokens` tokens.
pub(super) fn request(router: &Router, model: &str, tokens: usize) -> Request {
    let body = json!({"model": model, "prompt": "word".repeat(tokens), "stream": true});
    router.read(Some(Api::Completions), body.to_string().as_bytes())
}

pub(super) fn poll(dispatch: &mut Dispatch) -> Poll<Result<Lease, Rejection>> {
    dispatch.poll_lease(&mut Context::from_waker(Waker::noop()))
}

pub(super) fn now(dispatch: &mut Dispatch) -> Result<Lease, Rejection> {
    let Poll::Ready(result) = poll(dispatch) else {
        panic!("the request waits")
    };
    result
}

fn lease(router: &Arc<Router>, model: &str, tokens: usize) -> Result<Lease, Rejection> {
    router.route(&Arc::new(request(router, model, tokens)))
}

/// Returns the names of the workers that get some of many concurrent requests.
fn reached(router: &Arc<Router>, model: &str, tokens: usize) -> String {
    let leases: Vec<_> = (0..40)
        .map(|_| lease(router, model, tokens).expect("a worker"))
        .collect();
    let names: BTreeSet<_> = leases
        .iter()
        .map(|lease| lease.worker().id().name())
        .collect();
    names.into_iter().collect()
}

pub(super) fn lease_at(router: &Arc<Router>, model: &str, name: &str) -> Lease {
    let mut dispatch = router.dispatch(request(router, model, 10));
    dispatch
        .redirected(worker(router, name).id())
        .expect("the worker is listed")
}

pub(super) fn report(router: &Router, name: &str, report: &Report) {
    router
        .probes()
        .record_report(&worker(router, name), report, &Incarnation::unknown());
}

pub(super) fn advance(router: &Router, now_us: &AtomicU64, ms: u64) {
    now_us.fetch_add(ms * 1_000, Ordering::Relaxed);
    router.tick();
}

#[test]
fn names_and_adapters_lead_to_their_workers() {
    let specs = ["a", "b", "c"].map(|name| WorkerSpec::new(id(name)));
    let (router, _) = on_a_clock(Config::new(specs.into()));
    assert_eq!(
        lease(&router, "m", 10).err().map(|why| why.status()),
        Some(503),
        "no worker has described itself"
    );
    let base = ModelCard::base(&model("m"));
    let second_name = ModelCard {
        name: model("alias"),
        ..base.clone()
    };
    let cards = [
        (
            "a",
            vec![base.clone(), ModelCard::adapter(&model("sql"), &model("m"))],
        ),
        ("b", vec![base, second_name]),
        ("c", vec![ModelCard::base(&model("n"))]),
    ];
    for (name, models) in cards {
        router.probes().record_description(
            &worker(&router, name),
            Description {
                models,
                ..Description::default()
            },
        );
    }
    assert!(router.tick());
    for (name, workers) in [
        ("m", "ab"),
        ("sql", "a"),
        ("m:sql", "a"),
        ("alias", "b"),
        ("n", "c"),
        ("", "ab"),
    ] {
        assert_eq!(reached(&router, name, 10), workers, "{name:?}");
    }
    assert_eq!(router.fleet_snapshot().models().pools().len(), 2);
}

#[test]
fn an_unknown_model_is_rejected_after_the_workers_were_asked_again() {
    let (router, now_us) = on_a_clock(serving(&[("a", "m"), ("b", "n")]));
    let mut dispatch = router.dispatch(request(&router, "typo", 10));
    assert!(poll(&mut dispatch).is_pending());
    router.fleet_snapshot().workers().for_each(|worker| {
        router
            .probes()
            .record_probe_end(worker, router.clock().now())
    });
    advance(&router, &now_us, 20);
    let unknown = Rejection::UnknownModel {
        name: "typo".to_owned(),
        known: vec!["m".to_owned(), "n".to_owned()],
    };
    assert_eq!(unknown.status(), 404);
    assert_eq!(now(&mut dispatch).err(), Some(unknown.clone()));

    let mut unanswered = router.dispatch(request(&router, "typo", 10));
    assert!(poll(&mut unanswered).is_pending());
    advance(&router, &now_us, 2_000);
    assert_eq!(
        now(&mut unanswered).err(),
        Some(unknown),
        "the wait for descriptions is bounded"
    );
}

#[test]
fn a_model_is_not_unknown_while_a_worker_may_be_loading_it() {
    let mut config = serving(&[("a", "m")]);
    config.workers.push(WorkerSpec::new(id("b")));
    let (router, now_us) = on_a_clock(config);
    let status = || lease(&router, "n", 10).err().map(|why| why.status());
    assert_eq!(status(), Some(503));
    advance(&router, &now_us, 15 * 60_000);
    assert_eq!(status(), Some(404), "the worker is dead");
}

#[test]
fn a_busy_worker_is_not_replaced_if_only_it_has_the_stored_response() {
    let (router, now_us) = on_a_clock(serving(&[("a", "m"), ("b", "m")]));
    for (stored_response, is_retried) in [(None, true), (Some("resp_1".to_owned()), false)] {
        let mut request = request(&router, "m", 10);
        request.stored_response = stored_response;
        let mut dispatch = router.dispatch(request);
        advance(&router, &now_us, 1_000);
        let lease = now(&mut dispatch).expect("a worker");
        assert_eq!(dispatch.retry(lease, Failure::Status(429)), is_retried);
    }
}

#[test]
fn a_worker_that_rejects_requests_at_once_is_not_stalled() {
    let (router, now_us) = on_a_clock(serving(&[("a", "m")]));
    let idle = Report {
        progress: Some(1),
        ..Report::default()
    };

    for _ in 0..10 {
        advance(&router, &now_us, 3_000);
        let mut invalid = lease(&router, "m", 10).expect("a worker");
        report(&router, "a", &idle);
        assert!(!worker(&router, "a").health().is_stalled());
        invalid.responded(400);
    }
}

#[test]
fn a_decode_worker_is_not_stalled_while_its_request_is_at_the_prefill_worker() {
    for (role, is_stalled) in [(crate::Role::Both, true), (crate::Role::Decode, false)] {
        let mut config = serving(&[("a", "m")]);
        config.workers[0].role = role;
        let (router, now_us) = on_a_clock(config);
        let _lease = lease(&router, "m", 10).expect("a worker");
        let idle = Report {
            progress: Some(1),
            ..Report::default()
        };
        for _ in 0..10 {
            advance(&router, &now_us, 3_000);
            report(&router, "a", &idle);
        }
        assert_eq!(worker(&router, "a").health().is_stalled(), is_stalled);
    }
}

/// Returns a router whose workers `a` and `b` have short contexts, and `c` a long one.
fn with_contexts() -> Arc<Router> {
    let mut config = config(&["a", "b", "c"]);
    for (worker, tokens) in config.workers.iter_mut().zip([1_000, 1_000, 8_000]) {
        worker.context_tokens = Some(tokens);
    }
    config.tokens.block_tokens = Some(16);
    on_a_clock(config).0
}

#[test]
fn requests_go_to_workers_whose_context_is_long_enough() {
    let router = with_contexts();
    assert_eq!(reached(&router, "m", 100), "abc");
    assert_eq!(reached(&router, "m", 2_000), "c");
    assert_eq!(
        reached(&router, "m", 20_000),
        "c",
        "an estimate rejects no request"
    );
    let body = json!({"prompt": vec![7; 8_001]}).to_string();
    let exact = router.route(&Arc::new(
        router.read(Some(Api::Completions), body.as_bytes()),
    ));
    assert_eq!(
        exact.err(),
        Some(Rejection::TooLong {
            prompt_tokens: 8_001,
            context_tokens: 8_000
        })
    );
}

#[test]
fn a_request_that_a_short_context_rejects_goes_to_a_longer_one() {
    let router = with_contexts();
    let _busy: Vec<_> = (0..5).map(|_| lease(&router, "m", 2_000)).collect();
    let mut dispatch = router.dispatch(request(&router, "m", 100));
    let first = now(&mut dispatch).expect("a worker");
    assert_ne!(first.worker().id(), &id("c"));
    assert!(dispatch.retry(first, Failure::Status(400)));
    let second = now(&mut dispatch).expect("a worker");
    assert_eq!(
        (second.worker().id(), second.decision().attempt),
        (&id("c"), 2)
    );
    assert!(
        !dispatch.retry(second, Failure::Status(400)),
        "no context is longer"
    );
}

#[test]
fn failures_within_streams_eject_a_worker() {
    let breaks: fn(Lease) = |lease| lease.finish(End::Failed(Failure::Broken));
    let reports_an_error: fn(Lease) = |mut lease| {
        lease.read(b"data: {\"error\":{\"message\":\"the engine is dead\",\"code\":500}}\n\ndata: [DONE]\n\n", true);
        lease.finish(End::Completed);
    };
    for (end, workers) in [(breaks, "b"), (reports_an_error, "b"), (drop, "ab")] {
        let (router, now_us) = on_a_clock(config(&["a", "b"]));
        (0..64).for_each(|_| lease_at(&router, "m", "b").finish(End::Completed));
        for _ in 0..9 {
            let mut lease = lease_at(&router, "m", "a");
            lease.responded(200);
            lease.read(
                b"data: {\"choices\":[{\"index\":0,\"text\":\"x\"}]}\n\n",
                false,
            );
            assert!(lease.has_first_token());
            end(lease);
        }
        assert_eq!(reached(&router, "m", 10), workers);
        advance(&router, &now_us, 15_001);
        assert_eq!(reached(&router, "m", 10), "ab");
    }
}

/// Takes all slots of the worker `a`, so that further requests for `m` wait.
fn fill(router: &Arc<Router>) -> Vec<Lease> {
    let full = Report {
        requests: Some(Requests {
            running: 4,
            waiting: 4,
            deferred: Default::default(),
        }),
        ..Report::default()
    };
    (0..3).for_each(|_| report(router, "a", &full));
    let lease = |_| now(&mut router.dispatch(request(router, "m", 10))).expect("a slot");
    (0..6).map(lease).collect()
}

#[test]
fn a_full_pool_does_not_delay_another_one() {
    let (router, _) = on_a_clock(Config {
        waiting_max: 2,
        ..with_admission_control(serving(&[("a", "m"), ("b", "n")]))
    });
    let mut running = fill(&router);
    let dispatch = |model| router.dispatch(request(&router, model, 10));
    let (mut first, mut second) = (dispatch("m"), dispatch("m"));
    assert!(poll(&mut first).is_pending() && poll(&mut second).is_pending());
    assert_eq!(
        now(&mut dispatch("m")).err(),
        Some(Rejection::QueueFull),
        "a pool can use all of its places"
    );
    assert_eq!(
        now(&mut dispatch("n")).expect("it is idle").worker().id(),
        &id("b")
    );
    let waiting = || {
        router
            .fleet_snapshot()
            .models()
            .pools()
            .map(|pool| pool.waiting())
            .collect::<Vec<_>>()
    };
    assert_eq!(waiting(), [2, 0]);
    running.pop();
    running.push(now(&mut first).expect("the free slot"));
    assert!(poll(&mut second).is_pending());
    assert_eq!((running.len(), waiting()), (6, vec![1, 0]));
    drop(second);
    assert_eq!(waiting(), [0, 0]);
}

#[test]
fn a_tenant_may_fill_the_queue_but_cannot_keep_another_one_out() {
    let proxy = Tenant::new(1);
    for tenants in [
        [1, 2].map(Tenant::new),
        ["x", "y"].map(|name| proxy.named(name)),
    ] {
        let (router, _) = on_a_clock(Config {
            waiting_max: 8,
            ..serving(&[("a", "m"), ("b", "n")])
        });
        let _running = fill(&router);
        let [mut first, second] = tenants.map(|tenant| {
            let waiting = (0..9).filter_map(|_| {
                let mut request = request(&router, "m", 10);
                request.tenant = tenant;
                let mut dispatch = router.dispatch(request);
                poll(&mut dispatch).is_pending().then_some(dispatch)
            });
            waiting.collect::<Vec<_>>()
        });

        // The second tenant takes the places of the first tenant's newest requests, until both have the same number.
        assert_eq!((first.len(), second.len()), (8, 4));
        assert_eq!(now(&mut first[4]).err(), Some(Rejection::QueueFull));
        assert!(poll(&mut first[3]).is_pending());
    }
}

/// Returns settings with which requests wait ten seconds for the model `cold`.
fn scaled_to_zero(workers: &[(&str, &str)]) -> Config {
    let cold_start_timeout = Duration::from_secs(10);
    Config {
        expected_models: vec![model("cold")],
        cold_start_timeout,
        waiting_max: 2,
        ..serving(workers)
    }
}

#[test]
fn requests_wait_for_a_cold_start_and_count_as_demand() {
    let (router, now_us) = on_a_clock(scaled_to_zero(&[("a", "m")]));
    let dispatch = |model| router.dispatch(request(&router, model, 10));
    let (mut first, mut second) = (dispatch("cold"), dispatch("cold"));
    assert!(poll(&mut first).is_pending() && poll(&mut second).is_pending());
    assert_eq!(now(&mut dispatch("cold")).err(), Some(Rejection::QueueFull));
    assert!(now(&mut dispatch("m")).is_ok());
    assert_eq!(router.cold_start_demand(), [(model("cold"), 2)].into());
    drop(second);
    advance(&router, &now_us, 5_000);
    assert!(poll(&mut first).is_pending());
    assert_eq!(router.cold_start_demand(), [(model("cold"), 1)].into());
    router
        .configure(scaled_to_zero(&[("a", "m"), ("b", "cold")]))
        .expect("valid settings");
    advance(&router, &now_us, 250);
    let lease = now(&mut first).expect("the new worker");
    assert_eq!(
        (lease.worker().id(), lease.decision().waited),
        (&id("b"), Duration::from_millis(5_250))
    );
    assert!(router.cold_start_demand().is_empty());
}

#[test]
fn the_first_slots_after_a_cold_start_go_to_the_urgent_requests() {
    let config = |workers| Config {
        waiting_max: 99,
        ..scaled_to_zero(workers)
    };
    let (router, now_us) = on_a_clock(config(&[]));
    let mut waiting = [5, 4, 3, 2, 1, 0].map(|priority| {
        let mut request = request(&router, "cold", 10);
        request.priority = priority;
        router.dispatch(request)
    });
    assert!(waiting.iter_mut().all(|it| poll(it).is_pending()));
    let mut started = config(&[("a", "cold")]);
    started.workers[0].slots = 1.try_into().ok();
    router.configure(started).expect("valid settings");
    advance(&router, &now_us, 250);
    let leases = waiting.each_mut().map(poll);
    assert_eq!(
        leases.each_ref().map(|it| it.is_ready()),
        [false, false, false, true, true, true]
    );
}

#[test]
fn the_wait_for_a_cold_start_is_bounded() {
    let (router, now_us) = on_a_clock(scaled_to_zero(&[]));
    let mut dispatch = router.dispatch(request(&router, "cold", 10));
    for ms in [9_900, 250] {
        assert!(poll(&mut dispatch).is_pending());
        advance(&router, &now_us, ms);
    }
    assert_eq!(now(&mut dispatch).err().map(|why| why.status()), Some(503));
    assert!(router.cold_start_demand().is_empty());
}

#[test]
fn a_sleeping_worker_is_never_selected() {
    let (router, _) = on_a_clock(config(&["a", "b"]));
    let set_asleep = |name, is_asleep| {
        report(
            &router,
            name,
            &Report {
                is_asleep,
                ..Report::default()
            },
        )
    };
    set_asleep("a", true);
    assert_eq!(reached(&router, "m", 10), "b");
    router.probes().record_unreachable(&worker(&router, "b"));
    assert_eq!(
        reached(&router, "m", 10),
        "b",
        "a health check can be wrong"
    );
    set_asleep("b", true);
    assert_eq!(
        lease(&router, "m", 10).err(),
        Some(Rejection::NoWorker([(Ineligible::Asleep, 2)].into()))
    );
    set_asleep("a", false);
    assert_eq!(reached(&router, "m", 10), "a");
}

#[test]
fn large_bodies_of_all_apis_are_slow_to_read_without_a_tokenizer() {
    let router = Rig::new(config(&[])).router;
    for api in [Some(Api::Messages), None] {
        assert!(!router.is_slow_to_read(api, 400_000));
        assert!(router.is_slow_to_read(api, 600_000));
    }
}

#[test]
fn sessions_that_an_engine_does_not_report_do_not_hide_its_queue() {
    let (router, _) = on_a_clock(with_admission_control(serving(&[("a", "m")])));
    let lease = |_| now(&mut router.dispatch(request(&router, "m", 10))).expect("a slot");
    let mut leases: Vec<_> = (0..28).map(lease).collect();
    leases[..20].iter_mut().for_each(Lease::upgraded);
    let full = Report {
        requests: Some(Requests {
            running: 4,
            waiting: 4,
            deferred: Default::default(),
        }),
        ..Report::default()
    };
    (0..3).for_each(|_| report(&router, "a", &full));
    assert!(poll(&mut router.dispatch(request(&router, "m", 10))).is_pending());
}

#[test]
fn a_request_keeps_its_place_in_a_full_queue() {
    let (router, now_us) = on_a_clock(scaled_to_zero(&[("a", "m")]));
    let dispatch = || router.dispatch(request(&router, "cold", 10));
    let mut waiting = [dispatch(), dispatch()];
    for _ in 0..5 {
        assert!(waiting.iter_mut().all(|it| poll(it).is_pending()));
        advance(&router, &now_us, 300);
        assert_eq!(now(&mut dispatch()).err(), Some(Rejection::QueueFull));
    }
}

#[test]
fn a_long_expected_wait_rejects_no_request() {
    let (router, now_us) = on_a_clock(Config {
        queue_timeout: Duration::from_secs(20),
        ..with_admission_control(serving(&[("a", "m")]))
    });
    let mut running = fill(&router);
    let join = || {
        let mut dispatch = router.dispatch(request(&router, "m", 10));
        let is_waiting = poll(&mut dispatch).is_pending();
        (dispatch, is_waiting)
    };
    let mut waiting: Vec<_> = (0..10).map(|_| join().0).collect();
    // One request ends in each second.
    for mut next in waiting.drain(..8) {
        advance(&router, &now_us, 1_000);
        running.pop();
        running.push(now(&mut next).expect("the free slot"));
    }
    assert_eq!(waiting[0].expected_wait(), Some(Duration::from_secs(2)));

    let later: Vec<_> = (0..30).map(|_| join()).collect();
    assert!(later.iter().all(|(_, is_waiting)| *is_waiting));
    assert_eq!(later[29].0.expected_wait(), Some(Duration::from_secs(20)));
}

#[test]
fn a_new_adapter_and_a_request_cause_no_work_for_other_pools() {
    let mut config = serving(&[("a", "m"), ("b", "n")]);
    config.workers[0].models.clear();
    config.models.clear();
    let (router, _) = on_a_clock(config);
    let cards = [
        ModelCard::base(&model("m")),
        ModelCard::adapter(&model("lora"), &model("m")),
    ];
    let [first, second, third] = [1, 2, 1].map(|count| {
        let description = crate::workers::Description {
            models: cards[..count].to_vec(),
            ..Default::default()
        };
        router
            .probes()
            .record_description(&worker(&router, "a"), description);
        router.tick();
        assert_eq!(
            router
                .fleet_snapshot()
                .models()
                .find(Some("lora"))
                .is_some(),
            count == 2
        );
        router
            .fleet_snapshot()
            .models()
            .pool(&model("n"))
            .cloned()
            .expect("a pool")
    });
    assert!(Arc::ptr_eq(&first, &second) && Arc::ptr_eq(&first, &third));
    let scheduler = router.schedulers.get(&first);
    let _other_selection = scheduler.lock();
    let _lease = now(&mut router.dispatch(request(&router, "m", 10)));
    assert_eq!(router.fleet.active().len(), 1);
}
