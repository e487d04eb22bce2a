//! I5, checked against the ops: no replica covers a block that an applied watermark has removed, or that was placed in
//! an earlier incarnation of the worker.
//!
//! The simulator's check uses the watermark of the replica. This check uses the watermark ops, so it also finds a
//! watermark that the replica has lost.

use covey_crdt::change::HolderKey;
use covey_crdt::id::Incarnation;
use covey_crdt::op::Op;
use covey_crdt::timestamp::{LruRank, Timestamp, Watermark};
use covey_simulator::check::invariants::{NodeState, Violation};
use covey_simulator::check::oracle::Oracle;

pub(crate) fn check(node: &NodeState, oracle: &Oracle) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut wrong = |key: &HolderKey, what: &str| {
        found.push(Violation {
            invariant: "I5",
            message: format!("{}: {} covers {what}", node.name, key.worker),
        });
    };
    for (key, (_, blocks)) in &node.state.coverage {
        let Some(record) = node.state.records.get(&key.worker) else {
            continue;
        };
        let watermark = watermark(node, oracle, key, &record.incarnation);
        for (timestamp, depth) in blocks.values() {
            if (LruRank {
                timestamp: *timestamp,
                depth: *depth,
            }) <= watermark
            {
                wrong(key, "a block at or below an applied watermark");
            }
            if !is_of(oracle, key, &record.incarnation, *timestamp) {
                wrong(key, "a block of an older incarnation");
            }
        }
    }
    found
}

/// Returns the highest watermark of the ops that the replica has counted.
fn watermark(
    node: &NodeState,
    oracle: &Oracle,
    key: &HolderKey,
    incarnation: &Incarnation,
) -> Watermark {
    let raises = oracle.counted(&node.vector).filter_map(|op| {
        if let Op::Watermark(raise) = op {
            Some(raise)
        } else {
            None
        }
    });
    let own = raises.filter(|raise| {
        raise.worker == key.worker
            && raise.keyspace == key.keyspace
            && raise.incarnation == *incarnation
    });
    own.map(|raise| raise.watermark)
        .max()
        .unwrap_or(Watermark::LOWEST)
}

/// Returns whether the placement with this timestamp has this incarnation.
fn is_of(
    oracle: &Oracle,
    key: &HolderKey,
    incarnation: &Incarnation,
    timestamp: Timestamp,
) -> bool {
    let mut placements = oracle.ops().filter_map(|op| {
        if let Op::Placement(placement) = op {
            Some(placement)
        } else {
            None
        }
    });
    placements.any(|placement| {
        placement.timestamp == timestamp
            && placement.worker == key.worker
            && placement.incarnation == *incarnation
    })
}
