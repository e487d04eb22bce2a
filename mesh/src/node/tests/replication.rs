//! Hazards of replication: gaps, long chains, blocked peers, meshes that were founded separately, lost ops.

use super::*;
use crate::class::Class;
use crate::input::Member;

#[test]
fn ops_arrive_at_every_peer_and_states_are_equal() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.probe(0, "boot");
    net.run(20);
    for nth in 0..30 {
        net.place(nth as usize % 3, (0..=nth).map(|block| block * 7));
        net.run(3);
    }
    net.run(500);
    assert!(net.is_equal(0, 1) && net.is_equal(1, 2));
    assert_eq!(net.nodes[2].replica().counts().blocks, 30);
    assert_eq!(
        net.count(0, |event| matches!(
            event,
            MeshEvent::RepairStarted { .. } | MeshEvent::Pulled { .. }
        )),
        0
    );
}

/// Hazard: a chain of a megabyte of hashes is encoded in one turn, or never arrives.
#[test]
fn a_very_long_chain_arrives_in_bounded_frames() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "boot");
    net.run(20);
    net.place(0, 0..131_072);
    net.run(1_000);
    assert!(net.is_equal(0, 1));
    assert_eq!(net.nodes[1].replica().counts().blocks, 131_072);
}

#[test]
fn a_blocked_peer_receives_the_missed_ops_when_it_is_writable_again() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "boot");
    net.run(20);
    net.input(0, Input::Link(Link::Blocked(net.replica_id(1))));
    net.sent.clear();
    for nth in 1..50 {
        net.place(0, 0..nth);
        net.run(2);
    }
    let pushed = |net: &Net| {
        net.sent
            .iter()
            .filter(|(from, _, message)| *from == 0 && matches!(message, Message::Ops(_)))
            .count()
    };
    assert_eq!(pushed(&net), 0);
    net.input(0, Input::Link(Link::Writable(net.replica_id(1))));
    net.run(300);
    assert!(net.is_equal(0, 1) && pushed(&net) <= 5);
}

#[test]
fn a_broken_link_leaves_a_gap_that_is_pulled() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.probe(0, "boot");
    net.run(20);
    net.cut(0, 1);
    for nth in 1..20 {
        net.place(0, 0..nth);
        net.run(2);
    }
    // The third gateway forwards what the first one cannot send directly.
    net.run(700);
    assert!(net.is_equal(0, 1), "{:?}", net.mesh_events[1]);
    net.link(0, 1);
    net.place(0, 0..30);
    net.run(700);
    assert!(net.is_equal(0, 1) && net.is_equal(1, 2));
}

#[test]
fn two_meshes_that_were_founded_separately_merge() {
    let mut net = Net::new(&["a", "b", "c", "d"]);
    net.link(0, 1);
    net.link(2, 3);
    net.run(3_000);
    for nth in [0, 2] {
        net.probe(nth, "boot");
        net.run(10);
        net.place(nth, [5, 6, 7 + nth as u64]);
    }
    net.run(500);
    for (one, other) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        net.link(one, other);
    }
    net.run(2_000);
    assert!(
        (1..4).all(|nth| net.is_equal(0, nth)),
        "{:?}",
        net.mesh_events
    );
    assert_eq!(
        net.nodes[3].replica().counts().blocks,
        4,
        "two common blocks and one of each side"
    );
}

/// Hazard I10: a replica waits forever for an op that was lost with its writer.
#[test]
fn an_op_that_was_lost_with_its_writer_does_not_keep_a_replica_dirty() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.probe(0, "boot");
    net.run(20);
    // The first gateway publishes an op that no peer receives, serves a repair session, and is gone.
    for other in 1..3 {
        net.input(0, Input::Link(Link::Blocked(net.replica_id(other))));
    }
    net.place(0, [1, 2, 3]);
    let joined = net.add(config("d"), Sizes::default());
    net.link(0, joined);
    net.run(400);
    assert_eq!(net.nodes[joined].replica().counts().blocks, 3);
    net.cut(0, joined);
    net.cut(0, 1);
    net.cut(0, 2);
    net.link(1, joined);
    net.link(2, joined);
    net.run(10_000);
    assert!((1..3).all(|nth| net.nodes[nth].phase() == Phase::Clean));
    net.run(70_000);
    assert!(
        net.is_equal(1, joined) && net.is_equal(2, joined),
        "the periodic session transfers the block (P9)"
    );
}

#[test]
fn load_registers_of_a_peer_that_is_not_live_are_withdrawn() {
    let mut net = Net::mesh(&["a", "b"]);
    let load = crate::input::Load {
        requests: 3,
        queued_tokens: 9,
        ..Default::default()
    };
    net.input(
        0,
        Input::Local(Local::Load {
            worker: worker(),
            load,
        }),
    );
    net.run(10);
    let seen = |net: &Net| {
        net.nodes[1]
            .view(MonoTime::from_ms(net.now_ms))
            .loads
            .get(&worker())
            .copied()
    };
    assert_eq!(seen(&net), Some(load));
    net.input(1, Input::Member(Member::Down(net.replica_id(0))));
    assert_eq!(seen(&net), None);
    assert_eq!(Class::ALL.len(), 3);
}
