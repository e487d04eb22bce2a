//! A slow but obviously correct reference model, which keeps all ops and recomputes the state from scratch.
//!
//! The model shares only identifiers and the path hash with the real replica. Every result is a maximum, a minimum or a
//! sort over the *set* of ops, so it is what the replica must produce in any delivery order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crdt::change::HolderKey;
use covey_crdt::hash::{BlockHash, PathId};
use covey_crdt::id::{Incarnation, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::lane::LaneId;
use covey_crdt::op::{Op, Placement, WatermarkRaise, WorkerUpdate};
use covey_crdt::replica::Expanded;
use covey_crdt::timestamp::{Timestamp, Watermark};
use covey_crdt::worker::WorkerRecord;

/// One op in a history, with its chain's block hashes if it is a placement.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) op: Op,
    pub(crate) chain: Arc<[BlockHash]>,
}

/// A block's LRU rank, `(timestamp, −depth)`. A larger value is more recent.
type Recency = (Timestamp, Reverse<u32>);

/// Returns the state of a replica that applied exactly these ops.
pub(crate) fn expected(ops: &[Entry]) -> Expanded {
    let records = records(ops);

    let mut coverage = BTreeMap::new();
    for (worker, keyspace) in holders(ops, &records) {
        let (watermark, blocks) = expected_coverage(ops, &worker, &keyspace, &records[&worker]);
        if watermark != Watermark::LOWEST || !blocks.is_empty() {
            let key = HolderKey {
                worker,
                keyspace,
                lane: LaneId::PLAIN,
            };
            coverage.insert(key, (watermark, blocks));
        }
    }

    Expanded {
        records,
        tombstone_watermark: Timestamp::ZERO,
        coverage,
        feeds: BTreeMap::new(),
    }
}

/// Returns the worker and incarnation of an op. Only a worker update can remove a worker.
fn target(op: &Op) -> Option<(&WorkerId, &Incarnation)> {
    match op {
        Op::Placement(placement) => Some((&placement.worker, &placement.incarnation))
            .filter(|(_, incarnation)| !incarnation.is_removed()),
        Op::Watermark(raise) => Some((&raise.worker, &raise.incarnation))
            .filter(|(_, incarnation)| !incarnation.is_removed()),
        Op::Worker(update) => Some((&update.worker, &update.incarnation)),
    }
}

/// Returns the records: the largest incarnation, and within it the smallest capacity and the latest metadata.
fn records(ops: &[Entry]) -> BTreeMap<WorkerId, WorkerRecord> {
    let mut latest: BTreeMap<WorkerId, Incarnation> = BTreeMap::new();
    for (worker, incarnation) in ops.iter().filter_map(|entry| target(&entry.op)) {
        let known = latest
            .entry(worker.clone())
            .or_insert_with(|| incarnation.clone());
        *known = known.clone().max(incarnation.clone());
    }

    let record = |worker: &WorkerId, incarnation: Incarnation| {
        let all: Vec<_> = ops.iter().filter_map(|entry| update(&entry.op)).collect();
        let updates = || {
            all.iter()
                .filter(|update| update.worker == *worker && update.incarnation == incarnation)
        };
        let capacity_tokens = updates().filter_map(|update| update.capacity_tokens).min();
        let meta = updates().filter_map(|update| update.meta.clone()).max();
        let removals = all
            .iter()
            .filter(|update| update.worker == *worker && update.incarnation.is_removed());
        WorkerRecord {
            incarnation,
            capacity_tokens,
            meta,
            removed_at: removals.map(|update| update.timestamp).max(),
        }
    };
    latest
        .into_iter()
        .map(|(worker, incarnation)| (worker.clone(), record(&worker, incarnation)))
        .collect()
}

const fn update(op: &Op) -> Option<&WorkerUpdate> {
    if let Op::Worker(update) = op {
        Some(update)
    } else {
        None
    }
}

/// Returns the holders of all placements and watermarks, except those of removed workers.
fn holders(
    ops: &[Entry],
    records: &BTreeMap<WorkerId, WorkerRecord>,
) -> BTreeSet<(WorkerId, Arc<Keyspace>)> {
    let mut all = BTreeSet::new();
    for entry in ops {
        if let Op::Placement(Placement {
            worker, keyspace, ..
        })
        | Op::Watermark(WatermarkRaise {
            worker, keyspace, ..
        }) = &entry.op
            && records
                .get(worker)
                .is_some_and(|record| !record.incarnation.is_removed())
        {
            all.insert((worker.clone(), Arc::clone(keyspace)));
        }
    }
    all
}

/// Computes one holder's watermark and blocks. The blocks are the most recent ones that fit and rank above every
/// published watermark. The watermark is the highest published one, or the rank of the first block that does not fit.
///
/// Evicting along the way gives the same watermark. A block is evicted when a full cache's worth of other blocks
/// outranks it. Ranks only rise, and a published watermark that removes one of those blocks also removes this one.
fn expected_coverage(
    ops: &[Entry],
    worker: &WorkerId,
    keyspace: &Arc<Keyspace>,
    record: &WorkerRecord,
) -> (Watermark, BTreeMap<PathId, (Timestamp, u32)>) {
    let mut watermark: Recency = (Timestamp::ZERO, Reverse(u32::MAX));
    let mut placed: BTreeMap<PathId, (Timestamp, u32)> = BTreeMap::new();
    let is_for_holder =
        |op_worker: &WorkerId, op_keyspace: &Arc<Keyspace>, op_incarnation: &Incarnation| {
            op_worker == worker && op_keyspace == keyspace && *op_incarnation == record.incarnation
        };

    for entry in ops {
        if let Op::Placement(placement) = &entry.op
            && is_for_holder(
                &placement.worker,
                &placement.keyspace,
                &placement.incarnation,
            )
        {
            let mut path = PathId::ROOT;
            for (depth, hash) in (1..).zip(entry.chain.iter()) {
                path = path.child(*hash);
                let block = placed.entry(path).or_insert((placement.timestamp, depth));
                block.0 = block.0.max(placement.timestamp);
            }
        }
        if let Op::Watermark(raise) = &entry.op
            && is_for_holder(&raise.worker, &raise.keyspace, &raise.incarnation)
        {
            watermark = watermark.max((raise.watermark.timestamp, Reverse(raise.watermark.depth)));
        }
    }

    let mut blocks: Vec<(Recency, PathId)> = placed
        .into_iter()
        .map(|(path, (timestamp, depth))| ((timestamp, Reverse(depth)), path))
        .collect();
    blocks.retain(|(recency, _)| *recency > watermark);
    blocks.sort_by_key(|(recency, _)| Reverse(*recency));
    let capacity = capacity_blocks(keyspace, record.capacity_tokens);
    if let Some((first_evicted, _)) = blocks.get(capacity) {
        watermark = *first_evicted;
        // Blocks of equal rank are removed together.
        blocks.retain(|(recency, _)| *recency > watermark);
    }

    let kept = blocks
        .into_iter()
        .map(|((timestamp, Reverse(depth)), path)| (path, (timestamp, depth)))
        .collect();
    (
        Watermark {
            timestamp: watermark.0,
            depth: watermark.1.0,
        },
        kept,
    )
}

/// An independent implementation of the conversion from a capacity in tokens to blocks (R6).
fn capacity_blocks(keyspace: &Keyspace, tokens: Option<u64>) -> usize {
    let unit_per_token = match keyspace.unit {
        Unit::Tokens => 1,
        Unit::Bytes => 4,
    };
    tokens.map_or(1 << 24, |tokens| {
        (tokens * unit_per_token / u64::from(keyspace.block_units)).max(1) as usize
    })
}
