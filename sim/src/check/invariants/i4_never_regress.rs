//! I4: watermark and capacity within an incarnation, the incarnation, and the applied vector never decrease.

use std::collections::BTreeMap;

use covey_crdt::change::HolderKey;
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_crdt::lane::LaneId;
use covey_crdt::timestamp::Watermark;
use covey_mesh::node::Node;

use super::Violation;
use crate::check::oracle::Oracle;

/// The values of a replica at the last check.
#[derive(Clone, Debug, Default)]
pub struct HighWater {
    vector: BTreeMap<ReplicaId, u64>,
    records: BTreeMap<WorkerId, (Incarnation, Option<u64>)>,
    watermarks: BTreeMap<HolderKey, Watermark>,
}

impl HighWater {
    /// Compares a node with the last check, and stores its present values.
    pub fn advance(&mut self, name: &str, node: &Node, oracle: &Oracle) -> Vec<Violation> {
        let mut found = Vec::new();
        let mut wrong = |what: String| found.push(Violation::new("I4", format!("{name}: {what}")));
        let vector = node.vector();
        for (replica_id, seq) in &self.vector {
            let is_cut = *replica_id <= vector.watermark();
            if vector.seq(*replica_id) < *seq && !is_cut {
                wrong(format!(
                    "the vector entry of {replica_id:?} decreased from {seq} to {}",
                    vector.seq(*replica_id)
                ));
            }
        }
        self.vector = vector.replica_ids().collect();
        let mut records = BTreeMap::new();
        for (worker, (incarnation, capacity)) in &self.records {
            match node.replica().record(worker) {
                _ if oracle.may_be_forgotten(worker) => {}
                Some(now) if now.incarnation < *incarnation => {
                    wrong(format!("the incarnation of {worker} decreased"))
                }
                Some(now)
                    if now.incarnation == *incarnation && grows(*capacity, now.capacity_tokens) =>
                {
                    wrong(format!(
                        "the capacity of {worker} grew within an incarnation"
                    ));
                }
                Some(_) => {}
                None => wrong(format!("the record of {worker} is missing")),
            }
        }
        for (worker, record) in node.replica().records() {
            records.insert(
                worker.clone(),
                (record.incarnation.clone(), record.capacity_tokens),
            );
        }
        let mut watermarks = BTreeMap::new();
        for (worker, keyspace, placed) in node.replica().holders() {
            let keyspace = std::sync::Arc::clone(keyspace);
            let key = HolderKey {
                worker: worker.clone(),
                keyspace,
                lane: LaneId::PLAIN,
            };
            let incarnation = |records: &BTreeMap<WorkerId, (Incarnation, Option<u64>)>| {
                records
                    .get(worker)
                    .map(|(incarnation, _)| incarnation.clone())
            };
            let same = incarnation(&self.records) == incarnation(&records)
                && !oracle.may_be_forgotten(worker);
            if same
                && self
                    .watermarks
                    .get(&key)
                    .is_some_and(|watermark| *watermark > placed.watermark())
            {
                wrong(format!("the watermark of {worker} decreased"));
            }
            watermarks.insert(key, placed.watermark());
        }
        self.watermarks = watermarks;
        self.records = records;
        found
    }
}

const fn grows(before: Option<u64>, after: Option<u64>) -> bool {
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
            .map(|violation| violation.what + "; ")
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
