//! R5: tombstones of removed workers are cut to the newest, and the result does not depend on the order of ops.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::change::Change;
use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_crdt::lattice::Merged;
use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::op::{Op, WorkerUpdate};
use covey_crdt::replica::Replica;
use covey_crdt::timestamp::Timestamp;
use proptest::prelude::*;

use crate::generate::timestamp;
use crate::repair;

fn worker(nth: usize) -> WorkerId {
    WorkerId::new(&format!("w{nth}"), 0).expect("a name")
}

fn update(nth: usize, counter: u64, boot_id: BootId, at: Timestamp) -> Op {
    let incarnation = Incarnation { counter, boot_id };
    Op::Worker(WorkerUpdate {
        worker: worker(nth),
        incarnation,
        capacity_tokens: None,
        meta: None,
        timestamp: at,
    })
}

fn removal(nth: usize, counter: u64, at: Timestamp) -> Op {
    update(nth, counter, BootId::removed(), at)
}

fn start(nth: usize, counter: u64, at: Timestamp) -> Op {
    update(nth, counter, BootId::new("boot").expect("a boot ID"), at)
}

fn apply(replica: &mut Replica, op: &Op) -> Merged {
    replica.apply(op).expect("the op has no chain")
}

fn replica_of(ops: &[Op], max: usize) -> Replica {
    let mut replica = Replica::default();
    replica.set_tombstones_max(max);
    for op in ops {
        let _ = apply(&mut replica, op);
        assert!(replica.is_consistent());
        assert!(replica.counts().removed <= max as u64, "I9");
    }
    replica
}

/// Removals of each worker with rising counters and timestamps, and a restart after the last one for some workers.
fn ops() -> impl Strategy<Value = Vec<Op>> {
    let one = (1u64..4, 0u64..20, any::<bool>());
    prop::collection::vec(one, 1..10).prop_map(|workers| {
        let mut ops = Vec::new();
        for (nth, (removals, first_ms, restarts)) in workers.into_iter().enumerate() {
            let at = |counter| timestamp(10 + first_ms + 3 * counter, nth as u16, nth % 3);
            ops.extend((1..=removals).map(|counter| removal(nth, counter, at(counter))));
            ops.extend(restarts.then(|| start(nth, removals + 1, at(removals + 1))));
        }
        ops
    })
}

/// Returns the largest removal timestamp that does not fit, over all workers.
fn expected_watermark(ops: &[Op], max: usize) -> Timestamp {
    let mut latest: BTreeMap<&WorkerId, Timestamp> = BTreeMap::new();
    for op in ops {
        if let Op::Worker(update) = op
            && update.incarnation.is_removed()
        {
            let known = latest.entry(&update.worker).or_insert(update.timestamp);
            *known = update.timestamp.max(*known);
        }
    }
    let mut timestamps: Vec<Timestamp> = latest.into_values().collect();
    timestamps.sort_unstable_by(|a, b| b.cmp(a));
    timestamps.get(max).copied().unwrap_or(Timestamp::ZERO)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]
    #[test]
    fn any_order_keeps_the_same_tombstones(
        (ops, one, other) in ops().prop_flat_map(|ops| (Just(ops.clone()), Just(ops.clone()).prop_shuffle(), Just(ops).prop_shuffle())),
        max in 0usize..5,
    ) {
        let (one, other) = (replica_of(&one, max), replica_of(&[&other[..], &ops[..]].concat(), max));
        prop_assert_eq!(one.expand(), other.expand());
        prop_assert_eq!(one.digest(), other.digest());
        prop_assert_eq!(one.tombstone_watermark(), expected_watermark(&ops, max));
    }

    #[test]
    fn a_repair_session_transfers_tombstones_and_their_watermark(
        ops in ops(), split in any::<prop::sample::Index>(), max in 0usize..5, bytes in 1usize..500,
    ) {
        let (early, late) = ops.split_at(split.index(ops.len()));
        let (donor, mut receiver) = (replica_of(early, max), replica_of(late, max));
        repair::session(&mut receiver, &donor, bytes);
        prop_assert!(receiver.is_consistent() && receiver.tombstone_watermark() >= donor.tombstone_watermark());
        // Each worker of the donor is at the receiver, unless the watermark is above its removal.
        for (id, record) in &donor.expand().records {
            let is_cut = record.removed_at.is_some_and(|at| at <= receiver.tombstone_watermark());
            prop_assert!(is_cut || receiver.record(id).is_some_and(|own| own.incarnation >= record.incarnation));
        }
        let mut again = receiver.clone();
        repair::session(&mut again, &donor, bytes);
        prop_assert_eq!(again.digest(), receiver.digest());
    }
}

#[test]
fn removed_workers_do_not_use_up_the_registry() {
    let mut replica = Replica::default();
    for nth in 0..2 * WORKERS_MAX {
        let ms = 10 + nth as u64;
        let _ = apply(&mut replica, &start(nth, 1, timestamp(ms, 0, 0)));
        let _ = apply(&mut replica, &removal(nth, 2, timestamp(ms, 1, 0)));
    }
    let counts = replica.counts();
    assert_eq!(
        (counts.workers, counts.removed as usize),
        (0, covey_crdt::limits::TOMBSTONES_MAX)
    );
    for nth in 0..=WORKERS_MAX {
        let _ = apply(&mut replica, &start(nth, 3, timestamp(100_000, 0, 0)));
    }
    assert_eq!(
        (
            replica.counts().workers as usize,
            replica.rejected_updates()
        ),
        (WORKERS_MAX, 1)
    );
    assert!(replica.is_consistent());
}

/// The documented exception to I1: the mesh removes the worker again.
#[test]
fn an_op_about_a_worker_whose_tombstone_was_cut_creates_it_again() {
    let mut replica = Replica::default();
    replica.set_tombstones_max(1);
    let (late, removed) = (
        start(0, 1, timestamp(5, 0, 0)),
        removal(0, 2, timestamp(10, 0, 0)),
    );
    let _ = apply(&mut replica, &removed);
    assert_eq!(
        apply(&mut replica, &late),
        Merged::Unchanged,
        "the tombstone rejects older incarnations"
    );
    let _ = apply(&mut replica, &removal(1, 2, timestamp(20, 0, 0)));
    assert_eq!(
        (replica.record(&worker(0)), replica.tombstone_watermark()),
        (None, timestamp(10, 0, 0))
    );
    let freed: BTreeSet<_> = replica
        .take_changes()
        .filter_map(|change| {
            if let Change::WorkerFreed { worker } = change {
                Some(worker)
            } else {
                None
            }
        })
        .collect();
    assert_eq!(freed, [worker(0)].into());
    assert_eq!(apply(&mut replica, &late), Merged::Changed);
    assert_eq!(
        apply(&mut replica, &removed),
        Merged::Changed,
        "a removal below the watermark removes the worker at once"
    );
    assert_eq!(replica.record(&worker(0)), None);
}
