//! The layout of every kind of frame, fixed by bytes that a test never writes, and damaged frames.

mod fields;
mod versions;

use proptest::prelude::*;

use super::*;
use crate::clock::MeshClock;
use crate::input::{Batch, Problem, RoutingStats, sanitize_text};
use crate::limits::{
    BATCH_BYTES_MAX, SEQ_MAX, SUMMARY_BATCHES_MAX, SUMMARY_FEEDS, SUMMARY_NAMES_MAX,
    SUMMARY_OUTCOMES_MAX, SUMMARY_PEERS_MAX, SUMMARY_PROBLEMS_MAX, SUMMARY_SETTINGS_MAX,
    SUMMARY_WORKERS,
};
use crate::phase::Phase;
use crate::reports::seeds::{SeedId, SeedRecord};
use crate::reports::summary::{Counters, FeedSummary, PeerSummary, ReplicaCounts, WorkerSummary};
use crate::subscriber::{FeedHealth, FeedReport, Role};
use crate::time::MonoTime;
use covey_crdt::timestamp::WallMs;

/// Returns a golden file of a wire version. A missing file counts as empty.
fn golden(name: &str, version: u16) -> String {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden");
    std::fs::read_to_string(format!("{dir}/{name}-{version}.txt")).unwrap_or_default()
}

/// Compares `actual` with a golden file of this build's wire version. Nothing regenerates these files, because gateways
/// that state the same version must mean the same format.
#[track_caller]
fn assert_golden(name: &str, actual: &str) {
    assert!(
        golden(name, WIRE_VERSION) == actual,
        "the format differs from tests/golden/{name}-{WIRE_VERSION}.txt. If that version is released, undo the change or \
         raise WIRE_VERSION. The file of an unreleased version needs these lines:\n{actual}"
    );
}

fn buf(bytes: &[u8]) -> ByteBuf {
    ByteBuf::from(bytes.to_vec())
}

#[expect(clippy::too_many_lines, reason = "one literal for each message")]
fn messages() -> Vec<(&'static str, Message)> {
    let id = Id(*b"0123456789abcdef");
    let feed = FeedRow {
        worker: "http://10.0.0.1:8000".into(),
        rank: 1,
        counter: 2,
        boot_id: "boot".into(),
        generation: 3,
        replica_id: id,
        position: 4,
        part: 5,
        digest: 6,
    };
    let feeds = vec![feed];
    let replica_ids = buf(&[14; 24]);
    let exchange = Exchange {
        name: "gw-a".to_owned(),
        cluster: "prod".to_owned(),
        block_bytes: 256,
        clock: MeshClock::new(MonoTime::default(), WallMs(1_764_000_000_000)).report(
            MonoTime::from_ms(5_000),
            WallMs(1_764_000_003_000),
            covey_crdt::id::ReplicaId(0),
        ),
        mono_us: 5,
        echo_us: 6,
        held_us: 7,
        phase: 1,
        digest: buf(&[8; 16]),
        vector: 9,
        watermark: id,
        replica_ids: replica_ids.clone(),
        feeds: feeds.clone(),
        bulk_sent: 10,
        bulk_received: 11,
        reads_events: true,
        is_leaving: false,
        zone: Some("eu".to_owned()),
    };
    let load = LoadRow {
        worker: "w".into(),
        rank: 0,
        requests: 3,
        queued_tokens: 4_000,
        pinned_tokens: 5_000,
        non_streaming_tokens: 1_000,
        is_listed: true,
        can_read_events: false,
        is_remote: true,
    };
    let pending = |removed| PendingRow {
        worker: "w".to_owned(),
        rank: 1,
        removed,
        added: buf(&[7; 16]),
    };
    let row = |op: &[u8], new_blocks| OpRow {
        op: buf(op),
        new_blocks,
        chunk: buf(&[3; 3]),
    };
    let content_request = ContentRequest {
        tip: buf(&[1; 28]),
        after: 2,
    };
    let ops = Ops {
        replica_id: id,
        first: 1,
        ops: vec![row(&[], 0), row(&[3, 4], 5)],
        feeds: vec![buf(&[5])],
        loads: vec![load],
        registers: vec![RegisterRow {
            name: "r".into(),
            value: buf(&[8; 3]),
        }],
        pending: vec![pending(Some(buf(&[6; 8]))), pending(None)],
    };
    let request = RepairRequest {
        session: 1,
        request: buf(&[2, 3]),
        wants_content: true,
        resend_content: true,
    };
    let reply = RepairReply {
        session: 1,
        reply: buf(&[2; 4]),
        vector: replica_ids.clone(),
        targets: buf(&[4; 24]),
        digest: [5; 16],
        has_more: true,
    };
    let transfer = TransferRequest {
        kind: 1,
        worker: "w".to_owned(),
        rank: 1,
        id: 2,
        offset: 3,
    };
    let chunk = TransferChunk {
        kind: 0,
        worker: "w".to_owned(),
        rank: 1,
        id: 2,
        total: 9,
        offset: 3,
        bytes: buf(&[4, 5]),
    };
    vec![
        ("exchange", Message::Exchange(Box::new(exchange))),
        (
            "other-cluster",
            Message::OtherCluster(OtherCluster {
                cluster: "prod".to_owned(),
            }),
        ),
        ("ops", Message::Ops(Box::new(ops.clone()))),
        (
            "pull",
            Message::Pull(Pull {
                replica_ids: replica_ids.clone(),
                feeds: feeds.clone(),
                bytes_max: 32_768,
            }),
        ),
        ("pulled-ops", Message::PulledOps(Box::new(ops))),
        (
            "pull-end",
            Message::PullEnd(PullEnd {
                has_more: true,
                trimmed_logs: replica_ids,
                trimmed_feeds: feeds,
            }),
        ),
        (
            "content-request",
            Message::ContentRequest(content_request.clone()),
        ),
        (
            "content-reply",
            Message::ContentReply(ContentReply {
                request: content_request,
                chunk: buf(&[4; 3]),
            }),
        ),
        (
            "repair-content",
            Message::RepairContent(RepairContent {
                chunks: buf(&[6; 3]),
            }),
        ),
        ("repair-request", Message::RepairRequest(request)),
        ("repair-reply", Message::RepairReply(Box::new(reply))),
        (
            "repair-deferred",
            Message::RepairDeferred(RepairDeferred {
                session: 1,
                retry_after_ms: 300,
                has_permit: true,
            }),
        ),
        ("repair-end", Message::RepairEnd(RepairEnd { session: 1 })),
        ("transfer-request", Message::TransferRequest(transfer)),
        ("transfer-chunk", Message::TransferChunk(chunk)),
        ("summary", Message::Summary(Box::new(summary()))),
        (
            "mesh-full",
            Message::MeshFull(MeshFull { gateways_max: 320 }),
        ),
    ]
}

fn summary() -> Summary {
    let peer = PeerSummary {
        name: "gw-b".into(),
        linked: true,
        left: false,
        seed_record: Some(SeedRecord {
            seed: SeedId(1),
            address: 2,
        }),
        last_seen_ms: Some(90),
        lag_ops: Some(0),
        lag_ms: None,
        rtt_us: Some(800),
        loss_permille: Some(50),
        offset_ms: Some(-3),
    };
    let worker = WorkerSummary {
        worker: "w0".into(),
        rank: 1,
        incarnation: 2,
        blocks: 300,
        stored: Some(280),
        is_complete: true,
        digest: u64::MAX,
        watermark_ms: None,
        newest_ms: Some(1_764_000_000_000),
    };
    let report = FeedReport {
        health: FeedHealth::Exact,
        since_ms: 7,
        silence_ms: Some(8),
        lag_ms: None,
        position: 9,
    };
    let feed = FeedSummary {
        worker: "w0".into(),
        rank: 1,
        role: Role::Standby,
        report,
    };
    Summary {
        wall_ms: 1_764_000_000_000,
        phase: Phase::Clean,
        digest: Some("0123456789abcdef0123456789abcdef".to_owned()),
        vector: 7,
        clock_ahead_ms: Some(-300),
        replica: ReplicaCounts {
            ops_applied: 400,
            ..ReplicaCounts::default()
        },
        counters: Counters {
            duplicate_ops: 5,
            ..Counters::default()
        },
        routing: Some(routing_stats()),
        peers: vec![peer],
        workers: vec![worker],
        feeds: vec![feed],
        omitted: Some(crate::reports::summary::OmittedPeers {
            count: 239,
            last_seen_ms: 790,
        }),
        has_same_routing: false,
        zone: Some("eu".into()),
    }
}

fn routing_stats() -> RoutingStats {
    let batch = Batch {
        seq: 7,
        bytes: "results".into(),
    };
    let problem = Problem {
        kind: "worker_down".into(),
        subject: "m".into(),
        names: vec!["w0".into()],
        count: 2,
        detail: "why".to_owned(),
        for_ms: 3_000,
    };
    RoutingStats {
        measured: 1,
        prompt_tokens: 900,
        predicted_tokens: 600,
        cached_tokens: 500,
        in_flight: 2,
        outcomes: vec![("hit".to_owned(), 1)],
        batches: vec![batch],
        settings: vec![("block_bytes".into(), "256".into())],
        problems: vec![problem],
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).expect("hex digits"))
        .collect()
}

/// Checks the frames that this build writes against the file of its wire version.
#[test]
fn the_layout_of_a_wire_version_does_not_change() {
    let written: String = messages()
        .iter()
        .map(|(kind, message)| format!("{kind} {}\n", hex(&message.encode())))
        .collect();
    assert_golden("frames", &written);

    for (kind, message) in messages() {
        assert_eq!(Message::decode(&message.encode()), Ok(message), "{kind}");
    }
}

#[test]
fn a_kind_without_golden_bytes_does_not_compile() {
    for (kind, message) in messages() {
        let expected = match message {
            Message::Exchange(_) => "exchange",
            Message::OtherCluster(_) => "other-cluster",
            Message::Ops(_) => "ops",
            Message::Pull(_) => "pull",
            Message::PulledOps(_) => "pulled-ops",
            Message::PullEnd(_) => "pull-end",
            Message::ContentRequest(_) => "content-request",
            Message::ContentReply(_) => "content-reply",
            Message::RepairContent(_) => "repair-content",
            Message::RepairRequest(_) => "repair-request",
            Message::RepairReply(_) => "repair-reply",
            Message::RepairDeferred(_) => "repair-deferred",
            Message::RepairEnd(_) => "repair-end",
            Message::TransferRequest(_) => "transfer-request",
            Message::TransferChunk(_) => "transfer-chunk",
            Message::Summary(_) => "summary",
            Message::MeshFull(_) => "mesh-full",
        };
        assert_eq!(kind, expected);
    }
}

#[test]
fn a_summary_of_64_gateways_stays_small() {
    let mut summary = summary();
    summary.peers = vec![summary.peers[0].clone(); 63];
    summary.workers = vec![summary.workers[0].clone(); SUMMARY_WORKERS];
    let bytes = Message::Summary(Box::new(summary)).encode().len();
    assert!(
        (1_500..2_500).contains(&bytes),
        "{bytes} bytes per second and peer: observe::gossip states about 2 kB"
    );
}

#[test]
fn the_largest_summary_fits_a_frame() {
    let text = sanitize_text(&"x".repeat(FRAME_BYTES_MAX));
    let batch = Batch {
        seq: u64::MAX,
        bytes: vec![0xff; BATCH_BYTES_MAX].into(),
    };
    let problem = Problem {
        kind: text.clone(),
        subject: text.clone(),
        names: vec![text.clone(); SUMMARY_NAMES_MAX],
        count: u32::MAX,
        detail: text.to_string(),
        for_ms: SEQ_MAX,
    };
    let routing = RoutingStats {
        outcomes: vec![("x".repeat(32), SEQ_MAX); SUMMARY_OUTCOMES_MAX],
        batches: vec![batch; SUMMARY_BATCHES_MAX],
        settings: vec![(text.clone(), text); SUMMARY_SETTINGS_MAX],
        problems: vec![problem; SUMMARY_PROBLEMS_MAX],
        ..routing_stats()
    };
    assert!(routing.is_valid());
    let name = "x".repeat(covey_crdt::limits::NAME_BYTES_MAX);
    let mut summary = summary();
    summary.routing = Some(routing);
    summary.peers[0].name = name.as_str().into();
    summary.workers[0].worker = name.as_str().into();
    summary.feeds[0].worker = name.as_str().into();
    summary.peers = vec![summary.peers[0].clone(); SUMMARY_PEERS_MAX];
    summary.workers = vec![summary.workers[0].clone(); SUMMARY_WORKERS];
    summary.feeds = vec![summary.feeds[0].clone(); SUMMARY_FEEDS];
    let message = Message::Summary(Box::new(summary));
    assert_eq!(Message::decode(&message.encode()), Ok(message));
}

#[test]
fn a_frame_that_is_cut_or_extended_anywhere_is_malformed() {
    for (kind, message) in messages() {
        let frame = message.encode();
        for len in 0..frame.len() {
            let cut = Message::decode(&frame[..len]);
            assert!(
                matches!(cut, Err(FrameRejection::Malformed { .. })),
                "{kind} cut to {len}: {cut:?}"
            );
        }
        for byte in 0..=u8::MAX {
            let longer = Message::decode(&[&frame[..], &[byte]].concat());
            assert_eq!(
                longer,
                Err(FrameRejection::Malformed { offset: 0 }),
                "{kind} followed by {byte}"
            );
        }
    }
}

#[test]
fn frames_of_other_versions_are_distinguished() {
    let frame = Message::RepairEnd(RepairEnd { session: 1 }).encode();
    let of = |version: u16| [&version.to_le_bytes()[..], &frame[2..]].concat();
    assert_eq!(
        Message::decode(&of(WIRE_VERSION + 1)),
        Err(FrameRejection::NewerVersion {
            peer_version: WIRE_VERSION + 1
        })
    );
    assert_eq!(
        Message::decode(&of(WIRE_VERSION_MIN - 1)),
        Err(FrameRejection::Malformed { offset: 0 })
    );
}

#[test]
fn the_kind_of_a_frame_is_readable_without_decoding() {
    let frame = Message::Pull(Pull::default()).encode();
    assert_eq!(frame_kind(&frame), Some("Pull"));
    for end in 0..8 {
        assert_eq!(frame_kind(&frame[..end]), None, "{end} bytes");
    }
    assert_eq!(frame_kind(b"no frame at all"), None);
}

proptest! {
    /// Hazard: a damaged frame makes the decoder panic or allocate without a limit, or is read in two ways.
    #[test]
    fn damaged_frames_are_refused_or_read_as_one_message(
        nth in any::<prop::sample::Index>(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let messages = messages();
        let mut frame = messages[nth.index(messages.len())].1.encode().to_vec();
        for (at, byte) in changes {
            let at = at.index(frame.len());
            frame[at] = byte;
        }
        if let Ok(message) = Message::decode(&frame) {
            prop_assert_eq!(Message::decode(&message.encode()), Ok(message));
        }
    }
}
