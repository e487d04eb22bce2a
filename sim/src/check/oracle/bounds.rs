//! Bounds for *uncertain* workers, whose exact state no longer follows from a replica's version vector.
//!
//! The lower bound is that the state reflects every op that the vector counts. The upper bound is that it contains
//! nothing that was never written.

use covey_crdt::id::WorkerId;
use covey_crdt::replica::Expanded;
use covey_crdt::timestamp::Watermark;

use super::{Coverage, Oracle, VersionVector, holder_key};

impl Oracle {
    /// Describes each uncertain worker whose `state` is outside the bounds for the version vector `vector`.
    #[must_use]
    pub fn out_of_bounds(&self, vector: &VersionVector, state: &Expanded) -> Vec<String> {
        // If a process was cloned, later sequence numbers are ambiguous. Only require the ops from before the clone.
        let mut vector = vector.clone();
        for (replica_id, unambiguous_ops) in &self.copied {
            if let Some(seq) = vector.get_mut(replica_id) {
                *seq = (*seq).min(*unambiguous_ops);
            }
        }

        self.uncertain
            .iter()
            .filter_map(|worker| self.worker_out_of_bounds(worker, &vector, state))
            .collect()
    }

    /// Describes the first bound that a worker violates: an outdated incarnation (cache lifetime), a block that was
    /// never written, or a missing block.
    fn worker_out_of_bounds(
        &self,
        worker: &WorkerId,
        vector: &VersionVector,
        state: &Expanded,
    ) -> Option<String> {
        let history = self.history.get(worker)?;
        // A replica that dropped a removed worker's tombstone is allowed to know nothing about that worker.
        let has_lower_bound = !self.may_be_forgotten(worker);

        let incarnation = state.records.get(worker).map(|record| &record.incarnation);
        if has_lower_bound
            && let Some(counted) = history.newest(vector)
            && incarnation.is_none_or(|actual| actual < counted)
        {
            return Some(format!(
                "{worker} has incarnation {incarnation:?}, but the vector includes ops from {counted:?}"
            ));
        }

        // A worker has one holder (a set of cached blocks) for each keyspace.
        let ops = history.incarnations.get(incarnation?)?;
        let empty = (Watermark::LOWEST, Coverage::new());
        ops.holders.iter().find_map(|(keyspace, holder)| {
            let key = holder_key(worker, keyspace);
            let (watermark, blocks) = state.coverage.get(&key).unwrap_or(&empty);

            if let Some(block) = holder.find_phantom(&self.paths, blocks) {
                return Some(format!("{worker} covers {block}"));
            }
            if has_lower_bound
                && let Some(block) = holder.find_missing(&self.paths, vector, *watermark, blocks)
            {
                return Some(format!("{worker} lacks {block}"));
            }
            None
        })
    }
}
