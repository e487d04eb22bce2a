//! Histories: ops of a few gateways with inaccurate clocks about a few workers that restart often.
//!
//! A strategy draws a list of small actions, which shrink well. [`History::build`] converts them to ops. Timestamps
//! rise within a replica ID, but clocks are skewed, and clock readings of different replica IDs are often equal. Blocks
//! have few different hashes, so chains branch at all kinds of positions, and one 64-bit hash occurs on many paths.

use std::sync::Arc;

use covey_crdt::chain::Tip;
use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::op::{Op, Touch, WatermarkRaise, WorkerUpdate};
use covey_crdt::timestamp::{Hlc, Rank, Timestamp, WallMs, Watermark};
use covey_crdt::worker::WorkerMeta;
use proptest::prelude::*;

use crate::reference::Entry;

const REPLICA_IDS: usize = 3;

/// Parameters of histories.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub(crate) actions_max: usize,
    /// Blocks in a fresh chain.
    pub(crate) chain_blocks_max: usize,
    /// Tokens of capacity an update may carry; keyspaces have 16 tokens and 32 bytes a block.
    pub(crate) capacity_tokens_max: u64,
    pub(crate) naming: Naming,
    /// Whether some touches reuse an earlier timestamp with another chain, as a cloned gateway does (P16).
    pub(crate) is_cloned: bool,
}

/// Source of the 64-bit block hashes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Naming {
    /// The letter of the block: all paths with the same last letter share one hash.
    Letters,
    /// The real keyed hash of the text so far, cut to this many bits.
    CutHash(u32),
}

/// Small caches and short chains: most ops cause a cut.
pub(crate) const TIGHT: Shape = Shape {
    actions_max: 40,
    chain_blocks_max: 9,
    capacity_tokens_max: 130,
    naming: Naming::Letters,
    is_cloned: false,
};
/// Long chains with several runs and anchors, caches of a few dozen blocks.
pub(crate) const LONG: Shape = Shape {
    actions_max: 30,
    chain_blocks_max: 70,
    capacity_tokens_max: 2_000,
    naming: Naming::Letters,
    is_cloned: false,
};
/// Real hashes cut to 16 bits.
pub(crate) const CUT_16: Shape = Shape {
    actions_max: 40,
    chain_blocks_max: 24,
    capacity_tokens_max: 600,
    naming: Naming::CutHash(16),
    is_cloned: false,
};
/// Real hashes cut to 3 bits: siblings collide as well.
pub(crate) const CUT_3: Shape = Shape {
    actions_max: 40,
    chain_blocks_max: 24,
    capacity_tokens_max: 600,
    naming: Naming::CutHash(3),
    is_cloned: false,
};

/// As [`TIGHT`], with reused timestamps.
pub(crate) const TIGHT_CLONED: Shape = Shape {
    is_cloned: true,
    ..TIGHT
};
/// As [`LONG`], with reused timestamps.
pub(crate) const LONG_CLONED: Shape = Shape {
    is_cloned: true,
    ..LONG
};

/// The kind of an op. Indices refer to earlier touches.
#[derive(Clone, Debug)]
enum Deed {
    /// A fresh chain.
    Touch(Vec<u8>),
    /// The chain of an earlier touch, kept up to a depth and extended.
    Again {
        earlier: prop::sample::Index,
        keep: u32,
        more: Vec<u8>,
    },
    /// A watermark at the timestamp of an earlier touch: whole, or at a depth inside it.
    Watermark {
        earlier: prop::sample::Index,
        depth: u32,
    },
    /// A watermark at the op's own timestamp, as a reset is.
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
    /// Reuses the timestamp of an earlier touch.
    reuse: Option<prop::sample::Index>,
    deed: Deed,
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

fn deed(shape: Shape) -> impl Strategy<Value = Deed> {
    let again = (
        any::<prop::sample::Index>(),
        0..=shape.chain_blocks_max as u32,
        letters(4),
        any::<bool>(),
    )
        .prop_map(|(earlier, keep, more, extend)| Deed::Again {
            earlier,
            keep,
            more: if extend { more } else { vec![] },
        });
    let watermark = (
        any::<prop::sample::Index>(),
        prop_oneof![Just(0), 1..=shape.chain_blocks_max as u32],
    )
        .prop_map(|(earlier, depth)| Deed::Watermark { earlier, depth });
    let update = (
        prop::option::weighted(0.7, 1..=shape.capacity_tokens_max),
        prop::option::of(0u16..4),
    )
        .prop_map(|(capacity_tokens, labels)| Deed::Update {
            capacity_tokens,
            labels,
        });
    prop_oneof![
        8 => letters(shape.chain_blocks_max).prop_map(Deed::Touch),
        8 => again,
        2 => watermark,
        1 => Just(Deed::Reset),
        3 => update,
    ]
}

fn action(shape: Shape) -> impl Strategy<Value = Action> {
    let worker = prop_oneof![4 => Just(0usize), 1 => Just(1)];
    let keyspace = prop_oneof![4 => Just(0usize), 1 => Just(1)];
    // Most ops use one incarnation. Older ones, later ones, equal counters and removals are rare.
    let incarnation = prop_oneof![40 => Just(2usize), 2 => 0usize..2, 1 => 3usize..7];
    let reuse = prop::option::weighted(0.3, any::<prop::sample::Index>());
    let reuse = reuse.prop_map(move |earlier| earlier.filter(|_| shape.is_cloned));
    (
        0..REPLICA_IDS,
        worker,
        keyspace,
        incarnation,
        0u64..3,
        reuse,
        deed(shape),
    )
        .prop_map(
            |(replica_id, worker, keyspace, incarnation, wait_ms, reuse, deed)| Action {
                replica_id,
                worker,
                keyspace,
                incarnation,
                wait_ms,
                reuse,
                deed,
            },
        )
}

/// Returns histories of a shape.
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

/// Returns the replica ID `nth`.
pub(crate) fn replica_id(nth: usize) -> ReplicaId {
    ReplicaId(0x1000_0000_0000_0000_0000_0000_0000_0000 * (nth as u128 + 1) + 7)
}

/// Returns the worker `nth`.
pub(crate) fn worker(nth: usize) -> WorkerId {
    WorkerId::new(&format!("http://10.0.0.{}:8000", nth + 1), nth as u16).expect("a printable name")
}

/// Returns a boot ID keyspace with 16 tokens per block, or a byte keyspace with 32 bytes per block.
pub(crate) fn keyspace(nth: usize) -> Arc<Keyspace> {
    let (unit, block_units) = if nth == 0 {
        (Unit::Tokens, 16)
    } else {
        (Unit::Bytes, 32)
    };
    let model = ModelName::new("model").expect("a printable name");
    Arc::new(Keyspace::new(model, unit, block_units, HashKeyId(0)).expect("a block size"))
}

/// Returns an incarnation, in ascending order: unknown, two with counter 1, two with counter 2, a removal, a later one.
pub(crate) fn incarnation(nth: usize) -> Incarnation {
    let boot_id = |text| BootId::new(text).expect("a printable boot ID");
    let (counter, boot_id) = match nth {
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

/// Returns a timestamp of replica ID `nth`.
pub(crate) fn timestamp(ms: u64, counter: u16, nth: usize) -> Timestamp {
    Timestamp {
        hlc: Hlc::new(ms, counter),
        replica_id: replica_id(nth),
    }
}

fn name_blocks(naming: Naming, letters: &[u8]) -> Vec<BlockHash> {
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
    Tip::of(chain)
}

struct Building {
    naming: Naming,
    clocks: Vec<Hlc>,
    walls: Vec<u64>,
    touched: Vec<(Timestamp, Vec<u8>)>,
    entries: Vec<Entry>,
}

impl History {
    fn build(naming: Naming, clocks: &[(u64, u16)], actions: &[Action]) -> Self {
        let mut building = Building {
            naming,
            clocks: clocks
                .iter()
                .map(|(skew, counter)| Hlc::new(1_000 + skew, *counter))
                .collect(),
            walls: clocks.iter().map(|(skew, _)| 1_000 + skew).collect(),
            touched: Vec::new(),
            entries: Vec::new(),
        };
        for action in actions {
            building.act(action);
        }
        Self {
            entries: building.entries,
        }
    }
}

impl Building {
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

    fn act(&mut self, action: &Action) {
        let nth = action.replica_id;
        self.walls[nth] += action.wait_ms;
        self.clocks[nth] = self.clocks[nth].tick(WallMs(self.walls[nth]));
        let fresh = Timestamp {
            hlc: self.clocks[nth],
            replica_id: replica_id(nth),
        };
        let timestamp = action
            .reuse
            .and_then(|earlier| self.earlier(earlier))
            .map_or(fresh, |(timestamp, _)| *timestamp);
        match &action.deed {
            Deed::Touch(letters) => self.touch(action, timestamp, letters.clone()),
            Deed::Again {
                earlier,
                keep,
                more,
            } => {
                let mut letters = self
                    .earlier(*earlier)
                    .map_or_else(|| vec![0], |(_, letters)| letters.clone());
                letters.truncate((*keep as usize).max(1));
                letters.extend_from_slice(more);
                self.touch(action, timestamp, letters);
            }
            Deed::Watermark { earlier, depth } => {
                let at = self
                    .earlier(*earlier)
                    .map_or(timestamp, |(at, _)| *at)
                    .min(timestamp);
                self.watermark(
                    action,
                    timestamp,
                    Rank {
                        timestamp: at,
                        depth: *depth,
                    },
                );
            }
            Deed::Reset => self.watermark(action, timestamp, Watermark::whole(timestamp)),
            Deed::Update {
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

    fn earlier(&self, nth: prop::sample::Index) -> Option<&(Timestamp, Vec<u8>)> {
        (!self.touched.is_empty()).then(|| nth.get(&self.touched))
    }

    fn touch(&mut self, action: &Action, timestamp: Timestamp, letters: Vec<u8>) {
        let chain = name_blocks(self.naming, &letters);
        let op = Op::Touch(Touch {
            worker: worker(action.worker),
            keyspace: keyspace(action.keyspace),
            incarnation: incarnation(action.incarnation),
            tip: tip(&chain),
            prompt_blocks: 0,
            timestamp,
        });
        self.touched.push((timestamp, letters));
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

/// Returns metadata of an update at `timestamp`.
pub(crate) fn meta(timestamp: Timestamp, labels: u16) -> WorkerMeta {
    WorkerMeta {
        timestamp,
        labels: (0..labels)
            .map(|nth| Arc::from(format!("zone={nth}")))
            .collect(),
    }
}
