//! Restarts of engines that report no start time.

use covey_simulator::compare::Method;
use covey_simulator::scenario::{Event, Fault, FeedPlan, Plan};
use covey_simulator::workload::Source;
use covey_simulator::world::{RunOptions, World};

/// Drains worker 0 before the faults begin. Returns its final incarnation at each gateway, and whether it is drained.
fn run(feeds: Option<FeedPlan>, faults: &[(u64, Fault)]) -> Vec<(u64, bool)> {
    let mut serving = Plan::from_seed(2).serving.unwrap();
    serving.workload = Source::Short {
        per_s: vec![10],
        clients: vec![Default::default()],
    };
    serving.groups.clear();
    serving.engine = Default::default();
    serving.engine.omits_start_time = true;
    serving.method = if feeds.is_some() {
        Method::CoveyEvents
    } else {
        Method::Covey
    };

    let drain = [(
        8_000,
        Fault::Drain {
            worker: 0,
            grace_ms: 0,
        },
    )];
    let plan = Plan {
        nodes: 4,
        workers: 2,
        capacity_tokens: 800,
        faults_ms: 45_000,
        serving: Some(serving),
        feeds,
        events: drain
            .iter()
            .chain(faults)
            .map(|&(at_ms, fault)| Event { at_ms, fault })
            .collect(),
        ..Plan::default()
    };
    let mut world = World::new(plan, RunOptions::default());
    world.run_to_end();
    assert_eq!(world.outcome().violations, []);

    let records = world
        .running()
        .map(|(_, node, _)| node.replica().records().next().unwrap().1);
    records
        .map(|record| {
            (
                record.incarnation.counter,
                record
                    .meta
                    .as_ref()
                    .is_some_and(|meta| !meta.labels.is_empty()),
            )
        })
        .collect()
}

#[test]
fn each_restart_counts_once_and_ends_the_drain() {
    let outage = Fault::WorkersDown {
        worker: 0,
        count: 1,
        for_ms: 3_000,
    };
    let block_owner = Fault::BlockOwner {
        worker: 0,
        for_ms: 10_000,
    };

    for feeds in [None, Some(FeedPlan::RELIABLE)] {
        let faults = [(11_000, block_owner), (12_000, outage), (35_000, outage)];
        assert_eq!(run(feeds, &faults), [(3, false); 4]);
    }
}

#[test]
fn failed_scrapes_and_new_owners_do_not_end_a_drain() {
    let faults = [
        (
            10_000,
            Fault::BlockOwner {
                worker: 0,
                for_ms: 8_000,
            },
        ),
        (
            25_000,
            Fault::FreezeOwners {
                worker: 0,
                for_ms: 8_000,
            },
        ),
    ];
    assert_eq!(run(None, &faults), [(1, true); 4]);
}

#[test]
fn a_gap_in_discovery_ends_a_drain_only_if_a_new_engine_appears() {
    let listed_by = |nodes| Fault::ListedBy { worker: 0, nodes };
    let mut faults = vec![(10_000, listed_by(0)), (31_000, listed_by(u64::MAX))];
    assert_eq!(run(None, &faults), [(1, true); 4]);

    faults.insert(1, (30_000, Fault::WorkerRestart { worker: 0 }));
    assert_eq!(run(None, &faults), [(2, false); 4]);
}
