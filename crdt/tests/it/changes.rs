//! The read index is built only from changes. Applied to a simple mirror, they must rebuild the coverage exactly and
//! free everything that is not used.

use std::collections::BTreeMap;

use covey_crdt::change::{Change, Coverage, HolderKey, HolderSlot, RunId, WorkerView};
use covey_crdt::hash::BlockHash;
use covey_crdt::id::WorkerId;
use covey_crdt::lane::LaneId;
use covey_crdt::limits::RUN_BLOCKS_MAX;
use covey_crdt::placed::Segment;
use covey_crdt::replica::Replica;
use proptest::prelude::*;

use crate::generate::{self, CUT_3, LONG, TIGHT};
use crate::run::{Schedule, Subject, schedule};

#[derive(Debug)]
struct Run {
    start: u32,
    hashes: Vec<BlockHash>,
}

/// Coverage rebuilt from changes.
#[derive(Debug, Default)]
pub(crate) struct Mirror {
    runs: BTreeMap<RunId, Run>,
    holders: BTreeMap<HolderSlot, (HolderKey, BTreeMap<RunId, u32>)>,
    workers: BTreeMap<WorkerId, WorkerView>,
    pub(crate) runs_numbered: u32,
    pub(crate) slots_numbered: u32,
}

impl Mirror {
    /// Applies one change and checks that it is valid in this state.
    pub(crate) fn apply(&mut self, change: Change) {
        match change {
            Change::Run { run, start, hashes } => self.run(
                run,
                start,
                (0..hashes.len()).map(|nth| hashes[nth]).collect(),
            ),
            Change::Unused { run, after } => {
                assert_eq!(after, self.runs[&run].start + self.deepest(run))
            }
            Change::RunMerged { run, after } => {
                assert!(
                    self.runs[&after.run]
                        .hashes
                        .ends_with(&self.runs[&run].hashes)
                )
            }
            Change::RunFreed { run } => {
                assert!(
                    self.holders
                        .values()
                        .all(|(_, reach)| !reach.contains_key(&run)),
                    "{run:?} is still covered"
                );
                self.runs.remove(&run).expect("only a stored run is freed");
            }
            Change::Holder {
                slot,
                key,
                coverage,
            } => {
                assert_eq!(
                    coverage,
                    Coverage::Placed,
                    "histories have no feeds: `feeds` tests them"
                );
                self.slots_numbered = self.slots_numbered.max(slot.0 + 1);
                assert!(
                    self.holders.values().all(|(other, _)| *other != key),
                    "{key:?} has two slots"
                );
                let before = self.holders.insert(slot, (key, BTreeMap::new()));
                assert!(before.is_none(), "{slot:?} is used twice");
            }
            Change::HolderFreed { slot } => {
                let (key, reach) = self
                    .holders
                    .remove(&slot)
                    .expect("only a used slot is freed");
                assert!(reach.is_empty(), "{key:?} is freed but covers {reach:?}");
            }
            Change::CoveredPrefix {
                slot,
                run,
                before,
                after: blocks,
            } => {
                assert!(
                    blocks as usize <= self.runs[&run].hashes.len(),
                    "coverage exceeds {run:?}"
                );
                let (_, reach) = self.holders.get_mut(&slot).expect("the holder exists");
                let known = if blocks == 0 {
                    reach.remove(&run)
                } else {
                    reach.insert(run, blocks)
                };
                assert_eq!(known.unwrap_or(0), before);
                assert_ne!(before, blocks, "a change without effect");
            }
            Change::Expired { .. } => {}
            Change::Placement(placement) => assert!(placement.held_blocks <= placement.blocks()),
            Change::Ages { slot, .. } => assert!(self.holders.contains_key(&slot)),
            Change::Worker(view) => {
                let before = self
                    .workers
                    .insert(view.worker.clone(), WorkerView::clone(&view));
                let regressed = before.is_some_and(|before| before.incarnation > view.incarnation);
                assert!(!regressed, "{:?} has an older incarnation", view.worker);
            }
            Change::Feed { .. } | Change::Span { .. } | Change::Layout { .. } => {
                panic!("histories have no feeds")
            }
            Change::WorkerFreed { worker } => {
                assert!(
                    self.holders.values().all(|(key, _)| key.worker != worker),
                    "{worker} has coverage"
                );
                self.workers
                    .remove(&worker)
                    .expect("only a known worker is freed");
            }
        }
    }

    fn run(&mut self, run: RunId, start: u32, hashes: Vec<BlockHash>) {
        self.runs_numbered = self.runs_numbered.max(run.0);
        assert!(run != RunId::ROOT && (1..=RUN_BLOCKS_MAX as usize).contains(&hashes.len()));
        assert!(
            hashes.len() >= self.deepest(run) as usize,
            "{run:?} loses covered blocks"
        );
        if let Some(old) = self.runs.get(&run) {
            assert!(
                old.start == start
                    && (old.hashes.starts_with(&hashes) != hashes.starts_with(&old.hashes))
            );
        }
        self.runs.insert(run, Run { start, hashes });
    }

    /// Returns the largest number of blocks that a holder has in a run.
    fn deepest(&self, run: RunId) -> u32 {
        self.holders
            .values()
            .filter_map(|(_, reach)| reach.get(&run).copied())
            .max()
            .unwrap_or(0)
    }

    /// Returns depth and hash of the covered blocks, sorted.
    fn covered(&self, reach: &BTreeMap<RunId, u32>) -> Vec<(u32, BlockHash)> {
        let mut all = Vec::new();
        for (run, blocks) in reach {
            let Run { start, hashes } = &self.runs[run];
            all.extend((start + 1..).zip(hashes[..*blocks as usize].iter().copied()));
        }
        all.sort_unstable();
        all
    }

    /// Checks that the mirror equals the replica.
    pub(crate) fn verify(&self, replica: &Replica) {
        let state = replica.expand();
        let mut shown = BTreeMap::new();
        for (key, reach) in self.holders.values() {
            shown.insert(key.clone(), self.covered(reach));
        }
        for (worker, keyspace, placed) in replica.holders() {
            let key = HolderKey {
                worker: worker.clone(),
                keyspace: keyspace.clone(),
                lane: LaneId::PLAIN,
            };
            let of_segment = |segment: Segment| {
                (segment.start..).zip(
                    replica
                        .chains()
                        .hashes_after(segment.start - 1, segment.end),
                )
            };
            let mut blocks: Vec<_> = placed.segments(None).flat_map(of_segment).collect();
            blocks.sort_unstable();
            assert_eq!(shown.remove(&key), Some(blocks), "{key:?}");
        }
        assert!(
            shown.values().all(Vec::is_empty),
            "covered in the mirror only: {shown:?}"
        );
        assert_eq!(self.runs.len(), replica.chains().runs());
        let blocks: usize = self.runs.values().map(|run| run.hashes.len()).sum();
        assert_eq!(blocks as u64, replica.chains().blocks());
        let views: Vec<_> = self
            .workers
            .values()
            .map(|view| (&view.worker, &view.incarnation, view.capacity_tokens))
            .collect();
        let records: Vec<_> = state
            .records
            .iter()
            .map(|(id, record)| (id, &record.incarnation, record.capacity_tokens))
            .collect();
        assert_eq!(views, records);
    }
}

/// Changes taken in batches rebuild the same coverage as changes taken one by one.
fn batches_rebuild_the_coverage(
    history: &generate::History,
    schedule: &Schedule,
    batches: &[bool],
) {
    let mut subject = Subject::new(&history.entries);
    for (nth, (entry, way)) in schedule
        .deliveries(&history.entries)
        .into_iter()
        .enumerate()
    {
        let _ = subject.deliver(entry, way);
        if batches[nth % batches.len()] {
            subject.reflect();
        }
    }
    subject.reflect();
    subject.release_all();
    for nth in 0..2 {
        let record = covey_crdt::worker::WorkerRecord::new(
            generate::incarnation(6)
                .next(covey_crdt::id::BootId::new("restarted").expect("a printable boot ID")),
        );
        let _ = subject
            .replica
            .merge_record(&generate::worker(nth), &record);
    }
    subject.reflect();
    let chains = subject.replica.chains();
    assert_eq!(
        (chains.runs(), chains.blocks()),
        (0, 0),
        "a chain without references is stored"
    );
    assert!(subject.mirror.holders.is_empty());
    // Two workers with two keyspaces each exist at a time.
    assert!(
        subject.mirror.slots_numbered <= 4,
        "slots are reused: {}",
        subject.mirror.slots_numbered
    );
    assert!(subject.replica.is_consistent());
    subject.replica.clear();
    subject.reflect();
    assert!(subject.mirror.workers.is_empty() && subject.replica.is_consistent());
    assert_eq!(
        subject.replica.digest(),
        Replica::default().digest(),
        "a cleared replica equals an empty one"
    );
}

sweep! {
    cases = 800;
    fn changes_rebuild_the_coverage_of_tight_caches_and_free_the_rest(
        history in generate::history(TIGHT), schedule in schedule(), batches in prop::collection::vec(any::<bool>(), 16),
    ) {
        batches_rebuild_the_coverage(&history, &schedule, &batches);
    }

    fn changes_rebuild_the_coverage_of_aliased_chains_and_free_the_rest(
        history in generate::history(CUT_3), schedule in schedule(), batches in prop::collection::vec(any::<bool>(), 16),
    ) {
        batches_rebuild_the_coverage(&history, &schedule, &batches);
    }

    fn changes_rebuild_the_coverage_of_long_chains_and_free_the_rest(
        history in generate::history(LONG), schedule in schedule(), batches in prop::collection::vec(any::<bool>(), 16),
    ) {
        batches_rebuild_the_coverage(&history, &schedule, &batches);
    }
}
