//! Members whose workers do not exist. They are driven through the public API, without an async runtime.

mod own_policy;

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use crate::kv_events::{Event, Removed, Stored};
use crate::*;

const PROMPT: Prompt<'_> = Prompt::tokens("m", &[5; 100]);

fn until(what: &str, mut is_true: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_true() {
        assert!(start.elapsed().as_secs() < 60, "never: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn poll<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}

fn lease(dispatch: &mut Dispatch) -> Lease {
    let mut result = None;
    until("the request is admitted", || {
        result = poll(dispatch.lease());
        result.is_some()
    });
    result.expect("a result").expect("a lease")
}

fn id(name: &str) -> WorkerId {
    WorkerId::new(name, 0).expect("a name")
}

fn spec(name: &str) -> WorkerSpec {
    let mut spec = WorkerSpec::new(id(name));
    spec.slots = Some(1);
    spec
}

fn metrics() -> EngineMetrics {
    EngineMetrics::default().with_cache_tokens(100_000)
}

/// Starts a member with the workers `a` and `b`.
fn start(name: &str, seed: Option<&Member>) -> Member {
    let seeds = Vec::from_iter(
        seed.and_then(Member::address)
            .map(|address| address.to_string()),
    );
    let net = NetConfig::new(([127, 0, 0, 1], 0).into(), seeds, [7; 32].into());
    let mut config = Config::new(vec![spec("a"), spec("b")]);
    config.mesh = MeshSettings::new(name, net, HashKey::new([1; 32])).expect("a name");
    config.models = vec![ModelName::new("m").expect("a name")];
    config.tokens.block_tokens = Some(16);

    let member = Member::start(config).expect("a member");
    member.report_metrics(&id("a"), metrics());
    member.report_metrics(&id("b"), metrics());
    until("the member is ready", || member.is_ready());
    member
}

fn request_for(member: &Member, worker: &str, prompt: Prompt<'_>) -> Request {
    let mut request = member.request(prompt);
    request.subset = Some(Subset::of([id(worker)]));
    request
}

fn record(member: &Member, worker: &str, prompt: impl IntoRequest) -> Lease {
    let lookup = member.lookup(prompt);
    member.record(&lookup, &id(worker)).expect("a known worker")
}

/// Waits until exactly these workers have the prompt, each with its cached and its pending tokens.
#[track_caller]
fn expect_holders(member: &Member, prompt: Prompt<'_>, expected: &[(&str, u64, u64)]) {
    let what = format!("{expected:?} at {}", std::panic::Location::caller());
    until(&what, || {
        let holders = member.lookup(prompt).holders;
        let found = holders.iter().map(|holder| {
            (
                holder.worker.name(),
                holder.cached_tokens,
                holder.pending_tokens,
            )
        });
        found.eq(expected.iter().copied())
    });
}

/// Waits until exactly these workers have the prompt cached, and none has it pending.
#[track_caller]
fn expect_cached(member: &Member, prompt: Prompt<'_>, expected: &[(&str, u64)]) {
    let expected: Vec<_> = expected
        .iter()
        .map(|&(worker, tokens)| (worker, tokens, 0))
        .collect();
    expect_holders(member, prompt, &expected);
}

#[test]
fn members_share_placements_and_see_only_their_own_workers() {
    let one = start("one", None);
    one.report_metrics(&id("a"), metrics().with_cache_tokens(32));
    record(&one, "a", PROMPT).finish(End::Completed);
    record(&one, "b", PROMPT).finish(End::Completed);

    let two = start("two", Some(&one));
    expect_cached(&two, PROMPT, &[("b", 96), ("a", 32)]);

    two.set_workers(vec![spec("a")]).expect("unique IDs");
    expect_cached(&two, PROMPT, &[("a", 32)]);
    assert!(two.forget_worker(&id("a")));
    expect_cached(&one, PROMPT, &[("b", 96)]);
}

/// A gateway that has met no peer assumes a partition. Its first requests must not be routed on that assumption.
#[test]
fn a_member_knows_its_peer_as_soon_as_it_is_ready() {
    let one = start("one", None);
    let two = start("two", Some(&one));

    let view = two.router().link().view();
    assert!(!view.is_partitioned());
    assert_eq!(view.gateways(), 2);
}

#[test]
fn a_follow_up_at_another_member_matches_the_prompt_and_the_output() {
    let one = start("one", None);
    let two = start("two", Some(&one));
    let text = "x".repeat(8_192);

    let worker = two.router().worker(&id("b")).expect("a worker");
    let in_flight = || two.router().link().in_flight(&worker);

    let mut first = record(&one, "b", Prompt::text("m", &text[..4_096]));
    until("the peer sees the request", || in_flight() == 1);
    first.generated(Content::Text(&text[..2_048]));
    first.finish(End::Completed);
    expect_cached(&two, Prompt::text("m", &text), &[("b", 1_536)]);

    // Load travels separately from placements, so the first request may still seem to occupy the worker's only slot.
    until("the peer sees its end", || in_flight() == 0);
    let follow_up = lease(&mut two.dispatch(two.request(Prompt::text("m", &text))));
    assert_eq!(follow_up.target().id, id("b"));
}

#[test]
fn the_output_of_a_decode_worker_is_not_placed_at_the_prefill_worker() {
    let member = start("one", None);
    let mut prefill = record(&member, "a", PROMPT);
    prefill.set_prefill_only();

    for mut lease in [prefill, record(&member, "b", PROMPT)] {
        lease.generated(Content::Tokens(&[5; 70]));
        lease.finish(End::Completed);
    }
    expect_cached(
        &member,
        Prompt::tokens("m", &[5; 200]),
        &[("b", 160), ("a", 96)],
    );
}

#[test]
fn a_drain_applies_at_every_member_until_it_is_lifted() {
    let one = start("one", None);
    let two = start("two", Some(&one));
    let can_use_a = || two.route(request_for(&two, "a", PROMPT)).is_ok();
    record(&one, "a", PROMPT).finish(End::Completed);
    expect_cached(&two, PROMPT, &[("a", 96)]);

    assert!(one.drain_worker(&id("a"), Duration::ZERO));
    until("the worker is drained", || !can_use_a());

    assert!(one.undrain_worker(&id("a")));
    until("the worker is back", can_use_a);
}

#[test]
fn salts_and_adapters_partition_the_cache() {
    let member = start("one", None);
    let mut with_adapter = spec("b");
    with_adapter.adapters = vec![ModelName::new("listed").expect("a name")];
    member
        .set_workers(vec![spec("a"), with_adapter])
        .expect("unique IDs");

    let listed = PROMPT.with_adapter("listed");
    for prompt in [
        PROMPT,
        PROMPT.with_cache_salt("s"),
        PROMPT.with_adapter("other"),
        listed,
    ] {
        expect_cached(&member, prompt, &[]);
        record(&member, "b", prompt).finish(End::Completed);
        expect_cached(&member, prompt, &[("b", 96)]);
    }
    assert!(member.route(request_for(&member, "a", listed)).is_err());
}

#[test]
fn a_retried_request_is_placed_only_at_the_worker_that_served_it() {
    let member = start("one", None);
    member.report_health(&id("b"), false);
    let mut dispatch = member.dispatch(member.request(PROMPT));
    let first = lease(&mut dispatch);
    assert_eq!(first.target().id, id("a"));

    member.report_health(&id("b"), true);
    assert!(dispatch.retry(first, Failure::Status(503)));
    lease(&mut dispatch).first_token();
    expect_cached(&member, PROMPT, &[("b", 96)]);
}

#[test]
fn a_host_that_retries_against_the_advice_gets_another_worker() {
    let member = start("one", None);
    let prompt = Prompt::tokens("m", &[5; 4_001]);
    record(&member, "a", prompt).finish(End::Completed);
    expect_cached(&member, prompt, &[("a", 4_000)]);

    let mut dispatch = member.dispatch(member.request(prompt));
    let first = lease(&mut dispatch);
    assert!(!dispatch.retry(first, Failure::Status(501)));
    assert_eq!(lease(&mut dispatch).target().id, id("b"));
}

#[test]
fn dropping_a_lease_or_a_pending_admission_releases_it() {
    let member = start("one", None);
    let dispatch = || member.dispatch(request_for(&member, "a", PROMPT));
    let mut running: Vec<_> = std::iter::from_fn(|| poll(dispatch().lease()))
        .take(100)
        .collect();
    assert!((1..100).contains(&running.len()));

    let mut abandoned = dispatch();
    let mut patient = dispatch();
    assert!(poll(abandoned.lease()).is_none() && poll(patient.lease()).is_none());

    running.pop();
    drop(abandoned);
    lease(&mut patient).finish(End::Completed);
}

#[test]
fn a_new_boot_id_discards_the_coverage_and_a_late_report_does_not() {
    let one = start("one", None);
    let two = start("two", Some(&one));
    let boot = |boot_id| {
        record(&one, "a", PROMPT).finish(End::Completed);
        expect_cached(&one, PROMPT, &[("a", 96)]);
        expect_cached(&two, PROMPT, &[("a", 96)]);

        one.report_metrics(&id("a"), metrics().with_boot_id(boot_id));
        expect_cached(&one, PROMPT, &[]);
        expect_cached(&two, PROMPT, &[]);
    };

    boot("first");
    two.report_metrics(&id("a"), metrics().with_boot_id("first"));
    boot("second");
    record(&two, "a", PROMPT).finish(End::Completed);
    two.report_metrics(&id("a"), metrics().with_boot_id("first"));

    record(&two, "b", Prompt::tokens("m", &[5; 20])).finish(End::Completed);
    expect_cached(&two, PROMPT, &[("a", 96), ("b", 16)]);
}

#[test]
fn a_worker_works_without_any_report_and_its_metrics_are_requested() {
    let member = start("one", None);
    member
        .set_workers(vec![spec("grpc://c:1")])
        .expect("unique IDs");
    until("metrics are requested", || {
        poll(member.next_metrics_request()) == Some(id("grpc://c:1"))
    });
    until("the mesh has the worker", || member.is_ready());

    record(&member, "grpc://c:1", PROMPT).finish(End::Completed);
    expect_cached(&member, PROMPT, &[("grpc://c:1", 96)]);
    assert!(member.set_workers(vec![spec("a"), spec("a")]).is_err());
}

#[test]
fn reported_usage_counts_against_the_quota() {
    let member = start("one", None);
    let limits = RateLimits {
        tokens_per_minute: 1_000.try_into().ok(),
        ..RateLimits::default()
    };
    let permit = || member.permit(Tenant::new(1), limits).expect("a permit");

    let mut dispatch = member
        .dispatch(member.request(PROMPT))
        .with_permit(Some(permit().into()));
    let mut lease = lease(&mut dispatch);
    lease.set_usage(Usage::default(), 50_000);
    lease.finish(End::Completed);
    assert!(permit().reserve(&member.request(PROMPT)).is_err());
}

#[test]
fn events_that_one_host_feeds_reach_the_others() {
    let one = start("one", None);
    let two = start("two", Some(&one));
    let feed = one.kv_event_feed(&id("a"));

    let stored = Stored {
        hashes: vec![1, 2, 3],
        tokens: vec![5; 48],
        block_tokens: 16,
        ..Stored::default()
    };
    feed.send(0, vec![Event::Stored(Box::new(stored))]);
    expect_cached(&two, PROMPT, &[("a", 48)]);

    let removed = Removed {
        hashes: vec![3],
        ..Removed::default()
    };
    feed.send(1, vec![Event::Removed(removed)]);
    expect_cached(&two, PROMPT, &[("a", 32)]);
}

#[test]
#[cfg(feature = "routing")]
fn the_library_leaves_the_default_crypto_provider_to_its_host() {
    let _member = start("one", None);
    let _covey = Covey::start(Config::new(Vec::new())).expect("a gateway");
    assert!(rustls::crypto::CryptoProvider::get_default().is_none());
}
