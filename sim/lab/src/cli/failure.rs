//! The text of a failure: the violations, the command that repeats them, the state of the gateways and workers
//! involved, and the events that caused them.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use covey_crdt::id::WorkerId;
use covey_mesh::input::MonoTime;
use covey_mesh::node::Node;

use covey_sim::check::trace::{Collected, Collector, node_name, plan_hash};
use covey_sim::scenario::Plan;
use covey_sim::world::{Watch, World};

/// Largest number of events.
const EVENTS: usize = 30;
/// Largest number of violations.
const VIOLATIONS: usize = 5;

/// Runs a plan. Returns its end and its last events.
pub(super) fn run_traced(plan: &Plan) -> (World, Collected) {
    let collector = Collector::default();
    let watch = Watch {
        tracer: Some(Box::new(collector.clone())),
        ..Watch::default()
    };
    let mut world = World::new(plan.clone(), watch);
    world.run_to_end();
    (world, collector.take())
}

/// Describes a failed run. `args` selects its plan on a command line.
pub(super) fn text(world: &World, steps: &Collected, args: &str) -> String {
    let violations = &world.outcome().violations;
    let mut text = String::new();
    for violation in violations.iter().take(VIOLATIONS) {
        let _ = writeln!(
            text,
            "VIOLATION {}: {}",
            violation.invariant, violation.what
        );
    }
    if violations.len() > VIOLATIONS {
        let _ = writeln!(
            text,
            "  and {} more at the same time",
            violations.len() - VIOLATIONS
        );
    }
    let at_s = world.now_us() as f64 / 1e6;
    let _ = writeln!(text, "at {at_s:.6} s, event {}", world.outcome().events);
    let hash = plan_hash(world.plan());
    let _ = writeln!(
        text,
        "repeat: covey-sim run {args}  (plan {hash}, covey-sim {})",
        env!("CARGO_PKG_VERSION")
    );
    let _ = writeln!(text, "shrink: covey-sim shrink {args}");
    let what: String = violations
        .iter()
        .take(VIOLATIONS)
        .map(|violation| format!("{} ", violation.what))
        .collect();
    let nodes = named_nodes(world, &what);
    describe_involved(&mut text, world, &nodes, &named_workers(world, &what));
    let _ = writeln!(text, "\ncauses:");
    for step in steps.causes(&nodes, EVENTS) {
        let _ = writeln!(text, "{step}");
    }
    text
}

/// Returns the words of a text that can be names.
fn words(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
        .collect()
}

/// Returns the gateways with a name or replica ID that occurs in the text.
fn named_nodes(world: &World, text: &str) -> Vec<usize> {
    let words = words(text);
    let replica_id = |wanted: usize| {
        world
            .running()
            .find(|(nth, _, _)| *nth == wanted)
            .map(|(_, node, _)| node.replica_id())
    };
    let is_named = |node: &usize| {
        let replica_id = replica_id(*node).map(|replica_id| format!("{replica_id:?}"));
        words.contains(node_name(*node).as_str())
            || replica_id.is_some_and(|replica_id| words.contains(replica_id.as_str()))
    };
    (0..world.plan().nodes).filter(is_named).collect()
}

fn named_workers(world: &World, text: &str) -> Vec<WorkerId> {
    let words = words(text);
    let mut found: BTreeSet<&WorkerId> = BTreeSet::new();
    for (_, node, _) in world.running() {
        found.extend(
            node.replica()
                .records()
                .map(|(id, _)| id)
                .filter(|id| words.contains(id.name())),
        );
    }
    found.into_iter().cloned().collect()
}

fn describe_involved(text: &mut String, world: &World, nodes: &[usize], workers: &[WorkerId]) {
    let _ = writeln!(text, "\ngateways and workers involved:");
    for (nth, node, now) in world.running() {
        if nodes.is_empty() || nodes.contains(&nth) {
            let _ = writeln!(text, "  {}", node_line(nth, node, now));
        }
        for worker in workers {
            worker_lines(text, nth, node, worker);
        }
    }
}

fn node_line(nth: usize, node: &Node, now: MonoTime) -> String {
    let status = node.status(now);
    let linked = status.peers.iter().filter(|peer| peer.linked).count();
    format!(
        "{} {:?}, digest {:?}, vector {} with {} replica IDs, clock {}, {} ops applied, {} held, {linked} peers linked",
        node_name(nth),
        status.phase,
        node.replica().digest(),
        status.vector,
        status.replica_ids,
        status.clock,
        status.ops_applied,
        status.ops_held,
    )
}

fn worker_lines(text: &mut String, nth: usize, node: &Node, worker: &WorkerId) {
    let Some(record) = node.replica().record(worker) else {
        let _ = writeln!(text, "  {} has no record of {worker}", node_name(nth));
        return;
    };
    let incarnation = &record.incarnation;
    let capacity = record
        .capacity_tokens
        .map_or_else(|| "unknown".to_owned(), |tokens| format!("{tokens} tokens"));
    let _ = writeln!(
        text,
        "  {} has {worker} with incarnation {} {:?}, capacity {capacity}",
        node_name(nth),
        incarnation.counter,
        incarnation.boot_id.as_str(),
    );
    for (_, keyspace, placed) in node.replica().holders().filter(|(id, _, _)| *id == worker) {
        let _ = writeln!(
            text,
            "    {}: {} of {} blocks in {} segments, watermark {:?}, digest {:?}",
            keyspace.model.as_str(),
            placed.blocks(),
            placed.capacity(),
            placed.segments(None).count(),
            placed.watermark(),
            placed.digest(),
        );
    }
}
