//! Concurrent readers and writers of several replica IDs.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

#[test]
fn concurrent_lookups_see_one_version() {
    const RUNS: u32 = 12;
    let (index, mut writer) = index();
    feed(
        &mut writer,
        (1..=RUNS).map(|no| run(no, no - 1, [u64::from(no)])),
    );
    feed(
        &mut writer,
        (0..2).flat_map(|no| [record(no, 1, "boot"), holder(no as u32, no, 0, 0)]),
    );
    let start = u64::from(RUNS) + 4;
    let stop = AtomicBool::new(false);
    let chain = hashes(1..=u64::from(RUNS));
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let overlap = index.load().lookup(&keyspace(0), &chain);
                    let turns =
                        overlap.version().changes.saturating_sub(start) / u64::from(2 * RUNS);
                    let holder = WorkerNo(1 - (turns % 2) as u32);
                    let expected = if turns == 0 { 0 } else { RUNS };
                    assert_eq!(
                        (overlap.depth_of(holder), overlap.steps().len() as u64),
                        (expected, turns.min(1))
                    );
                }
            });
        }
        // Each turn moves the whole chain from one worker to the other, run by run.
        for turn in 1..=4_000u32 {
            let (from, to) = (turn % 2, 1 - turn % 2);
            feed(
                &mut writer,
                (1..=RUNS)
                    .flat_map(|no| [reach(from, no, u32::from(turn > 1), 0), reach(to, no, 0, 1)]),
            );
            let _later = writer.publish();
        }
        stop.store(true, Ordering::Relaxed);
    });
    while writer.publish().is_some() {
        std::thread::yield_now();
    }
    assert_eq!(
        index.load().version().changes,
        start + 4_000 * u64::from(2 * RUNS)
    );
}

#[test]
fn a_slow_reader_does_not_block_the_writer() {
    let (index, mut writer) = index();
    feed(
        &mut writer,
        [run(1, 0, 0..4), record(0, 1, "boot"), holder(0, 0, 0, 0)],
    );
    assert_eq!(writer.publish(), None);
    let held = index.load();
    for turn in 0..1_000u32 {
        writer.changed(reach(0, 1, turn.saturating_sub(1) % 5, turn % 5));
        // The first version is written to the copy without readers.
        assert_eq!(
            writer.publish(),
            if turn == 0 { None } else { Some(PUBLISH_RETRY) }
        );
    }
    let mut other = index.load();
    assert_eq!((held.version().changes, other.version().changes), (3, 4));
    drop(held);
    assert_eq!(writer.publish(), None);
    other = index.load();
    assert_eq!(other.version().changes, 1_003);
    assert_eq!(
        other
            .lookup(&keyspace(0), &hashes(0..4))
            .depth_of(WorkerNo(0)),
        999 % 5
    );
}

#[test]
fn the_queue_of_the_writer_is_bounded() {
    let (index, mut writer) = index();
    let held = index.load();
    let load = |requests| Load {
        requests,
        queued_tokens: 1,
        ..Load::default()
    };
    let mut longest = 0;
    for turn in 0..3 * LOG_OPS_MAX as u32 {
        writer.load(ReplicaId(9), &worker(0), load(turn + 1));
        let _later = writer.publish();
        longest = longest.max(writer.waiting());
    }
    assert_eq!(held.version().changes, 0);
    assert!(longest <= LOG_OPS_MAX + 1, "{longest} ops waited");
    assert_eq!(writer.publish(), None);
    assert_eq!(
        index.load().peer_load(WorkerNo(0)),
        load(3 * LOG_OPS_MAX as u32)
    );
}

#[test]
fn a_new_replica_id_replaces_the_index_of_the_old_one() {
    let (index, mut old) = index();
    let coverage = || {
        [
            run(1, 0, 0..4),
            record(0, 1, "boot"),
            holder(0, 0, 0, 0),
            reach(0, 1, 0, 4),
        ]
    };
    feed(&mut old, coverage());
    assert_eq!(old.publish(), None);
    let mut new = index.writer(ReplicaId(8));
    assert_eq!(
        (index.load().version(), index.load().size()),
        (
            Version {
                replica_id: 2,
                changes: 0
            },
            (0, 0)
        )
    );
    feed(&mut old, [reach(0, 1, 4, 2)]);
    assert_eq!(old.publish(), None);
    assert!(!old.if_current(|| unreachable!("the old replica ID is over")));
    assert_eq!(
        index.load().size(),
        (0, 0),
        "a superseded replica ID shows nothing"
    );
    feed(&mut new, coverage());
    assert_eq!(new.publish(), None);
    assert_eq!(
        index
            .load()
            .lookup(&keyspace(0), &hashes(0..4))
            .depth_of(WorkerNo(0)),
        4
    );
}

#[test]
fn a_replaced_writer_with_a_full_queue_does_not_copy_the_index_of_the_new_replica_id() {
    let (index, mut old) = index();
    let _held = index.load();
    feed(
        &mut old,
        [run(1, 0, 0..4), record(0, 1, "boot"), holder(0, 0, 0, 0)],
    );
    assert_eq!(old.publish(), None);
    let _new = index.writer(ReplicaId(8));
    feed(
        &mut old,
        (0..=LOG_OPS_MAX as u32).map(|turn| reach(0, 1, turn % 2, 1 - turn % 2)),
    );
    assert_eq!(
        (old.publish(), old.waiting(), index.load().size()),
        (None, 0, (0, 0))
    );
}
