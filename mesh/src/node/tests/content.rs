//! Hazards of chain content: sent twice, or missing (R10).

use covey_crdt::codec::decode_chunks;

use super::*;
use crate::limits::BULK_FRAME_TIME_MAX;
use crate::mesh_event::RepairReason;
use crate::wire::Ops;

/// Returns how many block hashes were sent to a node.
pub(super) fn hashes_sent_to(net: &Net, receiver: usize) -> usize {
    let mut encoded = Vec::new();
    for (_, to, message) in &net.sent {
        if *to != receiver {
            continue;
        }
        if let Message::Ops(frame) | Message::PulledOps(frame) = message {
            encoded.extend(frame.ops.iter().map(|row| &row.chunk));
        } else if let Message::ContentReply(reply) = message {
            encoded.push(&reply.chunk);
        } else if let Message::RepairContent(content) = message {
            encoded.push(&content.chunks);
        }
    }

    encoded
        .into_iter()
        .flat_map(|chunks| decode_chunks(chunks).expect("chunks"))
        .map(|chunk| chunk.hashes.len())
        .sum()
}

fn requests(net: &Net) -> usize {
    net.nodes
        .iter()
        .enumerate()
        .map(|(nth, _)| net.count(nth, |event| *event == MeshEvent::ContentRequested))
        .sum()
}

#[test]
fn each_hash_reaches_a_peer_once_however_many_gateways_serve_the_conversation_r10() {
    let mut net = Net::mesh(&["a", "b", "c", "d", "listener"]);
    net.probe(0, "t");
    net.run(50);

    for turn in 1..=20 {
        net.place(turn as usize % 4, 0..turn * 50);
        net.run(20);
    }

    assert!(net.is_equal(0, 4));
    assert_eq!((hashes_sent_to(&net, 4), requests(&net)), (1_000, 0));
}

#[test]
fn a_new_link_does_not_repeat_hashes_r10() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "t");
    net.place(0, 0..100);
    net.run(50);

    net.cut(0, 1);
    net.link(0, 1);
    assert_eq!(hashes_sent_for(&mut net, 0..160), 60);
}

/// Hazard: a push overtakes the op from another gateway that brings its prefix.
#[test]
fn an_op_whose_prefix_is_delayed_does_not_wait_for_the_slow_link() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.probe(0, "t");
    net.run(50);
    for class in Class::ALL {
        net.slow_ms.insert((0, 2, class), 900);
    }

    net.place(0, 0..10_000);
    net.run(10);
    net.place(1, 0..10_001);
    net.run(20);

    assert_eq!(net.blocks(2), 10_001);
}

/// Delivers the last op of `a` to `b` without its chain content.
fn deliver_without_content(net: &mut Net, chain: &[u64]) {
    net.pause_pushes(0, 1);
    net.place(0, chain.iter().copied());
    let seq = net.seq(0, 0);
    let op = net.nodes[0].own_ops(seq).pop().expect("the last op").1;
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
}

#[test]
fn missing_content_is_requested_at_once_and_without_a_session_r10() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "t");
    net.run(50);
    deliver_without_content(&mut net, &[1, 2, 3]);
    assert_eq!(requests(&net), 1);
    net.run(3);
    assert!(net.seq(1, 0) == net.seq(0, 0) && net.blocks(1) == 3);
    assert_eq!(
        net.count(1, |event| matches!(
            event,
            MeshEvent::RepairStarted {
                reason: RepairReason::Unresolved,
                ..
            }
        )),
        0
    );
}

/// Hazard: two logs wait for one long chain. Each reply leads to two requests, so their number grows exponentially.
#[test]
fn logs_that_wait_for_the_same_chain_do_not_multiply_its_requests() {
    let mut net = Net::mesh_of(
        &["a", "b", "c"],
        Sizes {
            frame_bytes: 256,
            ..Sizes::default()
        },
    );
    net.probe(0, "t");
    net.run(50);
    for nth in 0..2 {
        net.pause_pushes(nth, 2);
    }
    net.place(0, 0..1_000);
    net.run(100);
    net.place(1, 0..1_000);
    for nth in 0..2 {
        let seq = net.seq(nth, nth);
        let op = net.nodes[nth].own_ops(seq).pop().expect("the last op").1;
        let replica_id = net.replica_id(nth).into();
        let ops = vec![bare_row(&op)];
        net.deliver(
            0,
            2,
            &Message::Ops(Box::new(Ops {
                replica_id,
                first: seq,
                ops,
                ..Ops::default()
            })),
        );
    }
    net.run(1_000);
    assert!(net.is_equal(0, 2) && net.blocks(2) == 1_000);
    let frames = 1_000 * 8 / 256;
    assert!(requests(&net) <= 2 * frames, "{} requests", requests(&net));
}

/// Hazard: the sender of an op crashed. Its content is requested from no other peer, or a session never starts.
#[test]
fn content_that_its_sender_no_longer_has_comes_from_another_peer() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.probe(0, "t");
    net.run(50);
    net.input(0, Input::Link(Link::Blocked(net.replica_id(1))));
    net.place(0, [1, 2, 3]);
    net.run(10);
    assert_eq!((net.blocks(1), net.blocks(2)), (0, 3));
    // The op arrives from a gateway that is gone when its content is requested.
    let seq = net.seq(0, 0);
    let op = net.nodes[0].own_ops(seq).pop().expect("the last op").1;
    let replica_id = net.replica_id(0).into();
    let ops = vec![bare_row(&op)];
    net.freeze(0);
    net.deliver(
        0,
        1,
        &Message::Ops(Box::new(Ops {
            replica_id,
            first: seq,
            ops,
            ..Ops::default()
        })),
    );
    net.cut(0, 1);
    net.cut(0, 2);
    net.run(1_000);
    assert!(net.is_equal(1, 2) && net.blocks(1) == 3);
}

#[test]
fn a_chain_that_no_worker_caches_any_more_is_sent_again_r10() {
    let mut net = Net::mesh_of(
        &["a", "b"],
        Sizes {
            log_bytes: 1,
            unused_blocks: 0,
            ..Sizes::default()
        },
    );
    net.probe(0, "t");
    net.place(0, [1, 2, 3]);
    net.run(300);
    let runs = net.nodes[0].replica().chains().runs();
    net.input(0, Input::Local(Local::Reset { worker: worker() }));
    net.run(300);
    assert_eq!(
        (runs, net.nodes[0].replica().chains().runs()),
        (1, 0),
        "the chain has no references left"
    );
    net.sent.clear();
    net.place(0, [1, 2, 3]);
    net.run(50);
    assert_eq!((hashes_sent_to(&net, 1), requests(&net)), (3, 0));
    assert!(net.is_equal(0, 1));
}

/// Hazard: the writer still stores an evicted chain for late ops, and takes its peers to have that chain too.
#[test]
fn an_evicted_chain_is_sent_again_although_its_writer_still_stores_it() {
    let mut net = Net::mesh(&["a", "b"]);
    net.nodes[1].logs.replica.set_unused_max(0);
    net.probe(0, "t");
    net.place(0, 0..100);
    net.run(300);

    net.input(0, Input::Local(Local::Reset { worker: worker() }));
    net.run(300);
    assert_eq!(
        [0, 1].map(|nth| net.nodes[nth].replica().chains().blocks()),
        [100, 0]
    );

    net.place(0, 0..110);
    net.run(10);
    assert_eq!((net.blocks(1), requests(&net)), (110, 0));
}

/// Hazard: chunks that were sent ahead of their op stay pinned after the chain's eviction.
#[test]
fn the_chunks_of_a_long_chain_are_freed_with_it() {
    let sizes = Sizes {
        unused_blocks: 0,
        ..Sizes::default()
    };
    let mut net = Net::mesh_of(&["a", "b"], sizes);
    net.probe(0, "t");
    net.place(0, 0..10_000);
    net.run(50);
    assert_eq!((net.blocks(1), requests(&net)), (10_000, 0));

    net.input(0, Input::Local(Local::Reset { worker: worker() }));
    net.run(millis(BULK_FRAME_TIME_MAX) + 1_000);
    assert_eq!(net.nodes[1].replica().chains().blocks(), 0);
}

/// Retained ops keep no chains. A pull needs a session only if much was evicted in the meantime.
#[test]
fn ops_with_evicted_chains_are_pulled_or_repaired() {
    for (chains, needs_session) in [(3, false), (60, true)] {
        let mut net = Net::mesh(&["a", "b"]);
        net.probe(0, "t");
        net.run(300);
        net.cut(0, 1);
        for nth in 0..chains {
            net.input(0, Input::Local(Local::Reset { worker: worker() }));
            net.place(0, nth * 1_000..(nth + 1) * 1_000);
            net.run(10);
        }
        assert!(net.nodes[0].replica().chains().blocks() < 20_000);
        net.link(0, 1);
        net.run(1_000);
        let sessions = net.count(1, |event| {
            matches!(
                event,
                MeshEvent::RepairStarted {
                    reason: RepairReason::Trimmed,
                    ..
                }
            )
        });
        assert_eq!((net.is_equal(0, 1), sessions > 0), (true, needs_session));
    }
}

/// Returns the hashes that `a` sends to `b` for the next placement.
fn hashes_sent_for(net: &mut Net, chain: std::ops::Range<u64>) -> usize {
    net.run(2_000);
    assert!(net.is_equal(0, 1));
    net.sent.clear();
    net.place(0, chain);
    net.run(50);
    hashes_sent_to(net, 1)
}

#[test]
fn content_from_a_push_or_a_repair_is_not_sent_back_r10() {
    let mut net = Net::mesh_of(
        &["a", "b"],
        Sizes {
            log_bytes: 1,
            unused_blocks: 0,
            ..Sizes::default()
        },
    );
    net.probe(0, "t");
    net.run(300);
    net.place(1, 0..10);
    net.place(1, 0..300);
    assert_eq!(hashes_sent_for(&mut net, 0..301), 1);
    net.cut(0, 1);
    net.place(1, 1_000..1_300);
    net.run(300);
    net.link(0, 1);
    assert_eq!(hashes_sent_for(&mut net, 1_000..1_301), 1);
}

/// Hazard: ops wait for the content of all other pulled ops, which grows faster than pulls deliver it.
#[test]
fn a_gateway_behind_a_relay_applies_ops_while_long_chains_keep_arriving() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.probe(0, "t");
    net.run(300);
    net.cut(0, 2);
    for nth in 0..150 {
        net.place(0, nth * 5_000..(nth + 1) * 5_000);
        net.run(20);
    }
    assert!(net.seq(2, 0) > 75, "{} ops", net.seq(2, 0));
}
