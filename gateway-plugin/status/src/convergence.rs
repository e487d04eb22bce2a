//! Whether replicas are known to be equal at one moment. Upholds I12: a silent peer is never equal.

use covey_mesh::status::{LAST_SEEN_MS_MAX, PeerStatus, Phase, Status};

use crate::GatewayView;
use crate::text::{duration, sync_state};

/// Replicas count as equal if no op has been missing for this many milliseconds: traffic is always in flight.
pub const LAG_MS_MAX: u64 = 1_000;

/// Returns why the replica of a gateway and those of its peers are not known to be equal now; `None` if they are.
#[must_use]
pub fn difference(status: &Status) -> Option<String> {
    if status.phase != Phase::Clean {
        return Some(format!("{} is {}", status.name, sync_state(status.phase)));
    }
    let mut present = status.peers.iter().filter(|peer| !peer.left);
    let peer = present.find(|peer| is_silent(peer) || !is_equal(status, peer))?;
    Some(format!("{} {}", peer.name, reason(peer)))
}

/// Returns the same for the simulator, which has the reports of all gateways.
pub(super) fn difference_of_all(gateways: &[GatewayView]) -> Option<String> {
    let present = || gateways.iter().filter(|row| !row.left);
    if let Some(row) = present().find(|row| row.phase != Some(Phase::Clean)) {
        let phase = row.phase.map_or("not running", sync_state);
        return Some(format!("{} is {phase}", row.name));
    }
    let row = present().find(|row| row.group != Some(0))?;
    Some(format!(
        "the replica of {} differs from most others",
        row.name
    ))
}

/// Returns the reason why a peer is not equal.
fn reason(peer: &PeerStatus) -> String {
    match (peer.linked, peer.phase) {
        (false, _) => "is not connected".to_owned(),
        _ if is_silent(peer) => {
            let ms = peer.last_seen_ms.unwrap_or(0);
            format!("has not replied for {}", duration(ms))
        }
        (true, Some(phase @ (Phase::Joining | Phase::Dirty))) => {
            format!("is {}", sync_state(phase))
        }
        (true, _) => match (peer.their_lag_ops, peer.lag_ops) {
            (Some(ops), _) if ops > 0 => format!("is missing {ops} updates"),
            (_, Some(ops)) if ops > 0 => format!("has {ops} updates that this gateway is missing"),
            _ => "has not reported its state yet".to_owned(),
        },
    }
}

fn is_silent(peer: &PeerStatus) -> bool {
    peer.last_seen_ms.is_some_and(|ms| ms > LAST_SEEN_MS_MAX)
}

/// Returns whether the peer is clean and equal, except for ops in flight.
fn is_equal(status: &Status, peer: &PeerStatus) -> bool {
    let same_ops = peer.vector.as_deref() == Some(status.vector.as_str());
    let same = same_ops && peer.digest.is_some() && peer.digest == status.digest;
    let recent = |lag: Option<u64>| lag.is_some_and(|ms| ms < LAG_MS_MAX);
    let close = !same_ops && recent(peer.lag_ms) && recent(peer.their_lag_ms);
    peer.linked && peer.phase == Some(Phase::Clean) && (same || close)
}

#[cfg(test)]
mod tests;
