//! Packet loss on the links between gateways.

use super::*;

/// Returns the texts of all events about incidents so far.
fn incident_events(rig: &Rig) -> Vec<&str> {
    let events = rig.snapshots.iter().flat_map(|snapshot| &snapshot.events);
    events
        .filter(|event| event.kind == "incident")
        .map(|event| event.text.as_str())
        .collect()
}

#[test]
fn lasting_loss_is_one_incident_even_if_the_measurement_dips() {
    let mut rig = Rig::running();
    rig.losses_permille.insert((3, 2), 48);
    let snapshot = rig.run(70);
    assert_eq!(listed(snapshot), [("link_lossy", "gw-2 ↔ gw-3 loses 5 %")]);
    assert!(snapshot.incidents[0].is_about_mesh);

    for loss_permille in [12, 25, 19, 30, 0, 0] {
        rig.losses_permille.insert((3, 2), loss_permille);
        rig.run(20);
    }
    assert_eq!(
        incident_events(&rig),
        [
            "One link between gateways keeps losing packets (gw-2 ↔ gw-3 loses 5 %)",
            "ended: One link between gateways keeps losing packets"
        ]
    );
    assert_eq!(rig.heal().1, [Verdict::Converged]);
}

#[test]
fn slight_loss_and_bursts_on_one_link_after_another_raise_no_incident() {
    let mut rig = Rig::running();
    rig.losses_permille.insert((0, 1), 19);
    for peer in 1..5 {
        // An idle link remembers a burst for a whole minute.
        rig.losses_permille.insert((peer, 0), 100);
        rig.run(61);
        rig.losses_permille.insert((peer, 0), 0);
    }
    assert_eq!(incident_events(&rig), [""; 0]);
}

#[test]
fn loss_is_noticed_in_a_large_mesh_whose_reports_only_sample_the_links() {
    let mut rig = Rig::running();
    rig.samples_links = true;
    for _ in 0..18 {
        rig.losses_permille = BTreeMap::from([((1, 2), 30), ((3, 4), 200)]);
        rig.run(1);
        rig.losses_permille.clear();
        rig.run(3);
    }

    let worst_first = "gw-3 ↔ gw-4 loses 20 %, gw-1 ↔ gw-2 loses 3 %";
    assert_eq!(listed(rig.run(1)), [("link_lossy", worst_first)]);
}
