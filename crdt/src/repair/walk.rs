//! The receiver's state machine for one anti-entropy session with a donor.
//!
//! The session *walks* over all workers in ID order, with a cursor that marks its position. Each request carries a
//! *window* of fingerprints for the next workers. Where a worker differs, the donor returns an *outline* of each of its
//! caches (*holders*). The receiver queues a comparison for every outline that does not match, and later sends a
//! *question* that asks for the holder's missing segments in timestamp order.
//!
//! The two phases are pipelined: one request carries both the pending questions and the next window. A session
//! therefore takes only one more round trip than the data transfer itself, no matter how many holders differ.

use std::collections::VecDeque;

use super::merge::merge_reply;
use super::question::{
    Comparison, RequestBudget, build_questions, build_window, start_comparisons,
};
use super::reply::DiffReply;
use super::request::{Cursor, DiffRequest};
use crate::state::address::Tip;
use crate::state::replica::{ApplyError, Replica};
use crate::timestamp::Timestamp;

/// The maximum number of queued comparisons. A well-behaved donor sends far fewer outlines per request.
const PENDING_MAX: usize = 16_384;

/// The reply budget can grow to this multiple of [`WalkSizes::reply_bytes`]. Questions are charged their worst-case
/// reply size, which is far too high when most segments turn out to be equal.
const REPLY_BUDGET_FACTOR_MAX: usize = 8;

/// Size limits for a receiver's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalkSizes {
    /// The maximum number of workers that one request describes.
    pub window_workers: usize,
    /// The approximate byte budget for the questions in one request.
    pub request_bytes: usize,
    /// The approximate total size of the replies that the donor sends for one request.
    pub reply_bytes: usize,
}

/// Result of merging a reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergedReply {
    /// Segments in the reply.
    pub segments: u32,
    /// Segments that changed the replica.
    pub new_segments: u32,
}

/// The reason why a reply was not merged. The replica is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeError {
    /// The block hashes for this chain are not stored. Fetch them, or repeat the outstanding request.
    Unresolved(Tip),
    /// The reply does not match the request. The donor is at fault, and the caller should abort the session.
    Mismatched,
}

/// The receiver's progress through one donor's state.
#[derive(Clone, Debug)]
pub struct Walk {
    salt: u64,
    sizes: WalkSizes,
    /// Where the walk resumes, or `None` once it has visited all workers.
    cursor: Option<Cursor>,
    /// Unfinished comparisons. The outstanding questions correspond to the first entries.
    pending: VecDeque<Comparison>,
    /// The timestamp at which each outstanding question ends, or `None` if it covers the rest of its holder.
    question_ends: Vec<Option<Timestamp>>,
    /// Whether the outstanding request includes the cursor.
    has_sent_cursor: bool,
    /// The current reply budget for a request's questions. See [`Self::adapt_reply_budget`].
    reply_bytes: usize,
}

impl Walk {
    /// Starts a walk. `salt` should differ between sessions, so that fingerprint collisions do not recur.
    #[must_use]
    pub const fn new(salt: u64, sizes: WalkSizes) -> Self {
        Self {
            salt,
            sizes,
            cursor: Some(Cursor::Worker(None)),
            pending: VecDeque::new(),
            question_ends: Vec::new(),
            has_sent_cursor: false,
            reply_bytes: sizes.reply_bytes,
        }
    }

    /// Returns whether the replica has all state that the donor had at the start.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.cursor.is_none() && self.pending.is_empty()
    }

    /// Builds the next request from the replica's current state. Anything that the donor left unanswered in the
    /// previous request is asked again.
    pub fn request(&mut self, replica: &Replica) -> DiffRequest {
        let mut request = DiffRequest {
            salt: self.salt,
            ..DiffRequest::default()
        };

        if !self.pending.is_empty() {
            self.adapt_reply_budget();
            let budget = RequestBudget {
                request_bytes: self.sizes.request_bytes,
                reply_bytes: self.reply_bytes,
            };
            request.questions = build_questions(replica, &self.pending, budget, self.salt);
        }
        self.question_ends = request
            .questions
            .iter()
            .map(|question| question.buckets.last().and_then(|(end, _)| *end))
            .collect();

        // Backpressure: look for more differences only if this request covers all those found so far.
        let covers_all_pending = request.questions.len() == self.pending.len()
            && self.question_ends.iter().all(Option::is_none);
        if covers_all_pending && let Some(cursor) = &self.cursor {
            request.cursor = Some(cursor.clone());
            request.window = build_window(
                replica,
                cursor.worker(),
                self.sizes.window_workers,
                self.salt,
            );
        }
        self.has_sent_cursor = request.cursor.is_some();

        request
    }

    /// Doubles the reply budget if the donor answered all previous questions, and halves it otherwise.
    fn adapt_reply_budget(&mut self) {
        let adapted = if self.question_ends.is_empty() {
            self.reply_bytes * 2
        } else {
            self.reply_bytes / 2
        };
        let upper_bound = REPLY_BUDGET_FACTOR_MAX * self.sizes.reply_bytes;
        self.reply_bytes = adapted.clamp(1, upper_bound.max(1));
    }

    /// Merges one reply to the outstanding request into `replica`, and advances the walk. A request can have several
    /// replies.
    ///
    /// # Errors
    /// [`MergeError`] if the reply does not match the request or refers to an unknown chain. Nothing is merged.
    pub fn merge(
        &mut self,
        replica: &mut Replica,
        reply: DiffReply,
    ) -> Result<MergedReply, MergeError> {
        let answered = reply.answered as usize;
        let outstanding = self.question_ends.len();
        let answers_unasked_question =
            answered > outstanding || (reply.answered_through.is_some() && answered == outstanding);
        if answers_unasked_question || self.pending.len() + reply.outlines.len() > PENDING_MAX {
            return Err(MergeError::Mismatched);
        }

        let new_segments = merge_reply(replica, &reply)
            .map_err(|ApplyError::Unresolved(tip)| MergeError::Unresolved(tip))?;
        let segments = reply
            .holders
            .iter()
            .map(|holder| holder.segments.len() as u32)
            .sum();

        self.advance_comparisons(answered, reply.answered_through);
        if self.has_sent_cursor {
            self.cursor = reply.next;
        }
        self.pending
            .extend(start_comparisons(replica, reply.outlines, self.salt));

        Ok(MergedReply {
            segments,
            new_segments,
        })
    }

    /// Updates the queue after the donor has answered the first `answered` questions completely, and possibly the next
    /// one up to the timestamp `answered_through`.
    fn advance_comparisons(&mut self, answered: usize, answered_through: Option<Timestamp>) {
        for question_end in self.question_ends.drain(..answered) {
            if question_end.is_none() {
                self.pending.pop_front();
            } else if let Some(comparison) = self.pending.front_mut() {
                // The question covered only part of its holder, so the comparison stays queued. This can happen only
                // for the last question in a request.
                comparison.after = question_end;
            }
        }

        if let Some(comparison) = self.pending.front_mut() {
            comparison.after = comparison.after.max(answered_through);
        }
    }
}
