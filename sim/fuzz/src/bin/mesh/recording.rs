//! A run of two nodes in virtual time, with placements, KV events, a repair and a hand-off.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::lane::LaneId;
use covey_crdt::stored::{Added, Generation, Removed, StoredKey, StoredLane, StoredOp};
use covey_crdt::timestamp::WallMs;
use covey_mesh::feed::{FeedHealth, FeedReport};
use covey_mesh::frame_kind;
use covey_mesh::input::{Input, Link, Load, Local, MonoTime, Register};
use covey_mesh::limits::{SETTLE_MS, Sizes};
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::Output;

const EPOCH_MS: u64 = 1_764_000_000_000;
/// Delay of a frame.
const STEP_MS: u64 = 10;
/// Kinds of frames that the run must contain.
const KINDS: usize = 11;
/// Snapshots for each kind of frame. One byte selects among all of them.
const PER_KIND_MAX: usize = 16;

/// A node just before it receives a frame.
pub struct Snapshot {
    pub node: Node,
    pub now_ms: u64,
    pub peer: ReplicaId,
    /// That frame and the next one.
    pub frames: Vec<Bytes>,
}

struct Run {
    nodes: [Node; 2],
    now_ms: u64,
    /// Frames in transit, with their receivers.
    frames: VecDeque<(usize, Bytes)>,
    snapshots: Vec<Snapshot>,
}

/// Runs the scenario. Returns snapshots for each kind of frame.
pub fn record() -> Vec<Snapshot> {
    let mut run = Run {
        nodes: [node("a", 0), node("b", 1)],
        now_ms: 0,
        frames: VecDeque::new(),
        snapshots: Vec::new(),
    };
    run.start();
    (0..4).for_each(|position| run.write(position));
    run.link(Link::Down, 100);
    // These ops exceed the log, so the other node needs a repair.
    (4..30).for_each(|position| run.write(position));
    run.link(Link::Up, 3_000);
    run.write(30);
    run.end();
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for snapshot in run.snapshots {
        let kind = frame_kind(&snapshot.frames[0]).map(str::to_owned);
        kinds.entry(kind).or_default().push(snapshot);
    }
    assert_eq!(kinds.len(), KINDS, "{:?}", kinds.keys());
    let spread = |all: Vec<Snapshot>| {
        let stride = all.len().div_ceil(PER_KIND_MAX);
        all.into_iter().step_by(stride)
    };
    kinds.into_values().flat_map(spread).collect()
}

/// Gives a node an input and all deadlines that are due. Returns the frames that it sends.
pub fn step(node: &mut Node, now_ms: u64, mut input: Option<Input>) -> Vec<Bytes> {
    let (now, mut frames) = (MonoTime::from_ms(now_ms), Vec::new());
    let elapsed = |node: &Node| (node.next_deadline()? <= now).then_some(Input::Elapsed);
    while let Some(input) = input.take().or_else(|| elapsed(node)) {
        node.handle(now, WallMs(EPOCH_MS + now_ms), input);
        while let Some(output) = node.poll_output() {
            if let Output::Send { bytes, .. } = output {
                frames.push(bytes);
            }
        }
    }
    frames
}

impl Run {
    fn start(&mut self) {
        self.link(Link::Up, 3_000);
        let probed = Local::Probed {
            worker: worker(),
            started_at: Incarnation::unknown(),
            boot_id: BootId::new("boot").expect("a boot ID"),
            capacity_tokens: Some(100_000),
        };
        self.local(0, probed);
        for nth in 0..2 {
            let (is_listed, can) = (true, true);
            self.local(
                nth,
                Local::Listed {
                    worker: worker(),
                    is_listed,
                },
            );
            self.local(
                nth,
                Local::CanReadEvents {
                    worker: worker(),
                    can,
                },
            );
        }
        self.wait(SETTLE_MS + 1_000);
    }

    /// Writes a placement, load, a pending prompt, a register and a batch of KV events.
    fn write(&mut self, position: u64) {
        let record = self.nodes[0].replica().record(&worker());
        let incarnation = record.expect("it was probed").incarnation.clone();
        let chain: Arc<[_]> = [position % 3, 10 + position].map(BlockHash).into();
        let place = Local::Place {
            worker: worker(),
            keyspace: keyspace(),
            incarnation: incarnation.clone(),
            chain: chain.clone(),
            prompt_blocks: 0,
        };
        let load = Load {
            requests: 1,
            queued_tokens: position,
            ..Load::default()
        };
        self.local(0, place);
        self.local(
            0,
            Local::Load {
                worker: worker(),
                load,
            },
        );
        self.local(0, Local::Pending(vec![(worker(), chain)]));
        let (name, value) = ("shared".into(), position.to_le_bytes().into());
        self.local(0, Local::Register(Register { name, value }));
        for nth in 0..2 {
            if self.nodes[nth].feed_role(&worker()).ingests() {
                let op = stored(incarnation.clone(), position);
                self.local(nth, Local::FeedOp(Box::new(op)));
            }
        }
        self.wait(100);
    }

    fn end(&mut self) {
        for nth in 0..2 {
            // A node asks for a hand-off only if the summary of its peer reports a usable state.
            let report = FeedReport {
                health: FeedHealth::Exact,
                ..FeedReport::default()
            };
            self.local(
                1 - nth,
                Local::FeedReport {
                    worker: worker(),
                    report,
                },
            );
            self.wait(2_000);
            self.local(nth, Local::RequestHandOff { worker: worker() });
            self.wait(50);
            let (to, state) = (self.nodes[nth].replica_id(), Some("state".into()));
            self.local(
                1 - nth,
                Local::HandOff {
                    to,
                    worker: worker(),
                    state,
                },
            );
        }
        for local in [
            Local::Labelled {
                worker: worker(),
                labels: vec!["label".into()],
            },
            Local::Reset { worker: worker() },
            Local::Removed { worker: worker() },
            Local::Leave,
        ] {
            self.local(0, local);
            self.wait(200);
        }
    }

    fn link(&mut self, change: fn(ReplicaId) -> Link, wait_ms: u64) {
        self.frames.clear();
        for nth in 0..2 {
            let peer = self.nodes[1 - nth].replica_id();
            self.step(nth, Some(Input::Link(change(peer))));
        }
        self.wait(wait_ms);
    }

    fn local(&mut self, nth: usize, local: Local) {
        self.step(nth, Some(Input::Local(local)));
    }

    fn step(&mut self, nth: usize, input: Option<Input>) {
        let sent = step(&mut self.nodes[nth], self.now_ms, input);
        self.frames
            .extend(sent.into_iter().map(|frame| (1 - nth, frame)));
    }

    fn wait(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.now_ms += STEP_MS;
            for (nth, bytes) in std::mem::take(&mut self.frames) {
                self.deliver(nth, bytes);
            }
            (0..2).for_each(|nth| self.step(nth, None));
        }
    }

    fn deliver(&mut self, nth: usize, bytes: Bytes) {
        let from = self.nodes[1 - nth].replica_id();
        if let Some(before) = self.snapshots.iter_mut().rfind(|of| of.peer == from) {
            before.frames.push(bytes.clone());
        }
        self.snapshots.push(Snapshot {
            node: self.nodes[nth].clone(),
            now_ms: self.now_ms,
            peer: from,
            frames: vec![bytes.clone()],
        });
        self.step(nth, Some(Input::Received { from, bytes }));
    }
}

fn node(name: &str, nth: u64) -> Node {
    let config = NodeConfig {
        name: GatewayName::new(name).expect("a name"),
        cluster: "c".to_owned(),
        key_id: HashKeyId(0),
        block_bytes: 256,
        placement_ttl_ms: 3_600_000,
        expect_peers: true,
    };
    let replica_id = ReplicaId::new(EPOCH_MS + nth, 7);
    let mut node = Node::new(
        config,
        replica_id,
        nth,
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
    WorkerId::new("w", 0).expect("a name")
}

fn keyspace() -> Arc<Keyspace> {
    let model = ModelName::new("m").expect("a name");
    Arc::new(Keyspace::new(model, Unit::Bytes, 256, HashKeyId(0)).expect("a block size"))
}

/// Returns the op of a batch that stores one block, and removes that of the second last batch.
fn stored(incarnation: Incarnation, position: u64) -> StoredOp {
    let chain = |position: u64| [BlockHash(1_000 + position)];
    let removed = position
        .checked_sub(2)
        .map(|old| Removed::of(&chain(old), 0));
    StoredOp {
        worker: worker(),
        key: StoredKey {
            incarnation,
            generation: Generation::default(),
            position,
            part: 0,
        },
        begins: position == 0,
        is_last: true,
        is_complete: true,
        layout: None,
        lanes: vec![StoredLane {
            keyspace: keyspace(),
            lane: LaneId::PLAIN,
            added: vec![Added::of(&chain(position), 0)],
            removed: Vec::from_iter(removed),
        }],
    }
}
