//! Hazard: bytes of an accepted peer make a node panic, or grow without a limit (I9).

use std::cell::RefCell;

use proptest::prelude::*;
use proptest::sample::Index;
use serde_bytes::ByteBuf;

use super::*;
use crate::limits::{FEED_LOG_BYTES_MAX, LOG_BYTES_MAX, REPLICA_IDS_MAX};
use crate::wire::{ContentRequest, OtherCluster, RepairDeferred, frame_kind};

const HELD_BYTES: usize = 50_000;
const FRAMES_PER_KIND: usize = 40;

/// Frames of every kind that a mesh sent, repair sessions and transfers among them.
fn frames() -> Vec<Bytes> {
    let sizes = Sizes {
        reply_bytes: 200,
        log_bytes: 400,
        ..Sizes::default()
    };
    let mut net = Net::mesh_of(&["a", "b", "c"], sizes);
    net.probe(0, "t");
    for nth in 0..40_u32 {
        net.place(0, [u64::from(nth) % 5, u64::from(nth)]);
        let load = crate::input::Load {
            requests: 1 + nth,
            queued_tokens: u64::from(nth),
            ..Default::default()
        };
        net.input(
            0,
            Input::Local(Local::Load {
                worker: worker(),
                load,
            }),
        );
        let hashes = (u64::from(nth)..u64::from(nth) + 4)
            .map(BlockHash)
            .collect();
        net.input(0, Input::Local(Local::Pending(vec![(worker(), hashes)])));
        net.run(20);
        if nth == 10 {
            net.cut(0, 1);
            net.cut(1, 2);
        }
    }
    net.input(0, Input::Local(Local::Reset { worker: worker() }));
    net.link(0, 1);
    net.run(3_000);
    feed_fixtures::play(&mut net);
    // A short gap is pulled, and a long one repaired.
    for placements in [1, 10] {
        net.cut(0, 1);
        for chain in 0..placements {
            net.place(0, [1_000 * placements + chain]);
        }
        net.run(200);
        net.link(0, 1);
        net.run(1_000);
    }
    net.place(0, 0..20_000);
    net.run(100);
    let tip = net.nodes[0]
        .own_ops(1)
        .iter()
        .find_map(|(_, op)| op.tip())
        .expect("a placement");
    let fields = [tip.depth, tip.tags.block, tip.tags.anchor].map(u32::to_le_bytes);
    let tip = ByteBuf::from([&tip.path.0.to_le_bytes()[..], fields.as_flattened()].concat());
    net.deliver(
        1,
        0,
        &Message::ContentRequest(ContentRequest {
            tip: tip.clone(),
            after: 0,
        }),
    );
    let rare = [
        Message::OtherCluster(OtherCluster {
            cluster: "other".to_owned(),
        }),
        Message::ContentRequest(ContentRequest { tip, after: 1 }),
        Message::RepairDeferred(RepairDeferred {
            session: 1,
            retry_after_ms: 0,
            has_permit: false,
        }),
    ];
    let mut kinds: BTreeMap<String, Vec<Bytes>> = BTreeMap::new();
    for message in net.sent.iter().map(|(.., message)| message).chain(&rare) {
        let frame = message.encode();
        let kind = frame_kind(&frame).expect("a frame has a kind").to_owned();
        kinds.entry(kind).or_default().push(frame);
    }
    assert_eq!(kinds.len(), 16, "{:?}", kinds.keys());
    // Otherwise most frames would be exchanges.
    let some = |frames: Vec<Bytes>| frames.into_iter().rev().take(FRAMES_PER_KIND);
    kinds.into_values().flat_map(some).collect()
}

thread_local! {
    static FRAMES: RefCell<Option<Vec<Bytes>>> = const { RefCell::new(None) };
}

#[derive(Clone, Debug)]
enum Mutation {
    Keep,
    Flip(Index, u8),
    Cut(Index),
    Insert(Index, Vec<u8>),
    Splice(Index, Index),
    Random(Vec<u8>),
}

fn mutation() -> impl Strategy<Value = Mutation> {
    let insert = (any::<Index>(), proptest::collection::vec(any::<u8>(), 1..9));
    prop_oneof![
        2 => Just(Mutation::Keep),
        6 => (any::<Index>(), any::<u8>()).prop_map(|(at, byte)| Mutation::Flip(at, byte)),
        1 => any::<Index>().prop_map(Mutation::Cut),
        1 => insert.prop_map(|(at, bytes)| Mutation::Insert(at, bytes)),
        2 => (any::<Index>(), any::<Index>()).prop_map(|(at, other)| Mutation::Splice(at, other)),
        1 => proptest::collection::vec(any::<u8>(), 0..64).prop_map(Mutation::Random),
    ]
}

fn mutate(frame: &[u8], mutation: &Mutation, all: &[Bytes]) -> Bytes {
    let mut bytes = frame.to_vec();
    match mutation {
        Mutation::Keep => {}
        Mutation::Flip(at, byte) => {
            let at = at.index(bytes.len());
            bytes[at] = *byte;
        }
        Mutation::Cut(at) => bytes.truncate(at.index(bytes.len())),
        Mutation::Insert(at, more) => {
            let at = at.index(bytes.len());
            bytes.splice(at..at, more.iter().copied());
        }
        Mutation::Splice(at, other) => {
            let other = &all[other.index(all.len())];
            let at = at.index(bytes.len().min(other.len()));
            bytes.truncate(at);
            bytes.extend_from_slice(&other[at..]);
        }
        Mutation::Random(random) => {
            bytes.truncate(2);
            bytes.extend_from_slice(random);
        }
    }
    bytes.into()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]
    #[test]
    fn no_frame_of_an_accepted_peer_makes_a_node_panic_or_grow(
        steps in proptest::collection::vec((any::<Index>(), mutation(), 0..30_u64, 1..3_usize), 1..60),
    ) {
        FRAMES.with_borrow_mut(|kept| {
            let all = kept.get_or_insert_with(frames);
            let mut net = Net::new(&[]);
            for name in ["a", "b", "c"] {
                net.add(config(name), Sizes { held_bytes: HELD_BYTES, ..Sizes::default() });
            }
            net.link(0, 1);
            net.link(0, 2);
            net.run(1_500);
            for (frame, change, pause_ms, sender) in &steps {
                let bytes = mutate(&all[frame.index(all.len())], change, all);
                // A link that was closed is opened again.
                net.closed.clear();
                if !net.nodes[0].members.is_accepted(net.replica_id(*sender)) {
                    net.cut(0, *sender);
                    net.link(0, *sender);
                    net.run(3);
                }
                net.input(0, Input::Received { from: net.replica_id(*sender), bytes });
                net.run(*pause_ms);
            }
            let node = &net.nodes[0];
            assert!(node.held_bytes() <= 2 * HELD_BYTES);
            assert!(node.retained_bytes() <= LOG_BYTES_MAX + FEED_LOG_BYTES_MAX);
            assert!(node.members.peers.len() <= 2 && node.vector().replica_ids().len() <= REPLICA_IDS_MAX);
            assert!(node.replica().is_consistent());
        });
    }
}
