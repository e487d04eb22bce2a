//! A host that has its own routing policy, and so calls only `lookup` and `record`.

use super::*;

/// Checks that a request which Covey would not send to worker `a` is recorded there all the same.
#[track_caller]
fn expect_recorded_at_a(member: &Member, prompt: Prompt<'_>) {
    until("Covey avoids the worker", || {
        let Ok(mut lease) = member.route(request_for(member, "a", prompt)) else {
            return true;
        };
        lease.withdraw();
        false
    });
    expect_recorded(member, "a", prompt);
}

/// Checks that recording a prompt makes it pending at a worker, and then cached.
#[track_caller]
fn expect_recorded(member: &Member, worker: &str, prompt: Prompt<'_>) {
    let mut lease = record(member, worker, prompt);
    assert_eq!(lease.target().id, id(worker));

    let holders = member.lookup(prompt).holders;
    let [holder] = &holders[..] else {
        panic!("there should be one holder: {holders:?}");
    };
    assert_eq!(holder.worker, id(worker));
    assert_eq!(holder.cached_tokens, 0);

    lease.first_token();
    expect_cached(member, prompt, &[(worker, holder.pending_tokens)]);
}

fn model(name: &str) -> Vec<ModelName> {
    vec![ModelName::new(name).expect("a name")]
}

#[test]
fn a_prompt_in_flight_is_pending_at_all_members_until_its_first_token() {
    let one = start("one", None);
    let two = start("two", Some(&one));
    record(&one, "a", Prompt::tokens("m", &[5; 40])).finish(End::Completed);
    expect_cached(&one, PROMPT, &[("a", 32)]);

    let mut lease = record(&one, "b", PROMPT);
    assert_eq!(one.lookup(PROMPT).holders[0].tokens(), 96);
    expect_holders(&two, PROMPT, &[("b", 0, 96), ("a", 32, 0)]);

    let _sibling = record(&two, "a", PROMPT);
    expect_holders(&one, PROMPT, &[("a", 32, 64), ("b", 0, 96)]);

    lease.first_token();
    for member in [&one, &two] {
        expect_holders(member, PROMPT, &[("b", 96, 0), ("a", 32, 64)]);
    }
}

#[test]
fn a_shed_or_retried_request_leaves_no_phantom_holder() {
    let one = start("one", None);
    let two = start("two", Some(&one));
    let lookup = one.lookup(PROMPT);

    let shed: fn(Lease) = drop;
    let fail: fn(Lease) = |lease| lease.finish(End::Failed(Failure::Status(503)));
    for give_up in [shed, fail] {
        let lease = one.record(&lookup, &id("a")).expect("a known worker");
        expect_holders(&two, PROMPT, &[("a", 0, 96)]);

        give_up(lease);
        assert_eq!(one.lookup(PROMPT).holders, []);
        expect_holders(&two, PROMPT, &[]);
    }

    let retry = one.record(&lookup, &id("b")).expect("a known worker");
    retry.finish(End::Completed);
    expect_cached(&two, PROMPT, &[("b", 96)]);
}

#[test]
fn only_a_worker_that_the_host_has_not_reported_is_refused() {
    let one = start("one", None);
    let two = start("two", Some(&one));
    two.set_workers(vec![spec("a")]).expect("unique IDs");
    let lookup = two.lookup(PROMPT);

    // The mesh still knows `b`, because the other member lists it.
    for worker in [id("b"), id("c")] {
        let refusal = two.record(&lookup, &worker).err();
        assert_eq!(refusal, Some(UnknownWorker(worker)));
    }
}

#[test]
fn a_drained_worker_is_recorded() {
    let member = start("one", None);
    assert!(member.drain_worker(&id("a"), Duration::ZERO));
    expect_recorded_at_a(&member, PROMPT);
}

#[test]
fn an_unhealthy_worker_is_recorded() {
    let member = start("one", None);
    member.report_health(&id("a"), false);
    expect_recorded(&member, "a", PROMPT);
}

#[test]
fn a_worker_whose_circuit_is_open_is_recorded() {
    let member = start("one", None);
    let worker = member.router().worker(&id("a")).expect("a worker");
    until("the worker is ejected", || {
        record(&member, "b", Prompt::tokens("m", &[1])).finish(End::Completed);
        record(&member, "a", PROMPT).finish(End::Failed(Failure::Status(500)));
        member.router().eligibility(&worker).is_err()
    });

    expect_recorded(&member, "a", PROMPT);
}

#[test]
fn a_full_worker_is_recorded_and_all_members_see_its_load() {
    let one = start("one", None);
    let two = start("two", Some(&one));
    let other_prompt = Prompt::tokens("m", &[1]);

    let _leases: Vec<_> = (0..20).map(|_| record(&one, "a", other_prompt)).collect();
    assert!(poll(one.dispatch(request_for(&one, "a", other_prompt)).lease()).is_none());

    let worker = two.router().worker(&id("a")).expect("a worker");
    until("the peer sees the load", || {
        two.router().link().in_flight(&worker) == 20
    });
    expect_recorded(&one, "a", PROMPT);
}

#[test]
fn a_worker_in_another_zone_is_recorded() {
    let mut remote = spec("a");
    remote.zone = Some(ZoneName::new("us").expect("a name"));
    let mut config = Config::new(vec![remote, spec("b")]);
    config.mesh.zone = Some(ZoneName::new("eu").expect("a name"));
    config.models = model("m");

    let member = Member::start(config).expect("a member");
    member.report_metrics(&id("a"), metrics());
    member.report_metrics(&id("b"), metrics());
    until("the member is ready", || member.is_ready());
    expect_recorded(&member, "a", PROMPT);
}

#[test]
fn a_worker_that_lacks_the_model_or_the_adapter_is_recorded() {
    let member = start("one", None);
    let mut with_adapter = spec("b");
    with_adapter.adapters = model("listed");
    let mut with_other_model = spec("c");
    with_other_model.models = model("other");
    member
        .set_workers(vec![spec("a"), with_adapter, with_other_model])
        .expect("unique IDs");

    expect_recorded_at_a(&member, PROMPT.with_adapter("listed"));
    expect_recorded_at_a(&member, Prompt::tokens("other", &[5; 100]));
}

/// Hazard: each name takes one of the worker's keyspaces, until none is left for its real model.
#[test]
fn models_that_no_worker_serves_count_only_as_load() {
    let member = start("one", None);
    let worker = member.router().worker(&id("a")).expect("a worker");

    for number in 0..100 {
        let name = format!("made-up-{number}");
        let prompt = Prompt::tokens(&name, &[5; 100]);
        let lease = record(&member, "a", prompt);
        assert_eq!(member.router().link().in_flight(&worker), 1);
        assert_eq!(member.lookup(prompt).holders, []);
        lease.finish(End::Completed);
    }

    expect_recorded(&member, "a", PROMPT);
}

#[test]
fn passing_over_a_holder_is_reported_as_a_miss_and_not_as_a_lost_worker() {
    let member = start("one", None);
    let tokens: Vec<u32> = (0..4_001).collect();
    let prompt = Prompt::tokens("m", &tokens);
    expect_recorded(&member, "a", prompt);

    let lease = record(&member, "b", prompt);
    let decision = lease.decision();
    let evidence = decision.miss_evidence.expect("the prompt was looked up");
    assert_eq!(decision.outcome, covey_router::Outcome::Miss);
    assert_eq!(evidence.elsewhere_tokens, 4_000);
    assert!(!evidence.is_lost);
}

#[test]
fn a_worker_outside_the_pool_does_not_count_towards_it() {
    let mut specialized = spec("b");
    specialized.models = model("m");
    let member = Member::start(Config::new(vec![spec("a"), specialized])).expect("a member");
    member.report_metrics(&id("a"), metrics());
    member.report_metrics(&id("b"), metrics());
    until("the member is ready", || member.is_ready());

    let prompt = Prompt::tokens("other", &[5; 100]);
    let inside = record(&member, "a", prompt);
    let outside = record(&member, "b", prompt);
    assert_ne!(inside.decision().model, outside.decision().model);
}

#[test]
fn a_worker_with_another_role_or_outside_the_subset_is_recorded() {
    let member = start("one", None);
    let mut prefill = spec("a");
    prefill.role = Role::Prefill;
    member
        .set_workers(vec![prefill, spec("b")])
        .expect("unique IDs");
    expect_recorded_at_a(&member, PROMPT);

    let salted = PROMPT.with_cache_salt("s");
    record(&member, "b", request_for(&member, "a", salted)).finish(End::Completed);
    expect_cached(&member, salted, &[("b", 96)]);
    assert_eq!(member.lookup(request_for(&member, "a", salted)).holders, []);
}

#[test]
fn a_prompt_that_exceeds_the_context_is_recorded_up_to_that_length() {
    let member = start("one", None);
    let mut short = spec("a");
    short.context_tokens = Some(64);
    member.set_workers(vec![short]).expect("unique IDs");
    assert!(member.route(member.request(PROMPT)).is_err());

    record(&member, "a", PROMPT).finish(End::Completed);
    expect_cached(&member, PROMPT, &[("a", 64)]);
}

#[test]
fn a_worker_is_recorded_before_its_models_are_known() {
    // The member's tasks never run on this runtime, so no pool is built for the new worker.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let _context = runtime.enter();

    let member = Member::start(Config::new(vec![spec("a")])).expect("a member");
    assert!(member.route(member.request(PROMPT)).is_err());
    record(&member, "a", PROMPT).finish(End::Completed);
}

#[test]
fn a_dispatch_follows_its_host_to_a_worker_that_is_not_eligible() {
    let member = start("one", None);
    let mut dispatch = member.dispatch(request_for(&member, "a", PROMPT));

    let lease = dispatch.redirected(&id("b")).expect("a known worker");
    lease.finish(End::Completed);
    expect_cached(&member, PROMPT, &[("b", 96)]);
}
