//! Applies a history to a replica in a generated order, and provides the checks for single states.

use std::collections::BTreeMap;

use covey_crdt::chain::Tip;
use covey_crdt::change::{BlockRef, RunId};
use covey_crdt::hash::{BlockHash, PathId};
use covey_crdt::lattice::Merged;
use covey_crdt::op::Op;
use covey_crdt::replica::{ApplyError, Expanded, Replica};
use covey_crdt::timestamp::Rank;
use proptest::prelude::*;

use crate::changes::Mirror;
use crate::reference::Entry;

/// Delivery of an op and the content of its chain.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Way {
    /// The whole chain, released as soon as the op is applied.
    Whole,
    /// The whole chain, kept as by a retained log.
    Kept,
    /// Only content that was not sent before, from a replica with other runs.
    Missing,
    /// The op before its content, as after a lost push.
    OpFirst,
    /// A local placement without an op.
    Direct,
}

/// An order of delivery with repetitions.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    keys: Vec<u16>,
    ways: Vec<Way>,
    repeats: Vec<(prop::sample::Index, prop::sample::Index)>,
}

const KEYS: usize = 64;

/// Returns schedules.
pub(crate) fn schedule() -> impl Strategy<Value = Schedule> {
    let way = prop_oneof![
        3 => Just(Way::Whole),
        1 => Just(Way::Kept),
        3 => Just(Way::Missing),
        2 => Just(Way::OpFirst),
        1 => Just(Way::Direct),
    ];
    (
        prop::collection::vec(0u16..512, KEYS),
        prop::collection::vec(way, KEYS),
        prop::collection::vec(any::<(prop::sample::Index, prop::sample::Index)>(), 0..12),
    )
        .prop_map(|(keys, ways, repeats)| Schedule {
            keys,
            ways,
            repeats,
        })
}

impl Schedule {
    /// Returns the deliveries in order.
    pub(crate) fn deliveries<'a>(&self, entries: &'a [Entry]) -> Vec<(&'a Entry, Way)> {
        let mut order: Vec<usize> = (0..entries.len()).collect();
        order.sort_by_key(|nth| self.keys[nth % KEYS]);
        for (which, at) in &self.repeats {
            order.insert(at.index(order.len() + 1), which.index(entries.len()));
        }
        order
            .into_iter()
            .enumerate()
            .map(|(nth, which)| (&entries[which], self.ways[nth % KEYS]))
            .collect()
    }
}

/// A replica under test.
pub(crate) struct Subject {
    pub(crate) replica: Replica,
    pub(crate) mirror: Mirror,
    source: Replica,
    source_ends: BTreeMap<Tip, BlockRef>,
    sent: BTreeMap<RunId, u32>,
    kept: Vec<BlockRef>,
}

impl Subject {
    /// Returns an empty replica, and a sender that has all chains of the history, stored in reverse order.
    pub(crate) fn new(entries: &[Entry]) -> Self {
        let mut source = Replica::default();
        let mut source_ends = BTreeMap::new();
        for entry in entries.iter().rev().filter(|entry| !entry.chain.is_empty()) {
            let (end, tip) = source.learn_chain(&entry.chain).expect("short enough");
            source_ends.insert(tip, end);
        }
        Self {
            replica: Replica::default(),
            mirror: Mirror::default(),
            source,
            source_ends,
            sent: BTreeMap::new(),
            kept: Vec::new(),
        }
    }

    /// Delivers one op.
    pub(crate) fn deliver(&mut self, entry: &Entry, way: Way) -> Merged {
        let Op::Touch(touch) = &entry.op else {
            return self.replica.apply(&entry.op).expect("has no chain");
        };
        if matches!(way, Way::OpFirst) {
            let before = self.replica.digest();
            match self.replica.apply(&entry.op) {
                Ok(merged) => return merged,
                Err(ApplyError::Unresolved(tip)) => assert_eq!(tip, touch.tip),
            }
            assert_eq!(
                self.replica.digest(),
                before,
                "an op that cannot be applied changes nothing"
            );
        }
        if matches!(way, Way::Missing) {
            self.learn_missing(touch.tip);
            return self
                .replica
                .apply(&entry.op)
                .expect("its content is stored");
        }
        let (end, tip) = self
            .replica
            .learn_chain(&entry.chain)
            .expect("short enough");
        assert_eq!(tip, touch.tip);
        let merged = if matches!(way, Way::Direct) {
            self.replica.place(
                &touch.worker,
                &touch.keyspace,
                &touch.incarnation,
                end,
                touch.timestamp,
            )
        } else {
            self.replica
                .apply(&entry.op)
                .expect("its content is stored")
        };
        if matches!(way, Way::Kept) {
            self.kept.push(end)
        } else {
            self.replica.release(end)
        }
        merged
    }

    fn learn_missing(&mut self, tip: Tip) {
        loop {
            let missing = self.source.chains().missing(
                self.source_ends[&tip],
                &|run| self.sent.get(&run).copied().unwrap_or(0),
                200,
            );
            for (end, chunk) in missing.chunks {
                self.kept.push(
                    self.replica
                        .learn(&chunk)
                        .expect("short enough")
                        .expect("its base was sent before"),
                );
                self.sent.insert(end.run, end.depth);
            }
            if missing.is_complete {
                return;
            }
        }
    }

    /// Releases all chains.
    pub(crate) fn release_all(&mut self) {
        for end in self.kept.drain(..) {
            self.replica.release(end);
        }
    }

    /// Applies the changes to the mirror and compares it with the replica.
    pub(crate) fn reflect(&mut self) {
        for change in self.replica.take_changes() {
            self.mirror.apply(change);
        }
        self.mirror.verify(&self.replica);
    }
}

/// Returns the parent of each block of the history.
pub(crate) fn parents(entries: &[Entry]) -> BTreeMap<PathId, PathId> {
    let mut all = BTreeMap::new();
    for entry in entries {
        entry
            .chain
            .iter()
            .fold(PathId::ROOT, |path: PathId, hash: &BlockHash| {
                all.insert(path.child(*hash), path);
                path.child(*hash)
            });
    }
    all
}

/// Checks I3, and I5 within one state: no block is at or below the watermark of its holder.
pub(crate) fn check_state(state: &Expanded, parents: &BTreeMap<PathId, PathId>) {
    for (key, (watermark, blocks)) in &state.coverage {
        for (path, (timestamp, depth)) in blocks {
            assert!(
                Rank {
                    timestamp: *timestamp,
                    depth: *depth
                } > *watermark,
                "{key:?}: {path:?} is below the watermark"
            );
            let parent = parents[path];
            if parent == PathId::ROOT {
                assert_eq!(*depth, 1);
                continue;
            }
            let above = blocks
                .get(&parent)
                .expect("I3: the parent of a covered block is covered");
            assert!(
                above.0 >= *timestamp && above.1 + 1 == *depth,
                "timestamps never increase with depth"
            );
        }
        let capacity = key
            .keyspace
            .capacity_blocks(state.records[&key.worker].capacity_tokens);
        assert!(
            blocks.len() <= capacity as usize,
            "{key:?} exceeds its capacity"
        );
    }
}

/// Checks I4, and I5 between two successive states: incarnations and watermarks never regress.
pub(crate) fn check_growth(before: &Expanded, after: &Expanded) {
    for (worker, old) in &before.records {
        let new = &after.records[worker];
        assert!(
            new.incarnation >= old.incarnation,
            "I4: {worker} has an older incarnation"
        );
        if new.incarnation != old.incarnation {
            continue;
        }
        let room = |tokens: Option<u64>| tokens.unwrap_or(u64::MAX);
        assert!(
            room(new.capacity_tokens) <= room(old.capacity_tokens),
            "I4: {worker}'s capacity grew"
        );
        assert!(new.meta >= old.meta, "the metadata of {worker} regressed");
        for (key, (watermark, _)) in before
            .coverage
            .range(..)
            .filter(|(key, _)| key.worker == *worker)
        {
            let (now, _) = after
                .coverage
                .get(key)
                .cloned()
                .unwrap_or((Rank::LOWEST, BTreeMap::new()));
            assert!(now >= *watermark, "I4: the watermark of {key:?} regressed");
        }
    }
}
