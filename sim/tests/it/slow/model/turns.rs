//! Turns of single nodes. Each one is executed once: the resulting state, the sent frames and the violations are
//! stored.
//!
//! Most interleavings differ in the combination of node states, not in the states of one node. Nodes are therefore
//! stored by fingerprint, and turns by fingerprint, time and input. The fingerprint is a 128-bit hash of the node's
//! `Debug` text, which contains every field. Replica IDs, paths and digests are abbreviated there, but they are
//! different in the printed part. The root digest is included completely. The state of the random generator is not
//! printed. It decides jitter, session numbers and the choice between several donors, so only one of these choices is
//! explored.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use covey_crdt::digest::Digest;
use covey_mesh::input::{Input, Link};
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;
use covey_simulator::check::invariants::{self, EngineStates, HighWater, NodeState, Violation};
use covey_simulator::check::oracle::Oracle;
use xxhash_rust::xxh3::Xxh3Default;

use super::cluster::{Frame, Outputs, replica_id, turn};
use super::returned;
use super::scenario::{Action, inputs};

/// A state of a node.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) fingerprint: u128,
    pub(crate) node: Node,
    pub(crate) is_clean: bool,
    /// Hash of the vector.
    pub(crate) vector: u64,
    pub(crate) digest: Digest,
    /// Number of ops that were received and not applied.
    pub(crate) held: u64,
}

/// An input for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    /// A frame arrives.
    Frame(u32),
    /// The gateway executes the action with this number in its list.
    Action(usize),
    /// The link with a peer breaks and is replaced immediately.
    Reconnect(usize),
}

/// Result of an event.
#[derive(Debug)]
pub(crate) struct Turn {
    pub(crate) state: Arc<Snapshot>,
    pub(crate) at_ms: u64,
    /// Numbers of the sent frames in order.
    pub(crate) sent: Vec<u32>,
    pub(crate) is_repaired: bool,
    pub(crate) is_aborted: bool,
    pub(crate) violations: Arc<[Violation]>,
}

/// All states and turns so far.
#[derive(Default)]
pub(crate) struct Turns {
    states: BTreeMap<u128, Arc<Snapshot>>,
    frames: Vec<Frame>,
    numbers: BTreeMap<Frame, u32>,
    turns: BTreeMap<(u128, u64, Event), Arc<Turn>>,
}

impl Turns {
    /// Returns the number of a frame. Equal frames have equal numbers.
    pub(crate) fn number(&mut self, frame: Frame) -> u32 {
        let next = u32::try_from(self.frames.len()).expect("few frames");
        *self.numbers.entry(frame.clone()).or_insert_with(|| {
            self.frames.push(frame);
            next
        })
    }

    pub(crate) fn frame(&self, number: u32) -> &Frame {
        &self.frames[number as usize]
    }

    /// Returns the numbers of different states and turns.
    pub(crate) fn size(&self) -> (usize, usize) {
        (self.states.len(), self.turns.len())
    }

    /// Stores a node at the start of a scenario.
    pub(crate) fn first(&mut self, node: Node, oracle: &Oracle) -> Arc<Snapshot> {
        let (state, violations) = self.store(node, oracle);
        assert_eq!(violations, [], "the start has no violation");
        state
    }

    /// Executes a turn, or returns the stored one. The oracle receives the ops that the node writes.
    pub(crate) fn execute(
        &mut self,
        before: &Arc<Snapshot>,
        at_ms: u64,
        event: Event,
        action: Option<Action>,
        oracle: &mut Arc<Oracle>,
    ) -> Arc<Turn> {
        let local = action.map(|action| inputs(&before.node, action, Arc::make_mut(oracle)));
        if let Some(known) = self.turns.get(&(before.fingerprint, at_ms, event)).cloned() {
            record(oracle, &before.node, &known.state.node);
            return known;
        }
        let all = match event {
            Event::Action(_) => local.unwrap_or_default(),
            Event::Frame(number) => {
                let frame = self.frame(number);
                vec![(
                    0,
                    Input::Received {
                        from: replica_id(frame.from),
                        bytes: frame.bytes.clone(),
                    },
                )]
            }
            Event::Reconnect(peer) => [Link::Down(replica_id(peer)), Link::Up(replica_id(peer))]
                .map(|link| (0, Input::Link(link)))
                .to_vec(),
        };
        let (mut node, mut at, mut outputs) = (before.node.clone(), at_ms, Outputs::default());
        for (ms, input) in all {
            at += ms;
            turn(&mut node, at, input, &mut outputs);
        }
        record(oracle, &before.node, &node);
        let mut high_water = HighWater::default();
        let _ = high_water.advance("", &before.node, oracle);
        let decreased = high_water.advance("a node", &node, oracle);
        let unexpected = outputs.unexpected.map(|what| Violation {
            invariant: "link",
            message: what,
        });
        let (state, mut violations) = self.store(node, oracle);
        violations.extend(decreased.into_iter().chain(unexpected));
        let has = |is: fn(&MeshEvent) -> bool| outputs.mesh_events.iter().any(is);
        let done = Arc::new(Turn {
            state,
            at_ms: at,
            is_repaired: has(|event| matches!(event, MeshEvent::RepairDone { .. })),
            is_aborted: has(|event| matches!(event, MeshEvent::RepairAborted { .. })),
            violations: violations.into(),
            sent: outputs
                .frames
                .into_iter()
                .map(|frame| self.number(frame))
                .collect(),
        });
        self.turns
            .insert((before.fingerprint, at_ms, event), Arc::clone(&done));
        done
    }

    /// Stores a node by its fingerprint and checks it.
    fn store(&mut self, node: Node, oracle: &Oracle) -> (Arc<Snapshot>, Vec<Violation>) {
        let fingerprint = fingerprint(&node);
        if let Some(known) = self.states.get(&fingerprint) {
            return (Arc::clone(known), Vec::new());
        }
        let content = NodeState::from_node(node.replica_id().to_string(), &node);
        let mut violations = returned::check(&content, oracle);
        if !node.replica().is_consistent() {
            let what = format!(
                "{}: an incremental digest or count differs from a recomputed one",
                content.name
            );
            violations.push(Violation {
                invariant: "I1",
                message: what,
            });
        }
        violations.extend(invariants::check(
            &[content],
            oracle,
            &EngineStates::default(),
        ));
        let state = Arc::new(Snapshot {
            fingerprint,
            is_clean: node.phase() == Phase::Clean,
            vector: node.vector().hash(),
            digest: node.replica().digest(),
            held: node.held_ops(),
            node,
        });
        if violations.is_empty() {
            self.states.insert(fingerprint, Arc::clone(&state));
        }
        (state, violations)
    }
}

fn record(oracle: &mut Arc<Oracle>, before: &Node, after: &Node) {
    if after.vector().seq(after.replica_id()) != before.vector().seq(before.replica_id()) {
        Arc::make_mut(oracle).record(after);
    }
}

fn fingerprint(node: &Node) -> u128 {
    struct Sink(Xxh3Default);
    impl Write for Sink {
        fn write_str(&mut self, text: &str) -> std::fmt::Result {
            self.0.update(text.as_bytes());
            Ok(())
        }
    }
    let mut sink = Sink(Xxh3Default::new());
    write!(sink, "{node:?}").expect("hashing does not fail");
    sink.0.update(&node.replica().digest().0.to_be_bytes());
    sink.0.digest128()
}
