//! The index after single changes, random changes (`brute_force`, `stored`), and with concurrent readers (`readers`).

mod brute_force;
mod eviction;
mod readers;
mod stored;

use std::sync::Arc;

use covey_crdt::chain::Hashes;
use covey_crdt::change::{Change, Coverage, HolderKey, HolderSlot, RunId, WorkerView};
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::lane::LaneId;
use covey_mesh::input::Load;

use super::*;
use crate::workers::{Fleet, WorkerNo};

const REPLICA_ID: ReplicaId = ReplicaId(7);

fn worker(no: u64) -> WorkerId {
    WorkerId::new(&format!("w{no}"), 0).expect("a name")
}

fn keyspace(no: u64) -> Arc<Keyspace> {
    let model = ModelName::new(&format!("m{no}")).expect("a name");
    Arc::new(Keyspace::new(model, Unit::Bytes, 256, HashKeyId(0)).expect("a block size"))
}

fn record(no: u64, counter: u64, boot_id: &str) -> Change {
    let boot_id = if boot_id.is_empty() {
        BootId::removed()
    } else {
        BootId::new(boot_id).expect("a boot ID")
    };
    let incarnation = Incarnation { counter, boot_id };
    Change::Worker(Arc::new(WorkerView {
        worker: worker(no),
        incarnation,
        capacity_tokens: None,
        labels: Vec::new(),
    }))
}

fn holder(slot: u32, worker_no: u64, keyspace_no: u64, lane: u8) -> Change {
    let key = HolderKey {
        worker: worker(worker_no),
        keyspace: keyspace(keyspace_no),
        lane: LaneId(lane),
    };
    Change::Holder {
        slot: HolderSlot(slot),
        key,
        coverage: Coverage::Placed,
    }
}

fn reach(slot: u32, run: u32, before: u32, after: u32) -> Change {
    Change::CoveredPrefix {
        slot: HolderSlot(slot),
        run: RunId(run),
        before,
        after,
    }
}

fn run(no: u32, start: u32, values: impl IntoIterator<Item = u64>) -> Change {
    let mut all = Hashes::default();
    all.extend(&hashes(values));
    Change::Run {
        run: RunId(no),
        start,
        hashes: all,
    }
}

fn hashes(values: impl IntoIterator<Item = u64>) -> Vec<BlockHash> {
    values.into_iter().map(BlockHash).collect()
}

fn index() -> (Arc<Index>, IndexWriter) {
    let index = Arc::new(Index::new(Arc::default()));
    let writer = index.writer(REPLICA_ID);
    (index, writer)
}

fn feed(writer: &mut IndexWriter, changes: impl IntoIterator<Item = Change>) {
    changes
        .into_iter()
        .for_each(|change| writer.changed(change));
}

#[test]
fn thousands_of_workers_are_distinguished() {
    let (index, mut writer) = index();
    feed(&mut writer, [run(1, 0, 0..8), run(2, 8, 8..12)]);
    for no in 0..2_000u32 {
        feed(
            &mut writer,
            [
                record(u64::from(no), 1, "boot"),
                holder(no, u64::from(no), 0, 0),
            ],
        );
        feed(
            &mut writer,
            [
                reach(no, 1, 0, 8),
                reach(no, 2, 0, if no % 7 == 0 { 4 } else { no % 4 }),
            ],
        );
    }
    assert_eq!(writer.publish(), None);
    let reading = index.load();
    let overlap = reading.lookup(&keyspace(0), &hashes(0..12));
    assert_eq!(
        overlap
            .steps()
            .iter()
            .map(|step| step.depth)
            .collect::<Vec<_>>(),
        [12, 11, 10, 9, 8]
    );
    for no in 0..2_000 {
        let expected = 8 + if no % 7 == 0 { 4 } else { no % 4 };
        assert_eq!(overlap.depth_of(WorkerNo(no)), expected, "worker {no}");
    }
}

/// The size of a result depends on the number of different depths.
#[test]
fn workers_with_equal_coverage_are_in_one_step() {
    let (index, mut writer) = index();
    feed(&mut writer, [run(1, 0, 0..125)]);
    for no in 0..240u32 {
        feed(
            &mut writer,
            [
                record(u64::from(no), 1, "boot"),
                holder(no, u64::from(no), 0, 0),
                reach(no, 1, 0, 125),
            ],
        );
    }
    assert_eq!(writer.publish(), None);
    let overlap = index.load().lookup(&keyspace(0), &hashes(0..128));
    assert_eq!(
        overlap
            .steps()
            .iter()
            .map(|step| (step.depth, step.len()))
            .collect::<Vec<_>>(),
        [(125, 240)]
    );
}

#[test]
fn only_the_load_of_other_live_gateways_is_included() {
    let (index, mut writer) = index();
    let load = |requests| Load {
        requests,
        queued_tokens: 100,
        ..Load::default()
    };
    writer.load(REPLICA_ID, &worker(0), load(50));
    writer.load(ReplicaId(1), &worker(0), load(2));
    writer.load(ReplicaId(2), &worker(0), load(3));
    assert_eq!(writer.publish(), None);
    assert_eq!(
        index.load().peer_load(WorkerNo(0)),
        Load {
            requests: 5,
            queued_tokens: 200,
            ..Load::default()
        }
    );
    writer.load(ReplicaId(1), &worker(0), Load::default());
    assert_eq!(writer.publish(), None);
    assert_eq!(index.load().peer_load(WorkerNo(0)), load(3));
}

#[test]
fn numbers_of_removed_workers_are_reused() {
    let workers: Arc<Fleet> = Arc::default();
    let index = Arc::new(Index::new(Arc::clone(&workers)));
    let mut writer = index.writer(REPLICA_ID);
    for no in 0..500u64 {
        feed(
            &mut writer,
            [
                run(1, 0, [no]),
                record(no, 1, "boot"),
                holder(0, no, 0, 0),
                reach(0, 1, 0, 1),
            ],
        );
        assert_eq!(writer.publish(), None);
        feed(
            &mut writer,
            [
                reach(0, 1, 1, 0),
                Change::HolderFreed {
                    slot: HolderSlot(0),
                },
            ],
        );
        feed(
            &mut writer,
            [
                Change::RunFreed { run: RunId(1) },
                Change::WorkerFreed { worker: worker(no) },
            ],
        );
        assert_eq!(writer.publish(), None);
        let highest = workers.find(&worker(no)).expect("just interned").no();
        assert!(highest.0 < 8, "worker {no} got number {highest:?}");
    }
}

/// Hazard: each replaced pod keeps the state of its worker in memory, until thousands of others have followed.
#[test]
fn tombstones_keep_no_workers() {
    let workers: Arc<Fleet> = Arc::default();
    let index = Arc::new(Index::new(Arc::clone(&workers)));
    let mut writer = index.writer(REPLICA_ID);
    for no in 0..500 {
        for change in [record(no, 1, "boot"), record(no, 2, "")] {
            writer.changed(change);
            assert_eq!(writer.publish(), None);
        }
    }
    assert!(workers.snapshot().all().count() < 8);
    assert_eq!(index.load().records().count(), 500);

    // A worker that is listed again stays removed until it has a new incarnation.
    let listed = workers.intern(&worker(0));
    let mut counter_after = |change| {
        writer.changed(change);
        assert_eq!(writer.publish(), None);
        let reading = index.load();
        let counter = reading.record(&listed).map(|it| it.incarnation.counter);
        (counter, reading.records().count())
    };
    let freed = |no| Change::WorkerFreed { worker: worker(no) };
    assert_eq!(counter_after(freed(1)), (Some(2), 499));
    assert_eq!(counter_after(record(0, 3, "boot")), (Some(3), 499));
    assert_eq!(counter_after(freed(0)), (None, 498));
}

#[test]
fn a_hash_is_pending_at_a_worker_until_the_last_gateway_withdraws_it() {
    let (index, mut writer) = index();
    let mut set = |gateway, no, values: &[u64]| {
        let hashes = hashes(values.iter().copied()).into();
        writer.pending(ReplicaId(gateway), &worker(no), hashes);
        assert_eq!(writer.publish(), None);
        let reading = index.load();
        let at = |hash| reading.pending_at(BlockHash(hash)).map(|no| no.0).collect();
        let found: [Vec<u32>; 3] = [1, 2, 3].map(at);
        assert_eq!(reading.has_pending(), found.iter().any(|it| !it.is_empty()));
        found
    };
    assert_eq!(set(1, 0, &[1, 2]), [vec![0], vec![0], vec![]]);
    assert_eq!(set(2, 0, &[2]), [vec![0], vec![0], vec![]]);
    assert_eq!(set(2, 1, &[2, 3]), [vec![0], vec![0, 1], vec![1]]);
    assert_eq!(set(1, 0, &[1, 3]), [vec![0], vec![0, 1], vec![1, 0]]);
    assert_eq!(set(2, 0, &[]), [vec![0], vec![1], vec![1, 0]]);
    assert_eq!(set(1, 0, &[]), [vec![], vec![1], vec![1]]);
    assert!(set(2, 1, &[]).iter().all(Vec::is_empty));
}
