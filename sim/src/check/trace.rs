//! Event traces for debugging a simulated run.
//!
//! A trace holds the most recent events, each with a link to the event that caused it. It can explain a failure, or
//! show where two runs diverge. Events are only formatted if the run has a [`Tracer`].

use std::any::Any;
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;

use covey_crdt::digest::Digest;
use parking_lot::Mutex;

use crate::scenario::Plan;

/// The maximum number of events that a [`Collector`] keeps.
const STEPS_MAX: usize = 400_000;

/// An event that was executed.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// Virtual time in microseconds.
    pub t_us: u64,
    /// The event's sequence number, starting at 1.
    pub seq: u64,
    /// The gateway where the event happened, or `None` if it concerns the whole mesh.
    pub node: Option<usize>,
    /// The sequence number of the event that caused this one, or 0 if the plan scheduled it.
    pub cause: u64,
    /// The hash of the gateway's replicated state after the event.
    pub digest: Option<Digest>,
    /// Hash of all events so far.
    pub hash: u64,
    /// Description of the event.
    pub text: String,
    /// Whether the event is the arrival of a frame from a peer.
    pub is_frame: bool,
    /// The mesh events reported during this step, as pairs of a gateway index and a description.
    pub mesh_events: Vec<(usize, String)>,
}

impl Step {
    /// Returns one line with the time since `start_us`, sequence number, cause, gateway, description, digest and mesh
    /// events.
    #[must_use]
    pub fn to_line(&self, start_us: u64) -> String {
        let Self {
            seq, cause, text, ..
        } = self;
        let node = self.node.map_or_else(|| "-".to_owned(), node_name);
        let at_s = (self.t_us as f64 - start_us as f64) / 1e6;
        let mut line = format!("{at_s:>12.6} s  #{seq:<7} <- #{cause:<7} {node:<6} {text}");

        if let Some(digest) = self.digest {
            // Abbreviate the 128-bit digest to its first eight hex digits.
            line += &format!(", digest {:08x}", digest.0 >> 96);
        }
        for (node, event) in &self.mesh_events {
            line += &format!(" [{}: {event}]", node_name(*node));
        }
        line
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_line(0))
    }
}

/// Receives the events of a run.
pub trait Tracer: Send {
    /// Called after each simulator event.
    fn step(&mut self, step: Step);
}

/// Returns the name of a gateway in traces and reports.
#[must_use]
pub fn node_name(node: usize) -> String {
    format!("gw-{node}")
}

/// Extracts the message from a panic payload.
#[must_use]
pub fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("a panic without a message")
}

/// Returns the plan's hash as 16 hex digits.
#[must_use]
pub fn plan_hash(plan: &Plan) -> String {
    let text = serde_json::to_string(plan).expect("the plan should be serializable");

    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(text.as_bytes()))
}

/// A tracer that keeps the most recent events in a ring buffer. Clones share the buffer.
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
    /// Returns the event with sequence number `seq`, if it is still stored.
    fn get(&self, seq: u64) -> Option<&Step> {
        let first = self.0.front()?.seq;
        self.0.get(usize::try_from(seq.checked_sub(first)?).ok()?)
    }

    /// Returns up to `limit` events that explain how the run ended, oldest first.
    ///
    /// The search starts from the last event and from recent protocol activity at `nodes`, and follows their causes
    /// backwards. If `nodes` is empty, all gateways are included.
    #[must_use]
    pub fn causes(&self, nodes: &[usize], limit: usize) -> Vec<&Step> {
        // Recent activity gets only half of the limit, which leaves space for its causes.
        let recent_activity = self
            .0
            .iter()
            .rev()
            .filter(|step| is_protocol_activity(step, nodes))
            .take(limit / 2);
        let mut to_visit: BTreeSet<u64> = recent_activity
            .chain(self.0.back())
            .map(|step| step.seq)
            .collect();

        let mut steps = Vec::new();
        while steps.len() < limit
            && let Some(seq) = to_visit.pop_last()
        {
            let Some(step) = self.get(seq) else { continue };
            if (1..seq).contains(&step.cause) {
                to_visit.insert(step.cause);
            }
            steps.push(step);
        }

        steps.reverse();
        steps
    }

    fn last_seq(&self) -> u64 {
        self.0.back().map_or(0, |step| step.seq)
    }
}

/// Returns whether `step` delivered a frame or produced a mesh event at one of `nodes` (at any gateway if empty).
fn is_protocol_activity(step: &Step, nodes: &[usize]) -> bool {
    let is_selected = step
        .node
        .is_some_and(|node| nodes.is_empty() || nodes.contains(&node));
    is_selected && (step.is_frame || !step.mesh_events.is_empty())
}

/// Describes the first difference between two runs. Returns `None` if the stored events are equal.
#[must_use]
pub fn first_difference(one: &Collected, other: &Collected) -> Option<String> {
    let mut pairs = one.0.iter().zip(&other.0);
    if let Some((left, right)) = pairs.find(|(left, right)| left != right) {
        let message = format!("the first different events are\n  {left}\n  {right}");
        return Some(message);
    }
    if one.0.len() == other.0.len() {
        return None;
    }

    let last_common = one.last_seq().min(other.last_seq());
    Some(format!("one run ends after event {last_common}"))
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
