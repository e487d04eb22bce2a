//! I8: a lookup in the read index gives the same result as a brute-force search of the replica.
//!
//! The *read index* is the structure that the router queries for cached prefixes. Every simulated node applies its
//! changes to the production implementation, where they become visible once they are *published*. The checker looks up
//! random *chains* (a prompt's block hashes) in both the index and the replica.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::change::{Change, HolderKey};
use covey_crdt::hash::{BlockHash, PathId};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::replica::Expanded;
use covey_engine::Hit;
use covey_mesh::input::{Load, PendingHashes};
use covey_router::index::{Index, IndexSnapshot, IndexWriter};
use covey_router::workers::Fleet;

use super::{EngineStates, IndexedFeed, PeerPending, Violation, i8_reuse};
use crate::caches::Prompt;
use crate::check::oracle::holder_key;

/// A chain to look up, with the keyspace (model, block size and hash scheme) that it belongs to.
pub type Query = (Arc<Keyspace>, Vec<BlockHash>);

/// The load that each gateway, identified by its replica ID, puts on each worker.
pub type Loads = BTreeMap<(ReplicaId, WorkerId), Load>;

/// A gateway's read index, with the methods that check it.
#[derive(Debug)]
pub struct ReadIndex {
    replica_id: ReplicaId,
    workers: Arc<Fleet>,
    index: Arc<Index>,
    writer: IndexWriter,
    /// The number of changes since the last full batch was published.
    unpublished: usize,
}

/// Changes are published in batches of this size, as in a gateway under load.
const PUBLISH_BATCH_SIZE: usize = 256;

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

    /// Applies a replica change to the index.
    pub fn changed(&mut self, change: Change) {
        self.writer.changed(change);
        self.count_change();
    }

    /// Sets the load that a gateway puts on a worker.
    pub fn load(&mut self, replica_id: ReplicaId, worker: &WorkerId, load: Load) {
        self.writer.load(replica_id, worker, load);
        self.count_change();
    }

    /// Sets the prompts that a gateway has in flight at a worker.
    pub fn pending(&mut self, replica_id: ReplicaId, worker: &WorkerId, hashes: PendingHashes) {
        self.writer.pending(replica_id, worker, hashes);
        self.count_change();
    }

    /// Publishes the index and compares its pending prompts with those that the gateway received from its peers.
    pub fn check_pending(&mut self, name: &str, pending: &PeerPending) -> Option<Violation> {
        let _retry = self.writer.publish();
        pending.check_index(name, &self.index.load(), &self.workers)
    }

    /// Publishes the index and checks its cache hit predictions for one worker. Returns the engine's actual hits.
    ///
    /// # Errors
    /// Returns the violation if the worker's KV event feed or a prediction is wrong.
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

    /// Counts a change, and publishes the index if that completes a batch.
    fn count_change(&mut self) {
        self.unpublished += 1;
        if self.unpublished >= PUBLISH_BATCH_SIZE {
            self.unpublished = 0;
            let _retry = self.writer.publish();
        }
    }

    /// Publishes the index, then compares its lookups with the replica's `state` and its load totals with `loads`.
    pub fn check(
        &mut self,
        name: &str,
        state: &Expanded,
        loads: &Loads,
        queries: &[Query],
    ) -> Vec<Violation> {
        let mut mismatches = Vec::new();

        // Only a reader that still holds an old snapshot can postpone publication, and there is none here.
        let retry = self.writer.publish();
        if retry.is_some() {
            mismatches.push("the index cannot be published although it has no reader".to_owned());
        }

        let snapshot = self.index.load();
        for query in queries {
            mismatches.extend(lookup_mismatch(&snapshot, state, query));
        }
        mismatches.extend(self.load_mismatches(&snapshot, loads));
        Violation::for_each("I8", name, mismatches)
    }

    /// Describes each worker whose load in the index is not the total that all other gateways put on it.
    fn load_mismatches(&self, snapshot: &IndexSnapshot, loads: &Loads) -> Vec<String> {
        let mut totals: BTreeMap<&WorkerId, Load> = BTreeMap::new();
        for ((replica_id, worker), load) in loads {
            let total = totals.entry(worker).or_default();
            if *replica_id != self.replica_id {
                *total = total.plus(*load);
            }
        }

        let mut mismatches = Vec::new();
        for (worker, expected) in totals {
            let actual = self
                .workers
                .find(worker)
                .map_or_else(Load::default, |worker| snapshot.peer_load(worker.no()));
            if actual != expected {
                mismatches.push(format!(
                    "the index has {actual:?} on {worker}, but the registers have {expected:?}"
                ));
            }
        }
        mismatches
    }
}

/// Describes a lookup unless it lists each matching worker once, with the same prefix length as a brute-force search.
fn lookup_mismatch(
    snapshot: &IndexSnapshot,
    state: &Expanded,
    (keyspace, chain): &Query,
) -> Option<String> {
    let overlap = snapshot.lookup(keyspace, chain);

    // Each step of the result lists the workers that cache the same number of leading blocks.
    let mut actual = BTreeMap::new();
    for step in overlap.steps() {
        for number in step.iter() {
            match snapshot.id(number) {
                Some(worker) if !actual.contains_key(worker) => {
                    actual.insert(worker.clone(), step.depth);
                }
                worker => {
                    return Some(format!(
                        "a lookup contains {worker:?}, which is unknown or a duplicate"
                    ));
                }
            }
        }
    }

    let expected = brute_force(state, keyspace, chain);
    if actual == expected {
        return None;
    }

    Some(format!(
        "for {} blocks in {} the index has {actual:?}, but the replica has {expected:?}",
        chain.len(),
        keyspace.model.as_str()
    ))
}

/// Returns how many leading blocks of `chain` each worker caches. Workers without a match are omitted.
fn brute_force(
    state: &Expanded,
    keyspace: &Arc<Keyspace>,
    chain: &[BlockHash],
) -> BTreeMap<WorkerId, u32> {
    let mut depths = BTreeMap::new();
    for (worker, record) in &state.records {
        if record.incarnation.is_removed() {
            continue;
        }

        let key = holder_key(worker, keyspace);
        let depth = placed_depth(state, &key, chain).max(feed_depth(state, &key, chain));
        if depth > 0 {
            depths.insert(key.worker, depth as u32);
        }
    }
    depths
}

/// Returns how many leading blocks of `chain` a worker caches according to the requests routed to it.
fn placed_depth(state: &Expanded, key: &HolderKey, chain: &[BlockHash]) -> usize {
    let Some((_, blocks)) = state.coverage.get(key) else {
        return 0;
    };

    let mut path = PathId::ROOT;
    for (depth, block) in chain.iter().enumerate() {
        path = path.child(*block);
        if !blocks.contains_key(&path) {
            return depth;
        }
    }
    chain.len()
}

/// Returns how many leading blocks of `chain` a worker caches according to its KV event feed.
fn feed_depth(state: &Expanded, key: &HolderKey, chain: &[BlockHash]) -> usize {
    let Some(feed) = state.feeds.get(&key.worker) else {
        return 0;
    };

    // A feed with a layout has several lanes (independently evicted caches), and no single lane determines a cache hit.
    // `i8_reuse` checks such workers.
    if feed.layout.is_some() {
        return 0;
    }

    // Ignore the lane ID, because the only attention group that has appeared in events need not be the first.
    let mut lanes = feed.lanes.iter();
    let Some((_, blocks)) = lanes.find(|((keyspace, _), _)| *keyspace == key.keyspace) else {
        return 0;
    };
    let cached = chain.iter().take_while(|block| blocks.contains(block));
    cached.count()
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
            .filter(|change| !matches!(change, Change::CoveredPrefix { .. }))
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
