//! Ops that are missing, too large or invalid.

use super::*;

#[test]
fn a_gap_is_never_guessed_and_an_older_generation_has_no_effect() {
    let history = build(&[vec![
        vec![vec![vec![(0, 1)]], vec![vec![(0, 2)]], vec![vec![(0, 3)]]],
        vec![vec![vec![(1, 4)]]],
    ]]);
    let mut replica = Replica::default();
    assert_eq!(replica.apply_feed(&history.ops[1]), Err(FeedGap));
    assert!(replica.feed(&worker(0)).is_none());
    assert_eq!(replica.apply_feed(&history.ops[0]), Ok(Merged::Changed));
    assert_eq!(replica.apply_feed(&history.ops[2]), Err(FeedGap));
    assert_eq!(
        replica.apply_feed(&history.ops[3]),
        Ok(Merged::Changed),
        "a new generation needs no earlier op"
    );
    for old in &history.ops[..3] {
        assert_eq!(replica.apply_feed(old), Ok(Merged::Unchanged));
    }
    assert_eq!(state_of(&replica).as_ref(), history.states.last());
}

#[test]
fn an_op_with_too_many_hashes_is_rejected() {
    let mut op = golden_op();
    op.lanes[0].added = vec![Added::from_suffix(&[BlockHash(1); HASHES_PER_OP_MAX], 0)];
    assert!(
        decode_stored(&encode_stored(&op)).is_err(),
        "its address counts, too"
    );
    let mut bytes = encode_stored(&golden_op());
    let len = bytes.len();
    bytes[len - 16..len - 12].copy_from_slice(&u32::MAX.to_le_bytes());
    assert!(
        decode_feed(&bytes).is_err(),
        "a count that exceeds the bytes is rejected before any allocation"
    );
}

#[test]
fn a_feed_is_not_affected_by_another_one_with_the_same_hash_after_other_blocks() {
    let chain = |nth: u64| [nth, 7].map(BlockHash);
    let op = |worker, position, added, removed| {
        let StoredOp { key, lanes, .. } = golden_op();
        let lanes = vec![StoredLane {
            added,
            removed,
            ..lanes[0].clone()
        }];
        StoredOp {
            worker,
            key: StoredKey { position, ..key },
            resets_state: position == 0,
            lanes,
            ..golden_op()
        }
    };
    let mut replica = joined(&[0, 1].map(|nth| {
        op(
            worker(nth),
            0,
            vec![Added::from_suffix(&chain(nth as u64), 0)],
            Vec::new(),
        )
    }));
    assert_eq!(
        replica.apply_feed(&op(
            worker(1),
            1,
            Vec::new(),
            vec![Removed::from_suffix(&chain(1), 0)]
        )),
        Ok(Merged::Changed)
    );
    assert_eq!(replica.counts().stored_blocks, 2);
}

#[test]
fn an_op_that_changes_a_holder_twice_is_rejected() {
    let mut op = golden_op();
    op.lanes[1].lane = op.lanes[0].lane;
    assert!(decode_stored(&encode_stored(&op)).is_err());
}

#[test]
fn an_op_with_blocks_outside_of_its_chain_is_rejected() {
    let damages: [fn(&mut StoredLane); 4] = [
        |lane| lane.added[0].skipped = 2,
        |lane| lane.added[0].after.depth = u32::MAX,
        |lane| {
            lane.removed.push(Removed {
                last: lane.added[0].after,
                blocks: 0,
            })
        },
        |lane| {
            lane.removed.push(Removed {
                last: lane.added[0].after,
                blocks: 2,
            })
        },
    ];
    for damage in damages {
        let mut op = StoredOp {
            resets_state: false,
            ..golden_op()
        };
        damage(&mut op.lanes[0]);
        assert!(decode_stored(&encode_stored(&op)).is_err(), "{op:?}");
    }
}
