//! Tests the scheduler through [`Dispatch`], in virtual time.

use std::task::{Context, Poll, Waker};

use covey_prompt::Subset;

use super::pools::report;
use super::*;
use crate::engine::{Report, Requests};
use crate::workers::Scope;

/// The concurrency limit of a worker with one slot.
const LIMIT: usize = 3;

fn with_one_slot_each(workers: usize) -> Config {
    let specs = (0..workers).map(|index| WorkerSpec {
        slots: Some(1),
        ..spec(&format!("w{index}"))
    });
    Config {
        workers: specs.collect(),
        ..config(&[])
    }
}

fn poll(dispatch: &mut Dispatch) -> Option<Lease> {
    match dispatch.poll_lease(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result.expect("the request should not be rejected")),
        Poll::Pending => None,
    }
}

fn submit(router: &Arc<Router>, prompt: &[u8]) -> Dispatch {
    router.dispatch(Request::hashed(key(prompt)))
}

/// Takes all slots of one worker.
fn fill(router: &Arc<Router>, worker: &Worker) -> [Lease; LIMIT] {
    [(); LIMIT].map(|()| {
        submit(router, b"x")
            .redirected(worker.id())
            .expect("the worker should be listed")
    })
}

/// Hazard: slow start holds back a burst that the engine has room for.
#[test]
fn a_learned_limit_holds_requests_only_with_admission_control_or_several_tenants() {
    let started_of_60 = |config: Config, tenant: Tenant| {
        let (router, _) = on_a_clock(config);
        let idle = Report {
            requests: Some(Requests::default()),
            ..Report::default()
        };
        report(&router, "a", &idle);

        let mut leases = Vec::new();
        for _ in 0..60 {
            let mut request = Request::hashed(key(b"x"));
            request.tenant = tenant;
            leases.extend(poll(&mut router.dispatch(request)));
        }
        (
            leases.len(),
            router.concurrency_limit(&worker(&router, "a")),
        )
    };

    let default = || config(&["a"]);
    assert_eq!(started_of_60(default(), Tenant::ANONYMOUS), (60, None));
    assert_eq!(started_of_60(default(), Tenant::new(1)), (12, Some(12)));
    assert_eq!(
        started_of_60(with_admission_control(default()), Tenant::ANONYMOUS),
        (12, Some(12))
    );
}

#[test]
fn by_default_a_request_does_not_wait_for_its_prefix_while_a_worker_has_no_limit() {
    let mut config = with_one_slot_each(1);
    let mut rig = Rig::new(config.clone());
    rig.probe("w0", "boot");

    // The first token shows that a cache miss would take 20 s.
    let prompt = [7; 400_000];
    let mut lease = rig.route(&key(&prompt));
    let holder = Arc::clone(lease.worker());
    rig.wait_ms(20_000);
    lease.first_token();
    drop(lease);
    rig.wait_ms(1_000);

    config.workers.push(spec("unlimited"));
    rig.router.configure(config).expect("valid settings");
    rig.probe("unlimited", "boot");
    let _running = fill(&rig.router, &holder);

    let lease = poll(&mut submit(&rig.router, &prompt)).expect("the request should not wait");
    assert_eq!(lease.worker().id(), &id("unlimited"));
}

#[test]
fn a_request_waits_for_the_worker_with_its_prefix_but_only_briefly() {
    let mut rig = Rig::new(with_one_slot_each(2));
    rig.probe("w0", "boot");
    rig.probe("w1", "boot");

    // The first token shows that a cache miss would take 20 s.
    let prompt = [7; 400_000];
    let mut lease = rig.route(&key(&prompt));
    let holder = Arc::clone(lease.worker());
    rig.wait_ms(20_000);
    lease.first_token();
    drop(lease);
    rig.wait_ms(1_000);
    let [first, _second, _third] = fill(&rig.router, &holder);

    let mut patient = submit(&rig.router, &prompt);
    assert!(poll(&mut patient).is_none());
    drop(first);
    let running = poll(&mut patient).expect("the freed slot should be handed over");
    assert_eq!(running.worker().no(), holder.no());

    let mut unlucky = submit(&rig.router, &prompt);
    let diverted = (0..=51).find_map(|_| {
        rig.wait_ms(100);
        poll(&mut unlucky)
    });
    assert_ne!(
        diverted
            .expect("the wait should end after 5 s")
            .worker()
            .no(),
        holder.no()
    );
}

#[test]
fn a_refused_request_keeps_its_place_and_the_refusing_worker_does_not_drain_the_queue() {
    let rig = Rig::new(with_one_slot_each(2));
    let [healthy_slot, _second, _third] = fill(&rig.router, &worker(&rig.router, "w0"));
    let refusing_slots = fill(&rig.router, &worker(&rig.router, "w1"));
    let mut queued: Vec<_> = (0..100).map(|_| submit(&rig.router, b"x")).collect();
    assert!(queued.iter_mut().all(|dispatch| poll(dispatch).is_none()));

    drop(refusing_slots);
    let mut refused = 0;
    for dispatch in &mut queued {
        if let Some(lease) = poll(dispatch) {
            refused += 1;
            assert!(dispatch.retry(lease, Failure::Status(429)));
            assert!(poll(dispatch).is_none(), "the healthy worker is full");
        }
    }
    assert!((LIMIT..=2 * LIMIT).contains(&refused), "{refused}");

    drop(healthy_slot);
    assert!(poll(&mut queued[0]).is_some());
}

#[test]
fn a_replacement_prefill_waits_for_a_full_prefill_worker() {
    for has_mixed_roles in [false, true] {
        let mut config = with_one_slot_each(3 + usize::from(has_mixed_roles));
        config.transfer = crate::config::Transfer::Sglang;
        config.workers[0].role = Role::Prefill;
        config.workers[1].role = Role::Prefill;
        config.workers[2].role = Role::Decode;
        config.workers[2].slots = Some(100);
        let mut rig = Rig::new(config);
        let router = Arc::clone(&rig.router);
        let _busy = has_mixed_roles.then(|| fill(&router, &worker(&router, "w3")));

        let mut running = Vec::new();
        for _ in 0..2 * LIMIT {
            let mut dispatch =
                router.dispatch(router.read(Some(Api::Completions), br#"{"prompt":"x"}"#));
            let mut decode = poll(&mut dispatch).expect("a decode worker");
            let prefill = dispatch.prefill(&mut decode).expect("a prefill worker");
            running.push((dispatch, decode, prefill));
        }

        let (mut dispatch, decode, prefill) = running.remove(0);
        drop(prefill);
        let failure = Failure::Transfer {
            is_prefill_at_fault: true,
            may_have_started: false,
        };
        assert!(dispatch.retry(decode, failure));
        assert!(
            poll(&mut dispatch).is_none(),
            "the other prefill worker is full"
        );

        drop(running);
        (0..3).for_each(|_| rig.wait_ms(20));
        let mut decode = poll(&mut dispatch).expect("the retry should start");
        assert!(matches!(dispatch.prefill(&mut decode), Ok(Some(_))));
    }
}

#[test]
fn a_prefill_worker_and_its_decode_worker_are_always_in_one_zone() {
    let zone = |name| covey_crdt::id::ZoneName::new(name).ok();
    // Zone `c` has no decode worker, and the decode worker in zone `a` is full after one request.
    let layout = [
        ("a", Role::Prefill, 100),
        ("a", Role::Decode, 1),
        ("b", Role::Prefill, 100),
        ("b", Role::Decode, 100),
        ("c", Role::Prefill, 100),
    ];

    for (home, expected_in_a) in [("a", Some(1)), ("b", Some(0)), ("c", None)] {
        let mut config = with_one_slot_each(layout.len());
        config.transfer = crate::config::Transfer::Sglang;
        config.mesh.zone = zone(home);
        for (spec, (name, role, slots)) in config.workers.iter_mut().zip(layout) {
            spec.zone = zone(name);
            spec.role = role;
            spec.slots = Some(slots);
        }
        let router = Rig::new(config).router;

        let mut running = Vec::new();
        let mut in_a = 0;
        for _ in 0..4 * LIMIT {
            let mut dispatch =
                router.dispatch(router.read(Some(Api::Completions), br#"{"prompt":"x"}"#));
            let mut decode = poll(&mut dispatch).expect("a decode worker");
            let prefill = dispatch.prefill(&mut decode).ok().flatten();
            let prefill = prefill.expect("a prefill worker");

            assert_eq!(prefill.worker().zone(), decode.worker().zone());
            in_a += usize::from(decode.worker().zone() == zone("a"));
            running.push((dispatch, decode, prefill));
        }
        assert!(
            expected_in_a.is_none_or(|expected| in_a == expected),
            "{home}: {in_a}"
        );
    }
}

/// The worst case for a scheduler: half of the workers are free, but no queued request can use them. Comparing every
/// request with every free worker would take ten million eligibility checks.
#[test]
fn the_work_per_event_is_bounded_with_2000_workers_and_10000_queued_requests() {
    let mut config = with_one_slot_each(2_000);
    for (index, spec) in config.workers.iter_mut().enumerate() {
        let scheme = if index % 2 == 0 { "https" } else { "http" };
        spec.url = format!("{scheme}://w{index}");
    }
    let mut rig = Rig::new(config);
    let router = Arc::clone(&rig.router);
    router.schedulers.set_invariant_checks(false);

    let checks = Arc::new(AtomicU64::new(0));
    let mut checks_max = 0;
    let mut running = Vec::new();
    let mut queued = Vec::new();
    while queued.len() < 10_000 {
        let counter = Arc::clone(&checks);
        let mut request = Request::hashed(key(b"x"));
        request.subset = Some(Subset::new(move |url| {
            counter.fetch_add(1, Ordering::Relaxed);
            url.starts_with("https")
        }));

        let mut dispatch = router.dispatch(request);
        match poll(&mut dispatch) {
            Some(lease) => running.push(lease),
            None => queued.push(dispatch),
        }
        checks_max = checks_max.max(checks.swap(0, Ordering::Relaxed));
    }
    assert_eq!(running.len(), 1_000 * LIMIT);
    assert!(checks_max < 2_500, "an arrival took {checks_max} checks");

    for dispatch in &mut queued[..50] {
        rig.wait_ms(20);
        let tick_checks = checks.swap(0, Ordering::Relaxed);
        assert!(tick_checks < 100_000, "a tick took {tick_checks} checks");

        running.pop();
        running.push(poll(dispatch).expect("the first request should get the slot"));
        let completion_checks = checks.swap(0, Ordering::Relaxed);
        assert!(
            completion_checks < 100,
            "a completion took {completion_checks} checks"
        );
    }

    // A request that can use the free workers is not stuck behind the others.
    let mut unrestricted = submit(&router, b"x");
    assert!(poll(&mut unrestricted).is_none());
    (0..10).for_each(|_| rig.wait_ms(20));
    assert!(poll(&mut unrestricted).is_some());
}

/// Returns two gateways that share a worker with one slot, and their routers.
fn two_gateways_with_one_worker() -> (gateways::Gateways, [Arc<Router>; 2]) {
    let gateways = gateways::Gateways::new(2);
    let routers = [0, 1].map(|index| Arc::clone(&gateways.all[index].router));
    for router in &routers {
        router.link().view().cleaned();
        router
            .configure(with_one_slot_each(1))
            .expect("valid settings");
    }

    (gateways, routers)
}

#[test]
fn an_ejection_does_not_change_the_order_of_the_queue() {
    let eject = |worker: &Worker| {
        worker.breaker.on_stall(Instant::ZERO);
        worker.breaker.eject(Scope::AllTenants);
    };

    for is_ejected_at_peer in [false, true] {
        let (mut gateways, [local, peer]) = two_gateways_with_one_worker();

        let ejected = worker(&local, "w0");
        let [slot, _second, _third] = fill(&local, &ejected);
        gateways.announce_load(0, &ejected);
        let mut earlier = submit(&peer, b"x");
        assert!(poll(&mut earlier).is_none());

        eject(&ejected);
        if is_ejected_at_peer {
            eject(&worker(&peer, "w0"));
        }
        (0..5).for_each(|_| gateways.wait_ms(20));

        drop(slot);
        let mut later = submit(&local, b"y");
        assert!(poll(&mut later).is_none());

        gateways.announce_load(0, &ejected);
        gateways.wait_ms(20);
        assert!(poll(&mut earlier).is_some());
    }
}

#[test]
fn a_gateway_with_an_incomplete_replica_leaves_a_slot_to_a_peers_earlier_request() {
    let (mut gateways, [local, peer]) = two_gateways_with_one_worker();

    let full = worker(&local, "w0");
    let [slot, _second, _third] = fill(&local, &full);
    gateways.announce_load(0, &full);
    let mut earlier = submit(&peer, b"x");
    assert!(poll(&mut earlier).is_none());

    local.link().view().started();
    (0..5).for_each(|_| gateways.wait_ms(20));
    assert!(local.link().is_stale());

    drop(slot);
    let mut later = submit(&local, b"y");
    assert!(poll(&mut later).is_none());

    gateways.announce_load(0, &full);
    gateways.wait_ms(20);
    assert!(poll(&mut earlier).is_some());
}
