//! Creating status, summary and view from the components of a node. Nothing is created without a request.

use std::sync::Arc;

use covey_crdt::id::{GatewayName, ReplicaId};

use crate::clock::Clock;
use crate::context::Context;
use crate::events::Events;
use crate::input::MonoTime;
use crate::limits::{EPS_MS, SUMMARY_MS, SUMMARY_PEERS_MAX, SUMMARY_PEERS_SAMPLED};
use crate::load::Loads;
use crate::log::Logs;
use crate::members::{Members, Peer};
use crate::node_config::NodeConfig;
use crate::observe::directory::KnownGateway;
use crate::observe::gossip::{Observer, Received, worker_seen};
use crate::observe::reported::Reported;
use crate::observe::status::{PeerStatus, Status};
use crate::observe::summary::{
    GatewayReport, MeshView, OmittedPeers, PeerSeen, ReplicaCounts, Summary,
};
use crate::phase::Phase;
use crate::repair::Repair;

/// The components of a node that its reports read.
pub(crate) struct Components<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) ctx: &'a Context,
    pub(crate) members: &'a Members,
    pub(crate) clock: &'a Clock,
    pub(crate) logs: &'a Logs,
    pub(crate) repair: &'a Repair,
    pub(crate) events: &'a Events,
    pub(crate) loads: &'a Loads,
    pub(crate) observer: &'a Observer,
}

impl Components<'_> {
    pub(crate) fn status(&self, now: MonoTime) -> Status {
        let (phase, counts) = (self.repair.phase(), self.logs.replica.counts());
        let shares_name = self
            .members
            .live_names()
            .any(|name| *name == self.config.name);
        Status {
            name: self.config.name.to_string(),
            replica_id: self.ctx.replica_id.to_string(),
            phase,
            digest: (phase == Phase::Clean).then(|| self.logs.replica.digest().to_string()),
            vector: format!("{:016x}", self.logs.vector.hash()),
            clock: self.clock.state().name().to_owned(),
            clock_ahead_ms: self.clock_ahead_ms(),
            workers: counts.workers,
            holders: counts.holders,
            blocks: counts.blocks,
            ops_applied: self.logs.ops_applied,
            ops_held: self.ops_held(),
            log_bytes: self.log_bytes(),
            replica_ids: self.logs.vector.replica_ids().len() as u64,
            repairing: self.repair.is_running(),
            refused: self.members.refused.clone(),
            has_met_no_peer: self.config.expect_peers && !self.members.has_met,
            is_mesh_full: self.members.is_mesh_full(now),
            shares_name,
            peers: self.peers(now),
        }
    }

    fn clock_ahead_ms(&self) -> Option<i64> {
        self.clock.ahead_ms(self.ctx.now, self.ctx.wall, |peer| {
            self.members.is_live(peer)
        })
    }

    fn ops_held(&self) -> u64 {
        self.logs.gateways.held_ops() + self.logs.feeds.held_ops()
    }

    fn log_bytes(&self) -> u64 {
        (self.logs.gateways.retained_bytes() + self.logs.feeds.retained_bytes()) as u64
    }

    /// Returns one entry per name.
    fn peers(&self, now: MonoTime) -> Vec<PeerStatus> {
        let others = self
            .observer
            .directory
            .iter()
            .filter(|(name, _)| **name != self.config.name);
        others
            .map(|(name, entry)| self.peer(now, name, entry))
            .collect()
    }

    fn peer(&self, now: MonoTime, name: &GatewayName, entry: &KnownGateway) -> PeerStatus {
        let mut status = PeerStatus {
            name: name.to_string(),
            replica_id: entry
                .replica_id
                .map_or_else(String::new, |replica_id| replica_id.to_string()),
            left: entry.left,
            last_seen_ms: Some(entry.age_ms(now)),
            ..PeerStatus::default()
        };
        let linked = entry
            .replica_id
            .and_then(|replica_id| Some((replica_id, self.members.get(replica_id)?)));
        if let Some((replica_id, peer)) = linked.filter(|(_, peer)| peer.is_accepted()) {
            self.add_link(now, replica_id, peer, &mut status);
        }
        status
    }

    fn add_link(&self, now: MonoTime, replica_id: ReplicaId, peer: &Peer, status: &mut PeerStatus) {
        (status.linked, status.member, status.rtt_us) = (true, peer.member, peer.rtt_us);
        let Some(last) = peer.last else { return };
        status.last_seen_ms = Some(now.since_ms(last.at));
        status.phase = Some(last.phase);
        status.digest = last.digest.map(|digest| digest.to_string());
        status.vector = Some(format!("{:016x}", last.vector));
        let ops = self.logs.gateways.missing_from(now, replica_id);
        let (lag_ops, lag_ms) = ops.fold((0, 0), |(ops, most_ms), (of, seq, ms)| {
            (
                ops + seq.saturating_sub(self.logs.vector.seq(*of)),
                ms.max(most_ms),
            )
        });
        let (lag_feeds, feed_ms) = self
            .logs
            .feeds
            .missing_from(now, replica_id)
            .fold((0, 0), |(feeds, most_ms), (.., ms)| {
                (feeds + 1, ms.max(most_ms))
            });
        (status.lag_ops, status.lag_feeds) = (Some(lag_ops), Some(lag_feeds));
        status.lag_ms = Some(lag_ms.max(feed_ms));
        let theirs = self
            .observer
            .received
            .get(&replica_id)
            .and_then(|received| self.seen_by(received));
        status.their_lag_ops = theirs.as_ref().and_then(|seen| seen.lag_ops);
        status.their_lag_ms = theirs.and_then(|seen| seen.lag_ms);
        // The local clock was read with the last input.
        let wall_ms = i128::from(self.ctx.wall.0) + i128::from(now.since_ms(self.ctx.now));
        status.offset_ms = self.clock.offset_ms(now, wall_ms, replica_id);
    }

    /// Returns what a peer reported about this gateway.
    fn seen_by(&self, received: &Received) -> Option<PeerSeen> {
        received
            .summary
            .peers
            .iter()
            .find(|seen| seen.name == self.config.name.as_str())
            .cloned()
            .or_else(|| received.summary.omitted.map(OmittedPeers::row))
    }

    pub(crate) fn summary(&self, now: MonoTime) -> Summary {
        let (phase, counts) = (self.repair.phase(), self.logs.replica.counts());
        // Each gateway starts elsewhere, so that the samples of one second cover the mesh.
        let round = self.ctx.wall.0 / SUMMARY_MS + u64::from(self.ctx.replica_id.0 as u16);
        let (peers, omitted) = select_peers(self.peers(now), round);
        Summary {
            wall_ms: self.ctx.wall.0,
            phase,
            digest: (phase == Phase::Clean).then(|| self.logs.replica.digest().to_string()),
            vector: self.logs.vector.hash(),
            clock: self.clock.state(),
            clock_ahead_ms: self.clock_ahead_ms(),
            replica: ReplicaCounts {
                ops_applied: self.logs.ops_applied,
                ops_held: self.ops_held(),
                replica_ids: self.logs.vector.replica_ids().len() as u64,
                workers: counts.workers,
                holders: counts.holders,
                blocks: counts.blocks,
                log_bytes: self.log_bytes(),
                repairing: self.repair.is_running(),
            },
            counters: self.ctx.counters.clone(),
            routing: self.observer.routing.clone(),
            peers,
            workers: Vec::new(),
            feeds: self.events.seen(now),
            omitted,
            has_same_routing: false,
        }
    }

    pub(crate) fn view(&self, now: MonoTime) -> MeshView {
        let mut gateways = vec![self.own_report(now)];
        for (name, entry) in self
            .observer
            .directory
            .iter()
            .filter(|(name, _)| **name != self.config.name)
        {
            let Some((replica_id, received)) = entry.replica_id.and_then(|replica_id| {
                Some((replica_id, self.observer.received.get(&replica_id)?))
            }) else {
                continue;
            };
            gateways.push(GatewayReport {
                replica_id,
                name: name.clone(),
                summary: Arc::clone(&received.summary),
                age_ms: now.since_ms(received.at),
                workers: received.workers.share(now),
                feeds: received.feeds.share(now),
            });
        }
        let capacities = self
            .logs
            .replica
            .records()
            .map(|(worker, record)| (worker.clone(), record.capacity_tokens));
        MeshView {
            gateways,
            loads: self.loads.total(&self.members.live()),
            capacities: capacities.collect(),
        }
    }

    fn own_report(&self, now: MonoTime) -> GatewayReport {
        let mut summary = self.summary(now);
        // This report is not sent, so it can list all peers.
        summary.peers = self.peers(now).into_iter().map(PeerSeen::from).collect();
        summary.omitted = None;
        let ids = self.logs.replica.records().map(|(id, _)| id);
        let workers = ids.filter_map(|id| worker_seen(self.logs, id));
        GatewayReport {
            replica_id: self.ctx.replica_id,
            name: self.config.name.clone(),
            age_ms: 0,
            workers: Reported::new(workers.collect(), 0),
            feeds: Reported::new(std::mem::take(&mut summary.feeds), 0),
            summary: Arc::new(summary),
        }
    }
}

/// Selects the rows of a summary: all notable peers, and the sample of the others for this round.
fn select_peers(peers: Vec<PeerStatus>, round: u64) -> (Vec<PeerSeen>, Option<OmittedPeers>) {
    let (mut rows, others): (Vec<_>, Vec<_>) = peers.into_iter().partition(is_notable);
    let (mut left, mut others): (Vec<_>, Vec<_>) = others.into_iter().partition(|peer| peer.left);
    // If rows are cut, readers cannot tell their peers from the omitted ones. So none is omitted then.
    let is_cut = rows.len() + SUMMARY_PEERS_SAMPLED > SUMMARY_PEERS_MAX;
    let mut room = if is_cut {
        SUMMARY_PEERS_MAX
    } else {
        SUMMARY_PEERS_SAMPLED
    };
    for peers in [&mut others, &mut left] {
        let sampled = peers.len().min(room);
        let first = (round * sampled as u64).checked_rem(peers.len() as u64);
        peers.rotate_left(first.unwrap_or(0) as usize);
        rows.extend(peers.drain(..sampled));
        room -= sampled;
    }
    let oldest_ms = others.iter().filter_map(|peer| peer.last_seen_ms).max();
    let omitted = oldest_ms.filter(|_| !is_cut).map(|ms| OmittedPeers {
        count: others.len() as u16,
        last_seen_ms: ms as u16,
    });
    if is_cut {
        rows.sort_by_key(|peer| (peer.left, !peer.linked));
    }
    rows.truncate(SUMMARY_PEERS_MAX);
    (rows.into_iter().map(PeerSeen::from).collect(), omitted)
}

/// Returns whether a peer has a problem or has just left.
fn is_notable(peer: &PeerStatus) -> bool {
    if peer.left {
        // Gateways without a link to it would otherwise take the shutdown for a crash.
        return peer.last_seen_ms < Some(3 * SUMMARY_MS);
    }
    !peer.is_reachable()
        || (peer.lag_ops, peer.lag_ms) != (Some(0), Some(0))
        || peer
            .offset_ms
            .is_some_and(|ms| ms.unsigned_abs() > EPS_MS / 2)
}
