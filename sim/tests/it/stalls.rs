//! Engines that stop computing, although they pass their health checks.

use covey_simulator::compare::Method;
use covey_simulator::scenario::{Event, Fault, Plan};
use covey_simulator::workload::Source;
use covey_simulator::world::{RunOptions, World};

/// Pauses `count` of three workers for 40 s. Returns how many requests left a stalled worker.
fn run(count: usize) -> u64 {
    let mut serving = Plan::from_seed(2).serving.unwrap();
    serving.workload = Source::Short {
        per_s: vec![10],
        clients: vec![Default::default()],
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

    let moved = outcome.coverage_counters.get("request-left-stall");
    moved.copied().unwrap_or(0)
}

#[test]
fn requests_leave_a_stalled_worker() {
    assert!(run(1) > 0);
}

#[test]
fn a_pool_that_pauses_as_a_whole_fails_no_request() {
    run(3);
}
