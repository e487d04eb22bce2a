//! [`SavedState`]: keeps a replica that was restored from disk from overwriting newer state (P13).
//!
//! In a merge, a worker's higher incarnation wins. But a mesh that has lost its state counts incarnations from 1 again,
//! so an old incarnation on disk can outrank the current one, and would erase its placements and labels everywhere.
//!
//! A restored replica is therefore compared with a peer's in a repair session before it is shared. If it is outdated,
//! the node discards it and joins again. Dropping only the affected workers is not an option, because the version
//! vector would still count their ops (I1). Operators' commands [survive](crate::workers::saved_commands).
//!
//! A replica is also outdated if its timestamps are in the future, because the gateway has adopted an earlier mesh time
//! (R8). It is replaced in the same way.

use std::collections::BTreeMap;

use covey_crdt::id::ReplicaId;
use covey_crdt::repair::DiffReply;
use covey_crdt::replica::Replica;
use covey_crdt::timestamp::Timestamp;

/// How many sessions a gateway that joined alone starts before it shares its replica unchecked (I10).
const ATTEMPTS_MAX: u32 = 3;

/// What remains to be done about the state that was restored from disk.
#[derive(Clone, Debug, Default)]
pub(crate) enum SavedState {
    /// Nothing remains to be done, or nothing was restored.
    #[default]
    Settled,
    /// The replica has yet to be compared with a peer's.
    Unchecked(Comparison),
    /// The replica must be discarded as soon as the host supplies a new replica ID.
    Outdated,
}

impl SavedState {
    /// Records a restored section's log positions and its newest timestamp.
    pub(crate) fn on_section(&mut self, positions: &[(ReplicaId, u64)], newest: Option<Timestamp>) {
        if !self.is_unchecked() {
            *self = Self::Unchecked(Comparison::default());
        }
        if let Self::Unchecked(comparison) = self {
            comparison.saved_vector.extend(positions.iter().copied());
            comparison.newest_saved = comparison.newest_saved.max(newest);
        }
    }

    pub(super) const fn is_unchecked(&self) -> bool {
        matches!(self, Self::Unchecked(_))
    }

    pub(crate) const fn is_outdated(&self) -> bool {
        matches!(self, Self::Outdated)
    }

    /// Returns whether to start another session, and counts it. Gives up on the comparison if no peer can serve as a
    /// donor, which happens when all of them are starting too.
    pub(super) fn try_attempt(&mut self, donors: &[ReplicaId]) -> bool {
        if let Self::Unchecked(comparison) = self {
            comparison.attempts += 1;
            if donors.is_empty() || comparison.attempts > ATTEMPTS_MAX {
                *self = Self::Settled;
            }
        }
        self.is_unchecked()
    }

    /// Compares the replica with a donor's reply.
    ///
    /// The replica is outdated if the donor lacks saved ops, has been written to since the save, and has an incarnation
    /// that ours would replace.
    pub(super) fn on_reply(
        &mut self,
        replica: &Replica,
        reply: &DiffReply,
        donor_vector: &BTreeMap<ReplicaId, u64>,
    ) {
        let Self::Unchecked(comparison) = self else {
            return;
        };

        let has_all_saved_ops = comparison
            .saved_vector
            .iter()
            .all(|(writer, seq)| donor_vector.get(writer) >= Some(seq));
        if has_all_saved_ops {
            *self = Self::Settled;
            return;
        }

        // A worker's record and its placements can arrive in different replies.
        comparison.newest_received = comparison.newest_received.max(reply.newest());
        comparison.outranks_donor |= reply.incarnations().any(|(worker, theirs)| {
            replica
                .record(worker)
                .is_some_and(|ours| ours.incarnation > *theirs)
        });

        if comparison.outranks_donor && comparison.newest_received > comparison.newest_saved {
            *self = Self::Outdated;
        }
    }

    pub(super) fn on_session_done(&mut self) {
        if self.is_unchecked() {
            *self = Self::Settled;
        }
    }
}

/// What is known so far about how a restored replica relates to the mesh's state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Comparison {
    saved_vector: BTreeMap<ReplicaId, u64>,
    newest_saved: Option<Timestamp>,
    newest_received: Option<Timestamp>,
    /// Whether any worker has a higher incarnation here than at a donor.
    outranks_donor: bool,
    /// How many sessions were started just for this comparison.
    attempts: u32,
}
