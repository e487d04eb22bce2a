//! Hazards of replica IDs: restored snapshots (R3) and cloned machines (P12).

use std::collections::BTreeSet;

use serde_bytes::ByteBuf;

use super::*;
use crate::input::Load;
use crate::version_vector::encode_positions;
use crate::wire::Exchange;

/// A mesh in which `a` has published placements, and a copy of `a` before the last three of them.
fn with_snapshot() -> (Net, Node) {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.probe(0, "t");
    net.place(0, [1, 2]);
    net.run(300);
    let snapshot = net.nodes[0].clone();
    for chain in 10..13 {
        net.place(0, [chain]);
        net.run(10);
    }
    net.run(300);
    assert!(net.is_equal(0, 1) && net.is_equal(0, 2));
    (net, snapshot)
}

/// The machine of `a` crashes and continues from a snapshot.
fn restore(net: &mut Net, snapshot: Node) {
    for other in 1..3 {
        net.cut(0, other);
    }
    net.nodes[0] = snapshot;
    for other in 1..3 {
        net.input(0, Input::Link(Link::Down(net.replica_id(other))));
    }
}

/// Hazard: a restored gateway gives numbers to its ops that other ops have, and its peers ignore them.
#[test]
fn a_gateway_restored_from_a_snapshot_takes_a_new_replica_id_and_keeps_its_replica_r3() {
    let (mut net, snapshot) = with_snapshot();
    let old = net.replica_id(0);
    restore(&mut net, snapshot);
    net.link(0, 1);
    net.link(0, 2);
    net.run(20);
    assert_eq!(net.new_replica_ids[0], [NewReplicaId::Restored]);
    assert!(net.replica_id(0) > old && net.nodes[0].phase() == Phase::Clean);
    assert!(net.blocks(0) >= 2, "the replica is kept");
    net.run(600);
    net.place(0, [20]);
    net.run(600);
    assert!(net.is_equal(0, 1) && net.is_equal(0, 2));
    assert_eq!(net.blocks(1), 6);
    assert_eq!(
        net.nodes[0].vector().seq(old),
        net.nodes[1].vector().seq(old)
    );
}

/// Hazard: the turn in which a node detects that its replica ID has ended also pushes ops under used numbers.
#[test]
fn a_replica_id_that_has_ended_sends_no_more_ops_r3() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "t");
    net.run(300);
    let old = net.replica_id(0);
    net.place(0, [1]);
    // The push is due with the next input, in which a peer counts more ops than the replica ID has.
    net.now_ms += 5;
    let replica_ids = ByteBuf::from(encode_positions([(old, 9)]));
    let (name, cluster) = ("b".to_owned(), "test".to_owned());
    let exchange = Exchange {
        name,
        cluster,
        block_bytes: 256,
        phase: 1,
        replica_ids,
        ..Exchange::default()
    };
    let (from, bytes) = (
        net.replica_id(1),
        Message::Exchange(Box::new(exchange)).encode(),
    );
    let (now, wall) = (net.now(), net.wall(0));
    // Without the harness, which cuts the links before it delivers later frames.
    net.nodes[0].handle(now, wall, Input::Received { from, bytes });
    let outputs: Vec<Output> = std::iter::from_fn(|| net.nodes[0].poll_output()).collect();
    assert!(outputs.iter().any(|output| matches!(
        output,
        Output::NewReplicaId {
            reason: NewReplicaId::Restored,
            ..
        }
    )));
    assert!(
        !outputs
            .iter()
            .any(|output| matches!(output, Output::Send { .. })),
        "{outputs:?}"
    );
}

/// Hazard: the host reports a load or a placement while the node waits for its next replica ID, and it is lost.
#[test]
fn events_of_the_host_between_two_replica_ids_take_effect_in_the_next_one() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "t");
    net.run(300);
    let (now, wall, incarnation) = (net.now(), net.wall(0), net.incarnation(0));
    net.nodes[0].handle(now, wall, Input::ReplicaIdTaken);
    let load = Load {
        requests: 3,
        queued_tokens: 0,
        ..Load::default()
    };
    let place = Local::Placement {
        worker: worker(),
        keyspace: keyspace(),
        incarnation,
        chain: [BlockHash(1)].into(),
        prompt_blocks: 0,
    };
    for local in [
        Local::Load {
            worker: worker(),
            load,
        },
        place,
    ] {
        net.nodes[0].handle(now, wall, Input::Local(local));
    }
    assert_eq!(net.blocks(0), 0, "the old replica ID publishes nothing");
    net.input(0, Input::Elapsed);
    assert_eq!(
        (net.new_replica_ids[0].clone(), net.blocks(0)),
        (vec![NewReplicaId::Cloned], 1)
    );
    net.run(1_000);
    assert_eq!(net.blocks(1), 1);
    assert_eq!(
        net.nodes[1].view(net.now()).loads.get(&worker()),
        Some(&load)
    );
}

/// Hazard: a gateway joins with many waiting placements, and the first op raises the watermark above its replica ID.
/// The other ops are applied without a number, so no peer receives them.
#[test]
fn waiting_placements_are_published_in_the_next_replica_id_if_the_vector_is_cut_meanwhile_p10() {
    let mut net = Net::new(&[]);
    let sizes = Sizes {
        replica_ids: 2,
        ..Sizes::default()
    };
    for name in ["old", "b", "c"] {
        net.add(config(name), sizes);
    }
    net.link(1, 2);
    net.run(3_000);
    net.probe(1, "t");
    net.run(50);
    net.place(2, [100]);
    net.run(300);
    let incarnation = net.incarnation(1);
    net.nodes[0] = Node::new(
        config("old"),
        ReplicaId::new(EPOCH_MS - 1, 7),
        0,
        net.now(),
        net.wall(0),
    );
    net.nodes[0].set_sizes(sizes);
    for block in 1..=5 {
        let chain = [BlockHash(block)].into();
        let place = Local::Placement {
            worker: worker(),
            keyspace: keyspace(),
            incarnation: incarnation.clone(),
            chain,
            prompt_blocks: 0,
        };
        net.input(0, Input::Local(place));
    }
    net.link(0, 1);
    net.link(0, 2);
    net.run(3_000);
    assert_eq!(net.new_replica_ids[0], [NewReplicaId::BelowWatermark]);
    assert_eq!((net.blocks(0), net.blocks(1), net.blocks(2)), (6, 6, 6));
    assert!(net.is_equal(0, 1) && net.is_equal(1, 2));
}

/// A restored gateway publishes before it is linked: two different ops have one number.
#[test]
fn ops_that_a_restored_gateway_published_under_used_numbers_reach_all_replicas_r3() {
    let (mut net, snapshot) = with_snapshot();
    restore(&mut net, snapshot);
    net.place(0, [20]);
    net.run(10);
    net.link(0, 1);
    net.link(0, 2);
    net.run(3_000);
    assert_eq!(net.new_replica_ids[0], [NewReplicaId::Restored]);
    assert!(
        net.is_equal(0, 1) && net.is_equal(0, 2),
        "{:?}",
        net.mesh_events
    );
    assert_eq!(net.blocks(0), 6);
}

/// Both continuations of a snapshot reach one half of the mesh each, and are gone. No gateway can detect the fork.
#[test]
fn two_continuations_of_one_snapshot_do_not_keep_the_other_replicas_different() {
    let (mut net, _) = with_snapshot();
    let snapshot = net.nodes[0].clone();
    net.cut(0, 2);
    net.cut(1, 2);
    net.place(0, [30]);
    net.run(50);
    restore(&mut net, snapshot);
    net.link(0, 2);
    net.place(0, [31]);
    net.place(0, [32]);
    net.run(300);
    net.cut(0, 2);
    assert!(net.seq(1, 0) < net.seq(2, 0));
    net.link(1, 2);
    net.run(3_000);
    assert!(net.is_equal(1, 2), "{:?}", net.mesh_events);
    assert_eq!(net.blocks(1), 8);
}

/// Hazard: of two placements with one timestamp, only one survives a merge, and replicas stay different.
#[test]
fn a_cloned_gateway_takes_a_new_replica_id_and_placements_with_equal_timestamps_both_survive_p12() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.probe(0, "t");
    net.place(0, [1, 2]);
    net.run(300);
    let clone = net.copy(0);
    // Both processes publish in the same millisecond: the timestamps are equal. Only the first one is linked.
    for chain in 0..3 {
        net.place(0, [10 + chain]);
        net.place(clone, [20 + chain]);
        net.run(20);
    }
    let timestamps = |net: &Net, nth: usize| -> BTreeSet<_> {
        net.nodes[nth]
            .replica()
            .holders()
            .flat_map(|(_, _, placed)| placed.segments(None).map(|at| at.timestamp))
            .collect()
    };
    assert_eq!(timestamps(&net, 0), timestamps(&net, clone));
    let digest = net.nodes[clone].replica().digest();
    net.input(clone, Input::ReplicaIdTaken);
    assert_eq!(net.new_replica_ids[clone], [NewReplicaId::Cloned]);
    assert_ne!(net.replica_id(clone), net.replica_id(0));
    assert_eq!(
        (
            net.nodes[clone].phase(),
            net.nodes[clone].replica().digest()
        ),
        (Phase::Clean, digest)
    );
    (0..3).for_each(|other| net.link(clone, other));
    net.place(clone, [30]);
    net.run(5_000);
    assert!(
        (1..=clone).all(|nth| net.is_equal(0, nth)),
        "{:?}",
        net.mesh_events
    );
    assert_eq!(net.blocks(1), 9);
}
