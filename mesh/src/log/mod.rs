//! [`Logs`]: op-based replication. Owns the replica, its version vector, and the logs of ops that change it.
//!
//! There are two kinds of log. A *gateway log* holds the ops from one *writer*, identified by its replica ID, and
//! numbers them from 1. A *feed* holds the ops derived from a worker's KV events, and its positions are called *keys*.
//! A log's *head* is the position of the last applied op.
//!
//! Ops are applied strictly in log order, and are *held* until their turn. Applied ops are *retained* for a while. A
//! peer's report that it is further along is a *claim*, and the missing ops are *pulled* from such a peer. All these
//! buffers are bounded (I9).
//!
//! `Logs` publishes and applies ops, in [`gateway_ops`] and [`feed_ops`]. It leaves the rest to its parts, which borrow
//! only what they need:
//!
//! - [`PushQueue`] sends new ops.
//! - [`Pulls`] fetches missed ops, and [`PullServer`] supplies them.
//! - [`Content`] transfers the block hashes that ops refer to.
//! - [`LogSet`] does the bookkeeping for each log.

mod content;
mod entries;
mod feed_ops;
mod gateway_ops;
mod pull;
mod pull_server;
mod push;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::chain::{ChainChunk, Tip};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::op::Op;
use covey_crdt::replica::Replica;
use covey_crdt::stored::{StoredKey, StoredOp};
use covey_crdt::timestamp::{Hlc, Timestamp};

use self::content::Content;
pub(crate) use self::content::answer_content_request;
use self::entries::LogSet;
use self::pull::{NotRetained, Pulls};
use self::pull_server::PullServer;
use self::push::PushQueue;
use crate::context::Context;
use crate::limits::FEED_LOG_BYTES_MAX;
use crate::members::Members;
use crate::output::Output;
use crate::version_vector::VersionVector;
use crate::wire::{Pull, PullEnd};

/// The gateway logs, by writer.
type GatewayLogs = LogSet<ReplicaId, u64, Arc<ReceivedOp>>;
/// The feeds, by worker.
type FeedLogs = LogSet<WorkerId, StoredKey, Arc<HeldFeedOp>>;

/// An op from another gateway's log that has not been applied yet.
#[derive(Debug)]
pub(crate) struct ReceivedOp {
    op: Op,
    /// The encoded op, which is retained once the op has been applied.
    bytes: Bytes,
    /// How many blocks at the end of the op's chain were new to its writer.
    new_blocks: u32,
    /// The last hashes of the op's chain.
    chunk: Option<ChainChunk>,
    sender: ReplicaId,
}

impl ReceivedOp {
    /// Returns the part of the op's chain that the receiver must already have, or `None` for an op without a chain.
    fn prefix(&self) -> Option<Tip> {
        match &self.chunk {
            Some(chunk) => Some(chunk.base),
            None => self.op.tip(),
        }
    }
}

/// A received feed op that cannot be applied yet.
#[derive(Debug)]
pub(crate) struct HeldFeedOp {
    op: StoredOp,
    /// The encoded op, which is retained once the op has been applied.
    bytes: Bytes,
}

/// A feed position at which a peer has a different op or state than this node.
#[derive(Clone, Debug)]
pub(crate) struct FeedConflict {
    pub(crate) worker: WorkerId,
    pub(crate) key: StoredKey,
    pub(crate) peer: ReplicaId,
}

/// The replica, its version vector and the op logs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Logs {
    pub(crate) replica: Replica,
    pub(crate) vector: VersionVector,
    pub(crate) gateways: GatewayLogs,
    pub(crate) feeds: FeedLogs,
    pub(crate) content: Content,
    pub(crate) push_queue: PushQueue,
    pulls: Pulls,
    /// Detected conflicts, which the node handles once it has finished with the current input.
    pub(crate) conflicts: VecDeque<FeedConflict>,
    /// The hybrid logical clock.
    clock: Hlc,
    pub(crate) ops_applied: u64,
    /// Fault injection for tests: placement ops advance the version vector without changing the replica.
    pub(crate) loses_placements: bool,
}

impl Logs {
    /// Issues a timestamp that is later than any this node has issued or applied.
    pub(crate) fn next_timestamp(&mut self, ctx: &Context) -> Timestamp {
        self.clock = self.clock.tick(ctx.time);
        Timestamp {
            hlc: self.clock,
            replica_id: ctx.replica_id,
        }
    }

    /// Returns the current value of the hybrid logical clock.
    pub(crate) const fn clock(&self) -> Hlc {
        self.clock
    }

    /// Advances the hybrid logical clock to a received timestamp.
    pub(crate) fn observe_timestamp(&mut self, timestamp: Timestamp) {
        self.clock = self.clock.max(timestamp.hlc);
    }

    /// Requests missing ops from the peers that have no outstanding pull. Feeds for which `is_fetching` returns `true`
    /// are skipped, because their full state is already being transferred.
    pub(crate) fn pull(
        &mut self,
        ctx: &mut Context,
        members: &Members,
        is_fetching: impl Fn(&WorkerId) -> bool,
    ) {
        let Self { pulls, replica, .. } = self;

        let mut plans = BTreeMap::new();
        pulls.plan_gateway_pulls(ctx, members, &mut self.gateways, &self.vector, &mut plans);
        pulls.plan_feed_pulls(
            ctx,
            members,
            &mut self.feeds,
            replica,
            is_fetching,
            &mut plans,
        );
        pulls.send(ctx, replica, plans);
    }

    /// Replies to a peer's pull. Returns `false` if the request is invalid.
    pub(crate) fn on_pull(&mut self, ctx: &mut Context, from: ReplicaId, pull: &Pull) -> bool {
        let server = PullServer {
            replica: &self.replica,
            vector: &self.vector,
            gateways: &self.gateways,
            feeds: &self.feeds,
        };
        server.serve(ctx, &mut self.push_queue, from, pull)
    }

    /// Completes the pull from a peer. Returns the logs that the peer could not supply, or `None` if the message is
    /// invalid.
    pub(crate) fn on_pull_end(&mut self, from: ReplicaId, end: &PullEnd) -> Option<NotRetained> {
        self.pulls
            .on_end(&mut self.gateways, &mut self.feeds, &self.vector, from, end)
    }

    /// Returns whether this node is pulling a backlog, rather than a few recent ops.
    pub(crate) fn is_catching_up(&self, ctx: &Context, members: &Members) -> bool {
        let backlog = self
            .pulls
            .backlog(ctx.now, members, &self.gateways, &self.vector);
        let oldest = backlog.oldest_pulled_timestamp();
        oldest.is_some_and(|timestamp| ctx.is_old(timestamp))
    }

    /// Enforces the size and age limits on buffered ops and staged content.
    pub(crate) fn trim(&mut self, ctx: &Context) {
        let sizes = &ctx.sizes;
        let feed_log_bytes = sizes.log_bytes.min(FEED_LOG_BYTES_MAX);
        let log_age_max = Duration::from_millis(sizes.log_age_ms);

        // A repair on a slow link can outlast the age limit. The peer needs the ops from that time afterwards, or it
        // would have to start another repair.
        let gateway_log_age_max = if self.push_queue.has_peer_catching_up() {
            Duration::MAX
        } else {
            log_age_max
        };

        self.gateways
            .drop_stalled_held_ops(ctx.now, |held| ctx.is_future(held.op.timestamp()));
        self.feeds.drop_stalled_held_ops(ctx.now, |_| false);
        self.gateways
            .trim(ctx.now, sizes.log_bytes, gateway_log_age_max);
        self.feeds.trim(ctx.now, feed_log_bytes, log_age_max);
        self.content.release_staged(&mut self.replica, ctx.now);
    }

    /// Passes the replica's pending changes to the host.
    ///
    /// This also compacts the chain store and updates [`Self::content`] to match.
    pub(crate) fn emit_changes(&mut self, ctx: &mut Context) {
        self.sync_feed_positions();
        for change in self.replica.take_changes() {
            self.content.on_replica_change(&change);
            ctx.output(Output::Changed(change));
        }
    }

    /// Discards all state associated with a peer's link.
    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        self.push_queue.stop_pushing_to(peer);
        self.pulls.forget_peer(peer);
        self.content.forget_sent(peer);
        self.gateways.forget_peer(peer);
        self.feeds.forget_peer(peer);
    }

    /// Resets the per-link state when the node switches to a new replica ID. With `discard_replica`, also resets the
    /// replica, the version vector and all logs.
    pub(crate) fn adopt_replica_id(&mut self, ctx: &mut Context, discard_replica: bool) {
        self.push_queue = PushQueue::default();
        if !discard_replica {
            return;
        }

        // Unpin the staged content, or it would stay in the chain store and the host's index forever.
        self.content.release_all_staged(&mut self.replica);

        // Clear the replica instead of replacing it, so that the host is told about every removal.
        self.replica.clear();
        self.emit_changes(ctx);

        *self = Self {
            replica: std::mem::take(&mut self.replica),
            loses_placements: self.loses_placements,
            ..Self::default()
        };
    }
}

/// Returns the key of the last op applied to a worker's feed.
fn feed_head<'a>(replica: &'a Replica, worker: &WorkerId) -> Option<&'a StoredKey> {
    replica.feed(worker).map(|state| &state.key)
}

/// Returns a predicate for whether a position in a worker's feed is ahead of the replica. A position from an earlier
/// incarnation (before an engine restart) is never ahead.
fn ahead_of_replica(replica: &Replica, worker: &WorkerId) -> impl Fn(&StoredKey) -> bool {
    let state = replica.feed(worker);
    let record = replica.record(worker);
    move |key| {
        state.is_none_or(|state| state.key < *key)
            && record.is_none_or(|record| record.incarnation <= key.incarnation)
    }
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
