//! The receiver's progress through the state of a donor.
//!
//! The walk over workers continues while holders that differ are compared. A session therefore takes one round trip
//! more than there are replies to send, independent of the number of differing holders.

use std::collections::VecDeque;

use super::merge::merge;
use super::question::{Comparison, RequestBudget, differing, questions, window};
use super::reply::DiffReply;
use super::request::{Cursor, DiffRequest};
use crate::state::address::Tip;
use crate::state::replica::{ApplyError, Replica};
use crate::timestamp::Timestamp;

/// Largest number of holders that wait for comparison. Donors describe far fewer before the next request.
const PENDING_MAX: usize = 16_384;

/// Factor by which a request can exceed `reply_bytes` if most segments turn out to be equal.
const REPLIES_MAX: usize = 8;

/// Sizes of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalkSizes {
    /// Workers that one request describes.
    pub window_workers: usize,
    /// Bytes of the questions in one request, approximately.
    pub request_bytes: usize,
    /// Bytes that the donor sends in response to one request, all replies together, approximately.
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

/// Reason why a reply was not merged. The replica is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeError {
    /// The content of this chain is not stored. Request it, or send the open request again.
    Unresolved(Tip),
    /// The reply does not answer the request. Fault: the donor. Abort the session.
    Mismatched,
}

/// A walk over the whole state of one donor.
#[derive(Clone, Debug)]
pub struct Walk {
    salt: u64,
    sizes: WalkSizes,
    cursor: Option<Cursor>,
    pending: VecDeque<Comparison>,
    /// End of each question in the open request; `None`: the question covers the whole holder.
    open_ends: Vec<Option<Timestamp>>,
    /// Whether the open request contains the cursor.
    walks: bool,
    reply_bytes: usize,
}

impl Walk {
    /// Creates a walk. `salt`: number of the session, so that hash collisions do not repeat.
    #[must_use]
    pub const fn new(salt: u64, sizes: WalkSizes) -> Self {
        Self {
            salt,
            sizes,
            cursor: Some(Cursor::Worker(None)),
            pending: VecDeque::new(),
            open_ends: Vec::new(),
            walks: false,
            reply_bytes: sizes.reply_bytes,
        }
    }

    /// Returns whether the replica has all state that the donor had at the start.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.cursor.is_none() && self.pending.is_empty()
    }

    /// Returns the next request. If the open request is not answered completely, returns its rest, built from the
    /// present state of the replica.
    pub fn request(&mut self, replica: &Replica) -> DiffRequest {
        let mut request = DiffRequest {
            salt: self.salt,
            ..DiffRequest::default()
        };
        if !self.pending.is_empty() {
            let most = REPLIES_MAX * self.sizes.reply_bytes;
            let is_open = !self.open_ends.is_empty();
            let reply_bytes = if is_open {
                self.reply_bytes / 2
            } else {
                self.reply_bytes * 2
            };
            self.reply_bytes = reply_bytes.clamp(1, most.max(1));
            let budget = RequestBudget {
                request_bytes: self.sizes.request_bytes,
                reply_bytes: self.reply_bytes,
            };
            request.questions = questions(replica, &self.pending, budget, self.salt);
        }
        self.open_ends = request
            .questions
            .iter()
            .map(|question| question.buckets.last().and_then(|(end, _)| *end))
            .collect();
        // The walk over workers continues only if the request has room for all differences that were found.
        let is_all = request.questions.len() == self.pending.len()
            && self.open_ends.iter().all(Option::is_none);
        request.cursor = self.cursor.clone().filter(|_| is_all);
        self.walks = request.cursor.is_some();
        if let Some(cursor) = &request.cursor {
            request.window = window(
                replica,
                cursor.worker(),
                self.sizes.window_workers,
                self.salt,
            );
        }
        request
    }

    /// Merges one reply to the open request. A request can have several replies.
    ///
    /// # Errors
    /// [`MergeError`]: nothing was merged.
    pub fn merge(
        &mut self,
        replica: &mut Replica,
        reply: DiffReply,
    ) -> Result<MergedReply, MergeError> {
        let answered = reply.answered as usize;
        let is_beyond = answered > self.open_ends.len()
            || (reply.answered_to.is_some() && answered == self.open_ends.len());
        if is_beyond || self.pending.len() + reply.outlines.len() > PENDING_MAX {
            return Err(MergeError::Mismatched);
        }
        let new_segments = merge(replica, &reply)
            .map_err(|ApplyError::Unresolved(tip)| MergeError::Unresolved(tip))?;
        let segments = reply
            .holders
            .iter()
            .map(|holder| holder.segments.len() as u32)
            .sum();
        // Only the last question can end before the end of its holder.
        let mut partial = None;
        for end in self.open_ends.drain(..answered) {
            partial = self
                .pending
                .pop_front()
                .filter(|_| end.is_some())
                .map(|rest| Comparison { after: end, ..rest });
        }
        if let Some(partial) = partial {
            self.pending.push_front(partial);
        }
        if let (Some(after), Some(first)) = (reply.answered_to, self.pending.front_mut()) {
            first.after = first.after.max(Some(after));
        }
        if self.walks {
            self.cursor = reply.next;
        }
        self.pending
            .extend(differing(replica, reply.outlines, self.salt));
        Ok(MergedReply {
            segments,
            new_segments,
        })
    }
}
