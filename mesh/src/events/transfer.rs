//! Transfers of whole states between two gateways, chunk by chunk: the state of a feed without retained ops, and the
//! state of a subscriber for its successor.
//!
//! The sender freezes the state, so that all chunks belong together. The receiver requests each chunk.
//!
//! Upholds I9: few transfers at a time, limited in size and time.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use covey_crdt::codec::{decode_feed, encode_stored};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::lattice::Merged;
use covey_crdt::table::Set;
use serde_bytes::ByteBuf;

use super::feed::FeedHealth;
use super::{Agreement, Events};
use crate::class::Class;
use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{TRANSFER_BYTES_MAX, TRANSFER_CHUNK_BYTES, TRANSFER_MS, TRANSFERS_MAX};
use crate::log::Logs;
use crate::members::Members;
use crate::observe::mesh_event::MeshEvent;
use crate::output::{FeedCommand, Output};
use crate::repair::ByteBudget;
use crate::wire::{Message, TransferChunk, TransferRequest};

/// Content of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum TransferKind {
    /// Replicated state of a feed.
    Feed,
    /// State of a subscriber.
    Subscriber,
}

impl TransferKind {
    const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Feed),
            1 => Some(Self::Subscriber),
            _ => None,
        }
    }
}

type Key = (TransferKind, WorkerId);

/// A state that is sent to a peer. `bytes` is `None` while the host exports it.
#[derive(Clone, Debug)]
struct Export {
    id: u64,
    bytes: Option<Bytes>,
    used_at: MonoTime,
}

/// States that are sent to peers.
#[derive(Clone, Debug, Default)]
pub(super) struct Exports(BTreeMap<(ReplicaId, Key), Export>);

/// A state that is received from a peer.
#[derive(Clone, Debug)]
struct Fetch {
    from: ReplicaId,
    id: u64,
    bytes: Vec<u8>,
    progress_at: MonoTime,
}

/// States that are received from peers, and those that wait for a free transfer.
#[derive(Clone, Debug, Default)]
pub(super) struct Fetches {
    open: BTreeMap<Key, Fetch>,
    waiting: VecDeque<(Key, ReplicaId)>,
    /// The keys in `waiting`. A gateway that joins waits for thousands of feeds.
    waiting_keys: Set<Key>,
}

impl Fetches {
    /// Returns the number of subscriber states that are being fetched or wait.
    pub(super) fn subscriber_states(&self) -> usize {
        let keys = self
            .open
            .keys()
            .chain(self.waiting.iter().map(|(key, _)| key));
        keys.filter(|(kind, _)| *kind == TransferKind::Subscriber)
            .count()
    }

    pub(super) fn has_feed(&self, worker: &WorkerId) -> bool {
        self.contains(&(TransferKind::Feed, worker.clone()))
    }

    fn contains(&self, key: &Key) -> bool {
        self.open.contains_key(key) || self.waiting_keys.contains(key)
    }

    fn has_room(&self, kind: TransferKind) -> bool {
        self.open.keys().filter(|(open, _)| *open == kind).count() < TRANSFERS_MAX / 2
    }

    /// Removes and returns the first waiting fetch that can start.
    fn take_next(&mut self) -> Option<(Key, ReplicaId)> {
        let has_room =
            [TransferKind::Feed, TransferKind::Subscriber].map(|kind| self.has_room(kind));
        let nth = self
            .waiting
            .iter()
            .position(|((kind, _), _)| has_room[*kind as usize])?;
        let (key, from) = self.waiting.remove(nth)?;
        self.waiting_keys.remove(&key);
        Some((key, from))
    }
}

impl Events {
    /// Returns whether the state of a feed is being fetched or will be.
    pub(crate) fn is_fetching(&self, worker: &WorkerId) -> bool {
        self.fetches.has_feed(worker)
    }

    /// Fetches the state of a feed from a peer.
    pub(crate) fn fetch_feed(&mut self, ctx: &mut Context, worker: WorkerId, from: ReplicaId) {
        self.fetch(ctx, (TransferKind::Feed, worker), from);
    }

    /// Fetches the state of another gateway's subscriber for the local one.
    pub(crate) fn request_hand_off(
        &mut self,
        ctx: &mut Context,
        worker: WorkerId,
        givers: &[ReplicaId],
    ) {
        let key = (TransferKind::Subscriber, worker.clone());
        self.fetches.open.remove(&key);
        match ctx.pick(givers) {
            Some(giver) => self.fetch(ctx, key, giver),
            None => ctx.output(Output::Feed(FeedCommand::HandedOff {
                worker,
                state: None,
            })),
        }
    }

    fn fetch(&mut self, ctx: &mut Context, key: Key, from: ReplicaId) {
        if !self.fetches.contains(&key) {
            self.fetches.waiting_keys.insert(key.clone());
            self.fetches.waiting.push_back((key, from));
            self.start_fetches(ctx);
        }
    }

    fn start_fetches(&mut self, ctx: &mut Context) {
        while let Some((key, from)) = self.fetches.take_next() {
            let id = ctx.random();
            request(ctx, &key, from, id, 0);
            self.fetches.open.insert(
                key,
                Fetch {
                    from,
                    id,
                    bytes: Vec::new(),
                    progress_at: ctx.now,
                },
            );
        }
    }

    /// Sends a chunk, or starts the export of a subscriber's state.
    pub(crate) fn on_request(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        budget: &mut ByteBudget,
        from: ReplicaId,
        message: &TransferRequest,
    ) {
        let (Some(kind), Ok(worker)) = (
            TransferKind::from_byte(message.kind),
            WorkerId::new(&message.worker, message.rank),
        ) else {
            return ctx.malformed(from, 0);
        };
        let key = (from, (kind, worker.clone()));
        let exports = &mut self.exports.0;
        if exports
            .get(&key)
            .is_none_or(|export| export.id != message.id)
        {
            exports.remove(&key);
            let is_readable = kind == TransferKind::Feed
                || self
                    .feeds
                    .get(&worker)
                    .is_some_and(|feed| feed.role.ingests());
            if message.offset > 0 || exports.len() >= TRANSFERS_MAX || !is_readable {
                return send_chunk(ctx, from, message, &Bytes::new(), budget);
            }
            let bytes = match kind {
                TransferKind::Feed => {
                    let state = logs.replica.whole_feed(&worker);
                    Some(state.map_or_else(Bytes::new, |state| Bytes::from(encode_stored(&state))))
                }
                TransferKind::Subscriber => {
                    ctx.output(Output::Feed(FeedCommand::Export { to: from, worker }));
                    None
                }
            };
            exports.insert(
                key.clone(),
                Export {
                    id: message.id,
                    bytes,
                    used_at: ctx.now,
                },
            );
        }
        let Some(export) = exports.get_mut(&key) else {
            return;
        };
        export.used_at = ctx.now;
        if let Some(bytes) = export.bytes.clone() {
            send_chunk(ctx, from, message, &bytes, budget);
            if message.offset as usize + TRANSFER_CHUNK_BYTES >= bytes.len() {
                exports.remove(&key);
            }
        }
    }

    /// Sends the first chunk of a subscriber state that the host exported. Its ops are published first: the successor
    /// publishes only later ones.
    pub(crate) fn on_export(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        budget: &mut ByteBudget,
        to: ReplicaId,
        worker: WorkerId,
        state: Option<Bytes>,
    ) {
        let _has_ops = self.publish(ctx, logs, &worker);
        let key = (to, (TransferKind::Subscriber, worker));
        let Some(export) = self
            .exports
            .0
            .get_mut(&key)
            .filter(|export| export.bytes.is_none())
        else {
            return;
        };
        let bytes = state
            .filter(|state| state.len() <= TRANSFER_BYTES_MAX)
            .unwrap_or_default();
        let (_, (_, worker)) = &key;
        let (name, rank) = (worker.name().to_owned(), worker.rank());
        let request = TransferRequest {
            kind: TransferKind::Subscriber as u8,
            worker: name,
            rank,
            id: export.id,
            offset: 0,
        };
        send_chunk(ctx, to, &request, &bytes, budget);
        if bytes.len() <= TRANSFER_CHUNK_BYTES {
            self.exports.0.remove(&key);
        } else {
            export.bytes = Some(bytes);
        }
    }

    /// Handles a chunk: requests the next one, or completes the transfer.
    pub(crate) fn on_chunk(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        from: ReplicaId,
        message: &TransferChunk,
    ) {
        let (Some(kind), Ok(worker)) = (
            TransferKind::from_byte(message.kind),
            WorkerId::new(&message.worker, message.rank),
        ) else {
            return ctx.malformed(from, 0);
        };
        let key = (kind, worker);
        let Some(fetch) = self.fetches.open.get_mut(&key) else {
            return;
        };
        if fetch.from != from || fetch.id != message.id {
            return;
        }
        let total = usize::try_from(message.total).unwrap_or(usize::MAX);
        let is_next = message.offset == fetch.bytes.len() as u64 && !message.bytes.is_empty();
        if !is_next || total > TRANSFER_BYTES_MAX || fetch.bytes.len() + message.bytes.len() > total
        {
            return self.end_fetch(ctx, logs, key, None);
        }
        fetch.bytes.extend_from_slice(&message.bytes);
        fetch.progress_at = ctx.now;
        if fetch.bytes.len() < total {
            request(ctx, &key, from, fetch.id, fetch.bytes.len());
        } else {
            let bytes = std::mem::take(&mut fetch.bytes);
            self.end_fetch(ctx, logs, key, Some(bytes));
        }
    }

    fn end_fetch(&mut self, ctx: &mut Context, logs: &mut Logs, key: Key, bytes: Option<Vec<u8>>) {
        let from = self.fetches.open.remove(&key).map(|fetch| fetch.from);
        let (kind, worker) = key;
        match (kind, bytes) {
            (TransferKind::Subscriber, state) => {
                if let Some(feed) = self.feeds.get_mut(&worker).filter(|_| state.is_some()) {
                    feed.agreement = Agreement::Same;
                }
                ctx.output(Output::Feed(FeedCommand::HandedOff {
                    worker,
                    state: state.map(Bytes::from),
                }));
            }
            (TransferKind::Feed, Some(bytes)) => match decode_feed(&bytes) {
                Ok(state) if state.worker == worker => {
                    if logs.install_feed(ctx, &state) == Merged::Changed {
                        ctx.record_event(MeshEvent::FeedFetched {
                            worker,
                            bytes: bytes.len() as u64,
                        });
                    }
                }
                _ => from.into_iter().for_each(|from| ctx.malformed(from, 0)),
            },
            // The peer has no state: its claim was wrong or is obsolete.
            (TransferKind::Feed, None) => from
                .into_iter()
                .for_each(|from| logs.feeds.forget_claim(from, &worker)),
        }
        self.start_fetches(ctx);
    }

    /// Aborts transfers without progress.
    pub(super) fn maintain_transfers(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        members: &Members,
    ) {
        self.exports
            .0
            .retain(|_, export| ctx.now.since_ms(export.used_at) < 2 * TRANSFER_MS);
        let has_failed = |fetch: &Fetch| {
            let timeout_ms = members
                .get(fetch.from)
                .map_or(0, |peer| peer.timeout_ms(TRANSFER_MS, 8));
            ctx.now.since_ms(fetch.progress_at) >= timeout_ms
        };
        let over: Vec<Key> = self
            .fetches
            .open
            .iter()
            .filter(|(_, fetch)| has_failed(fetch))
            .map(|(key, _)| key.clone())
            .collect();
        for key in over {
            self.end_fetch(ctx, logs, key, None);
        }
    }

    /// Ends transfers with a peer after its link went down.
    pub(crate) fn on_link_down(&mut self, ctx: &mut Context, logs: &mut Logs, peer: ReplicaId) {
        self.exports.0.retain(|(to, _), _| *to != peer);
        let waiting = std::mem::take(&mut self.fetches.waiting);
        let (lost, kept): (VecDeque<_>, VecDeque<_>) =
            waiting.into_iter().partition(|(_, from)| *from == peer);
        self.fetches.waiting_keys = kept.iter().map(|(key, _)| key.clone()).collect();
        self.fetches.waiting = kept;
        let open = self
            .fetches
            .open
            .iter()
            .filter(|(_, fetch)| fetch.from == peer)
            .map(|(key, _)| key.clone());
        for key in open
            .chain(lost.into_iter().map(|(key, _)| key))
            .collect::<Vec<_>>()
        {
            self.end_fetch(ctx, logs, key, None);
        }
    }
}

/// Returns whether a gateway with this health can hand over the state of its subscriber.
pub(crate) fn can_hand_off(health: FeedHealth) -> bool {
    health != FeedHealth::Stale
}

fn request(ctx: &mut Context, (kind, worker): &Key, from: ReplicaId, id: u64, offset: usize) {
    let (name, rank) = (worker.name().to_owned(), worker.rank());
    let message = TransferRequest {
        kind: *kind as u8,
        worker: name,
        rank,
        id,
        offset: offset as u64,
    };
    ctx.send(from, Class::Control, &Message::TransferRequest(message));
}

fn send_chunk(
    ctx: &mut Context,
    to: ReplicaId,
    request: &TransferRequest,
    state: &Bytes,
    budget: &mut ByteBudget,
) {
    let offset = usize::try_from(request.offset)
        .unwrap_or(usize::MAX)
        .min(state.len());
    let end = (offset + TRANSFER_CHUNK_BYTES).min(state.len());
    budget.spend(end - offset);
    let chunk = TransferChunk {
        kind: request.kind,
        worker: request.worker.clone(),
        rank: request.rank,
        id: request.id,
        total: state.len() as u64,
        offset: request.offset,
        bytes: ByteBuf::from(state.slice(offset..end).to_vec()),
    };
    ctx.send(to, Class::Repair, &Message::TransferChunk(chunk));
}
