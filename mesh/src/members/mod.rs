//! The peer table: each peer's link state, and what it last reported.
//!
//! An *exchange* is the periodic message that carries a gateway's identity, clock, phase and version vector. A peer is:
//!
//! - *linked* while the transport has a connection to it,
//! - *accepted* once it has sent an exchange with the right cluster name, and
//! - *live* while it is accepted and the failure detector does not suspect it.
//!
//! A *donor* is a peer that supplies state in an anti-entropy repair session.

mod bulk;

use std::collections::BTreeMap;
use std::time::Duration;

use covey_crdt::digest::Digest;
use covey_crdt::id::{GatewayName, ReplicaId, ZoneName};

use self::bulk::BulkProgress;
use crate::context::Context;
use crate::limits::{GROUP_PEERS, MESH_FULL_TTL, RETRY_TIMEOUT};
use crate::phase::Phase;
use crate::reports::status::LinkQuality;
use crate::time::{MonoTime, millis};

/// Minimum number of round trips to wait before retrying a request.
const RETRY_ROUND_TRIPS: u32 = 2;
/// Minimum number of round trips to wait before treating a repair session or state transfer as stalled.
const STALL_ROUND_TRIPS: u32 = 8;

/// A linked peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Peer {
    /// The peer's gateway name, or `None` until the peer is accepted.
    pub(crate) name: Option<GatewayName>,
    /// The peer's zone, if it has one.
    pub(crate) zone: Option<ZoneName>,
    /// Whether the peer and this gateway are in different zones.
    pub(crate) is_remote: bool,
    /// Whether pushes are paused because the link's send queue is full.
    pub(crate) is_blocked: bool,
    /// The failure detector's latest verdict, if it has given one.
    pub(crate) is_reported_up: Option<bool>,
    pub(crate) last_exchange: Option<LastExchange>,
    pub(crate) rtt: Option<Duration>,
    pub(crate) quality: Option<LinkQuality>,
    /// When the peer became eligible to own KV event feeds, or `None` if it is not eligible.
    pub(crate) eligible_since: Option<MonoTime>,
    /// The peer should not be used as a donor before this time.
    avoid_until: Option<MonoTime>,
    /// The peer's digest at the last mismatch that led to a completed repair session.
    pub(crate) merged_digest: Option<Digest>,
    /// Whether the peer has accepted this gateway. Until it does, it ignores our requests.
    pub(crate) has_accepted_us: bool,
    /// When the last frame of any class arrived.
    pub(crate) heard_at: MonoTime,
    pub(crate) bulk: BulkProgress,
}

/// What a peer reported in its latest exchange.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastExchange {
    pub(crate) received_at: MonoTime,
    /// The peer's monotonic clock, which is echoed back so that the peer can measure the round trip.
    pub(crate) mono_us: u64,
    pub(crate) phase: Phase,
    pub(crate) digest: Option<Digest>,
    pub(crate) vector_hash: u64,
    /// Whether the peer can read any worker's KV events.
    pub(crate) reads_events: bool,
    /// Whether the peer is shutting down.
    pub(crate) is_leaving: bool,
}

impl Peer {
    pub(crate) const fn is_accepted(&self) -> bool {
        self.name.is_some()
    }

    pub(crate) fn is_live(&self) -> bool {
        self.is_accepted() && self.is_reported_up != Some(false)
    }

    /// Returns whether the peer can be asked to act as a donor.
    pub(crate) fn is_available(&self, now: MonoTime) -> bool {
        self.has_accepted_us
            && self.avoid_until.is_none_or(|until| until <= now)
            && !self.bulk.is_starved(now)
    }

    pub(crate) fn phase(&self) -> Option<Phase> {
        self.last_exchange.map(|exchange| exchange.phase)
    }

    /// Returns how long to wait for a reply from this peer before retrying.
    pub(crate) fn retry_timeout(&self) -> Duration {
        RETRY_TIMEOUT.max(self.round_trips(RETRY_ROUND_TRIPS))
    }

    /// Returns how long a session or transfer with this peer may stall: `base`, or longer on a slow link.
    pub(crate) fn stall_timeout(&self, base: Duration) -> Duration {
        base.max(self.round_trips(STALL_ROUND_TRIPS))
    }

    /// Returns the time for `count` round trips, rounded down to milliseconds like every timeout.
    fn round_trips(&self, count: u32) -> Duration {
        let total = self.rtt.unwrap_or_default() * count;
        Duration::from_millis(millis(total))
    }
}

/// All linked peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Members {
    pub(crate) peers: BTreeMap<ReplicaId, Peer>,
    /// The cluster name of the last peer that refused this gateway. Cleared when a peer is accepted.
    pub(crate) refused_by_cluster: Option<String>,
    /// Whether any peer has been accepted under the current replica ID.
    pub(crate) has_accepted_any_peer: bool,
    /// The last peer that refused this gateway because the mesh was full, and when it did so.
    pub(crate) mesh_full_refusal: Option<(ReplicaId, MonoTime)>,
}

impl Members {
    /// Adds a newly linked peer.
    pub(crate) fn add(&mut self, replica_id: ReplicaId) {
        debug_assert!(!self.peers.contains_key(&replica_id));
        self.peers.insert(replica_id, Peer::default());
    }

    pub(crate) fn remove(&mut self, replica_id: ReplicaId) {
        self.peers.remove(&replica_id);
    }

    /// Returns the mesh size in units of [`GROUP_PEERS`], at least 1. Traffic that grows quadratically with the mesh
    /// size is slowed down by this factor.
    pub(crate) fn size_factor(&self) -> u32 {
        self.peers.len().div_ceil(GROUP_PEERS).max(1) as u32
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

    /// Returns the peers that can currently receive pushes.
    pub(crate) fn writable(&self) -> Vec<ReplicaId> {
        self.select(|peer| peer.is_accepted() && !peer.is_blocked)
    }

    fn select(&self, predicate: impl Fn(&Peer) -> bool) -> Vec<ReplicaId> {
        self.peers
            .iter()
            .filter(|(_, peer)| predicate(peer))
            .map(|(replica_id, _)| *replica_id)
            .collect()
    }

    /// Returns the candidate donors: the available clean peers, or the dirty ones if none is clean.
    pub(crate) fn donors(&self, now: MonoTime) -> Vec<ReplicaId> {
        let clean = self.available_in_phase(Phase::Clean, now);
        if clean.is_empty() {
            self.available_in_phase(Phase::Dirty, now)
        } else {
            clean
        }
    }

    /// Returns the candidate donors for copying a whole replica: those in this gateway's zone, if there are any.
    pub(crate) fn bootstrap_donors(&self, now: MonoTime) -> Vec<ReplicaId> {
        let mut donors = self.donors(now);
        let is_local = |donor: &ReplicaId| !self.peers[donor].is_remote;
        if donors.iter().any(is_local) {
            donors.retain(is_local);
        }
        donors
    }

    fn available_in_phase(&self, phase: Phase, now: MonoTime) -> Vec<ReplicaId> {
        self.select(|peer| peer.is_available(now) && peer.phase() == Some(phase))
    }

    /// Marks a peer as unavailable for repair sessions until the given time.
    pub(crate) fn avoid_donor(&mut self, donor: ReplicaId, until: MonoTime) {
        if let Some(peer) = self.peers.get_mut(&donor) {
            peer.avoid_until = Some(until);
        }
    }

    /// Returns the digest of `donor` if the donor is available and that state was not already merged from any peer.
    pub(crate) fn unmerged_digest(&self, donor: ReplicaId, now: MonoTime) -> Option<Digest> {
        let donor = self.get(donor).filter(|peer| peer.is_available(now))?;
        let digest = donor.last_exchange?.digest?;
        let is_merged = self
            .peers
            .values()
            .any(|peer| peer.merged_digest == Some(digest));
        (!is_merged).then_some(digest)
    }

    /// Returns the names of the live peers.
    pub(crate) fn live_names(&self) -> impl Iterator<Item = &GatewayName> {
        self.peers
            .values()
            .filter(|peer| peer.is_live())
            .filter_map(|peer| peer.name.as_ref())
    }

    /// Returns a retry timeout that is long enough for the slowest peer.
    pub(crate) fn retry_timeout(&self) -> Duration {
        self.peers
            .values()
            .map(Peer::retry_timeout)
            .max()
            .unwrap_or(RETRY_TIMEOUT)
    }

    /// Returns whether bulk data from this node has yet to reach `peer`, as far as the peer has reported.
    pub(crate) fn is_delivering_bulk(&self, ctx: &Context, peer: ReplicaId) -> bool {
        let sent = ctx.bulk_sent.get(&peer).copied().unwrap_or(0);
        self.get(peer)
            .is_some_and(|peer| peer.bulk.acknowledged < sent)
    }

    /// Returns whether this gateway was recently refused because the mesh is full.
    pub(crate) fn is_mesh_full(&self, now: MonoTime) -> bool {
        self.mesh_full_refusal
            .is_some_and(|(peer, at)| now.since(at) < MESH_FULL_TTL && !self.is_accepted(peer))
    }
}
