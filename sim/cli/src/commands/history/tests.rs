//! Faults and their end are visible in snapshots, and recording does not change a run.

use std::collections::BTreeSet;

use covey_mesh::limits::Sizes;

use super::*;
use covey_simulator::scenario::{Cut, Event, Fault, LinkPlan, NetworkPlan, PathOverride};

/// Returns a plan with three gateways, one of which is cut off for six seconds.
fn cut_off() -> Plan {
    let cut = Event {
        at_ms: 4_000,
        fault: Fault::Cut {
            cut: Cut::Isolate { node: 2 },
            for_ms: 6_000,
        },
    };
    let plan = Plan {
        nodes: 3,
        workers: 2,
        faults_ms: 17_000,
        sizes: Sizes::default(),
        idle_ms: 3_600_000,
        starts_ms: Vec::new(),
        offsets_ms: Vec::new(),
        drifts_ppm: Vec::new(),
        network: NetworkPlan::default(),
        slow: Vec::new(),
        member_delay_ms: 0,
        probe_delay_ms: 0,
        broken: Vec::new(),
        events: vec![cut],
        links: LinkPlan::default(),
        ..Plan::from_seed(0)
    };
    plan.check().expect("a valid plan");
    plan
}

fn record(plan: &Plan, viewer: Option<usize>) -> Vec<MeshSnapshot> {
    let mut snapshots = Vec::new();
    let outcome = record_history(plan, 250, viewer, |snapshot| {
        snapshots.push(snapshot);
        true
    });
    assert_eq!(outcome.violations, []);
    snapshots
}

#[test]
fn a_partition_and_its_end_are_visible_within_seconds_for_every_viewer() {
    for viewer in [None, Some(0), Some(2)] {
        let snapshots = record(&cut_off(), viewer);
        let at = |ms: u64| {
            let snapshot = snapshots
                .iter()
                .find(|snapshot| snapshot.t_ms >= ms)
                .expect("recorded to the end");
            (snapshot.verdict.state.name(), snapshot)
        };
        assert_eq!(at(3_900).0, "converged", "{viewer:?}");
        // A gateway is silent after 1.2 s, and this is an incident 2 s later.
        let (during, snapshot) = at(8_000);
        assert!(
            matches!(during, "partitioned" | "degraded"),
            "{viewer:?}: {during}"
        );
        assert!(
            snapshot
                .faults
                .iter()
                .any(|fault| fault.kind == "partition" && fault.since_ms.abs_diff(4_000) <= 250)
        );
        // The gateways reconnect within 2.5 s, and the incident ends 3 s later.
        let (after, snapshot) = at(16_000);
        assert!(
            matches!(after, "converged" | "converging"),
            "{viewer:?}: {after}"
        );
        assert!(
            snapshot
                .faults
                .iter()
                .all(|fault| fault.kind != "partition")
        );
        assert_eq!(
            snapshots.last().expect("snapshots").verdict.state.name(),
            "converged",
            "{viewer:?}"
        );
        let events = snapshots.iter().flat_map(|snapshot| &snapshot.events);
        let kinds: BTreeSet<&str> = events.map(|event| event.kind.as_str()).collect();
        assert!(
            ["fault", "link", "verdict"]
                .iter()
                .all(|kind| kinds.contains(kind)),
            "{viewer:?}: {kinds:?}"
        );
    }
}

#[test]
fn recording_does_not_change_a_run_and_equal_seeds_have_equal_snapshots() {
    for seed in [3, 11] {
        let plan = Plan::from_seed(seed);
        let run = covey_simulator::world::run(&plan);
        let lines = || {
            let mut lines = Vec::new();
            let outcome = record_history(&plan, 500, None, |snapshot| {
                lines.push(serde_json::to_string(&snapshot).expect("plain data"));
                true
            });
            (outcome.trace, lines)
        };
        let (one, other) = (lines(), lines());
        assert_eq!((one.0, &one), (run.trace, &other), "seed {seed}");
        assert!(one.1.len() > 10);
    }
}

#[test]
fn a_suspended_gateway_has_an_old_report_and_a_stopped_one_has_none() {
    let mut plan = cut_off();
    plan.events = vec![
        Event {
            at_ms: 4_000,
            fault: Fault::Pause {
                node: 1,
                for_ms: 2_000,
            },
        },
        Event {
            at_ms: 7_000,
            fault: Fault::Crash { node: 2 },
        },
    ];
    let snapshots = record(&plan, None);
    let at = |ms: u64| {
        snapshots
            .iter()
            .find(|snapshot| snapshot.t_ms >= ms)
            .expect("recorded")
    };
    let paused = &at(5_500).gateways[1];
    assert!(paused.age_ms.is_some_and(|ms| ms > 1_000), "{paused:?}");
    assert_eq!(at(3_000).gateways[1].age_ms, Some(0));
    assert_eq!(at(7_600).gateways[2].age_ms, None);
    let crashed = at(11_000);
    assert!(
        crashed.gateways[2].age_ms.is_none() && crashed.verdict.state.name() == "degraded",
        "{:?}",
        crashed.verdict
    );
    assert!(crashed.faults.iter().any(|fault| fault.kind == "down"));
}

#[test]
fn a_bad_link_is_visible_from_a_third_gateway_and_in_the_global_view() {
    let mut plan = cut_off();
    plan.events.clear();
    plan.network.overrides.push(PathOverride {
        links: Cut::Pair { one: 1, other: 2 },
        delay_us: Some(40_000),
        jitter_us: Some(0),
        loss_ppm: Some(50_000),
        bytes_per_s: None,
    });

    for viewer in [None, Some(0)] {
        let snapshot = record(&plan, viewer).swap_remove(40);
        let [good, bad] = [0, 2].map(|peer| snapshot.gateways[1].links[peer].expect("a link"));
        assert_eq!((bad.rtt_us, bad.loss_permille), (Some(80_000), Some(50)));
        assert_eq!(good.loss_permille, Some(0));
        assert!(
            snapshot.network.propagation_p99_ms > Some(30.0),
            "{:?}",
            snapshot.network
        );
    }
}
