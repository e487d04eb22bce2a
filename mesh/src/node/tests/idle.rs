//! Hazards of an idle mesh: it keeps sending, its reports become stale, or it reacts late to the first change.

use super::*;
use crate::input::{Register, RoutingStats};
use crate::limits::{EXCHANGE_PERIOD, HEARTBEAT_PERIOD, MAINTENANCE_PERIOD, PUSH_DELAY};

fn idle_mesh() -> Net {
    let mut net = Net::mesh(&["a", "b", "c", "d"]);
    net.probe(0, "t");
    net.input(0, Input::Local(Local::RoutingStats(Box::default())));
    net.run(10_000);
    net
}

#[test]
fn an_idle_gateway_sends_only_heartbeats_although_its_registers_change() {
    let mut net = idle_mesh();
    net.sent.clear();
    for round in 0..20 {
        let register = Register {
            name: "r".into(),
            value: [round].into(),
        };
        net.input(0, Input::Local(Local::Register(register)));
        net.run(millis(HEARTBEAT_PERIOD));
        assert!(net.nodes.iter().all(Node::is_idle));
    }
    let frames = net
        .sent
        .iter()
        .filter(|(from, to, _)| (*from, *to) == (0, 1));
    assert_eq!(
        frames.clone().count(),
        20 * 3,
        "exchange, summary and register"
    );
    let bytes: usize = frames.map(|(.., message)| message.encode().len()).sum();
    assert!(bytes < 20 * 500, "{bytes}");

    // What the summaries omit is still known (I12), also to a gateway that joins now.
    let late = net.join("e");
    for viewer in [1, late] {
        if viewer == late {
            net.link(0, late);
            net.run(500);
        }
        let report = net.nodes[viewer].view(net.now()).gateways.remove(1);
        assert_eq!(report.summary.routing, Some(RoutingStats::default()));
        assert!(report.workers.get(&worker()).expect("a row").age_ms <= millis(HEARTBEAT_PERIOD));
    }
}

#[test]
fn the_first_op_after_a_pause_does_not_wait_for_a_heartbeat() {
    for offset_ms in (0..millis(HEARTBEAT_PERIOD)).step_by(150) {
        let mut net = idle_mesh();
        net.cut(0, 3);
        net.run(10_000 + offset_ms);
        net.place(0, [1, 2]);
        net.run_until(millis(PUSH_DELAY) + 1, |net| net.blocks(1) == 2);
        net.run_until(
            millis(EXCHANGE_PERIOD) + 2 * millis(MAINTENANCE_PERIOD),
            |net| net.blocks(3) == 2,
        );
    }
}
