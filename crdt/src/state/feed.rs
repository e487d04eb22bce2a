//! The state of one worker's feed: its position, its holders and its digest.
//!
//! Upholds I7.

use std::sync::Arc;

use super::chain::Chains;
use super::lanes::{LaneKey, Lanes};
use super::names::lane_hash;
use super::shared::Shared;
use super::stored::{StoredKey, StoredLane, StoredOp};
use super::stored_set::StoredSet;
use crate::change::{Change, Coverage, FeedView, HolderKey};
use crate::digest::{Digest, joined};
use crate::id::WorkerId;
use crate::lane::Layout;
use crate::limits::{KEYSPACES_PER_WORKER_MAX, STORED_BLOCKS_MAX};
use crate::mutant;
use crate::table::Table;

/// The state of one worker's feed. Its blocks are in the chain store of the replica.
#[derive(Clone, Debug)]
pub struct FeedState {
    /// Position in the event stream.
    pub key: StoredKey,
    /// Whether the engine's cache was in this state: the last applied op was the last of its batch.
    pub is_last: bool,
    /// Whether it has all blocks of the cache.
    pub is_complete: bool,
    /// The lanes of the worker; `None` if it has one cache.
    pub layout: Option<Arc<Layout>>,
    pub(super) lanes: Lanes<StoredSet>,
    blocks: usize,
    digests: Digests,
}

/// Digests of a state as of its last op.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Digests {
    key: Digest,
    contents: Digest,
    whole: Digest,
}

impl FeedState {
    /// Replaces a feed (`None`: there was none) by the state that `op` begins.
    pub(super) fn begin(old: Option<Self>, shared: &mut Shared, op: &StoredOp) -> Self {
        old.into_iter().for_each(|old| old.free(shared, &op.worker));
        let (key, lanes, digests) = (op.key.clone(), Lanes::default(), Digests::default());
        let mut state = Self {
            key,
            is_last: false,
            is_complete: false,
            layout: None,
            lanes,
            blocks: 0,
            digests,
        };
        state.apply(shared, op);
        state
    }

    /// Returns whether `key` follows directly: the next op of the batch, or the first op of the next batch.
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

    /// Applies the op that follows.
    pub(super) fn apply(&mut self, shared: &mut Shared, op: &StoredOp) {
        if op.layout.is_some() && op.layout != self.layout {
            self.set_layout(shared, op);
        }
        shared.counts.stored_blocks -= self.blocks as u64;
        op.lanes
            .iter()
            .for_each(|lane| self.change(shared, &op.worker, lane));
        shared.counts.stored_blocks += self.blocks as u64;
        (self.key.position, self.key.part, self.key.generation) =
            (op.key.position, op.key.part, op.key.generation);
        (self.is_last, self.is_complete) = (op.is_last, op.is_complete);
        let digests = self.computed_digests(&op.worker);
        shared.replace(
            std::mem::replace(&mut self.digests, digests).whole,
            digests.whole,
        );
        shared.changes.push(Change::Feed {
            worker: op.worker.clone(),
            feed: Some(Arc::new(FeedView::of(self))),
        });
        shared.feed_changed(&op.worker);
    }

    /// Replaces the layout. The index stores blocks in a form that depends on it, so it gets all of them again.
    fn set_layout(&mut self, shared: &mut Shared, op: &StoredOp) {
        for set in self.lanes.values() {
            set.report_all(shared, false);
        }
        self.layout.clone_from(&op.layout);
        shared.changes.push(Change::Layout {
            worker: op.worker.clone(),
            layout: op.layout.clone(),
        });
        for (_, set) in self.lanes.iter_mut() {
            set.reports_spans = true;
            set.report_all(shared, true);
        }
    }

    /// Changes one holder. The bounds depend only on earlier ops of the feed, so they have the same effect on all
    /// replicas.
    fn change(&mut self, shared: &mut Shared, worker: &WorkerId, change: &StoredLane) {
        let (keyspace, lane, is_full) = (
            &change.keyspace,
            change.lane,
            self.lanes.len() >= KEYSPACES_PER_WORKER_MAX,
        );
        let set = match self.lanes.get_mut(keyspace, lane) {
            Some(known) => known,
            None if is_full || change.added.is_empty() => return,
            None => {
                let holder = HolderKey {
                    worker: worker.clone(),
                    keyspace: Arc::clone(keyspace),
                    lane,
                };
                let key = (Arc::clone(keyspace), lane);
                let slot = shared.take_slot(holder, Coverage::Stored);
                let set = StoredSet::new(slot, lane_hash(&key), self.layout.is_some());
                self.lanes.insert(key, set)
            }
        };
        let others = self.blocks - set.count();
        for added in &change.added {
            if others + set.count() + added.blocks().len() <= 2 * STORED_BLOCKS_MAX {
                set.add(shared, added);
            }
        }
        change
            .removed
            .iter()
            .for_each(|removed| set.remove(shared, *removed));
        self.blocks = others + set.count();
        if set.count() == 0
            && let Some(empty) = self.lanes.remove(keyspace, lane)
        {
            empty.free(shared);
        }
    }

    /// Removes the feed, because the incarnation of the worker ended.
    pub(super) fn end(self, shared: &mut Shared, worker: &WorkerId) {
        self.free(shared, worker);
        shared.changes.push(Change::Feed {
            worker: worker.clone(),
            feed: None,
        });
        shared.feed_changed(worker);
    }

    fn free(mut self, shared: &mut Shared, worker: &WorkerId) {
        shared.counts.stored_blocks -= self.blocks as u64;
        shared.replace(self.digest(), Digest::default());
        self.lanes
            .take()
            .into_iter()
            .for_each(|(_, set)| set.free(shared));
        if self.layout.is_some() {
            shared.changes.push(Change::Layout {
                worker: worker.clone(),
                layout: None,
            });
        }
    }

    /// Returns an op that begins the present state.
    pub(super) fn whole(&self, worker: &WorkerId, chains: &Chains) -> StoredOp {
        let mut sent = Table::default();
        let lane = |((keyspace, lane), set): (&LaneKey, &StoredSet)| {
            let added = set.whole(chains, &mut sent);
            StoredLane {
                keyspace: Arc::clone(keyspace),
                lane: *lane,
                added,
                removed: Vec::new(),
            }
        };
        let (is_last, is_complete, lanes) = (
            self.is_last,
            self.is_complete,
            self.lanes().map(lane).collect(),
        );
        StoredOp {
            worker: worker.clone(),
            key: self.key.clone(),
            begins: true,
            is_last,
            is_complete,
            layout: self
                .layout
                .clone()
                .filter(|_| !mutant::is_active("layout-not-repaired")),
            lanes,
        }
    }

    /// Returns the holders that have blocks, in canonical order.
    pub fn lanes(&self) -> impl ExactSizeIterator<Item = (&LaneKey, &StoredSet)> {
        self.lanes.iter()
    }

    /// Returns the number of blocks of all holders.
    #[must_use]
    pub const fn blocks(&self) -> usize {
        self.blocks
    }

    /// Returns the digest of the whole state.
    #[must_use]
    pub const fn digest(&self) -> Digest {
        self.digests.whole
    }

    /// Returns the digest of worker and key.
    #[must_use]
    pub const fn key_digest(&self) -> Digest {
        self.digests.key
    }

    /// Returns the digest of the blocks and the layout, without worker and key.
    #[must_use]
    pub const fn contents(&self) -> Digest {
        self.digests.contents
    }

    /// Costs O(holders).
    fn computed_digests(&self, worker: &WorkerId) -> Digests {
        let (key, mut contents) = (self.key.digest(worker), Digest::default());
        for set in self.lanes.values() {
            contents.add(Digest::of(&joined::<24>(&[
                &set.lane_hash.to_be_bytes(),
                &set.digest().0.to_be_bytes(),
            ])));
        }
        if let Some(layout) = &self.layout {
            contents.add(layout.digest());
        }
        let flags = [u8::from(self.is_last), u8::from(self.is_complete)];
        let whole = Digest::of(&joined::<34>(&[
            &key.0.to_be_bytes(),
            &contents.0.to_be_bytes(),
            &flags,
        ]));
        Digests {
            key,
            contents,
            whole,
        }
    }

    /// Returns whether incremental counts and digests equal recomputed ones.
    pub(super) fn is_consistent(&self, worker: &WorkerId, chains: &Chains) -> bool {
        self.lanes.values().all(|set| set.is_consistent(chains))
            && self.blocks == self.lanes.values().map(StoredSet::count).sum()
            && self.digests == self.computed_digests(worker)
    }
}

impl FeedView {
    /// Returns the view of a state.
    #[must_use]
    pub fn of(state: &FeedState) -> Self {
        let (is_last, is_complete) = (state.is_last, state.is_complete);
        let keyspace = state
            .lanes()
            .next()
            .map(|((keyspace, _), _)| Arc::clone(keyspace));
        let (blocks, contents) = (state.blocks(), state.contents());
        Self {
            key: state.key.clone(),
            is_last,
            is_complete,
            blocks,
            keyspace,
            layout: state.layout.clone(),
            contents,
        }
    }
}
