//! I7: the blocks that a gateway derives from KV events match the engine's actual cache.
//!
//! A *feed* is the replicated sequence of a worker's KV events, and its *position* says how far it has been applied. A
//! complete feed must equal the engine's cache at that position in every *lane* (attention group and memory tier). An
//! incomplete feed may lack blocks, but must not have extra ones.
//!
//! The check covers the feeds in every replica, and every *subscriber* (the receiver of a worker's events) that claims
//! to know the exact state.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::WorkerId;
use covey_crdt::replica::ExpandedFeed;
use covey_crdt::stored::StoredKey;

use super::{NodeState, Violation};
use crate::caches::{Cache, LaneBlock};

/// A subscriber's claim to know exactly what a worker caches.
#[derive(Clone, Debug)]
pub struct ExactClaim {
    /// The name of the subscriber's gateway.
    pub name: String,
    /// The worker that the claim is about.
    pub worker: WorkerId,
    /// The feed position that the claim applies to.
    pub key: StoredKey,
    /// The blocks of all lanes.
    pub blocks: BTreeSet<LaneBlock>,
}

/// The cache history of every engine process that each worker has run.
#[derive(Clone, Debug, Default)]
pub struct EngineStates<'a>(BTreeMap<WorkerId, &'a [Cache]>);

impl<'a> EngineStates<'a> {
    /// Creates the table from the processes of each worker.
    pub fn new(engines: impl Iterator<Item = (WorkerId, &'a [Cache])>) -> Self {
        Self(engines.collect())
    }

    fn processes(&self, worker: &WorkerId) -> &'a [Cache] {
        self.0.get(worker).copied().unwrap_or_default()
    }

    /// Returns the worker's processes whose cache held `blocks` at the position in `key`. Unless `is_complete`, the
    /// cache may have held other blocks too.
    ///
    /// All processes are candidates because the boot ID in `key` is ambiguous: two processes can have the same ID, and
    /// after a restart the feed can still carry the previous one.
    pub(super) fn matching<'b>(
        &self,
        worker: &WorkerId,
        key: &StoredKey,
        blocks: &'b BTreeSet<LaneBlock>,
        is_complete: bool,
    ) -> impl Iterator<Item = &'a Cache> + use<'a, 'b> {
        let position = key.position;
        // A feed starts a new generation when it has missed events.
        let has_gap = !key.generation.is_first();

        self.processes(worker).iter().filter(move |cache| {
            let Some(cached) = cache.at(position) else {
                return false;
            };
            if !blocks.is_subset(&cached) {
                return false;
            }
            if !is_complete {
                return true;
            }

            // After a gap, a cache reset makes the feed complete again. However, vLLM keeps its host memory across a
            // reset and never announces those blocks again, so the feed is allowed to lack them.
            cached
                .difference(blocks)
                .all(|block| has_gap && cache.has_outlived_reset(block, position))
        })
    }

    /// Describes how `blocks` differs from what each of the worker's processes cached at `position`.
    fn differences(
        &self,
        worker: &WorkerId,
        position: u64,
        blocks: &BTreeSet<LaneBlock>,
    ) -> String {
        let mut descriptions = Vec::new();
        for (process, cache) in self.processes(worker).iter().enumerate() {
            let Some(cached) = cache.at(position) else {
                descriptions.push(format!("process {process} is at {}", cache.position()));
                continue;
            };

            let missing = cached.difference(blocks).count();
            let extra = blocks.difference(&cached).count();
            let lanes: BTreeSet<_> = blocks.difference(&cached).map(|(lane, _)| lane).collect();
            descriptions.push(format!(
                "compared with process {process}, {missing} blocks are missing and {extra} are extra (lanes {lanes:?})"
            ));
        }
        descriptions.join(", ")
    }
}

/// Checks a replica's feeds. A feed is skipped while it has applied only part of an event batch.
pub(super) fn check(node: &NodeState, engines: &EngineStates<'_>) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (worker, feed) in &node.state.feeds {
        if !feed.is_last {
            continue;
        }

        let blocks = blocks(feed);
        let mut processes = engines.matching(worker, &feed.key, &blocks, feed.is_complete);
        if processes.next().is_none() {
            violations.push(violation(&node.name, worker, feed, engines));
        }
    }
    violations
}

/// Builds the violation for a feed at gateway `name` that does not match the engine's cache.
pub(super) fn violation(
    name: &str,
    worker: &WorkerId,
    feed: &ExpandedFeed,
    engines: &EngineStates<'_>,
) -> Violation {
    let differences = engines.differences(worker, feed.key.position, &blocks(feed));
    let message = format!(
        "{name}: the feed of {worker} at {:?} (complete: {}) is wrong: {differences}",
        feed.key, feed.is_complete
    );
    Violation::new("I7", message)
}

/// Collects a feed's blocks from all lanes.
pub(super) fn blocks(feed: &ExpandedFeed) -> BTreeSet<LaneBlock> {
    let lanes = feed.lanes.iter();
    lanes
        .flat_map(|((_, lane), blocks)| blocks.iter().map(|block| (*lane, *block)))
        .collect()
}

/// Reports each claim that matches none of its worker's engine processes.
#[must_use]
pub fn check_claims(claims: &[ExactClaim], engines: &EngineStates<'_>) -> Vec<Violation> {
    let mut violations = Vec::new();
    for claim in claims {
        let ExactClaim {
            name,
            worker,
            key,
            blocks,
        } = claim;
        if engines.matching(worker, key, blocks, true).next().is_some() {
            continue;
        }

        let differences = engines.differences(worker, key.position, blocks);
        let message = format!("{name} reports {worker} as exact at {key:?}: {differences}");
        violations.push(Violation::new("I7", message));
    }
    violations
}

#[cfg(test)]
mod tests {
    use covey_crdt::hash::BlockHash;
    use covey_crdt::id::{BootId, Incarnation};
    use covey_crdt::lane::LaneId;
    use covey_crdt::stored::Generation;

    use super::*;
    use crate::caches::keyspace;
    use crate::check::invariants::fixture;
    use crate::kernel::Random;
    use crate::scenario::CachePlan;

    fn engine() -> Cache {
        let mut cache = Cache::new(1, &CachePlan::default(), 30, 100);
        let mut random = Random::new(5, "engine");
        (0..8).for_each(|_| drop(cache.step(&mut random)));
        cache
    }

    fn node(
        position: u64,
        is_complete: bool,
        blocks: impl Iterator<Item = LaneBlock>,
    ) -> NodeState {
        let mut node = fixture::with_coverage().state("gw-0");
        let boot_id = BootId::new("boot").expect("a valid boot ID");
        let key = StoredKey {
            incarnation: Incarnation {
                counter: 1,
                boot_id,
            },
            generation: Generation::default(),
            position,
            part: 0,
        };
        let mut lanes: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (lane, block) in blocks {
            lanes.entry((keyspace(), lane)).or_default().insert(block);
        }
        node.state.feeds.insert(
            fixture::worker(0),
            ExpandedFeed {
                key,
                is_last: true,
                is_complete,
                layout: None,
                lanes,
            },
        );
        node
    }

    #[test]
    fn a_feed_other_than_the_cache_at_its_position_is_found() {
        let cache = engine();
        let processes = [cache.clone()];
        let engines = EngineStates::new([(fixture::worker(0), &processes[..])].into_iter());
        let held = cache.at(8).expect("the last state");
        let find = |node: NodeState| check(&node, &engines).len();
        assert_eq!(find(node(8, true, held.iter().copied())), 0);
        assert_eq!(
            find(node(8, false, held.iter().copied().skip(2))),
            0,
            "it is not reported as complete"
        );
        assert_eq!(
            find(node(8, true, held.iter().copied().skip(1))),
            1,
            "a block is missing"
        );
        assert_eq!(
            find(node(
                8,
                false,
                held.iter().copied().chain([(LaneId::PLAIN, BlockHash(1))])
            )),
            1,
            "an additional block"
        );
        let moved = held.iter().map(|(_, block)| (LaneId(1), *block));
        assert_eq!(find(node(8, false, moved)), 1, "blocks in another lane");
        assert_eq!(
            find(node(9, true, held.iter().copied())),
            1,
            "the engine has not reached the position"
        );
        let key = node(8, true, held.iter().copied()).state.feeds[&fixture::worker(0)]
            .key
            .clone();
        let claim = |blocks| ExactClaim {
            name: "gw-0".to_owned(),
            worker: fixture::worker(0),
            key: key.clone(),
            blocks,
        };
        assert_eq!(check_claims(&[claim(held.clone())], &engines), []);
        assert_eq!(check_claims(&[claim(BTreeSet::new())], &engines).len(), 1);
    }
}
