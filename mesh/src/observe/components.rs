//! Builds a node's reports on demand from the state of its components.
//!
//! - The *status* describes this node and its links.
//! - The *summary* is the compact report that is sent to peers once a second.
//! - The *view* combines the latest summaries of all gateways.
//!
//! Peers are listed from the *directory*, which also remembers gateways that are currently unreachable. Details about a
//! connected peer come from its last *exchange*, the periodic message with its clock, phase and version vector.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::{GatewayName, ReplicaId, ZoneName};

use crate::clock::MeshClock;
use crate::context::Context;
use crate::feeds::Feeds;
use crate::limits::{SEQ_MAX, SUMMARY_PEERS_MAX, SUMMARY_PEERS_SAMPLED, SUMMARY_PERIOD};
use crate::log::Logs;
use crate::members::{Members, Peer};
use crate::node_config::NodeConfig;
use crate::observe::directory::KnownGateway;
use crate::observe::observer::{Observer, summarize_worker};
use crate::phase::Phase;
use crate::repair::Repair;
use crate::reports::reported::Reported;
use crate::reports::status::{PeerStatus, Status};
use crate::reports::summary::{
    GatewayReport, MeshView, OmittedPeers, PeerSummary, ReplicaCounts, Summary,
};
use crate::soft_state::loads::Loads;
use crate::time::{MonoTime, micros, millis};

/// How long summaries keep announcing that a gateway shut down.
const ANNOUNCE_LEFT_FOR: Duration = SUMMARY_PERIOD.saturating_mul(3);

/// A read-only borrow of the node components that reports are built from.
pub(crate) struct Components<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) ctx: &'a Context,
    pub(crate) members: &'a Members,
    pub(crate) clock: &'a MeshClock,
    pub(crate) logs: &'a Logs,
    pub(crate) repair: &'a Repair,
    pub(crate) feeds: &'a Feeds,
    pub(crate) loads: &'a Loads,
    pub(crate) observer: &'a Observer,
}

impl Components<'_> {
    /// Returns the status of this node and of every gateway in its directory.
    pub(crate) fn status(&self, now: MonoTime) -> Status {
        let counts = self.replica_counts();
        let shares_name = self
            .members
            .live_names()
            .any(|name| *name == self.config.name);

        // The directory outlives replica IDs and mesh threads. A gateway that has lost known peers is partitioned.
        let knows_peers = self.members.has_accepted_any_peer
            || self.other_gateways().any(|(_, entry)| !entry.has_left);
        let expects_peers =
            self.config.expect_peers && !self.observer.directory.seeds_list_only_self();

        Status {
            name: self.config.name.to_string(),
            zone: self.config.zone.as_ref().map(ZoneName::to_string),
            replica_id: self.ctx.replica_id.to_string(),
            phase: self.repair.phase(),
            digest: self.digest_if_clean(),
            vector: format!("{:016x}", self.logs.vector.hash()),
            clock_ahead_ms: self.clock_ahead_ms(),
            workers: counts.workers,
            blocks: counts.blocks,
            ops_applied: counts.ops_applied,
            ops_held: counts.ops_held,
            log_bytes: counts.log_bytes,
            replica_ids: counts.replica_ids,
            repairing: counts.repairing,
            refused: self.members.refused_by_cluster.clone(),
            has_met_no_peer: expects_peers && !knows_peers,
            is_mesh_full: self.members.is_mesh_full(now),
            shares_name,
            peers: self.peer_statuses(now),
        }
    }

    /// Returns the replica's digest if the replica is clean. In any other phase, the digest is not comparable between
    /// gateways (R14).
    fn digest_if_clean(&self) -> Option<String> {
        let is_clean = self.repair.phase() == Phase::Clean;
        is_clean.then(|| self.logs.replica.digest().to_string())
    }

    fn clock_ahead_ms(&self) -> Option<i64> {
        self.clock.wall_ahead_ms(self.ctx.now, self.ctx.wall)
    }

    /// Returns size statistics for the replica and its op logs.
    fn replica_counts(&self) -> ReplicaCounts {
        let logs = self.logs;
        let counts = logs.replica.counts();

        ReplicaCounts {
            ops_applied: logs.ops_applied,
            ops_held: logs.gateways.held_ops() + logs.feeds.held_ops(),
            replica_ids: logs.vector.replica_ids().len() as u64,
            workers: counts.workers,
            holders: counts.holders,
            blocks: counts.blocks,
            log_bytes: (logs.gateways.retained_bytes() + logs.feeds.retained_bytes()) as u64,
            repairing: self.repair.is_running(),
        }
    }

    /// Returns the directory entries for all gateways except this one.
    fn other_gateways(&self) -> impl Iterator<Item = (&GatewayName, &KnownGateway)> {
        self.observer
            .directory
            .iter()
            .filter(|(name, _)| **name != self.config.name)
    }

    fn peer_statuses(&self, now: MonoTime) -> Vec<PeerStatus> {
        self.other_gateways()
            .map(|(name, entry)| self.peer_status(now, name, entry))
            .collect()
    }

    /// Returns the status of a gateway in the directory. Most fields are only known if the gateway is connected.
    fn peer_status(&self, now: MonoTime, name: &GatewayName, entry: &KnownGateway) -> PeerStatus {
        let mut status = PeerStatus {
            name: name.to_string(),
            left: entry.has_left,
            dropped_from_dns: self.observer.directory.is_excused_by_dns(now, name, entry),
            seed_record: entry.seed_record,
            last_seen_ms: Some(millis(entry.age(now))),
            ..PeerStatus::default()
        };

        // The replica ID is unknown if we have only heard of the gateway from others.
        let Some(replica_id) = entry.replica_id else {
            return status;
        };
        status.replica_id = replica_id.to_string();

        if let Some(peer) = self.members.get(replica_id)
            && peer.is_accepted()
        {
            self.add_link_status(now, replica_id, peer, &mut status);
        }
        status
    }

    /// Fills in the status fields that require a connection to the peer.
    fn add_link_status(
        &self,
        now: MonoTime,
        replica_id: ReplicaId,
        peer: &Peer,
        status: &mut PeerStatus,
    ) {
        status.linked = true;
        status.zone = peer.zone.as_ref().map(ZoneName::to_string);
        status.dropped_from_dns = false;
        status.member = peer.is_reported_up;
        status.rtt_us = peer.rtt.map(micros);
        status.quality = peer.quality;

        let Some(exchange) = peer.last_exchange else {
            return;
        };
        status.last_seen_ms = Some(now.since_ms(exchange.received_at));
        status.phase = Some(exchange.phase);
        status.digest = exchange.digest.map(|digest| digest.to_string());
        status.vector = Some(format!("{:016x}", exchange.vector_hash));

        self.add_replication_lag(now, replica_id, status);

        status.offset_ms = self
            .clock
            .peer_wall_ahead_ms(self.ctx.now, self.ctx.wall, replica_id);
    }

    /// Fills in how far this node is behind `peer`, and how far the peer says it is behind this node.
    fn add_replication_lag(&self, now: MonoTime, peer: ReplicaId, status: &mut PeerStatus) {
        let mut lag_ops = 0;
        let mut lag = Duration::ZERO;

        // The peer has a claim for each gateway log and KV event feed in which it reported being ahead of us.
        for (writer, peer_seq, behind_for) in self.logs.gateways.claims_by(now, peer) {
            // The peer chooses these numbers, and other peers would reject our summary if the sum were out of range.
            let missing_ops = peer_seq.saturating_sub(self.logs.vector.seq(*writer));
            lag_ops = SEQ_MAX.min(lag_ops + missing_ops);
            lag = behind_for.max(lag);
        }
        for (_, _, behind_for) in self.logs.feeds.claims_by(now, peer) {
            lag = behind_for.max(lag);
        }

        status.lag_ops = Some(lag_ops);
        status.lag_ms = Some(millis(lag));

        if let Some(row) = self.peer_view_of_local(peer) {
            status.their_lag_ops = row.lag_ops;
            status.their_lag_ms = row.lag_ms;
        }
    }

    /// Returns what a peer's latest summary says about this gateway, either by name or as one of the omitted healthy
    /// peers.
    fn peer_view_of_local(&self, peer: ReplicaId) -> Option<PeerSummary> {
        let summary = &self.observer.received.get(&peer)?.summary;
        let our_name = self.config.name.as_str();

        match summary.peers.iter().find(|row| row.name == our_name) {
            Some(row) => Some(row.clone()),
            None => summary.omitted.map(OmittedPeers::row),
        }
    }

    /// Returns this gateway's summary. The worker rows are left empty for the sender to fill in.
    pub(crate) fn summary(&self, now: MonoTime) -> Summary {
        // The peer sample rotates once a second. Each gateway starts at a different offset, so that together their
        // samples cover the mesh.
        let offset = u64::from(self.ctx.replica_id.0 as u16);
        let rotation = self.ctx.time.0 / millis(SUMMARY_PERIOD) + offset;

        // A new gateway with other seeds could not tell that DNS has dropped a peer, and would miss it.
        let mut peers = self.peer_statuses(now);
        peers.retain(|peer| !peer.dropped_from_dns);
        let (peers, omitted) = select_peers(peers, rotation);

        Summary {
            wall_ms: self.ctx.wall.0,
            phase: self.repair.phase(),
            digest: self.digest_if_clean(),
            vector: self.logs.vector.hash(),
            clock_ahead_ms: self.clock_ahead_ms(),
            replica: self.replica_counts(),
            counters: self.ctx.counters.clone(),
            routing: self.observer.routing.clone(),
            peers,
            workers: Vec::new(),
            feeds: self.feeds.summaries(now),
            omitted,
            has_same_routing: false,
            zone: self.config.zone.as_ref().map(|zone| zone.as_str().into()),
        }
    }

    /// Returns a report for this gateway and for each one that has sent a summary, along with every worker's total load
    /// and cache capacity.
    pub(crate) fn view(&self, now: MonoTime) -> MeshView {
        let mut gateways = vec![self.local_report(now)];
        for (name, entry) in self.other_gateways() {
            if let Some(replica_id) = entry.replica_id
                && let Some(received) = self.observer.received.get(&replica_id)
            {
                gateways.push(GatewayReport {
                    replica_id,
                    name: name.clone(),
                    summary: Arc::clone(&received.summary),
                    age_ms: now.since_ms(received.at),
                    workers: received.workers.snapshot(now),
                    feeds: received.feeds.snapshot(now),
                });
            }
        }

        let records = self.logs.replica.records();
        let capacities = records.map(|(worker, record)| (worker.clone(), record.capacity_tokens));
        let wall_ahead_ms = self.ctx.wall.0 as f64 - self.ctx.time.0 as f64;

        MeshView {
            wall_ahead_s: (wall_ahead_ms / 1e3).round() as i64,
            gateways,
            loads: self.loads.total(&self.members.live()),
            capacities: capacities.collect(),
            unlisted: self.loads.unlisted(&self.logs.replica).cloned().collect(),
        }
    }

    /// Returns this gateway's entry in the view. The entry does not have to fit in a frame, so it lists every peer and
    /// worker.
    fn local_report(&self, now: MonoTime) -> GatewayReport {
        let mut summary = self.summary(now);
        summary.peers = self
            .peer_statuses(now)
            .into_iter()
            .map(PeerSummary::from)
            .collect();
        summary.omitted = None;

        let records = self.logs.replica.records();
        let workers = records.filter_map(|(worker, _)| summarize_worker(self.logs, worker));
        let feeds = std::mem::take(&mut summary.feeds);

        let age_ms = 0;
        GatewayReport {
            replica_id: self.ctx.replica_id,
            name: self.config.name.clone(),
            age_ms,
            workers: Reported::new(workers.collect(), age_ms),
            feeds: Reported::new(feeds, age_ms),
            summary: Arc::new(summary),
        }
    }
}

/// Selects the peer rows for a summary: every notable peer, plus a sample of the others that depends on `rotation`.
/// Also returns an aggregate of the healthy peers that were left out.
fn select_peers(peers: Vec<PeerStatus>, rotation: u64) -> (Vec<PeerSummary>, Option<OmittedPeers>) {
    let (mut rows, others): (Vec<_>, Vec<_>) = peers.into_iter().partition(must_be_reported);
    let (mut departed, mut healthy): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|peer| peer.left);

    // Sample the healthy peers first, and use any remaining space for those that shut down a while ago.
    let may_overflow = rows.len() + SUMMARY_PEERS_SAMPLED > SUMMARY_PEERS_MAX;
    let mut space_left = if may_overflow {
        SUMMARY_PEERS_MAX
    } else {
        SUMMARY_PEERS_SAMPLED
    };
    for group in [&mut healthy, &mut departed] {
        if group.is_empty() {
            continue;
        }
        let sample_size = group.len().min(space_left);
        let start = rotation * sample_size as u64 % group.len() as u64;
        group.rotate_left(start as usize);
        rows.extend(group.drain(..sample_size));
        space_left -= sample_size;
    }

    let omitted = if may_overflow {
        // Keep connected peers first and departed ones last. Send no aggregate, because readers would assume that every
        // truncated peer is healthy.
        rows.sort_by_key(|peer| (peer.left, !peer.linked));
        rows.truncate(SUMMARY_PEERS_MAX);
        None
    } else {
        aggregate_omitted(&healthy)
    };

    debug_assert!(rows.len() <= SUMMARY_PEERS_MAX);
    (rows.into_iter().map(PeerSummary::from).collect(), omitted)
}

/// Aggregates the healthy peers that a summary leaves out. Returns `None` if there are none.
fn aggregate_omitted(peers: &[PeerStatus]) -> Option<OmittedPeers> {
    let last_seen_ms = peers.iter().filter_map(|peer| peer.last_seen_ms).max()?;
    Some(OmittedPeers {
        count: peers.len() as u16,
        last_seen_ms: last_seen_ms as u16,
    })
}

/// Returns whether a peer must be in every summary, because it has a problem or has just shut down.
fn must_be_reported(peer: &PeerStatus) -> bool {
    // Announce a shutdown, or gateways that had no link to the peer would mistake it for a crash.
    if peer.left {
        return peer
            .last_seen_ms
            .is_none_or(|ms| ms < millis(ANNOUNCE_LEFT_FOR));
    }

    let is_in_sync = peer.lag_ops == Some(0) && peer.lag_ms == Some(0);
    !peer.is_reachable() || !is_in_sync
}
