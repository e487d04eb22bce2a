//! Hazards of shrinking: another violation, an endless search, different results of equal searches. The runs are
//! simulated by a function, so that the smallest plan can be computed.

use super::*;
use crate::scenario::{Cut, EnginePlan, Event, Fault, SendQueuePlan, Slow};
use crate::workload::Source;

const CRASH: Fault = Fault::Crash { node: 3 };

/// Violates I1 40 ms after the crash of node 3, if there are at least 10 ops per minute and links break.
fn fake_run(plan: &Plan) -> Outcome {
    let crash = plan.events.iter().find(|event| event.fault == CRASH);
    let mut outcome = Outcome {
        converged_ms: Some(1),
        ended_us: 1_000 * plan.faults_ms,
        ..Outcome::default()
    };
    let Some(crash) = crash else { return outcome };
    let at_ms = crash.at_ms + 40;
    if plan.ops_per_min >= 10 && plan.network.break_chance > 0.0 && at_ms <= plan.faults_ms {
        outcome.ended_us = at_ms * 1_000;
        let invariant = if plan.workers >= 2 { "I1" } else { "I2" };
        outcome
            .violations
            .push(Violation::new(invariant, "fake".to_owned()));
    }
    outcome
}

fn large() -> Plan {
    let mut plan = Plan {
        nodes: 9,
        workers: 7,
        ops_per_min: 150,
        faults_ms: 9_000,
        ..Plan::from_seed(4)
    };
    plan.offsets_ms = vec![500; 9];
    plan.slow = vec![Slow {
        node: 8,
        every_ms: 900,
        for_ms: 100,
    }];
    plan.network.queues = Some(SendQueuePlan {
        nodes: vec![8],
        bytes: 9,
        bytes_per_s: 9,
    });
    plan.network.break_chance = 0.25;
    plan.events = (0..40)
        .map(|nth| Event {
            at_ms: 100 * nth,
            fault: Fault::Cut {
                cut: Cut::Split { side: nth },
                for_ms: 50,
            },
        })
        .collect();
    plan.events.push(Event {
        at_ms: 4_500,
        fault: CRASH,
    });
    plan.events.push(Event {
        at_ms: 5_000,
        fault: Fault::Restart { node: 8 },
    });
    plan
}

fn shrunk(runs_max: u64) -> Shrunk {
    shrink_by(&large(), runs_max, &mut fake_run, &mut |_| {}).expect("there is a violation")
}

#[test]
fn everything_irrelevant_is_removed() {
    let shrunk = shrunk(2_000);
    let plan = &shrunk.plan;
    assert_eq!(
        (plan.nodes, plan.workers),
        (4, 2),
        "node 3 needs 4 nodes; with one worker another invariant is violated"
    );
    assert_eq!(plan.ops_per_min, 10);
    assert_eq!(
        plan.events,
        [Event {
            at_ms: 0,
            fault: CRASH
        }]
    );
    assert!(plan.network.break_chance > 0.0 && plan.network.break_chance < 0.01);
    assert!(plan.offsets_ms.is_empty() && plan.slow.is_empty() && plan.network.queues.is_none());
    assert_eq!(
        (plan.faults_ms, plan.end_us),
        (40, Some(40_000)),
        "it ends with the violation"
    );
    assert_eq!(plan.sizes, covey_mesh::limits::Sizes::default());
    assert!(
        !shrunk.is_limited && shrunk.runs < 500,
        "{} runs",
        shrunk.runs
    );
    assert_eq!(fake_run(plan).violations, [shrunk.violation]);
}

#[test]
fn equal_plans_shrink_to_equal_plans_within_the_limit() {
    assert_eq!(shrunk(2_000).plan, shrunk(2_000).plan);
    let short = shrunk(20);
    assert!(short.is_limited && short.runs <= 21);
    assert_eq!(short.violation.invariant, "I1");
}

#[test]
fn a_plan_without_violation_is_not_shrunk() {
    let plan = Plan {
        ops_per_min: 9,
        ..large()
    };
    assert!(shrink_by(&plan, 100, &mut fake_run, &mut |_| {}).is_none());
}

#[test]
fn clients_and_outages_are_reduced_and_engines_get_their_defaults() {
    let outage = |count, for_ms| Fault::WorkersDown {
        worker: 0,
        count,
        for_ms,
    };
    let mut plan = Plan::from_seed(2);
    plan.workers = 4;
    plan.events = vec![Event {
        at_ms: 0,
        fault: outage(4, 900),
    }];
    let mut run = |plan: &Plan| {
        let is_violated = plan.serving.is_some() && !plan.events.is_empty();
        let found = is_violated.then(|| Violation::new("I14", "fake".to_owned()));
        Outcome {
            violations: found.into_iter().collect(),
            ..Outcome::default()
        }
    };
    let shrunk = shrink_by(&plan, 2_000, &mut run, &mut |_| {}).expect("a violation");
    assert_eq!(shrunk.plan.workers, 1);
    assert_eq!(shrunk.plan.events[0].fault, outage(1, 0));
    let serving = shrunk.plan.serving.expect("it is needed");
    // Times that the violation does not need become 0.
    let simplest = EnginePlan {
        attention_tokens: 0,
        decode_step_us: 0,
        decode_read_tokens_per_s: 0,
        ..EnginePlan::default()
    };
    assert_eq!(serving.engine, simplest);
    assert_eq!(
        serving.workload,
        Source::Short {
            per_s: Vec::new(),
            clients: Vec::new()
        }
    );
}

#[test]
fn zones_shrink_with_the_gateways_and_remain_only_if_the_failure_needs_them() {
    let plan = (900..1_000)
        .map(Plan::from_seed)
        .find(|plan| plan.zones().len() == 3 && plan.nodes > 3)
        .expect("a seed with three zones");
    let shrink_while = |fails: fn(&Plan) -> bool| {
        let mut run = |plan: &Plan| Outcome {
            violations: Vec::from_iter(fails(plan).then(|| Violation::new("I21", String::new()))),
            ..Outcome::default()
        };
        let shrunk = shrink_by(&plan, 300, &mut run, &mut |_| {});
        shrunk.expect("a violation").plan
    };

    let with_zones = shrink_while(|plan| !plan.zones().is_empty());
    assert_eq!(with_zones.nodes, 2);
    assert!((1..=2).contains(&with_zones.zones().len()));

    let without_zones = shrink_while(|plan| plan.serving.is_some());
    assert_eq!(without_zones.zones(), []);
}
