//! Generates *histories*: sequences of ops written by a few gateways with skewed clocks, for a few workers that restart
//! often.
//!
//! A strategy draws a list of small actions, which shrink well, and [`History::build`] converts them to ops. Each
//! replica's timestamps increase, but different replicas often have equal clock readings. A prompt is a string over a
//! three-letter alphabet, with one letter per block. Chains therefore branch at many depths, and the same 64-bit hash
//! can occur on many paths.

use std::sync::Arc;

use covey_crdt::chain::Tip;
use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::op::{Op, Placement, WatermarkRaise, WorkerUpdate};
use covey_crdt::timestamp::{Hlc, LruRank, MeshMs, Timestamp, Watermark};
use covey_crdt::worker::WorkerMeta;
use proptest::prelude::*;

use crate::reference::Entry;

const REPLICA_IDS: usize = 3;

/// The parameters for generating histories.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub(crate) actions_max: usize,
    /// The maximum length of a new chain.
    pub(crate) chain_blocks_max: usize,
    /// The largest capacity that a worker update may set. A block has either 16 tokens or 32 bytes.
    pub(crate) capacity_tokens_max: u64,
    pub(crate) naming: Naming,
    /// Whether some placements reuse an earlier timestamp with another chain, as a cloned gateway does (P12).
    pub(crate) is_cloned: bool,
}

/// Source of the 64-bit block hashes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Naming {
    /// A block's hash is its letter, so all paths that end in the same letter collide.
    Letters,
    /// The real chained hash, truncated to this many bits.
    CutHash(u32),
}

/// Small caches and short chains, so that most ops cause an eviction.
pub(crate) const TIGHT: Shape = Shape {
    actions_max: 40,
    chain_blocks_max: 9,
    capacity_tokens_max: 130,
    naming: Naming::Letters,
    is_cloned: false,
};
/// Long chains that span several runs and anchors, in caches of a few dozen blocks.
pub(crate) const LONG: Shape = Shape {
    actions_max: 30,
    chain_blocks_max: 70,
    capacity_tokens_max: 2_000,
    naming: Naming::Letters,
    is_cloned: false,
};
/// Real hashes truncated to 16 bits.
pub(crate) const CUT_16: Shape = Shape {
    actions_max: 40,
    chain_blocks_max: 24,
    capacity_tokens_max: 600,
    naming: Naming::CutHash(16),
    is_cloned: false,
};
/// Real hashes truncated to 3 bits, so that even siblings collide.
pub(crate) const CUT_3: Shape = Shape {
    actions_max: 40,
    chain_blocks_max: 24,
    capacity_tokens_max: 600,
    naming: Naming::CutHash(3),
    is_cloned: false,
};

/// Like [`TIGHT`], with reused timestamps.
pub(crate) const TIGHT_CLONED: Shape = Shape {
    is_cloned: true,
    ..TIGHT
};
/// Like [`LONG`], with reused timestamps.
pub(crate) const LONG_CLONED: Shape = Shape {
    is_cloned: true,
    ..LONG
};

/// The kind of an op. Indices refer to earlier placements.
#[derive(Clone, Debug)]
enum ActionKind {
    /// A fresh chain.
    Placement(Vec<u8>),
    /// An earlier placement's chain, truncated to `keep` blocks and then extended.
    Again {
        earlier: prop::sample::Index,
        keep: u32,
        more: Vec<u8>,
    },
    /// A watermark at an earlier placement's timestamp, which evicts its blocks from `depth` on.
    Watermark {
        earlier: prop::sample::Index,
        depth: u32,
    },
    /// A watermark at the op's own timestamp, as after a cache reset.
    Reset,
    /// A worker update.
    Update {
        capacity_tokens: Option<u64>,
        labels: Option<u16>,
    },
}

#[derive(Clone, Debug)]
struct Action {
    replica_id: usize,
    worker: usize,
    keyspace: usize,
    incarnation: usize,
    wait_ms: u64,
    /// Reuses the timestamp of an earlier placement.
    reuse: Option<prop::sample::Index>,
    kind: ActionKind,
}

/// Ops in the order in which they were written.
#[derive(Clone, Debug)]
pub(crate) struct History {
    pub(crate) entries: Vec<Entry>,
}

fn letters(max: usize) -> impl Strategy<Value = Vec<u8>> {
    // Mostly one letter, so that chains share long prefixes.
    prop::collection::vec(
        prop_oneof![6 => Just(0u8), 2 => Just(1), 1 => Just(2)],
        1..=max,
    )
}

fn action_kind(shape: Shape) -> impl Strategy<Value = ActionKind> {
    let again = (
        any::<prop::sample::Index>(),
        0..=shape.chain_blocks_max as u32,
        letters(4),
        any::<bool>(),
    )
        .prop_map(|(earlier, keep, more, extend)| ActionKind::Again {
            earlier,
            keep,
            more: if extend { more } else { vec![] },
        });
    let watermark = (
        any::<prop::sample::Index>(),
        prop_oneof![Just(0), 1..=shape.chain_blocks_max as u32],
    )
        .prop_map(|(earlier, depth)| ActionKind::Watermark { earlier, depth });
    let update = (
        prop::option::weighted(0.7, 1..=shape.capacity_tokens_max),
        prop::option::of(0u16..4),
    )
        .prop_map(|(capacity_tokens, labels)| ActionKind::Update {
            capacity_tokens,
            labels,
        });

    prop_oneof![
        8 => letters(shape.chain_blocks_max).prop_map(ActionKind::Placement),
        8 => again,
        2 => watermark,
        1 => Just(ActionKind::Reset),
        3 => update,
    ]
}

fn action(shape: Shape) -> impl Strategy<Value = Action> {
    let worker = prop_oneof![4 => Just(0usize), 1 => Just(1)];
    let keyspace = prop_oneof![4 => Just(0usize), 1 => Just(1)];
    // Most ops use one incarnation. Older ones, later ones, equal counters and removals are rare.
    let incarnation = prop_oneof![40 => Just(2usize), 2 => 0usize..2, 1 => 3usize..7];
    let reuse = prop::option::weighted(0.3, any::<prop::sample::Index>());
    let reuse = reuse.prop_map(move |earlier| if shape.is_cloned { earlier } else { None });

    (
        0..REPLICA_IDS,
        worker,
        keyspace,
        incarnation,
        0u64..3,
        reuse,
        action_kind(shape),
    )
        .prop_map(
            |(replica_id, worker, keyspace, incarnation, wait_ms, reuse, kind)| Action {
                replica_id,
                worker,
                keyspace,
                incarnation,
                wait_ms,
                reuse,
                kind,
            },
        )
}

/// Returns a strategy that generates histories with the given shape.
pub(crate) fn history(shape: Shape) -> impl Strategy<Value = History> {
    let clocks = prop::collection::vec(
        (
            0u64..12,
            prop_oneof![3 => Just(0u16), 1 => Just(u16::MAX - 1)],
        ),
        REPLICA_IDS,
    );

    (
        clocks,
        prop::collection::vec(action(shape), 1..=shape.actions_max),
    )
        .prop_map(move |(clocks, actions)| History::build(shape.naming, &clocks, &actions))
}

/// Returns the test replica ID with this index.
pub(crate) fn replica_id(index: usize) -> ReplicaId {
    ReplicaId(0x1000_0000_0000_0000_0000_0000_0000_0000 * (index as u128 + 1) + 7)
}

/// Returns the test worker with this index.
pub(crate) fn worker(index: usize) -> WorkerId {
    WorkerId::new(&format!("http://10.0.0.{}:8000", index + 1), index as u16)
        .expect("a printable name")
}

/// Returns a keyspace with 16-token blocks for index 0, and one with 32-byte blocks otherwise.
pub(crate) fn keyspace(index: usize) -> Arc<Keyspace> {
    let (unit, block_units) = if index == 0 {
        (Unit::Tokens, 16)
    } else {
        (Unit::Bytes, 32)
    };
    let model = ModelName::new("model").expect("a printable name");
    Arc::new(Keyspace::new(model, unit, block_units, HashKeyId(0)).expect("a block size"))
}

/// Returns an incarnation, in ascending order: unknown, two with counter 1, two with counter 2, a removal, a later one.
pub(crate) fn incarnation(index: usize) -> Incarnation {
    let boot_id = |text| BootId::new(text).expect("a printable boot ID");
    let (counter, boot_id) = match index {
        0 => return Incarnation::unknown(),
        1 => (1, boot_id("a")),
        2 => (1, boot_id("b")),
        3 => (2, boot_id("a")),
        4 => (2, boot_id("c")),
        5 => (3, BootId::removed()),
        _ => (4, boot_id("a")),
    };
    Incarnation { counter, boot_id }
}

/// Returns a timestamp issued by the test replica with this index.
pub(crate) fn timestamp(ms: u64, counter: u16, index: usize) -> Timestamp {
    Timestamp {
        hlc: Hlc::new(ms, counter),
        replica_id: replica_id(index),
    }
}

/// Converts a prompt's letters to block hashes.
fn hash_blocks(naming: Naming, letters: &[u8]) -> Vec<BlockHash> {
    match naming {
        Naming::Letters => letters
            .iter()
            .map(|letter| BlockHash(u64::from(*letter)))
            .collect(),
        Naming::CutHash(bits) => {
            let mut out = Vec::new();
            let mut hasher = BlockHasher::new(&keyspace(0), &HashKey::ZERO, b"");
            hasher.tokens(
                &letters
                    .iter()
                    .flat_map(|letter| [u32::from(*letter); 16])
                    .collect::<Vec<_>>(),
                &mut out,
            );
            out.into_iter()
                .map(|hash| BlockHash(hash.0 & ((1 << bits) - 1)))
                .collect()
        }
    }
}

/// Returns the tip of a chain.
pub(crate) fn tip(chain: &[BlockHash]) -> Tip {
    Tip::from_chain(chain)
}

/// The state needed while converting actions to ops.
struct HistoryBuilder {
    naming: Naming,
    clocks: Vec<Hlc>,
    wall_clocks_ms: Vec<u64>,
    /// The timestamp and prompt of every placement so far.
    placed: Vec<(Timestamp, Vec<u8>)>,
    entries: Vec<Entry>,
}

impl History {
    fn build(naming: Naming, clocks: &[(u64, u16)], actions: &[Action]) -> Self {
        let mut builder = HistoryBuilder {
            naming,
            clocks: clocks
                .iter()
                .map(|(skew, counter)| Hlc::new(1_000 + skew, *counter))
                .collect(),
            wall_clocks_ms: clocks.iter().map(|(skew, _)| 1_000 + skew).collect(),
            placed: Vec::new(),
            entries: Vec::new(),
        };
        for action in actions {
            builder.act(action);
        }
        Self {
            entries: builder.entries,
        }
    }
}

impl HistoryBuilder {
    fn push(&mut self, op: Op, chain: &[BlockHash]) {
        assert!(
            op.belongs_to(op.timestamp().replica_id),
            "generated ops are valid in their log"
        );
        self.entries.push(Entry {
            op,
            chain: Arc::from(chain),
        });
    }

    /// Advances the acting replica's clock, and appends the op for `action`.
    fn act(&mut self, action: &Action) {
        let index = action.replica_id;
        self.wall_clocks_ms[index] += action.wait_ms;
        self.clocks[index] = self.clocks[index].tick(MeshMs(self.wall_clocks_ms[index]));
        let fresh = Timestamp {
            hlc: self.clocks[index],
            replica_id: replica_id(index),
        };
        let timestamp = action
            .reuse
            .and_then(|earlier| self.earlier(earlier))
            .map_or(fresh, |(timestamp, _)| *timestamp);

        match &action.kind {
            ActionKind::Placement(letters) => self.placement(action, timestamp, letters.clone()),
            ActionKind::Again {
                earlier,
                keep,
                more,
            } => {
                let mut letters = self
                    .earlier(*earlier)
                    .map_or_else(|| vec![0], |(_, letters)| letters.clone());
                letters.truncate((*keep as usize).max(1));
                letters.extend_from_slice(more);
                self.placement(action, timestamp, letters);
            }
            ActionKind::Watermark { earlier, depth } => {
                let placed_at = self
                    .earlier(*earlier)
                    .map_or(timestamp, |(placed_at, _)| *placed_at)
                    .min(timestamp);
                self.watermark(
                    action,
                    timestamp,
                    LruRank {
                        timestamp: placed_at,
                        depth: *depth,
                    },
                );
            }
            ActionKind::Reset => self.watermark(action, timestamp, Watermark::through(timestamp)),
            ActionKind::Update {
                capacity_tokens,
                labels,
            } => {
                let op = Op::Worker(WorkerUpdate {
                    worker: worker(action.worker),
                    incarnation: incarnation(action.incarnation),
                    capacity_tokens: *capacity_tokens,
                    meta: labels.map(|labels| meta(timestamp, labels)),
                    timestamp,
                });
                self.push(op, &[]);
            }
        }
    }

    /// Picks one of the earlier placements, if there are any.
    fn earlier(&self, index: prop::sample::Index) -> Option<&(Timestamp, Vec<u8>)> {
        (!self.placed.is_empty()).then(|| index.get(&self.placed))
    }

    fn placement(&mut self, action: &Action, timestamp: Timestamp, letters: Vec<u8>) {
        let chain = hash_blocks(self.naming, &letters);
        let op = Op::Placement(Placement {
            worker: worker(action.worker),
            keyspace: keyspace(action.keyspace),
            incarnation: incarnation(action.incarnation),
            tip: tip(&chain),
            prompt_blocks: 0,
            timestamp,
        });
        self.placed.push((timestamp, letters));
        self.push(op, &chain);
    }

    fn watermark(&mut self, action: &Action, timestamp: Timestamp, watermark: Watermark) {
        let op = Op::Watermark(WatermarkRaise {
            worker: worker(action.worker),
            keyspace: keyspace(action.keyspace),
            incarnation: incarnation(action.incarnation),
            watermark,
            timestamp,
        });
        self.push(op, &[]);
    }
}

/// Returns worker metadata with the given number of labels.
pub(crate) fn meta(timestamp: Timestamp, labels: u16) -> WorkerMeta {
    WorkerMeta {
        timestamp,
        labels: (0..labels)
            .map(|index| Arc::from(format!("zone={index}")))
            .collect(),
    }
}
