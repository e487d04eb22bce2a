//! Measurements of a constructed mesh of two gateways, second by second.

use super::*;
use crate::{Condition, LinkView, TrafficView};

#[derive(Default)]
struct Rig {
    meter: NetworkMeter,
    second: u64,
    rows: Vec<GatewayView>,
}

impl Rig {
    /// Runs a healthy mesh in which `change` alters the first gateway's row, and returns the last measurements.
    fn run(&mut self, seconds: u64, change: impl Fn(&mut GatewayView, u64)) -> NetworkView {
        let mut view = NetworkView::default();
        for _ in 0..seconds {
            self.second += 1;
            self.rows = vec![healthy(0), healthy(1)];
            change(&mut self.rows[0], self.second);

            let now_ms = self.second * 1_000;
            self.meter
                .complete_links(now_ms, &mut self.rows, &[true; 2]);
            view = self.meter.update(now_ms, &mut self.rows, &[true; 2]);
        }
        view
    }
}

fn healthy(index: usize) -> GatewayView {
    let mut row = GatewayView {
        name: index.to_string(),
        replica_id: index.to_string(),
        age_ms: Some(0),
        traffic: Some(TrafficView::default()),
        propagation: Some(vec![0; 21]),
        links: vec![None; 2],
        ..GatewayView::default()
    };
    row.health.condition = Condition::InSync;
    row.links[1 - index] = Some(LinkView {
        linked: true,
        last_seen_ms: Some(0),
        ..LinkView::default()
    });
    row
}

fn link(row: &mut GatewayView) -> &mut LinkView {
    row.links[1].as_mut().expect("a link")
}

#[test]
fn a_link_outside_the_sample_keeps_its_measurements_until_they_are_old() {
    let mut rig = Rig::default();
    rig.run(1, |row, _| {
        link(row).rtt_us = Some(80_000);
        link(row).loss_permille = Some(50);
    });

    for expected in [(Some(80_000), Some(50)), (None, None)] {
        rig.run(15, |_, _| {});
        let shown = link(&mut rig.rows[0]);
        assert_eq!((shown.rtt_us, shown.loss_permille), expected);
    }
}

#[test]
fn delays_and_traffic_cover_the_window_and_survive_a_restart() {
    // Each second has 98 ops that take 30 to 50 ms, and two beyond the last bucket.
    let count = |row: &mut GatewayView, seconds: u64| {
        row.traffic.as_mut().expect("counters").sent_bytes = 4_000 * seconds;
        let delays = row.propagation.as_mut().expect("counters");
        delays[12] = 98 * seconds;
        delays[20] = 2 * seconds;
    };
    let measured = |view: NetworkView| {
        (
            view.propagation_p50_ms,
            view.propagation_p99_ms,
            view.sent_bytes_per_s,
        )
    };
    let busy = (Some(41.0), Some(5_000.0), Some(2_000));

    let mut rig = Rig::default();
    assert_eq!(measured(rig.run(1, count)), (None, None, None));
    assert_eq!(measured(rig.run(19, count)), busy);
    assert_eq!(
        measured(rig.run(10, |row, _| count(row, 20))),
        (None, None, Some(0))
    );

    let restarted = rig.run(2, |row, second| {
        row.replica_id.push('b');
        count(row, second - 30);
    });
    assert_eq!(measured(restarted), busy);
}

#[test]
fn a_recovery_includes_a_lag_that_shows_late_and_is_not_replaced_by_a_brief_delay() {
    let lag = |row: &mut GatewayView, _: u64| row.health.condition = Condition::Lagging;
    let mut rig = Rig::default();
    rig.run(5, lag);
    assert_eq!(rig.run(5, |_, _| {}).last_recovery, None, "the start");

    let cut = rig.run(30, |row, _| link(row).linked = false);
    assert_eq!(cut.disrupted_ms, Some(29_000));
    rig.run(1, |_, _| {});
    rig.run(4, lag);
    rig.run(5, |_, _| {});
    rig.run(1, lag);

    let view = rig.run(5, |_, _| {});
    let recovery = RecoveryView {
        duration_ms: 6_000,
        disrupted_ms: 35_000,
        age_ms: 10_000,
    };
    assert_eq!(
        (view.disrupted_ms, view.last_recovery),
        (None, Some(recovery))
    );
}
