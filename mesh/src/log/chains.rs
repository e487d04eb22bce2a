//! Chain content: receiving it, requesting what is missing, and adding it to frames.
//!
//! Content is added to a frame only for peers that do not have it, in bounded amounts: a long chain takes several frames, and
//! the op follows with the last one.
//!
//! Not here: the record of what peers have (`content`), the chain store (`covey_crdt::chain`).

use covey_crdt::chain::{ChainChunk, Tags, Tip};
use covey_crdt::change::BlockRef;
use covey_crdt::codec::{DecodeError, decode_chunks, encode_chunks};
use covey_crdt::hash::PathId;
use covey_crdt::id::ReplicaId;
use serde_bytes::ByteBuf;

use super::Logs;
use super::content::PeerSet;
use crate::class::Class;
use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{CONTENT_REQUEST_MAX, RETRY_MS, STAGED_MAX, STAGED_MS};
use crate::observe::mesh_event::MeshEvent;
use crate::wire::{Content, ContentRequest, Message, Ops, Row, rows};

/// Chain content that the next op of a log needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissingContent {
    tip: Tip,
    /// Whether a request is open. Each reply leads to a new request until the chain is complete.
    is_requested: bool,
    requested_at: MonoTime,
    /// Whether a reply continued content that is missing here, so the peer's record of sent content is wrong.
    has_gap: bool,
}

impl Logs {
    /// Stores the content of a frame until its ops arrive. Returns whether it continues content that is missing here.
    pub(super) fn learn(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        content: &Content,
    ) -> Result<bool, DecodeError> {
        if content.chunks.is_empty() {
            return Ok(false);
        }
        let mut has_gap = false;
        let chunks = decode_chunks(&content.chunks)?;
        self.emit_changes(ctx);
        self.content
            .received_frame(from, content.class, content.serial);
        let peer = self.content.set_of(&[from]);
        for chunk in &chunks {
            let learned = self.replica.learn(chunk);
            has_gap |= learned == Ok(None);
            let Ok(Some(end)) = learned else { continue };
            let runs = self
                .replica
                .chains()
                .ascend(end)
                .take_while(|at| at.depth > chunk.base.depth);
            runs.for_each(|at| self.content.received(at, peer));
            self.staged.push_back((ctx.now, end));
            if self.staged.len() > STAGED_MAX
                && let Some((_, oldest)) = self.staged.pop_front()
            {
                self.replica.release(oldest);
            }
        }
        Ok(has_gap)
    }

    /// Releases content if its op did not follow. While a chain is requested, its first parts stay until the last one arrives.
    pub(super) fn trim_staged(&mut self, now: MonoTime) {
        if !self.unresolved.is_empty() {
            return;
        }
        while self
            .staged
            .front()
            .is_some_and(|(at, _)| now.since_ms(*at) >= STAGED_MS)
        {
            if let Some((_, end)) = self.staged.pop_front() {
                self.replica.release(end);
            }
        }
    }

    /// Handles a frame that contains only chain content. Returns whether the sender does not have a requested chain.
    pub(crate) fn on_content(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        content: &Content,
    ) -> Result<bool, DecodeError> {
        let has_gap = self.learn(ctx, from, content)?;
        let tips = |bytes: &[u8]| read_tips(bytes).ok_or(DecodeError { offset: 0 });
        let (requested, unknown) = (tips(&content.requested)?, tips(&content.unknown)?);
        // The rest of a chain is requested at once. Without progress, maintenance sends the request to another peer.
        if !content.chunks.is_empty() {
            let answered = self
                .unresolved
                .values_mut()
                .filter(|missing| requested.contains(&missing.tip));
            answered.for_each(|missing| (missing.is_requested, missing.has_gap) = (false, has_gap));
        }
        for replica_id in self.unresolved.keys().copied().collect::<Vec<_>>() {
            self.drain(ctx, replica_id, Some(from));
        }
        Ok(self
            .unresolved
            .values()
            .any(|missing| unknown.contains(&missing.tip)))
    }

    /// Requests the chain of the next op of `replica_id` from the peer that sent the op.
    pub(super) fn request_content(
        &mut self,
        ctx: &mut Context,
        replica_id: ReplicaId,
        tip: Tip,
        from: Option<ReplicaId>,
    ) {
        let open = self
            .unresolved
            .get(&replica_id)
            .filter(|missing| missing.tip == tip);
        if open.is_some_and(|missing| missing.is_requested) {
            return;
        }
        let has_gap = open.is_some_and(|missing| missing.has_gap);
        // Logs that wait for the same chain share a request. Otherwise each reply would lead to several requests.
        let is_open = self
            .unresolved
            .values()
            .any(|missing| missing.tip == tip && missing.is_requested);
        // Without a sender, maintenance selects a peer.
        let requested_at = if from.is_some() {
            ctx.now
        } else {
            MonoTime::default()
        };
        let missing = MissingContent {
            tip,
            is_requested: from.is_some(),
            requested_at,
            has_gap,
        };
        self.unresolved.insert(replica_id, missing);
        if let Some(from) = from.filter(|_| !is_open) {
            send_request(ctx, from, tip, has_gap);
        }
    }

    /// Repeats requests without a reply, each to a random peer.
    pub(crate) fn repeat_content_requests(&mut self, ctx: &mut Context, peers: &[ReplicaId]) {
        for missing in self.unresolved.values_mut() {
            if ctx.now.since_ms(missing.requested_at) >= RETRY_MS
                && let Some(peer) = ctx.pick(peers)
            {
                (missing.is_requested, missing.requested_at) = (true, ctx.now);
                send_request(ctx, peer, missing.tip, missing.has_gap);
            }
        }
    }

    /// Replies to a request for chain content.
    pub(crate) fn on_content_request(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        request: &ContentRequest,
    ) -> bool {
        let Some(tips) = read_tips(&request.tips) else {
            return false;
        };
        self.emit_changes(ctx);
        let peer = self.content.set_of(&[from]);
        let (mut ends, mut unknown) = (Vec::new(), Vec::new());
        for tip in tips {
            match self.replica.chains().resolve(tip) {
                Some(end) => {
                    // The record is wrong about this chain if the peer has all of it by the record, or reports a gap.
                    if request.resend
                        || self.content.depth(end.run, Class::Control, peer) >= end.depth
                    {
                        self.replica
                            .chains()
                            .ascend(end)
                            .for_each(|at| self.content.retract(from, at.run));
                    }
                    ends.push(end);
                }
                None => write_tip(&mut unknown, tip),
            }
        }
        let (mut content, _) = self.gather(peer, Class::Control, &ends, ctx.sizes.frame_bytes);
        (content.requested, content.unknown) = (request.tips.clone(), ByteBuf::from(unknown));
        ctx.send(from, Class::Control, &Message::Content(content));
        true
    }

    /// Splits a set of peers so that within a group, all need the same content.
    fn partition(&self, peers: PeerSet, class: Class, ends: &[BlockRef]) -> Vec<PeerSet> {
        let mut groups = vec![peers];
        let mut split = |set: PeerSet| {
            if groups
                .iter()
                .any(|group| group & set != 0 && group & !set != 0)
            {
                groups = groups
                    .iter()
                    .flat_map(|group| [group & set, group & !set])
                    .filter(|group| *group != 0)
                    .collect();
            }
        };
        for end in ends {
            // `rest`: the peers that do not have the chain up to the depth `last`.
            let (mut rest, mut last) = (peers, end.depth);
            for at in self.replica.chains().ascend(*end) {
                for (depth, having) in self.content.parts(at.run, class) {
                    if depth.min(at.depth) < last {
                        split(rest);
                    }
                    (rest, last) = (rest & !having, depth.min(at.depth));
                }
                if rest == 0 {
                    break;
                }
            }
            split(rest);
        }
        groups
    }

    /// Collects content of these chains that the peers need, up to about `bytes_max` (at least one chunk). Returns whether the
    /// peers can resolve all chains afterwards.
    pub(super) fn gather(
        &mut self,
        peers: PeerSet,
        class: Class,
        ends: &[BlockRef],
        bytes_max: usize,
    ) -> (Content, bool) {
        let (mut chunks, mut bytes, mut is_complete, mut serial) = (Vec::new(), 0, true, None);
        for end in ends {
            let known = |run| self.content.depth(run, class, peers);
            if bytes >= bytes_max && known(end.run) < end.depth {
                is_complete = false;
                break;
            }
            let missing =
                self.replica
                    .chains()
                    .missing(*end, &known, bytes_max.saturating_sub(bytes));
            for (at, chunk) in missing.chunks {
                let serial = *serial.get_or_insert_with(|| self.content.next_serial());
                self.content.sent(at, class, serial, peers);
                bytes += chunk.bytes();
                chunks.push(chunk);
            }
            if !missing.is_complete {
                is_complete = false;
                break;
            }
        }
        let Some(serial) = serial else {
            return (Content::default(), is_complete);
        };
        let chunks = ByteBuf::from(encode_chunks(&chunks));
        (
            Content {
                class: class as u8,
                serial,
                chunks,
                ..Content::default()
            },
            is_complete,
        )
    }

    /// Sends ops with the chain content that each peer needs. If the content does not fit, only content is sent. Returns the peers
    /// that received the ops, and the bytes that were encoded.
    pub(super) fn send_ops(
        &mut self,
        ctx: &mut Context,
        to: PeerSet,
        class: Class,
        frame: &Ops,
        ends: &[BlockRef],
    ) -> (PeerSet, usize) {
        let (mut reached, mut encoded) = (0, 0);
        for part in self.partition(to, class, ends) {
            let (content, is_complete) = self.gather(part, class, ends, ctx.sizes.frame_bytes);
            let message = if is_complete {
                reached |= part;
                Message::Ops(Box::new(Ops {
                    content,
                    ..frame.clone()
                }))
            } else {
                Message::Content(content)
            };
            let bytes = message.encode();
            encoded += bytes.len();
            for peer in self.content.peers(part).collect::<Vec<_>>() {
                ctx.send_frame(peer, class, bytes.clone());
            }
        }
        (reached, encoded)
    }

    /// Sends chain content that a repair reply needs. Returns its size.
    pub(crate) fn send_chunks(
        &mut self,
        ctx: &mut Context,
        to: ReplicaId,
        chunks: Vec<(BlockRef, ChainChunk)>,
    ) -> usize {
        let peer = self.content.set_of(&[to]);
        let (mut all, mut rest) = (0, chunks.into_iter().peekable());
        while rest.peek().is_some() {
            let serial = self.content.next_serial();
            let (mut frame, mut bytes) = (Vec::new(), 0);
            while bytes < ctx.sizes.frame_bytes
                && let Some((at, chunk)) = rest.next()
            {
                self.content.sent(at, Class::Repair, serial, peer);
                bytes += chunk.bytes();
                frame.push(chunk);
            }
            all += bytes;
            let chunks = ByteBuf::from(encode_chunks(&frame));
            let content = Content {
                class: Class::Repair as u8,
                serial,
                chunks,
                ..Content::default()
            };
            ctx.send(to, Class::Repair, &Message::Content(content));
        }
        all
    }
}

fn send_request(ctx: &mut Context, to: ReplicaId, tip: Tip, resend: bool) {
    let mut tips = Vec::new();
    write_tip(&mut tips, tip);
    ctx.record_event(MeshEvent::ContentRequested);
    ctx.send(
        to,
        Class::Control,
        &Message::ContentRequest(ContentRequest {
            tips: ByteBuf::from(tips),
            resend,
        }),
    );
}

fn write_tip(bytes: &mut Vec<u8>, tip: Tip) {
    bytes.extend_from_slice(&tip.path.0.to_le_bytes());
    bytes.extend(
        [tip.depth, tip.tags.block, tip.tags.anchor]
            .into_iter()
            .flat_map(u32::to_le_bytes),
    );
}

fn read_tips(bytes: &[u8]) -> Option<Vec<Tip>> {
    let tips = rows::<{ Tip::BYTES }>(bytes, CONTENT_REQUEST_MAX)?.map(|row| {
        let mut row = Row(row);
        Tip {
            path: PathId(row.u128()),
            depth: row.u32(),
            tags: Tags {
                block: row.u32(),
                anchor: row.u32(),
            },
        }
    });
    Some(tips.collect())
}
