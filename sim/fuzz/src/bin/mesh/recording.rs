//! Records a run of two mesh nodes in virtual time, to give the fuzzer realistic node states and frames.
//!
//! The run replicates *placements* (records of where prompts were routed) and a *feed* (a worker's KV events). It also
//! includes an anti-entropy *repair* after a partition, and a *hand-off*, in which one node passes its KV event
//! subscriber's state to the other.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::lane::LaneId;
use covey_crdt::stored::{Added, Generation, Removed, StoredKey, StoredLane, StoredOp};
use covey_crdt::timestamp::WallMs;
use covey_mesh::subscriber::{FeedHealth, FeedReport};
use covey_mesh::frame_kind;
use covey_mesh::input::{Input, Link, Load, Local, MonoTime, Register};
use covey_mesh::limits::{SETTLE_TIME, Sizes};
use covey_mesh::time::millis;
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::Output;

const EPOCH_MS: u64 = 1_764_000_000_000;
/// The simulation's time step, which is also the network delay.
const STEP_MS: u64 = 10;
/// How many distinct frame kinds the run must produce.
const KINDS: usize = 11;
/// Limits the snapshots per frame kind, so that a single input byte can select any snapshot.
const PER_KIND_MAX: usize = 16;

/// A node just before it receives a frame.
pub struct Snapshot {
    pub node: Node,
    pub now_ms: u64,
    pub peer: ReplicaId,
    /// The frame that the node is about to receive, and the one after it.
    pub frames: Vec<Bytes>,
}

struct Run {
    nodes: [Node; 2],
    now_ms: u64,
    /// Frames in transit, each with the index of its receiver.
    frames: VecDeque<(usize, Bytes)>,
    snapshots: Vec<Snapshot>,
}

/// Runs the scenario, and returns a sample of snapshots that covers every frame kind.
pub fn record() -> Vec<Snapshot> {
    let mut run = Run {
        nodes: [new_node("a", 0), new_node("b", 1)],
        now_ms: 0,
        frames: VecDeque::new(),
        snapshots: Vec::new(),
    };
    run.start();
    for position in 0..4 {
        run.write(position);
    }

    // Overflow the replication log during a partition, so that the other node needs a repair.
    run.set_link(Link::Down, 100);
    for position in 4..30 {
        run.write(position);
    }
    run.set_link(Link::Up, 3_000);
    run.write(30);

    run.hand_off_to(0);
    run.hand_off_to(1);
    run.shut_down();
    sample_by_kind(run.snapshots)
}

/// Keeps at most [`PER_KIND_MAX`] evenly spaced snapshots for each frame kind.
fn sample_by_kind(snapshots: Vec<Snapshot>) -> Vec<Snapshot> {
    let mut by_kind = BTreeMap::<_, Vec<_>>::new();
    for snapshot in snapshots {
        let kind = frame_kind(&snapshot.frames[0]).map(str::to_owned);
        by_kind.entry(kind).or_default().push(snapshot);
    }
    assert_eq!(by_kind.len(), KINDS, "{:?}", by_kind.keys());

    let mut sample = Vec::new();
    for snapshots in by_kind.into_values() {
        let stride = snapshots.len().div_ceil(PER_KIND_MAX);
        sample.extend(snapshots.into_iter().step_by(stride));
    }
    sample
}

/// Passes an optional input to a node, then fires all timers that are due. Returns the frames that the node sends.
pub fn step(node: &mut Node, now_ms: u64, input: Option<Input>) -> Vec<Bytes> {
    let mut frames = Vec::new();
    if let Some(input) = input {
        handle(node, now_ms, input, &mut frames);
    }

    let now = MonoTime::from_ms(now_ms);
    while node.next_deadline().is_some_and(|deadline| deadline <= now) {
        handle(node, now_ms, Input::Elapsed, &mut frames);
    }
    frames
}

fn handle(node: &mut Node, now_ms: u64, input: Input, sent: &mut Vec<Bytes>) {
    node.handle(MonoTime::from_ms(now_ms), WallMs(EPOCH_MS + now_ms), input);
    while let Some(output) = node.poll_output() {
        if let Output::Send { bytes, .. } = output {
            sent.push(bytes);
        }
    }
}

impl Run {
    /// Connects the nodes, introduces one worker with KV events, and waits until the nodes take on its feed.
    fn start(&mut self) {
        self.set_link(Link::Up, 3_000);

        let probed = Local::Probed {
            worker: worker(),
            started_at: Incarnation::unknown(),
            boot_id: BootId::new("boot").expect("the boot ID should be valid"),
            capacity_tokens: Some(100_000),
        };
        self.local(0, probed);

        for node in 0..2 {
            let listed = Local::Listed {
                worker: worker(),
                is_listed: true,
            };
            let has_events = Local::CanReadEvents {
                worker: worker(),
                can_read: true,
            };
            self.local(node, listed);
            self.local(node, has_events);
        }

        self.wait(millis(SETTLE_TIME) + 1_000);
    }

    /// Writes one update of each kind: a placement, worker load, an in-flight prompt, a named value (register), and the
    /// KV event batch at `position` in the feed.
    fn write(&mut self, position: u64) {
        // Updates refer to the worker's incarnation, the current lifetime of its cache.
        let record = self.nodes[0].replica().record(&worker());
        let incarnation = record
            .expect("the worker should have been probed")
            .incarnation
            .clone();
        // Two-block prompts, with one of three shared first blocks.
        let chain: Arc<[_]> = [position % 3, 10 + position].map(BlockHash).into();

        let placement = Local::Placement {
            worker: worker(),
            keyspace: keyspace(),
            incarnation: incarnation.clone(),
            chain: chain.clone(),
            prompt_blocks: 0,
        };
        let load = Local::Load {
            worker: worker(),
            load: Load {
                requests: 1,
                queued_tokens: position,
                ..Load::default()
            },
        };
        let pending = Local::Pending(vec![(worker(), chain)]);
        let register = Local::Register(Register {
            name: "shared".into(),
            value: position.to_le_bytes().into(),
        });
        for update in [placement, load, pending, register] {
            self.local(0, update);
        }

        for node in 0..2 {
            if self.nodes[node].feed_role(&worker()).is_subscribed() {
                let op = feed_op(incarnation.clone(), position);
                self.local(node, Local::FeedOp(Box::new(op)));
            }
        }

        self.wait(100);
    }

    /// Makes `receiver` request a hand-off, and the other node respond to it.
    fn hand_off_to(&mut self, receiver: usize) {
        let donor = peer_of(receiver);

        // A node only requests a hand-off once its peer has advertised a usable state.
        let report = Local::FeedReport {
            worker: worker(),
            report: FeedReport {
                health: FeedHealth::Exact,
                ..FeedReport::default()
            },
        };
        self.local(donor, report);
        self.wait(2_000);

        self.local(receiver, Local::RequestHandOff { worker: worker() });
        self.wait(50);

        let hand_off = Local::HandOff {
            to: self.nodes[receiver].replica_id(),
            worker: worker(),
            state: Some("state".into()),
        };
        self.local(donor, hand_off);
    }

    /// Covers the remaining updates: node 0 labels, resets and removes the worker, and then leaves the mesh.
    fn shut_down(&mut self) {
        let updates = [
            Local::Labelled {
                worker: worker(),
                labels: vec!["label".into()],
            },
            Local::Reset { worker: worker() },
            Local::Removed { worker: worker() },
            Local::Leave,
        ];

        for update in updates {
            self.local(0, update);
            self.wait(200);
        }
    }

    /// Brings the link up or down on both nodes, dropping any frames in transit, and then waits.
    fn set_link(&mut self, change: fn(ReplicaId) -> Link, wait_ms: u64) {
        self.frames.clear();
        for node in 0..2 {
            let peer = self.nodes[peer_of(node)].replica_id();
            self.step(node, Some(Input::Link(change(peer))));
        }
        self.wait(wait_ms);
    }

    fn local(&mut self, node: usize, update: Local) {
        self.step(node, Some(Input::Local(update)));
    }

    fn step(&mut self, node: usize, input: Option<Input>) {
        for frame in step(&mut self.nodes[node], self.now_ms, input) {
            self.frames.push_back((peer_of(node), frame));
        }
    }

    /// Advances virtual time, delivering frames and firing timers along the way.
    fn wait(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.now_ms += STEP_MS;
            for (receiver, bytes) in std::mem::take(&mut self.frames) {
                self.deliver(receiver, bytes);
            }

            self.step(0, None);
            self.step(1, None);
        }
    }

    /// Takes a snapshot of `receiver`, then delivers a frame to it.
    fn deliver(&mut self, receiver: usize, bytes: Bytes) {
        let from = self.nodes[peer_of(receiver)].replica_id();

        // This frame is also the second frame of the receiver's previous snapshot.
        let previous = self
            .snapshots
            .iter_mut()
            .rfind(|snapshot| snapshot.peer == from);
        if let Some(previous) = previous {
            previous.frames.push(bytes.clone());
        }

        self.snapshots.push(Snapshot {
            node: self.nodes[receiver].clone(),
            now_ms: self.now_ms,
            peer: from,
            frames: vec![bytes.clone()],
        });
        self.step(receiver, Some(Input::Received { from, bytes }));
    }
}

const fn peer_of(node: usize) -> usize {
    1 - node
}

/// Creates a node with tiny size limits, so that a short run overflows its log and splits repairs into several frames.
fn new_node(name: &str, index: u64) -> Node {
    let config = NodeConfig {
        name: GatewayName::new(name).expect("the gateway name should be valid"),
        cluster: "c".to_owned(),
        zone: None,
        key_id: HashKeyId(0),
        block_bytes: 256,
        placement_ttl: Duration::from_hours(1),
        expect_peers: true,
    };
    let replica_id = ReplicaId::new(EPOCH_MS + index, 7);

    let mut node = Node::new(
        config,
        replica_id,
        index,
        MonoTime::default(),
        WallMs(EPOCH_MS),
    );
    node.set_sizes(Sizes {
        reply_bytes: 200,
        log_bytes: 400,
        ..Sizes::default()
    });
    node
}

fn worker() -> WorkerId {
    WorkerId::new("w", 0).expect("the worker ID should be valid")
}

fn keyspace() -> Arc<Keyspace> {
    let model = ModelName::new("m").expect("the model name should be valid");
    Arc::new(
        Keyspace::new(model, Unit::Bytes, 256, HashKeyId(0))
            .expect("the block size should be valid"),
    )
}

/// Builds the feed update at `position`, which stores one new block and evicts the block from two updates earlier.
fn feed_op(incarnation: Incarnation, position: u64) -> StoredOp {
    let chain_at = |position: u64| [BlockHash(1_000 + position)];
    let mut removed = Vec::new();
    if position >= 2 {
        removed.push(Removed::from_suffix(&chain_at(position - 2), 0));
    }

    StoredOp {
        worker: worker(),
        key: StoredKey {
            incarnation,
            generation: Generation::default(),
            position,
            part: 0,
        },
        resets_state: position == 0,
        is_last: true,
        is_complete: true,
        layout: None,
        lanes: vec![StoredLane {
            keyspace: keyspace(),
            lane: LaneId::PLAIN,
            added: vec![Added::from_suffix(&chain_at(position), 0)],
            removed,
        }],
    }
}
