//! Hazards of load: a turn that encodes megabytes delays everything else, and a peer fills the memory (I9).

use serde_bytes::ByteBuf;

use super::*;
use crate::limits::{
    FRAME_BYTES_MAX, LOGS_MAX, PULL_BYTES_MAX, PUSH_BYTES_PER_TURN, REPLIES_PER_REQUEST,
    REPLY_BYTES,
};
use crate::wire::Ops;

/// Places chains without common blocks.
fn place_chains(net: &mut Net, nth: usize, chains: u64, blocks: u64) {
    for chain in 0..chains {
        net.place(nth, (chain << 20)..(chain << 20) + blocks);
    }
}

fn most(net: &Net, class: Class) -> usize {
    net.turn_bytes.get(&class).copied().unwrap_or(0)
}

#[test]
fn pushes_stay_within_their_budget_per_turn_i9() {
    for (chains, blocks) in [(40, 10_000), (8_000, 2)] {
        let mut net = Net::mesh(&["a", "b", "c"]);
        net.probe(0, "t");
        net.run(50);
        net.turn_bytes.clear();
        place_chains(&mut net, 0, chains, blocks);
        net.run(50);
        let most = most(&net, Class::Push);
        assert!(
            most > PUSH_BYTES_PER_TURN / 2 && most <= PUSH_BYTES_PER_TURN + FRAME_BYTES_MAX,
            "{most}"
        );
        net.run(600);
        assert!(net.is_equal(0, 1) && net.is_equal(0, 2));
    }
}

#[test]
fn replies_to_pulls_stay_within_their_budget_per_turn_i9() {
    for (chains, blocks) in [(40, 10_000), (16_000, 2)] {
        let mut net = Net::mesh(&["a", "b"]);
        net.probe(0, "t");
        net.run(50);
        net.cut(0, 1);
        place_chains(&mut net, 0, chains, blocks);
        net.run(50);
        net.turn_bytes.clear();
        net.link(0, 1);
        net.run(8_000);
        assert!(
            most(&net, Class::Control) < 2_000,
            "heartbeats have their queue to themselves"
        );
        let most = most(&net, Class::Repair);
        assert!(
            most > PULL_BYTES_MAX / 2 && most <= PULL_BYTES_MAX + FRAME_BYTES_MAX / 2,
            "{chains}: {most}"
        );
        assert!(net.is_equal(0, 1), "{chains}: {:?}", net.mesh_events[1]);
        assert_eq!(
            net.count(1, |event| matches!(event, MeshEvent::RepairStarted { .. })),
            0
        );
    }
}

#[test]
fn replies_of_a_repair_session_stay_within_their_budget_per_turn_i9() {
    for (chains, blocks) in [(40, 10_000), (8_000, 2)] {
        let mut net = Net::new(&["a"]);
        net.run(3_200);
        net.probe(0, "t");
        place_chains(&mut net, 0, chains, blocks);
        net.run(50);
        net.turn_bytes.clear();
        let b = net.join("b");
        net.link(0, b);
        net.run(3_000);
        let most = most(&net, Class::Repair);
        let budget = REPLIES_PER_REQUEST as usize * (REPLY_BYTES + 8 * 4_096);
        assert!(
            most > REPLY_BYTES / 2 && most <= budget,
            "{chains}: {most} bytes"
        );
        assert!(net.is_equal(0, b), "{:?}", net.mesh_events[b]);
    }
}

/// Hazard: a peer with a gap sends ops until the memory is full.
#[test]
fn held_ops_are_bounded_in_bytes_and_dropped_ones_are_pulled_i9() {
    let held_bytes = 2_000;
    let mut net = Net::mesh_of(
        &["a", "b"],
        Sizes {
            held_bytes,
            ..Sizes::default()
        },
    );
    net.probe(0, "t");
    net.run(50);
    net.pause_pushes(0, 1);
    let first = net.seq(0, 0) + 1;
    place_chains(&mut net, 0, 200, 2);
    // All ops but the first one arrive.
    for (seq, op) in net.nodes[0].own_ops(first + 1) {
        let ops = vec![bare_row(&op)];
        net.deliver(
            0,
            1,
            &Message::Ops(Box::new(Ops {
                replica_id: net.replica_id(0).into(),
                first: seq,
                ops,
                ..Ops::default()
            })),
        );
        assert!(net.nodes[1].held_bytes() <= held_bytes);
    }
    assert!(net.nodes[1].held_ops() > 5, "there is room for some");
    assert!(net.count(1, |event| matches!(event, MeshEvent::HeldOpsDropped { .. })) > 0);
    net.run(1_000);
    assert!(net.is_equal(0, 1));
    assert_eq!((net.nodes[1].held_ops(), net.nodes[1].held_bytes()), (0, 0));
}

/// Hazard: each log that a peer names costs memory, and a faulty peer names new ones forever.
#[test]
fn logs_that_only_a_peer_names_are_bounded_and_forgotten_with_it_i9() {
    let mut net = Net::mesh(&["a", "b"]);
    for round in 0..10_u128 {
        let replica_ids =
            (0..1_000).map(|nth| (ReplicaId::new(EPOCH_MS, 1 + round * 1_000 + nth), 5));
        let replica_ids = ByteBuf::from(crate::version_vector::encode_positions(replica_ids));
        let exchange = crate::wire::Exchange {
            name: "b".to_owned(),
            cluster: "test".to_owned(),
            phase: 1,
            replica_ids,
            ..crate::wire::Exchange::default()
        };
        net.deliver(1, 0, &Message::Exchange(Box::new(exchange)));
    }
    let named = |net: &Net| {
        net.nodes[0]
            .logs
            .gateways
            .claims_by(net.now(), net.replica_id(1))
            .count()
    };
    assert!((1_000..=LOGS_MAX).contains(&named(&net)), "{}", named(&net));
    net.cut(0, 1);
    assert_eq!(named(&net), 0);
}
