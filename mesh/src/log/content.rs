//! Transfers *content*, the block hashes that ops and repair replies refer to.
//!
//! A prompt is a *chain* of block hashes, and an op only identifies the chain's last block, its *tip*. The replica keeps
//! the hashes in a prefix tree, the *chain store*, whose nodes are *runs* of consecutive blocks. Hashes travel in
//! *chunks*, each of which extends a prefix that the receiver must already have.
//!
//! An op carries exactly the hashes that were new to its writer (R10). The writer got the others from earlier ops, and
//! every gateway receives those ops too. Each hash therefore reaches a peer once, however many gateways serve the
//! conversation, and nobody has to track what a peer has.
//!
//! A receiver can still lack an op's prefix: the earlier op is in another log and has not arrived yet, or the prefix was
//! evicted here during a partition. The log then waits while the receiver requests the prefix from a peer. After a
//! partition, thousands of ops can lack their prefix, so the receiver also *prefetches* those of the following ops.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use covey_crdt::chain::{ChainChunk, Tags, Tip};
use covey_crdt::change::{BlockRef, Change, RunId};
use covey_crdt::codec::{DecodeError, decode_chunks, encode_chunks};
use covey_crdt::hash::{BlockHash, PathId};
use covey_crdt::id::ReplicaId;
use covey_crdt::op::Op;
use covey_crdt::replica::Replica;
use covey_crdt::table::Table;
use covey_crdt::timestamp::Timestamp;
use serde_bytes::ByteBuf;

use super::pull::Backlog;
use super::{GatewayLogs, ReceivedOp};
use crate::class::Class;
use crate::context::Context;
use crate::limits::{BULK_FRAME_TIME_MAX, LOOKAHEAD_OPS_MAX, STAGED_MAX};
use crate::members::Members;
use crate::mesh_event::MeshEvent;
use crate::time::MonoTime;
use crate::wire::{ContentReply, ContentRequest, Message, OpRow, RepairContent, RowReader};

/// The content that is being sent or received apart from ops.
#[derive(Clone, Debug, Default)]
pub(crate) struct Content {
    /// The ends of received chunks, with their arrival times. Each stays pinned in the chain store for a while, so that
    /// the op or repair reply that uses it can follow.
    staged: VecDeque<(MonoTime, BlockRef)>,
    /// The prefix that each blocked gateway log is waiting for.
    missing: BTreeMap<ReplicaId, MissingPrefix>,
    /// The prefixes that were requested for held ops before their turn, each with the time from which it may be
    /// requested again.
    prefetched: BTreeMap<PathId, MonoTime>,
    /// For each peer that this node is repairing, the depth up to which the session has sent each run.
    sent_depths: BTreeMap<ReplicaId, Table<RunId, u32>>,
}

/// The block hashes without which a log's next op cannot be applied.
#[derive(Clone, Copy, Debug)]
struct MissingPrefix {
    tip: Tip,
    op_timestamp: Timestamp,
    op_sender: ReplicaId,
    /// How many leading blocks have arrived in replies.
    received_depth: u32,
    /// How often the next chunk has been requested.
    attempts: u32,
    retry_at: MonoTime,
}

impl Content {
    /// Records that the next op in the log of `writer` needs the chain that ends at `tip`.
    pub(super) fn wait_for(
        &mut self,
        writer: ReplicaId,
        tip: Tip,
        op_timestamp: Timestamp,
        op_sender: ReplicaId,
    ) {
        if self.missing.get(&writer).is_some_and(|old| old.tip == tip) {
            return;
        }

        let retry_at = self.prefetched.remove(&tip.path);
        let prefix = MissingPrefix {
            tip,
            op_timestamp,
            op_sender,
            received_depth: 0,
            attempts: u32::from(retry_at.is_some()),
            retry_at: retry_at.unwrap_or_default(),
        };
        self.missing.insert(writer, prefix);
    }

    pub(super) fn stop_waiting(&mut self, writer: ReplicaId) {
        self.missing.remove(&writer);
    }

    /// Sends the chunks for a repair reply, in as many frames as needed. Returns their size in bytes.
    pub(crate) fn send_for_repair(
        &mut self,
        ctx: &mut Context,
        to: ReplicaId,
        chunks: Vec<(BlockRef, ChainChunk)>,
    ) -> usize {
        let sent_depths = self.sent_depths.entry(to).or_default();
        let mut chunks = chunks.into_iter().peekable();
        let mut total_bytes = 0;

        while chunks.peek().is_some() {
            let mut frame_chunks = Vec::new();
            let mut frame_bytes = 0;
            while frame_bytes < ctx.sizes.frame_bytes
                && let Some((chunk_end, chunk)) = chunks.next()
            {
                sent_depths.insert(chunk_end.run, chunk_end.depth);
                frame_bytes += chunk.bytes();
                frame_chunks.push(chunk);
            }

            total_bytes += frame_bytes;
            let chunks = ByteBuf::from(encode_chunks(&frame_chunks));
            ctx.send(
                to,
                Class::Repair,
                &Message::RepairContent(RepairContent { chunks }),
            );
        }
        total_bytes
    }

    /// Returns the depth up to which the repair session with `peer` has sent `run`, or 0 if it has sent none of it.
    pub(crate) fn sent_depth(&self, peer: ReplicaId, run: RunId) -> u32 {
        let depth = self.sent_depths.get(&peer).and_then(|runs| runs.get(&run));
        depth.copied().unwrap_or(0)
    }

    /// Forgets what the repair session with `peer` has sent.
    pub(crate) fn forget_sent(&mut self, peer: ReplicaId) {
        self.sent_depths.remove(&peer);
    }

    /// Keeps the sent depths consistent with the chain store as runs fall out of use, are merged, or are freed.
    pub(super) fn on_replica_change(&mut self, change: &Change) {
        for runs in self.sent_depths.values_mut() {
            if let Change::Unused { run, after } = change
                && let Some(depth) = runs.get_mut(run)
            {
                // No worker caches the deeper blocks, so the receiver will soon free them.
                *depth = (*depth).min(*after);
            } else if let Change::RunMerged { run, after } = change
                && let Some(depth) = runs.remove(run)
                && depth > after.depth
            {
                runs.insert(after.run, depth);
            } else if let Change::RunFreed { run } = change {
                runs.remove(run);
            }
        }
    }
}

/// Keeping received chunks until they are used.
impl Content {
    /// Stores encoded chunks, and keeps them until the op or repair reply that uses them can follow. A chunk whose
    /// prefix is missing is dropped, and will be requested again.
    pub(crate) fn stage_chunks(
        &mut self,
        replica: &mut Replica,
        now: MonoTime,
        encoded: &[u8],
    ) -> Result<(), DecodeError> {
        for chunk in decode_chunks(encoded)? {
            self.stage(replica, now, &chunk);
        }
        Ok(())
    }

    /// Stages one chunk. Returns the depth of its last block, or `None` if its prefix is missing.
    fn stage(&mut self, replica: &mut Replica, now: MonoTime, chunk: &ChainChunk) -> Option<u32> {
        let chunk_end = store_chunk(replica, chunk)?;
        self.staged.push_back((now, chunk_end));

        if self.staged.len() > STAGED_MAX
            && let Some((_, oldest)) = self.staged.pop_front()
        {
            replica.release(oldest);
        }
        Some(chunk_end.depth)
    }

    /// Unpins the staged chunks whose op or repair reply must have arrived by now.
    pub(super) fn release_staged(&mut self, replica: &mut Replica, now: MonoTime) {
        while let Some(&(staged_at, chunk_end)) = self.staged.front()
            && now.since(staged_at) >= BULK_FRAME_TIME_MAX
        {
            self.staged.pop_front();
            replica.release(chunk_end);
        }
    }

    pub(super) fn release_all_staged(&mut self, replica: &mut Replica) {
        for (_, chunk_end) in self.staged.drain(..) {
            replica.release(chunk_end);
        }
    }
}

/// Requesting the prefixes that ops are waiting for.
impl Content {
    /// Forgets the prefetches that were not answered in time. A blocked peer drops requests, so they count as never sent.
    pub(super) fn expire_prefetches(&mut self, now: MonoTime) {
        self.prefetched.retain(|_, retry_at| now < *retry_at);
    }

    /// Stops waiting for the prefixes of logs that have neither a claim nor a held op any more.
    pub(super) fn forget_idle_logs(&mut self, gateways: &GatewayLogs) {
        self.missing
            .retain(|writer, _| gateways.held_ops_in(writer) > 0 || gateways.is_behind(writer));
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Returns whether a recent op is waiting for a chunk that has not been requested yet.
    pub(super) fn has_urgent_prefix(&self, ctx: &Context) -> bool {
        let mut missing = self.missing.values();
        missing.any(|prefix| prefix.attempts == 0 && !ctx.is_old(prefix.op_timestamp))
    }

    /// Returns a blocked log whose missing prefix has arrived.
    pub(super) fn next_unblocked_log(&self, replica: &Replica) -> Option<ReplicaId> {
        let mut missing = self.missing.iter();
        let (writer, _) =
            missing.find(|(_, prefix)| replica.chains().resolve(prefix.tip).is_some())?;
        Some(*writer)
    }

    /// Requests the next chunk of each missing prefix: first from the op's sender, and then from random peers with
    /// exponential backoff.
    pub(super) fn request_prefixes(
        &mut self,
        ctx: &mut Context,
        members: &Members,
        replica: &Replica,
        backlog: &Backlog<'_>,
    ) {
        let blocked_ops = self.missing.values();
        let blocked_timestamps = blocked_ops.map(|prefix| prefix.op_timestamp);
        let oldest_pulled = backlog.oldest_pulled_timestamp();
        let oldest_missing = blocked_timestamps.chain(oldest_pulled).min();

        let mut should_prefetch = false;
        for prefix in self.missing.values_mut() {
            // A node that catches up on several logs will probably find the prefix among their older ops.
            let waits_for_older_ops =
                ctx.is_old(prefix.op_timestamp) && oldest_missing < Some(prefix.op_timestamp);
            if waits_for_older_ops || ctx.now < prefix.retry_at {
                continue;
            }

            let source = if prefix.attempts == 0 && members.is_accepted(prefix.op_sender) {
                Some(prefix.op_sender)
            } else {
                ctx.pick_random(&members.accepted())
            };
            let Some(source) = source else {
                continue;
            };

            let is_first_request = prefix.attempts == 0 && prefix.received_depth == 0;
            should_prefetch |= is_first_request && ctx.is_old(prefix.op_timestamp);

            let backoff = 2_u32.saturating_pow(prefix.attempts);
            let timeout = members.retry_timeout().saturating_mul(backoff);
            prefix.retry_at = ctx.now + timeout.min(BULK_FRAME_TIME_MAX);
            prefix.attempts += 1;

            request_content(ctx, source, prefix.tip, prefix.received_depth);
        }

        if should_prefetch {
            self.prefetch(ctx, members, replica, backlog);
        }
    }

    /// Requests about a frame's worth of the prefixes that the next held ops lack. A prefix that does not arrive
    /// is requested again when its op's turn comes.
    fn prefetch(
        &mut self,
        ctx: &mut Context,
        members: &Members,
        replica: &Replica,
        backlog: &Backlog<'_>,
    ) {
        let blocking = self.missing.values();
        let requested = blocking.filter(|prefix| prefix.attempts > 0);
        let requested: BTreeSet<PathId> = requested.map(|prefix| prefix.tip.path).collect();

        let ops = self.next_held_ops(backlog);
        let lacking = lacking_prefixes(replica, &ops);

        let previous = std::mem::take(&mut self.prefetched);
        let mut bytes = 0;
        for (tip, sender) in lacking {
            if requested.contains(&tip.path) || !members.is_accepted(sender) {
                continue;
            }

            bytes += Tip::BYTES + size_of::<BlockHash>() * tip.depth as usize;
            if bytes > ctx.sizes.frame_bytes {
                break;
            }

            let retry_at = previous.get(&tip.path).copied().unwrap_or_else(|| {
                request_content(ctx, sender, tip, 0);
                ctx.now + members.retry_timeout()
            });
            self.prefetched.insert(tip.path, retry_at);
        }
    }

    /// Returns the next ops of the blocked logs, oldest first. The list ends where an op is missing from it that could
    /// supply a later one's prefix.
    fn next_held_ops<'a>(&self, backlog: &Backlog<'a>) -> Vec<&'a ReceivedOp> {
        let pulled_logs = &backlog.pulled_logs;
        let unblocked = pulled_logs
            .iter()
            .filter(|writer| !self.missing.contains_key(writer));
        let mut horizons: Vec<_> = unblocked
            .map(|writer| backlog.next_timestamp_min(*writer))
            .collect();

        let ops_per_log = LOOKAHEAD_OPS_MAX.div_ceil(self.missing.len());
        let mut ops: Vec<&ReceivedOp> = Vec::new();
        for writer in self.missing.keys() {
            let held = backlog.held_ops(*writer, ops_per_log);
            if held.len() == ops_per_log || pulled_logs.contains(writer) {
                horizons.extend(held.last().map(|last| last.op.timestamp()));
            }
            ops.extend(held);
        }

        if let Some(horizon) = horizons.into_iter().min() {
            ops.retain(|held| held.op.timestamp() <= horizon);
        }
        ops.sort_by_key(|held| held.op.timestamp());
        ops
    }

    /// Stages the chunk in a reply. Returns whether a repair session is needed, because the peer lacks a prefix that
    /// this node is still waiting for.
    pub(crate) fn on_reply(
        &mut self,
        replica: &mut Replica,
        now: MonoTime,
        reply: &ContentReply,
    ) -> Result<bool, DecodeError> {
        let tip = decode_tip(&reply.request.tip).ok_or(DecodeError { offset: 0 })?;
        let is_answered = |prefix: &MissingPrefix| {
            prefix.tip == tip && prefix.received_depth == reply.request.after
        };

        self.prefetched.remove(&tip.path);

        let Some(chunk) = decode_chunk(&reply.chunk)? else {
            return Ok(self.missing.values().any(is_answered));
        };

        // If the earlier chunks have been freed in the meantime, start again from the root.
        let received_depth = self.stage(replica, now, &chunk).unwrap_or(0);
        for prefix in self.missing.values_mut() {
            if is_answered(prefix) {
                prefix.received_depth = received_depth;
                prefix.attempts = 0;
                prefix.retry_at = now;
            }
        }
        Ok(false)
    }
}

/// Returns how many blocks at the end of a local op's chain no worker caches yet. Must be called before the op is
/// applied.
pub(super) fn count_new_blocks(replica: &Replica, op: &Op) -> u32 {
    let chains = replica.chains();
    match op.tip().and_then(|tip| chains.resolve(tip)) {
        Some(end) => end.depth - chains.covered_depth(end),
        None => 0,
    }
}

/// Returns the rows that send `op` with the last `new_blocks` hashes of its chain, or `None` if the chain has been
/// evicted. There is one row per chunk, and the `encoded` op is in the last one.
pub(super) fn op_rows(
    replica: &Replica,
    op: &Op,
    encoded: &[u8],
    new_blocks: u32,
) -> Option<Vec<OpRow>> {
    let chains = replica.chains();
    let mut rows = Vec::new();

    if let Op::Placement(placement) = op {
        if let Some(end) = chains.resolve(placement.tip) {
            let chunks = chains.chunks_after(end.depth.saturating_sub(new_blocks), end);
            rows.extend(chunks.map(|chunk| OpRow {
                chunk: ByteBuf::from(encode_chunks([&chunk])),
                ..OpRow::default()
            }));
        } else {
            // A placement from before an engine restart has no effect, so it can go without its chain.
            let record = replica.record(&placement.worker)?;
            if record.incarnation <= placement.incarnation {
                return None;
            }
        }
    }

    let last_chunk = rows.pop().unwrap_or_default().chunk;
    rows.push(OpRow {
        op: ByteBuf::from(encoded),
        new_blocks,
        chunk: last_chunk,
    });
    Some(rows)
}

/// Adds a chunk to the chain store, and returns its pinned last block. Returns `None` if its prefix is missing.
pub(super) fn store_chunk(replica: &mut Replica, chunk: &ChainChunk) -> Option<BlockRef> {
    // Decoding has already rejected chains that are too long.
    replica.insert_chunk(chunk).ok().flatten()
}

/// Replies to a content request with one chunk. Returns `false` if the request is invalid.
pub(crate) fn answer_content_request(
    ctx: &mut Context,
    replica: &Replica,
    members: &Members,
    from: ReplicaId,
    request: ContentRequest,
) -> bool {
    let Some(tip) = decode_tip(&request.tip) else {
        return false;
    };

    // The reply travels with the pushes, because they are waiting for it. A blocked peer will ask again.
    if members.get(from).is_some_and(|peer| peer.is_blocked) {
        return true;
    }

    let chains = replica.chains();
    let chunk = chains
        .resolve(tip)
        .and_then(|end| chains.chunks_after(request.after, end).next());
    let reply = ContentReply {
        request,
        chunk: ByteBuf::from(encode_chunks(&chunk)),
    };
    ctx.send(from, Class::Push, &Message::ContentReply(reply));
    true
}

/// Returns the prefixes that `ops` need, and that neither the chain store nor an earlier one of them has. Each
/// comes with the peer that sent its op.
fn lacking_prefixes(replica: &Replica, ops: &[&ReceivedOp]) -> Vec<(Tip, ReplicaId)> {
    let mut unresolved: BTreeSet<PathId> = ops
        .iter()
        .filter_map(|held| held.prefix())
        .filter(|prefix| replica.chains().resolve(*prefix).is_none())
        .map(|prefix| prefix.path)
        .collect();

    let mut lacking = Vec::new();
    for held in ops {
        if let Some(prefix) = held.prefix()
            && unresolved.remove(&prefix.path)
        {
            lacking.push((prefix, held.sender));
        }

        // A later turn of the conversation can build on any block that this op adds.
        if let Some(chunk) = &held.chunk {
            let mut path = chunk.base.path;
            for hash in &chunk.hashes {
                path = path.child(*hash);
                unresolved.remove(&path);
            }
        }
    }
    lacking
}

/// Asks a peer for the chain that ends at `tip`, of which this node has the first `after` blocks.
fn request_content(ctx: &mut Context, peer: ReplicaId, tip: Tip, after: u32) {
    let request = ContentRequest {
        tip: encode_tip(tip),
        after,
    };
    ctx.record_event(MeshEvent::ContentRequested);
    ctx.send(peer, Class::Control, &Message::ContentRequest(request));
}

/// Decodes a field that holds at most one chunk.
pub(super) fn decode_chunk(encoded: &[u8]) -> Result<Option<ChainChunk>, DecodeError> {
    let mut chunks = decode_chunks(encoded)?;
    if chunks.len() > 1 {
        return Err(DecodeError { offset: 0 });
    }
    Ok(chunks.pop())
}

/// Encodes a tip as a little-endian row of [`Tip::BYTES`] bytes.
fn encode_tip(tip: Tip) -> ByteBuf {
    let mut bytes = ByteBuf::with_capacity(Tip::BYTES);
    bytes.extend_from_slice(&tip.path.0.to_le_bytes());
    bytes.extend_from_slice(&tip.depth.to_le_bytes());
    bytes.extend_from_slice(&tip.tags.block.to_le_bytes());
    bytes.extend_from_slice(&tip.tags.anchor.to_le_bytes());
    bytes
}

/// The inverse of [`encode_tip`]. Returns `None` if the row has the wrong length.
fn decode_tip(bytes: &[u8]) -> Option<Tip> {
    if bytes.len() != Tip::BYTES {
        return None;
    }

    let mut reader = RowReader(bytes);
    Some(Tip {
        path: PathId(reader.u128()),
        depth: reader.u32(),
        tags: Tags {
            block: reader.u32(),
            anchor: reader.u32(),
        },
    })
}
