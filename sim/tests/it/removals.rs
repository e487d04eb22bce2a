//! Workers that are gone are removed (R5), and workers that are only cut off are not (I22).

use std::path::Path;

use covey_simulator::scenario::file::{Overrides, Scenario};
use covey_simulator::scenario::{Cut, Event, Fault, Plan};
use covey_simulator::world::{Checks, RunOptions, World};

const MINUTE_MS: u64 = 60_000;

fn start(mut plan: Plan, faults: Vec<(u64, Fault)>) -> World {
    let events = faults
        .into_iter()
        .map(|(at_ms, fault)| Event { at_ms, fault });
    plan.events = events.collect();
    plan.events.sort_by_key(|event| event.at_ms);

    let options = RunOptions {
        checks: Checks::AtEnd,
        ..RunOptions::default()
    };
    World::new(plan, options)
}

fn run_until(world: &mut World, at_ms: u64) {
    while world.now_us() < at_ms * 1_000 && world.step() {}
    assert_eq!(world.outcome().violations, []);
}

/// Cuts two zones apart. The near zone's discovery then drops the far workers, and its gateways restart one after the
/// other, so that they remember nothing about the far zone.
pub(crate) fn assert_cut_leaves_no_trace(minutes: u64) {
    const NEAR: u64 = 0b0011;
    const FAR: u64 = 0b1100;
    const FAR_WORKERS: [usize; 2] = [2, 3];

    let text = "gateways = 4
        workers = 4
        zone = [{ name = 'near' }, { name = 'far' }]
        group = [{ name = 'near-gpus', zone = 'near' }, { name = 'far-gpus', zone = 'far' }]
        workload = { zone = 'far', sessions = '0.2/s', turns = 1, prompt_tokens = 200, output_tokens = 2 }";
    let scenario = Scenario::parse(text, Path::new("test"), Overrides::default()).unwrap();
    let for_ms = minutes * MINUTE_MS;
    let plan = Plan {
        faults_ms: for_ms + 2 * MINUTE_MS,
        ..scenario.plan
    };

    let cut = Cut::Split { side: NEAR };
    let drain = Fault::Drain {
        worker: 3,
        grace_ms: 0,
    };
    let mut faults = vec![(20_000, drain), (30_000, Fault::Cut { cut, for_ms })];
    for worker in FAR_WORKERS {
        faults.push((40_000, Fault::ListedBy { worker, nodes: FAR }));
    }
    for (node, at_ms) in [(0, for_ms / 2), (1, for_ms / 2 + 20_000)] {
        faults.push((at_ms, Fault::Crash { node }));
        faults.push((at_ms + 2_000, Fault::Restart { node }));
    }

    let mut world = start(plan, faults);
    world.run_to_end();
    assert_eq!(world.outcome().violations, []);
    assert!(world.outcome().converged_ms.is_some());

    for (_, node, _) in world.running() {
        let records: Vec<_> = node.replica().records().collect();
        let incarnations = records.iter().map(|(_, record)| record.incarnation.counter);
        assert_eq!(Vec::from_iter(incarnations), [1; 4]);

        let (drained, record) = records[3];
        assert_eq!(record.meta.as_ref().unwrap().labels, ["drained".into()]);
        assert!(
            node.replica()
                .holders()
                .any(|(worker, _, placed)| worker != drained && placed.blocks() > 0)
        );
    }
}

/// Replaces each of 100 workers every 10 minutes, and crashes one of three gateways every 7 minutes.
pub(crate) fn assert_replacements_leave_memory_flat(minutes: u64, tombstones: usize) {
    const WORKERS: usize = 100;
    const REPLACEMENT_MS: u64 = 10 * MINUTE_MS / WORKERS as u64;

    let faults_ms = minutes * MINUTE_MS;
    let mut plan = Plan {
        nodes: 3,
        workers: WORKERS,
        capacity_tokens: 2_000,
        sessions: 50,
        depth_max: 8,
        ops_per_min: 120,
        faults_ms,
        ..Plan::default()
    };
    plan.sizes.tombstones = tombstones;

    let mut faults = Vec::new();
    for (nth, at_ms) in (5_000..faults_ms)
        .step_by(REPLACEMENT_MS as usize)
        .enumerate()
    {
        let worker = nth % WORKERS;
        faults.push((
            at_ms,
            Fault::Deploy {
                worker,
                count: 1,
                is_reported: false,
            },
        ));
    }
    for (nth, at_ms) in (MINUTE_MS..faults_ms)
        .step_by(7 * MINUTE_MS as usize)
        .enumerate()
    {
        let node = nth % plan.nodes;
        faults.push((at_ms, Fault::Crash { node }));
        faults.push((at_ms + 20_000, Fault::Restart { node }));
    }

    let mut world = start(plan, faults);
    for minute in 1..=minutes {
        run_until(&mut world, minute * MINUTE_MS);

        // A replaced worker stays for about a minute, in which ten others are replaced.
        for (_, node, _) in world.running() {
            let counts = node.replica().counts();
            let is_flat = counts.workers <= 115
                && counts.removed <= tombstones as u64
                && counts.holders <= 4 * counts.workers;
            assert!(is_flat, "minute {minute}: {counts:?}");
        }
    }

    world.run_to_end();
    let outcome = world.outcome();
    assert_eq!(outcome.violations, []);
    assert!(outcome.converged_ms.is_some());
    assert!(outcome.coverage_counters["unlisted-removed"] >= 10 * (minutes - 2));
    assert_eq!(outcome.coverage_counters.get("dropped-limit"), None);
}

#[test]
fn a_cut_in_which_discovery_drops_the_far_side_and_gateways_restart_leaves_no_trace() {
    assert_cut_leaves_no_trace(4);
}

#[test]
fn replacements_with_crashing_gateways_hit_no_limit_and_leave_memory_flat() {
    assert_replacements_leave_memory_flat(20, 50);
}
