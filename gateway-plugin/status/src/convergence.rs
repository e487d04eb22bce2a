//! Decides whether the gateways' replicas are in sync right now, and explains why not.
//!
//! A replica's version vector lists the ops (updates) that it has applied, and its digest is a hash of its state. Only
//! *clean* replicas can be compared: those whose version vector describes their state exactly.
//!
//! A silent peer never counts as in sync. This upholds I12: a displayed value is either current or shown as unknown.

use covey_mesh::status::{LAST_SEEN_MS_MAX, PeerStatus, Phase, Status};

use crate::GatewayView;
use crate::text::{duration, sync_state};

/// Replicas count as in sync while they lag by less than this many milliseconds. Under load, some ops are always in
/// flight.
pub const LAG_MS_MAX: u64 = 1_000;
/// A lost op takes about this many round trips to replace, which gateways in different zones are allowed in addition.
const RECOVERY_ROUND_TRIPS: u64 = 2;
/// No distance explains a longer round trip than this, so congestion cannot excuse itself.
const DISTANCE_RTT_MS_MAX: u64 = 500;

/// Returns the lag, in milliseconds, from which two gateways in these zones are out of sync.
pub(crate) fn lag_ms_max(zones: [Option<&str>; 2], rtt_us: Option<u64>) -> u64 {
    let is_distant = matches!(zones, [Some(one), Some(other)] if one != other);
    if !is_distant {
        return LAG_MS_MAX;
    }

    let rtt_ms = rtt_us.unwrap_or(0) / 1_000;
    LAG_MS_MAX + RECOVERY_ROUND_TRIPS * rtt_ms.min(DISTANCE_RTT_MS_MAX)
}

/// Returns the round-trip time to a peer in microseconds: the transport's measurement, or else the latest exchange's.
#[must_use]
pub fn peer_rtt_us(peer: &PeerStatus) -> Option<u64> {
    peer.quality.map(|quality| quality.rtt_us).or(peer.rtt_us)
}

/// Explains why a gateway is not known to be in sync with all its peers. Returns `None` if it is in sync.
#[must_use]
pub fn out_of_sync_reason(status: &Status) -> Option<String> {
    if status.phase != Phase::Clean {
        return Some(format!("{} is {}", status.name, sync_state(status.phase)));
    }

    let mut members = status.peers.iter().filter(|peer| peer.is_expected());
    let peer = members.find(|peer| is_silent(peer) || !is_in_sync(status, peer))?;
    Some(format!("{} {}", peer.name, describe_out_of_sync(peer)))
}

/// Explains why the mesh is not in sync, from the simulator's global view. Returns `None` if it is in sync.
pub(super) fn mesh_out_of_sync_reason(gateways: &[GatewayView]) -> Option<String> {
    let mut members = gateways.iter().filter(|row| !row.left);
    if let Some(row) = members.clone().find(|row| row.phase != Some(Phase::Clean)) {
        let state = row.phase.map_or("not running", sync_state);
        return Some(format!("{} is {state}", row.name));
    }

    // Group 0 is the largest set of matching replicas.
    let outlier = members.find(|row| row.group != Some(0))?;
    Some(format!(
        "{}'s replica differs from most others",
        outlier.name
    ))
}

/// Says why a peer is out of sync, as a phrase that follows the peer's name.
fn describe_out_of_sync(peer: &PeerStatus) -> String {
    if !peer.linked {
        return "is not connected".to_owned();
    }
    if is_silent(peer) {
        let silent_ms = peer.last_seen_ms.unwrap_or(0);
        return format!("has not replied for {}", duration(silent_ms));
    }
    if let Some(phase @ (Phase::Joining | Phase::Dirty)) = peer.phase {
        return format!("is {}", sync_state(phase));
    }

    match (peer.their_lag_ops, peer.lag_ops) {
        (Some(ops), _) if ops > 0 => format!("is missing {ops} updates"),
        (_, Some(ops)) if ops > 0 => format!("has {ops} updates that this gateway is missing"),
        _ => "has not reported its state yet".to_owned(),
    }
}

fn is_silent(peer: &PeerStatus) -> bool {
    peer.last_seen_ms.is_some_and(|ms| ms > LAST_SEEN_MS_MAX)
}

/// Returns whether the peer's replica matches ours, apart from ops in flight.
fn is_in_sync(status: &Status, peer: &PeerStatus) -> bool {
    if !peer.linked || peer.phase != Some(Phase::Clean) {
        return false;
    }

    let has_same_ops = peer.vector.as_deref() == Some(status.vector.as_str());
    if has_same_ops {
        return peer.digest.is_some() && peer.digest == status.digest;
    }

    // The digests are bound to differ while ops are in flight, so go by the lag instead.
    let zones = [status.zone.as_deref(), peer.zone.as_deref()];
    let limit_ms = lag_ms_max(zones, peer_rtt_us(peer));
    peer.lag_ms.is_some_and(|ms| ms < limit_ms) && peer.their_lag_ms.is_some_and(|ms| ms < limit_ms)
}

#[cfg(test)]
mod tests;
