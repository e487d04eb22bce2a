//! [`Session`]: the receiving side of one anti-entropy repair session.
//!
//! The receiver describes its replica to a peer, the *donor*, in a series of requests. For each request, the donor
//! sends one or more replies with the state that differs. Replies refer to block hashes (*content*), which the donor
//! sends separately if it believes that the receiver lacks them.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_crdt::codec::encode_request;
use covey_crdt::digest::Digest;
use covey_crdt::id::ReplicaId;
use covey_crdt::repair::{DiffReply, MergeError, Walk, WalkSizes};
use serde_bytes::ByteBuf;

use crate::class::Class;
use crate::context::Context;
use crate::limits::{REPLIES_PER_REQUEST, REQUEST_BYTES_MIN};
use crate::log::Logs;
use crate::members::Peer;
use crate::mesh_event::{RepairCost, RepairReason};
use crate::time::MonoTime;
use crate::wire::{Message, RepairEnd, RepairReply, RepairRequest};

/// A repair session in progress.
#[derive(Clone, Debug)]
pub(super) struct Session {
    pub(super) donor: ReplicaId,
    pub(super) reason: RepairReason,
    id: u64,
    /// Tracks which parts of the two replicas still have to be compared.
    walk: Walk,
    /// The donor's digest, if a digest mismatch started the session.
    pub(super) mismatched_digest: Option<Digest>,
    /// Whether the replica had the donor's digest after the latest reply.
    is_identical: bool,
    /// The donor's version vector as of the first reply, or as of the reply that made the replicas identical. The
    /// receiver adopts it when the session completes.
    pub(super) merged_vector: BTreeMap<ReplicaId, u64>,
    /// The donor's version vector as of the latest reply.
    pub(super) donor_vector: BTreeMap<ReplicaId, u64>,
    /// Whether any state was merged, after which the local version vector no longer describes the replica (P4).
    pub(super) has_merged: bool,
    pub(super) cost: RepairCost,
    /// Total time spent waiting for replies that another donor would already have sent.
    pub(super) overdue: Duration,
    /// When the wait for the next reply started.
    waiting_since: MonoTime,
    /// When to retry a request that the donor deferred.
    retry_at: Option<MonoTime>,
    /// Whether the donor has to send the block hashes that its replies refer to.
    wants_content: bool,
    /// Whether replies to a superseded request are still in transit.
    expects_stale_replies: bool,
}

impl Session {
    /// Creates a session with a random ID. Nothing is sent until [`Self::send_request`].
    pub(super) fn new(ctx: &mut Context, donor: ReplicaId, reason: RepairReason) -> Self {
        let id = ctx.random();
        let request_bytes = ctx.sizes.reply_bytes.max(REQUEST_BYTES_MIN);
        let sizes = WalkSizes {
            window_workers: ctx.sizes.window_workers,
            request_bytes,
            reply_bytes: REPLIES_PER_REQUEST as usize * request_bytes,
        };

        Self {
            donor,
            reason,
            id,
            walk: Walk::new(id, sizes),
            mismatched_digest: None,
            is_identical: false,
            merged_vector: BTreeMap::new(),
            donor_vector: BTreeMap::new(),
            has_merged: false,
            cost: RepairCost::default(),
            overdue: Duration::ZERO,
            waiting_since: ctx.now,
            retry_at: None,
            // A routine session mostly finds the placements that are in transit, whose hashes arrive with their ops.
            wants_content: reason != RepairReason::Periodic,
            expects_stale_replies: false,
        }
    }

    /// Returns whether a message with this sender and session ID belongs to this session.
    pub(super) fn matches(&self, from: ReplicaId, id: u64) -> bool {
        self.donor == from && self.id == id
    }

    /// Returns whether the replica has all the state that the donor had at the start.
    pub(super) fn is_done(&self) -> bool {
        self.is_identical || self.walk.is_done()
    }

    pub(super) const fn has_received_nothing(&self) -> bool {
        self.cost.replies == 0 && self.cost.content_bytes == 0
    }

    /// Asks the donor for the next part of its state.
    pub(super) fn send_request(&mut self, ctx: &mut Context, logs: &Logs) {
        let request = self.start_request(ctx.now, logs);
        ctx.send(self.donor, Class::Control, &Message::RepairRequest(request));
    }

    /// Repeats a request whose reply needed content that this node lacks, and asks the donor to resend all content. Any
    /// remaining replies to the original request are skipped.
    pub(super) fn retry_with_all_content(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        failed_reply: &RepairReply,
    ) {
        self.expects_stale_replies = failed_reply.has_more;
        self.wants_content = true;

        let mut request = self.start_request(ctx.now, logs);
        request.resend_content = true;
        ctx.send(self.donor, Class::Control, &Message::RepairRequest(request));
    }

    /// Builds the next request, counts it, and starts the timer for its reply.
    fn start_request(&mut self, now: MonoTime, logs: &Logs) -> RepairRequest {
        let request = ByteBuf::from(encode_request(&self.walk.request(&logs.replica)));

        self.cost.requests += 1;
        self.cost.request_bytes += request.len() as u64;
        self.waiting_since = now;
        self.retry_at = None;

        RepairRequest {
            session: self.id,
            request,
            wants_content: self.wants_content,
            resend_content: false,
        }
    }

    /// Tells the donor that the session is over, so that it can serve another receiver.
    pub(super) fn send_end(&self, ctx: &mut Context) {
        let end = RepairEnd { session: self.id };
        ctx.send(self.donor, Class::Control, &Message::RepairEnd(end));
    }

    /// Returns whether `reply` belongs to a superseded request and must be skipped. Call this once for every reply.
    pub(super) const fn skip_if_stale(&mut self, reply: &RepairReply) -> bool {
        let is_stale = self.expects_stale_replies;

        // Replies arrive in order, so everything after the old request's last reply is current.
        if !reply.has_more {
            self.expects_stale_replies = false;
        }
        is_stale
    }

    /// Merges `reply`, the decoded body of `message`, into the replica and records the progress.
    pub(super) fn merge(
        &mut self,
        now: MonoTime,
        logs: &mut Logs,
        message: &RepairReply,
        reply: DiffReply,
    ) -> Result<(), MergeError> {
        let newest_timestamp = reply.newest();
        let merged = self.walk.merge(&mut logs.replica, reply)?;

        // Keep the hybrid logical clock and the version vector's feed entries consistent with the new state.
        if let Some(timestamp) = newest_timestamp {
            logs.observe_timestamp(timestamp);
        }
        logs.sync_feed_positions();

        self.is_identical = message.digest == logs.replica.digest().0.to_be_bytes();
        if self.cost.replies == 0 || self.is_identical {
            self.merged_vector.clone_from(&self.donor_vector);
        }
        self.waiting_since = now;

        let reply_bytes = message.reply.len() + message.vector.len() + message.targets.len();
        self.cost.replies += 1;
        self.cost.reply_bytes += reply_bytes as u64;
        self.cost.segments += u64::from(merged.segments);
        self.cost.segments_new += u64::from(merged.new_segments);
        Ok(())
    }

    /// Pauses the session until the donor is ready for another request.
    pub(super) const fn defer_until(&mut self, retry_at: MonoTime) {
        self.retry_at = Some(retry_at);
        self.waiting_since = retry_at;
    }

    pub(super) const fn retry_at(&self) -> Option<MonoTime> {
        self.retry_at
    }

    /// Returns how long the session has been waiting for a donor that shows no sign of sending a reply.
    pub(super) fn stalled_for(&self, now: MonoTime, donor: &Peer) -> Duration {
        donor.bulk.stalled_for(now, self.waiting_since)
    }
}
