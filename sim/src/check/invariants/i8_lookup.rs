//! I8: a lookup in the read index equals a brute-force result for the same state. Every simulated node feeds the
//! gateway's own read index. The check looks up random chains in it and in the expanded replica.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::change::{Change, HolderKey};
use covey_crdt::hash::{BlockHash, PathId};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::lane::LaneId;
use covey_crdt::replica::Expanded;
use covey_engine::Hit;
use covey_mesh::input::{Load, PendingHashes};
use covey_router::fleet::Fleet;
use covey_router::index::{Index, IndexWriter, Reading};

use super::{EngineStates, IndexedFeed, PeerPending, Violation, i8_reuse};
use crate::world::caches::Prompt;

/// A chain to look up.
pub type Query = (Arc<Keyspace>, Vec<BlockHash>);

/// Loads by gateway replica ID and worker.
pub type Loads = BTreeMap<(ReplicaId, WorkerId), Load>;

/// The read index of a gateway.
#[derive(Debug)]
pub struct ReadIndex {
    replica_id: ReplicaId,
    workers: Arc<Fleet>,
    index: Arc<Index>,
    writer: IndexWriter,
    /// Number of changes since the last publication.
    unpublished: usize,
}

/// Changes are published in batches of this size, as in a gateway under load.
const BATCH: usize = 256;

impl ReadIndex {
    /// Creates an empty index.
    #[must_use]
    pub fn new(replica_id: ReplicaId) -> Self {
        let workers: Arc<Fleet> = Arc::default();
        let index = Arc::new(Index::new(Arc::clone(&workers)));
        let writer = index.writer(replica_id);
        Self {
            replica_id,
            workers,
            index,
            writer,
            unpublished: 0,
        }
    }

    /// Applies a change of the replica.
    pub fn changed(&mut self, change: Change) {
        self.writer.changed(change);
        self.count_change();
    }

    /// Sets the load of a gateway on a worker.
    pub fn load(&mut self, replica_id: ReplicaId, worker: &WorkerId, load: Load) {
        self.writer.load(replica_id, worker, load);
        self.count_change();
    }

    /// Sets the pending prompts of a gateway at a worker.
    pub fn pending(&mut self, replica_id: ReplicaId, worker: &WorkerId, hashes: PendingHashes) {
        self.writer.pending(replica_id, worker, hashes);
        self.count_change();
    }

    /// Publishes the index and compares its pending prompts with those of the host.
    pub fn check_pending(&mut self, name: &str, pending: &PeerPending) -> Option<Violation> {
        let _retry = self.writer.publish();
        pending.check_index(name, &self.index.load(), &self.workers)
    }

    /// Publishes the index and compares its predictions for a worker with the hits of its engine. Returns these hits.
    ///
    /// # Errors
    /// If the feed or a prediction is wrong.
    pub fn check_reuse(
        &mut self,
        indexed: IndexedFeed<'_>,
        engines: &EngineStates<'_>,
        prompts: &[Prompt],
    ) -> Result<Vec<Hit>, Violation> {
        let _retry = self.writer.publish();
        let number = self.workers.find(indexed.worker).map(|worker| worker.no());
        i8_reuse::check(&self.index.load(), number, indexed, engines, prompts)
    }

    fn count_change(&mut self) {
        self.unpublished += 1;
        if self.unpublished >= BATCH {
            self.unpublished = 0;
            let _retry = self.writer.publish();
        }
    }

    /// Publishes the index and compares its results with the state of the replica and the load registers.
    pub fn check(
        &mut self,
        name: &str,
        state: &Expanded,
        loads: &Loads,
        queries: &[Query],
    ) -> Vec<Violation> {
        let mut found = Vec::new();
        if self.writer.publish().is_some() {
            found.push(Violation::new(
                "I8",
                format!("{name}: the index cannot be published although it has no reader"),
            ));
        }
        let reading = self.index.load();
        found.extend(
            queries
                .iter()
                .filter_map(|query| wrong_lookup(name, &reading, state, query)),
        );
        found.extend(self.wrong_loads(name, &reading, loads));
        found
    }

    fn wrong_loads(&self, name: &str, reading: &Reading, loads: &Loads) -> Vec<Violation> {
        let mut sums: BTreeMap<&WorkerId, Load> = BTreeMap::new();
        for ((replica_id, worker), load) in loads {
            let sum = sums.entry(worker).or_default();
            if *replica_id != self.replica_id {
                *sum = sum.plus(*load);
            }
        }
        let wrong = sums.into_iter().filter_map(|(worker, sum)| {
            let seen = self
                .workers
                .find(worker)
                .map_or_else(Load::default, |worker| reading.others(worker.no()));
            (seen != sum).then(|| {
                format!("{name}: the index has {seen:?} on {worker}, the registers have {sum:?}")
            })
        });
        wrong.map(|what| Violation::new("I8", what)).collect()
    }
}

fn wrong_lookup(
    name: &str,
    reading: &Reading,
    state: &Expanded,
    (keyspace, chain): &Query,
) -> Option<Violation> {
    let overlap = reading.lookup(keyspace, chain);
    let mut found = BTreeMap::new();
    for step in overlap.steps() {
        for number in step.iter() {
            let worker = reading.id(number).cloned();
            let is_duplicate = found.insert(worker.clone(), step.depth).is_some();
            if worker.is_none() || is_duplicate {
                let what = format!(
                    "{name}: a lookup contains {worker:?}, which is unknown or a duplicate"
                );
                return Some(Violation::new("I8", what));
            }
        }
    }
    let expected = brute_force(state, keyspace, chain);
    let found: BTreeMap<WorkerId, u32> = found
        .into_iter()
        .filter_map(|(worker, depth)| Some((worker?, depth)))
        .collect();
    (found != expected).then(|| {
        let (model, blocks) = (keyspace.model.as_str(), chain.len());
        let what = format!(
            "{name}: for {blocks} blocks in {model} the index has {found:?}, the state {expected:?}"
        );
        Violation::new("I8", what)
    })
}

/// Returns the number of blocks that each worker covers, by checking every prefix.
fn brute_force(
    state: &Expanded,
    keyspace: &Arc<Keyspace>,
    chain: &[BlockHash],
) -> BTreeMap<WorkerId, u32> {
    let mut found = BTreeMap::new();
    for (worker, record) in &state.records {
        let key = HolderKey {
            worker: worker.clone(),
            keyspace: Arc::clone(keyspace),
            lane: LaneId::PLAIN,
        };
        if record.incarnation.is_removed() {
            continue;
        }
        let placed = state.coverage.get(&key).map(|(_, blocks)| blocks);
        let mut path = PathId::ROOT;
        let covered = chain.iter().take_while(|block| {
            path = path.child(**block);
            placed.is_some_and(|blocks| blocks.contains_key(&path))
        });
        let set = state
            .feeds
            .get(worker)
            // One lane says nothing about a worker that has several.
            .filter(|feed| feed.layout.is_none())
            // The only group that events have named need not be the first one.
            .and_then(|feed| feed.lanes.iter().find(|((of, _), _)| of == keyspace))
            .map(|(_, blocks)| blocks);
        let stored = chain
            .iter()
            .take_while(|block| set.is_some_and(|set| set.contains(block)));
        let depth = covered.count().max(stored.count()) as u32;
        if depth > 0 {
            found.insert(worker.clone(), depth);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::invariants::fixture::{self, chain, keyspace, worker};

    fn queries() -> Vec<Query> {
        vec![
            (keyspace(), chain(0, 9)),
            (keyspace(), chain(1, 4)),
            (keyspace(), chain(7, 3)),
        ]
    }

    #[test]
    fn an_index_with_all_changes_has_no_violation() {
        let mut made = fixture::with_coverage();
        let state = made.node.replica().expand();
        assert_eq!(
            made.index.check("gw-0", &state, &Loads::new(), &queries()),
            []
        );
        assert!(
            brute_force(&state, &keyspace(), &chain(0, 9)).contains_key(&worker(0)),
            "there is coverage"
        );
    }

    #[test]
    fn a_missed_change_is_found() {
        let made = fixture::with_coverage();
        let state = made.node.replica().expand();
        let mut stale = ReadIndex::new(made.node.replica_id());
        for change in made
            .changes
            .iter()
            .filter(|change| !matches!(change, Change::Reach { .. }))
        {
            stale.changed(change.clone());
        }
        let found = stale.check("gw-0", &state, &Loads::new(), &queries());
        assert!(
            found.iter().all(|violation| violation.invariant == "I8") && !found.is_empty(),
            "{found:?}"
        );
    }

    #[test]
    fn coverage_that_the_replica_no_longer_has_is_found() {
        let mut made = fixture::with_coverage();
        let mut state = made.node.replica().expand();
        state.coverage.clear();
        let found = made.index.check("gw-0", &state, &Loads::new(), &queries());
        assert_eq!(found.len(), 2, "both chains that were placed");
    }

    #[test]
    fn loads_of_stopped_gateways_are_found() {
        let mut made = fixture::with_coverage();
        let state = made.node.replica().expand();
        let load = Load {
            requests: 2,
            queued_tokens: 10,
            ..Load::default()
        };
        made.index.load(ReplicaId(9), &worker(0), load);
        let registers = |load| Loads::from([((ReplicaId(9), worker(0)), load)]);
        assert_eq!(made.index.check("gw-0", &state, &registers(load), &[]), []);
        assert_eq!(
            made.index
                .check("gw-0", &state, &registers(Load::default()), &[])
                .len(),
            1
        );
    }
}
