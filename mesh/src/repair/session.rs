//! State of one repair session at its receiver.

use std::collections::BTreeMap;

use covey_crdt::digest::Digest;
use covey_crdt::id::ReplicaId;
use covey_crdt::repair::{MergedReply, Walk, WalkSizes};

use super::missing_ops;
use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{MAINTENANCE_MS, REPLIES_PER_REQUEST, REQUEST_BYTES_MIN, RETRY_MS};
use crate::log::Logs;
use crate::members::Members;
use crate::observe::mesh_event::RepairCost;
use crate::wire::RepairReply;

/// A session in progress.
#[derive(Clone, Debug)]
pub(super) struct Session {
    pub(super) donor: ReplicaId,
    pub(super) id: u64,
    pub(super) walk: Walk,
    /// The donor's digest that caused the session, if a mismatch did.
    pub(super) cause: Option<Digest>,
    /// The logs whose trimmed ops caused the session, if any did.
    pub(super) trimmed: Vec<ReplicaId>,
    /// The donor's vector with the first reply. It is adopted at the end.
    pub(super) start: BTreeMap<ReplicaId, u64>,
    /// The donor's vector with the last reply.
    pub(super) donor_vector: BTreeMap<ReplicaId, u64>,
    /// Whether state was merged. The replica is dirty from then on (P4).
    pub(super) has_merged: bool,
    pub(super) cost: RepairCost,
    /// Time spent waiting for replies that another donor would have sent already, in milliseconds.
    pub(super) overdue_ms: u64,
    progress_at: MonoTime,
    /// Time at which the donor accepts the next request.
    retry_at: Option<MonoTime>,
    /// Whether replies to an earlier request are still in transit. They are ignored.
    skips: bool,
}

impl Session {
    pub(super) fn new(ctx: &mut Context, donor: ReplicaId) -> Self {
        let id = ctx.random();
        let request_bytes = ctx.sizes.reply_bytes.max(REQUEST_BYTES_MIN);
        let reply_bytes = REPLIES_PER_REQUEST as usize * request_bytes;
        let sizes = WalkSizes {
            window_workers: ctx.sizes.window_workers,
            request_bytes,
            reply_bytes,
        };
        Self {
            donor,
            id,
            walk: Walk::new(id, sizes),
            cause: None,
            trimmed: Vec::new(),
            start: BTreeMap::new(),
            donor_vector: BTreeMap::new(),
            has_merged: false,
            cost: RepairCost::default(),
            overdue_ms: 0,
            progress_at: ctx.now,
            retry_at: None,
            skips: false,
        }
    }

    /// Counts a request.
    pub(super) fn requested(&mut self, now: MonoTime, bytes: usize) {
        self.cost.requests += 1;
        self.cost.request_bytes += bytes as u64;
        (self.progress_at, self.retry_at) = (now, None);
    }

    /// Counts a reply that was merged. The first one contains the vector to adopt.
    pub(super) fn merged(&mut self, now: MonoTime, message: &RepairReply, merged: MergedReply) {
        if self.cost.replies == 0 {
            self.start.clone_from(&self.donor_vector);
        }
        self.cost.replies += 1;
        self.cost.reply_bytes +=
            (message.reply.len() + message.vector.len() + message.targets.len()) as u64;
        self.cost.segments += u64::from(merged.segments);
        self.cost.segments_new += u64::from(merged.new_segments);
        self.progress_at = now;
    }

    /// Adds one maintenance period to the overdue time if another donor would have replied by now. A donor that stalls
    /// most of the time can answer each request within the timeout, and still delay the session by minutes (I10).
    pub(super) fn count_overdue(&mut self, now: MonoTime, logs: &Logs, members: &Members) {
        let waited_ms = now.since_ms(self.progress_at);
        let donors = members.donors(now).into_iter();
        let mut others = donors
            .filter(|donor| *donor != self.donor)
            // If no other peer has the trimmed ops, a new session would only start again with this donor.
            .filter(|donor| self.trimmed.is_empty() || missing_ops(logs, *donor, &self.trimmed) > 0)
            .filter_map(|donor| members.get(donor));
        if others.any(|peer| waited_ms >= peer.timeout_ms(RETRY_MS, 2)) {
            self.overdue_ms += MAINTENANCE_MS;
        }
    }

    /// Waits until the donor accepts the next request.
    pub(super) const fn deferred(&mut self, until: MonoTime) {
        (self.retry_at, self.progress_at) = (Some(until), until);
    }

    pub(super) const fn retry_at(&self) -> Option<MonoTime> {
        self.retry_at
    }

    pub(super) const fn progress_at(&self) -> MonoTime {
        self.progress_at
    }

    /// Ignores the rest of the current replies: the request is repeated.
    pub(super) const fn skip_replies(&mut self, more: bool) {
        self.skips = more;
    }

    /// Returns whether a reply belongs to a request that was repeated. Replies arrive in order.
    pub(super) const fn skips_reply(&mut self, more: bool) -> bool {
        let skips = self.skips;
        self.skips &= more;
        skips
    }
}
