//! Real nodes on links without faults: the state before the exploration and the convergence after it.
//!
//! Frames are delivered immediately and in order. Time passes in rounds.

use std::collections::VecDeque;

use bytes::Bytes;
use covey_crdt::id::{GatewayName, ReplicaId};
use covey_crdt::timestamp::WallMs;
use covey_mesh::class::Class;
use covey_mesh::input::{Input, Link, MonoTime};
use covey_mesh::limits::Sizes;
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::Output;
use covey_mesh::status::Phase;
use covey_simulator::check::invariants::{self, EngineStates, NodeState};
use covey_simulator::check::oracle::Oracle;

/// Number of gateways.
pub(crate) const NODES: usize = 3;
/// Duration of a round in milliseconds: longer than the periods of exchanges and maintenance.
const ROUND_MS: u64 = 300;
/// Rounds within which the nodes must converge: the bound of the simulator (I10).
const ROUNDS_MAX: u64 = covey_simulator::world::CONVERGE_MS / ROUND_MS;
/// Wall time when monotonic time is 0, milliseconds since 1970.
const EPOCH_MS: u64 = 1_764_000_000_000;

/// A frame in transit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Frame {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) class: Class,
    pub(crate) bytes: Bytes,
}

/// Returns the replica ID of a gateway.
pub(crate) const fn replica_id(nth: usize) -> ReplicaId {
    ReplicaId::new(EPOCH_MS, nth as u128 + 1)
}

fn number(replica_id: ReplicaId) -> usize {
    (0..NODES)
        .find(|nth| self::replica_id(*nth) == replica_id)
        .expect("a replica ID of this module")
}

/// Creates a node.
pub(crate) fn start(nth: usize, sizes: Sizes, at_ms: u64) -> Node {
    let config = NodeConfig {
        expect_peers: true,
        ..NodeConfig::new(GatewayName::new(&format!("gw-{nth}")).expect("a valid name"))
    };
    let mut node = Node::new(
        config,
        replica_id(nth),
        nth as u64,
        MonoTime::from_ms(at_ms),
        wall(at_ms),
    );
    node.set_sizes(sizes);
    node
}

/// Returns the wall time. All clocks are equal.
pub(crate) const fn wall(at_ms: u64) -> WallMs {
    WallMs(EPOCH_MS + at_ms)
}

/// Outputs of a turn of a node.
#[derive(Debug, Default)]
pub(crate) struct Outputs {
    pub(crate) frames: Vec<Frame>,
    pub(crate) mesh_events: Vec<MeshEvent>,
    /// Index of the frame that starts a repair session.
    pub(crate) session: Option<usize>,
    /// A closed link or a new replica ID. The scenarios give no reason for either.
    pub(crate) unexpected: Option<String>,
}

/// Lets a node handle one input.
pub(crate) fn turn(node: &mut Node, at_ms: u64, input: Input, outputs: &mut Outputs) {
    node.handle(MonoTime::from_ms(at_ms), wall(at_ms), input);
    let from = number(node.replica_id());
    while let Some(output) = node.poll_output() {
        match output {
            Output::Send { to, class, bytes } => outputs.frames.push(Frame {
                from,
                to: number(to),
                class,
                bytes,
            }),
            Output::MeshEvent(event) => {
                if matches!(event, MeshEvent::RepairStarted { .. }) {
                    outputs.session = Some(outputs.frames.len());
                }
                outputs.mesh_events.push(event);
            }
            Output::Close { .. } | Output::NewReplicaId { .. } => {
                outputs.unexpected = Some(format!("node {from}: {output:?}"));
            }
            Output::Changed(_)
            | Output::Load { .. }
            | Output::Pending { .. }
            | Output::Register { .. }
            | Output::Time(_)
            | Output::Feed(_) => {}
        }
    }
}

/// Some nodes and the frames between them.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) at_ms: u64,
    pub(crate) oracle: Oracle,
    pub(crate) queue: VecDeque<Frame>,
    /// Frames that start repair sessions, if they are held back.
    pub(crate) sessions: Vec<Frame>,
    pub(crate) holds_sessions: bool,
    pub(crate) unexpected: Option<String>,
}

impl Cluster {
    pub(crate) fn new(nodes: Vec<Node>, at_ms: u64, oracle: Oracle) -> Self {
        let (queue, sessions) = (VecDeque::new(), Vec::new());
        Self {
            nodes,
            at_ms,
            oracle,
            queue,
            sessions,
            holds_sessions: false,
            unexpected: None,
        }
    }

    /// Lets a node handle one input and queues its frames.
    pub(crate) fn input(&mut self, nth: usize, input: Input) {
        let mut outputs = Outputs::default();
        turn(&mut self.nodes[nth], self.at_ms, input, &mut outputs);
        self.oracle.record(&self.nodes[nth]);
        self.unexpected = self.unexpected.take().or(outputs.unexpected);
        if let Some(nth) = outputs.session.filter(|_| self.holds_sessions) {
            self.sessions.push(outputs.frames.remove(nth));
        }
        self.queue.extend(outputs.frames);
    }

    /// Connects two nodes.
    pub(crate) fn link(&mut self, one: usize, other: usize) {
        self.input(one, Input::Link(Link::Up(replica_id(other))));
        self.input(other, Input::Link(Link::Up(replica_id(one))));
        self.pump();
    }

    /// Breaks the link between two nodes.
    pub(crate) fn unlink(&mut self, one: usize, other: usize) {
        self.input(one, Input::Link(Link::Down(replica_id(other))));
        self.input(other, Input::Link(Link::Down(replica_id(one))));
    }

    /// Delivers all frames, including the replies.
    pub(crate) fn pump(&mut self) {
        while let Some(frame) = self.queue.pop_front() {
            self.input(
                frame.to,
                Input::Received {
                    from: replica_id(frame.from),
                    bytes: frame.bytes,
                },
            );
        }
    }

    /// Lets time pass for all nodes and delivers the resulting frames.
    pub(crate) fn pass(&mut self, ms: u64) {
        self.at_ms += ms;
        for nth in 0..self.nodes.len() {
            self.input(nth, Input::Elapsed);
        }
        self.pump();
    }

    fn is_equal(&self) -> bool {
        let first = &self.nodes[0];
        self.nodes.iter().all(|node| {
            node.phase() == Phase::Clean
                && node.vector().hash() == first.vector().hash()
                && node.replica().digest() == first.replica().digest()
        })
    }

    /// Passes rounds until all nodes are clean and equal (I10), and checks the result block by block.
    ///
    /// # Errors
    /// A description of the violation.
    pub(crate) fn settle(&mut self) -> Result<(), String> {
        for _ in 0..ROUNDS_MAX {
            self.pass(ROUND_MS);
            if self.is_equal() {
                return self.check();
            }
        }
        let describe = |node: &Node| {
            let seqs: Vec<u64> = node.vector().replica_ids().map(|(_, seq)| seq).collect();
            format!(
                "{:?} at {seqs:?} with digest {}",
                node.phase(),
                node.replica().digest()
            )
        };
        let states: Vec<String> = self.nodes.iter().map(describe).collect();
        Err(format!(
            "not converged after {ROUNDS_MAX} rounds: {}",
            states.join("; ")
        ))
    }

    fn check(&self) -> Result<(), String> {
        if let Some(what) = &self.unexpected {
            return Err(what.clone());
        }
        let [first, rest @ ..] = &*self.nodes else {
            return Ok(());
        };
        let state = NodeState::from_node(first.replica_id().to_string(), first);
        if rest
            .iter()
            .any(|node| node.replica().expand() != state.state)
        {
            return Err("I1: equal clean vectors and digests, different states".to_owned());
        }
        match invariants::check(&[state], &self.oracle, &EngineStates::default()).first() {
            Some(violation) => Err(format!("{}: {}", violation.invariant, violation.message)),
            None => Ok(()),
        }
    }
}
