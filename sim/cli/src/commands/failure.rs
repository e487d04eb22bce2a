//! Explains an invariant violation to a developer: what failed, how to reproduce it, the state of the gateways and
//! workers involved, and the events that led up to it.
//!
//! A [`Plan`] fully specifies a deterministic run, and a [`World`] is that run's state. Each gateway has a mesh
//! [`Node`], whose *replica* records which prompt blocks each worker has cached.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use covey_crdt::id::WorkerId;
use covey_mesh::input::MonoTime;
use covey_mesh::node::Node;
use covey_simulator::check::trace::{Collected, Collector, node_name, plan_hash};
use covey_simulator::scenario::Plan;
use covey_simulator::world::{RunOptions, World};

/// The maximum number of events to list.
const EVENTS_MAX: usize = 30;
/// The maximum number of violations to list.
const VIOLATIONS_MAX: usize = 5;

/// Runs a plan with tracing, and returns the final state and the most recent events.
pub(super) fn run_traced(plan: &Plan) -> (World, Collected) {
    let collector = Collector::default();
    let watch = RunOptions {
        tracer: Some(Box::new(collector.clone())),
        ..RunOptions::default()
    };

    let mut world = World::new(plan.clone(), watch);
    world.run_to_end();
    (world, collector.take())
}

/// Describes a failed run. `arguments` are the command-line arguments that select the same plan.
pub(super) fn describe(world: &World, trace: &Collected, arguments: &str) -> String {
    let violations = &world.outcome().violations;
    let shown = &violations[..violations.len().min(VIOLATIONS_MAX)];
    let omitted = violations.len() - shown.len();

    let mut text = String::new();
    for violation in shown {
        let _ = writeln!(
            text,
            "VIOLATION {}: {}",
            violation.invariant, violation.message
        );
    }
    if omitted > 0 {
        let _ = writeln!(text, "  and {omitted} more violations at the same time");
    }

    let start_us = world.timeline_start_us();
    let at_s = (world.now_us() as f64 - start_us as f64) / 1e6;
    let hash = plan_hash(world.plan());
    let version = env!("CARGO_PKG_VERSION");
    let _ = writeln!(text, "at {at_s:.6} s, event {}", world.outcome().events);
    let _ = writeln!(
        text,
        "repeat: covey-sim run {arguments}  (plan {hash}, covey-sim {version})"
    );
    let _ = writeln!(text, "shrink: covey-sim shrink {arguments}");

    // Violations are free-form messages, so search their words for gateway and worker names.
    let words = shown
        .iter()
        .flat_map(|violation| split_words(&violation.message))
        .collect();
    let gateways = mentioned_gateways(world, &words);
    let workers = mentioned_workers(world, &words);
    write_involved(&mut text, world, &gateways, &workers);

    let _ = writeln!(text, "\ncauses:");
    for event in trace.causes(&gateways, EVENTS_MAX) {
        let _ = writeln!(text, "{}", event.to_line(start_us));
    }
    text
}

/// Splits a message into words, keeping hyphenated names such as `gw-2` intact.
fn split_words(message: &str) -> impl Iterator<Item = &str> {
    message.split(|character: char| !character.is_ascii_alphanumeric() && character != '-')
}

/// Returns the indices of the gateways whose name or current replica ID is among `words`.
fn mentioned_gateways(world: &World, words: &BTreeSet<&str>) -> Vec<usize> {
    let mut mentioned = Vec::new();

    for gateway in 0..world.plan().nodes {
        let replica_id = world
            .running()
            .find(|(index, _, _)| *index == gateway)
            .map(|(_, node, _)| format!("{:?}", node.replica_id()));

        if words.contains(node_name(gateway).as_str())
            || replica_id.is_some_and(|id| words.contains(id.as_str()))
        {
            mentioned.push(gateway);
        }
    }
    mentioned
}

/// Returns the workers that are known to a running gateway and whose name is among `words`.
fn mentioned_workers(world: &World, words: &BTreeSet<&str>) -> Vec<WorkerId> {
    let mut mentioned = BTreeSet::new();
    for (_, node, _) in world.running() {
        for (worker, _) in node.replica().records() {
            if words.contains(worker.name()) {
                mentioned.insert(worker);
            }
        }
    }
    mentioned.into_iter().cloned().collect()
}

/// Appends the state of `gateways` (or of all gateways, if that list is empty) and every gateway's view of `workers`.
fn write_involved(text: &mut String, world: &World, gateways: &[usize], workers: &[WorkerId]) {
    let _ = writeln!(text, "\ngateways and workers involved:");

    for (index, node, now) in world.running() {
        let gateway = node_name(index);
        if gateways.is_empty() || gateways.contains(&index) {
            let _ = writeln!(text, "  {gateway} {}", describe_node(node, now));
        }
        for worker in workers {
            write_worker_view(text, &gateway, node, worker);
        }
    }
}

/// Summarizes a node's replication state in one line, for comparison with its peers. The digest is a hash of the
/// replica, and the version vector says which updates (ops) have been applied to it.
fn describe_node(node: &Node, now: MonoTime) -> String {
    let status = node.status(now);
    let linked = status.peers.iter().filter(|peer| peer.linked).count();

    format!(
        "{:?}, digest {:?}, vector {} with {} replica IDs, {} ops applied, {} held, {linked} peers linked",
        status.phase,
        node.replica().digest(),
        status.vector,
        status.replica_ids,
        status.ops_applied,
        status.ops_held,
    )
}

/// Appends what one gateway knows about a worker: its incarnation (which changes when the engine restarts), its cache
/// size, and its cached blocks per model. Blocks at or below the watermark count as evicted.
fn write_worker_view(text: &mut String, gateway: &str, node: &Node, worker: &WorkerId) {
    let Some(record) = node.replica().record(worker) else {
        let _ = writeln!(text, "  {gateway} has no record of {worker}");
        return;
    };

    let capacity = match record.capacity_tokens {
        Some(tokens) => format!("{tokens} tokens"),
        None => "unknown".to_owned(),
    };
    let _ = writeln!(
        text,
        "  {gateway} has {worker} with incarnation {} {:?}, capacity {capacity}",
        record.incarnation.counter,
        record.incarnation.boot_id.as_str(),
    );

    for (_, keyspace, cache) in node.replica().holders().filter(|(id, _, _)| *id == worker) {
        let _ = writeln!(
            text,
            "    {}: {} of {} blocks in {} segments, watermark {:?}, digest {:?}",
            keyspace.model.as_str(),
            cache.blocks(),
            cache.capacity(),
            cache.segments(None).count(),
            cache.watermark(),
            cache.digest(),
        );
    }
}
