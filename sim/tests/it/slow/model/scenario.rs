//! The start and the actions of each gateway. Each scenario is one model.

use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, Incarnation, ModelName, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_mesh::input::{Input, Local};
use covey_mesh::limits::{PUSH_DELAY, REPAIR_TIMEOUT, Sizes};
use covey_mesh::node::Node;
use covey_mesh::time::millis;
use covey_simulator::check::oracle::Oracle;

use super::cluster::{Cluster, Frame, NODES, start};

/// Number of blocks with 64 tokens that fit into a worker.
const CAPACITY_BLOCKS: u64 = 4;

/// An action of a gateway. Each gateway executes its list in order; frames and actions of others occur at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// A worker accepts a chain of these blocks.
    Place(usize, &'static [u64]),
    /// A probe finds a new boot ID for a worker.
    Restart(usize, &'static str),
    /// An operator resets the placements of a worker.
    Reset(usize),
    /// This number of milliseconds passes for this gateway, and its timers fire.
    Wait(u64),
}

/// A start and the actions that follow.
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) start: fn() -> (Cluster, Vec<Frame>),
    /// The actions of each gateway.
    pub(crate) actions: [&'static [Action]; NODES],
    /// Number of links that can break.
    pub(crate) breaks: u8,
    /// Whether repair sessions occur.
    pub(crate) has_sessions: bool,
    /// Smallest number of different states. A smaller number shows that the scenario has become trivial.
    pub(crate) states_min: usize,
}

/// Ops of three gateways in every order: a cut, a restart of the worker, a reset.
pub(crate) const PUSHES: Scenario = Scenario {
    name: "pushes",
    start: || (equal(Sizes::default(), NODES), Vec::new()),
    actions: [
        &[Action::Place(0, &[1, 2, 3]), Action::Reset(0)],
        &[Action::Place(0, &[1, 4, 5])],
        &[Action::Restart(0, "new")],
    ],
    breaks: 0,
    has_sessions: false,
    states_min: 3_000,
};

/// The ops of one gateway, with links that break between them.
pub(crate) const LOG: Scenario = Scenario {
    name: "log",
    start: || (equal(Sizes::default(), NODES), Vec::new()),
    actions: [
        &[
            Action::Place(0, &[1, 2]),
            Action::Restart(0, "new"),
            Action::Place(0, &[1, 6, 7]),
        ],
        &[],
        &[],
    ],
    breaks: 1,
    has_sessions: false,
    states_min: 3_000,
};

/// A gateway repairs its replica from a peer because an op is no longer retained. Other ops occur during the session.
pub(crate) const SESSION: Scenario = Scenario {
    name: "session",
    start: behind,
    actions: [&[Action::Place(0, &[1, 8])], &[Action::Reset(0)], &[]],
    breaks: 0,
    has_sessions: true,
    states_min: 1_000,
};

/// The same session times out (P4) while an op occurs, and another session can follow.
pub(crate) const ABORTED: Scenario = Scenario {
    name: "aborted",
    start: behind,
    actions: [
        &[Action::Place(0, &[1, 8])],
        &[],
        &[Action::Wait(millis(REPAIR_TIMEOUT))],
    ],
    breaks: 0,
    has_sessions: true,
    states_min: 300,
};

/// A gateway joins from a peer that is in a repair session (P5).
pub(crate) const RELAY: Scenario = Scenario {
    name: "relay",
    start: relay,
    actions: [&[Action::Place(0, &[1, 8])], &[], &[]],
    breaks: 1,
    has_sessions: true,
    states_min: 1_000,
};

/// Returns sizes with which a session needs several replies and ops are retained for a short time.
fn small() -> Sizes {
    Sizes {
        reply_bytes: 560,
        log_age_ms: 50,
        ..Sizes::default()
    }
}

/// Returns connected gateways with equal replicas that contain two workers.
fn equal(sizes: Sizes, nodes: usize) -> Cluster {
    let started = (0..nodes).map(|nth| start(nth, sizes, 0)).collect();
    let mut cluster = Cluster::new(started, 0, Oracle::default());
    for one in 0..nodes {
        for other in 0..one {
            cluster.link(other, one);
        }
    }
    cluster.settle().expect("links without faults");
    for worker in 0..2 {
        act(&mut cluster, 0, Action::Restart(worker, "old"));
        act(&mut cluster, nodes - 1, Action::Place(worker, &[1, 2]));
    }
    cluster.settle().expect("links without faults");
    cluster
}

/// The last gateway has started a session with the first one, because it has missed an op that is no longer retained.
fn behind() -> (Cluster, Vec<Frame>) {
    let mut cluster = equal(small(), NODES);
    cluster.unlink(0, 2);
    cluster.unlink(1, 2);
    miss_op(&mut cluster);
    cluster.holds_sessions = true;
    cluster.link(0, 2);
    cluster.pass(100);
    cluster.link(1, 2);
    with_sessions(cluster, 1)
}

/// Gateway 1 has missed an op that gateway 0 no longer retains, and gateway 2 joins from gateway 1. Both start a
/// session.
fn relay() -> (Cluster, Vec<Frame>) {
    let mut cluster = equal(small(), NODES - 1);
    cluster.unlink(0, 1);
    miss_op(&mut cluster);
    cluster.holds_sessions = true;
    cluster.link(0, 1);
    cluster.pass(100);
    cluster.nodes.push(start(2, small(), cluster.at_ms));
    cluster.link(1, 2);
    cluster.pass(100);
    with_sessions(cluster, 2)
}

/// Gateway 0 writes an op and does not retain it.
fn miss_op(cluster: &mut Cluster) {
    act(cluster, 0, Action::Place(0, &[1, 2, 3]));
    cluster.pass(300);
    cluster.pass(300);
}

/// Returns the frames that start the sessions.
fn with_sessions(mut cluster: Cluster, count: usize) -> (Cluster, Vec<Frame>) {
    let sessions = std::mem::take(&mut cluster.sessions);
    assert_eq!(sessions.len(), count, "each session starts with one frame");
    cluster.holds_sessions = false;
    (cluster, sessions)
}

fn act(cluster: &mut Cluster, nth: usize, action: Action) {
    for (ms, input) in inputs(&cluster.nodes[nth], action, &mut cluster.oracle) {
        cluster.at_ms += ms;
        cluster.input(nth, input);
    }
    cluster.pump();
}

/// Returns the inputs of an action with the milliseconds before each of them. An op is pushed before the next input.
pub(crate) fn inputs(node: &Node, action: Action, oracle: &mut Oracle) -> Vec<(u64, Input)> {
    let local = match action {
        Action::Wait(ms) => return vec![(ms, Input::Elapsed)],
        Action::Place(nth, blocks) => {
            let chain: Arc<[BlockHash]> = blocks.iter().map(|block| BlockHash(*block)).collect();
            let incarnation = incarnation(node, nth);
            oracle.accept(&worker(nth), &incarnation, &chain);
            Local::Placement {
                worker: worker(nth),
                keyspace: keyspace(),
                incarnation,
                chain,
                prompt_blocks: 0,
            }
        }
        Action::Restart(nth, boot_id) => Local::Probed {
            worker: worker(nth),
            started_at: incarnation(node, nth),
            boot_id: BootId::new(boot_id).expect("a valid boot ID"),
            capacity_tokens: Some(CAPACITY_BLOCKS * 64),
        },
        Action::Reset(nth) => Local::Reset {
            worker: worker(nth),
        },
    };
    vec![
        (0, Input::Local(local)),
        (millis(PUSH_DELAY), Input::Elapsed),
    ]
}

fn incarnation(node: &Node, nth: usize) -> Incarnation {
    let record = node.replica().record(&worker(nth));
    record.map_or_else(Incarnation::unknown, |record| record.incarnation.clone())
}

fn worker(nth: usize) -> WorkerId {
    WorkerId::new(&format!("worker-{nth}"), 0).expect("a valid name")
}

fn keyspace() -> Arc<Keyspace> {
    let model = ModelName::new("m").expect("a valid name");
    Arc::new(Keyspace::new(model, Unit::Bytes, 256, HashKeyId(0)).expect("a valid block size"))
}

impl Scenario {
    /// Returns whether a gateway waits until a session times out.
    pub(crate) fn aborts_sessions(&self) -> bool {
        let waits =
            |action: &Action| matches!(action, Action::Wait(ms) if *ms >= millis(REPAIR_TIMEOUT));
        self.actions.iter().any(|actions| actions.iter().any(waits))
    }
}
