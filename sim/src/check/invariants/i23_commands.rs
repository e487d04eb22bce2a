//! I23: an operator's command outlives the coverage.
//!
//! Whatever became of its saved replica, a restarted gateway must have every drain that it saved, or know why that drain
//! has ended: the engine has restarted, or the worker has been relabelled or removed since.

use covey_crdt::id::{BootId, WorkerId};
use covey_crdt::replica::Replica;
use covey_crdt::timestamp::Timestamp;

use super::{Violation, has_labels};

/// The drained workers of a replica, each with its engine's boot ID. Simulated operators set no other labels.
#[derive(Clone, Debug)]
pub(crate) struct Drains(Vec<(WorkerId, BootId)>);

impl Drains {
    pub(crate) fn new(replica: &Replica) -> Self {
        let mut drains = Vec::new();
        for (worker, record) in replica.records() {
            if has_labels(record) {
                drains.push((worker.clone(), record.incarnation.boot_id.clone()));
            }
        }
        Self(drains)
    }

    /// Reports each drain of which a gateway's `replica` has no trace.
    pub(crate) fn check(&self, gateway: &str, replica: &Replica) -> Vec<Violation> {
        let may_have_forgotten_removals = replica.tombstone_watermark() > Timestamp::ZERO;

        let mut violations = Vec::new();
        for (worker, boot_id) in &self.0 {
            let is_lost = match replica.record(worker) {
                None => !may_have_forgotten_removals,
                Some(record) => {
                    let has_command = record.meta.is_some() || record.removed_at.is_some();
                    record.incarnation.boot_id == *boot_id && !has_command
                }
            };
            if is_lost {
                let message = format!("{gateway} has lost its saved drain of {worker}");
                violations.push(Violation::new("I23", message));
            }
        }
        violations
    }
}
