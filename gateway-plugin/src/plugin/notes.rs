//! Counters of a node's observations by kind. All kinds and their names in metrics are listed here.
//!
//! Not here: log lines. A kind is a name and a reason. The reason is empty if there is only one.

use std::sync::atomic::{AtomicU64, Ordering};

use covey_mesh::note::{DropReason, Note, RepairCost};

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
    ("repair_aborted", "future_stamp"),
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
    ("token_flaps", ""),
    ("removed_again", ""),
    ("feed_ops_dropped", ""),
    ("generations", ""),
    ("feed_conflicts", ""),
    ("taken_over", ""),
    ("fetched_feed_bytes", ""),
];

pub use covey_mesh::summary::DELAY_BOUNDS_MS;

/// Counters of one process, over all its lives.
#[derive(Debug)]
pub struct Notes {
    counts: [AtomicU64; KINDS.len()],
    delays: [AtomicU64; DELAY_BOUNDS_MS.len() + 1],
    delay_ms_sum: AtomicU64,
}

impl Default for Notes {
    fn default() -> Self {
        let zero = |_| AtomicU64::new(0);
        Self { counts: std::array::from_fn(zero), delays: std::array::from_fn(zero), delay_ms_sum: AtomicU64::new(0) }
    }
}

/// Values of the counters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotesSnapshot {
    /// Name, reason and count of each kind, zeros included.
    pub counts: Vec<(&'static str, &'static str, u64)>,
    /// Applied ops by age, one count per bucket of [`DELAY_BOUNDS_MS`] and one for the rest.
    pub delays: [u64; DELAY_BOUNDS_MS.len() + 1],
    /// Sum of those ages in milliseconds.
    pub delay_ms_sum: u64,
}

impl NotesSnapshot {
    /// Returns the count of a kind, or 0 if there is no such kind.
    #[must_use]
    pub fn of(&self, what: &str, why: &str) -> u64 {
        self.counts.iter().find(|(a, b, _)| (*a, *b) == (what, why)).map_or(0, |(_, _, count)| *count)
    }
}

impl Notes {
    /// Counts an observation.
    pub fn count(&self, note: &Note) {
        match note {
            Note::Applied { delay_ms } => {
                let bucket = DELAY_BOUNDS_MS.partition_point(|bound| bound < delay_ms);
                self.delays[bucket].fetch_add(1, Ordering::Relaxed);
                self.delay_ms_sum.fetch_add(*delay_ms, Ordering::Relaxed);
                self.add("applied", "", 1);
            }
            Note::RepairDone { cost, .. } => self.add_repair(cost),
            Note::Sent { class, bytes } => {
                self.add("sent_frames", class.name(), 1);
                self.add("sent_bytes", class.name(), u64::from(*bytes));
            }
            Note::FeedApplied { hashes } => {
                self.add("feed_ops", "", 1);
                self.add("feed_hashes", "", u64::from(*hashes));
            }
            Note::FeedFetched { bytes, .. } => self.add("fetched_feed_bytes", "", *bytes),
            Note::Duplicate { ops } => self.add("duplicate_ops", "", u64::from(*ops)),
            Note::Pulled { logs } => self.add("pulled_logs", "", u64::from(*logs)),
            Note::HeldOpsDropped { ops } => self.add("held_ops_dropped", "", u64::from(*ops)),
            Note::TargetsDropped { lives } => self.add("targets_dropped", "", u64::from(*lives)),
            Note::VectorCut { lives } => self.add("vector_cut", "", u64::from(*lives)),
            Note::Dropped { why } => self.add("dropped", drop_reason(*why), 1),
            Note::RepairStarted { why, .. } => self.add("repair_started", why.name(), 1),
            Note::RepairAborted { why, .. } => self.add("repair_aborted", why.name(), 1),
            Note::Clock { state, .. } => self.add("clock", state.name(), 1),
            Note::OtherCluster { .. } => self.add("other_cluster", "", 1),
            Note::RefusedBy { .. } => self.add("refused_by", "", 1),
            Note::SameName { .. } => self.add("same_name", "", 1),
            Note::OtherBlockSize { .. } => self.add("other_block_size", "", 1),
            Note::Malformed { .. } => self.add("malformed", "", 1),
            Note::NewerVersion { .. } => self.add("newer_version", "", 1),
            Note::ContentRequested => self.add("content_requested", "", 1),
            Note::RepairDeferred { .. } => self.add("repair_deferred", "", 1),
            Note::DigestMismatch { .. } => self.add("digest_mismatch", "", 1),
            Note::Joined => self.add("joined", "", 1),
            Note::Clean => self.add("clean", "", 1),
            Note::Dirty => self.add("dirty", "", 1),
            Note::TokenFlaps { .. } => self.add("token_flaps", "", 1),
            Note::RemovedAgain { .. } => self.add("removed_again", "", 1),
            Note::FeedOpDropped => self.add("feed_ops_dropped", "", 1),
            Note::Generation { .. } => self.add("generations", "", 1),
            Note::FeedConflict { .. } => self.add("feed_conflicts", "", 1),
            Note::TakenOver { .. } => self.add("taken_over", "", 1),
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
    pub fn snapshot(&self) -> NotesSnapshot {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        NotesSnapshot {
            counts: KINDS.iter().zip(&self.counts).map(|((what, why), n)| (*what, *why, load(n))).collect(),
            delays: self.delays.each_ref().map(load),
            delay_ms_sum: load(&self.delay_ms_sum),
        }
    }

    fn add(&self, what: &str, why: &str, amount: u64) {
        let kind = KINDS.iter().position(|kind| *kind == (what, why)).expect("all kinds of notes are listed");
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
    use covey_crdt::id::{GatewayName, LifeId, WorkerId};
    use covey_mesh::class::Class;
    use covey_mesh::note::{AbortReason, ClockState, RepairReason};

    use super::*;

    /// One note of each kind. A kind that is missing from the list would panic on the mesh thread.
    fn every_note() -> Vec<Note> {
        let (peer, donor) = (LifeId(1), LifeId(2));
        let name = GatewayName::new("g").expect("a name");
        let worker = WorkerId::new("w", 0).expect("a name");
        let aborts = [
            AbortReason::Timeout,
            AbortReason::LinkDown,
            AbortReason::Refused,
            AbortReason::FutureStamp,
            AbortReason::Malformed,
        ];
        let repairs = [
            RepairReason::Bootstrap,
            RepairReason::Trimmed,
            RepairReason::Mismatch,
            RepairReason::Unresolved,
            RepairReason::Periodic,
        ];
        let drops = [DropReason::Clock, DropReason::Incarnation, DropReason::Limit, DropReason::UnknownWorker];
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
            Note::Applied { delay_ms: 3 },
            Note::Duplicate { ops: 2 },
            Note::OtherCluster { peer, name: name.clone(), theirs: "x".into() },
            Note::RefusedBy { peer, theirs: "x".into() },
            Note::SameName { peer, name: name.clone() },
            Note::OtherBlockSize { peer, name, theirs: 64 },
            Note::Malformed { peer, offset: 0 },
            Note::NewerVersion { peer, got: 2 },
            Note::Pulled { logs: 2 },
            Note::ContentRequested,
            Note::HeldOpsDropped { ops: 1 },
            Note::RepairDone { donor, cost },
            Note::RepairDeferred { donor, retry_after_ms: 300 },
            Note::DigestMismatch { peer },
            Note::TargetsDropped { lives: 1 },
            Note::VectorCut { lives: 2 },
            Note::Joined,
            Note::Clean,
            Note::Dirty,
            Note::TokenFlaps { worker: worker.clone() },
            Note::RemovedAgain { worker: worker.clone() },
            Note::FeedApplied { hashes: 3 },
            Note::FeedOpDropped,
            Note::Generation { worker: worker.clone() },
            Note::FeedConflict { worker: worker.clone(), peer },
            Note::TakenOver { worker: worker.clone() },
            Note::FeedFetched { worker, bytes: 9 },
        ];
        all.extend(aborts.map(|why| Note::RepairAborted { donor, why }));
        all.extend(repairs.map(|why| Note::RepairStarted { donor, why }));
        all.extend(drops.map(|why| Note::Dropped { why }));
        all.extend(
            [ClockState::Good, ClockState::Ahead, ClockState::Behind].map(|state| Note::Clock { state, ahead_ms: 0 }),
        );
        all.extend(Class::ALL.map(|class| Note::Sent { class, bytes: 10 }));
        all
    }

    #[test]
    fn every_note_is_counted_under_a_listed_kind() {
        let notes = Notes::default();
        every_note().iter().for_each(|note| notes.count(note));
        let snapshot = notes.snapshot();
        let untouched: Vec<_> = snapshot.counts.iter().filter(|(_, _, count)| *count == 0).collect();
        assert!(untouched.is_empty(), "no note counts as {untouched:?}");
        assert_eq!((snapshot.of("repair_reply_bytes", ""), snapshot.of("sent_bytes", "push")), (40, 10));
        assert_eq!((snapshot.of("duplicate_ops", ""), snapshot.of("clock", "ahead")), (2, 1));
    }

    #[test]
    fn ages_are_counted_in_buckets() {
        let notes = Notes::default();
        for delay_ms in [3, 3, 180, 9_999] {
            notes.count(&Note::Applied { delay_ms });
        }
        let snapshot = notes.snapshot();
        let bucket = |bound_ms| snapshot.delays[DELAY_BOUNDS_MS.partition_point(|bound| *bound < bound_ms)];
        assert_eq!((bucket(3), bucket(4), bucket(200), snapshot.delays.last()), (2, 0, 1, Some(&1)));
        assert_eq!(snapshot.delay_ms_sum, 2 * 3 + 180 + 9_999);
    }
}
