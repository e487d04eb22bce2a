//! What the invariant checks found in a run. The field names are also those in `--json` output.
//!
//! A replica consists of *holders* (a worker's cached blocks, inferred from routed requests) and *feeds* (cached blocks
//! reported by KV events).

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::digest::Digest;
use covey_crdt::id::ReplicaId;
use covey_crdt::timestamp::Watermark;
use covey_mesh::node::Node;
use serde::Serialize;

use crate::check::invariants::Violation;
use crate::check::trace::plan_hash;
use crate::world::{ReplicationCounters, World};

/// The state of a run when its checks ended: after convergence, or at the first violation.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CheckResults {
    /// The invariant violations.
    pub violations: Vec<Violation>,
    /// When the checks ended, on the scenario file's timeline.
    pub ended_us: u64,
    /// Whether that was during an automatic warm-up. `ended_us` then counts from the first request.
    pub is_warming_up: bool,
    /// Milliseconds from the start of the recovery phase until I10 held.
    pub converged_ms: Option<u64>,
    /// A hash of the plan.
    pub plan_hash: String,
    /// A hash of all events. Identical runs have the same hash.
    pub trace_hash: String,
    /// Number of simulation events.
    pub events: u64,
    /// Number of inputs and outputs that mesh nodes processed.
    pub core_events: u64,
    /// Number of ops that gateways wrote.
    pub ops: u64,
    /// Number of frames that gateways sent.
    pub frames: u64,
    /// The total size of those frames, without headers.
    pub bytes: u64,
    /// Number of holders and feeds on which the running gateways disagree.
    pub diverged_holders: u64,
    /// Number of ops whose writer is still running, but which some running gateway has not applied.
    pub missing_ops: u64,
    /// Largest number of replica IDs in a version vector.
    pub replica_ids: usize,
    /// The gateways' replication work.
    #[serde(flatten)]
    pub replication: ReplicationCounters,
    /// How often each situation of interest occurred.
    pub coverage_counters: BTreeMap<&'static str, u64>,
}

impl CheckResults {
    /// Reads the results from a world whose checks have ended.
    #[must_use]
    pub fn new(world: &World) -> Self {
        let outcome = world.outcome();
        let vector_sizes = running_nodes(world).map(|node| node.vector().replica_ids().len());

        Self {
            violations: outcome.violations.clone(),
            ended_us: world.now_us().saturating_sub(world.timeline_start_us()),
            is_warming_up: world.is_warming_up(),
            converged_ms: outcome.converged_ms,
            plan_hash: plan_hash(world.plan()),
            trace_hash: format!("{:016x}", outcome.trace),
            events: outcome.events,
            core_events: outcome.core_events,
            ops: world.oracle().written(),
            frames: outcome.frames,
            bytes: outcome.bytes,
            diverged_holders: diverged_holders(world),
            missing_ops: missing_ops(world),
            replica_ids: vector_sizes.max().unwrap_or(0),
            replication: outcome.replication,
            coverage_counters: outcome.coverage_counters.clone(),
        }
    }

    /// Returns the number of ops that were rejected or never replicated, plus the diverged holders.
    pub(super) const fn losses(&self) -> u64 {
        self.diverged_holders + self.missing_ops + self.replication.rejected
    }
}

fn running_nodes(world: &World) -> impl Iterator<Item = &Node> {
    world.running().map(|(_, node, _)| node)
}

/// Returns the number of holders and feeds on which the running gateways disagree.
fn diverged_holders(world: &World) -> u64 {
    let digests: BTreeSet<_> = running_nodes(world)
        .map(|node| node.replica().digest())
        .collect();
    if digests.len() <= 1 {
        return 0;
    }

    let replicas: Vec<_> = running_nodes(world).map(holder_digests).collect();
    let labels: BTreeSet<&String> = replicas.iter().flat_map(BTreeMap::keys).collect();
    let diverged = labels.into_iter().filter(|label| {
        replicas
            .windows(2)
            .any(|pair| pair[0].get(*label) != pair[1].get(*label))
    });
    diverged.count() as u64
}

/// Returns the eviction watermark and digest of every feed and every used holder, under labels that are the same on all
/// nodes.
fn holder_digests(node: &Node) -> BTreeMap<String, (Watermark, Digest)> {
    let mut digests = BTreeMap::new();

    for (worker, keyspace, placed) in node.replica().holders() {
        if placed.blocks() > 0 || placed.watermark() > Watermark::LOWEST {
            let label = format!("{worker} {keyspace:?}");
            digests.insert(label, (placed.watermark(), placed.digest()));
        }
    }

    for (worker, feed) in node.replica().feeds() {
        let label = format!("{worker} events");
        digests.insert(label, (Watermark::LOWEST, feed.digest()));
    }
    digests
}

/// Counts the ops whose writer is still running, but which at least one running gateway has not applied.
fn missing_ops(world: &World) -> u64 {
    let running: BTreeSet<ReplicaId> = running_nodes(world).map(Node::replica_id).collect();

    let mut missing = 0;
    for (origin_id, last_seq) in world.oracle().last_ops() {
        if running.contains(&origin_id) {
            let applied_by_all = running_nodes(world)
                .map(|node| node.vector().seq(origin_id))
                .min()
                .unwrap_or(0);
            missing += last_seq.saturating_sub(applied_by_all);
        }
    }
    missing
}
