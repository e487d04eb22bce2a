//! The invariant checkers. Each file is named after the number of the invariant that it checks.
//!
//! A checker inspects a snapshot and returns the violations that it finds. Unit tests that corrupt a correct snapshot, or
//! mutants (deliberate bugs in the protocol), show that the checker notices.

#[cfg(test)]
mod fixture;
mod i11_requests;
mod i12_status;
mod i12_summaries;
pub(crate) mod i14_service;
mod i14_shares;
pub(crate) mod i16_limits;
pub(crate) mod i16_restarts;
pub(crate) mod i18_reservations;
pub(crate) mod i19_agreement;
mod i1_equal_vectors_equal_state;
mod i20_rejections;
pub(crate) mod i21_zones;
pub(crate) mod i22_removals;
pub(crate) mod i23_commands;
pub(crate) mod i24_essentials;
pub(crate) mod i24_times;
pub(crate) mod i25_maintenance;
mod i2_bounds;
mod i2_top_k;
mod i3_prefix_closed;
mod i4_never_regress;
mod i5_no_return;
mod i6_no_phantom;
mod i7_stored;
mod i8_lookup;
mod i8_reuse;
mod i9_bounded;
mod i9_pending;

use std::collections::BTreeMap;
use std::fmt;

use covey_crdt::digest::Digest;
use covey_crdt::id::ReplicaId;
use covey_crdt::replica::Expanded;
use covey_crdt::worker::WorkerRecord;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;

use crate::check::oracle::Oracle;

pub use i1_equal_vectors_equal_state::are_equal;
pub use i4_never_regress::HighWater;
pub use i7_stored::{EngineStates, ExactClaim, check_claims};
pub use i8_lookup::{Loads, Query, ReadIndex};
pub use i8_reuse::IndexedFeed;
pub use i9_bounded::{Bounds, check_node as check_bounds, check_turn};
pub use i9_pending::{LocalPending, PeerPending, PendingSet};
pub use i11_requests::{Unrouted, check as check_unrouted};
pub use i12_status::{PeerTruth, ReplicaSnapshot, StatusTruth, check as check_status};
pub use i12_summaries::{MeshTruth, WorkerTruth, check as check_mesh_view};
pub use i14_shares::{Published, QueueOccupancy};
pub use i20_rejections::RejectedRequest;

/// The time within which connected gateways on a fast network must have heard of each other's requests.
pub(crate) const PROPAGATION_US: u64 = 200_000;

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Violation {
    /// The invariant's name, such as `I3`.
    pub invariant: &'static str,
    /// A description of what went wrong.
    #[serde(rename = "what")]
    pub message: String,
}

impl Violation {
    pub(crate) const fn new(invariant: &'static str, message: String) -> Self {
        Self { invariant, message }
    }

    /// Returns a violation unless the invariant `holds`. The message is only formatted for a violation.
    fn unless(holds: bool, invariant: &'static str, message: fmt::Arguments<'_>) -> Option<Self> {
        (!holds).then(|| Self::new(invariant, message.to_string()))
    }

    /// Returns one violation for each mismatch that was found in `subject`, which is usually a gateway's name.
    fn for_each(invariant: &'static str, subject: &str, mismatches: Vec<String>) -> Vec<Self> {
        let violation = |mismatch| Self::new(invariant, format!("{subject}: {mismatch}"));
        mismatches.into_iter().map(violation).collect()
    }
}

/// The complete state of a node at one point in time.
#[derive(Clone, Debug)]
pub struct NodeState {
    /// The gateway's name.
    pub name: String,
    /// Whether the version vector describes the state exactly, which is not the case during a repair.
    pub is_clean: bool,
    /// The version vector: the number of ops applied from each replica ID.
    pub vector: BTreeMap<ReplicaId, u64>,
    /// The replica's incremental state hash.
    pub digest: Digest,
    /// The replica's content, listed block by block.
    pub state: Expanded,
}

impl NodeState {
    /// Takes a snapshot of `node`.
    #[must_use]
    pub fn from_node(name: String, node: &Node) -> Self {
        Self {
            name,
            is_clean: node.phase() == Phase::Clean,
            vector: node.vector().replica_ids().collect(),
            digest: node.replica().digest(),
            state: node.replica().expand(),
        }
    }
}

/// Checks the invariants that need only one snapshot of each node: I1 to I3 and I5 to I7.
///
/// I4 (state never regresses) compares successive snapshots and is checked by [`HighWater`].
#[must_use]
pub fn check(nodes: &[NodeState], oracle: &Oracle, engines: &EngineStates<'_>) -> Vec<Violation> {
    let mut found = i1_equal_vectors_equal_state::check(nodes, oracle);
    for node in nodes {
        found.extend(i2_top_k::check(node, oracle));
        found.extend(i2_bounds::check(node, oracle));
        found.extend(i3_prefix_closed::check(node, oracle));
        found.extend(i5_no_return::check(node));
        found.extend(i6_no_phantom::check(node, oracle));
        found.extend(i7_stored::check(node, engines));
    }
    found
}

/// Returns whether an operator has labelled a worker's record, which is how drains and maintenance are stored.
fn has_labels(record: &WorkerRecord) -> bool {
    let meta = record.meta.as_ref();
    meta.is_some_and(|meta| !meta.labels.is_empty())
}
