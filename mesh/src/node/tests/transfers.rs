//! Hazards of transfers: states larger than a frame, senders that crash, chunks that were not requested. Also here:
//! reading stored coverage in pages.

use covey_crdt::stored::StoredLane;
use serde_bytes::ByteBuf;

use super::feed_fixtures::{begun, ingest, mesh, op, position, prompt, read, with};
use super::*;
use crate::limits::TRANSFER_CHUNK_BYTES;
use crate::reports::inspection::{PAGE_STORED, Page, Query};
use crate::subscriber::{FeedHealth, FeedReport, Role};
use crate::wire::{FeedRow, PullEnd, TransferChunk, TransferRequest};

/// Two gateways and a feed with a large state that no log leads to.
fn large() -> Net {
    let mut net = mesh(&["a", "b"]);
    read(&mut net, 0);
    let mut large = op(&net, 1);
    for position in 1..10 {
        large.key.position = position;
        large.lanes[0].added = prompt(position * 4_000..(position + 1) * 4_000);
        (0..2).for_each(|nth| ingest(&mut net, nth, large.clone()));
    }
    net.run(500);
    net.nodes.iter_mut().for_each(|node| {
        node.set_sizes(Sizes {
            log_age_ms: 1,
            ..Sizes::default()
        })
    });
    net.run(500);
    net
}

#[test]
fn a_joining_gateway_receives_the_whole_state_of_a_feed_from_a_peer() {
    let mut net = large();
    let joined = net.join("c");
    (0..2).for_each(|nth| net.link(joined, nth));
    net.run(4_000);
    assert!(net.is_equal(0, joined) && position(&net, joined) == Some(9));
    let is_large = |event: &MeshEvent| matches!(event, MeshEvent::FeedFetched { bytes, .. } if *bytes as usize > 2 * TRANSFER_CHUNK_BYTES);
    assert_eq!(net.count(joined, is_large), 1);
}

#[test]
fn a_peer_that_crashes_during_a_transfer_is_replaced() {
    let mut net = large();
    let joined = net.join("c");
    (0..2).for_each(|nth| net.link(joined, nth));
    let chunk_from = |net: &Net| {
        let chunk = net
            .sent
            .iter()
            .find(|(.., message)| matches!(message, Message::TransferChunk(_)));
        chunk.map(|(from, ..)| *from)
    };
    net.run_until(3_000, |net| chunk_from(net).is_some());
    let from = chunk_from(&net).expect("checked above");
    net.freeze(from);
    net.cut(joined, from);
    net.run(4_000);
    assert_eq!(position(&net, joined), Some(9));
}

/// Hazard: the subscriber repeats its request every few seconds, and each one restarts the transfer.
#[test]
fn a_hand_off_finishes_on_a_slow_link() {
    let mut net = mesh(&["a", "b", "c"]);
    let publisher = with(&net, Role::Publisher)[0];
    let other = with(&net, Role::Off)[0];
    let report = FeedReport {
        health: FeedHealth::Exact,
        ..FeedReport::default()
    };
    let worker = worker();
    let reported = Local::FeedReport {
        worker: worker.clone(),
        report,
    };
    net.input(publisher, Input::Local(reported));
    net.run(1_500);

    let state = Some(Bytes::from(vec![7; 3 * TRANSFER_CHUNK_BYTES]));
    let request = Local::RequestHandOff {
        worker: worker.clone(),
    };
    let export = Local::HandOff {
        to: net.replica_id(other),
        worker: worker.clone(),
        state: state.clone(),
    };
    net.slow_ms.insert((publisher, other, Class::Repair), 8_000);
    for _ in 0..13 {
        net.input(other, Input::Local(request.clone()));
        net.run(10);
        net.input(publisher, Input::Local(export.clone()));
        net.run(2_000);
    }

    assert!(net.commands[other].contains(&FeedCommand::HandedOff { worker, state }));
}

#[test]
fn a_new_subscriber_receives_the_state_of_another_one_or_the_reply_that_there_is_none() {
    let mut net = mesh(&["a", "b", "c"]);
    let (publisher, other) = (with(&net, Role::Publisher)[0], with(&net, Role::Off)[0]);
    let request = |net: &mut Net| {
        net.input(
            other,
            Input::Local(Local::RequestHandOff { worker: worker() }),
        )
    };
    request(&mut net);
    assert!(net.commands[other].contains(&FeedCommand::HandedOff {
        worker: worker(),
        state: None
    }));
    let report = FeedReport {
        health: FeedHealth::Exact,
        position: 3,
        ..FeedReport::default()
    };
    net.input(
        publisher,
        Input::Local(Local::FeedReport {
            worker: worker(),
            report,
        }),
    );
    net.run(1_500);
    request(&mut net);
    net.run(10);
    let to = net.replica_id(other);
    assert!(net.commands[publisher].contains(&FeedCommand::Export {
        to,
        worker: worker()
    }));
    let state = Bytes::from(vec![7; 3 * TRANSFER_CHUNK_BYTES]);
    net.input(
        publisher,
        Input::Local(Local::HandOff {
            to,
            worker: worker(),
            state: Some(state.clone()),
        }),
    );
    net.run(50);
    assert_eq!(
        net.commands[other].last(),
        Some(&FeedCommand::HandedOff {
            worker: worker(),
            state: Some(state)
        })
    );
}

/// Hazard: the successor publishes only later events, and the standby shuts down before it publishes its own.
#[test]
fn a_standby_publishes_the_events_that_it_read_before_it_hands_over_its_state() {
    let mut net = mesh(&["a", "b", "c"]);
    let (standby, other) = (with(&net, Role::Standby)[0], with(&net, Role::Off)[0]);
    let first = op(&net, 0);
    ingest(&mut net, standby, first);
    let (to, state) = (net.replica_id(other), Some(Bytes::from_static(b"a state")));
    net.input(
        standby,
        Input::Local(Local::HandOff {
            to,
            worker: worker(),
            state,
        }),
    );
    net.run(50);
    assert_eq!(position(&net, other), Some(0));
}

#[test]
fn chunks_and_replies_that_were_not_requested_change_nothing() {
    let mut net = mesh(&["a", "b", "c"]);
    read(&mut net, 0);
    net.run(100);
    for (kind, total, offset, bytes) in [
        (0, u64::MAX, u64::MAX, 1),
        (1, 10, 0, 10),
        (0, 1, 0, 90_000),
        (1, 0, 7, 0),
    ] {
        let bytes = ByteBuf::from(vec![1; bytes]);
        let chunk = TransferChunk {
            kind,
            worker: "w".to_owned(),
            rank: 0,
            id: 7,
            total,
            offset,
            bytes,
        };
        net.deliver(1, 0, &Message::TransferChunk(chunk));
    }
    let feeds = [worker(), worker().with_rank(9)]
        .map(|worker| FeedRow::new(&worker, None, 0))
        .to_vec();
    net.deliver(
        1,
        0,
        &Message::PullEnd(PullEnd {
            trimmed_feeds: feeds,
            ..PullEnd::default()
        }),
    );
    let (to, state) = (net.replica_id(1), Some(Bytes::from_static(b"x")));
    net.input(
        0,
        Input::Local(Local::HandOff {
            to,
            worker: worker(),
            state,
        }),
    );
    net.run(500);
    assert!((0..3).all(|nth| net.is_equal(0, nth)));
    assert_eq!(
        net.count(0, |event| matches!(event, MeshEvent::Malformed { .. })),
        0
    );
    assert!(
        net.commands[0]
            .iter()
            .all(|command| !matches!(command, FeedCommand::HandedOff { .. }))
    );
}

#[test]
fn the_pages_of_stored_coverage_add_up_to_the_set() {
    let mut net = mesh(&["a"]);
    let (blocks, last) = (PAGE_STORED as u64 + 10, BlockHash(7));
    let mut first = begun(
        &net,
        worker(),
        covey_crdt::stored::Generation::default(),
        1_000..1_000 + blocks,
    );
    let lane = covey_crdt::lane::LaneId(1);
    let other = StoredLane {
        lane,
        added: prompt([last.0]),
        removed: Vec::new(),
        ..first.lanes[0].clone()
    };
    first.lanes.push(other);
    ingest(&mut net, 0, first);
    let (mut after, mut read, mut pages) = (None, Vec::new(), 0);
    loop {
        let Page::Stored(page) = net.nodes[0].inspect(&Query::Stored {
            worker: worker(),
            after,
        }) else {
            panic!("a page of stored coverage")
        };
        let state = net.nodes[0].replica().feed(&worker()).expect("a state");
        let row = page.feed.expect("a state");
        assert_eq!(
            (row.position, row.blocks, row.contents.0),
            (0, blocks + 1, state.contents().0)
        );
        read.extend(
            page.sets
                .iter()
                .flat_map(|set| set.hashes.iter().map(|hash| (set.lane, hash.0))),
        );
        (after, pages) = (page.next, pages + 1);
        if after.is_none() {
            break;
        }
    }
    let first = (0..blocks).map(|nth| (0, 1_000 + nth));
    assert_eq!(
        (pages, read),
        (2, first.chain([(1, last.0)]).collect::<Vec<_>>())
    );
}

#[test]
fn a_transfer_waits_for_the_repair_rate_limit_and_still_completes() {
    const BYTES_PER_S: u64 = 20_000;
    let mut net = large();
    net.nodes[0].set_sizes(Sizes {
        repair_bytes_per_s: BYTES_PER_S,
        ..Sizes::default()
    });

    let joined = net.join("c");
    net.link(joined, 0);
    let elapsed_ms = net.run_until(60_000, |net| position(net, joined) == Some(9));

    let mut sent_bytes = 0;
    let mut state_bytes = 0;
    for (.., message) in &net.sent {
        if let Message::TransferChunk(chunk) = message {
            sent_bytes += chunk.bytes.len() as u64;
            state_bytes = chunk.total;
        }
    }
    assert_eq!(sent_bytes, state_bytes, "the transfer never starts over");
    assert!(state_bytes > 10 * BYTES_PER_S);

    // The token bucket starts with one second's worth of bytes, and the last chunk may overdraw it.
    let allowed_bytes = BYTES_PER_S * (elapsed_ms + 1_200) / 1_000;
    assert!(
        sent_bytes <= allowed_bytes,
        "{sent_bytes} bytes in {elapsed_ms} ms"
    );
}

#[test]
fn an_offset_beyond_the_largest_transfer_is_malformed() {
    let mut net = large();
    for offset in [0, u64::MAX] {
        assert_eq!(net.closed, []);
        let request = TransferRequest {
            kind: 0,
            worker: "w".to_owned(),
            rank: 0,
            id: 7,
            offset,
        };
        net.deliver(1, 0, &Message::TransferRequest(request));
    }
    assert_eq!(net.closed, [(0, net.replica_id(1))]);
}
