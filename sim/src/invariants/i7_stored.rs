//! I7: an event-fed holder equals the worker's cache at the position of the holder. The check covers the feeds in every
//! replica and every subscriber that reports an exact state.
//!
//! Feeds without the complete cache can miss blocks but must not contain others. Not here: the progress of feeds
//! (`world::feeds`).

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::hash::BlockHash;
use covey_crdt::id::WorkerId;
use covey_crdt::replica::ExpandedFeed;
use covey_crdt::stored::StoredKey;

use super::{NodeState, Violation};
use crate::caches::Cache;

/// State of a subscriber that reports it as exact.
#[derive(Clone, Debug)]
pub struct ExactClaim {
    /// Name of the gateway.
    pub name: String,
    /// The worker.
    pub worker: WorkerId,
    /// Position of the state.
    pub key: StoredKey,
    /// The blocks.
    pub blocks: BTreeSet<BlockHash>,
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

    /// Returns the caches of all processes at a position. Two processes can have the same boot ID, and after a restart the
    /// incarnation can still have the boot ID of the previous process.
    fn at(
        &self,
        worker: &WorkerId,
        position: u64,
    ) -> impl Iterator<Item = &'a BTreeSet<BlockHash>> + use<'a> {
        self.processes(worker)
            .iter()
            .filter_map(move |cache| cache.at(position))
            .map(|held| &**held)
    }

    /// Describes the difference between blocks and the caches of all processes.
    fn differences(
        &self,
        worker: &WorkerId,
        position: u64,
        blocks: &BTreeSet<BlockHash>,
    ) -> String {
        let each = self.processes(worker).iter().enumerate().map(|(nth, cache)| match cache.at(position) {
            None => format!("process {nth} is at {}", cache.position()),
            Some(held) => {
                let (missing, extra) = (held.difference(blocks).count(), blocks.difference(held).count());
                format!("compared with process {nth}, {missing} blocks are missing and {extra} are additional")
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
    let describe = |(worker, feed): (&WorkerId, &ExpandedFeed)| {
        let differs = engines.differences(worker, feed.key.position, &blocks(feed));
        let (name, key, is_complete) = (&node.name, &feed.key, feed.is_complete);
        let what = format!(
            "{name}: the feed of {worker} at {key:?} (complete: {is_complete}) is wrong: {differs}"
        );
        Violation::new("I7", what)
    };
    node.state
        .feeds
        .iter()
        .filter(is_wrong)
        .map(describe)
        .collect()
}

fn blocks(feed: &ExpandedFeed) -> BTreeSet<BlockHash> {
    feed.lanes.values().flatten().copied().collect()
}

fn is_true(worker: &WorkerId, feed: &ExpandedFeed, engines: &EngineStates<'_>) -> bool {
    let held = blocks(feed);
    let fits = |cache: &BTreeSet<BlockHash>| {
        if feed.is_complete {
            held == *cache
        } else {
            held.is_subset(cache)
        }
    };
    engines.at(worker, feed.key.position).any(fits)
}

/// Checks the subscribers that report an exact state.
#[must_use]
pub fn check_claims(claims: &[ExactClaim], engines: &EngineStates<'_>) -> Vec<Violation> {
    let is_true = |claim: &ExactClaim| {
        engines
            .at(&claim.worker, claim.key.position)
            .any(|held| *held == claim.blocks)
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
    use std::sync::Arc;

    use covey_crdt::id::{BootId, Incarnation};
    use covey_crdt::lane::LaneId;
    use covey_crdt::stored::Generation;

    use super::*;
    use crate::caches::keyspace;
    use crate::invariants::fixture;
    use crate::plan::Random;

    fn engine() -> Cache {
        let mut cache = Cache::new(0, 1, 30, 100);
        let mut random = Random::new(5, "engine");
        (0..8).for_each(|_| drop(cache.step(&mut random)));
        cache
    }

    fn node(
        position: u64,
        is_complete: bool,
        blocks: impl Iterator<Item = BlockHash>,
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
        let lanes = BTreeMap::from([((keyspace(), LaneId::PLAIN), blocks.collect())]);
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
        let held = Arc::clone(cache.at(8).expect("the last state"));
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
            find(node(8, false, held.iter().copied().chain([BlockHash(1)]))),
            1,
            "an additional block"
        );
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
        assert_eq!(check_claims(&[claim((*held).clone())], &engines), []);
        assert_eq!(check_claims(&[claim(BTreeSet::new())], &engines).len(), 1);
    }
}
