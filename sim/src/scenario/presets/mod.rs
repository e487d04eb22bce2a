//! Scenarios: long scenarios with the real core in virtual time, with results and limits.
//!
//! The results are deterministic, so a change of the protocol's cost is visible as a difference.

mod observer;
mod plans;
mod results;

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::digest::Digest;
use covey_crdt::id::ReplicaId;
use covey_crdt::timestamp::Watermark;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;

use crate::world::{Watch, World};

use observer::Observer;
use plans::WARM_MS;
pub use plans::{SCENARIOS, SMALL, Scenario};
pub use results::{Limits, Repair, Results};

/// Period of the comparison of replicas after the last fault, in microseconds.
const COMPARE_US: u64 = 10_000;

/// Returns the scenario with this name.
///
/// # Errors
/// If no scenario has this name. The text lists all names.
pub fn find(name: &str) -> Result<&'static Scenario, String> {
    let mut all = SCENARIOS.iter().chain(SMALL);
    all.clone()
        .find(|scenario| scenario.name == name)
        .ok_or_else(|| {
            let names: Vec<_> = all.by_ref().map(|scenario| scenario.name).collect();
            format!(
                "the scenario {name:?} does not exist: use one of {}",
                names.join(", ")
            )
        })
}

/// Runs a scenario. `progress` receives the virtual time in seconds, once per second.
#[must_use]
pub fn run(scenario: &Scenario, progress: impl FnMut(u64)) -> Results {
    let plan = (scenario.plan)();
    let observer = Observer::default();
    let watch = Watch {
        tracer: Some(Box::new(observer.clone())),
        checks: scenario.checks,
        ..Watch::default()
    };
    let mut world = World::new(plan.clone(), watch);
    let healed_us = run_until_equal(&mut world, &observer, progress);
    // The run continues until the checks after convergence.
    world.run_to_end();
    let measured = observer.lock().clone();
    let outcome = world.outcome();
    let violations = outcome
        .violations
        .iter()
        .map(|violation| format!("{}: {}", violation.invariant, violation.what));
    Results {
        name: scenario.name.to_owned(),
        ops: world.oracle().written(),
        applied: measured.applied,
        seconds: plan.faults_ms as f64 / 1e3,
        diverged_holders: if are_equal(&world) {
            0
        } else {
            diverged_holders(world.running().map(|(_, node, _)| node))
        },
        missing_ops: missing_ops(&world),
        heal_ms: healed_us.map(|us| us.div_ceil(1_000) - plan.faults_ms),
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

/// Runs until all gateways are clean and equal after the last fault. Returns the time.
fn run_until_equal(
    world: &mut World,
    observer: &Observer,
    mut progress: impl FnMut(u64),
) -> Option<u64> {
    let (mut next_us, mut is_warm, mut second) = (0, false, 0);
    while world.step() {
        if world.now_us() / 1_000_000 > second {
            second = world.now_us() / 1_000_000;
            progress(second);
        }
        if !is_warm && world.now_us() >= WARM_MS * 1_000 {
            is_warm = true;
            observer.lock().start_delays();
        }
        if !world.is_recovering() || world.now_us() < next_us {
            continue;
        }
        observer.lock().is_healing = true;
        next_us = world.now_us() + COMPARE_US;
        if are_equal(world) {
            break;
        }
    }
    observer.lock().is_healing = false;
    (world.is_recovering() && are_equal(world)).then(|| world.now_us())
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
pub(crate) fn diverged_holders<'a>(nodes: impl Iterator<Item = &'a Node>) -> u64 {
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
