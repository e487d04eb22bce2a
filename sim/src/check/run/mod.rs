//! [`CheckedRun`]: one run that checks the invariants, measures the protocol, and judges the results.
//!
//! The results are deterministic, so a change of the protocol's cost is visible as a difference.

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
use crate::world::{Checks, Watch, World};

use observer::Observer;
pub use results::{Repair, Results};

/// Period of the comparison of replicas after the last fault, in microseconds.
const COMPARE_US: u64 = 10_000;

/// A plan with its checks and its expected results.
#[derive(Clone, Debug)]
pub struct CheckedRun {
    /// The fleet, its load and its faults.
    pub plan: Plan,
    /// Extent of the checks of the invariants.
    pub checks: Checks,
    /// Conditions on the [`Results`].
    pub expectations: Vec<Expectation>,
}

impl CheckedRun {
    /// Runs the plan to its end or until `until_us`. `steps` receives the events. `progress` receives the virtual time
    /// in seconds, once per second.
    #[must_use]
    pub fn run(
        &self,
        name: &str,
        steps: Option<Collector>,
        until_us: Option<u64>,
        progress: impl FnMut(u64),
    ) -> (World, Results) {
        let observer = Observer::new(steps);
        let watch = Watch {
            tracer: Some(Box::new(observer.clone())),
            checks: self.checks,
            until_us,
        };
        let mut world = World::new(self.plan.clone(), watch);
        let healed_us = run_to_end(&mut world, &observer, progress);
        let results = results(name, &world, &observer, healed_us);
        (world, results)
    }

    /// Returns a verdict for each expectation.
    #[must_use]
    pub fn judge(&self, results: &Results) -> Vec<Verdict> {
        let all = self.expectations.iter();
        all.map(|it| it.judge(results.value(it.metric))).collect()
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

fn results(name: &str, world: &World, observer: &Observer, healed_us: Option<u64>) -> Results {
    let plan = world.plan();
    let measured = observer.lock().clone();
    let outcome = world.outcome();
    let violations = outcome
        .violations
        .iter()
        .map(|violation| format!("{}: {}", violation.invariant, violation.what));
    Results {
        name: name.to_owned(),
        ops: world.oracle().written(),
        applied: measured.applied,
        seconds: plan.faults_ms as f64 / 1e3,
        diverged_holders: if are_equal(world) {
            0
        } else {
            diverged_holders(world.running().map(|(_, node, _)| node))
        },
        missing_ops: missing_ops(world),
        heal_ms: healed_us.map(|us| us.div_ceil(1_000).saturating_sub(plan.faults_ms)),
        heal_frames: measured.heal.0,
        heal_bytes: measured.heal.1,
        frames: outcome.frames,
        bytes: outcome.bytes,
        ready_ms: measured.ready_ms,
        delay_p99_ms: measured
            .delay_p99_ms()
            .saturating_sub(plan.network.delay_ms),
        replica_ids: world
            .running()
            .map(|(_, node, _)| node.vector().replica_ids().count() as u64)
            .max()
            .unwrap_or(0),
        rejected: measured.rejected,
        repair: measured.repair,
        violations: violations.collect(),
    }
}

/// Returns the time at which all gateways were first clean and equal after the last fault.
fn run_to_end(
    world: &mut World,
    observer: &Observer,
    mut progress: impl FnMut(u64),
) -> Option<u64> {
    let (mut next_us, mut is_warm, mut second) = (0, false, 0);
    let mut healed_us = None;
    world.run_observed(|world| {
        if world.now_us() / 1_000_000 > second {
            second = world.now_us() / 1_000_000;
            progress(second);
        }
        if !is_warm && world.now_us() >= START_MS * 1_000 {
            is_warm = true;
            observer.lock().start_delays();
        }
        if healed_us.is_some() || !world.is_recovering() || world.now_us() < next_us {
            return;
        }
        next_us = world.now_us() + COMPARE_US;
        healed_us = are_equal(world).then(|| world.now_us());
        observer.lock().is_healing = healed_us.is_none();
    });
    healed_us.or_else(|| (world.is_recovering() && are_equal(world)).then(|| world.now_us()))
}

/// Returns whether all running gateways are clean and have equal vectors and digests.
fn are_equal(world: &World) -> bool {
    let mut all = world
        .running()
        .map(|(_, node, _)| (node.phase(), node.vector().hash(), node.replica().digest()));
    let first = all.next();
    first.is_none_or(|first| first.0 == Phase::Clean && all.all(|other| other == first))
}

/// Returns the number of holders and feeds that differ between nodes.
fn diverged_holders<'a>(nodes: impl Iterator<Item = &'a Node>) -> u64 {
    let all: Vec<BTreeMap<String, (Watermark, Digest)>> = nodes.map(holders).collect();
    let keys: BTreeSet<&String> = all.iter().flat_map(BTreeMap::keys).collect();
    keys.into_iter()
        .filter(|key| {
            all.windows(2)
                .any(|pair| pair[0].get(*key) != pair[1].get(*key))
        })
        .count() as u64
}

/// Returns the digests of all holders and feeds with content.
fn holders(node: &Node) -> BTreeMap<String, (Watermark, Digest)> {
    let replica = node.replica();
    let used = replica
        .holders()
        .filter(|(_, _, placed)| placed.blocks() > 0 || placed.watermark() > Watermark::LOWEST);
    let placed = used.map(|(worker, keyspace, placed)| {
        (
            format!("{worker} {keyspace:?}"),
            (placed.watermark(), placed.digest()),
        )
    });
    let feeds = replica.feeds().map(|(worker, feed)| {
        (
            format!("{worker} events"),
            (Watermark::LOWEST, feed.digest()),
        )
    });
    placed.chain(feeds).collect()
}

/// Returns the number of ops of running gateways that a running gateway has not applied.
fn missing_ops(world: &World) -> u64 {
    let running: BTreeSet<ReplicaId> = world
        .running()
        .map(|(_, node, _)| node.replica_id())
        .collect();
    let missing = |(replica_id, last): (ReplicaId, u64)| {
        let least = world
            .running()
            .map(|(_, node, _)| node.vector().seq(replica_id))
            .min();
        last.saturating_sub(least.unwrap_or(0))
    };
    world
        .oracle()
        .last_ops()
        .filter(|(replica_id, _)| running.contains(replica_id))
        .map(missing)
        .sum()
}
