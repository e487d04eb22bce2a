//! [`Exchanges`]: the periodic messages with which gateways compare their clocks, version vectors and digests.
//!
//! A gateway sends each peer an exchange about four times a second while its state is changing, and once per heartbeat
//! otherwise. Exchanges reveal missed ops, different times, and replicas that differ despite equal version vectors. Each
//! feed position comes with a digest, which also reveals conflicting states at the same position.
//!
//! An exchange is received in three steps: [`Exchanges::accept`], [`Exchanges::compare_clocks`] and
//! [`Exchanges::compare_replicas`]. They are separate because a step of mesh time concerns the whole node, and can halt
//! it before the replicas are compared.

mod handshake;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use covey_crdt::digest::Digest;
use covey_crdt::id::{ReplicaId, ZoneName};
use covey_crdt::mutant;
use serde_bytes::ByteBuf;

use self::handshake::Received;
pub(crate) use self::handshake::on_cluster_refusal;
use crate::class::Class;
use crate::clock::{MeshClock, Reading, Verdict};
use crate::context::Context;
use crate::limits::{
    ALL_FEEDS_PERIOD, EXCHANGE_PEERS, EXCHANGE_PERIOD, FEEDS_PER_FRAME, HEARTBEAT_PERIOD,
    REPLICA_IDS_PER_FRAME, STUCK_AFTER,
};
use crate::log::Logs;
use crate::members::{LastExchange, Members};
use crate::mesh_event::MeshEvent;
use crate::node_config::NodeConfig;
use crate::output::NewReplicaId;
use crate::phase::Phase;
use crate::repair::Repair;
use crate::time::{MonoTime, millis};
use crate::version_vector::{VersionVector, encode_positions};
use crate::wire::{Exchange, FeedRow, Message};

/// How far two monotonic clocks can drift apart while a peer holds an echo.
const ECHO_DRIFT: Duration = Duration::from_millis(1);

/// The state that a node advertises in exchanges, and whose changes peers must learn about promptly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Advertised {
    pub(crate) phase: Phase,
    pub(crate) digest: Digest,
    pub(crate) vector_hash: u64,
    pub(crate) reads_events: bool,
}

/// What an exchange says about its sender.
pub(crate) struct OwnState<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) clock: &'a MeshClock,
    pub(crate) vector: &'a VersionVector,
    pub(crate) advertised: Advertised,
    pub(crate) is_leaving: bool,
}

/// The state of the exchanges with all linked peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exchanges {
    links: BTreeMap<ReplicaId, LinkState>,
    /// The peers, ordered by when their next exchange is due. The node checks the first entry after every input.
    schedule: BTreeSet<(MonoTime, ReplicaId)>,
}

/// Scheduling and sending exchanges.
impl Exchanges {
    /// Adds a newly linked peer, with its first exchange due immediately.
    pub(crate) fn add_peer(&mut self, peer: ReplicaId, now: MonoTime) {
        debug_assert!(!self.links.contains_key(&peer));
        self.links.insert(peer, LinkState::default());
        self.schedule(peer, now);
    }

    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        if let Some(link) = self.links.remove(&peer) {
            self.schedule.remove(&(link.next_at, peer));
        }
    }

    /// Reschedules the next exchange with a peer.
    pub(crate) fn schedule(&mut self, peer: ReplicaId, at: MonoTime) {
        if let Some(link) = self.links.get_mut(&peer) {
            self.schedule.remove(&(link.next_at, peer));
            self.schedule.insert((at, peer));
            link.next_at = at;
        }
        debug_assert_eq!(self.schedule.len(), self.links.len());
    }

    /// Schedules an immediate exchange with every peer that is still joining.
    pub(crate) fn schedule_joining(&mut self, now: MonoTime, members: &Members) {
        for (&replica_id, peer) in &members.peers {
            if peer.phase() == Some(Phase::Joining) {
                self.schedule(replica_id, now);
            }
        }
    }

    /// Brings forward the exchanges that were waiting for an idle heartbeat, spreading them randomly over the next
    /// period.
    pub(crate) fn resume(&mut self, ctx: &mut Context) {
        let period = self.period();
        let waiting: Vec<_> = self
            .links
            .iter()
            .filter(|(_, link)| link.next_at > ctx.now + period)
            .map(|(peer, _)| *peer)
            .collect();

        for peer in waiting {
            let delay = Duration::from_millis(1 + ctx.random() % millis(period));
            self.schedule(peer, ctx.now + delay);
        }
    }

    /// Returns when the next exchange with any peer is due.
    pub(crate) fn next_at(&self) -> Option<MonoTime> {
        self.schedule.first().map(|(at, _)| *at)
    }

    /// Returns the exchange period to use while the replica is changing. Larger meshes use a longer period, because
    /// both the number and the size of exchanges grow with the mesh.
    fn period(&self) -> Duration {
        let factor = self.links.len().div_ceil(EXCHANGE_PEERS) as u64;
        let factor_max = millis(HEARTBEAT_PERIOD) / millis(EXCHANGE_PERIOD);
        EXCHANGE_PERIOD * factor.clamp(1, factor_max) as u32
    }

    /// Returns the peers that are due for an exchange, and schedules their following exchange.
    ///
    /// A node whose state is not changing passes its next `heartbeat`, which is used instead of the regular period. A
    /// peer that is waiting for bulk data keeps the regular period, so that it can tell a slow link from a stalled node.
    pub(crate) fn take_due(
        &mut self,
        ctx: &mut Context,
        members: &Members,
        heartbeat: Option<MonoTime>,
    ) -> Vec<ReplicaId> {
        let mut due: Vec<_> = self
            .schedule
            .iter()
            .take_while(|(at, _)| *at <= ctx.now)
            .map(|(_, peer)| *peer)
            .collect();
        due.sort_unstable();

        for peer in &due {
            let next_at = match heartbeat {
                Some(heartbeat) if !members.is_delivering_bulk(ctx, *peer) => heartbeat,
                _ => ctx.jittered_deadline(self.period()),
            };
            self.schedule(*peer, next_at);
        }
        due
    }

    /// Sends a peer an exchange with the version vector entries that changed since the previous one.
    pub(crate) fn send(
        &mut self,
        ctx: &mut Context,
        members: &Members,
        own: &OwnState<'_>,
        to: ReplicaId,
    ) {
        let now = ctx.now;
        let OwnState {
            config,
            vector,
            advertised,
            ..
        } = *own;
        let size_factor = members.size_factor();
        let (Some(peer), Some(link)) = (members.get(to), self.links.get_mut(&to)) else {
            return;
        };
        let last_received = peer.last_exchange;

        let (positions, positions_version) =
            vector.replica_ids_since(link.sent.replica_ids, REPLICA_IDS_PER_FRAME);
        link.sent.replica_ids = positions_version;
        let (feeds, feeds_version) = next_feed_rows(vector, &mut link.sent, to, now, size_factor);

        // If the changes did not fit in one frame, send the rest right away.
        if positions_version < vector.version() || feeds_version < vector.version() {
            self.schedule(to, now);
        }

        // Only a clean replica advertises its digest, because only then should equal vectors mean equal digests (R14).
        let mut phase = advertised.phase;
        if mutant::is_active("advertises-while-dirty") && phase == Phase::Dirty {
            phase = Phase::Clean;
        }
        let digest = if phase == Phase::Clean {
            ByteBuf::from(advertised.digest.0.to_be_bytes())
        } else {
            ByteBuf::new()
        };

        let exchange = Exchange {
            name: config.name.to_string(),
            cluster: config.cluster.clone(),
            block_bytes: config.block_bytes,
            clock: own.clock.report(now, ctx.wall, to),
            // Each side echoes the other's clock to measure the round trip. Zero is reserved for "nothing to echo".
            mono_us: now.us.max(1),
            echo_us: last_received.map_or(0, |last| last.mono_us),
            held_us: last_received.map_or(0, |last| now.us.saturating_sub(last.received_at.us)),
            phase: phase as u8,
            digest,
            vector: advertised.vector_hash,
            watermark: vector.watermark().into(),
            replica_ids: ByteBuf::from(encode_positions(positions)),
            feeds,
            bulk_sent: ctx.bulk_sent.get(&to).copied().unwrap_or(0),
            bulk_received: peer.bulk.received,
            reads_events: advertised.reads_events,
            is_leaving: own.is_leaving,
            zone: config.zone.as_ref().map(ZoneName::to_string),
        };
        ctx.send(to, Class::Control, &Message::Exchange(Box::new(exchange)));
    }

    /// Announces all feed positions to a peer again, after its repair session. The peer ignored those of workers that it
    /// considered removed, and the session may have brought such workers back.
    pub(crate) fn resend_feeds(&mut self, peer: ReplicaId) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.sent = SentVersionVector {
                replica_ids: link.sent.replica_ids,
                ..SentVersionVector::default()
            };
        }
    }
}

/// Receiving exchanges.
impl Exchanges {
    /// Validates an exchange and accepts its sender. Returns `None` if the link was closed instead.
    pub(crate) fn accept<'a>(
        &mut self,
        ctx: &mut Context,
        members: &mut Members,
        config: &NodeConfig,
        from: ReplicaId,
        exchange: &'a Exchange,
    ) -> Option<Received<'a>> {
        let received = handshake::accept(ctx, members, config, from, exchange)?;

        // Reply immediately to a new peer, so that it knows that it can start pushing.
        if received.is_first {
            self.schedule(from, ctx.now);
        }
        Some(received)
    }

    /// Records the round-trip time and the peer's time. Returns the clock's verdict, or `None` if the exchange has no
    /// plausible echo. `usable_times` are the mesh times at which this node could keep its saved coverage.
    pub(crate) fn compare_clocks(
        &mut self,
        now: MonoTime,
        members: &mut Members,
        clock: &mut MeshClock,
        usable_times: Option<RangeInclusive<u64>>,
        received: &Received<'_>,
    ) -> Option<Verdict> {
        let Received { from, exchange, .. } = *received;
        let rtt = round_trip(now, exchange)?;
        if let Some(peer) = members.peers.get_mut(&from) {
            peer.rtt = Some(rtt);
        }

        let reading = Reading {
            report: exchange.clock,
            received_at: now,
            rtt,
        };
        let verdict = clock.record(from, reading, usable_times);
        if matches!(verdict, Verdict::Prevails) {
            self.schedule(from, now);
        }
        Some(verdict)
    }

    /// Stores what the peer reported, and compares its version vector and digest with ours.
    pub(crate) fn compare_replicas(
        &mut self,
        ctx: &mut Context,
        members: &mut Members,
        logs: &mut Logs,
        repair: &mut Repair,
        received: &Received<'_>,
    ) {
        let Received { from, exchange, .. } = *received;

        record_peer_state(ctx.now, members, logs, received);
        if members.is_delivering_bulk(ctx, from) {
            repair.donor.extend_permit(ctx.now, from);
        }

        logs.raise_watermark(ctx, exchange.watermark.into());
        if !compare_vectors(ctx, logs, from, &received.positions, &exchange.feeds) {
            return ctx.reject_frame(from);
        }
        self.compare_digests(ctx, members, logs, repair, from);
    }

    /// Starts a repair session if a peer's replica differs from ours in a way that pulling ops will not fix.
    fn compare_digests(
        &mut self,
        ctx: &mut Context,
        members: &Members,
        logs: &Logs,
        repair: &mut Repair,
        from: ReplicaId,
    ) {
        let (Some(peer), Some(link)) = (members.get(from), self.links.get_mut(&from)) else {
            return;
        };
        let Some(their_exchange) = peer.last_exchange else {
            return;
        };

        let our_digest = logs.replica.digest();
        let both_clean = repair.phase() == Phase::Clean && their_exchange.phase == Phase::Clean;
        let has_diverged = both_clean && their_exchange.digest != Some(our_digest);

        // Clean replicas with equal version vectors must have equal digests (I1). A mismatch means that an op was lost
        // when its writer failed, or that there is a bug.
        let is_mismatch = has_diverged && their_exchange.vector_hash == logs.vector.hash();
        if is_mismatch {
            ctx.record_event(MeshEvent::DigestMismatch { peer: from });
        }

        // A lost op can also keep the vectors apart forever. For example, an engine restart removes the feed's entry,
        // and a removal cannot be pulled. To guarantee convergence (I10), also repair any difference that stops
        // changing.
        let digests = match their_exchange.digest {
            Some(their_digest) if has_diverged => Some([our_digest, their_digest]),
            _ => None,
        };
        let is_stuck = link.track_divergence(digests, ctx.now);

        let is_waiting = || logs.waits_for_clock(ctx) || logs.is_catching_up(ctx, members);
        if is_mismatch || (is_stuck && !is_waiting()) {
            repair.on_mismatch(ctx, logs, members, from);
        }
    }
}

/// The state of the exchanges with one peer.
#[derive(Clone, Debug, Default)]
struct LinkState {
    next_at: MonoTime,
    sent: SentVersionVector,
    divergence: Option<Divergence>,
}

impl LinkState {
    /// Records the local digest and the peer's digest while they differ, or `None` otherwise. Returns whether the same
    /// pair has persisted for [`STUCK_AFTER`].
    fn track_divergence(&mut self, digests: Option<[Digest; 2]>, now: MonoTime) -> bool {
        if self.divergence.map(|divergence| divergence.digests) != digests {
            self.divergence = digests.map(|digests| Divergence {
                digests,
                unchanged_since: now,
            });
        }

        self.divergence
            .is_some_and(|divergence| now.since(divergence.unchanged_since) >= STUCK_AFTER)
    }
}

/// A difference between the local replica and a peer's.
#[derive(Clone, Copy, Debug)]
struct Divergence {
    /// The local digest and the peer's digest.
    digests: [Digest; 2],
    unchanged_since: MonoTime,
}

/// How much of the local version vector was sent on a link. Each cursor is the version of the last change sent.
#[derive(Clone, Copy, Debug, Default)]
struct SentVersionVector {
    /// The cursor for gateway logs.
    replica_ids: u64,
    /// The cursor for all feeds.
    all_feeds: u64,
    /// The cursor for the feeds that this gateway subscribes to, which are sent more often.
    subscribed_feeds: u64,
    /// When the next update for all feeds is due.
    all_feeds_due_at: MonoTime,
}

/// Stores what a peer reported in an exchange, and starts pushing to the peer once it has accepted us.
fn record_peer_state(
    now: MonoTime,
    members: &mut Members,
    logs: &mut Logs,
    received: &Received<'_>,
) {
    let Received { from, exchange, .. } = *received;
    let Some(peer) = members.peers.get_mut(&from) else {
        return;
    };

    // An echo of our clock proves that the peer received and accepted one of our exchanges.
    if exchange.echo_us > 0 {
        peer.has_accepted_us = true;
        logs.push_queue.start_pushing_to(now, from);
    }

    peer.bulk.on_exchange(now, exchange);
    peer.last_exchange = Some(LastExchange {
        received_at: now,
        mono_us: exchange.mono_us,
        phase: received.phase,
        digest: received.digest,
        vector_hash: exchange.vector,
        reads_events: exchange.reads_events,
        is_leaving: exchange.is_leaving,
    });
}

/// Compares a peer's version vector entries with ours. Wherever the peer is ahead, its position is recorded as a
/// *claim*, so that the missing ops can be pulled from it.
///
/// Returns `false` if a feed entry is invalid.
fn compare_vectors(
    ctx: &mut Context,
    logs: &mut Logs,
    from: ReplicaId,
    positions: &[(ReplicaId, u64)],
    feeds: &[FeedRow],
) -> bool {
    for &(writer, seq) in positions {
        // If the peer has more of our ops than we remember writing, this process was restored from a snapshot (R3).
        if writer == ctx.replica_id && seq > logs.vector.seq(writer) {
            ctx.request_replica_id(NewReplicaId::Restored, 0);
            return true;
        }

        // A peer that caught up through repair or through other peers will not pull from us again.
        if writer == ctx.replica_id && seq == logs.vector.seq(writer) {
            logs.push_queue.set_catching_up(from, false);
        }

        if logs.vector.is_behind(writer, seq) {
            logs.gateways.record_claim(ctx.now, from, &writer, seq);
        } else {
            logs.gateways.forget_claim(from, &writer);
        }
    }

    for row in feeds {
        let Some((worker, Some(key))) = row.parse() else {
            return false;
        };
        logs.on_feed_position(ctx, from, &worker, key, row.digest);
    }
    true
}

/// Selects the feed positions for the next exchange with `peer`, and advances the cursors in `sent`. Also returns the
/// vector version that the rows bring the peer up to.
///
/// Most exchanges only cover the feeds that this gateway subscribes to, since the other feeds are announced by their
/// subscribers. All feeds are covered once every `size_factor` periods. With 2,000 busy feeds and 64 gateways, this
/// reduces exchange traffic about 30-fold.
fn next_feed_rows(
    vector: &VersionVector,
    sent: &mut SentVersionVector,
    peer: ReplicaId,
    now: MonoTime,
    size_factor: u32,
) -> (Vec<FeedRow>, u64) {
    if now < sent.all_feeds_due_at {
        let (rows, version) = vector.subscribed_feeds_since(sent.subscribed_feeds, FEEDS_PER_FRAME);
        sent.subscribed_feeds = version;
        return (rows, version);
    }

    let (rows, version) = vector.feeds_since(sent.all_feeds, FEEDS_PER_FRAME);
    sent.all_feeds = version;

    let is_round_complete = version == vector.version();
    if is_round_complete {
        // Stagger the first interval by peer, so that later rounds do not all come due together.
        let is_first_round = sent.all_feeds_due_at == MonoTime::default();
        let periods = if is_first_round {
            1 + (peer.0 as u64 % u64::from(size_factor)) as u32
        } else {
            size_factor
        };
        sent.all_feeds_due_at = now + periods * ALL_FEEDS_PERIOD;
        sent.subscribed_feeds = version;
    }
    (rows, version)
}

/// Computes the round-trip time from the timestamp that an exchange echoes, excluding the time that the peer held it.
/// Returns `None` if there is no plausible echo.
fn round_trip(now: MonoTime, exchange: &Exchange) -> Option<Duration> {
    if exchange.echo_us == 0 {
        return None;
    }

    let since_sent = Duration::from_micros(now.us.checked_sub(exchange.echo_us)?);
    let held = Duration::from_micros(exchange.held_us);
    let is_plausible = held <= since_sent + ECHO_DRIFT;
    is_plausible.then(|| since_sent.saturating_sub(held))
}
