//! An uncompressed copy of a replica's state that lists every block individually.
//!
//! Equal replicas can differ in their internal representation, so tests and the simulator compare this form instead.
//! *Placed* coverage is inferred from routed requests, while a *feed* holds the blocks reported by an engine's KV
//! events. A *holder* is one of a worker's caches.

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

/// Maps each block's path ID to its timestamp and depth.
pub type Blocks = BTreeMap<PathId, (Timestamp, u32)>;

/// The whole content of a replica, block by block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expanded {
    /// Records of all workers, tombstones included.
    pub records: BTreeMap<WorkerId, WorkerRecord>,
    /// Removals at or below this timestamp are no longer stored.
    pub tombstone_watermark: Timestamp,
    /// The eviction watermark and placed blocks of every holder that has either.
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
    /// Whether the feed contains every block in the engine's cache.
    pub is_complete: bool,
    /// The worker's lanes, or `None` if it has a single cache.
    pub layout: Option<Arc<Layout>>,
    /// The blocks in each non-empty lane.
    pub lanes: BTreeMap<LaneKey, BTreeSet<BlockHash>>,
}

impl FeedState {
    /// Lists every block in the feed. Costs O(blocks).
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
    /// Lists every covered block with its timestamp and depth. Costs O(blocks).
    #[must_use]
    pub fn expand(&self, chains: &Chains) -> Blocks {
        let mut blocks = BTreeMap::new();
        for segment in self.segments(None) {
            let parent = chains.ancestor(segment.end, segment.start - 1);
            let hashes = chains.hashes_after(parent.depth, segment.end);

            let mut path = chains.tip(parent).path;
            for (depth, hash) in (segment.start..).zip(hashes) {
                path = path.child(hash);
                blocks.insert(path, (segment.timestamp, depth));
            }
        }
        blocks
    }
}

impl Replica {
    /// Returns an uncompressed copy of the entire state. Costs O(blocks).
    #[must_use]
    pub fn expand(&self) -> Expanded {
        let mut coverage = BTreeMap::new();
        for (worker, keyspace, placed) in self.holders() {
            // A holder with neither blocks nor a watermark is equivalent to one that does not exist.
            if placed.blocks() > 0 || placed.watermark() > Watermark::LOWEST {
                let key = HolderKey {
                    worker: worker.clone(),
                    keyspace: Arc::clone(keyspace),
                    lane: LaneId::PLAIN,
                };
                coverage.insert(key, (placed.watermark(), placed.expand(self.chains())));
            }
        }

        let records = self
            .entries(None)
            .map(|(id, worker)| (id.clone(), worker.record.clone()))
            .collect();
        let feeds = self
            .feeds()
            .map(|(id, feed)| (id.clone(), feed.expand(self.chains())))
            .collect();

        Expanded {
            records,
            tombstone_watermark: self.tombstone_watermark(),
            coverage,
            feeds,
        }
    }
}
