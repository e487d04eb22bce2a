//! Encoding: values survive a round trip, arbitrary bytes never break a decoder, and the layout equals the golden
//! bytes.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::chain::{ChainChunk, Tags, Tip};
use covey_crdt::codec::{
    DecodeError, decode_chunks, decode_op, decode_reply, decode_request, encode_chunks, encode_op,
    encode_reply, encode_request,
};
use covey_crdt::hash::{BlockHash, PathId};
use covey_crdt::id::ReplicaId;
use covey_crdt::limits::CHAIN_BLOCKS_MAX;
use covey_crdt::op::{Op, Placement, WatermarkRaise, WorkerUpdate};
use covey_crdt::repair::{DiffRequest, ReplySizes, Walk, WalkSizes};
use covey_crdt::replica::Replica;
use covey_crdt::timestamp::{LruRank, Timestamp};
use proptest::prelude::*;

use crate::generate::{self, TIGHT, incarnation, keyspace, meta, replica_id, timestamp, worker};
use crate::hazards::{apply, placement};

const WALK: WalkSizes = WalkSizes {
    window_workers: 1_024,
    request_bytes: 4_096,
    reply_bytes: 4_096,
};
const REPLY: ReplySizes = ReplySizes {
    bucket_segments: 1,
    buckets: 4,
    bytes: 4_096,
};

fn replica_of<'a>(entries: impl IntoIterator<Item = &'a crate::reference::Entry>) -> Replica {
    let mut replica = Replica::default();
    entries
        .into_iter()
        .for_each(|entry| apply(&mut replica, entry));
    replica
}

/// Changes and truncates bytes, as a faulty or hostile member can.
#[derive(Clone, Debug)]
struct Damage {
    flips: Vec<(prop::sample::Index, u8)>,
    keep: Option<prop::sample::Index>,
}

fn damage() -> impl Strategy<Value = Damage> {
    let flips = prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4);
    (flips, prop::option::of(any::<prop::sample::Index>()))
        .prop_map(|(flips, keep)| Damage { flips, keep })
}

impl Damage {
    fn apply(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        if bytes.is_empty() {
            return bytes;
        }
        for (at, value) in &self.flips {
            let at = at.index(bytes.len());
            bytes[at] ^= value;
        }
        if let Some(keep) = self.keep {
            bytes.truncate(keep.index(bytes.len()));
        }
        bytes
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    #[test]
    fn ops_round_trip(history in generate::history(TIGHT)) {
        for op in history.entries.iter().map(|entry| &entry.op) {
            prop_assert_eq!(&decode_op(&encode_op(op), op.timestamp().replica_id).expect("valid bytes"), op);
        }
    }

    #[test]
    fn damaged_ops_and_chunks_are_rejected_or_harmless(history in generate::history(TIGHT), damage in damage()) {
        let mut replica = replica_of(&history.entries);
        let held: Vec<_> =
            history.entries.iter().map(|entry| replica.insert_chain(&entry.chain).expect("short enough").0).collect();
        for op in history.entries.iter().map(|entry| &entry.op) {
            if let Ok(op) = try_op(&damage.apply(encode_op(op)), op.timestamp().replica_id) {
                let _ = replica.apply(&op);
                prop_assert!(replica.is_consistent());
            }
        }
        let request = Walk::new(1, WALK).request(&Replica::default());
        let chunks = replica.reply(&request, REPLY, &|_| 0).chunks;
        let bytes = damage.apply(encode_chunks(chunks.iter().map(|(_, chunk)| chunk)));
        for chunk in try_chunks(&bytes).iter().flatten() {
            if let Ok(Some(end)) = replica.insert_chunk(chunk) {
                replica.release(end);
            }
        }
        held.into_iter().for_each(|end| replica.release(end));
        prop_assert!(replica.is_consistent());
    }

    /// The donor answers a damaged request within its bounds. The receiver merges or rejects a damaged reply.
    #[test]
    fn damaged_repair_messages_are_rejected_or_harmless(
        history in generate::history(TIGHT), split in any::<prop::sample::Index>(), damage in damage(),
    ) {
        let (early, late) = history.entries.split_at(split.index(history.entries.len()));
        let (donor, mut receiver) = (replica_of(early), replica_of(late));
        let mut walk = Walk::new(1, WALK);
        for _ in 0..4 {
            let request = walk.request(&receiver);
            let damaged = decode_request(&damage.apply(encode_request(&request))).unwrap_or(request);
            let answer = donor.reply(&damaged, REPLY, &|_| 0);
            let held: Vec<_> =
                answer.chunks.iter().filter_map(|(_, chunk)| receiver.insert_chunk(chunk).ok().flatten()).collect();
            let reply = decode_reply(&damage.apply(encode_reply(&answer.reply))).unwrap_or(answer.reply);
            let _ = walk.merge(&mut receiver, reply);
            held.into_iter().for_each(|end| receiver.release(end));
            prop_assert!(receiver.is_consistent());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3_000))]
    #[test]
    fn arbitrary_bytes_do_not_panic(draws in prop::collection::vec(0u16..768, 0..400)) {
        // A third each is 0, 1 and any byte. `prop_oneof!` would copy the test runner for each byte.
        let bytes: Vec<u8> = draws.iter().map(|draw| u8::try_from(*draw).unwrap_or((draw % 2) as u8)).collect();
        let _ = (try_op(&bytes, replica_id(0)), try_chunks(&bytes), decode_request(&bytes), decode_reply(&bytes));
    }
}

#[test]
fn truncated_bytes_are_rejected_or_contain_fewer_rows() {
    for bytes in golden_ops().iter().map(encode_op) {
        let is_valid = |bytes: &[u8]| decode_op(bytes, replica_id(0)).is_ok();
        assert!(
            is_valid(&bytes) && !is_valid(&[&bytes[..], &[0]].concat()),
            "trailing bytes"
        );
        assert!(
            (0..bytes.len()).all(|keep| !is_valid(&bytes[..keep])),
            "truncated"
        );
    }
    let chunks = encode_chunks(&golden_chunks());
    for keep in 0..chunks.len() {
        if let Ok(fewer) = decode_chunks(&chunks[..keep]) {
            assert_eq!(fewer, golden_chunks()[..fewer.len()]);
        }
    }
    for (name, bytes) in golden_repair() {
        let is_valid = |bytes: &[u8]| {
            if name.contains("request") {
                decode_request(bytes).is_ok()
            } else {
                decode_reply(bytes).is_ok()
            }
        };
        assert!(
            is_valid(&bytes) && !is_valid(&[&bytes[..], &[0]].concat()),
            "{name}: trailing bytes"
        );
        assert!(
            (0..bytes.len()).all(|keep| !is_valid(&bytes[..keep])),
            "{name}: truncated"
        );
    }
}

/// Decoded rows take at most this multiple of their bytes, and one row more (I9).
const GROWTH_MAX: usize = 16;

fn check_growth(rows: usize, row_bytes: usize, bytes: &[u8]) {
    let decoded = rows * row_bytes;
    assert!(
        decoded <= GROWTH_MAX * bytes.len() + row_bytes,
        "{rows} rows take {decoded} bytes, from {}",
        bytes.len()
    );
}

fn try_op(bytes: &[u8], replica_id: ReplicaId) -> Result<Op, DecodeError> {
    let op = decode_op(bytes, replica_id)?;
    assert!(op.belongs_to(replica_id));
    assert_eq!(encode_op(&op), bytes, "an op has one encoding");
    Ok(op)
}

fn try_chunks(bytes: &[u8]) -> Result<Vec<ChainChunk>, DecodeError> {
    let chunks = decode_chunks(bytes)?;
    check_growth(chunks.len(), size_of::<ChainChunk>(), bytes);
    assert!(
        chunks.iter().all(
            |chunk| chunk.base.depth as usize + chunk.hashes.len() <= CHAIN_BLOCKS_MAX as usize
        )
    );
    Ok(chunks)
}

/// A count that exceeds the bytes after it is rejected before anything is allocated.
#[test]
fn i9_a_count_beyond_the_bytes_is_rejected_at_its_offset() {
    let huge = u32::MAX.to_le_bytes();
    for (offset, table) in [(0, "texts"), (4, "replica_ids")] {
        let bytes = [&vec![0; offset][..], &huge].concat();
        assert_eq!(decode_reply(&bytes), Err(DecodeError { offset }), "{table}");
        assert_eq!(
            decode_request(&bytes),
            Err(DecodeError { offset }),
            "{table}"
        );
    }
    // 8 bytes of empty tables, 8 of the salt, 1 each for no cursor and no further workers.
    assert_eq!(
        decode_request(&[&[0; 18][..], &huge].concat()),
        Err(DecodeError { offset: 18 }),
        "window"
    );
    assert_eq!(
        decode_request(&[&[0; 22][..], &huge].concat()),
        Err(DecodeError { offset: 22 }),
        "questions"
    );
    assert_eq!(
        decode_chunks(&[&[0; 28][..], &huge].concat()),
        Err(DecodeError { offset: 30 }),
        "hashes"
    );
    let deep = (CHAIN_BLOCKS_MAX + 1).to_le_bytes();
    assert!(
        decode_chunks(&[&[0; 16][..], &deep, &[0; 10]].concat()).is_err(),
        "a base beyond the longest chain"
    );
}

#[test]
fn ops_that_are_not_valid_in_the_log_are_rejected() {
    let at = timestamp(1_000, 0, 0);
    let raise = |watermark| {
        let (worker, keyspace, incarnation) = (worker(0), keyspace(0), incarnation(1));
        encode_op(&Op::Watermark(WatermarkRaise {
            worker,
            keyspace,
            incarnation,
            watermark,
            timestamp: at,
        }))
    };
    assert!(decode_op(&raise(LruRank::through(at)), replica_id(0)).is_ok());
    assert!(
        decode_op(&raise(LruRank::through(at)), replica_id(1)).is_err(),
        "an op of another replica ID"
    );
    let later = Timestamp {
        replica_id: replica_id(1),
        ..at
    };
    assert!(
        decode_op(&raise(LruRank::through(later)), replica_id(0)).is_err(),
        "a watermark later than its op"
    );
}

/// Logs count the length of an op, but retain its allocation.
#[test]
fn i9_an_encoded_op_has_no_unused_capacity() {
    let ops = golden_ops().into_iter().take(2).map(|op| encode_op(&op));
    for bytes in ops.chain(crate::feeds::golden().into_iter().map(|(_, bytes)| bytes)) {
        assert!(
            bytes.capacity() - bytes.len() <= 4,
            "{} bytes in {}",
            bytes.len(),
            bytes.capacity()
        );
    }
}

const TAGS: Tags = Tags {
    block: 0xb10c,
    anchor: 0xa2c4,
};

fn golden_ops() -> Vec<Op> {
    let (at, tip) = (
        timestamp(1_764_000_000_000, 3, 0),
        Tip {
            path: PathId(0x0102_0304_0506_0708 << 64 | 9),
            depth: 77,
            tags: TAGS,
        },
    );
    let (worker, keyspace, incarnation) = (worker(1), keyspace(1), incarnation(3));
    let placement = Placement {
        worker: worker.clone(),
        keyspace: Arc::clone(&keyspace),
        incarnation: incarnation.clone(),
        tip,
        prompt_blocks: 0,
        timestamp: at,
    };
    let raise = WatermarkRaise {
        worker: worker.clone(),
        keyspace,
        incarnation: incarnation.clone(),
        watermark: LruRank {
            timestamp: timestamp(1_763_000_000_000, 1, 2),
            depth: 5,
        },
        timestamp: at,
    };
    let update = WorkerUpdate {
        worker,
        incarnation,
        capacity_tokens: Some(120_000),
        meta: Some(meta(at, 3)),
        timestamp: at,
    };
    let removal = WorkerUpdate {
        worker: generate::worker(0),
        incarnation: generate::incarnation(5),
        capacity_tokens: None,
        meta: None,
        timestamp: at,
    };
    vec![
        Op::Placement(placement),
        Op::Watermark(raise),
        Op::Worker(update),
        Op::Worker(removal),
    ]
}

#[test]
fn a_placement_keeps_its_prompt_blocks_unless_they_exceed_its_chain() {
    let Op::Placement(placement) = golden_ops().remove(0) else {
        panic!("the first op is a placement");
    };
    for (prompt_blocks, is_valid) in [
        (placement.tip.depth, true),
        (placement.tip.depth + 1, false),
    ] {
        let op = Op::Placement(Placement {
            prompt_blocks,
            ..placement.clone()
        });
        let decoded = decode_op(&encode_op(&op), placement.timestamp.replica_id);
        assert_eq!(decoded.ok(), is_valid.then_some(op));
    }
}

fn golden_chunks() -> Vec<ChainChunk> {
    vec![
        ChainChunk {
            base: Tip::ROOT,
            hashes: vec![BlockHash(0x0102_0304_0506_0708), BlockHash(2)],
        },
        ChainChunk {
            base: Tip {
                path: PathId(0xcc << 64),
                depth: 32,
                tags: TAGS,
            },
            hashes: vec![BlockHash(u64::MAX)],
        },
    ]
}

/// Returns the messages of a session in which all kinds of rows occur.
fn golden_repair() -> Vec<(String, Vec<u8>)> {
    let old = [
        placement(&[1, 2, 3], timestamp(10, 0, 0)),
        placement(&[1, 4], timestamp(20, 0, 1)),
    ];
    let new = [
        placement(&[1, 2, 3, 5], timestamp(30, 0, 2)),
        placement(&[7], timestamp(40, 0, 0)),
    ];
    let mut donor = replica_of(old.iter().chain(&new));
    for op in golden_ops()
        .iter()
        .filter(|op| matches!(op, Op::Worker(_)))
        .take(1)
    {
        let _ = donor.apply(op).expect("has no chain");
    }
    let mut receiver = replica_of(&old);
    let (mut walk, mut messages) = (Walk::new(7, WALK), Vec::new());
    let mut kept = Vec::new();
    while !walk.is_done() {
        let request = walk.request(&receiver);
        messages.push((
            format!("request-{}", messages.len()),
            encode_request(&request),
        ));
        let answer = donor.reply(&request, REPLY, &|_| 0);
        messages.push((
            format!("reply-{}", messages.len()),
            encode_reply(&answer.reply),
        ));
        kept.extend(
            answer
                .chunks
                .iter()
                .filter_map(|(_, chunk)| receiver.insert_chunk(chunk).ok().flatten()),
        );
        let _ = walk
            .merge(&mut receiver, answer.reply)
            .expect("it answers the request");
    }
    messages.push((
        "request-empty".to_owned(),
        encode_request(&DiffRequest::default()),
    ));
    messages
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Released gateways exchange and store these bytes, so nothing regenerates the file. Another layout needs a new wire
/// version, a new format of the state file, and a golden file of its own.
#[test]
fn the_layout_equals_the_golden_bytes() {
    let file = include_str!("../golden/wire-1.txt");
    let golden: BTreeMap<&str, &str> = file
        .lines()
        .filter_map(|line| line.split_once(' '))
        .collect();
    let mut built = Vec::new();
    for (op, kind) in golden_ops()
        .iter()
        .zip(["touch", "watermark", "worker", "removal"])
    {
        built.push((format!("op-{kind}"), encode_op(op)));
    }
    built.push(("chunks".to_owned(), encode_chunks(&golden_chunks())));
    built.extend(golden_repair());
    built.extend(crate::feeds::golden());

    assert_eq!(golden.len(), built.len());
    for (name, bytes) in &built {
        let kept = golden.get(name.as_str()).copied().unwrap_or("");
        assert_eq!(hex(bytes), kept, "the layout of {name} has changed");
    }
}
