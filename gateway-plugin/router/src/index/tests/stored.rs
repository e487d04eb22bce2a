//! Lookups of stored and placed coverage, compared with the sets of blocks. A real replica creates the changes, so runs
//! grow, are cut and are merged.

use std::collections::BTreeSet;

use covey_crdt::chain::Tip;
use covey_crdt::lattice::Merged;
use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::replica::Replica;
use covey_crdt::stored::{Added, Generation, Removed, StoredKey, StoredLane, StoredOp};
use covey_crdt::timestamp::{Hlc, Timestamp};
use proptest::prelude::*;

use super::*;

const WORKERS: usize = 5;
const BLOCKS: u64 = 80;

/// Returns the block before a block. Most blocks continue a chain, and every seventh starts a branch.
fn parent(block: u64) -> Option<u64> {
    let parent = if block.is_multiple_of(7) {
        block - 1 - block % 5 * block / 9
    } else {
        block - 1
    };
    Some(parent).filter(|parent| *parent > 0)
}

fn path(block: u64) -> Vec<u64> {
    let mut path: Vec<u64> = std::iter::successors(Some(block), |block| parent(*block)).collect();
    path.reverse();
    path
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The engine stores a prompt.
    Store(usize, u64),
    /// The engine evicts a block and all that follow it.
    Evict(usize, u64),
    /// The engine evicts one block.
    EvictOne(usize, u64),
    /// A gateway places a prompt.
    Place(usize, u64),
    /// The feed continues with the same blocks in a new generation. They arrive in another order.
    Begin(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let at = || (0..WORKERS, 1..=BLOCKS);
    prop_oneof![
        6 => at().prop_map(|(worker, block)| Step::Store(worker, block)),
        2 => at().prop_map(|(worker, block)| Step::Evict(worker, block)),
        2 => at().prop_map(|(worker, block)| Step::EvictOne(worker, block)),
        1 => at().prop_map(|(worker, block)| Step::Place(worker, block)),
        1 => (0..WORKERS).prop_map(Step::Begin),
    ]
}

/// What a worker has.
#[derive(Clone, Debug, Default)]
struct Has {
    blocks: BTreeSet<u64>,
    placed: Vec<u64>,
    generation: Generation,
    position: u64,
}

impl Has {
    fn depth(&self, query: &[u64]) -> u32 {
        let stored = query
            .iter()
            .take_while(|block| self.blocks.contains(block))
            .count();
        let common = |placed: &u64| {
            path(*placed)
                .iter()
                .zip(query)
                .take_while(|(a, b)| a == b)
                .count()
        };
        stored.max(self.placed.iter().map(common).max().unwrap_or(0)) as u32
    }
}

struct Rig {
    replica: Replica,
    has: Vec<Has>,
    now: u64,
}

impl Rig {
    fn incarnation() -> Incarnation {
        Incarnation {
            counter: 1,
            boot_id: BootId::new("boot").expect("a boot ID"),
        }
    }

    fn feed(&mut self, no: usize, added: &[u64], removed: Vec<u64>, begins: bool) {
        let has = &mut self.has[no];
        has.position += 1;
        let stored = |block: &u64| Added {
            skipped: path(*block).len() as u32 - 1,
            ..Added::from_suffix(&hashes(path(*block)), 0)
        };
        let key = StoredKey {
            incarnation: Self::incarnation(),
            generation: has.generation,
            position: has.position,
            part: 0,
        };
        let lane = StoredLane {
            keyspace: keyspace(0),
            lane: LaneId::PLAIN,
            added: added.iter().map(stored).collect(),
            removed: removed
                .into_iter()
                .map(|block| Removed {
                    blocks: 1,
                    ..Removed::from_suffix(&hashes(path(block)), 0)
                })
                .collect(),
        };
        let worker = worker(no as u64);
        let op = StoredOp {
            worker,
            key,
            resets_state: begins,
            is_last: true,
            is_complete: true,
            layout: None,
            lanes: vec![lane],
        };
        assert_eq!(self.replica.apply_feed(&op), Ok(Merged::Changed));
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Store(no, block) => {
                let added: Vec<u64> = path(block)
                    .into_iter()
                    .filter(|block| self.has[no].blocks.insert(*block))
                    .collect();
                self.feed(no, &added, Vec::new(), false);
            }
            Step::Evict(no, block) => {
                let (gone, kept) = self.has[no]
                    .blocks
                    .iter()
                    .partition(|other| path(**other).contains(&block));
                self.has[no].blocks = kept;
                self.feed(no, &[], Vec::from_iter::<BTreeSet<u64>>(gone), false);
            }
            Step::EvictOne(no, block) => {
                let gone = self.has[no].blocks.take(&block).into_iter().collect();
                self.feed(no, &[], gone, false);
            }
            Step::Place(no, block) => {
                self.now += 1;
                let timestamp = Timestamp {
                    hlc: Hlc::new(self.now, 0),
                    replica_id: REPLICA_ID,
                };
                let (end, _) = self
                    .replica
                    .insert_chain(&hashes(path(block)))
                    .expect("a short chain");
                let _ = self.replica.place(
                    &worker(no as u64),
                    &keyspace(0),
                    &Self::incarnation(),
                    end,
                    timestamp,
                );
                self.replica.release(end);
                self.has[no].placed.push(block);
            }
            Step::Begin(no) => {
                self.has[no].generation = self.has[no].generation.next(REPLICA_ID);
                let all: Vec<u64> = self.has[no].blocks.iter().rev().copied().collect();
                self.feed(no, &all, Vec::new(), true);
            }
        }
    }
}

#[test]
fn runs_are_merged_when_the_branches_between_them_are_evicted() {
    let mut rig = Rig {
        replica: Replica::default(),
        has: vec![Has::default()],
        now: 0,
    };
    rig.step(Step::Begin(0));
    (1..=BLOCKS).for_each(|block| rig.step(Step::Store(0, block)));
    rig.step(Step::Place(0, BLOCKS));
    let (index, mut writer) = index();
    let (chain, chains) = (hashes(path(BLOCKS)), rig.replica.chains());
    assert!(
        chains
            .ascend(chains.resolve(Tip::from_chain(&chain)).expect("placed"))
            .count()
            > 3
    );
    for block in (1..=BLOCKS).filter(|block| !path(BLOCKS).contains(block)) {
        rig.step(Step::EvictOne(0, block));
        feed(&mut writer, rig.replica.take_changes());
    }
    assert_eq!((writer.publish(), index.load().size()), (None, (1, 2)));
    assert_eq!(
        index
            .load()
            .lookup(&keyspace(0), &chain)
            .depth_of(WorkerNo(0)) as usize,
        chain.len()
    );
}

#[test]
fn one_run_has_16384_holders() {
    let mut rig = Rig {
        replica: Replica::default(),
        has: vec![Has::default(); WORKERS_MAX],
        now: 0,
    };
    for no in 0..WORKERS_MAX {
        let blocks = [no % 6, no % 5].map(|nth| 6 - nth as u64);
        [
            Step::Begin(no),
            Step::Store(no, blocks[0]),
            Step::Place(no, blocks[1]),
        ]
        .into_iter()
        .for_each(|step| rig.step(step));
    }
    let (index, mut writer) = index();
    feed(&mut writer, rig.replica.take_changes());
    assert_eq!((writer.publish(), index.load().size()), (None, (1, 16_384)));
    let mut pairs = Vec::new();
    index
        .load()
        .lookup(&keyspace(0), &hashes(path(6)))
        .list(&mut pairs);
    pairs.sort_unstable();
    assert!(
        pairs.into_iter().eq((0..)
            .map(WorkerNo)
            .zip(rig.has.iter().map(|has| has.depth(&path(6)))))
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn a_worker_has_the_prompt_up_to_the_first_block_that_it_lacks(steps in prop::collection::vec(step(), 1..60)) {
        let workers: Arc<Fleet> = Arc::default();
        let index = Arc::new(Index::new(Arc::clone(&workers)));
        let mut writer = index.writer(REPLICA_ID);
        let mut rig = Rig { replica: Replica::default(), has: vec![Has::default(); WORKERS], now: 0 };
        for step in (0..WORKERS).map(Step::Begin).chain(steps) {
            rig.step(step);
            feed(&mut writer, rig.replica.take_changes());
            prop_assert_eq!(writer.publish(), None);
            let reading = index.load();
            for last in 1..=BLOCKS {
                let query = path(last);
                let overlap = reading.lookup(&keyspace(0), &hashes(query.iter().copied()));
                for (no, has) in rig.has.iter().enumerate() {
                    let found = workers.find(&worker(no as u64)).map_or(0, |worker| overlap.depth_of(worker.no()));
                    prop_assert_eq!(found, has.depth(&query), "worker {}, {:?}", no, query);
                }
            }
        }
        prop_assert!(rig.replica.is_consistent());
    }
}
