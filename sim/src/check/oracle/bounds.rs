//! Bounds for the state of uncertain workers: at least the ops that the vector counts, and nothing that was never
//! written.

use std::collections::BTreeMap;

use covey_crdt::change::HolderKey;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::replica::Expanded;
use covey_crdt::timestamp::Watermark;

use super::{Coverage, Oracle};

impl Oracle {
    /// Returns what is wrong with the uncertain workers of a clean replica with this vector.
    #[must_use]
    pub fn out_of_bounds(
        &self,
        vector: &BTreeMap<ReplicaId, u64>,
        state: &Expanded,
    ) -> Vec<String> {
        let mut vector = vector.clone();
        for (replica_id, certain) in &self.copied {
            if let Some(seq) = vector.get_mut(replica_id) {
                *seq = (*seq).min(*certain);
            }
        }
        self.uncertain
            .iter()
            .filter_map(|worker| self.worker_out_of_bounds(worker, &vector, state))
            .collect()
    }

    fn worker_out_of_bounds(
        &self,
        worker: &WorkerId,
        vector: &BTreeMap<ReplicaId, u64>,
        state: &Expanded,
    ) -> Option<String> {
        let history = self.history.get(worker)?;
        let held = state.records.get(worker).map(|record| &record.incarnation);
        if let Some((counted, _)) = history.newest(vector)
            && held.is_none_or(|held| held < counted)
            && !self.may_be_forgotten(worker)
        {
            return Some(format!(
                "{worker} has incarnation {held:?}, and the vector counts {counted:?}"
            ));
        }
        let ops = history.incarnation(held?)?;
        let nothing = (Watermark::LOWEST, Coverage::new());
        ops.keyspaces().find_map(|keyspace| {
            let key = HolderKey {
                worker: worker.clone(),
                keyspace: keyspace.clone(),
                lane: covey_crdt::lane::LaneId::PLAIN,
            };
            let (watermark, blocks) = state.coverage.get(&key).unwrap_or(&nothing);
            let holder = ops.holder(keyspace)?;
            if let Some(what) = holder.invented(&self.paths, blocks) {
                return Some(format!("{worker} covers {what}"));
            }
            let missing = holder
                .missing(&self.paths, vector, *watermark, blocks)
                .filter(|_| !self.may_be_forgotten(worker));
            missing.map(|what| format!("{worker} lacks {what}"))
        })
    }
}
