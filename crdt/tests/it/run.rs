//! Delivers a history of ops to a replica in a generated order, and checks the invariants of the resulting states.

use std::collections::BTreeMap;

use covey_crdt::chain::Tip;
use covey_crdt::change::{BlockRef, RunId};
use covey_crdt::hash::PathId;
use covey_crdt::lattice::Merged;
use covey_crdt::op::Op;
use covey_crdt::replica::{ApplyError, Expanded, Replica};
use covey_crdt::timestamp::LruRank;
use proptest::prelude::*;

use crate::changes::Mirror;
use crate::reference::Entry;

/// How a placement and its chain's block hashes reach the replica.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Way {
    /// The whole chain, released as soon as the op is applied.
    Whole,
    /// The whole chain, which stays pinned as if a log retained the op.
    Kept,
    /// Only the hashes that were not sent before, from a replica that divides its chains into different runs.
    Missing,
    /// The op before its content, as after a lost push.
    OpFirst,
    /// A local placement without an op.
    Direct,
}

/// A delivery order for a history, including duplicates.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    sort_keys: Vec<u16>,
    ways: Vec<Way>,
    /// Each pair selects an op to duplicate, and the position at which to insert the duplicate.
    repeats: Vec<(prop::sample::Index, prop::sample::Index)>,
}

const KEYS: usize = 64;

/// Returns a strategy that generates schedules.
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
        .prop_map(|(sort_keys, ways, repeats)| Schedule {
            sort_keys,
            ways,
            repeats,
        })
}

impl Schedule {
    /// Returns the deliveries in order.
    pub(crate) fn deliveries<'a>(&self, entries: &'a [Entry]) -> Vec<(&'a Entry, Way)> {
        let mut order: Vec<usize> = (0..entries.len()).collect();
        order.sort_by_key(|index| self.sort_keys[index % KEYS]);
        for (entry_index, position) in &self.repeats {
            order.insert(
                position.index(order.len() + 1),
                entry_index.index(entries.len()),
            );
        }
        order
            .into_iter()
            .enumerate()
            .map(|(index, entry_index)| (&entries[entry_index], self.ways[index % KEYS]))
            .collect()
    }
}

/// A replica under test.
pub(crate) struct Subject {
    pub(crate) replica: Replica,
    pub(crate) mirror: Mirror,
    /// The peer that supplies missing block hashes.
    source: Replica,
    source_ends: BTreeMap<Tip, BlockRef>,
    /// The depth up to which each of the source's runs has been sent.
    sent: BTreeMap<RunId, u32>,
    pinned: Vec<BlockRef>,
}

impl Subject {
    /// Returns an empty replica, and a sender that has all chains of the history, stored in reverse order.
    pub(crate) fn new(entries: &[Entry]) -> Self {
        let mut source = Replica::default();
        let mut source_ends = BTreeMap::new();
        for entry in entries.iter().rev().filter(|entry| !entry.chain.is_empty()) {
            let (end, tip) = source.insert_chain(&entry.chain).expect("short enough");
            source_ends.insert(tip, end);
        }
        Self {
            replica: Replica::default(),
            mirror: Mirror::default(),
            source,
            source_ends,
            sent: BTreeMap::new(),
            pinned: Vec::new(),
        }
    }

    /// Delivers one op.
    pub(crate) fn deliver(&mut self, entry: &Entry, way: Way) -> Merged {
        let Op::Placement(placement) = &entry.op else {
            return self.replica.apply(&entry.op).expect("has no chain");
        };

        if matches!(way, Way::OpFirst) {
            let before = self.replica.digest();
            match self.replica.apply(&entry.op) {
                Ok(merged) => return merged,
                Err(ApplyError::Unresolved(tip)) => assert_eq!(tip, placement.tip),
            }
            assert_eq!(
                self.replica.digest(),
                before,
                "an op that cannot be applied changes nothing"
            );
        }

        if matches!(way, Way::Missing) {
            self.learn_missing(placement.tip);
            return self
                .replica
                .apply(&entry.op)
                .expect("its content is stored");
        }

        let (end, tip) = self
            .replica
            .insert_chain(&entry.chain)
            .expect("short enough");
        assert_eq!(tip, placement.tip);
        let merged = if matches!(way, Way::Direct) {
            self.replica.place(
                &placement.worker,
                &placement.keyspace,
                &placement.incarnation,
                end,
                placement.timestamp,
            )
        } else {
            self.replica
                .apply(&entry.op)
                .expect("its content is stored")
        };

        if matches!(way, Way::Kept) {
            self.pinned.push(end)
        } else {
            self.replica.release(end)
        }
        merged
    }

    /// Transfers the unsent part of a chain from the source, in several small steps.
    fn learn_missing(&mut self, tip: Tip) {
        loop {
            let missing = self.source.chains().missing(
                self.source_ends[&tip],
                &|run| self.sent.get(&run).copied().unwrap_or(0),
                200,
            );
            for (end, chunk) in missing.chunks {
                self.pinned.push(
                    self.replica
                        .insert_chunk(&chunk)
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
        for end in self.pinned.drain(..) {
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

/// Maps every block in the history to its parent.
pub(crate) fn parents(entries: &[Entry]) -> BTreeMap<PathId, PathId> {
    let mut parents = BTreeMap::new();
    for entry in entries {
        let mut parent = PathId::ROOT;
        for &hash in entry.chain.iter() {
            let child = parent.child(hash);
            parents.insert(child, parent);
            parent = child;
        }
    }
    parents
}

/// Checks that each holder's coverage is prefix-closed (I3), lies above its watermark (I5), and fits its capacity.
pub(crate) fn check_state(state: &Expanded, parents: &BTreeMap<PathId, PathId>) {
    for (key, (watermark, blocks)) in &state.coverage {
        for (path, (timestamp, depth)) in blocks {
            assert!(
                LruRank {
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
            let parent_block = blocks
                .get(&parent)
                .expect("I3: the parent of a covered block is covered");
            assert!(
                parent_block.0 >= *timestamp && parent_block.1 + 1 == *depth,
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

/// Checks that incarnations, capacities, labels and watermarks never regress between two successive states (I4, I5).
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

        let capacity = |tokens: Option<u64>| tokens.unwrap_or(u64::MAX);
        assert!(
            capacity(new.capacity_tokens) <= capacity(old.capacity_tokens),
            "I4: {worker}'s capacity grew"
        );
        assert!(new.meta >= old.meta, "the metadata of {worker} regressed");
        for (key, (watermark, _)) in before
            .coverage
            .range(..)
            .filter(|(key, _)| key.worker == *worker)
        {
            let (new_watermark, _) = after
                .coverage
                .get(key)
                .cloned()
                .unwrap_or((LruRank::LOWEST, BTreeMap::new()));
            assert!(
                new_watermark >= *watermark,
                "I4: the watermark of {key:?} regressed"
            );
        }
    }
}
