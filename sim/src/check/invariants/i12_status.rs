//! I12: a node's status matches the simulator's ground truth, and unknown values are `None`.
//!
//! What a node reports about itself must be true now. It learns about its peers from *exchanges*, periodic messages
//! with the sender's phase, digest (state hash) and version vector. What it reports about a peer must therefore have
//! been true when that peer sent its last exchange.

use std::collections::BTreeMap;

use covey_crdt::digest::Digest;
use covey_mesh::node::Node;
use covey_mesh::status::{PeerStatus, Phase, Status};

use super::Violation;

/// A replica's phase, digest and version vector at one point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaSnapshot {
    /// Whether the replica is joining, clean (its version vector describes its state exactly) or dirty.
    pub phase: Phase,
    /// The state hash.
    pub digest: Digest,
    /// The version vector's hash.
    pub vector: u64,
}

impl ReplicaSnapshot {
    /// Captures the current values of `node`.
    #[must_use]
    pub fn from_node(node: &Node) -> Self {
        Self {
            phase: node.phase(),
            digest: node.replica().digest(),
            vector: node.vector().hash(),
        }
    }

    /// Returns the digest as it should appear in a status. Only clean replicas report one.
    #[must_use]
    pub fn reported_digest(&self) -> Option<String> {
        (self.phase == Phase::Clean).then(|| self.digest.to_string())
    }
}

/// The ground truth about one of a node's peers.
#[derive(Clone, Debug, Default)]
pub struct PeerTruth {
    /// The states that the peer may have been in when it sent the last exchange that the node received. Empty if
    /// unknown.
    pub snapshots: Vec<ReplicaSnapshot>,
    /// Whether the two are connected, or were disconnected too recently for the node to notice.
    pub may_be_linked: bool,
    /// The number of ops that the peer has applied and the node has not. `None` if old entries were dropped from their
    /// version vectors.
    pub lag_ops: Option<u64>,
    /// The hash of the peer's current version vector.
    pub vector: Option<u64>,
}

/// The ground truth about a node and its peers.
#[derive(Clone, Debug)]
pub struct StatusTruth {
    /// The node's current state.
    pub local: ReplicaSnapshot,
    /// The number of ops written anywhere in the mesh that the node has not applied.
    pub unapplied: u64,
    /// The peers, keyed by replica ID as 32 hex digits.
    pub peers: BTreeMap<String, PeerTruth>,
}

/// Compares a node's status with the ground truth.
#[must_use]
pub fn check(status: &Status, truth: &StatusTruth) -> Vec<Violation> {
    let mut mismatches = local_mismatches(status, truth);

    let unknown_peer = PeerTruth::default();
    for peer in &status.peers {
        let peer_truth = truth.peers.get(&peer.replica_id).unwrap_or(&unknown_peer);
        if let Some(description) = peer_mismatch(peer, peer_truth) {
            mismatches.push(format!("peer {}: {description}", peer.name));
        }
    }

    Violation::for_each("I12", &format!("status of {}", status.name), mismatches)
}

/// Describes each wrong value that the node reports about itself.
fn local_mismatches(status: &Status, truth: &StatusTruth) -> Vec<String> {
    let mut mismatches = Vec::new();

    let phase = truth.local.phase;
    if status.phase != phase {
        mismatches.push(format!("the phase is {phase:?}, not {:?}", status.phase));
    }

    let digest = truth.local.reported_digest();
    if status.digest != digest {
        mismatches.push(format!("the digest is {digest:?}, not {:?}", status.digest));
    }

    let vector = format_hash(truth.local.vector);
    if status.vector != vector {
        mismatches.push(format!("the vector is {vector}, not {}", status.vector));
    }

    // Held ops were received but cannot be applied yet, so they are a subset of the unapplied ops.
    if status.ops_held > truth.unapplied {
        mismatches.push(format!(
            "{} ops are reported as held, but only {} are unapplied",
            status.ops_held, truth.unapplied
        ));
    }
    mismatches
}

/// Formats a version vector's hash as it appears in a status.
fn format_hash(vector: u64) -> String {
    format!("{vector:016x}")
}

/// Describes the first wrong value that the node reports about `peer`, if any.
fn peer_mismatch(peer: &PeerStatus, truth: &PeerTruth) -> Option<String> {
    if peer.last_seen_ms.is_none() {
        let has_values = peer.phase.is_some()
            || peer.digest.is_some()
            || peer.vector.is_some()
            || peer.lag_ops.is_some();
        return has_values.then(|| "peer state is reported before the first exchange".to_owned());
    }

    // Without a link, the node may learn from other gateways when the peer was last seen, but not the peer's state.
    if !peer.linked {
        let has_values = peer.phase.is_some();
        return has_values.then(|| "peer state is reported without a link".to_owned());
    }
    if !truth.may_be_linked {
        return Some("the peer is reported as linked, but there is no connection".to_owned());
    }

    let was_true = truth.snapshots.iter().any(|snapshot| {
        peer.phase == Some(snapshot.phase)
            && peer.digest == snapshot.reported_digest()
            && peer.vector == Some(format_hash(snapshot.vector))
    });
    if !truth.snapshots.is_empty() && !was_true {
        return Some(format!(
            "phase {:?}, digest {:?} and vector {:?} are reported, but the peer sent them in state {:?}",
            peer.phase, peer.digest, peer.vector, truth.snapshots
        ));
    }

    lag_mismatch(peer, truth)
}

/// Checks how many ops the node claims to be behind `peer`.
///
/// Version vectors only grow, so the reported lag may be too small but never too large. The lag must be exact if the
/// peer's vector has not changed since its last exchange.
fn lag_mismatch(peer: &PeerStatus, truth: &PeerTruth) -> Option<String> {
    let current_vector = truth.vector?;
    let actual = truth.lag_ops?;
    let reported = peer.lag_ops?;

    let is_current = peer.vector == Some(format_hash(current_vector));
    let is_wrong = reported > actual || (is_current && reported != actual);
    is_wrong.then(|| {
        format!("{reported} of the peer's ops are reported as missing, but {actual} are missing")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: ReplicaSnapshot = ReplicaSnapshot {
        phase: Phase::Clean,
        digest: Digest(7),
        vector: 70,
    };

    /// Returns a true status with one peer that has sent an exchange and one that has not.
    fn sound() -> (Status, StatusTruth) {
        let reachable = PeerStatus {
            name: "gw-1".to_owned(),
            replica_id: "1".to_owned(),
            linked: true,
            last_seen_ms: Some(90),
            phase: Some(Phase::Clean),
            digest: Some(Digest(8).to_string()),
            vector: Some(format_hash(80)),
            lag_ops: Some(3),
            ..PeerStatus::default()
        };
        let unreachable = PeerStatus {
            name: "gw-2".to_owned(),
            replica_id: "2".to_owned(),
            ..PeerStatus::default()
        };
        let status = Status {
            name: "gw-0".to_owned(),
            phase: Phase::Clean,
            digest: Some(Digest(7).to_string()),
            vector: format_hash(70),
            ops_held: 2,
            peers: vec![reachable, unreachable],
            ..Status::default()
        };
        let peer = PeerTruth {
            snapshots: vec![ReplicaSnapshot {
                phase: Phase::Clean,
                digest: Digest(8),
                vector: 80,
            }],
            may_be_linked: true,
            lag_ops: Some(4),
            vector: Some(81),
        };
        (
            status,
            StatusTruth {
                local: CLEAN,
                unapplied: 2,
                peers: BTreeMap::from([("1".to_owned(), peer)]),
            },
        )
    }

    fn is_found(change: impl Fn(&mut Status, &mut StatusTruth)) -> bool {
        let (mut status, mut truth) = sound();
        assert_eq!(check(&status, &truth), []);
        change(&mut status, &mut truth);
        let found = check(&status, &truth);
        assert!(found.iter().all(|violation| violation.invariant == "I12"));
        !found.is_empty()
    }

    #[test]
    fn wrong_values_about_the_node_are_found() {
        assert!(is_found(|status, _| status.phase = Phase::Dirty));
        assert!(
            is_found(|status, _| status.digest = None),
            "a clean replica has a digest"
        );
        assert!(
            is_found(|_, truth| truth.local.phase = Phase::Dirty),
            "a dirty replica has none"
        );
        assert!(is_found(|status, _| status.vector = format_hash(71)));
        assert!(is_found(|status, _| status.ops_held = 3));
    }

    #[test]
    fn wrong_values_about_a_peer_are_found() {
        assert!(is_found(
            |status, _| status.peers[0].phase = Some(Phase::Dirty)
        ));
        assert!(is_found(
            |status, _| status.peers[0].digest = Some(Digest(9).to_string())
        ));
        assert!(is_found(|status, _| status.peers[0].digest = None));
        assert!(is_found(
            |status, _| status.peers[0].vector = Some(format_hash(99))
        ));
        assert!(is_found(|_, truth| truth
            .peers
            .get_mut("1")
            .expect("a peer")
            .may_be_linked = false));
        assert!(
            is_found(|status, _| status.peers[0].lag_ops = Some(5)),
            "more than are missing"
        );
        assert!(
            is_found(|_, truth| truth.peers.get_mut("1").expect("a peer").vector = Some(80)),
            "the vector is current, and the lag differs"
        );
    }

    #[test]
    fn values_before_the_first_exchange_are_found() {
        assert!(is_found(|status, _| status.peers[1].lag_ops = Some(0)));
        assert!(is_found(
            |status, _| status.peers[1].phase = Some(Phase::Joining)
        ));
    }
}
