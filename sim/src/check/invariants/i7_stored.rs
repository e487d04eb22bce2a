//! I7: an event-fed holder equals its lane of the worker's cache at the position of the holder. The check covers the
//! feeds in every replica and every subscriber that reports an exact state.
//!
//! Feeds without the complete cache can miss blocks but must not contain others.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::WorkerId;
use covey_crdt::replica::ExpandedFeed;
use covey_crdt::stored::{Generation, StoredKey};

use super::{NodeState, Violation};
use crate::world::caches::{Cache, LaneBlock};

/// State of a subscriber that reports it as exact.
#[derive(Clone, Debug)]
pub struct ExactClaim {
    /// Name of the gateway.
    pub name: String,
    /// The worker.
    pub worker: WorkerId,
    /// Position of the state.
    pub key: StoredKey,
    /// The blocks of all lanes.
    pub blocks: BTreeSet<LaneBlock>,
}

/// The caches of all engine processes, by worker.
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

    /// Returns the processes that had these blocks at a position, or at least these blocks if they are not complete.
    /// Two processes can have the same boot ID, and after a restart the incarnation can still have the boot ID of the
    /// previous process.
    pub(super) fn matching<'b>(
        &self,
        worker: &WorkerId,
        key: &StoredKey,
        blocks: &'b BTreeSet<LaneBlock>,
        is_complete: bool,
    ) -> impl Iterator<Item = &'a Cache> + use<'a, 'b> {
        let (position, has_gap) = (key.position, key.generation != Generation::default());
        self.processes(worker).iter().filter(move |cache| {
            // A reset completes a feed after a gap. But vLLM keeps its host memory, and no event repeats these blocks.
            let is_lost = |block: &LaneBlock| has_gap && cache.has_outlived_reset(block, position);
            cache.at(position).is_some_and(|held| {
                blocks.is_subset(&held) && (!is_complete || held.difference(blocks).all(is_lost))
            })
        })
    }

    /// Describes the difference between blocks and the caches of all processes.
    fn differences(
        &self,
        worker: &WorkerId,
        position: u64,
        blocks: &BTreeSet<LaneBlock>,
    ) -> String {
        let each = self.processes(worker).iter().enumerate().map(|(nth, cache)| match cache.at(position) {
            None => format!("process {nth} is at {}", cache.position()),
            Some(held) => {
                let (missing, extra) = (held.difference(blocks).count(), blocks.difference(&held).count());
                let lanes: BTreeSet<_> = blocks.difference(&held).map(|(lane, _)| lane).collect();
                format!("compared with process {nth}, {missing} blocks are missing and {extra} are additional, in the lanes {lanes:?}")
            }
        });
        each.collect::<Vec<_>>().join(", ")
    }
}

/// Checks the feeds of a replica.
pub(super) fn check(node: &NodeState, engines: &EngineStates<'_>) -> Vec<Violation> {
    let is_wrong = |(worker, feed): &(&WorkerId, &ExpandedFeed)| {
        feed.is_last && !is_true(worker, feed, engines)
    };
    node.state
        .feeds
        .iter()
        .filter(is_wrong)
        .map(|(worker, feed)| violation(&node.name, worker, feed, engines))
        .collect()
}

/// Describes a wrong feed at the gateway `name`.
pub(super) fn violation(
    name: &str,
    worker: &WorkerId,
    feed: &ExpandedFeed,
    engines: &EngineStates<'_>,
) -> Violation {
    let differs = engines.differences(worker, feed.key.position, &blocks(feed));
    let (key, is_complete) = (&feed.key, feed.is_complete);
    let what = format!(
        "{name}: the feed of {worker} at {key:?} (complete: {is_complete}) is wrong: {differs}"
    );
    Violation::new("I7", what)
}

/// Returns the blocks of all lanes of a feed.
pub(super) fn blocks(feed: &ExpandedFeed) -> BTreeSet<LaneBlock> {
    let lanes = feed.lanes.iter();
    lanes
        .flat_map(|((_, lane), blocks)| blocks.iter().map(|block| (*lane, *block)))
        .collect()
}

fn is_true(worker: &WorkerId, feed: &ExpandedFeed, engines: &EngineStates<'_>) -> bool {
    engines
        .matching(worker, &feed.key, &blocks(feed), feed.is_complete)
        .next()
        .is_some()
}

/// Checks the subscribers that report an exact state.
#[must_use]
pub fn check_claims(claims: &[ExactClaim], engines: &EngineStates<'_>) -> Vec<Violation> {
    let is_true = |claim: &ExactClaim| {
        engines
            .matching(&claim.worker, &claim.key, &claim.blocks, true)
            .next()
            .is_some()
    };
    let wrong = claims.iter().filter(|claim| !is_true(claim));
    wrong
        .map(|claim| {
            let (name, worker, key) = (&claim.name, &claim.worker, &claim.key);
            let differs = engines.differences(worker, key.position, &claim.blocks);
            Violation::new(
                "I7",
                format!("{name} reports {worker} as exact at {key:?}: {differs}"),
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use covey_crdt::hash::BlockHash;
    use covey_crdt::id::{BootId, Incarnation};
    use covey_crdt::lane::LaneId;

    use super::*;
    use crate::check::invariants::fixture;
    use crate::kernel::Random;
    use crate::scenario::CachePlan;
    use crate::world::caches::keyspace;

    fn engine() -> Cache {
        let mut cache = Cache::new(0, 1, &CachePlan::default(), 30, 100);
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
