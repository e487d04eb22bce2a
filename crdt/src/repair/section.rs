//! Saves and restores a replica piece by piece, for warm restarts.
//!
//! Each [`Section`] is the anti-entropy reply that the replica would send to an empty peer, so saving needs no separate
//! format. A section contains whole workers and all the block hashes that they refer to. Because sections are
//! self-contained, the replica may keep changing between them.

use super::answer::ReplyBuilder;
use super::merge::merge_reply;
use super::reply::{DiffReply, ReplySizes};
use super::request::DiffRequest;
use crate::id::WorkerId;
use crate::state::chain::ChainChunk;
use crate::state::replica::Replica;

/// The records and the placed coverage of consecutive workers.
#[derive(Clone, Debug)]
pub struct Section {
    /// The block hashes. Each chunk starts either at the root or at a block in an earlier chunk.
    pub chunks: Vec<ChainChunk>,
    /// Records, watermarks and segments.
    pub reply: DiffReply,
}

/// A section refers to chains that it does not contain. Its writer is at fault. The replica's records and coverage are
/// unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IncompleteSection;

impl Section {
    /// Builds a section from the workers whose IDs are greater than `after`, adding whole workers until it reaches
    /// about `bytes`.
    ///
    /// Also returns the value of `after` for the next section, or `None` if no workers remain.
    #[must_use]
    pub fn build(
        replica: &Replica,
        after: Option<&WorkerId>,
        bytes: usize,
    ) -> (Self, Option<WorkerId>) {
        // An unlimited budget ensures that the builder never stops in the middle of a worker.
        let sizes = ReplySizes {
            bucket_segments: 1,
            buckets: 1,
            bytes: usize::MAX,
        };
        let empty_request = DiffRequest::default();
        let mut builder = ReplyBuilder::new(replica, &empty_request, sizes, &|_| 0);

        let mut workers = replica.entries(after).peekable();
        let mut resume_after = None;
        while let Some((id, worker)) = workers.next() {
            builder.add_record(id, &worker.record);
            let flow = builder.add_holders(id, worker, None);
            debug_assert!(
                flow.is_continue(),
                "an unlimited budget should never run out"
            );

            if builder.spent_bytes() >= bytes && workers.peek().is_some() {
                resume_after = Some(id.clone());
                break;
            }
        }

        let section = Self {
            chunks: builder.chunks.into_iter().map(|(_, chunk)| chunk).collect(),
            reply: builder.reply,
        };
        (section, resume_after)
    }

    /// Builds a section without coverage, from the records that hold labels or a removal.
    #[must_use]
    pub fn of_commands(replica: &Replica) -> Self {
        let mut reply = DiffReply::default();
        for (id, worker) in replica.entries(None) {
            if worker.record.commanded_at().is_some() {
                reply.workers.push((id.clone(), worker.record.clone()));
            }
        }

        Self {
            chunks: Vec::new(),
            reply,
        }
    }

    /// Merges the section into a replica.
    ///
    /// # Errors
    /// [`IncompleteSection`] if the section lacks block hashes that its coverage refers to.
    pub fn merge_into(&self, replica: &mut Replica) -> Result<(), IncompleteSection> {
        // Invalid chunks are skipped. If the coverage needs one of them, the merge fails.
        let mut pinned = Vec::new();
        for chunk in &self.chunks {
            if let Ok(Some(end)) = replica.insert_chunk(chunk) {
                pinned.push(end);
            }
        }

        let result = merge_reply(replica, &self.reply);
        for end in pinned {
            replica.release(end);
        }
        result.map(drop).map_err(|_| IncompleteSection)
    }
}
