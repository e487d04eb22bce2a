//! The content of a replica, block by block, for comparison in tests and in the simulator.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::chain::Chains;
use super::feed::FeedState;
use super::lanes::LaneKey;
use super::placed::Placed;
use super::record::WorkerRecord;
use super::replica::Replica;
use super::stored::StoredKey;
use crate::change::HolderKey;
use crate::hash::{BlockHash, PathId};
use crate::id::WorkerId;
use crate::lane::{LaneId, Layout};
use crate::timestamp::{Timestamp, Watermark};

/// Timestamp and depth of blocks, by path.
pub type Blocks = BTreeMap<PathId, (Timestamp, u32)>;

/// The whole content of a replica, block by block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expanded {
    /// Records of all workers, tombstones included.
    pub records: BTreeMap<WorkerId, WorkerRecord>,
    /// Removals at or below this timestamp are no longer stored.
    pub tombstone_watermark: Timestamp,
    /// Watermark and covered blocks of every holder that has either.
    pub coverage: BTreeMap<HolderKey, (Watermark, Blocks)>,
    /// State of every feed.
    pub feeds: BTreeMap<WorkerId, ExpandedFeed>,
}

/// The state of a feed, block by block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpandedFeed {
    /// Position in the event stream.
    pub key: StoredKey,
    /// Whether the last applied op was the last of its batch.
    pub is_last: bool,
    /// Whether it has all blocks of the cache.
    pub is_complete: bool,
    /// The lanes of the worker; `None` if it has one cache.
    pub layout: Option<Arc<Layout>>,
    /// Blocks of each holder that has any.
    pub lanes: BTreeMap<LaneKey, BTreeSet<BlockHash>>,
}

impl FeedState {
    /// Returns the state, block by block. Costs O(blocks); for tests and the simulator.
    #[must_use]
    pub fn expand(&self, chains: &Chains) -> ExpandedFeed {
        let lanes = self
            .lanes()
            .map(|(key, set)| (key.clone(), set.blocks(chains).collect()))
            .collect();
        ExpandedFeed {
            key: self.key.clone(),
            is_last: self.is_last,
            is_complete: self.is_complete,
            layout: self.layout.clone(),
            lanes,
        }
    }
}

impl Placed {
    /// Returns timestamp and depth of every covered block, by path. Costs O(blocks); for tests and the simulator.
    #[must_use]
    pub fn expand(&self, chains: &Chains) -> Blocks {
        let mut all = BTreeMap::new();
        for segment in self.segments(None) {
            let base = chains.ancestor(segment.end, segment.start - 1);
            let mut path = chains.tip(base).path;
            for (depth, block) in (segment.start..).zip(chains.since(base.depth, segment.end)) {
                path = path.child(block);
                all.insert(path, (segment.timestamp, depth));
            }
        }
        all
    }
}

impl Replica {
    /// Returns the whole content, block by block. Costs O(blocks).
    #[must_use]
    pub fn expand(&self) -> Expanded {
        let is_used =
            |watermark: Watermark, blocks: u32| blocks > 0 || watermark > Watermark::LOWEST;
        let coverage = self
            .holders()
            .filter(|(_, _, placed)| is_used(placed.watermark(), placed.blocks()))
            .map(|(worker, keyspace, placed)| {
                let key = HolderKey {
                    worker: worker.clone(),
                    keyspace: Arc::clone(keyspace),
                    lane: LaneId::PLAIN,
                };
                (key, (placed.watermark(), placed.expand(self.chains())))
            })
            .collect();
        Expanded {
            records: self
                .entries(None)
                .map(|(id, worker)| (id.clone(), worker.record.clone()))
                .collect(),
            tombstone_watermark: self.tombstone_watermark(),
            coverage,
            feeds: self
                .feeds()
                .map(|(worker, state)| (worker.clone(), state.expand(self.chains())))
                .collect(),
        }
    }
}
