//! A simulated run that checks the invariants, measures the mesh protocol, and compares the results with expectations.
//!
//! The results are deterministic, so any change in the protocol's cost shows up as a difference. The mesh has *healed*
//! once all running gateways are in sync after the last fault. Their state consists of *holders* (a worker's cached
//! blocks, inferred from routed requests) and *feeds* (cached blocks reported by KV events).

mod observer;
mod results;

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::digest::Digest;
use covey_crdt::id::ReplicaId;
use covey_crdt::timestamp::Watermark;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;

use super::trace::Collector;
use crate::scenario::Plan;
use crate::scenario::file::Verdict;
use crate::scenario::file::{Expectation, START_MS, Scenario};
use crate::world::{Checks, RunOptions, World};

use observer::Observer;
pub use results::{Repair, Results};

/// How often the replicas are compared after the last fault.
const COMPARE_INTERVAL_US: u64 = 10_000;

/// A plan with its checks and its expected results.
#[derive(Clone, Debug)]
pub struct CheckedRun {
    /// The fleet, its load and its faults.
    pub plan: Plan,
    /// How thoroughly the invariants are checked.
    pub checks: Checks,
    /// Conditions on the [`Results`].
    pub expectations: Vec<Expectation>,
}

impl CheckedRun {
    /// Runs the plan to its end, or until the virtual time `until_us`. Returns the final world and the measurements.
    ///
    /// `steps` collects a trace of the events. `progress` is called once per virtual second with the elapsed seconds.
    #[must_use]
    pub fn run(
        &self,
        name: &str,
        steps: Option<Collector>,
        until_us: Option<u64>,
        progress: impl FnMut(u64),
    ) -> (World, Results) {
        let observer = Observer::new(steps);
        let options = RunOptions {
            tracer: Some(Box::new(observer.clone())),
            checks: self.checks,
            until_us,
        };
        let mut world = World::new(self.plan.clone(), options);

        let healed_us = run_to_end(&mut world, &observer, progress);
        let results = collect_results(name, &world, &observer, healed_us);
        (world, results)
    }

    /// Returns a verdict for each expectation.
    #[must_use]
    pub fn evaluate(&self, results: &Results) -> Vec<Verdict> {
        self.expectations
            .iter()
            .map(|expectation| expectation.judge(results.value(expectation.metric)))
            .collect()
    }
}

impl From<Plan> for CheckedRun {
    fn from(plan: Plan) -> Self {
        Self {
            plan,
            checks: Checks::Full,
            expectations: Vec::new(),
        }
    }
}

impl From<Scenario> for CheckedRun {
    fn from(scenario: Scenario) -> Self {
        Self {
            plan: scenario.plan,
            checks: scenario.checks,
            expectations: scenario.expectations,
        }
    }
}

/// Combines the observer's measurements with the final state of the world. `healed_us` is when the mesh healed.
fn collect_results(
    name: &str,
    world: &World,
    observer: &Observer,
    healed_us: Option<u64>,
) -> Results {
    let plan = world.plan();
    let measured = observer.lock().clone();
    let outcome = world.outcome();

    let violations = outcome
        .violations
        .iter()
        .map(|violation| format!("{}: {}", violation.invariant, violation.message))
        .collect();
    let vector_sizes = running_nodes(world).map(|node| node.vector().replica_ids().count() as u64);

    Results {
        name: name.to_owned(),
        ops: world.oracle().written(),
        applied: measured.applied,
        seconds: plan.faults_ms as f64 / 1e3,
        diverged_holders: diverged_holders(world),
        missing_ops: missing_ops(world),
        heal_ms: healed_us.map(|us| us.div_ceil(1_000).saturating_sub(plan.faults_ms)),
        heal_frames: measured.heal_frames,
        heal_bytes: measured.heal_bytes,
        frames: outcome.frames,
        bytes: outcome.bytes,
        ready_ms: measured.ready_ms,
        delay_p99_ms: measured
            .delay_p99_ms()
            .saturating_sub(plan.network.delay_ms),
        replica_ids: vector_sizes.max().unwrap_or(0),
        rejected: measured.rejected,
        repair: measured.repair,
        violations,
    }
}

/// Runs the world to its end. Returns the virtual time in microseconds at which the mesh healed, if it did.
fn run_to_end(
    world: &mut World,
    observer: &Observer,
    mut progress: impl FnMut(u64),
) -> Option<u64> {
    let mut reported_s = 0;
    let mut is_warm = false;
    let mut next_comparison_us = 0;
    let mut healed_us = None;

    world.run_observed(|world| {
        let now_us = world.now_us();
        let now_s = now_us / 1_000_000;
        if now_s > reported_s {
            reported_s = now_s;
            progress(now_s);
        }

        // Exclude the startup phase from the propagation delays.
        if !is_warm && now_us >= START_MS * 1_000 {
            is_warm = true;
            observer.lock().reset_delays();
        }

        // After the last fault, compare the replicas periodically until they agree.
        if healed_us.is_none() && world.is_recovering() && now_us >= next_comparison_us {
            next_comparison_us = now_us + COMPARE_INTERVAL_US;
            healed_us = are_in_sync(world).then_some(now_us);
            observer.lock().is_healing = healed_us.is_none();
        }
    });

    // The mesh may have healed since the last periodic comparison.
    if healed_us.is_none() && world.is_recovering() && are_in_sync(world) {
        return Some(world.now_us());
    }
    healed_us
}

fn running_nodes(world: &World) -> impl Iterator<Item = &Node> {
    world.running().map(|(_, node, _)| node)
}

/// Returns whether all running gateways are clean (not joining or repairing) and have equal vectors and digests.
fn are_in_sync(world: &World) -> bool {
    let mut states = running_nodes(world)
        .map(|node| (node.phase(), node.vector().hash(), node.replica().digest()));
    let Some(first) = states.next() else {
        return true;
    };

    let (phase, ..) = first;
    phase == Phase::Clean && states.all(|state| state == first)
}

/// Returns the number of holders and feeds on which the running gateways disagree.
fn diverged_holders(world: &World) -> u64 {
    if are_in_sync(world) {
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
