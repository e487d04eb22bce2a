//! Hazards of chain content: sent twice, missing, or recorded for the wrong peer or run (R10).

use covey_crdt::codec::decode_chunks;
use serde_bytes::ByteBuf;

use super::*;
use crate::observe::mesh_event::RepairReason;
use crate::wire::{ContentRequest, Ops};

/// Hashes that `a` sent to `b`.
fn hashes_sent(net: &Net) -> usize {
    let chunks = |message: &Message| {
        let pushed = if let Message::Ops(ops) = message {
            Some(&ops.content)
        } else {
            None
        };
        let content = if let Message::Content(content) = message {
            Some(content)
        } else {
            pushed
        };
        content.map_or_else(Vec::new, |content| {
            decode_chunks(&content.chunks).expect("chunks")
        })
    };
    let sent = net
        .sent
        .iter()
        .filter(|(from, to, _)| (*from, *to) == (0, 1));
    sent.flat_map(|(.., message)| chunks(message))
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
fn content_is_sent_once_per_link_and_again_on_a_new_one_r10() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "t");
    net.place(0, 0..100);
    net.run(50);
    assert_eq!(hashes_sent(&net), 100);
    net.sent.clear();
    net.place(0, 0..160);
    net.place(0, 0..160);
    net.run(50);
    assert_eq!(hashes_sent(&net), 60, "only new content");
    net.cut(0, 1);
    net.link(0, 1);
    net.run(600);
    net.sent.clear();
    net.place(0, 0..160);
    net.run(50);
    assert_eq!(hashes_sent(&net), 160, "the peer may have restarted");
    assert!(net.is_equal(0, 1));
    assert_eq!(requests(&net), 0);
}

/// Delivers the last op of `a` to `b` without its chain content.
fn deliver_without_content(net: &mut Net, chain: &[u64]) {
    net.input(0, Input::Link(Link::Blocked(net.replica_id(1))));
    net.place(0, chain.iter().copied());
    let seq = net.seq(0, 0);
    let op = net.nodes[0].own_ops(seq).pop().expect("the last op").1;
    let ops = vec![ByteBuf::from(covey_crdt::codec::encode_op(&op))];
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
fn logs_that_wait_for_the_same_chain_share_its_requests() {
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
        net.input(nth, Input::Link(Link::Blocked(net.replica_id(2))));
    }
    net.place(0, 0..1_000);
    net.run(100);
    net.place(1, 0..1_000);
    for nth in 0..2 {
        let seq = net.seq(nth, nth);
        let op = net.nodes[nth].own_ops(seq).pop().expect("the last op").1;
        let (replica_id, ops) = (
            net.replica_id(nth).into(),
            vec![ByteBuf::from(covey_crdt::codec::encode_op(&op))],
        );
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
    let (replica_id, ops) = (
        net.replica_id(0).into(),
        vec![ByteBuf::from(covey_crdt::codec::encode_op(&op))],
    );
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

/// Hazard: one missing chain makes the sender repeat all chains that the peer has.
#[test]
fn a_missing_chain_does_not_clear_the_record_of_other_content_r10() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "t");
    net.place(0, 0..100);
    net.place(0, 1_000..1_050);
    net.run(600);
    let tip = net.nodes[0]
        .own_ops(3)
        .pop()
        .and_then(|(_, op)| op.tip())
        .expect("a placement");
    let tips = [
        &tip.path.0.to_le_bytes()[..],
        [tip.depth, tip.tags.block, tip.tags.anchor]
            .map(u32::to_le_bytes)
            .as_flattened(),
    ]
    .concat();
    net.sent.clear();
    net.deliver(
        1,
        0,
        &Message::ContentRequest(ContentRequest {
            tips: ByteBuf::from(tips),
            resend: false,
        }),
    );
    assert_eq!(
        hashes_sent(&net),
        50,
        "the record was wrong about this chain"
    );
    net.sent.clear();
    net.place(0, 0..110);
    net.run(20);
    assert_eq!(hashes_sent(&net), 10);
    assert!(net.is_equal(0, 1));
}

#[test]
fn a_run_whose_number_is_used_again_is_sent_again_r10() {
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
    net.place(0, [7, 8, 9]);
    net.run(50);
    assert_eq!((hashes_sent(&net), requests(&net)), (3, 0));
    assert!(net.is_equal(0, 1));
}

/// Hazard: a push overtakes the bulk data that contains its chain, and cannot be applied.
#[test]
fn a_push_contains_content_that_is_still_in_transit_in_a_slower_class() {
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
    net.cut(0, 1);
    net.place(0, 0..100);
    net.run(300);
    net.slow_ms.insert((0, 1, Class::Repair), 300);
    net.link(0, 1);
    net.run_until(2_000, |net| {
        net.sent
            .iter()
            .any(|(.., message)| matches!(message, Message::RepairReply(_)))
    });
    net.place(0, 0..101);
    net.run(10);
    assert_eq!(requests(&net), 0);
    net.run(3_000);
    assert!(net.is_equal(0, 1));
    assert_eq!(requests(&net), 0);
}

/// Hazard: the ops that wait for a blocked peer keep an evicted chain at the sender. It takes the other peers to have
/// the chain, too.
#[test]
fn an_evicted_chain_is_sent_again_although_a_blocked_peer_keeps_it_stored() {
    let mut net = Net::mesh_of(
        &["a", "b", "c"],
        Sizes {
            unused_blocks: 0,
            ..Sizes::default()
        },
    );
    net.probe(0, "t");
    net.run(300);
    net.input(0, Input::Link(Link::Blocked(net.replica_id(2))));
    net.place(0, 0..100);
    net.run(300);
    net.input(0, Input::Local(Local::Reset { worker: worker() }));
    net.run(crate::limits::STAGED_TTL_MS + 300);
    assert_eq!(
        [0, 1].map(|nth| net.nodes[nth].replica().chains().blocks()),
        [100, 0]
    );
    net.place(0, 0..110);
    net.run(10);
    assert_eq!((net.blocks(1), requests(&net)), (110, 0));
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
                    reason: RepairReason::Unresolved,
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
    hashes_sent(net)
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

#[test]
fn a_merged_run_is_not_sent_again_r10() {
    let mut net = Net::mesh_of(
        &["a", "b"],
        Sizes {
            log_bytes: 1,
            unused_blocks: 0,
            ..Sizes::default()
        },
    );
    let (started_at, capacity_tokens) = (net.incarnation(0), Some(300 * 64));
    net.input(
        0,
        Input::Local(Local::Probed {
            worker: worker(),
            started_at,
            boot_id: boot_id("t"),
            capacity_tokens,
        }),
    );
    net.place(0, (0..10).chain(900..905));
    net.place(0, 0..300);
    assert_eq!(
        (
            hashes_sent_for(&mut net, 0..300),
            net.nodes[0].replica().chains().runs()
        ),
        (0, 1)
    );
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
