//! Every kind of invalid plan is rejected with the field and the valid values. Every drawn plan is valid and survives
//! JSON.

use super::super::{Broken, Cut, Event, Fault, NetworkPlan, SendQueuePlan, Slow};
use super::*;

fn plan() -> Plan {
    Plan {
        nodes: 5,
        workers: 3,
        faults_ms: 8_000,
        starts_ms: Vec::new(),
        offsets_ms: Vec::new(),
        drifts_ppm: Vec::new(),
        slow: Vec::new(),
        broken: Vec::new(),
        events: Vec::new(),
        network: NetworkPlan::default(),
        sizes: covey_mesh::limits::Sizes::default(),
        ..Plan::from_seed(1)
    }
}

fn error(change: impl FnOnce(&mut Plan)) -> String {
    let mut plan = plan();
    assert_eq!(plan.check(), Ok(()));
    change(&mut plan);
    plan.check().expect_err("an invalid plan").to_string()
}

fn event(fault: Fault) -> impl FnOnce(&mut Plan) {
    move |plan| {
        plan.events = vec![
            Event {
                at_ms: 1,
                fault: Fault::Heal
            };
            3
        ];
        plan.events.push(Event { at_ms: 2, fault });
    }
}

#[test]
fn a_node_that_does_not_exist_is_reported_with_its_field() {
    let text = error(event(Fault::Step { node: 9, ms: 1 }));
    assert!(
        text.ends_with("events[3].fault.step.node is 9, but there are 5 nodes (0 to 4)"),
        "{text}"
    );
    let text = error(event(Fault::Flap {
        cut: Cut::OneWay { from: 0, to: 5 },
        on_ms: 1,
        off_ms: 1,
        for_ms: 9,
    }));
    assert!(
        text.contains("events[3].fault.flap.cut.one-way.to is 5"),
        "{text}"
    );
    let text = error(event(Fault::Reset { node: 4, worker: 3 }));
    assert!(
        text.contains("events[3].fault.reset.worker is 3, but there are 3 workers (0 to 2)"),
        "{text}"
    );
    let text = error(event(Fault::Cut {
        cut: Cut::Split { side: 1 << 5 },
        for_ms: 1,
    }));
    assert!(
        text.contains("events[3].fault.cut.cut.split.side selects nodes that do not exist"),
        "{text}"
    );
    let text = error(event(Fault::Deploy {
        worker: 1,
        count: 3,
        is_reported: true,
    }));
    assert!(text.contains("is 3, but there are 3 workers"), "{text}");
}

#[test]
fn the_reported_field_of_every_fault_is_a_path_in_the_json() {
    let cut = Cut::Pair { one: 7, other: 7 };
    let faults = [
        Fault::Cut { cut, for_ms: 1 },
        Fault::Crash { node: 7 },
        Fault::Restart { node: 7 },
        Fault::Leave { node: 7 },
        Fault::Pause { node: 7, for_ms: 1 },
        Fault::Restore {
            node: 7,
            after_ms: 1,
        },
        Fault::Clone { node: 7, of: 0 },
        Fault::SameName { node: 7, of: 0 },
        Fault::NewerVersion { node: 7, for_ms: 1 },
        Fault::Freeze {
            node: 7,
            for_ms: 1,
            catches_up: true,
        },
        Fault::Suspect {
            node: 7,
            of: 0,
            for_ms: 1,
        },
        Fault::MemberFlap {
            node: 7,
            every_ms: 1,
            for_ms: 1,
        },
        Fault::StaleMember { node: 7 },
        Fault::WorkerRestart { worker: 7 },
        Fault::WorkerOldBootId {
            worker: 7,
            process: 0,
        },
        Fault::Unsubscribe { node: 0, worker: 7 },
        Fault::Raise { node: 0, worker: 7 },
        Fault::WorkerFlap {
            worker: 7,
            for_ms: 1,
        },
        Fault::Remove {
            worker: 7,
            for_ms: 1,
        },
        Fault::Deploy {
            worker: 7,
            count: 1,
            is_reported: true,
        },
        Fault::Capacity {
            worker: 7,
            tokens: 1,
        },
    ];
    for fault in faults {
        let text = error(event(fault));
        let place = text
            .split("events[3].")
            .nth(1)
            .and_then(|rest| rest.split(' ').next())
            .expect("a field");
        let json = serde_json::to_value(Event { at_ms: 0, fault }).expect("plain fields");
        let found = place
            .split('.')
            .try_fold(&json, |value, field| value.get(field));
        assert_eq!(found, Some(&serde_json::json!(7)), "{text}");
    }
}

#[test]
fn sizes_out_of_range_are_rejected_with_the_valid_range() {
    assert!(error(|plan| plan.nodes = 1).contains("nodes is 1, but must be between 2 and 320"));
    assert!(error(|plan| plan.nodes = 321).contains("nodes is 321, but must be between 2 and 320"));
    assert!(
        error(|plan| plan.workers = 5_000)
            .contains("workers is 5000, but must be between 1 and 4096")
    );
    assert!(error(|plan| plan.ops_per_min = 0).contains("ops_per_min is 0"));
    assert!(
        error(|plan| plan.hash_bits = 65).contains("hash_bits is 65, but must be between 1 and 64")
    );
    assert!(
        error(|plan| plan.sizes.replica_ids = 5)
            .contains("sizes.replica_ids is 5, but must be between 6 and")
    );
    assert!(
        error(|plan| plan.offsets_ms = vec![0; 4])
            .contains("offsets_ms has 4 entries, but there are 5 nodes")
    );
    assert!(
        error(|plan| plan.starts_ms = vec![9_000; 5])
            .contains("starts_ms[0] is 9000, after faults_ms = 8000")
    );
    assert!(
        error(|plan| plan.network.break_chance = f64::NAN)
            .contains("network.break_chance is NaN, but must be between 0 and 1")
    );
    let queues = SendQueuePlan {
        nodes: vec![0, 5],
        bytes: 1,
        bytes_per_s: 1,
    };
    assert!(
        error(|plan| plan.network.queues = Some(queues)).contains("network.queues.nodes[1] is 5")
    );
    let slow = Slow {
        node: 0,
        every_ms: 10,
        for_ms: 10,
    };
    assert!(
        error(|plan| plan.slow = vec![slow])
            .contains("slow[0].every_ms is 10, but must be between 11 and")
    );
}

#[test]
fn a_late_event_and_a_broken_majority_are_rejected() {
    let late = Event {
        at_ms: 8_001,
        fault: Fault::Heal,
    };
    assert!(
        error(|plan| plan.events = vec![late])
            .contains("events[0].at_ms is 8001, but faults end at faults_ms")
    );
    let broken = |node| Broken {
        node,
        defect: Defect::Dead,
    };
    let many = vec![broken(0), broken(1), broken(2)];
    assert!(
        error(|plan| plan.broken = many).contains("broken has 3 of 5 nodes: at most a minority")
    );
    assert!(
        error(|plan| plan.broken = vec![broken(1), broken(1)])
            .contains("broken[1].node is 1, which is already")
    );
    let slight = Broken {
        node: 0,
        defect: Defect::Clock { ms: -300 },
    };
    assert!(error(|plan| plan.broken = vec![slight]).contains("broken[0].defect.clock.ms is -300"));
}

#[test]
fn every_drawn_plan_is_valid_and_survives_json() {
    for seed in (0..500).chain(900..1_000) {
        let plan = Plan::from_seed(seed);
        assert_eq!(plan.check(), Ok(()), "seed {seed}");
        let text = serde_json::to_string(&plan).expect("plain fields");
        assert_eq!(
            serde_json::from_str::<Plan>(&text).ok(),
            Some(plan),
            "seed {seed}"
        );
    }
}

#[test]
fn an_unknown_field_is_rejected() {
    let mut json = serde_json::to_value(plan()).expect("plain fields");
    json["networks"] = serde_json::json!({});
    let text = serde_json::from_value::<Plan>(json)
        .expect_err("an unknown field")
        .to_string();
    assert!(text.contains("networks"), "{text}");
}

#[test]
fn invalid_clients_and_engines_are_reported_with_their_field() {
    let serving = Plan::from_seed(2).serving.expect("every third seed");
    let with =
        |change: fn(&mut Serving)| error(|plan| change(plan.serving.insert(serving.clone())));
    assert!(with(|it| it.from_ms = 8_001).contains("serving.from_ms is 8001"));
    assert!(with(|it| it.engine.running_max = 0).contains("serving.engine.running_max is 0"));
    assert!(with(|it| it.engine.cache.groups.clear()).contains("serving.engine.cache.groups"));
    let text = error(event(Fault::WorkersDown {
        worker: 1,
        count: 3,
        for_ms: 1,
    }));
    assert!(
        text.contains("workers-down.worker + count - 1 is 3"),
        "{text}"
    );
}
