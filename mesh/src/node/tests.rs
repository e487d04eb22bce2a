//! The harness for node tests, which run a few nodes in virtual time. Each submodule covers one group of hazards.
//!
//! Links are reliable and ordered within each traffic class, and deliver a frame in one millisecond. Tests can inspect
//! frames, delay them, or cut links. Nodes are identified by their index in `Net::nodes`.

mod budgets;
mod catching_up;
mod cleared;
mod clock;
mod content;
mod donors;
mod feed_faults;
mod feed_fixtures;
mod feed_scale;
mod feeds;
mod frames;
mod fuzz;
mod idle;
mod joining;
mod large;
mod maintenance;
mod merges;
mod peers;
mod pending;
mod repair;
mod replica_ids;
mod replication;
mod roles;
mod saved_commands;
mod summaries;
mod transfers;
mod unlisted;
mod vectors;
mod workers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::change::Change;
use covey_crdt::codec::encode_op;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, RESPONSES_MODEL, Unit};
use covey_crdt::op::Op;
use covey_crdt::timestamp::WallMs;

use super::{Node, NodeConfig, Restore};
use crate::class::Class;
use crate::input::{Input, Link, Local, MonoTime, PendingHashes};
use crate::limits::Sizes;
use crate::mesh_event::MeshEvent;
use crate::output::{FeedCommand, NewReplicaId, Output};
use crate::phase::Phase;
use crate::time::millis;
use crate::wire::{Message, OpRow};

/// The wall clock at the start of each test, as Unix time in milliseconds.
const EPOCH_MS: u64 = 1_764_000_000_000;

/// A simulated network of nodes, with a record of everything that they output.
pub(super) struct Net {
    now_ms: u64,
    pub(super) nodes: Vec<Node>,
    /// How far each node's wall clock is ahead of the true time.
    pub(super) offsets_ms: Vec<i64>,
    /// The pairs of linked nodes, lower index first.
    links: Vec<(usize, usize)>,
    /// Frames in transit as `(sender, receiver, bytes)`, keyed by arrival time and send order.
    frames: BTreeMap<(u64, u64), (usize, usize, Bytes)>,
    frames_sent: u64,
    paused: Option<usize>,
    /// Extra latency in milliseconds, by sender, receiver and traffic class.
    pub(super) slow_ms: BTreeMap<(usize, usize, Class), u64>,
    pub(super) mesh_events: Vec<Vec<MeshEvent>>,
    /// Every message sent so far, as `(sender, receiver, message)`.
    pub(super) sent: Vec<(usize, usize, Message)>,
    pub(super) new_replica_ids: Vec<Vec<NewReplicaId>>,
    pub(super) commands: Vec<Vec<FeedCommand>>,
    /// The replica changes that each node output.
    pub(super) changes: Vec<Vec<Change>>,
    /// The latest pending prompts, keyed by receiving node, writer and worker.
    pending: BTreeMap<(usize, ReplicaId, WorkerId), PendingHashes>,
    /// The named register updates that any node output.
    registers: Vec<crate::input::Register>,
    /// The links that nodes asked to close, which are cut on the next tick.
    closed: Vec<(usize, ReplicaId)>,
    /// The most bytes that any node encoded in one turn, per traffic class. A frame sent to several peers counts once.
    pub(super) turn_bytes: BTreeMap<Class, usize>,
}

pub(super) fn config(name: &str) -> NodeConfig {
    NodeConfig {
        cluster: "test".to_owned(),
        expect_peers: true,
        ..NodeConfig::new(GatewayName::new(name).expect("a name"))
    }
}

pub(super) fn worker() -> WorkerId {
    WorkerId::new("w", 0).expect("a name")
}

pub(super) fn boot_id(text: &str) -> BootId {
    BootId::new(text).expect("a boot ID")
}

pub(super) fn keyspace() -> Arc<Keyspace> {
    let model = ModelName::new("m").expect("a name");
    Arc::new(Keyspace::new(model, Unit::Bytes, 256, HashKeyId(0)).expect("a block size"))
}

/// Returns the row for an op that is sent without any block hashes.
pub(super) fn bare_row(op: &Op) -> OpRow {
    OpRow {
        op: encode_op(op).into(),
        ..OpRow::default()
    }
}

impl Net {
    /// Creates unlinked nodes with ascending replica IDs.
    pub(super) fn new(names: &[&str]) -> Self {
        let mut net = Self {
            now_ms: 0,
            nodes: Vec::new(),
            offsets_ms: Vec::new(),
            links: Vec::new(),
            frames: BTreeMap::new(),
            frames_sent: 0,
            paused: None,
            slow_ms: BTreeMap::new(),
            mesh_events: Vec::new(),
            sent: Vec::new(),
            new_replica_ids: Vec::new(),
            commands: Vec::new(),
            changes: Vec::new(),
            pending: BTreeMap::new(),
            registers: Vec::new(),
            closed: Vec::new(),
            turn_bytes: BTreeMap::new(),
        };
        for name in names {
            net.join(name);
        }
        net
    }

    /// Creates linked nodes and waits until they are clean.
    pub(super) fn mesh(names: &[&str]) -> Self {
        Self::mesh_of(names, Sizes::default())
    }

    /// Like [`Self::mesh`], with custom limits.
    pub(super) fn mesh_of(names: &[&str], sizes: Sizes) -> Self {
        let mut net = Self::new(&[]);
        for name in names {
            net.add(config(name), sizes);
        }

        for other in 1..names.len() {
            for one in 0..other {
                net.link(one, other);
            }
        }

        net.run(3_000);
        assert!(
            net.nodes.iter().all(|node| node.phase() == Phase::Clean),
            "the mesh is up"
        );
        net
    }

    /// Adds a node without links.
    pub(super) fn join(&mut self, name: &str) -> usize {
        self.add(config(name), Sizes::default())
    }

    /// Adds an unlinked node with a custom configuration, and returns its index.
    pub(super) fn add(&mut self, config: NodeConfig, sizes: Sizes) -> usize {
        self.add_with_clock(config, sizes, 0)
    }

    /// Like [`Self::add`], for a node whose wall clock is `offset_ms` ahead.
    pub(super) fn add_with_clock(
        &mut self,
        config: NodeConfig,
        sizes: Sizes,
        offset_ms: i64,
    ) -> usize {
        let nth = self.nodes.len();
        let wall = WallMs((EPOCH_MS + self.now_ms).saturating_add_signed(offset_ms));
        let replica_id = ReplicaId::new(wall.0 + nth as u64, 7);
        let seed = nth as u64;

        let mut node = Node::new(config, replica_id, seed, self.now(), wall);
        node.set_sizes(sizes);
        self.push(node);
        self.offsets_ms[nth] = offset_ms;
        nth
    }

    /// Simulates a cloned machine by adding an unlinked copy of a running node.
    pub(super) fn copy(&mut self, nth: usize) -> usize {
        self.push(self.nodes[nth].clone())
    }

    fn push(&mut self, node: Node) -> usize {
        let nth = self.nodes.len();
        self.nodes.push(node);
        self.offsets_ms.push(0);
        self.mesh_events.push(Vec::new());
        self.new_replica_ids.push(Vec::new());
        self.commands.push(Vec::new());
        self.changes.push(Vec::new());
        self.collect(nth);
        nth
    }

    pub(super) fn replica_id(&self, nth: usize) -> ReplicaId {
        self.nodes[nth].replica_id()
    }

    fn wall(&self, nth: usize) -> WallMs {
        WallMs((EPOCH_MS + self.now_ms).saturating_add_signed(self.offsets_ms[nth]))
    }

    /// Passes an input to a node and processes the resulting outputs.
    pub(super) fn input(&mut self, nth: usize, input: Input) {
        let now = self.now();
        let wall = self.wall(nth);
        self.nodes[nth].handle(now, wall, input);
        self.collect(nth);
    }

    /// Drains a node's outputs, and carries out or records each one.
    fn collect(&mut self, nth: usize) {
        let mut encoded = BTreeMap::<Class, usize>::new();
        let mut previous_frame = Bytes::new();

        while let Some(output) = self.nodes[nth].poll_output() {
            match output {
                Output::Send { to, class, bytes } => {
                    if bytes.as_ptr() != previous_frame.as_ptr() {
                        *encoded.entry(class).or_default() += bytes.len();
                    }
                    self.carry(nth, to, class, &bytes);
                    previous_frame = bytes;
                }
                Output::Close { peer } => self.closed.push((nth, peer)),
                Output::MeshEvent(event) => self.mesh_events[nth].push(event),
                Output::NewReplicaId {
                    reason: why,
                    after_ms,
                } => self.adopt_replica_id(nth, why, after_ms),
                Output::Feed(command) => self.commands[nth].push(command),
                Output::Changed(change) => self.changes[nth].push(change),
                Output::Load { .. } | Output::Time(_) => {}
                Output::Register { register, .. } => self.registers.push(register),
                Output::Pending {
                    replica_id,
                    worker,
                    hashes,
                } => _ = self.pending.insert((nth, replica_id, worker), hashes),
            }
        }

        for (class, bytes) in encoded {
            let peak = self.turn_bytes.entry(class).or_default();
            *peak = bytes.max(*peak);
        }
    }

    /// Gives a node a new replica ID and reconnects its links, as the real driver would.
    fn adopt_replica_id(&mut self, nth: usize, why: NewReplicaId, after_ms: u64) {
        self.new_replica_ids[nth].push(why);
        let others: Vec<usize> = (0..self.nodes.len())
            .filter(|other| self.is_linked(nth, *other))
            .collect();
        others.iter().for_each(|other| self.cut(nth, *other));

        let now = self.now();
        let wall = self.wall(nth);
        let replica_id = ReplicaId::new(wall.0.max(after_ms + 1), 8 + nth as u128);
        self.nodes[nth].adopt_replica_id(replica_id, now, wall);
        self.collect(nth);

        others.iter().for_each(|other| self.link(nth, *other));
    }

    fn nth(&self, replica_id: ReplicaId) -> Option<usize> {
        self.nodes
            .iter()
            .position(|node| node.replica_id() == replica_id)
    }

    pub(super) fn is_linked(&self, one: usize, other: usize) -> bool {
        self.links.contains(&(one.min(other), one.max(other)))
    }

    /// Schedules a frame for delivery, or drops it if the two nodes are not linked.
    fn carry(&mut self, from: usize, to: ReplicaId, class: Class, bytes: &Bytes) {
        let message = Message::decode(bytes).expect("nodes write what they can read");
        if let Some(to) = self.nth(to).filter(|to| self.is_linked(from, *to)) {
            let delay_ms = 1 + self.slow_ms.get(&(from, to, class)).copied().unwrap_or(0);
            self.frames_sent += 1;
            self.frames.insert(
                (self.now_ms + delay_ms, self.frames_sent),
                (from, to, bytes.clone()),
            );
            self.sent.push((from, to, message));
        }
    }

    /// Delivers a handcrafted message as if node `from` had sent it.
    pub(super) fn deliver(&mut self, from: usize, to: usize, message: &Message) {
        let from = self.replica_id(from);
        self.input(
            to,
            Input::Received {
                from,
                bytes: message.encode(),
            },
        );
    }

    pub(super) fn link(&mut self, one: usize, other: usize) {
        self.links.push((one.min(other), one.max(other)));
        self.input(one, Input::Link(Link::Up(self.replica_id(other))));
        self.input(other, Input::Link(Link::Up(self.replica_id(one))));
    }

    /// Breaks a link. Frames in transit are lost.
    pub(super) fn cut(&mut self, one: usize, other: usize) {
        self.links
            .retain(|link| *link != (one.min(other), one.max(other)));
        self.frames.retain(|_, (from, to, _)| {
            (*from.min(to), *from.max(to)) != (one.min(other), one.max(other))
        });
        self.input(one, Input::Link(Link::Down(self.replica_id(other))));
        self.input(other, Input::Link(Link::Down(self.replica_id(one))));
    }

    /// Makes a node leave its next ops out of its pushes to a peer, so that a test can deliver them by hand.
    pub(super) fn pause_pushes(&mut self, from: usize, to: usize) {
        let peer = self.replica_id(to);
        self.nodes[from].logs.push_queue.set_catching_up(peer, true);
    }

    /// Silently drops all traffic to and from a node. No node is notified until the test cuts the links.
    pub(super) fn freeze(&mut self, nth: usize) {
        self.links
            .retain(|(one, other)| *one != nth && *other != nth);
        self.frames
            .retain(|_, (from, to, _)| *from != nth && *to != nth);
    }

    /// Advances time while one node is suspended. Frames for that node are delivered after it resumes.
    pub(super) fn pause(&mut self, nth: usize, ms: u64) {
        self.paused = Some(nth);
        self.run(ms);
        self.paused = None;
    }

    /// Advances time until a condition holds, and returns the elapsed milliseconds. Panics on timeout.
    pub(super) fn run_until(&mut self, timeout_ms: u64, is_reached: impl Fn(&Self) -> bool) -> u64 {
        let start_ms = self.now_ms;
        while !is_reached(self) {
            assert!(
                self.now_ms < start_ms + timeout_ms,
                "not reached within {timeout_ms} ms"
            );
            self.run(1);
        }
        self.now_ms - start_ms
    }

    fn take_due_frame(&mut self) -> Option<(usize, usize, Bytes)> {
        let mut due = self.frames.range(..(self.now_ms + 1, 0));
        let (&key, _) = due.find(|(_, (_, to, _))| self.paused != Some(*to))?;
        self.frames.remove(&key)
    }

    /// Advances time in one-millisecond ticks, delivering frames and firing timers.
    pub(super) fn run(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now_ms += 1;

            // Links close at the end of the tick, so that frames queued before the close still arrive.
            let closed = std::mem::take(&mut self.closed);
            while let Some((from, to, bytes)) = self.take_due_frame() {
                self.input(
                    to,
                    Input::Received {
                        from: self.replica_id(from),
                        bytes,
                    },
                );
            }

            for nth in 0..self.nodes.len() {
                while self.paused != Some(nth)
                    && self.nodes[nth]
                        .next_deadline()
                        .is_some_and(|due| due <= MonoTime::from_ms(self.now_ms))
                {
                    self.input(nth, Input::Elapsed);
                }
            }

            for (nth, peer) in closed {
                if let Some(other) = self.nth(peer).filter(|other| self.is_linked(nth, *other)) {
                    self.cut(nth, other);
                }
            }
        }
    }

    /// Tells a node that the test worker responded to a probe with the boot ID `text`.
    pub(super) fn probe(&mut self, nth: usize, text: &str) {
        let started_at = self.incarnation(nth);
        let probed = Local::Probed {
            worker: worker(),
            started_at,
            boot_id: boot_id(text),
            capacity_tokens: None,
        };
        self.input(nth, Input::Local(probed));
    }

    /// Adds a worker with a KV event endpoint to a node's worker list, or removes it.
    pub(super) fn list_with_events(&mut self, nth: usize, worker: WorkerId, is_listed: bool) {
        self.input(
            nth,
            Input::Local(Local::Listed {
                worker: worker.clone(),
                is_listed,
            }),
        );
        self.input(
            nth,
            Input::Local(Local::CanReadEvents {
                worker,
                can_read: is_listed,
            }),
        );
    }

    pub(super) fn incarnation(&self, nth: usize) -> Incarnation {
        let record = self.nodes[nth].replica().record(&worker());
        record.map_or_else(Incarnation::unknown, |record| record.incarnation.clone())
    }

    /// Makes a node publish a placement of `chain` on the test worker.
    pub(super) fn place(&mut self, nth: usize, chain: impl IntoIterator<Item = u64>) {
        self.place_in(nth, keyspace(), chain);
    }

    /// Makes a node record that the test worker stores the response `id`.
    pub(super) fn store_response(&mut self, nth: usize, id: u64) {
        let model = ModelName::new(RESPONSES_MODEL).expect("a name");
        let responses = Keyspace {
            model,
            ..(*keyspace()).clone()
        };
        self.place_in(nth, Arc::new(responses), [id]);
    }

    fn place_in(
        &mut self,
        nth: usize,
        keyspace: Arc<Keyspace>,
        chain: impl IntoIterator<Item = u64>,
    ) {
        let incarnation = self.incarnation(nth);
        let chain: Vec<BlockHash> = chain.into_iter().map(BlockHash).collect();
        let place = Local::Placement {
            worker: worker(),
            keyspace,
            incarnation,
            chain: chain.into(),
            prompt_blocks: 0,
        };
        self.input(nth, Input::Local(place));
    }

    /// Makes a node set the test worker's labels, and lets them spread.
    pub(super) fn set_labels(&mut self, nth: usize, labels: &[&str]) {
        let labels = labels.iter().map(|label| (*label).into()).collect();
        let worker = worker();
        self.input(nth, Input::Local(Local::Labelled { worker, labels }));
        self.run(100);
    }

    /// Returns the test worker's labels, or `None` if the worker is unknown or removed.
    pub(super) fn labels(&self, nth: usize) -> Option<String> {
        let (_, record) = self.nodes[nth].replica().records().next()?;
        let meta = record.meta.as_ref();
        Some(meta.map(|meta| meta.labels.join(" ")).unwrap_or_default())
    }

    /// Returns a node's state file, which must fit in one section.
    pub(super) fn save(&self, nth: usize) -> Vec<u8> {
        let mut save = self.nodes[nth].start_save().expect("it has joined");
        self.nodes[nth].save_section(&mut save).expect("a section")
    }

    pub(super) fn restore(&mut self, nth: usize, file: &[u8]) {
        let now = self.now();
        let wall = self.wall(nth);
        let result = self.nodes[nth].restore_section(now, wall, &mut Restore::default(), file);
        assert_eq!(result, Ok(()));
    }

    /// Returns how many ops node `nth` has applied from the log of node `writer`.
    pub(super) fn seq(&self, nth: usize, writer: usize) -> u64 {
        self.nodes[nth].vector().seq(self.replica_id(writer))
    }

    /// Returns whether two nodes are clean with equal vectors and states.
    pub(super) fn is_equal(&self, one: usize, other: usize) -> bool {
        let one = &self.nodes[one];
        let other = &self.nodes[other];
        one.phase() == Phase::Clean
            && other.phase() == Phase::Clean
            && one.vector().hash() == other.vector().hash()
            && one.replica().digest() == other.replica().digest()
    }

    pub(super) fn now(&self) -> MonoTime {
        MonoTime::from_ms(self.now_ms)
    }

    pub(super) fn blocks(&self, nth: usize) -> u64 {
        self.nodes[nth].replica().counts().blocks
    }

    /// Returns how many of a node's mesh events match a predicate.
    pub(super) fn count(&self, nth: usize, is_counted: impl Fn(&MeshEvent) -> bool) -> usize {
        self.mesh_events[nth]
            .iter()
            .filter(|event| is_counted(event))
            .count()
    }
}
