//! Counts the [`MeshEvent`]s of this gateway's mesh node, for metrics.
//!
//! Each counter has two labels: a kind, and a reason that subdivides some kinds. The label values are the variant names
//! of `Kind` and of the mesh's reason enums in snake case, so renaming a variant changes the metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use covey_mesh::class::Class;
use covey_mesh::mesh_event::{AbortReason, DropReason, MeshEvent, RepairCost, RepairReason};
pub use covey_mesh::summary::DELAY_BOUNDS_MS;
use strum::{VariantArray, VariantNames};

/// What a counter measures. [`MeshEventCounters::count`] maps each event to one or more kinds.
#[derive(Clone, Copy, Debug, strum::IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
enum Kind {
    Applied,
    FeedOps,
    FeedHashes,
    SentFrames,
    SentBytes,
    DuplicateOps,
    Dropped,
    OtherCluster,
    RefusedBy,
    SameName,
    OtherBlockSize,
    Malformed,
    NewerVersion,
    PulledLogs,
    ContentRequested,
    HeldOpsDropped,
    RepairStarted,
    RepairDone,
    RepairRequests,
    RepairReplies,
    RepairRequestBytes,
    RepairReplyBytes,
    RepairContentBytes,
    RepairSegments,
    RepairSegmentsNew,
    RepairDeferred,
    RepairAborted,
    DigestMismatch,
    TargetsDropped,
    VectorCut,
    Joined,
    Clean,
    Dirty,
    TimeAdopted,
    BootIdFlaps,
    RemovedAgain,
    FeedOpsDropped,
    Generations,
    FeedConflicts,
    TakenOver,
    FetchedFeedBytes,
}

impl Kind {
    /// Returns the values of the reason label, in variant order. A kind without reasons has a single empty value.
    #[expect(clippy::wildcard_enum_match_arm, reason = "most kinds have no reasons")]
    fn reasons(self) -> &'static [&'static str] {
        match self {
            Self::SentFrames | Self::SentBytes => Class::VARIANTS,
            Self::Dropped => DropReason::VARIANTS,
            Self::RepairStarted => RepairReason::VARIANTS,
            Self::RepairAborted => AbortReason::VARIANTS,
            _ => &[""],
        }
    }
}

/// The mesh event counters of one process. They keep counting when the gateway takes a new replica ID.
#[derive(Debug)]
pub struct MeshEventCounters {
    /// Indexed by kind, then by reason.
    counts: Vec<Vec<AtomicU64>>,
    delays: [AtomicU64; DELAY_BOUNDS_MS.len() + 1],
    delay_ms_sum: AtomicU64,
}

impl Default for MeshEventCounters {
    fn default() -> Self {
        let counts = Kind::VARIANTS
            .iter()
            .map(|kind| kind.reasons().iter().map(|_| AtomicU64::new(0)).collect())
            .collect();

        Self {
            counts,
            delays: std::array::from_fn(|_| AtomicU64::new(0)),
            delay_ms_sum: AtomicU64::new(0),
        }
    }
}

/// A snapshot of the [`MeshEventCounters`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshEventCounts {
    /// The kind, reason and value of every counter, including those that are zero.
    pub counts: Vec<(&'static str, &'static str, u64)>,
    /// A histogram of the propagation delay of applied ops: the buckets of [`DELAY_BOUNDS_MS`] and an overflow bucket.
    pub delays: [u64; DELAY_BOUNDS_MS.len() + 1],
    /// The sum of all propagation delays, in milliseconds.
    pub delay_ms_sum: u64,
}

impl MeshEventCounts {
    /// Returns the value of the counter with these labels, or 0 if there is none.
    #[must_use]
    pub fn get(&self, kind: &str, reason: &str) -> u64 {
        self.counts
            .iter()
            .find(|(known_kind, known_reason, _)| *known_kind == kind && *known_reason == reason)
            .map_or(0, |(_, _, count)| *count)
    }
}

impl MeshEventCounters {
    /// Updates the counters that `event` affects.
    pub fn count(&self, event: &MeshEvent) {
        match event {
            MeshEvent::Applied { delay_ms } => {
                let bucket = DELAY_BOUNDS_MS.partition_point(|bound| bound < delay_ms);
                self.delays[bucket].fetch_add(1, Ordering::Relaxed);
                self.delay_ms_sum.fetch_add(*delay_ms, Ordering::Relaxed);
                self.add(Kind::Applied, 1);
            }
            MeshEvent::RepairDone { cost, .. } => self.add_repair(cost),
            MeshEvent::Sent { class, bytes } => {
                self.add_with_reason(Kind::SentFrames, *class as usize, 1);
                self.add_with_reason(Kind::SentBytes, *class as usize, u64::from(*bytes));
            }
            MeshEvent::FeedApplied { hashes } => {
                self.add(Kind::FeedOps, 1);
                self.add(Kind::FeedHashes, u64::from(*hashes));
            }
            MeshEvent::FeedFetched { bytes, .. } => self.add(Kind::FetchedFeedBytes, *bytes),
            MeshEvent::Duplicate { ops } => self.add(Kind::DuplicateOps, u64::from(*ops)),
            MeshEvent::Pulled { logs } => self.add(Kind::PulledLogs, u64::from(*logs)),
            MeshEvent::HeldOpsDropped { ops } => self.add(Kind::HeldOpsDropped, u64::from(*ops)),
            MeshEvent::TargetsDropped { replica_ids } => {
                self.add(Kind::TargetsDropped, u64::from(*replica_ids))
            }
            MeshEvent::VectorCut { replica_ids } => {
                self.add(Kind::VectorCut, u64::from(*replica_ids))
            }
            MeshEvent::Dropped { reason } => {
                self.add_with_reason(Kind::Dropped, *reason as usize, 1)
            }
            MeshEvent::RepairStarted { reason, .. } => {
                self.add_with_reason(Kind::RepairStarted, *reason as usize, 1)
            }
            MeshEvent::RepairAborted { reason, .. } => {
                self.add_with_reason(Kind::RepairAborted, *reason as usize, 1)
            }
            MeshEvent::TimeAdopted { .. } => self.add(Kind::TimeAdopted, 1),
            MeshEvent::OtherCluster { .. } => self.add(Kind::OtherCluster, 1),
            MeshEvent::RefusedBy { .. } => self.add(Kind::RefusedBy, 1),
            MeshEvent::SameName { .. } => self.add(Kind::SameName, 1),
            MeshEvent::OtherBlockSize { .. } => self.add(Kind::OtherBlockSize, 1),
            MeshEvent::Malformed { .. } => self.add(Kind::Malformed, 1),
            MeshEvent::NewerVersion { .. } => self.add(Kind::NewerVersion, 1),
            MeshEvent::ContentRequested => self.add(Kind::ContentRequested, 1),
            MeshEvent::RepairDeferred { .. } => self.add(Kind::RepairDeferred, 1),
            MeshEvent::DigestMismatch { .. } => self.add(Kind::DigestMismatch, 1),
            MeshEvent::Joined { .. } => self.add(Kind::Joined, 1),
            MeshEvent::Clean => self.add(Kind::Clean, 1),
            MeshEvent::Dirty => self.add(Kind::Dirty, 1),
            MeshEvent::BootIdFlaps { .. } => self.add(Kind::BootIdFlaps, 1),
            MeshEvent::UnlistedRemoved { .. } => self.add(Kind::RemovedAgain, 1),
            MeshEvent::FeedOpDropped => self.add(Kind::FeedOpsDropped, 1),
            MeshEvent::Generation { .. } => self.add(Kind::Generations, 1),
            MeshEvent::FeedConflict { .. } => self.add(Kind::FeedConflicts, 1),
            MeshEvent::TakenOver { .. } => self.add(Kind::TakenOver, 1),
        }
    }

    fn add_repair(&self, cost: &RepairCost) {
        self.add(Kind::RepairDone, 1);
        self.add(Kind::RepairRequests, u64::from(cost.requests));
        self.add(Kind::RepairReplies, u64::from(cost.replies));
        self.add(Kind::RepairRequestBytes, cost.request_bytes);
        self.add(Kind::RepairReplyBytes, cost.reply_bytes);
        self.add(Kind::RepairContentBytes, cost.content_bytes);
        self.add(Kind::RepairSegments, cost.segments);
        self.add(Kind::RepairSegmentsNew, cost.segments_new);
    }

    /// Returns the current counters.
    #[must_use]
    pub fn snapshot(&self) -> MeshEventCounts {
        let mut counts = Vec::new();
        for (kind, counters) in Kind::VARIANTS.iter().zip(&self.counts) {
            for (reason, counter) in kind.reasons().iter().zip(counters) {
                counts.push((kind.into(), *reason, counter.load(Ordering::Relaxed)));
            }
        }

        MeshEventCounts {
            counts,
            delays: self
                .delays
                .each_ref()
                .map(|bucket| bucket.load(Ordering::Relaxed)),
            delay_ms_sum: self.delay_ms_sum.load(Ordering::Relaxed),
        }
    }

    fn add(&self, kind: Kind, amount: u64) {
        self.add_with_reason(kind, 0, amount);
    }

    /// Adds `amount` to one counter. `reason` is an index into [`Kind::reasons`].
    fn add_with_reason(&self, kind: Kind, reason: usize, amount: u64) {
        self.counts[kind as usize][reason].fetch_add(amount, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};

    use super::*;

    /// One mesh event of each kind. A reason that `Kind::reasons` omits would panic on the mesh thread.
    fn every_event() -> Vec<MeshEvent> {
        let peer = ReplicaId(1);
        let donor = ReplicaId(2);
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
                peer_cluster: "x".into(),
            },
            MeshEvent::RefusedBy {
                peer,
                peer_cluster: "x".into(),
            },
            MeshEvent::SameName {
                peer,
                name: name.clone(),
            },
            MeshEvent::OtherBlockSize {
                peer,
                name,
                peer_block_bytes: 64,
            },
            MeshEvent::Malformed { peer, offset: 0 },
            MeshEvent::NewerVersion {
                peer,
                peer_version: 2,
            },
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
            MeshEvent::Joined { is_partial: false },
            MeshEvent::Clean,
            MeshEvent::Dirty,
            MeshEvent::BootIdFlaps {
                worker: worker.clone(),
            },
            MeshEvent::UnlistedRemoved {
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
        all.extend(aborts.map(|reason| MeshEvent::RepairAborted { donor, reason }));
        all.extend(repairs.map(|reason| MeshEvent::RepairStarted { donor, reason }));
        all.extend(drops.map(|reason| MeshEvent::Dropped { reason }));
        all.push(MeshEvent::TimeAdopted { step_ms: 0 });
        all.extend(Class::ALL.map(|class| MeshEvent::Sent { class, bytes: 10 }));
        all
    }

    #[test]
    fn every_event_is_counted_under_a_listed_kind() {
        let mesh_events = MeshEventCounters::default();
        for event in every_event() {
            mesh_events.count(&event);
        }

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
        assert_eq!(snapshot.get("repair_reply_bytes", ""), 40);
        assert_eq!(snapshot.get("sent_bytes", "push"), 10);
        assert_eq!(snapshot.get("duplicate_ops", ""), 2);
        assert_eq!(snapshot.get("time_adopted", ""), 1);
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
