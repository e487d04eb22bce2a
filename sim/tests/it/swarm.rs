//! Seeds with the real core, determinism of the simulator, and batches with failing seeds.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use covey_simulator::scenario::Plan;
use covey_simulator::search::swarm::{Batch, CHECKED_SEEDS, run_traced, swarm, swarm_by};
use covey_simulator::world::{Outcome, run};

#[test]
fn forty_seeds_have_no_violation() {
    // The long swarm does not repeat these seeds.
    let report = swarm(CHECKED_SEEDS.end..CHECKED_SEEDS.end + 40, 0, |_, _| {});
    assert!(report.failures.is_empty(), "{:?}", report.failures);
    assert_eq!((report.seeds, report.determinism_checks), (40, 1));
    assert!(report.events_per_cpu_s() > 0.0 && report.ops_per_seed_median() > 0);
}

#[test]
fn equal_seeds_have_equal_runs() {
    for seed in [3, 17, 40] {
        let plan = Plan::from_seed(seed);
        let (one, other) = (run(&plan), run(&plan));
        assert_eq!(
            (one.trace, one.events, one.bytes),
            (other.trace, other.events, other.bytes),
            "seed {seed}"
        );
    }
}

/// Shrinking depends on this.
#[test]
fn a_plan_without_one_class_of_faults_is_otherwise_the_same() {
    let seed = (0..)
        .find(|seed| Plan::from_seed(*seed).network.queues.is_some())
        .unwrap();
    let mut plan = Plan::from_seed(seed);
    plan.network.queues = None;
    let text = serde_json::to_string(&plan).unwrap();
    let again: Plan = serde_json::from_str(&text).unwrap();
    assert_eq!(again.check(), Ok(()));
    assert_eq!(again.events, Plan::from_seed(seed).events);
    assert!(run(&again).violations.is_empty());
}

fn batch(seeds: std::ops::Range<u64>) -> Batch {
    Batch {
        seeds,
        jobs: 2,
        until: None,
        determinism_check_interval: 2,
    }
}

#[test]
fn a_seed_that_panics_is_a_failure_and_the_others_continue() {
    let report = swarm_by(
        &batch(0..6),
        &|plan, tracer| {
            assert!(plan.seed != 3, "seed {} panicked", plan.seed);
            run_traced(plan, tracer)
        },
        |_, _| {},
    );
    assert_eq!(report.seeds, 6);
    let failed: Vec<_> = report
        .failures
        .iter()
        .map(|(seed, what)| (*seed, what[0].invariant))
        .collect();
    assert_eq!(failed, [(3, "panic")]);
    assert!(report.failures[&3][0].message.contains("seed 3 panicked"));
}

#[test]
fn a_run_that_does_not_repeat_is_reported_with_the_first_different_event() {
    let runs = AtomicU64::new(0);
    let report = swarm_by(
        &batch(0..4),
        &|plan, tracer| {
            let mut plan = plan.clone();
            if plan.seed == 2 {
                // Simulates random numbers without a seed.
                plan.network.delay_ms = 5 + runs.fetch_add(1, Ordering::Relaxed);
            }
            run_traced(&plan, tracer)
        },
        |_, _| {},
    );
    let failed: Vec<_> = report
        .failures
        .iter()
        .map(|(seed, what)| (*seed, what[0].invariant))
        .collect();
    assert_eq!(failed, [(2, "determinism")]);
    let what = &report.failures[&2][0].message;
    assert!(
        what.contains("the first different events are") && what.contains("gw-"),
        "{what}"
    );
}

#[test]
fn a_batch_with_a_time_limit_reports_the_seeds_that_ran() {
    let batch = Batch {
        until: Some(Instant::now() + Duration::from_millis(100)),
        ..batch(0..u64::MAX)
    };
    let runs = AtomicU64::new(0);
    let count = |_, _| _ = runs.fetch_add(1, Ordering::Relaxed);
    let report = swarm_by(&batch, &|_, _| Outcome::default(), count);
    assert_eq!(report.seeds, runs.into_inner());
    assert!(report.ops.into_keys().eq(0..report.seeds));
}
