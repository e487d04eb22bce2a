//! Hazards of frames: newer versions, damage, numbers that no log reaches, senders that were not accepted.

use covey_crdt::op::WorkerUpdate;
use covey_crdt::timestamp::{Hlc, Timestamp};
use serde_bytes::ByteBuf;

use super::*;
use crate::clock::MeshClock;
use crate::limits::{PULL_LOGS_MAX, SEQ_MAX, WIRE_VERSION};
use crate::version_vector::encode_positions;
use crate::wire::{Exchange, Ops, Pull};

fn pull(replica_ids: Vec<u8>) -> Message {
    Message::Pull(Pull {
        replica_ids: ByteBuf::from(replica_ids),
        ..Pull::default()
    })
}

fn exchange() -> Exchange {
    Exchange {
        name: "b".to_owned(),
        cluster: "test".to_owned(),
        block_bytes: 256,
        phase: 1,
        ..Exchange::default()
    }
}

#[test]
fn a_newer_wire_version_is_reported_and_the_link_stays_up() {
    let mut net = Net::mesh(&["a", "b"]);
    let mut bytes = (WIRE_VERSION + 1).to_le_bytes().to_vec();
    bytes.extend_from_slice(b"a later format");
    net.input(
        0,
        Input::Received {
            from: net.replica_id(1),
            bytes: bytes.into(),
        },
    );
    assert_eq!(
        net.count(
            0,
            |event| matches!(event, MeshEvent::NewerVersion { peer_version: got, .. } if *got == WIRE_VERSION + 1)
        ),
        1
    );
    assert!(net.closed.is_empty());
    net.run(500);
    assert!(net.is_equal(0, 1));
}

#[test]
fn a_malformed_frame_closes_its_link_and_changes_nothing() {
    let good = pull(vec![0; 24]).encode();
    let trailing = [&good[..], &[0]].concat();
    let half_a_row = pull(vec![0; 23]).encode().to_vec();
    let too_many_logs = pull(vec![0; 24 * (PULL_LOGS_MAX + 1)]).encode().to_vec();
    for frame in [
        vec![],
        vec![1],
        good[..good.len() - 1].to_vec(),
        trailing,
        half_a_row,
        too_many_logs,
    ] {
        let mut net = Net::mesh(&["a", "b"]);
        let before = net.nodes[0].replica().digest();
        net.input(
            0,
            Input::Received {
                from: net.replica_id(1),
                bytes: frame.into(),
            },
        );
        assert_eq!(net.closed, [(0, net.replica_id(1))]);
        assert_eq!(
            net.count(0, |event| matches!(event, MeshEvent::Malformed { .. })),
            1
        );
        assert_eq!(net.nodes[0].replica().digest(), before);
    }
}

#[test]
fn a_number_that_no_log_reaches_is_malformed() {
    let beyond = ByteBuf::from(encode_positions([(ReplicaId(9), SEQ_MAX + 1)]));
    let op = OpRow {
        op: ByteBuf::from(vec![0]),
        ..OpRow::default()
    };
    for message in [
        Message::Exchange(Box::new(Exchange {
            replica_ids: beyond,
            ..exchange()
        })),
        Message::Ops(Box::new(Ops {
            replica_id: ReplicaId(9).into(),
            first: SEQ_MAX,
            ops: vec![op.clone(); 2],
            ..Ops::default()
        })),
        Message::Ops(Box::new(Ops {
            replica_id: ReplicaId(9).into(),
            first: 0,
            ops: vec![op],
            ..Ops::default()
        })),
        Message::Ops(Box::new(Ops {
            replica_id: ReplicaId(9).into(),
            first: u64::MAX,
            ..Ops::default()
        })),
        Message::Exchange(Box::new(Exchange {
            clock: MeshClock::new(MonoTime::default(), WallMs(1 << 60)).report(
                MonoTime::default(),
                WallMs(0),
                ReplicaId(0),
            ),
            ..exchange()
        })),
    ] {
        let mut net = Net::mesh(&["a", "b"]);
        net.deliver(1, 0, &message);
        assert_eq!(net.closed, [(0, net.replica_id(1))], "{message:?}");
    }
}

/// Hazard: one faulty peer raises the shared watermark above every replica ID, and no gateway can ever start again.
#[test]
fn a_watermark_above_the_replica_id_of_its_sender_is_malformed() {
    let mut net = Net::mesh(&["a", "b"]);
    let watermark = ReplicaId(u128::MAX).into();
    net.deliver(
        1,
        0,
        &Message::Exchange(Box::new(Exchange {
            watermark,
            ..exchange()
        })),
    );
    assert_eq!(net.closed, [(0, net.replica_id(1))]);
    assert_eq!(
        (
            net.nodes[0].vector().watermark(),
            net.new_replica_ids[0].len()
        ),
        (ReplicaId(0), 0)
    );
}

#[test]
fn frames_of_peers_that_are_not_linked_or_not_accepted_are_ignored() {
    let mut net = Net::mesh(&["a", "b"]);
    let other = net.join("c");
    let malformed = pull(vec![0; 23]);
    net.deliver(other, 0, &malformed);
    net.input(0, Input::Link(Link::Up(net.replica_id(other))));
    net.deliver(other, 0, &malformed);
    assert_eq!(
        net.count(0, |event| matches!(event, MeshEvent::Malformed { .. })),
        0
    );
}

/// Hazard: a gateway repeats a faulty peer's numbers in its summary, so healthy peers close their links to it.
#[test]
fn extreme_numbers_from_one_peer_do_not_break_the_links_to_others() {
    let positions = (1..=3).map(|writer| (ReplicaId(writer), SEQ_MAX));
    let huge_lag = Message::Exchange(Box::new(Exchange {
        replica_ids: ByteBuf::from(encode_positions(positions)),
        ..exchange()
    }));

    let update = Op::Worker(WorkerUpdate {
        worker: worker(),
        incarnation: Incarnation {
            counter: u64::MAX,
            boot_id: boot_id("t"),
        },
        capacity_tokens: None,
        meta: None,
        timestamp: Timestamp {
            hlc: Hlc::new(EPOCH_MS, 0),
            replica_id: ReplicaId(9),
        },
    });
    let huge_incarnation = Message::Ops(Box::new(Ops {
        replica_id: ReplicaId(9).into(),
        first: 1,
        ops: vec![bare_row(&update)],
        ..Ops::default()
    }));

    for message in [huge_lag, huge_incarnation] {
        let mut net = Net::mesh(&["a", "b", "c"]);
        net.deliver(1, 0, &message);
        net.run(3_000);
        assert!(net.is_linked(0, 2), "{message:?}");
    }
}
