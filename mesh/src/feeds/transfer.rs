//! Chunked transfers of complete state between two gateways.
//!
//! A *subscriber* converts a worker's KV events into ops, and the replicated log of these ops is the worker's *feed*.
//! Two kinds of state are transferred:
//!
//! - A feed's state, when the ops that a gateway missed are no longer retained.
//! - A subscriber's state, so that a feed's new owner can continue where the old one left off. This is a *hand-off*.
//!
//! The sending side of a transfer is an *export*, and the receiving side a *fetch*. The sender takes a snapshot, so
//! that all chunks are consistent, and the receiver requests one chunk at a time. Transfers are limited in number and
//! size, and time out when they stall (I9). They share the repair rate limit: while it is exhausted, requests wait at
//! the sender.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::codec::{decode_feed, encode_stored};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::lattice::Merged;
use covey_crdt::table::Set;
use serde_bytes::ByteBuf;

use super::{Agreement, Feeds};
use crate::class::Class;
use crate::context::Context;
use crate::limits::{TRANSFER_BYTES_MAX, TRANSFER_CHUNK_BYTES, TRANSFER_TIMEOUT, TRANSFERS_MAX};
use crate::log::Logs;
use crate::members::Members;
use crate::mesh_event::MeshEvent;
use crate::output::{FeedCommand, Output};
use crate::repair::ByteBudget;
use crate::subscriber::FeedHealth;
use crate::time::MonoTime;
use crate::wire::{Message, TransferChunk, TransferRequest};

/// Each kind of transfer gets half of the concurrency limit.
const FETCHES_PER_KIND_MAX: usize = TRANSFERS_MAX / 2;
/// How long an export is kept without a request.
const EXPORT_TTL: Duration = TRANSFER_TIMEOUT.saturating_mul(2);

/// The kind of state that a transfer carries. The discriminant is the wire encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum TransferKind {
    Feed = 0,
    Subscriber = 1,
}

/// Identifies the state that a transfer carries.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct StateKey {
    kind: TransferKind,
    worker: WorkerId,
}

impl StateKey {
    const fn new(kind: TransferKind, worker: WorkerId) -> Self {
        Self { kind, worker }
    }

    /// Parses a key from the fields of a message. Returns `None` if they are invalid.
    fn parse(kind: u8, worker_name: &str, rank: u16) -> Option<Self> {
        let kind = match kind {
            0 => TransferKind::Feed,
            1 => TransferKind::Subscriber,
            _ => return None,
        };
        let worker = WorkerId::new(worker_name, rank).ok()?;
        Some(Self { kind, worker })
    }

    /// Builds the request for the chunk at `offset` in transfer `id`.
    fn chunk_request(&self, id: u64, offset: usize) -> TransferRequest {
        TransferRequest {
            kind: self.kind as u8,
            worker: self.worker.name().to_owned(),
            rank: self.worker.rank(),
            id,
            offset: offset as u64,
        }
    }
}

/// An outgoing transfer.
#[derive(Clone, Debug)]
pub(super) struct Export {
    id: u64,
    /// The encoded state, or `None` while waiting for the host to export it.
    snapshot: Option<Bytes>,
    /// Where the requested chunk starts, or `None` if the last request has been answered.
    requested_offset: Option<usize>,
    last_request_at: MonoTime,
}

impl Export {
    /// Returns whether the receiver has requested a chunk that only the rate limit can hold back.
    const fn has_chunk_ready(&self) -> bool {
        self.snapshot.is_some() && self.requested_offset.is_some()
    }
}

/// All outgoing transfers, by receiver and state.
pub(super) type Exports = BTreeMap<(ReplicaId, StateKey), Export>;

/// An incoming transfer.
#[derive(Clone, Debug)]
struct Fetch {
    from: ReplicaId,
    id: u64,
    received: Vec<u8>,
    progress_at: MonoTime,
}

impl Fetch {
    fn request_next_chunk(&self, ctx: &mut Context, key: &StateKey) {
        let request = key.chunk_request(self.id, self.received.len());
        ctx.send(
            self.from,
            Class::Control,
            &Message::TransferRequest(request),
        );
    }

    /// Returns whether the sender is gone or has stopped sending chunks.
    fn has_stalled(&self, now: MonoTime, members: &Members) -> bool {
        let Some(sender) = members.get(self.from) else {
            return true;
        };
        sender.bulk.stalled_for(now, self.progress_at) >= sender.stall_timeout(TRANSFER_TIMEOUT)
    }
}

/// All incoming transfers, including those that are queued behind the concurrency limit.
#[derive(Clone, Debug, Default)]
pub(super) struct Fetches {
    active: BTreeMap<StateKey, Fetch>,
    /// The states that have yet to be fetched, each with the peer to fetch it from.
    queue: VecDeque<(StateKey, ReplicaId)>,
    /// An index of `queue`, which can hold thousands of feeds when a gateway joins.
    queued_keys: Set<StateKey>,
}

impl Fetches {
    /// Returns the number of hand-offs that are active or queued.
    pub(super) fn pending_hand_offs(&self) -> usize {
        let queued = self.queue.iter().map(|(key, _)| key);
        self.active
            .keys()
            .chain(queued)
            .filter(|key| key.kind == TransferKind::Subscriber)
            .count()
    }

    /// Returns whether a fetch of the worker's feed is active or queued.
    pub(super) fn contains_feed(&self, worker: &WorkerId) -> bool {
        self.contains(&StateKey::new(TransferKind::Feed, worker.clone()))
    }

    fn contains(&self, key: &StateKey) -> bool {
        self.active.contains_key(key) || self.queued_keys.contains(key)
    }

    /// Starts or queues a fetch, unless there already is one for the same state.
    fn add(&mut self, ctx: &mut Context, key: StateKey, from: ReplicaId) {
        if self.contains(&key) {
            return;
        }

        self.queued_keys.insert(key.clone());
        self.queue.push_back((key, from));
        self.start_queued(ctx);
    }

    /// Starts as many queued fetches as the concurrency limit allows.
    fn start_queued(&mut self, ctx: &mut Context) {
        while let Some((key, from)) = self.dequeue() {
            let fetch = Fetch {
                from,
                id: ctx.random(),
                received: Vec::new(),
                progress_at: ctx.now,
            };
            fetch.request_next_chunk(ctx, &key);
            self.active.insert(key, fetch);
        }

        debug_assert!(self.active.len() <= TRANSFERS_MAX);
    }

    /// Removes and returns the oldest queued fetch whose kind is below its concurrency limit.
    fn dequeue(&mut self) -> Option<(StateKey, ReplicaId)> {
        let can_start_feed = self.is_below_limit(TransferKind::Feed);
        let can_start_hand_off = self.is_below_limit(TransferKind::Subscriber);
        let index = self.queue.iter().position(|(key, _)| match key.kind {
            TransferKind::Feed => can_start_feed,
            TransferKind::Subscriber => can_start_hand_off,
        })?;

        let (key, from) = self.queue.remove(index)?;
        self.queued_keys.remove(&key);
        Some((key, from))
    }

    fn is_below_limit(&self, kind: TransferKind) -> bool {
        self.active.keys().filter(|key| key.kind == kind).count() < FETCHES_PER_KIND_MAX
    }

    /// Returns the keys of the active fetches that match `predicate`.
    fn select_active(&self, predicate: impl Fn(&Fetch) -> bool) -> Vec<StateKey> {
        self.active
            .iter()
            .filter(|(_, fetch)| predicate(fetch))
            .map(|(key, _)| key.clone())
            .collect()
    }

    /// Removes the queued fetches from `peer`, and returns their keys.
    fn remove_queued_from(&mut self, peer: ReplicaId) -> Vec<StateKey> {
        let (removed, kept): (VecDeque<_>, VecDeque<_>) =
            self.queue.drain(..).partition(|(_, from)| *from == peer);

        self.queued_keys = kept.iter().map(|(key, _)| key.clone()).collect();
        self.queue = kept;
        removed.into_iter().map(|(key, _)| key).collect()
    }
}

impl Feeds {
    /// Returns whether a fetch of the worker's feed is active or queued.
    pub(crate) fn is_fetching(&self, worker: &WorkerId) -> bool {
        self.fetches.contains_feed(worker)
    }

    /// Fetches a feed's complete state from a peer.
    pub(crate) fn fetch_feed(&mut self, ctx: &mut Context, worker: WorkerId, from: ReplicaId) {
        let key = StateKey::new(TransferKind::Feed, worker);
        self.fetches.add(ctx, key, from);
    }

    /// Fetches a worker's subscriber state from a random peer in `candidates`. If there are no candidates, tells the
    /// host that no state is available.
    pub(crate) fn request_hand_off(
        &mut self,
        ctx: &mut Context,
        worker: WorkerId,
        candidates: &[ReplicaId],
    ) {
        let key = StateKey::new(TransferKind::Subscriber, worker.clone());

        // The subscriber repeats its request every few seconds, but on a slow link a transfer takes longer than that.
        if self.fetches.contains(&key) {
            return;
        }

        match ctx.pick_random(candidates) {
            Some(peer) => self.fetches.add(ctx, key, peer),
            None => ctx.output(Output::Feed(FeedCommand::HandedOff {
                worker,
                state: None,
            })),
        }
    }

    /// Records a peer's request for a chunk, starting a new export if necessary. [`Self::send_chunks`] answers it.
    pub(crate) fn on_request(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        from: ReplicaId,
        request: &TransferRequest,
    ) {
        let Some(key) = StateKey::parse(request.kind, &request.worker, request.rank) else {
            return ctx.reject_frame(from);
        };
        let offset = usize::try_from(request.offset).unwrap_or(usize::MAX);
        if offset >= TRANSFER_BYTES_MAX {
            return ctx.reject_frame(from);
        }

        let mut export = match self.exports.remove(&(from, key.clone())) {
            Some(export) if export.id == request.id => export,
            _ if offset == 0 && self.can_export(&key) => {
                start_export(ctx, logs, from, &key, request.id)
            }
            _ => return decline(ctx, from, request),
        };

        export.requested_offset = Some(offset);
        export.last_request_at = ctx.now;
        self.exports.insert((from, key), export);
    }

    /// Returns whether any requested chunk is waiting for the repair rate limit.
    pub(crate) fn has_chunks_ready(&self) -> bool {
        self.exports.values().any(Export::has_chunk_ready)
    }

    /// Sends as many requested chunks as the repair rate limit allows, oldest request first.
    pub(crate) fn send_chunks(&mut self, ctx: &mut Context, budget: &mut ByteBudget) {
        // Every export must get a chunk each second, even at a low rate. Otherwise, its receiver could time out.
        let bytes_per_s = ctx.sizes.repair_bytes_per_s;
        let chunk_bytes = (bytes_per_s as usize / TRANSFERS_MAX).clamp(1, TRANSFER_CHUNK_BYTES);

        while let Some(((to, key), export)) = self
            .exports
            .iter_mut()
            .filter(|(_, export)| export.has_chunk_ready())
            .min_by_key(|(_, export)| export.last_request_at)
            && budget.wait(ctx.now, bytes_per_s).is_zero()
            && let Some(snapshot) = &export.snapshot
            && let Some(offset) = export.requested_offset.take()
        {
            // An offset beyond the end produces an empty chunk.
            let remaining = snapshot.get(offset..).unwrap_or_default();
            let chunk = &remaining[..remaining.len().min(chunk_bytes)];
            budget.spend(chunk.len());
            let request = key.chunk_request(export.id, offset);
            send_chunk(ctx, *to, &request, chunk, snapshot.len());

            if chunk.len() == remaining.len() {
                let finished = (*to, key.clone());
                self.exports.remove(&finished);
            }
        }
    }

    /// Returns whether a new export can start. A hand-off also requires a running subscriber.
    fn can_export(&self, key: &StateKey) -> bool {
        let has_source = key.kind == TransferKind::Feed || self.role(&key.worker).is_subscribed();
        has_source && self.exports.len() < TRANSFERS_MAX
    }

    /// Takes the subscriber state that the host exported for peer `to`, so that its first chunk can be sent.
    pub(crate) fn on_export(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        to: ReplicaId,
        worker: WorkerId,
        state: Option<Bytes>,
    ) {
        // The new owner only produces the ops that follow this state, so publish the earlier ones now.
        self.publish_queued(ctx, logs, &worker);

        let key = StateKey::new(TransferKind::Subscriber, worker);
        let export = match self.exports.get_mut(&(to, key)) {
            Some(export) if export.snapshot.is_none() => export,
            // The export was cancelled, or already has its snapshot.
            _ => return,
        };

        // A missing or oversized state is sent as an empty chunk, which declines the transfer.
        let snapshot = match state {
            Some(state) if state.len() <= TRANSFER_BYTES_MAX => state,
            _ => Bytes::new(),
        };
        export.snapshot = Some(snapshot);
    }

    /// Appends a received chunk to its fetch, and then either requests the next chunk or completes the fetch.
    pub(crate) fn on_chunk(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        from: ReplicaId,
        chunk: &TransferChunk,
    ) {
        let Some(key) = StateKey::parse(chunk.kind, &chunk.worker, chunk.rank) else {
            return ctx.reject_frame(from);
        };
        let fetch = match self.fetches.active.get_mut(&key) {
            Some(fetch) if fetch.from == from && fetch.id == chunk.id => fetch,
            // The chunk belongs to a fetch that has already ended.
            _ => return,
        };

        let total_len = usize::try_from(chunk.total).unwrap_or(usize::MAX);
        let is_declined = chunk.bytes.is_empty();
        let is_out_of_order = chunk.offset != fetch.received.len() as u64;
        let is_too_large =
            total_len > TRANSFER_BYTES_MAX || fetch.received.len() + chunk.bytes.len() > total_len;
        if is_declined || is_out_of_order || is_too_large {
            return self.fail_fetch(ctx, logs, key);
        }

        fetch.received.extend_from_slice(&chunk.bytes);
        fetch.progress_at = ctx.now;

        if fetch.received.len() < total_len {
            fetch.request_next_chunk(ctx, &key);
        } else {
            self.complete_fetch(ctx, logs, key);
        }
    }

    /// Delivers a fully received state to the host's subscriber or to the replica, and starts the next queued fetch.
    fn complete_fetch(&mut self, ctx: &mut Context, logs: &mut Logs, key: StateKey) {
        let Some(fetch) = self.fetches.active.remove(&key) else {
            return;
        };

        let worker = key.worker;
        match key.kind {
            TransferKind::Subscriber => {
                // The received state replaces the local subscriber's, which ends any divergence from the feed.
                if let Some(feed) = self.by_worker.get_mut(&worker) {
                    feed.agreement = Agreement::Consistent;
                }
                let state = Some(Bytes::from(fetch.received));
                ctx.output(Output::Feed(FeedCommand::HandedOff { worker, state }));
            }
            TransferKind::Feed => match decode_feed(&fetch.received) {
                Ok(state) if state.worker == worker => {
                    if logs.install_feed(ctx, &state) == Merged::Changed {
                        let bytes = fetch.received.len() as u64;
                        ctx.record_event(MeshEvent::FeedFetched { worker, bytes });
                    }
                }
                _ => ctx.reject_frame(fetch.from),
            },
        }

        self.fetches.start_queued(ctx);
    }

    /// Ends a fetch without a result, and starts the next queued one.
    fn fail_fetch(&mut self, ctx: &mut Context, logs: &mut Logs, key: StateKey) {
        let fetch = self.fetches.active.remove(&key);

        match key.kind {
            // Tell the waiting subscriber that no state is coming.
            TransferKind::Subscriber => ctx.output(Output::Feed(FeedCommand::HandedOff {
                worker: key.worker,
                state: None,
            })),
            // The peer claimed to be ahead in this feed but did not deliver, so stop treating it as a source.
            TransferKind::Feed => {
                if let Some(fetch) = fetch {
                    logs.feeds.forget_claim(fetch.from, &key.worker);
                }
            }
        }

        self.fetches.start_queued(ctx);
    }

    /// Aborts the transfers that have stalled, in both directions.
    pub(super) fn expire_transfers(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        members: &Members,
    ) {
        self.exports.retain(|(receiver, key), export| {
            // The receiver cannot request another chunk while the previous one is still on its way.
            if export.requested_offset.is_none() && members.is_delivering_bulk(ctx, *receiver) {
                export.last_request_at = ctx.now;
            }

            let has_expired = ctx.now.since(export.last_request_at) >= EXPORT_TTL;
            if has_expired && let Some(offset) = export.requested_offset {
                decline(ctx, *receiver, &key.chunk_request(export.id, offset));
            }
            !has_expired
        });

        let stalled = self
            .fetches
            .select_active(|fetch| fetch.has_stalled(ctx.now, members));
        for key in stalled {
            self.fail_fetch(ctx, logs, key);
        }
    }

    /// Aborts all transfers to and from a disconnected peer.
    pub(crate) fn on_link_down(&mut self, ctx: &mut Context, logs: &mut Logs, peer: ReplicaId) {
        self.exports.retain(|(to, _), _| *to != peer);

        // Remove the peer's queued fetches first, because failing an active fetch would start them.
        let queued = self.fetches.remove_queued_from(peer);
        let active = self.fetches.select_active(|fetch| fetch.from == peer);
        for key in active.into_iter().chain(queued) {
            self.fail_fetch(ctx, logs, key);
        }
    }
}

/// Returns whether a subscriber with this health has state that is worth handing off.
pub(crate) fn can_hand_off(health: FeedHealth) -> bool {
    health != FeedHealth::Stale
}

/// Creates an export for peer `to`.
///
/// A feed's snapshot is taken immediately, and is empty if there is no such feed. A subscriber's state lives in the
/// host, which delivers it later through [`Feeds::on_export`].
fn start_export(ctx: &mut Context, logs: &Logs, to: ReplicaId, key: &StateKey, id: u64) -> Export {
    let snapshot = match key.kind {
        TransferKind::Feed => match logs.replica.export_feed(&key.worker) {
            Some(state) => Some(Bytes::from(encode_stored(&state))),
            None => Some(Bytes::new()),
        },
        TransferKind::Subscriber => {
            let worker = key.worker.clone();
            ctx.output(Output::Feed(FeedCommand::Export { to, worker }));
            None
        }
    };

    Export {
        id,
        snapshot,
        requested_offset: None,
        last_request_at: ctx.now,
    }
}

/// Declines a transfer by sending an empty chunk.
fn decline(ctx: &mut Context, to: ReplicaId, request: &TransferRequest) {
    send_chunk(ctx, to, request, &[], 0);
}

/// Answers `request` with `bytes`, which are part of a snapshot of `total_bytes`.
fn send_chunk(
    ctx: &mut Context,
    to: ReplicaId,
    request: &TransferRequest,
    bytes: &[u8],
    total_bytes: usize,
) {
    let chunk = TransferChunk {
        kind: request.kind,
        worker: request.worker.clone(),
        rank: request.rank,
        id: request.id,
        total: total_bytes as u64,
        offset: request.offset,
        bytes: ByteBuf::from(bytes),
    };
    ctx.send(to, Class::Repair, &Message::TransferChunk(chunk));
}
