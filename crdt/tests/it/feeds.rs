//! Feeds: independent of the order of ops, repetitions and whole states, a replica has the state with the largest key,
//! and the changes describe exactly that state.

mod faulty;
mod samples;

pub(crate) use self::samples::golden;
use self::samples::golden_op;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crdt::change::{Change, Coverage, FeedView, HolderKey, HolderSlot, RunId};
use covey_crdt::codec::{decode_feed, decode_stored, encode_stored};
use covey_crdt::digest::Digest;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, Incarnation};
use covey_crdt::lane::{LaneId, LaneKind, LaneMeta, Layout};
use covey_crdt::lattice::Merged;
use covey_crdt::limits::HASHES_PER_OP_MAX;
use covey_crdt::replica::{ExpandedFeed, Replica};
use covey_crdt::stored::{Added, FeedGap, Generation, Removed, StoredKey, StoredLane, StoredOp};
use covey_crdt::worker::WorkerRecord;
use proptest::prelude::*;

use crate::generate::{keyspace, replica_id, worker};

fn incarnation(counter: u64) -> Incarnation {
    Incarnation {
        counter,
        boot_id: BootId::new(&format!("boot-{counter}")).expect("a boot ID"),
    }
}

/// One batch: for each of its ops, the lanes and blocks that it toggles.
type Batch = Vec<Vec<(u8, u64)>>;

/// All ops of one worker's feed, and the state after each.
#[derive(Clone, Debug)]
struct FeedHistory {
    ops: Vec<StoredOp>,
    states: Vec<ExpandedFeed>,
}

/// Returns histories of incarnations × generations × batches. Each generation starts with the blocks of the previous
/// one.
fn history() -> impl Strategy<Value = FeedHistory> {
    let op = prop::collection::vec((0u8..2, 1u64..13), 0..5);
    let batch = prop::collection::vec(op, 1..3);
    let generation = prop::collection::vec(batch, 1..4);
    prop::collection::vec(prop::collection::vec(generation, 1..3), 1..3)
        .prop_map(|incarnations| build(&incarnations))
}

fn build(incarnations: &[Vec<Vec<Batch>>]) -> FeedHistory {
    let mut history = FeedHistory {
        ops: Vec::new(),
        states: Vec::new(),
    };
    for (counter, generations) in (1..).zip(incarnations) {
        let (mut generation, mut sets) = (Generation::default(), BTreeMap::new());
        for batches in generations {
            generation = generation.next(replica_id(0));
            for (position, batch) in (7..).zip(batches) {
                for (part, toggles) in (0..).zip(batch) {
                    let key = StoredKey {
                        incarnation: incarnation(counter),
                        generation,
                        position,
                        part,
                    };
                    let begins = position == 7 && part == 0;
                    let is_last = part as usize + 1 == batch.len();
                    history.push(op(key, begins, is_last, &mut sets, toggles), &sets);
                }
            }
        }
    }
    history
}

type Sets = BTreeMap<u8, BTreeSet<BlockHash>>;

/// Returns the block before a block. The blocks form a tree: 1 starts all prompts, and each block has two successors.
fn parent(block: BlockHash) -> Option<BlockHash> {
    Some(BlockHash(block.0 / 2)).filter(|parent| parent.0 > 0)
}

fn path(block: BlockHash) -> Vec<BlockHash> {
    (0..=block.0.ilog2())
        .rev()
        .map(|shift| BlockHash(block.0 >> shift))
        .collect()
}

/// Returns the additions of blocks, each with its path from the root.
fn follow<'a>(blocks: impl Iterator<Item = &'a BlockHash>) -> Vec<Added> {
    blocks
        .map(|block| Added {
            skipped: block.0.ilog2(),
            ..Added::from_suffix(&path(*block), 0)
        })
        .collect()
}

/// Returns the op that begins a state.
fn whole(state: &ExpandedFeed) -> StoredOp {
    let lane = |((keyspace, lane), set): (&(Arc<_>, LaneId), &BTreeSet<BlockHash>)| StoredLane {
        keyspace: Arc::clone(keyspace),
        lane: *lane,
        added: follow(set.iter()),
        removed: Vec::new(),
    };
    StoredOp {
        worker: worker(0),
        key: state.key.clone(),
        resets_state: true,
        is_last: state.is_last,
        is_complete: state.is_complete,
        layout: None,
        lanes: state.lanes.iter().map(lane).collect(),
    }
}

fn op(
    key: StoredKey,
    begins: bool,
    is_last: bool,
    sets: &mut Sets,
    toggles: &[(u8, u64)],
) -> StoredOp {
    let before = if begins { Sets::new() } else { sets.clone() };
    for (lane, block) in toggles {
        let set = sets.entry(*lane).or_default();
        if !set.remove(&BlockHash(*block)) {
            set.insert(BlockHash(*block));
        }
    }
    let lanes = (0..2).filter_map(|lane| {
        let (was, is) = (
            before.get(&lane).cloned().unwrap_or_default(),
            sets.get(&lane).cloned().unwrap_or_default(),
        );
        let added = follow(is.difference(&was));
        let removed: Vec<_> = was
            .difference(&is)
            .map(|block| Removed {
                blocks: 1,
                ..Removed::from_suffix(&path(*block), 0)
            })
            .collect();
        let placement = !added.is_empty() || !removed.is_empty();
        placement.then(|| StoredLane {
            keyspace: keyspace(0),
            lane: LaneId(lane),
            added,
            removed,
        })
    });
    let is_complete = key.generation.counter % 2 == 1;
    StoredOp {
        worker: worker(0),
        resets_state: begins,
        is_last,
        is_complete,
        layout: None,
        lanes: lanes.collect(),
        key,
    }
}

impl FeedHistory {
    fn push(&mut self, op: StoredOp, sets: &Sets) {
        let used = sets.iter().filter(|(_, set)| !set.is_empty());
        let lanes = used
            .map(|(lane, set)| ((keyspace(0), LaneId(*lane)), set.clone()))
            .collect();
        let state = ExpandedFeed {
            key: op.key.clone(),
            is_last: op.is_last,
            is_complete: op.is_complete,
            layout: None,
            lanes,
        };
        self.ops.push(op);
        self.states.push(state);
    }
}

/// Feeds rebuilt from changes.
#[derive(Default)]
struct Mirror {
    holders: BTreeMap<HolderSlot, (HolderKey, BTreeMap<RunId, u32>)>,
    runs: BTreeMap<RunId, Vec<BlockHash>>,
    feed: Option<Arc<FeedView>>,
}

impl Mirror {
    fn apply(&mut self, change: Change) {
        match change {
            Change::Holder {
                slot,
                key,
                coverage,
            } => {
                assert_eq!(coverage, Coverage::Stored);
                assert!(
                    self.holders.insert(slot, (key, BTreeMap::new())).is_none(),
                    "a used slot is reused"
                );
            }
            Change::HolderFreed { slot } => {
                let (_, runs) = self.holders.remove(&slot).expect("freed once");
                assert!(runs.is_empty(), "it has blocks: {runs:?}");
            }
            Change::Run { run, hashes, .. } => {
                let hashes: Vec<_> = (0..hashes.len()).map(|nth| hashes[nth]).collect();
                let before = self.runs.insert(run, hashes.clone()).unwrap_or_default();
                assert!(
                    hashes.starts_with(&before) || before.starts_with(&hashes),
                    "a run keeps its blocks"
                );
                assert_ne!(hashes.len(), before.len(), "a change without effect");
                assert!(
                    hashes
                        .windows(2)
                        .all(|pair| parent(pair[1]) == Some(pair[0])),
                    "blocks follow each other"
                );
            }
            Change::RunFreed { run } => {
                assert!(self.runs.remove(&run).is_some(), "freed once");
                assert!(
                    self.holders
                        .values()
                        .all(|(_, runs)| !runs.contains_key(&run)),
                    "it has a holder"
                );
            }
            Change::CoveredPrefix {
                slot,
                run,
                after: blocks,
                ..
            } => {
                let runs = &mut self.holders.get_mut(&slot).expect("a live holder").1;
                let before = if blocks > 0 {
                    runs.insert(run, blocks)
                } else {
                    runs.remove(&run)
                };
                assert_ne!(
                    before.unwrap_or_default(),
                    blocks,
                    "a change without effect"
                );
            }
            Change::Feed {
                worker: whose,
                feed,
            } => {
                assert_eq!(whose, worker(0));
                self.feed = feed;
            }
            Change::Worker(_)
            | Change::Ages { .. }
            | Change::Placement(_)
            | Change::Expired { .. }
            | Change::Span { .. }
            | Change::Layout { .. }
            | Change::Unused { .. }
            | Change::RunMerged { .. } => {}
            Change::WorkerFreed { .. } => {
                panic!("feeds remove no workers: {change:?}")
            }
        }
    }

    /// Returns whether each block of the state has one place, and the runs of each holder start with the blocks that it
    /// has.
    fn is(&self, state: Option<&ExpandedFeed>) -> bool {
        let mut placed: Vec<BlockHash> = self
            .runs
            .values()
            .flat_map(|run| run.iter().copied())
            .collect();
        placed.sort_unstable();
        let is_unique = placed.windows(2).all(|pair| pair[0] < pair[1]);
        let sets = || state.iter().flat_map(|state| &state.lanes);
        let has_all = sets()
            .flat_map(|(_, set)| set)
            .all(|block| placed.binary_search(block).is_ok());
        let fits = |(key, runs): &(HolderKey, BTreeMap<RunId, u32>)| {
            let set = sets()
                .find(|((_, lane), _)| *lane == key.lane)
                .map(|(_, set)| set);
            let leading = |run: &[BlockHash]| {
                run.iter()
                    .take_while(|block| set.is_some_and(|set| set.contains(block)))
                    .count()
            };
            set.is_some()
                && self.runs.iter().all(|(id, run)| {
                    leading(run) == runs.get(id).map_or(0, |blocks| *blocks as usize)
                })
        };
        let is_fitting = self.holders.len() == sets().count() && self.holders.values().all(fits);
        is_unique && has_all && is_fitting
    }
}

/// Delivery of a part of the history.
#[derive(Clone, Copy, Debug)]
enum Way {
    Op(usize),
    Whole(usize),
    Record(usize),
}

fn ways(count: usize) -> impl Strategy<Value = Vec<Way>> {
    let nth = 0..count;
    let way = prop_oneof![
        6 => nth.clone().prop_map(Way::Op),
        1 => nth.clone().prop_map(Way::Whole),
        1 => nth.prop_map(Way::Record),
    ];
    prop::collection::vec(way, 0..40)
}

fn deliver(replica: &mut Replica, history: &FeedHistory, way: Way) -> Result<Merged, FeedGap> {
    match way {
        Way::Op(nth) => replica.apply_feed(&history.ops[nth]),
        Way::Whole(nth) => Ok(replica.install_feed(&whole(&history.states[nth]))),
        Way::Record(nth) => {
            let record = WorkerRecord::new(history.ops[nth].key.incarnation.clone());
            Ok(replica.merge_record(&worker(0), &record))
        }
    }
}

fn state_of(replica: &Replica) -> Option<ExpandedFeed> {
    replica
        .feed(&worker(0))
        .map(|state| state.expand(replica.chains()))
}

fn joined<'a>(states: impl IntoIterator<Item = &'a StoredOp>) -> Replica {
    let mut replica = Replica::default();
    states
        .into_iter()
        .for_each(|state| _ = replica.install_feed(state));
    replica
}

fn end_of(history: &FeedHistory, ways: &[Way]) -> Replica {
    let (mut replica, mut mirror) = (Replica::default(), Mirror::default());
    for way in ways
        .iter()
        .copied()
        .chain((0..history.ops.len()).map(Way::Op))
    {
        let before = (state_of(&replica), replica.digest());
        let known = replica
            .record(&worker(0))
            .map(|record| record.incarnation.clone());
        let result = deliver(&mut replica, history, way);
        replica
            .take_changes()
            .for_each(|change| mirror.apply(change));
        assert!(replica.is_consistent(), "digests and counts");
        let after = (state_of(&replica), replica.digest());
        assert!(
            mirror.is(after.0.as_ref()),
            "the changes describe the state"
        );
        assert_eq!(
            mirror.feed.as_deref(),
            replica.feed(&worker(0)).map(FeedView::new).as_ref()
        );
        if let Some(whole) = replica.export_feed(&worker(0)) {
            let copy = joined([&decode_feed(&encode_stored(&whole)).expect("valid bytes")]);
            assert_eq!(
                (state_of(&copy), copy.digest()),
                after,
                "an empty replica gets the same state"
            );
        }
        let incarnation = replica
            .record(&worker(0))
            .map(|record| record.incarnation.clone());
        match result {
            Err(FeedGap) | Ok(Merged::Unchanged) => {
                assert_eq!((&before, &known), (&after, &incarnation))
            }
            Ok(Merged::Changed) => {
                assert_ne!((&before, &known), (&after, &incarnation));
                let key =
                    |state: &Option<ExpandedFeed>| state.as_ref().map(|state| state.key.clone());
                assert!(
                    incarnation > known || key(&after.0) > key(&before.0),
                    "I4: neither regresses"
                );
            }
        }
        let is_known = after
            .0
            .as_ref()
            .map(|state| history.states.iter().any(|known| known == state));
        assert_ne!(is_known, Some(false), "an unknown state: {after:?}");
        let past = replica
            .feed(&worker(0))
            .map(|state| Some(&state.key.incarnation) == incarnation.as_ref());
        assert_ne!(
            past,
            Some(false),
            "P1: a feed belongs to the present incarnation"
        );
    }
    replica
}

sweep! {
    cases = 1_500;
    fn a_feed_ends_in_its_last_state_in_any_order(
        (history, one, other) in history().prop_flat_map(|history| {
            let count = history.ops.len();
            (Just(history), ways(count), ways(count))
        })
    ) {
        let (one, other) = (end_of(&history, &one), end_of(&history, &other));
        prop_assert_eq!(state_of(&one), history.states.last().cloned());
        prop_assert_eq!(one.digest(), other.digest(), "I1");
        prop_assert_ne!(one.digest(), Digest::default());
    }

    fn feed_states_are_a_lattice(
        (history, a, b, c) in history().prop_flat_map(|history| {
            let nth = 0..history.states.len();
            (Just(history), nth.clone(), nth.clone(), nth)
        })
    ) {
        let [a, b, c] = &[a, b, c].map(|nth| whole(&history.states[nth]));
        for order in [[b, a, c, c], [c, b, a, b]] {
            prop_assert_eq!(joined(order).expand(), joined([a, b, c]).expand());
        }
        prop_assert_eq!(joined([a]).digest() == joined([b]).digest(), a == b, "digests differ iff states differ");
    }

    fn ops_and_states_round_trip_and_damaged_bytes_do_not_panic(history in history(), at in any::<prop::sample::Index>(), bit in 0u8..8) {
        for (op, state) in history.ops.iter().zip(&history.states) {
            prop_assert_eq!(decode_stored(&encode_stored(op)), Ok(op.clone()));
            prop_assert_eq!(decode_feed(&encode_stored(&whole(state))), Ok(whole(state)));
            for mut bytes in [encode_stored(op), encode_stored(&whole(state))] {
                let at = at.index(bytes.len());
                prop_assert!(decode_stored(&bytes[..at]).is_err() && decode_feed(&bytes[..at]).is_err());
                bytes[at] ^= 1 << bit;
                let _either = (decode_stored(&bytes), decode_feed(&bytes));
            }
        }
    }
}
