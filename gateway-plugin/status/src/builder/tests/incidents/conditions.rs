//! The gateways' conditions, which must agree with the incidents.

use super::*;
use crate::Condition::{
    self, InSync, Isolated, Lagging, Left, LinkDown, Syncing, Unknown, Unreachable,
};

fn conditions(snapshot: &MeshSnapshot) -> Vec<Condition> {
    snapshot
        .gateways
        .iter()
        .map(|row| row.health.condition)
        .collect()
}

#[test]
fn broken_links_show_in_the_conditions_the_reporting_gateways_and_the_recovery() {
    let check =
        |one_side: &[usize], other_side: &[usize], expected: [Condition; 5], reporting: u64| {
            let mut rig = Rig::running();
            rig.cut(one_side, other_side);
            let snapshot = rig.run(10);
            assert_eq!(conditions(snapshot), expected);
            assert!(snapshot.incidents[0].is_about_mesh);
            assert_eq!(
                (
                    snapshot.network.reporting_gateways,
                    snapshot.network.expected_gateways
                ),
                (reporting, 5)
            );

            rig.heal();
            let recovery = rig.run(1).network.last_recovery.expect("a recovery");
            assert_eq!(
                (recovery.duration_ms, recovery.disrupted_ms),
                (1_000, 8_000)
            );
        };

    check(
        &[0, 1, 2],
        &[3, 4],
        [InSync, InSync, InSync, Unreachable, Unreachable],
        3,
    );
    check(
        &[0],
        &[1, 2, 3, 4],
        [Isolated, Unreachable, Unreachable, Unreachable, Unreachable],
        1,
    );
    check(&[1], &[2], [InSync, LinkDown, LinkDown, InSync, InSync], 5);
}

#[test]
fn a_silence_grows_with_the_clock_even_if_second_hand_reports_understate_it() {
    let mut rig = Rig::running();
    rig.cut(&[0, 1, 2, 3], &[4]);
    rig.run(10);

    // The reports date the last contact five seconds too late.
    rig.cuts.values_mut().for_each(|second| *second += 5);
    assert_eq!(rig.run(10).gateways[4].health.silent_ms, Some(19_100));

    rig.heal();
    rig.cut(&[0, 1, 2, 3], &[4]);
    assert_eq!(rig.run(5).gateways[4].health.silent_ms, Some(4_100));
}

#[test]
fn the_events_describe_a_partition_only_once() {
    let mut rig = Rig::running();
    rig.cut(&[0, 1, 2], &[3, 4]);
    let summary = rig.run(10).incidents[0].summary.clone();

    let events = rig.snapshots.iter().flat_map(|snapshot| &snapshot.events);
    let texts: Vec<&str> = events.map(|event| event.text.as_str()).collect();
    assert!(texts.contains(&"now partitioned"), "{texts:?}");
    let mentions = texts.iter().filter(|text| text.contains(&summary));
    assert_eq!(mentions.count(), 1, "{texts:?}");
}

#[test]
fn a_gateway_that_has_shut_down_is_not_missed() {
    let mut rig = Rig::running();
    rig.left = Some(4);
    rig.cut(&[4], &[0, 1, 2, 3]);

    let snapshot = rig.run(10);
    assert_eq!(conditions(snapshot), [InSync, InSync, InSync, InSync, Left]);
    assert_eq!(
        (
            snapshot.network.expected_gateways,
            snapshot.network.disrupted_ms
        ),
        (4, None)
    );
}

#[test]
fn a_cause_outranks_the_lag_and_an_old_report_proves_nothing() {
    let condition = |view: &MeshView| {
        let snapshot = SnapshotBuilder::default().snapshot(input(0, view, None, &BTreeMap::new()));
        conditions(&snapshot)[2]
    };

    let mut view = mesh();
    change(&mut view, 2, |summary| {
        summary.peers[0].lag_ms = Some(4_000)
    });
    assert_eq!(condition(&view), Lagging);
    change(&mut view, 2, |summary| summary.phase = Phase::Dirty);
    assert_eq!(condition(&view), Syncing);
    view.gateways[2].age_ms = 9_000;
    assert_eq!(condition(&view), Unknown);
}
