//! Passes each received frame to the component that handles it.
//!
//! Not here: the content of frames (`wire`).

use bytes::Bytes;
use covey_crdt::id::ReplicaId;

use super::Node;
use crate::observe::mesh_event::{MeshEvent, RepairReason};
use crate::wire::{Message, RefuseFrame};

impl Node {
    pub(super) fn on_received(&mut self, from: ReplicaId, frame: &Bytes) {
        if self.members.get(from).is_none() {
            return;
        }
        let message = match Message::decode(frame) {
            Ok(message) => message,
            Err(RefuseFrame::NewerVersion { got }) => {
                return self
                    .ctx
                    .record_event(MeshEvent::NewerVersion { peer: from, got });
            }
            Err(RefuseFrame::Malformed { offset }) => return self.ctx.malformed(from, offset),
        };
        if let Message::Exchange(exchange) = message {
            self.on_exchange(from, &exchange);
            self.observer
                .directory
                .on_exchange(self.ctx.now, &self.members, from);
        } else if let Message::OtherCluster(message) = message {
            self.on_refusal(from, &message);
        } else if self.members.is_accepted(from) {
            // Frames of another class can overtake the first exchange. They are ignored.
            self.on_message(from, message);
        }
    }

    fn on_message(&mut self, from: ReplicaId, message: Message) {
        let (ctx, logs) = (&mut self.ctx, &mut self.logs);
        match message {
            Message::Exchange(_) | Message::OtherCluster(_) => {}
            Message::Ops(ops) => {
                let is_live = self.members.is_live(from);
                self.loads.on_rows(ctx, from, &ops.loads, is_live);
                if !self.loads.on_pending(ctx, from, &ops.pending, is_live) {
                    ctx.malformed(from, 0);
                } else if let Err(error) = logs.on_ops(ctx, from, *ops) {
                    ctx.malformed(from, error.offset);
                }
            }
            Message::Pull(pull) => {
                if !logs.on_pull(ctx, from, &pull) {
                    ctx.malformed(from, 0);
                }
            }
            Message::Trimmed(trimmed) => match logs.on_trimmed(from, &trimmed) {
                Some(gone) => {
                    if !gone.replica_ids.is_empty() {
                        self.repair
                            .on_trimmed(ctx, logs, &self.members, from, gone.replica_ids);
                    }
                    gone.feeds
                        .into_iter()
                        .for_each(|worker| self.events.fetch_feed(ctx, worker, from));
                }
                None => ctx.malformed(from, 0),
            },
            Message::ContentRequest(request) => {
                if !logs.on_content_request(ctx, from, &request) {
                    ctx.malformed(from, 0);
                }
            }
            Message::Content(content) => {
                self.repair.on_content(from, content.chunks.len());
                match logs.on_content(ctx, from, &content) {
                    Ok(true) => self.repair.start(ctx, logs, from, RepairReason::Unresolved),
                    Ok(false) => {}
                    Err(error) => ctx.malformed(from, error.offset),
                }
            }
            Message::RepairRequest(request) => {
                self.repair
                    .on_request(ctx, logs, &self.members, from, &request)
            }
            Message::RepairReply(reply) => {
                self.repair
                    .on_reply(ctx, logs, &mut self.members, from, &reply)
            }
            Message::RepairDeferred(message) => {
                self.repair
                    .on_deferred(ctx, logs, &mut self.members, from, &message)
            }
            Message::RepairEnd(end) => self.repair.on_end(&mut self.members, from, &end),
            Message::TransferRequest(request) => {
                self.events
                    .on_request(ctx, logs, &mut self.repair.donor.budget, from, &request);
            }
            Message::TransferChunk(chunk) => self.events.on_chunk(ctx, logs, from, &chunk),
            Message::Summary(summary) => {
                if !self.observer.on_summary(ctx.now, from, *summary) {
                    ctx.malformed(from, 0);
                }
            }
        }
    }
}
