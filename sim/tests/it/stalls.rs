//! Engines that stop computing, although they pass their health checks.

use covey_simulator::compare::Method;
use covey_simulator::scenario::{Event, Fault, Plan};
use covey_simulator::workload::{ClientPlan, RequestForm, Source};
use covey_simulator::world::{RunOptions, World};

/// Pauses `count` of three workers for 40 s. Returns how often a coverage `counter` was hit.
fn run(count: usize, form: RequestForm, counter: &str) -> u64 {
    let mut serving = Plan::from_seed(2).serving.unwrap();
    serving.workload = Source::Short {
        per_s: vec![10],
        clients: vec![ClientPlan {
            form,
            ..ClientPlan::default()
        }],
    };
    serving.groups.clear();
    serving.engine = Default::default();
    serving.method = Method::Covey;

    let fault = Fault::WorkersPaused {
        worker: 0,
        count,
        for_ms: 40_000,
    };
    let plan = Plan {
        nodes: 2,
        workers: 3,
        capacity_tokens: 80_000,
        faults_ms: 60_000,
        serving: Some(serving),
        events: vec![Event {
            at_ms: 10_000,
            fault,
        }],
        ..Plan::default()
    };
    let mut world = World::new(plan, RunOptions::default());
    world.run_to_end();

    let outcome = world.outcome();
    assert_eq!(outcome.violations, []);
    let mut requests = world.served().iter();
    assert!(requests.all(|request| request.failed_at_us.is_none()));

    outcome.coverage_counters.get(counter).copied().unwrap_or(0)
}

#[test]
fn hedges_overtake_the_attempts_at_a_stalled_worker() {
    assert!(run(1, RequestForm::Plain, "hedge-won") > 0);
}

#[test]
fn a_failed_hedge_leaves_the_request_to_its_first_attempt() {
    for status in [500, 503] {
        assert!(run(1, RequestForm::FailingRepeats(status), "hedge-failed") > 0);
    }
}

#[test]
fn a_pool_that_pauses_as_a_whole_fails_no_request() {
    run(3, RequestForm::Plain, "request-hedged");
}
