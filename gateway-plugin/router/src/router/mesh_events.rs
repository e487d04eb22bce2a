//! Counters of a node's observations by kind. All kinds and their names in metrics are listed here.
//!
//! A kind is a name and a reason. The reason is empty if there is only one.

use std::sync::atomic::{AtomicU64, Ordering};

use covey_mesh::mesh_event::{DropReason, MeshEvent, RepairCost};

/// All kinds, in the order of the counters. A kind is found by a search, so those of each op and frame come first.
const KINDS: [(&str, &str); 58] = [
    ("applied", ""),
    ("feed_ops", ""),
    ("feed_hashes", ""),
    ("sent_frames", "push"),
    ("sent_frames", "control"),
    ("sent_frames", "repair"),
    ("sent_bytes", "push"),
    ("sent_bytes", "control"),
    ("sent_bytes", "repair"),
    ("duplicate_ops", ""),
    ("dropped", "clock"),
    ("dropped", "incarnation"),
    ("dropped", "limit"),
    ("dropped", "unknown_worker"),
    ("other_cluster", ""),
    ("refused_by", ""),
    ("same_name", ""),
    ("other_block_size", ""),
    ("malformed", ""),
    ("newer_version", ""),
    ("pulled_logs", ""),
    ("content_requested", ""),
    ("held_ops_dropped", ""),
    ("repair_started", "bootstrap"),
    ("repair_started", "trimmed"),
    ("repair_started", "mismatch"),
    ("repair_started", "unresolved"),
    ("repair_started", "periodic"),
    ("repair_done", ""),
    ("repair_requests", ""),
    ("repair_replies", ""),
    ("repair_request_bytes", ""),
    ("repair_reply_bytes", ""),
    ("repair_content_bytes", ""),
    ("repair_segments", ""),
    ("repair_segments_new", ""),
    ("repair_deferred", ""),
    ("repair_aborted", "timeout"),
    ("repair_aborted", "link_down"),
    ("repair_aborted", "refused"),
    ("repair_aborted", "future_timestamp"),
    ("repair_aborted", "malformed"),
    ("digest_mismatch", ""),
    ("targets_dropped", ""),
    ("vector_cut", ""),
    ("joined", ""),
    ("clean", ""),
    ("dirty", ""),
    ("clock", "good"),
    ("clock", "ahead"),
    ("clock", "behind"),
    ("boot_id_flaps", ""),
    ("removed_again", ""),
    ("feed_ops_dropped", ""),
    ("generations", ""),
    ("feed_conflicts", ""),
    ("taken_over", ""),
    ("fetched_feed_bytes", ""),
];

pub use covey_mesh::summary::DELAY_BOUNDS_MS;

/// Counters of one process, over all its replica IDs.
#[derive(Debug)]
pub struct MeshEventCounters {
    counts: [AtomicU64; KINDS.len()],
    delays: [AtomicU64; DELAY_BOUNDS_MS.len() + 1],
    delay_ms_sum: AtomicU64,
}

impl Default for MeshEventCounters {
    fn default() -> Self {
        let zero = |_| AtomicU64::new(0);
        Self {
            counts: std::array::from_fn(zero),
            delays: std::array::from_fn(zero),
            delay_ms_sum: AtomicU64::new(0),
        }
    }
}

/// Values of the counters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshEventCounts {
    /// Name, reason and count of each kind, zeros included.
    pub counts: Vec<(&'static str, &'static str, u64)>,
    /// Applied ops by age, one count per bucket of [`DELAY_BOUNDS_MS`] and one for the rest.
    pub delays: [u64; DELAY_BOUNDS_MS.len() + 1],
    /// Sum of those ages in milliseconds.
    pub delay_ms_sum: u64,
}

impl MeshEventCounts {
    /// Returns the count of a kind, or 0 if there is no such kind.
    #[must_use]
    pub fn of(&self, what: &str, why: &str) -> u64 {
        self.counts
            .iter()
            .find(|(a, b, _)| (*a, *b) == (what, why))
            .map_or(0, |(_, _, count)| *count)
    }
}

impl MeshEventCounters {
    /// Counts an observation.
    pub fn count(&self, event: &MeshEvent) {
        match event {
            MeshEvent::Applied { delay_ms } => {
                let bucket = DELAY_BOUNDS_MS.partition_point(|bound| bound < delay_ms);
                self.delays[bucket].fetch_add(1, Ordering::Relaxed);
                self.delay_ms_sum.fetch_add(*delay_ms, Ordering::Relaxed);
                self.add("applied", "", 1);
            }
            MeshEvent::RepairDone { cost, .. } => self.add_repair(cost),
            MeshEvent::Sent { class, bytes } => {
                self.add("sent_frames", class.name(), 1);
                self.add("sent_bytes", class.name(), u64::from(*bytes));
            }
            MeshEvent::FeedApplied { hashes } => {
                self.add("feed_ops", "", 1);
                self.add("feed_hashes", "", u64::from(*hashes));
            }
            MeshEvent::FeedFetched { bytes, .. } => self.add("fetched_feed_bytes", "", *bytes),
            MeshEvent::Duplicate { ops } => self.add("duplicate_ops", "", u64::from(*ops)),
            MeshEvent::Pulled { logs } => self.add("pulled_logs", "", u64::from(*logs)),
            MeshEvent::HeldOpsDropped { ops } => self.add("held_ops_dropped", "", u64::from(*ops)),
            MeshEvent::TargetsDropped { replica_ids } => {
                self.add("targets_dropped", "", u64::from(*replica_ids))
            }
            MeshEvent::VectorCut { replica_ids } => {
                self.add("vector_cut", "", u64::from(*replica_ids))
            }
            MeshEvent::Dropped { why } => self.add("dropped", drop_reason(*why), 1),
            MeshEvent::RepairStarted { why, .. } => self.add("repair_started", why.name(), 1),
            MeshEvent::RepairAborted { why, .. } => self.add("repair_aborted", why.name(), 1),
            MeshEvent::Clock { state, .. } => self.add("clock", state.name(), 1),
            MeshEvent::OtherCluster { .. } => self.add("other_cluster", "", 1),
            MeshEvent::RefusedBy { .. } => self.add("refused_by", "", 1),
            MeshEvent::SameName { .. } => self.add("same_name", "", 1),
            MeshEvent::OtherBlockSize { .. } => self.add("other_block_size", "", 1),
            MeshEvent::Malformed { .. } => self.add("malformed", "", 1),
            MeshEvent::NewerVersion { .. } => self.add("newer_version", "", 1),
            MeshEvent::ContentRequested => self.add("content_requested", "", 1),
            MeshEvent::RepairDeferred { .. } => self.add("repair_deferred", "", 1),
            MeshEvent::DigestMismatch { .. } => self.add("digest_mismatch", "", 1),
            MeshEvent::Joined => self.add("joined", "", 1),
            MeshEvent::Clean => self.add("clean", "", 1),
            MeshEvent::Dirty => self.add("dirty", "", 1),
            MeshEvent::BootIdFlaps { .. } => self.add("boot_id_flaps", "", 1),
            MeshEvent::RemovedAgain { .. } => self.add("removed_again", "", 1),
            MeshEvent::FeedOpDropped => self.add("feed_ops_dropped", "", 1),
            MeshEvent::Generation { .. } => self.add("generations", "", 1),
            MeshEvent::FeedConflict { .. } => self.add("feed_conflicts", "", 1),
            MeshEvent::TakenOver { .. } => self.add("taken_over", "", 1),
        }
    }

    fn add_repair(&self, cost: &RepairCost) {
        self.add("repair_done", "", 1);
        self.add("repair_requests", "", u64::from(cost.requests));
        self.add("repair_replies", "", u64::from(cost.replies));
        self.add("repair_request_bytes", "", cost.request_bytes);
        self.add("repair_reply_bytes", "", cost.reply_bytes);
        self.add("repair_content_bytes", "", cost.content_bytes);
        self.add("repair_segments", "", cost.segments);
        self.add("repair_segments_new", "", cost.segments_new);
    }

    /// Returns the current counters.
    #[must_use]
    pub fn snapshot(&self) -> MeshEventCounts {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        MeshEventCounts {
            counts: KINDS
                .iter()
                .zip(&self.counts)
                .map(|((what, why), n)| (*what, *why, load(n)))
                .collect(),
            delays: self.delays.each_ref().map(load),
            delay_ms_sum: load(&self.delay_ms_sum),
        }
    }

    fn add(&self, what: &str, why: &str, amount: u64) {
        let kind = KINDS
            .iter()
            .position(|kind| *kind == (what, why))
            .expect("all kinds of mesh events are listed");
        self.counts[kind].fetch_add(amount, Ordering::Relaxed);
    }
}

const fn drop_reason(why: DropReason) -> &'static str {
    match why {
        DropReason::Clock => "clock",
        DropReason::Incarnation => "incarnation",
        DropReason::Limit => "limit",
        DropReason::UnknownWorker => "unknown_worker",
    }
}

#[cfg(test)]
mod tests {
    use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};
    use covey_mesh::class::Class;
    use covey_mesh::mesh_event::{AbortReason, ClockState, RepairReason};

    use super::*;

    /// One mesh event of each kind. A kind that is missing from the list would panic on the mesh thread.
    fn every_event() -> Vec<MeshEvent> {
        let (peer, donor) = (ReplicaId(1), ReplicaId(2));
        let name = GatewayName::new("g").expect("a name");
        let worker = WorkerId::new("w", 0).expect("a name");
        let aborts = [
            AbortReason::Timeout,
            AbortReason::LinkDown,
            AbortReason::Refused,
            AbortReason::FutureTimestamp,
            AbortReason::Malformed,
        ];
        let repairs = [
            RepairReason::Bootstrap,
            RepairReason::Trimmed,
            RepairReason::Mismatch,
            RepairReason::Unresolved,
            RepairReason::Periodic,
        ];
        let drops = [
            DropReason::Clock,
            DropReason::Incarnation,
            DropReason::Limit,
            DropReason::UnknownWorker,
        ];
        let cost = RepairCost {
            requests: 2,
            replies: 3,
            request_bytes: 10,
            reply_bytes: 40,
            content_bytes: 20,
            segments: 2,
            segments_new: 1,
        };
        let mut all = vec![
            MeshEvent::Applied { delay_ms: 3 },
            MeshEvent::Duplicate { ops: 2 },
            MeshEvent::OtherCluster {
                peer,
                name: name.clone(),
                theirs: "x".into(),
            },
            MeshEvent::RefusedBy {
                peer,
                theirs: "x".into(),
            },
            MeshEvent::SameName {
                peer,
                name: name.clone(),
            },
            MeshEvent::OtherBlockSize {
                peer,
                name,
                theirs: 64,
            },
            MeshEvent::Malformed { peer, offset: 0 },
            MeshEvent::NewerVersion { peer, got: 2 },
            MeshEvent::Pulled { logs: 2 },
            MeshEvent::ContentRequested,
            MeshEvent::HeldOpsDropped { ops: 1 },
            MeshEvent::RepairDone { donor, cost },
            MeshEvent::RepairDeferred {
                donor,
                retry_after_ms: 300,
            },
            MeshEvent::DigestMismatch { peer },
            MeshEvent::TargetsDropped { replica_ids: 1 },
            MeshEvent::VectorCut { replica_ids: 2 },
            MeshEvent::Joined,
            MeshEvent::Clean,
            MeshEvent::Dirty,
            MeshEvent::BootIdFlaps {
                worker: worker.clone(),
            },
            MeshEvent::RemovedAgain {
                worker: worker.clone(),
            },
            MeshEvent::FeedApplied { hashes: 3 },
            MeshEvent::FeedOpDropped,
            MeshEvent::Generation {
                worker: worker.clone(),
            },
            MeshEvent::FeedConflict {
                worker: worker.clone(),
                peer,
            },
            MeshEvent::TakenOver {
                worker: worker.clone(),
            },
            MeshEvent::FeedFetched { worker, bytes: 9 },
        ];
        all.extend(aborts.map(|why| MeshEvent::RepairAborted { donor, why }));
        all.extend(repairs.map(|why| MeshEvent::RepairStarted { donor, why }));
        all.extend(drops.map(|why| MeshEvent::Dropped { why }));
        all.extend(
            [ClockState::Good, ClockState::Ahead, ClockState::Behind]
                .map(|state| MeshEvent::Clock { state, ahead_ms: 0 }),
        );
        all.extend(Class::ALL.map(|class| MeshEvent::Sent { class, bytes: 10 }));
        all
    }

    #[test]
    fn every_event_is_counted_under_a_listed_kind() {
        let mesh_events = MeshEventCounters::default();
        every_event()
            .iter()
            .for_each(|event| mesh_events.count(event));
        let snapshot = mesh_events.snapshot();
        let untouched: Vec<_> = snapshot
            .counts
            .iter()
            .filter(|(_, _, count)| *count == 0)
            .collect();
        assert!(
            untouched.is_empty(),
            "no mesh event counts as {untouched:?}"
        );
        assert_eq!(
            (
                snapshot.of("repair_reply_bytes", ""),
                snapshot.of("sent_bytes", "push")
            ),
            (40, 10)
        );
        assert_eq!(
            (
                snapshot.of("duplicate_ops", ""),
                snapshot.of("clock", "ahead")
            ),
            (2, 1)
        );
    }

    #[test]
    fn ages_are_counted_in_buckets() {
        let mesh_events = MeshEventCounters::default();
        for delay_ms in [3, 3, 180, 9_999] {
            mesh_events.count(&MeshEvent::Applied { delay_ms });
        }
        let snapshot = mesh_events.snapshot();
        let bucket =
            |bound_ms| snapshot.delays[DELAY_BOUNDS_MS.partition_point(|bound| *bound < bound_ms)];
        assert_eq!(
            (bucket(3), bucket(4), bucket(200), snapshot.delays.last()),
            (2, 0, 1, Some(&1))
        );
        assert_eq!(snapshot.delay_ms_sum, 2 * 3 + 180 + 9_999);
    }
}
