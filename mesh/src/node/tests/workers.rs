//! Hazards of worker records: late probes (P8), forced incarnations (R11), expiry of idle placements.

use covey_crdt::op::Op;

use super::*;
use crate::limits::EXPIRY_PERIOD;
use crate::mesh_event::DropReason;

#[test]
fn a_probe_that_started_before_the_engine_changed_has_no_effect_p8() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "old");
    net.run(50);
    let before = net.incarnation(1);
    net.probe(0, "new");
    net.place(0, [1, 2]);
    net.run(50);
    let late = Local::Probed {
        worker: worker(),
        started_at: before,
        boot_id: boot_id("old"),
        capacity_tokens: None,
    };
    net.input(1, Input::Local(late));
    net.run(50);
    assert_eq!(net.incarnation(0).boot_id, boot_id("new"));
    assert_eq!(
        net.count(1, |event| *event
            == MeshEvent::Dropped {
                reason: DropReason::Incarnation
            }),
        1
    );
    assert_eq!(net.blocks(0), 2);
}

#[test]
fn a_lower_restart_count_is_not_a_restart() {
    let mut net = Net::mesh(&["a"]);
    for boot_id in ["untracked-9", "untracked-10", "untracked-9", "untracked"] {
        net.probe(0, boot_id);
    }
    assert_eq!(net.incarnation(0).counter, 2);
    assert_eq!(net.incarnation(0).boot_id, boot_id("untracked-10"));
}

#[test]
fn forced_incarnations_do_not_count_as_a_flapping_boot_id() {
    let mut net = Net::mesh(&["a"]);
    net.probe(0, "boot");
    for _ in 0..10 {
        net.input(
            0,
            Input::Local(Local::RaiseIncarnation { worker: worker() }),
        );
    }
    net.probe(0, "restarted");
    assert_eq!(net.incarnation(0).counter, 12);
}

#[test]
fn a_forced_incarnation_keeps_the_boot_id_but_not_the_capacity_r11() {
    let mut net = Net::mesh(&["a", "b"]);
    net.input(
        0,
        Input::Local(Local::RaiseIncarnation { worker: worker() }),
    );
    assert_eq!(
        net.count(0, |event| *event
            == MeshEvent::Dropped {
                reason: DropReason::UnknownWorker
            }),
        1
    );
    let started_at = net.incarnation(0);
    let probed = Local::Probed {
        worker: worker(),
        started_at,
        boot_id: boot_id("boot"),
        capacity_tokens: Some(4_096),
    };
    net.input(0, Input::Local(probed));
    net.place(0, [1, 2, 3]);
    net.run(300);
    net.input(
        1,
        Input::Local(Local::RaiseIncarnation { worker: worker() }),
    );
    net.run(300);
    let record = net.nodes[0]
        .replica()
        .record(&worker())
        .expect("a record")
        .clone();
    assert_eq!(
        (record.incarnation.counter, record.incarnation.boot_id),
        (2, boot_id("boot"))
    );
    assert_eq!((record.capacity_tokens, net.blocks(0)), (None, 0));
    assert!(net.is_equal(0, 1));
}

/// Hazard: an operator drains a worker, and one of the gateways continues to send requests to it.
#[test]
fn labels_reach_all_gateways_and_only_a_drain_ends_with_the_engine() {
    let mut net = Net::mesh(&["a", "b"]);
    net.set_labels(0, &["early"]);
    let reason = DropReason::UnknownWorker;
    assert_eq!(
        net.count(0, |event| *event == MeshEvent::Dropped { reason }),
        1
    );

    net.probe(0, "t");
    net.set_labels(0, &["first"]);
    net.set_labels(1, &["last", "drained"]);
    let labels = |net: &Net| [0, 1].map(|nth| net.labels(nth).expect("a record"));
    assert_eq!(labels(&net), ["last drained"; 2]);

    net.input(
        0,
        Input::Local(Local::RaiseIncarnation { worker: worker() }),
    );
    net.run(300);
    assert_eq!(labels(&net), ["last drained"; 2], "the engine continues");
    net.probe(1, "restarted");
    net.run(300);
    assert_eq!(labels(&net), ["last"; 2]);
}

#[test]
fn two_engines_behind_one_address_do_not_raise_incarnations_forever() {
    let mut net = Net::mesh(&["a", "b"]);
    for nth in 0..40 {
        net.probe(0, if nth % 2 == 0 { "one" } else { "other" });
        net.run(100);
    }
    assert!(net.incarnation(1).counter <= 5, "{:?}", net.incarnation(1));
    assert!(net.count(0, |event| matches!(event, MeshEvent::BootIdFlaps { .. })) > 0);
}

/// Hazard: an idle placement never expires, or every gateway publishes its expiry.
#[test]
fn an_idle_placement_is_expired_once_by_the_owner_of_its_worker() {
    let mut net = Net::new(&[]);
    for name in ["a", "b", "c"] {
        net.add(
            NodeConfig {
                placement_ttl: Duration::from_secs(2),
                ..config(name)
            },
            Sizes::default(),
        );
    }
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        net.link(one, other);
    }
    net.run(3_000);
    net.probe(0, "t");
    net.run(50);
    net.place(1, [1, 2]);
    net.run(1_500);
    assert!((0..3).all(|nth| net.blocks(nth) == 2), "not idle yet");
    net.run(millis(EXPIRY_PERIOD) + 2_000);
    assert!((0..3).all(|nth| net.blocks(nth) == 0));
    let watermarks = |nth: usize| {
        net.nodes[nth]
            .own_ops(1)
            .iter()
            .filter(|(_, op)| matches!(op, Op::Watermark(_)))
            .count()
    };
    assert_eq!((0..3).map(watermarks).sum::<usize>(), 1);
    assert!(net.is_equal(0, 1) && net.is_equal(1, 2));
}
