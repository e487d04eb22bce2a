//! Exchanges: four times a second, each gateway sends every peer its clock, phase, digest and the changed part of its vector.
//!
//! Exchanges reveal gaps (the peer counts ops that are missing here), clocks that are wrong, and replicas that differ although
//! their vectors are equal. Entries of feeds that this gateway does not read follow only every few seconds: the gateways that read
//! them report every change.
//!
//! With 2,000 busy feeds and 64 gateways, the longer period for feeds reduces the traffic of
//! exchanges by a factor of about 30. Exchanges also contain a digest of each feed that changed. If
//! two states of a feed have the same key but different digests, this is reported, and the
//! publisher opens a generation.
//!
//! Not here: requesting missing ops (`log::pull`), repair sessions (`repair`).

use covey_crdt::digest::Digest;
use covey_crdt::id::{GatewayName, ReplicaId};
use covey_crdt::mutant;
use covey_crdt::timestamp::WallMs;
use serde_bytes::ByteBuf;

use crate::class::Class;
use crate::input::MonoTime;
use crate::limits::{FEEDS_PER_FRAME, OTHER_FEEDS_MS, REPLICA_IDS_PER_FRAME};
use crate::members::LastExchange;
use crate::node::Node;
use crate::observe::mesh_event::MeshEvent;
use crate::output::{NewReplicaId, Output};
use crate::phase::Phase;
use crate::version_vector::{decode_replica_ids, encode_replica_ids};
use crate::wire::{Exchange, FeedRow, Message, OtherCluster};

impl Node {
    /// Sends an exchange.
    pub(crate) fn send_exchange(&mut self, to: ReplicaId) {
        let phase = self.repair.phase();
        let reported = if mutant::is_active("advertises-while-dirty") && phase == Phase::Dirty {
            Phase::Clean
        } else {
            phase
        };
        let digest = self.logs.replica.digest().0.to_be_bytes();
        let groups = self.members.groups();
        let Some(peer) = self.members.peers.get_mut(&to) else {
            return;
        };
        let (replica_ids, replica_ids_sent) = self
            .logs
            .vector
            .replica_ids_since(peer.sent.replica_ids, REPLICA_IDS_PER_FRAME);
        // Entries of all feeds follow only every few seconds, those of feeds that this gateway reads with every exchange.
        let own = peer.sent.feeds_at > self.ctx.now;
        let sent = if own {
            &mut peer.sent.own_feeds
        } else {
            &mut peer.sent.feeds
        };
        let (feeds, feeds_sent) = self.logs.vector.feeds_since(*sent, FEEDS_PER_FRAME, own);
        *sent = feeds_sent;
        let version = self.logs.vector.version();
        if !own && feeds_sent == version {
            let is_first = peer.sent.feeds_at == MonoTime::default();
            let periods = if is_first {
                1 + to.0 as u64 % groups
            } else {
                groups
            };
            (peer.sent.own_feeds, peer.sent.feeds_at) =
                (version, self.ctx.now.plus_ms(periods * OTHER_FEEDS_MS));
        }
        let row = |(worker, key, digest)| FeedRow::new(worker, Some(key), digest);
        let feeds = feeds.into_iter().map(row).collect();
        peer.sent.replica_ids = replica_ids_sent;
        let last = peer.last;
        if replica_ids_sent < version || feeds_sent < version {
            // The rest of a long vector follows at once.
            self.members.schedule_exchange(to, self.ctx.now);
        }
        let exchange = Exchange {
            name: self.config.name.to_string(),
            cluster: self.config.cluster.clone(),
            block_bytes: self.config.block_bytes,
            wall_ms: self.ctx.wall.0,
            mono_us: self.ctx.now.us.max(1),
            echo_us: last.map_or(0, |last| last.mono_us),
            held_us: last.map_or(0, |last| self.ctx.now.us.saturating_sub(last.at.us)),
            phase: reported as u8,
            digest: ByteBuf::from(if reported == Phase::Clean {
                digest.to_vec()
            } else {
                Vec::new()
            }),
            vector: self.logs.vector.hash(),
            watermark: self.logs.vector.watermark().into(),
            replica_ids: ByteBuf::from(encode_replica_ids(replica_ids)),
            feeds,
            content: self.logs.content.to_confirm(to),
            reads_events: self.events.can_read_any(),
            leaves: self.workers.has_left,
            #[cfg(feature = "next-wire")]
            added: crate::wire::added(),
        };
        self.ctx
            .send(to, Class::Control, &Message::Exchange(Box::new(exchange)));
    }

    /// Handles an exchange. The first one decides whether the peer is accepted.
    pub(crate) fn on_exchange(&mut self, from: ReplicaId, exchange: &Exchange) {
        let (Ok(name), Some(phase), Some(replica_ids), Some(digest)) = (
            GatewayName::new(&exchange.name),
            Phase::ALL.get(usize::from(exchange.phase)).copied(),
            decode_replica_ids(&exchange.replica_ids),
            decode_digest(&exchange.digest),
        ) else {
            return self.ctx.malformed(from, 0);
        };
        if exchange.cluster != self.config.cluster {
            return self.refuse(from, name, &exchange.cluster);
        }
        // A gateway below its watermark takes a new replica ID. A wrong watermark would end all replica IDs of the mesh.
        if ReplicaId::from(exchange.watermark) >= from {
            return self.ctx.malformed(from, 0);
        }
        if !self.accept(from, name, exchange.block_bytes) {
            return;
        }
        self.read_clock(from, exchange);
        if exchange.echo_us > 0 {
            // The peer has received an exchange of this gateway, and accepted it.
            self.logs.open_push(self.ctx.now, from);
        }
        let (at, mono_us) = (self.ctx.now, exchange.mono_us);
        let (vector, reads_events, leaves) =
            (exchange.vector, exchange.reads_events, exchange.leaves);
        if let Some(peer) = self.members.peers.get_mut(&from) {
            peer.has_accepted |= exchange.echo_us > 0;
            peer.last = Some(LastExchange {
                at,
                mono_us,
                phase,
                digest,
                vector,
                reads_events,
                leaves,
            });
        }
        self.logs
            .raise_watermark(&mut self.ctx, exchange.watermark.into());
        if !self.read_vector(from, &replica_ids, &exchange.feeds) {
            return self.ctx.malformed(from, 0);
        }
        self.logs.content.confirm(from, exchange.content);
        self.compare_digests(from);
    }

    fn refuse(&mut self, peer: ReplicaId, name: GatewayName, theirs: &str) {
        let theirs: String = theirs
            .chars()
            .filter(|c| !c.is_control())
            .take(64)
            .collect();
        if self.config.expect_peers && !self.members.has_met {
            // Both sides refuse each other at the same time, so the peer's refusal may not arrive.
            self.members.refused = Some(theirs.clone());
        }
        self.ctx
            .record_event(MeshEvent::OtherCluster { peer, name, theirs });
        let cluster = self.config.cluster.clone();
        self.ctx.send(
            peer,
            Class::Control,
            &Message::OtherCluster(OtherCluster { cluster }),
        );
        self.ctx.output(Output::Close { peer });
    }

    /// Handles a refusal by a peer of another cluster.
    pub(crate) fn on_refusal(&mut self, peer: ReplicaId, message: &OtherCluster) {
        let theirs: String = message
            .cluster
            .chars()
            .filter(|c| !c.is_control())
            .take(64)
            .collect();
        self.members.refused = Some(theirs.clone());
        self.ctx.record_event(MeshEvent::RefusedBy { peer, theirs });
        self.ctx.output(Output::Close { peer });
    }

    /// Returns whether the peer takes part from now on.
    fn accept(&mut self, from: ReplicaId, name: GatewayName, block_bytes: u32) -> bool {
        let Some(peer) = self.members.peers.get_mut(&from) else {
            return false;
        };
        if peer.is_accepted() {
            return true;
        }
        if !self.logs.content.open(from) {
            return false;
        }
        peer.name = Some(name.clone());
        self.members.schedule_exchange(from, self.ctx.now);
        self.members.has_met = true;
        self.members.refused = None;
        if name == self.config.name {
            self.ctx.record_event(MeshEvent::SameName {
                peer: from,
                name: name.clone(),
            });
        }
        if block_bytes != self.config.block_bytes {
            self.ctx.record_event(MeshEvent::OtherBlockSize {
                peer: from,
                name,
                theirs: block_bytes,
            });
        }
        true
    }

    fn read_clock(&mut self, from: ReplicaId, exchange: &Exchange) {
        let now = self.ctx.now;
        let travelled = now
            .us
            .checked_sub(exchange.echo_us)
            .and_then(|us| us.checked_sub(exchange.held_us));
        if let Some(rtt_us) = travelled.filter(|_| exchange.echo_us > 0) {
            self.clock.read(now, from, WallMs(exchange.wall_ms), rtt_us);
            if let Some(peer) = self.members.peers.get_mut(&from) {
                peer.rtt_us = Some(rtt_us);
            }
        }
        self.clock
            .compare(&mut self.ctx, |peer| self.members.is_live(peer));
    }

    /// Records which ops the peer has and this node does not. Returns `false` if a feed entry is invalid.
    fn read_vector(
        &mut self,
        from: ReplicaId,
        replica_ids: &[(ReplicaId, u64)],
        feeds: &[FeedRow],
    ) -> bool {
        for (replica_id, seq) in replica_ids {
            let own = self.logs.vector.seq(*replica_id);
            if *replica_id == self.ctx.replica_id && *seq > own {
                self.ctx.request_replica_id(NewReplicaId::Restored, 0);
                return true;
            }
            if *seq > own && *replica_id > self.logs.vector.watermark() {
                self.logs
                    .gateways
                    .claim(self.ctx.now, from, replica_id, *seq);
            } else {
                self.logs.gateways.forget_claim(from, replica_id);
            }
        }
        for row in feeds {
            let Some((worker, Some(key))) = row.read() else {
                return false;
            };
            self.logs
                .on_feed_position(&self.ctx, from, &worker, key, row.digest);
        }
        true
    }

    /// Equal clean vectors must have equal digests (I1). Otherwise an op was lost with its writer, or there is a bug.
    fn compare_digests(&mut self, from: ReplicaId) {
        let Some(last) = self.members.get(from).and_then(|peer| peer.last) else {
            return;
        };
        let is_comparable = self.repair.phase() == Phase::Clean
            && last.phase == Phase::Clean
            && last.vector == self.logs.vector.hash();
        if is_comparable && last.digest != Some(self.logs.replica.digest()) {
            self.ctx
                .record_event(MeshEvent::DigestMismatch { peer: from });
            self.repair
                .on_mismatch(&mut self.ctx, &self.logs, &self.members, from);
        }
    }
}

/// Returns `Some(None)` for an empty digest and `None` for an invalid one.
fn decode_digest(bytes: &[u8]) -> Option<Option<Digest>> {
    if bytes.is_empty() {
        return Some(None);
    }
    bytes
        .try_into()
        .ok()
        .map(|bytes| Some(Digest(u128::from_be_bytes(bytes))))
}
