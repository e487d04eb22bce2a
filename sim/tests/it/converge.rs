//! I10 is violated if a mesh cannot converge: in this plan, gateways connect again too late.

use covey_simulator::scenario::{Cut, Event, Fault, LinkPlan, Plan};
use covey_simulator::world::run;

fn plan(redial_ms: (u64, u64)) -> Plan {
    let cut = Fault::Cut {
        cut: Cut::Split { side: 1 },
        for_ms: 5_000,
    };
    let json = serde_json::json!({
        "seed": 1, "nodes": 3, "workers": 2, "capacity_tokens": 64_000, "sessions": 3, "depth_max": 8,
        "ops_per_min": 1_200, "faults_ms": 8_000, "hash_bits": 64, "idle_ms": 3_600_000, "network": { "delay_ms": 1 },
    });
    let plan: Plan = serde_json::from_value(json).unwrap();
    let links = LinkPlan {
        redial_ms,
        ..LinkPlan::default()
    };
    Plan {
        events: vec![Event {
            at_ms: 2_000,
            fault: cut,
        }],
        links,
        ..plan
    }
}

#[test]
fn a_mesh_that_does_not_converge_in_time_violates_i10() {
    let sound = run(&plan((700, 1_300)));
    assert!(
        sound.violations.is_empty() && sound.converged_ms.is_some(),
        "{:?}",
        sound.violations
    );
    let partitioned = run(&plan((60_000, 60_000)));
    let first = partitioned
        .violations
        .first()
        .expect("the groups do not connect again");
    assert!(
        first.invariant == "I10" && first.message.contains("differ"),
        "{first:?}"
    );
}
