//! I12: the status of a node agrees with the simulator within one exchange interval, and unknown values are `None`.
//! Values about the node itself must be true now. Values about a peer must have been true when the peer sent its last
//! exchange.

use std::collections::BTreeMap;

use covey_crdt::digest::Digest;
use covey_mesh::node::Node;
use covey_mesh::status::{PeerStatus, Phase, Status};

use super::Violation;

/// Phase, digest and vector of a replica at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaMoment {
    /// Its phase.
    pub phase: Phase,
    /// Its digest.
    pub digest: Digest,
    /// The hash of its vector.
    pub vector: u64,
}

impl ReplicaMoment {
    /// Returns the present values of a node.
    #[must_use]
    pub fn of(node: &Node) -> Self {
        Self {
            phase: node.phase(),
            digest: node.replica().digest(),
            vector: node.vector().hash(),
        }
    }

    /// Returns the digest that the node may report.
    #[must_use]
    pub fn reported_digest(&self) -> Option<String> {
        (self.phase == Phase::Clean).then(|| self.digest.to_string())
    }
}

/// True values about a peer.
#[derive(Clone, Debug, Default)]
pub struct PeerTruth {
    /// Its values when it sent the last exchange that the node received; empty if unknown.
    pub moments: Vec<ReplicaMoment>,
    /// Whether there is a connection, or the node cannot have noticed its end yet.
    pub may_be_linked: bool,
    /// Ops that the peer has applied and the node has not; `None` if their vectors were cut.
    pub lag_ops: Option<u64>,
    /// The hash of its present vector.
    pub vector: Option<u64>,
}

/// True values about a node and its peers.
#[derive(Clone, Debug)]
pub struct StatusTruth {
    /// The node.
    pub own: ReplicaMoment,
    /// Ops that were written and that the node has not applied.
    pub unapplied: u64,
    /// Peers by replica ID, 32 hex digits.
    pub peers: BTreeMap<String, PeerTruth>,
}

/// Compares a status with the true values.
#[must_use]
pub fn check(status: &Status, truth: &StatusTruth) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut wrong = |what: String| {
        found.push(Violation::new(
            "I12",
            format!("status of {}: {what}", status.name),
        ))
    };
    if status.phase != truth.own.phase {
        wrong(format!(
            "the phase is {:?}, not {:?}",
            truth.own.phase, status.phase
        ));
    }
    let digest = truth.own.reported_digest();
    if status.digest != digest {
        wrong(format!("the digest is {digest:?}, not {:?}", status.digest));
    }
    if status.vector != hash(truth.own.vector) {
        wrong(format!(
            "the vector is {}, not {}",
            hash(truth.own.vector),
            status.vector
        ));
    }
    if status.ops_held > truth.unapplied {
        wrong(format!(
            "{} ops are held, but only {} are not applied",
            status.ops_held, truth.unapplied
        ));
    }
    for peer in &status.peers {
        let unknown = PeerTruth::default();
        let truth = truth.peers.get(&peer.replica_id).unwrap_or(&unknown);
        if let Some(what) = wrong_peer(peer, truth) {
            wrong(format!("peer {}: {what}", peer.name));
        }
    }
    found
}

fn hash(vector: u64) -> String {
    format!("{vector:016x}")
}

fn wrong_peer(peer: &PeerStatus, truth: &PeerTruth) -> Option<String> {
    if peer.last_seen_ms.is_none() {
        let has_values = peer.phase.is_some()
            || peer.digest.is_some()
            || peer.vector.is_some()
            || peer.lag_ops.is_some();
        return has_values.then(|| "values are known before the first exchange".to_owned());
    }
    if peer.linked && !truth.may_be_linked {
        return Some("it is reported as linked, but there is no connection".to_owned());
    }
    let matches = |moment: &ReplicaMoment| {
        peer.phase == Some(moment.phase)
            && peer.digest == moment.reported_digest()
            && peer.vector == Some(hash(moment.vector))
    };
    // The values of a peer without a link are unknown, and other gateways may report when they received its last
    // exchange.
    if !peer.linked {
        return peer
            .phase
            .is_some()
            .then(|| "values are known without a link".to_owned());
    }
    if !truth.moments.is_empty() && !truth.moments.iter().any(matches) {
        return Some(format!(
            "phase {:?}, digest {:?} and vector {:?} are reported; when it sent them, it had {:?}",
            peer.phase, peer.digest, peer.vector, truth.moments
        ));
    }
    wrong_lag(peer, truth)
}

/// Vectors only grow, so the reported lag can be too small but not too large. It is exact if the peer's vector has not
/// changed since its last exchange.
fn wrong_lag(peer: &PeerStatus, truth: &PeerTruth) -> Option<String> {
    let (now, actual, lag) = (truth.vector?, truth.lag_ops?, peer.lag_ops?);
    let is_current = peer.vector == Some(hash(now));
    let is_wrong = lag > actual || (is_current && lag != actual);
    is_wrong.then(|| format!("{lag} of its ops are reported as missing, {actual} are missing"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: ReplicaMoment = ReplicaMoment {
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
            vector: Some(hash(80)),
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
            vector: hash(70),
            ops_held: 2,
            peers: vec![reachable, unreachable],
            ..Status::default()
        };
        let peer = PeerTruth {
            moments: vec![ReplicaMoment {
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
                own: CLEAN,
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
            is_found(|_, truth| truth.own.phase = Phase::Dirty),
            "a dirty replica has none"
        );
        assert!(is_found(|status, _| status.vector = hash(71)));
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
        assert!(is_found(|status, _| status.peers[0].vector = Some(hash(99))));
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
