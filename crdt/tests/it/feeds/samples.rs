//! Fixed ops for the golden bytes.

use super::*;

pub(super) fn golden_op() -> StoredOp {
    let key = StoredKey {
        incarnation: incarnation(3),
        generation: Generation::default().next(replica_id(2)),
        position: 1_234,
        part: 0,
    };
    let lane = |lane, added: &[u64]| StoredLane {
        keyspace: keyspace(1),
        lane: LaneId(lane),
        added: vec![Added::from_suffix(
            &[6].iter()
                .chain(added)
                .copied()
                .map(BlockHash)
                .collect::<Vec<_>>(),
            1,
        )],
        removed: Vec::new(),
    };
    StoredOp {
        worker: worker(1),
        key,
        resets_state: true,
        is_last: true,
        is_complete: true,
        layout: None,
        lanes: vec![lane(0, &[7, 8]), lane(64, &[9])],
    }
}

/// Returns the golden values of feeds.
pub(crate) fn golden() -> Vec<(String, Vec<u8>)> {
    let mut op = StoredOp {
        resets_state: false,
        ..golden_op()
    };
    op.lanes[0]
        .removed
        .push(Removed::from_suffix(&path(BlockHash(1 << 20)), 2));
    let meta = |lane, kind, window_tokens| LaneMeta {
        lane: LaneId(lane),
        kind,
        window_tokens,
        block_tokens: 32,
    };
    let lanes = vec![
        meta(0, LaneKind::Full, 0),
        meta(1, LaneKind::SlidingWindow, 128),
        meta(2, LaneKind::ChunkedLocal, 0),
        meta(3, LaneKind::Recurrent, 0),
        meta(64, LaneKind::UNKNOWN, 0),
    ];
    let hybrid = StoredOp {
        layout: Layout::new(16, lanes).map(Arc::new),
        ..golden_op()
    };
    assert_eq!(decode_stored(&encode_stored(&hybrid)).as_ref(), Ok(&hybrid));
    vec![
        ("stored".to_owned(), encode_stored(&op)),
        ("layout".to_owned(), encode_stored(&hybrid)),
    ]
}
