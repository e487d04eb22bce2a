//! I4: a replica never regresses.
//!
//! Version vector entries and worker *incarnations* (lifetimes of a worker's cache) only increase. Within an
//! incarnation, the *watermark* (the cutoff at or below which blocks are evicted) only rises, and the cache capacity
//! only shrinks.
//!
//! A removed worker is exempt if its tombstone may have been dropped, because it can then return with older state.

use std::collections::BTreeMap;

use covey_crdt::change::HolderKey;
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_crdt::timestamp::Watermark;
use covey_crdt::worker::WorkerRecord;
use covey_mesh::node::Node;

use super::Violation;
use crate::check::oracle::{Oracle, holder_key};

/// A replica's monotonic values as of the previous check.
#[derive(Clone, Debug, Default)]
pub struct HighWater {
    vector: BTreeMap<ReplicaId, u64>,
    records: BTreeMap<WorkerId, WorkerRecord>,
    watermarks: BTreeMap<HolderKey, Watermark>,
}

impl HighWater {
    /// Reports every value of `node` that has regressed since the previous call, and remembers the current values.
    pub fn advance(&mut self, name: &str, node: &Node, oracle: &Oracle) -> Vec<Violation> {
        let current = Self::from_node(node);

        let mut regressions = self.vector_regressions(node);
        regressions.extend(self.record_regressions(node, oracle));
        regressions.extend(self.watermark_regressions(&current, oracle));
        *self = current;

        Violation::for_each("I4", name, regressions)
    }

    /// Captures the node's current version vector, worker records and watermarks.
    fn from_node(node: &Node) -> Self {
        let mut records = BTreeMap::new();
        for (worker, record) in node.replica().records() {
            records.insert(worker.clone(), record.clone());
        }

        // A holder is one of a worker's caches. Each has its own watermark.
        let mut watermarks = BTreeMap::new();
        for (worker, keyspace, placed) in node.replica().holders() {
            watermarks.insert(holder_key(worker, keyspace), placed.watermark());
        }

        Self {
            vector: node.vector().replica_ids().collect(),
            records,
            watermarks,
        }
    }

    /// Describes each version vector entry that decreased.
    fn vector_regressions(&self, node: &Node) -> Vec<String> {
        let vector = node.vector();

        let mut regressions = Vec::new();
        for (&replica_id, &before) in &self.vector {
            // The vector bounds its size by deliberately dropping the lowest replica IDs.
            let was_dropped = replica_id <= vector.watermark();
            let after = vector.seq(replica_id);
            if after < before && !was_dropped {
                regressions.push(format!(
                    "the vector entry of {replica_id:?} decreased from {before} to {after}"
                ));
            }
        }
        regressions
    }

    /// Describes each worker that disappeared, returned to an older incarnation, or gained capacity within one.
    fn record_regressions(&self, node: &Node, oracle: &Oracle) -> Vec<String> {
        let mut regressions = Vec::new();
        for (worker, before) in &self.records {
            if oracle.may_be_forgotten(worker) {
                continue;
            }

            // Query the replica directly, because the captured records omit the tombstones of removed workers.
            let Some(after) = node.replica().record(worker) else {
                regressions.push(format!("the record of {worker} is missing"));
                continue;
            };

            if after.incarnation < before.incarnation {
                regressions.push(format!("the incarnation of {worker} decreased"));
            } else if after.incarnation == before.incarnation
                && capacity_grew(before.capacity_tokens, after.capacity_tokens)
            {
                regressions.push(format!(
                    "the capacity of {worker} grew within an incarnation"
                ));
            }
        }
        regressions
    }

    /// Describes each watermark that decreased within an incarnation.
    fn watermark_regressions(&self, current: &Self, oracle: &Oracle) -> Vec<String> {
        let mut regressions = Vec::new();
        for (key, after) in &current.watermarks {
            let worker = &key.worker;
            if self.incarnation(worker) != current.incarnation(worker)
                || oracle.may_be_forgotten(worker)
            {
                continue;
            }

            let before = self.watermarks.get(key);
            if before.is_some_and(|before| before > after) {
                regressions.push(format!("the watermark of {worker} decreased"));
            }
        }
        regressions
    }

    fn incarnation(&self, worker: &WorkerId) -> Option<&Incarnation> {
        self.records.get(worker).map(|record| &record.incarnation)
    }
}

/// Returns whether a capacity increased. An unknown capacity counts as larger than any known one.
const fn capacity_grew(before: Option<u64>, after: Option<u64>) -> bool {
    match (before, after) {
        (Some(before), Some(after)) => after > before,
        (Some(_), None) => true,
        (None, _) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::invariants::fixture;

    /// Returns the violations if a node has the state `before` and then `after`.
    fn between(before: &Node, after: &Node) -> String {
        let (mut marks, oracle) = (HighWater::default(), Oracle::default());
        assert_eq!(marks.advance("gw-0", before, &oracle), []);
        let found = marks.advance("gw-0", after, &oracle);
        assert!(found.iter().all(|violation| violation.invariant == "I4"));
        found
            .into_iter()
            .map(|violation| violation.message + "; ")
            .collect()
    }

    #[test]
    fn growth_is_not_a_violation() {
        let mut made = fixture::with_coverage();
        let before = made.node.clone();
        made.probe(0, "boot", 256);
        made.place(1, 5, 2);
        made.probe(1, "reboot", 64_000);
        assert_eq!(between(&before, &made.node), "");
    }

    #[test]
    fn every_decrease_is_found() {
        let mut made = fixture::with_coverage();
        let early = made.node.clone();
        made.probe(0, "boot", 256);
        let shrunk = made.node.clone();
        let text = between(&shrunk, &early);
        for part in [
            "the vector entry of",
            "capacity of worker-0",
            "watermark of worker-0",
        ] {
            assert!(text.contains(part), "{text}");
        }
        made.probe(0, "reboot", 256);
        assert!(between(&made.node, &shrunk).contains("incarnation of worker-0 decreased"));
        assert!(between(&early, &fixture::empty().node).contains("record of worker-0 is missing"));
    }
}
