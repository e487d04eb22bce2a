//! I24: no merge and no change of mesh time costs a gateway what traffic cannot restore.
//!
//! Once a running gateway has known a drain or a stored response, it must still know it after the mesh has converged,
//! unless the engine has restarted or an operator has intervened.

use std::collections::BTreeSet;

use covey_crdt::hash::PathId;
use covey_crdt::id::{BootId, WorkerId};
use covey_crdt::replica::Replica;

use super::{Violation, has_labels};

/// Something that only the mesh knows about an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Essential {
    Drain,
    Response(PathId),
}

/// Everything essential that a gateway's replica has contained, with the engine process that it concerns.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownEssentials(BTreeSet<(WorkerId, BootId, Essential)>);

impl KnownEssentials {
    /// Adds what `replica` contains now. Simulated operators set no labels other than drains.
    pub(crate) fn observe(&mut self, replica: &Replica) {
        for (worker, record) in replica.records() {
            let mut add = |essential| {
                let boot_id = record.incarnation.boot_id.clone();
                self.0.insert((worker.clone(), boot_id, essential));
            };

            if has_labels(record) {
                add(Essential::Drain);
            }
            for (keyspace, placed) in replica.holders_in(worker) {
                if !keyspace.is_kv_cache() {
                    let segments = placed.segments(None);
                    segments.for_each(|segment| add(Essential::Response(segment.tip.path)));
                }
            }
        }
    }

    /// Reports the first thing that `replica` has lost, although it has the same engine process and no `excuse`.
    pub(crate) fn check(
        &self,
        gateway: &str,
        replica: &Replica,
        excuse: impl Fn(&WorkerId, Essential) -> bool,
    ) -> Option<Violation> {
        let mut present = Self::default();
        present.observe(replica);

        let mut lost = self.0.difference(&present.0);
        let (worker, _, essential) = lost.find(|(worker, boot_id, essential)| {
            let record = replica.record(worker);
            let has_same_engine = record.is_some_and(|now| now.incarnation.boot_id == *boot_id);
            has_same_engine && !excuse(worker, *essential)
        })?;

        let what = match essential {
            Essential::Drain => "the drain",
            Essential::Response(_) => "a stored response",
        };
        let message = format!("{gateway} has lost {what} of {worker}");
        Some(Violation::new("I24", message))
    }
}
