//! Counts the [`MeshEvent`]s of this gateway's mesh node, for metrics.
//!
//! Each counter has two labels: the event's kind, and a reason that subdivides some kinds. The label values are the
//! variant names in snake case, so renaming a variant changes the metrics.

use std::collections::BTreeMap;

use covey_mesh::mesh_event::{DropReason, MeshEvent, MeshEventKind};
pub use covey_mesh::summary::DELAY_BOUNDS_MS;
use strum::VariantNames as _;

/// The mesh event counts of one process. They continue when the gateway takes a new replica ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshEventCounts {
    /// The nonzero counts, by kind and reason. The reason is empty if the kind has none.
    pub counts: BTreeMap<(MeshEventKind, &'static str), u64>,
    /// A histogram of the propagation delay of applied ops: the buckets of [`DELAY_BOUNDS_MS`] and an overflow bucket.
    pub delays: [u64; DELAY_BOUNDS_MS.len() + 1],
    /// The sum of all propagation delays, in milliseconds.
    pub delay_ms_sum: u64,
}

impl MeshEventCounts {
    /// Returns the count for one kind and reason. Pass an empty reason if the kind has none.
    #[must_use]
    pub fn get(&self, kind: MeshEventKind, reason: &'static str) -> u64 {
        self.counts.get(&(kind, reason)).copied().unwrap_or(0)
    }

    /// Adds an event to the counts.
    pub(crate) fn count(&mut self, event: &MeshEvent) {
        let key = (MeshEventKind::from(event), reason(event));
        *self.counts.entry(key).or_default() += u64::from(amount(event));

        if let MeshEvent::Applied { delay_ms } = event {
            let bucket = DELAY_BOUNDS_MS.partition_point(|bound| bound < delay_ms);
            self.delays[bucket] += 1;
            self.delay_ms_sum = self.delay_ms_sum.saturating_add(*delay_ms);
        }
    }
}

/// Returns the event's reason label, which is empty for most kinds.
#[expect(clippy::wildcard_enum_match_arm, reason = "most events have no reason")]
fn reason(event: &MeshEvent) -> &'static str {
    match event {
        MeshEvent::Dropped { reason } => DropReason::VARIANTS[*reason as usize],
        MeshEvent::RepairStarted { reason, .. } => reason.name(),
        MeshEvent::RepairAborted { reason, .. } => reason.name(),
        _ => "",
    }
}

/// Returns how much an event adds to its count: the number of ops, logs or replica IDs that it reports, or else 1.
#[expect(clippy::wildcard_enum_match_arm, reason = "most events count once")]
const fn amount(event: &MeshEvent) -> u32 {
    match event {
        MeshEvent::Duplicate { ops } | MeshEvent::HeldOpsDropped { ops } => *ops,
        MeshEvent::Pulled { logs } => *logs,
        MeshEvent::TargetsDropped { replica_ids } | MeshEvent::VectorCut { replica_ids } => {
            *replica_ids
        }
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use covey_crdt::id::ReplicaId;
    use covey_mesh::mesh_event::{AbortReason, RepairReason};

    use super::*;

    #[test]
    fn events_are_counted_by_kind_reason_and_amount() {
        let donor = ReplicaId(1);
        let mut counts = MeshEventCounts::default();
        for event in [
            MeshEvent::Clean,
            MeshEvent::Clean,
            MeshEvent::Duplicate { ops: 5 },
            MeshEvent::Dropped {
                reason: DropReason::Limit,
            },
            MeshEvent::RepairStarted {
                donor,
                reason: RepairReason::Trimmed,
            },
            MeshEvent::RepairAborted {
                donor,
                reason: AbortReason::LinkDown,
            },
        ] {
            counts.count(&event);
        }

        assert_eq!(counts.get(MeshEventKind::Clean, ""), 2);
        assert_eq!(counts.get(MeshEventKind::Duplicate, ""), 5);
        assert_eq!(counts.get(MeshEventKind::Dropped, "limit"), 1);
        assert_eq!(counts.get(MeshEventKind::Dropped, "incarnation"), 0);
        assert_eq!(counts.get(MeshEventKind::RepairStarted, "trimmed"), 1);
        assert_eq!(counts.get(MeshEventKind::RepairAborted, "link_down"), 1);
    }

    #[test]
    fn ages_are_counted_in_buckets() {
        let mut counts = MeshEventCounts::default();
        for delay_ms in [3, 3, 180, 9_999] {
            counts.count(&MeshEvent::Applied { delay_ms });
        }

        let bucket =
            |bound_ms| counts.delays[DELAY_BOUNDS_MS.partition_point(|bound| *bound < bound_ms)];
        assert_eq!(
            (bucket(3), bucket(4), bucket(200), counts.delays.last()),
            (2, 0, 1, Some(&1))
        );
        assert_eq!(counts.delay_ms_sum, 2 * 3 + 180 + 9_999);
    }
}
