//! A replica's copy of one worker's KV cache contents, built from the worker's *feed*.
//!
//! A feed is the replicated sequence of an engine's KV events. Each batch of events becomes one or more ops, which are
//! applied strictly in order. After a batch's last op, the state equals the engine's cache at that position (I7).
//!
//! The state has one block set for each *lane*, an independently evicted cache within the worker. A worker with several
//! lanes describes them in a *layout*. Every update also maintains the replica-wide state in [`Shared`]: the block
//! count, the root digest, and the list of changes for the router's read index.

use std::sync::Arc;

use super::chain::Chains;
use super::lanes::{LaneKey, Lanes};
use super::names::lane_hash;
use super::shared::Shared;
use super::stored::{StoredKey, StoredLane, StoredOp};
use super::stored_set::{Presence, StoredSet};
use crate::change::{Change, Coverage, FeedView, HolderKey};
use crate::digest::{Digest, concat_fields};
use crate::id::WorkerId;
use crate::lane::Layout;
use crate::limits::{KEYSPACES_PER_WORKER_MAX, STORED_BLOCKS_MAX};
use crate::mutant;
use crate::table::Table;

/// The state of one worker's feed. The block hashes themselves are in the replica's chain store.
#[derive(Clone, Debug)]
pub struct FeedState {
    /// Position in the event stream.
    pub key: StoredKey,
    /// Whether the latest op completed its batch. Only then does this state match a real state of the engine's cache.
    pub is_last: bool,
    /// Whether the feed contains every block in the engine's cache.
    pub is_complete: bool,
    /// The worker's lanes, or `None` if it has a single cache.
    pub layout: Option<Arc<Layout>>,
    pub(super) lanes: Lanes<StoredSet>,
    blocks: usize,
    digests: Digests,
}

/// A feed's digests, recomputed after every op.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Digests {
    /// Covers the worker ID and the feed's position.
    key: Digest,
    /// Covers the blocks and the layout.
    contents: Digest,
    /// Covers `key`, `contents` and the feed's flags. This is the feed's contribution to the root digest.
    full_state: Digest,
}

impl FeedState {
    /// Discards the `old` state, if any, and builds a new one that contains only the blocks added by `op`.
    pub(super) fn begin(old: Option<Self>, shared: &mut Shared, op: &StoredOp) -> Self {
        if let Some(old) = old {
            old.free(shared, &op.worker);
        }

        let mut state = Self {
            key: op.key.clone(),
            is_last: false,
            is_complete: false,
            layout: None,
            lanes: Lanes::default(),
            blocks: 0,
            digests: Digests::default(),
        };
        state.apply(shared, op);
        state
    }

    /// Returns whether the op with `key` directly follows this state, as either the next part of the current batch or
    /// the first part of the next batch.
    #[must_use]
    pub fn precedes(&self, key: &StoredKey) -> bool {
        if self.key.incarnation != key.incarnation || self.key.generation != key.generation {
            return false;
        }
        if self.is_last {
            key.part == 0 && self.key.position.checked_add(1) == Some(key.position)
        } else {
            key.position == self.key.position && self.key.part.checked_add(1) == Some(key.part)
        }
    }

    /// Applies the feed's next op. The caller must have checked that the op is in sequence.
    pub(super) fn apply(&mut self, shared: &mut Shared, op: &StoredOp) {
        if op.layout.is_some() && op.layout != self.layout {
            self.set_layout(shared, op);
        }

        shared.counts.stored_blocks -= self.blocks as u64;
        for delta in &op.lanes {
            self.apply_to_lane(shared, &op.worker, delta);
        }
        shared.counts.stored_blocks += self.blocks as u64;

        self.key.generation = op.key.generation;
        self.key.position = op.key.position;
        self.key.part = op.key.part;
        self.is_last = op.is_last;
        self.is_complete = op.is_complete;

        let digests = self.compute_digests(&op.worker);
        shared.replace_digest(self.digests.full_state, digests.full_state);
        self.digests = digests;

        shared.changes.push(Change::Feed {
            worker: op.worker.clone(),
            feed: Some(Arc::new(FeedView::new(self))),
        });
        shared.mark_feed_changed(&op.worker);
    }

    /// Adopts the layout in `op`.
    ///
    /// The read index stores blocks in a form that depends on the layout. All blocks are therefore withdrawn from the
    /// index first, and reported again under the new layout.
    fn set_layout(&mut self, shared: &mut Shared, op: &StoredOp) {
        for set in self.lanes.values() {
            set.report_all(shared, Presence::Absent);
        }

        self.layout.clone_from(&op.layout);
        shared.changes.push(Change::Layout {
            worker: op.worker.clone(),
            layout: op.layout.clone(),
        });

        for (_, set) in self.lanes.iter_mut() {
            set.reports_spans = true;
            set.report_all(shared, Presence::Held);
        }
    }

    /// Applies one lane's additions and removals. The lane's block set is created on demand, and freed once it is
    /// empty.
    ///
    /// Additions that would exceed a size limit are ignored. This depends only on the feed's earlier ops, so all
    /// replicas ignore the same ones.
    fn apply_to_lane(&mut self, shared: &mut Shared, worker: &WorkerId, delta: &StoredLane) {
        let keyspace = &delta.keyspace;
        let lane = delta.lane;
        let is_at_lane_limit = self.lanes.len() >= KEYSPACES_PER_WORKER_MAX;

        let set = match self.lanes.get_mut(keyspace, lane) {
            Some(existing) => existing,
            None if is_at_lane_limit || delta.added.is_empty() => return,
            None => {
                let holder = HolderKey {
                    worker: worker.clone(),
                    keyspace: Arc::clone(keyspace),
                    lane,
                };
                let key = (Arc::clone(keyspace), lane);
                let slot = shared.allocate_slot(holder, Coverage::Stored);
                let set = StoredSet::new(slot, lane_hash(&key), self.layout.is_some());
                self.lanes.insert(key, set)
            }
        };

        // Additions come before removals, so the feed may temporarily hold twice as many blocks as the largest cache.
        let blocks_in_other_lanes = self.blocks - set.count();
        for added in &delta.added {
            if blocks_in_other_lanes + set.count() + added.blocks().len() <= 2 * STORED_BLOCKS_MAX {
                set.add(shared, added);
            }
        }
        for removed in &delta.removed {
            set.remove(shared, *removed);
        }
        self.blocks = blocks_in_other_lanes + set.count();

        if set.count() == 0
            && let Some(empty_set) = self.lanes.remove(keyspace, lane)
        {
            empty_set.free(shared);
        }
    }

    /// Removes the feed when the worker restarts or is removed.
    pub(super) fn end(self, shared: &mut Shared, worker: &WorkerId) {
        self.free(shared, worker);
        shared.changes.push(Change::Feed {
            worker: worker.clone(),
            feed: None,
        });
        shared.mark_feed_changed(worker);
    }

    /// Withdraws the feed's blocks, digest and layout from the replica-wide state.
    fn free(mut self, shared: &mut Shared, worker: &WorkerId) {
        shared.counts.stored_blocks -= self.blocks as u64;
        shared.replace_digest(self.digest(), Digest::default());

        for (_, set) in self.lanes.take() {
            set.free(shared);
        }
        if self.layout.is_some() {
            shared.changes.push(Change::Layout {
                worker: worker.clone(),
                layout: None,
            });
        }
    }

    /// Exports the entire state as a single op, from which another replica can rebuild it.
    pub(super) fn export(&self, worker: &WorkerId, chains: &Chains) -> StoredOp {
        // Lanes share chains, so a later lane can refer to a prefix that an earlier lane exported.
        let mut sent_depths = Table::default();
        let lanes = self
            .lanes()
            .map(|((keyspace, lane), set)| StoredLane {
                keyspace: Arc::clone(keyspace),
                lane: *lane,
                added: set.export(chains, &mut sent_depths),
                removed: Vec::new(),
            })
            .collect();

        let layout = if mutant::is_active("layout-not-repaired") {
            None
        } else {
            self.layout.clone()
        };

        StoredOp {
            worker: worker.clone(),
            key: self.key.clone(),
            resets_state: true,
            is_last: self.is_last,
            is_complete: self.is_complete,
            layout,
            lanes,
        }
    }

    /// Returns the non-empty block sets, ordered by keyspace and lane.
    pub fn lanes(&self) -> impl ExactSizeIterator<Item = (&LaneKey, &StoredSet)> {
        self.lanes.iter()
    }

    /// Returns the number of blocks across all lanes.
    #[must_use]
    pub const fn blocks(&self) -> usize {
        self.blocks
    }

    /// Returns the digest of the whole state.
    #[must_use]
    pub const fn digest(&self) -> Digest {
        self.digests.full_state
    }

    /// Returns a digest of the worker ID and the feed's position.
    #[must_use]
    pub const fn key_digest(&self) -> Digest {
        self.digests.key
    }

    /// Returns a digest of the blocks and the layout, which does not depend on the worker or the position.
    #[must_use]
    pub const fn contents(&self) -> Digest {
        self.digests.contents
    }

    /// Computes the feed's digests. Costs O(lanes), because each block set maintains its digest incrementally.
    fn compute_digests(&self, worker: &WorkerId) -> Digests {
        let key = self.key.digest(worker);

        let mut contents = Digest::default();
        for set in self.lanes.values() {
            let lane_bytes: [u8; 24] =
                concat_fields(&[&set.lane_hash.to_be_bytes(), &set.digest().0.to_be_bytes()]);
            contents.add(Digest::from_content(&lane_bytes));
        }
        if let Some(layout) = &self.layout {
            contents.add(layout.digest());
        }

        let flags = [u8::from(self.is_last), u8::from(self.is_complete)];
        let state_bytes: [u8; 34] =
            concat_fields(&[&key.0.to_be_bytes(), &contents.0.to_be_bytes(), &flags]);
        Digests {
            key,
            contents,
            full_state: Digest::from_content(&state_bytes),
        }
    }

    /// Returns whether incremental counts and digests equal recomputed ones.
    pub(super) fn is_consistent(&self, worker: &WorkerId, chains: &Chains) -> bool {
        self.lanes.values().all(|set| set.is_consistent(chains))
            && self.blocks == self.lanes.values().map(StoredSet::count).sum()
            && self.digests == self.compute_digests(worker)
    }
}

impl FeedView {
    /// Summarizes a feed's current state.
    #[must_use]
    pub fn new(state: &FeedState) -> Self {
        let first_lane = state.lanes().next();
        Self {
            key: state.key.clone(),
            is_last: state.is_last,
            is_complete: state.is_complete,
            blocks: state.blocks(),
            keyspace: first_lane.map(|((keyspace, _), _)| Arc::clone(keyspace)),
            layout: state.layout.clone(),
            contents: state.contents(),
        }
    }
}
