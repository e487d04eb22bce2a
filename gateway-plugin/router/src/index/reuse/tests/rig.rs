//! A replica and its index, with workers whose lanes the tests fill.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::lane::{LaneId, LaneKind, LaneMeta, Layout, Tier};
use covey_crdt::lattice::Merged;
use covey_crdt::replica::Replica;
use covey_crdt::stored::{Added, Generation, Removed, StoredKey, StoredLane, StoredOp};

use crate::config::ReuseSettings;
use crate::index::{Index, IndexWriter, Reuse, ReuseLookup};
use crate::workers::{Fleet, Worker, WorkerNo};

/// Returns a prompt that has its first `shared` blocks in common with all others.
pub(super) fn chain(name: u64, shared: u32, blocks: u32) -> Vec<BlockHash> {
    let hash = |depth| BlockHash(u64::from(depth) << 32 | if depth > shared { name } else { 0 });
    (1..=blocks).map(hash).collect()
}

pub(super) fn lane(group: usize, tier: Tier) -> LaneId {
    LaneId::new(group as u8, tier).expect("a group")
}

/// Returns the lanes of groups (kind, block size, window) in each of `tiers`.
pub(super) fn layout(unit: u32, groups: &[(LaneKind, u32, u32)], tiers: &[Tier]) -> Arc<Layout> {
    let in_tier = |tier: &Tier| {
        let tier = *tier;
        groups
            .iter()
            .enumerate()
            .map(move |(nth, (kind, block, window))| LaneMeta {
                lane: lane(nth, tier),
                kind: *kind,
                window_tokens: if *kind == LaneKind::SlidingWindow {
                    *window
                } else {
                    0
                },
                block_tokens: *block,
            })
    };
    Arc::new(Layout::new(unit, tiers.iter().flat_map(in_tier).collect()).expect("a valid layout"))
}

pub(super) struct Rig {
    pub(super) replica: Replica,
    pub(super) settings: ReuseSettings,
    index: Arc<Index>,
    writer: IndexWriter,
    fleet: Arc<Fleet>,
    /// They keep the numbers of the workers valid.
    workers: BTreeMap<u32, Arc<Worker>>,
    keyspace: Arc<Keyspace>,
    positions: BTreeMap<u32, u64>,
}

impl Rig {
    pub(super) fn new(unit: u32) -> Self {
        let fleet = Arc::new(Fleet::default());
        let index = Arc::new(Index::new(Arc::clone(&fleet)));
        let model = ModelName::new("m").expect("a name");
        Self {
            replica: Replica::default(),
            settings: ReuseSettings::default(),
            writer: index.writer(ReplicaId(1)),
            index,
            fleet,
            workers: BTreeMap::new(),
            keyspace: Arc::new(
                Keyspace::new(model, Unit::Tokens, unit, HashKeyId(0)).expect("a size"),
            ),
            positions: BTreeMap::new(),
        }
    }

    pub(super) fn id(worker: u32) -> WorkerId {
        WorkerId::new(&format!("w{worker}"), 0).expect("an ID")
    }

    pub(super) fn no(&mut self, worker: u32) -> WorkerNo {
        let interned = self.fleet.intern(&Self::id(worker));
        self.workers.entry(worker).or_insert(interned).no()
    }

    pub(super) fn apply(
        &mut self,
        worker: u32,
        layout: Option<Arc<Layout>>,
        lanes: Vec<StoredLane>,
    ) {
        let position = self
            .positions
            .entry(worker)
            .and_modify(|it| *it += 1)
            .or_default();
        let op = StoredOp {
            worker: Self::id(worker),
            key: StoredKey {
                incarnation: Incarnation::unknown().next(BootId::new("boot").expect("a boot ID")),
                generation: Generation::default(),
                position: *position,
                part: 0,
            },
            resets_state: *position == 0,
            is_last: true,
            is_complete: true,
            layout,
            lanes,
        };
        assert_eq!(self.replica.apply_feed(&op), Ok(Merged::Changed));
    }

    pub(super) fn set_layout(&mut self, worker: u32, layout: &Arc<Layout>) {
        self.apply(worker, Some(Arc::clone(layout)), Vec::new());
    }

    /// Adds or removes the blocks of a chain at `depths`. A removed block must be held.
    pub(super) fn set(
        &mut self,
        (worker, lane): (u32, LaneId),
        chain: &[BlockHash],
        depths: RangeInclusive<u32>,
        is_held: bool,
    ) {
        let (chain, before) = (&chain[..*depths.end() as usize], depths.start() - 1);
        let added = Added {
            skipped: before,
            ..Added::from_suffix(chain, 0)
        };
        let change = StoredLane {
            keyspace: Arc::clone(&self.keyspace),
            lane,
            added: is_held.then_some(added).into_iter().collect(),
            removed: (!is_held)
                .then(|| Removed::from_suffix(chain, before as usize))
                .into_iter()
                .collect(),
        };
        self.apply(worker, None, vec![change]);
    }

    /// Updates the index and looks a prompt up.
    pub(super) fn look_up<T>(
        &mut self,
        chain: &[BlockHash],
        tokens: u32,
        read: impl FnOnce(ReuseLookup<'_>) -> T,
    ) -> T {
        for change in self.replica.take_changes() {
            self.writer.changed(change);
        }
        assert_eq!(self.writer.publish(), None);
        let chain = &chain[..(tokens / self.keyspace.block_units) as usize];
        read(
            self.index
                .load()
                .reuse(&self.keyspace, chain, tokens.into(), &self.settings),
        )
    }

    pub(super) fn reuse(&mut self, worker: u32, chain: &[BlockHash], tokens: u32) -> Reuse {
        let no = self.no(worker);
        self.look_up(chain, tokens, |lookup| lookup.for_worker(no))
    }
}
