//! Peers: links, acceptance, liveness, and what each peer reported with its last exchange.
//!
//! A peer is *linked* while the transport has a connection, *accepted* after its first exchange with the same cluster
//! name, and *live* while the failure detector does not suspect it.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::digest::Digest;
use covey_crdt::id::{GatewayName, ReplicaId};

use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{
    EXCHANGE_MS, EXCHANGE_PEERS, GROUP_PEERS, HEARTBEAT_MS, MESH_FULL_MS, RETRY_MS, STUCK_MS,
};
use crate::phase::Phase;

/// A linked peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Peer {
    /// Its name; `None` until it is accepted.
    pub(crate) name: Option<GatewayName>,
    /// Whether its push queue is full.
    pub(crate) is_blocked: bool,
    /// Last report of the failure detector.
    pub(crate) member: Option<bool>,
    /// Content of its last exchange.
    pub(crate) last: Option<LastExchange>,
    pub(crate) rtt_us: Option<u64>,
    /// Time since which it could own feeds.
    pub(crate) fit_since: Option<MonoTime>,
    /// Time before which it is not a donor.
    pub(crate) avoid_until: Option<MonoTime>,
    /// Digest of a state of the peer that a repair session has merged completely.
    pub(crate) merged: Option<Digest>,
    /// The own digest and the peer's while they differ, and the time since which neither has changed.
    difference: Option<([Digest; 2], MonoTime)>,
    exchange_at: MonoTime,
    /// Whether the peer has accepted this gateway. Before, it ignores all requests.
    pub(crate) has_accepted: bool,
    /// The part of the own vector that was sent on this link.
    pub(crate) sent: SentVersionVector,
}

/// Content of a peer's last exchange.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastExchange {
    pub(crate) at: MonoTime,
    /// The peer's monotonic clock.
    pub(crate) mono_us: u64,
    pub(crate) phase: Phase,
    pub(crate) digest: Option<Digest>,
    /// Hash of the peer's vector.
    pub(crate) vector: u64,
    /// Whether the peer can read engine events.
    pub(crate) reads_events: bool,
    /// Whether the peer shuts down.
    pub(crate) leaves: bool,
}

/// Versions of the own vector up to which entries were sent on a link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SentVersionVector {
    pub(crate) replica_ids: u64,
    /// All feeds.
    pub(crate) feeds: u64,
    /// Feeds that this gateway reads.
    pub(crate) own_feeds: u64,
    /// Time from which entries of all feeds are sent again.
    pub(crate) feeds_at: MonoTime,
}

impl Peer {
    pub(crate) const fn is_accepted(&self) -> bool {
        self.name.is_some()
    }

    pub(crate) fn is_live(&self) -> bool {
        self.is_accepted() && self.member != Some(false)
    }

    /// Returns whether the peer can be a donor now.
    pub(crate) fn is_available(&self, now: MonoTime) -> bool {
        self.has_accepted && self.avoid_until.is_none_or(|until| until <= now)
    }

    pub(crate) fn phase(&self) -> Option<Phase> {
        self.last.map(|last| last.phase)
    }

    /// Records the digests of the two replicas if they differ. Returns whether neither has changed for [`STUCK_MS`].
    pub(crate) fn track_difference(&mut self, digests: Option<[Digest; 2]>, now: MonoTime) -> bool {
        if self.difference.map(|(known, _)| known) != digests {
            self.difference = digests.map(|digests| (digests, now));
        }
        self.difference
            .is_some_and(|(_, since)| now.since_ms(since) >= STUCK_MS)
    }

    /// Returns the time to wait for a reply in milliseconds: `least`, or a number of round trips.
    pub(crate) fn timeout_ms(&self, least: u64, round_trips: u64) -> u64 {
        least.max(self.rtt_us.unwrap_or(0) * round_trips / 1_000)
    }
}

/// All linked peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Members {
    pub(crate) peers: BTreeMap<ReplicaId, Peer>,
    /// The peers by the time of their next exchange. Every turn looks at the first.
    exchanges: BTreeSet<(MonoTime, ReplicaId)>,
    /// Cluster name of a peer that refused this gateway, until a peer accepts it.
    pub(crate) refused: Option<String>,
    /// Whether a peer was accepted under this replica ID.
    pub(crate) has_met: bool,
    /// The last peer that had no room for this gateway, and the time of its refusal.
    pub(crate) full_peer: Option<(ReplicaId, MonoTime)>,
}

impl Members {
    /// Adds a peer that is not linked yet. Its first exchange is due at once.
    pub(crate) fn add(&mut self, replica_id: ReplicaId, now: MonoTime) {
        self.peers.insert(replica_id, Peer::default());
        self.schedule_exchange(replica_id, now);
    }

    pub(crate) fn remove(&mut self, replica_id: ReplicaId) {
        if let Some(peer) = self.peers.remove(&replica_id) {
            self.exchanges.remove(&(peer.exchange_at, replica_id));
        }
    }

    /// Sets the time of the next exchange with a peer.
    pub(crate) fn schedule_exchange(&mut self, replica_id: ReplicaId, at: MonoTime) {
        if let Some(peer) = self.peers.get_mut(&replica_id) {
            self.exchanges.remove(&(peer.exchange_at, replica_id));
            self.exchanges.insert((at, replica_id));
            peer.exchange_at = at;
        }
    }

    /// Returns the number of groups of peers, at least 1. Periods of traffic that grows with the square of the mesh are
    /// multiplied by it.
    pub(crate) fn groups(&self) -> u64 {
        self.peers.len().div_ceil(GROUP_PEERS).max(1) as u64
    }

    pub(crate) fn get(&self, replica_id: ReplicaId) -> Option<&Peer> {
        self.peers.get(&replica_id)
    }

    pub(crate) fn is_accepted(&self, replica_id: ReplicaId) -> bool {
        self.peers.get(&replica_id).is_some_and(Peer::is_accepted)
    }

    pub(crate) fn is_live(&self, replica_id: ReplicaId) -> bool {
        self.peers.get(&replica_id).is_some_and(Peer::is_live)
    }

    pub(crate) fn accepted(&self) -> Vec<ReplicaId> {
        self.select(Peer::is_accepted)
    }

    pub(crate) fn live(&self) -> Vec<ReplicaId> {
        self.select(Peer::is_live)
    }

    /// Returns the peers that receive pushes.
    pub(crate) fn open(&self) -> Vec<ReplicaId> {
        self.select(|peer| peer.is_accepted() && !peer.is_blocked)
    }

    fn select(&self, fits: impl Fn(&Peer) -> bool) -> Vec<ReplicaId> {
        self.peers
            .iter()
            .filter(|(_, peer)| fits(peer))
            .map(|(replica_id, _)| *replica_id)
            .collect()
    }

    /// Returns the peers that can be donors: clean ones if there are any.
    pub(crate) fn donors(&self, now: MonoTime) -> Vec<ReplicaId> {
        let ready = |phase| {
            self.select(|peer: &Peer| peer.is_available(now) && peer.phase() == Some(phase))
        };
        let clean = ready(Phase::Clean);
        if clean.is_empty() {
            ready(Phase::Dirty)
        } else {
            clean
        }
    }

    /// Returns the digest of an available peer, unless a repair session has merged a state with this digest.
    pub(crate) fn unmerged(&self, donor: ReplicaId, now: MonoTime) -> Option<Digest> {
        let donor = self.get(donor).filter(|peer| peer.is_available(now))?;
        let digest = donor.last?.digest?;
        let is_merged = self.peers.values().any(|peer| peer.merged == Some(digest));
        (!is_merged).then_some(digest)
    }

    /// Returns the names of the live gateways without this one.
    pub(crate) fn live_names(&self) -> impl Iterator<Item = &GatewayName> {
        self.peers
            .values()
            .filter(|peer| peer.is_live())
            .filter_map(|peer| peer.name.as_ref())
    }

    /// Returns the time after which an unanswered request is repeated, in milliseconds.
    pub(crate) fn retry_ms(&self) -> u64 {
        self.peers
            .values()
            .map(|peer| peer.timeout_ms(RETRY_MS, 2))
            .max()
            .unwrap_or(RETRY_MS)
    }

    /// Returns the time of the next exchange.
    pub(crate) fn next_exchange(&self) -> Option<MonoTime> {
        self.exchanges.first().map(|(at, _)| *at)
    }

    /// Returns whether the mesh has recently had no room for this gateway.
    pub(crate) fn is_mesh_full(&self, now: MonoTime) -> bool {
        self.full_peer
            .is_some_and(|(peer, at)| now.since_ms(at) < MESH_FULL_MS && !self.is_accepted(peer))
    }

    /// Returns the period of exchanges while the replica changes. Both their number and their size grow with the mesh.
    fn exchange_ms(&self) -> u64 {
        EXCHANGE_MS
            * (self.peers.len().div_ceil(EXCHANGE_PEERS) as u64)
                .clamp(1, HEARTBEAT_MS / EXCHANGE_MS)
    }

    /// Makes the exchanges with all joining peers due.
    pub(crate) fn exchange_with_joining(&mut self, now: MonoTime) {
        for peer in self.select(|peer| peer.phase() == Some(Phase::Joining)) {
            self.schedule_exchange(peer, now);
        }
    }

    /// Spreads the exchanges that wait for a heartbeat over the next period.
    pub(crate) fn resume_exchanges(&mut self, ctx: &mut Context) {
        let period_ms = self.exchange_ms();
        for peer in self.select(|peer| peer.exchange_at > ctx.now.plus_ms(period_ms)) {
            let delay_ms = 1 + ctx.random() % period_ms;
            self.schedule_exchange(peer, ctx.now.plus_ms(delay_ms));
        }
    }

    /// Returns the peers with a due exchange, and schedules the next exchanges: at `heartbeat`, if they can wait.
    pub(crate) fn due_exchanges(
        &mut self,
        ctx: &mut Context,
        heartbeat: Option<MonoTime>,
    ) -> Vec<ReplicaId> {
        let due = self.exchanges.iter().take_while(|(at, _)| *at <= ctx.now);
        let mut due: Vec<_> = due.map(|(_, replica_id)| *replica_id).collect();
        due.sort_unstable();
        for replica_id in &due {
            let at = heartbeat.unwrap_or_else(|| ctx.jittered(self.exchange_ms()));
            self.schedule_exchange(*replica_id, at);
        }
        due
    }
}
