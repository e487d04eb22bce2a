//! Checks that need nothing but the replicas and the oracle.
//!
//! To *expand* a replica is to list every cache block that it records, which is expensive. A node is *clean* if its version
//! vector describes its state exactly.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::timestamp::Timestamp;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;

use crate::check::invariants::{self, NodeState, Violation};
use crate::check::oracle::Oracle;
use crate::world::findings::Findings;
use crate::world::hosts::{Host, running};

fn are_equal(one: &Node, other: &Node) -> bool {
    invariants::are_equal(&one.replica().expand(), &other.replica().expand())
}

/// Checks that clean nodes with equal version vectors have equal state (I1). This only applies while the oracle is exact.
pub(crate) fn check_equal_vectors(hosts: &[Host]) -> Option<Violation> {
    let mut first_by_vector = BTreeMap::new();
    let mut mismatch = None;
    for (host, node) in running(hosts).filter(|(_, node)| node.phase() == Phase::Clean) {
        let name = &host.name;
        let (other_name, other) = *first_by_vector
            .entry(node.vector().hash())
            .or_insert((name, node));

        if node.replica().digest() != other.replica().digest() && !are_equal(node, other) {
            let message =
                format!("{other_name} and {name} have equal clean vectors and different digests");
            mismatch = Some(Violation::new("I1", message));
        }
    }
    mismatch
}

/// Returns whether a node's state differs from a peer's. A peer that is no longer running counts as different.
pub(crate) fn differs_from_peer(hosts: &[Host], node: &Node, peer: ReplicaId) -> bool {
    let peer = running(hosts).find(|(_, other)| other.replica_id() == peer);
    peer.is_none_or(|(_, peer)| !are_equal(node, peer))
}

/// Checks that a node's incrementally maintained digests and counts match a full recomputation.
pub(crate) fn check_consistency(host: &Host, node: &Node) -> Option<Violation> {
    if node.replica().is_consistent() {
        return None;
    }
    let name = &host.name;
    let message = format!("{name}: an incremental digest or count differs from a recomputed one");
    Some(Violation::new("I1", message))
}

/// Checks that a cache reset removed all blocks recorded for a worker, including those timestamped by other
/// gateways (rule R4).
pub(crate) fn check_reset(host: &Host, worker: &WorkerId) -> Option<Violation> {
    // A node cannot write the reset in these states.
    let node = host.active_node()?;
    if node.phase() == Phase::Joining || host.is_leaving() {
        return None;
    }

    // A holder is one of a worker's caches.
    let holders = node.replica().holders();
    let remaining = holders
        .filter(|(holder, _, placed)| *holder == worker && placed.blocks() > 0)
        .count();
    let name = &host.name;
    let message = format!("{name} reset {worker}, but {remaining} holders have blocks");
    (remaining > 0).then(|| Violation::new("R4", message))
}

/// Returns whether a node has no workers and no ops from before its replica ID. The workers alone prove nothing, because the
/// gateway may just have removed the last one.
pub(crate) fn has_empty_past(node: &Node) -> bool {
    let mut writers = node.vector().replica_ids();
    node.replica().counts().workers == 0 && writers.all(|(writer, _)| writer == node.replica_id())
}

/// Notes rare conditions, so that a test campaign can verify that its seeds exercised them.
pub(crate) fn rare_situations(hosts: &[Host], oracle: &Oracle, node: &NodeState) -> Findings {
    // A hash collision occurs when two different prefixes (paths) end in the same block hash.
    let coverage = node.state.coverage.values();
    let paths: BTreeSet<_> = coverage.flat_map(|(_, blocks)| blocks.keys()).collect();
    let mut blocks = BTreeSet::new();
    let mut last_blocks = paths.into_iter().filter_map(|path| oracle.block(*path));
    let has_collision = last_blocks.any(|block| !blocks.insert(block));
    let has_cut_tombstones = node.state.tombstone_watermark > Timestamp::ZERO;
    let waits_for_clock = running(hosts).any(|(_, node)| node.waits_for_clock());

    let mut findings = Findings::default();
    findings.count_if(has_collision, "hash-collision");
    findings.count_if(has_cut_tombstones, "tombstone-cut");
    findings.count_if(waits_for_clock, "held-for-clock");
    findings.count_if(!oracle.is_exact(), "inexact");
    findings
}
