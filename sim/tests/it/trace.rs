//! Hazards of traces: a cause that is not in the trace, a run that changes because of its tracer.

use std::collections::BTreeSet;

use covey_simulator::check::trace::{Collected, Collector, first_difference};
use covey_simulator::scenario::Plan;
use covey_simulator::world::{Outcome, RunOptions, World, run};

/// Runs a small plan with several kinds of faults. Returns its events, too.
fn traced() -> (Outcome, Collected) {
    let collector = Collector::default();
    let watch = RunOptions {
        tracer: Some(Box::new(collector.clone())),
        ..RunOptions::default()
    };
    let mut world = World::new(Plan::from_seed(3), watch);
    world.run_to_end();
    (world.finish(), collector.take())
}

#[test]
fn every_event_is_described_and_its_cause_is_an_earlier_event() {
    let (outcome, steps) = traced();
    assert_eq!(steps.0.len() as u64, outcome.events);
    let (mut before_us, mut words) = (0, BTreeSet::new());
    for (step, seq) in steps.0.iter().zip(1..) {
        assert!(
            step.seq == seq && step.cause < seq && step.t_us >= before_us,
            "{step}"
        );
        assert!(
            step.cause > 0 || !step.is_frame,
            "a frame was sent in some event: {step}"
        );
        before_us = step.t_us;
        words.insert(step.text.split(' ').next().unwrap().to_owned());
    }
    for word in [
        "frame",
        "Timer",
        "Start",
        "Dial",
        "Request",
        "ProbeReply(ProbeReply",
        "Load",
        "Check",
        "Recovery",
    ] {
        assert!(words.contains(word), "{word} is missing: {words:?}");
    }
    assert!(
        steps
            .0
            .iter()
            .any(|step| step.to_string().contains("[gw-0: Clean]")),
        "mesh events are included"
    );
}

#[test]
fn a_tracer_does_not_change_a_run() {
    let quiet = run(&Plan::from_seed(3));
    let [(one, a), (other, mut b)] = [traced(), traced()];
    let sum = |outcome: &Outcome| (outcome.trace, outcome.events, outcome.bytes);
    assert_eq!([sum(&one), sum(&other)], [sum(&quiet), sum(&quiet)]);
    assert_eq!(first_difference(&a, &b), None);
    b.0[700].digest = Some(covey_crdt::digest::Digest(7));
    assert!(first_difference(&a, &b).is_some());
}
