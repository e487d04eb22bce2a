//! Traces: the last events of a run as text, their causes, and the first difference between two runs.
//!
//! A run without a [`Tracer`] builds no descriptions.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::digest::Digest;
use covey_mesh::class::Class;
use covey_mesh::input::MonoTime;
use covey_mesh::mesh_event::MeshEvent;
use parking_lot::Mutex;

use crate::scenario::Plan;

/// Largest number of events that a [`Collector`] stores.
const STEPS_MAX: usize = 400_000;

/// An event that was executed.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// Virtual time in microseconds.
    pub t_us: u64,
    /// Number of the event, starting at 1.
    pub seq: u64,
    /// The gateway; `None` for events of the whole mesh.
    pub node: Option<usize>,
    /// Number of the event that caused it; 0 for the plan.
    pub cause: u64,
    /// Digest of the gateway's replica afterwards.
    pub digest: Option<Digest>,
    /// Hash of all events so far.
    pub hash: u64,
    /// Description of the event.
    pub text: String,
    /// Whether a frame arrived.
    pub is_frame: bool,
    /// Mesh events of nodes during the event.
    pub mesh_events: Vec<(usize, String)>,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node.map_or_else(|| "-".to_owned(), node_name);
        let (at_s, seq, cause) = (self.t_us as f64 / 1e6, self.seq, self.cause);
        write!(
            f,
            "{at_s:>12.6} s  #{seq:<7} <- #{cause:<7} {node:<6} {}",
            self.text
        )?;
        if let Some(digest) = self.digest {
            write!(f, ", digest {:08x}", digest.0 >> 96)?;
        }
        self.mesh_events
            .iter()
            .try_for_each(|(node, event)| write!(f, " [{}: {event}]", node_name(*node)))
    }
}

/// Receives the events of a run.
pub trait Tracer: Send {
    /// Receives an event after its execution.
    fn step(&mut self, step: Step);

    /// Returns whether events are described for [`Self::step`]. Descriptions are expensive.
    fn wants_steps(&self) -> bool {
        true
    }

    /// Receives a mesh event of a node before the other outputs of the same turn. `now` is the node's clock.
    fn record_event(&mut self, _node: usize, _now: MonoTime, _event: &MeshEvent) {}

    /// Receives a frame that a node sends.
    fn frame(&mut self, _node: usize, _class: Class, _frame: &Bytes) {}

    /// Receives the time between a batch of engine events and its application at a gateway.
    fn feed_op(&mut self, _delay_ms: u64) {}
}

/// Returns the name of a gateway in traces and reports.
#[must_use]
pub fn node_name(node: usize) -> String {
    format!("gw-{node}")
}

/// Returns a hash of a plan, 16 hex digits.
#[must_use]
pub fn plan_hash(plan: &Plan) -> String {
    let text = serde_json::to_string(plan).expect("plain fields can be encoded");
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(text.as_bytes()))
}

/// Stores the last events.
#[derive(Clone, Debug, Default)]
pub struct Collector(Arc<Mutex<Collected>>);

/// The last events of a run, oldest first.
#[derive(Clone, Debug, Default)]
pub struct Collected(pub VecDeque<Step>);

impl Collector {
    /// Returns the stored events and removes them from all clones of the collector.
    #[must_use]
    pub fn take(&self) -> Collected {
        std::mem::take(&mut self.0.lock())
    }
}

impl Tracer for Collector {
    fn step(&mut self, step: Step) {
        let Collected(steps) = &mut *self.0.lock();
        if steps.len() >= STEPS_MAX {
            steps.pop_front();
        }
        steps.push_back(step);
    }
}

impl Collected {
    fn get(&self, seq: u64) -> Option<&Step> {
        let first = self.0.front()?.seq;
        self.0.get(usize::try_from(seq.checked_sub(first)?).ok()?)
    }

    /// Returns at most `most` events before the last one, oldest first: its causes, and the last events at `nodes` with
    /// their causes. An empty list means all nodes.
    #[must_use]
    pub fn causes(&self, nodes: &[usize], most: usize) -> Vec<&Step> {
        let mut due: BTreeSet<u64> = self.0.back().map(|last| last.seq).into_iter().collect();
        let is_relevant = |step: &&Step| {
            let is_here = step
                .node
                .is_some_and(|node| nodes.is_empty() || nodes.contains(&node));
            is_here && (step.is_frame || !step.mesh_events.is_empty())
        };
        due.extend(
            self.0
                .iter()
                .rev()
                .filter(is_relevant)
                .take(most / 2)
                .map(|step| step.seq),
        );
        let mut found = Vec::new();
        while let Some(seq) = due.pop_last().filter(|_| found.len() < most) {
            let Some(step) = self.get(seq) else { continue };
            due.extend((1..seq).contains(&step.cause).then_some(step.cause));
            found.push(step);
        }
        found.reverse();
        found
    }
}

/// Describes the first difference between two runs. Returns `None` if the stored events are equal.
#[must_use]
pub fn first_difference(one: &Collected, other: &Collected) -> Option<String> {
    if let Some((a, b)) = one.0.iter().zip(&other.0).find(|(a, b)| a != b) {
        return Some(format!("the first different events are\n  {a}\n  {b}"));
    }
    let last = [one, other]
        .into_iter()
        .map(|run| run.0.back().map_or(0, |step| step.seq))
        .min();
    (one.0.len() != other.0.len())
        .then(|| format!("one run ends after event {}", last.unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(steps: &[(u64, u64, usize, u64)]) -> Collected {
        let step = |&(seq, cause, node, hash)| Step {
            t_us: seq * 10,
            seq,
            node: Some(node),
            cause,
            digest: None,
            hash,
            text: format!("frame {hash}"),
            is_frame: true,
            mesh_events: Vec::new(),
        };
        Collected(steps.iter().map(step).collect())
    }

    #[test]
    fn the_causes_of_an_event_form_a_chain() {
        let run = run(&[
            (1, 0, 0, 1),
            (2, 0, 5, 2),
            (3, 1, 1, 3),
            (4, 2, 5, 4),
            (5, 3, 0, 5),
        ]);
        let seqs = |nodes: &[usize], most| {
            run.causes(nodes, most)
                .iter()
                .map(|step| step.seq)
                .collect::<Vec<_>>()
        };
        assert_eq!(seqs(&[0], 30), [1, 3, 5], "node 5 is not involved");
        assert_eq!(seqs(&[0], 2), [3, 5]);
        assert_eq!(seqs(&[], 30), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn the_first_different_event_of_two_runs_is_found() {
        let one = run(&[(1, 0, 0, 1), (2, 0, 0, 2), (3, 0, 0, 3)]);
        let other = run(&[(1, 0, 0, 1), (2, 0, 0, 9), (3, 0, 0, 8)]);
        assert_eq!(first_difference(&one, &one.clone()), None);
        let text = first_difference(&one, &other).expect("the runs differ");
        assert!(
            text.contains("frame 2") && text.contains("frame 9"),
            "{text}"
        );
        let shorter = run(&[(1, 0, 0, 1)]);
        assert_eq!(
            first_difference(&one, &shorter).expect("the lengths differ"),
            "one run ends after event 1"
        );
    }
}
