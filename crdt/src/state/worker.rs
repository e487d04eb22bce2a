//! A worker of a replica: its record and its holders.
//!
//! A higher incarnation removes placed and stored coverage, watermarks, capacity and metadata (P1). All lanes and
//! watermarks of a worker therefore belong to one lifetime of its cache.
//!
//! Upholds I4 and I5 for incarnations.

use std::sync::Arc;

use super::address::RunId;
use super::feed::FeedState;
use super::lanes::{LaneKey, Lanes};
use super::names::holder_hash;
use super::placed::Placed;
use super::record::WorkerRecord;
use super::shared::Shared;
use crate::change::{Change, Coverage, HolderKey, WorkerView};
use crate::digest::Digest;
use crate::id::{Incarnation, WorkerId};
use crate::keyspace::Keyspace;
use crate::lane::LaneId;
use crate::lattice::{Lattice, Merged};
use crate::limits::KEYSPACES_PER_WORKER_MAX;
use crate::mutant;
use crate::op::Touch;
use crate::timestamp::{Timestamp, Watermark};

/// A holder of a worker.
#[derive(Clone, Debug)]
pub(crate) struct Holder {
    /// Hash of its name, by which digests and repair refer to it.
    pub(crate) hash: u64,
    pub(crate) placed: Placed,
    /// Digest of name and coverage as of the last change.
    digest: Digest,
}

impl Holder {
    /// Digest of name and coverage; the default digest if there is neither coverage nor a watermark.
    fn computed_digest(&self) -> Digest {
        let placed = self.placed.digest();
        if placed == Digest::default() {
            return placed;
        }
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.hash.to_be_bytes());
        bytes[8..].copy_from_slice(&placed.0.to_be_bytes());
        Digest::of(&bytes)
    }

    fn is_consistent(&self) -> bool {
        self.digest == self.computed_digest() && self.placed.is_consistent()
    }

    /// Changes the coverage and updates root digest and counters.
    fn change<T>(
        &mut self,
        shared: &mut Shared,
        act: impl FnOnce(&mut Placed, &mut Shared) -> T,
    ) -> T {
        let blocks = u64::from(self.placed.blocks());
        let result = act(&mut self.placed, shared);
        self.placed.report_ages(shared);
        let digest = self.computed_digest();
        shared.replace(std::mem::replace(&mut self.digest, digest), digest);
        let now = u64::from(self.placed.blocks());
        shared.counts.blocks = shared.counts.blocks - blocks + now;
        shared.counts.holders = shared.counts.holders - u64::from(blocks > 0) + u64::from(now > 0);
        result
    }
}

/// A worker and its coverage.
#[derive(Clone, Debug)]
pub(crate) struct Worker {
    pub(crate) record: WorkerRecord,
    /// Digest of the record as of its last change.
    record_digest: Digest,
    pub(crate) holders: Lanes<Holder>,
    /// Stored coverage, if the present incarnation has KV events.
    pub(crate) feed: Option<FeedState>,
}

/// Totals over the holders of one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Holders with placed coverage.
    pub holders: u64,
    /// Blocks of placed coverage.
    pub blocks: u64,
    /// Blocks of stored coverage, on all tiers.
    pub stored: u64,
    /// Digest of record and holders: equal for equal content.
    pub digest: Digest,
    /// The highest watermark; `None` before the first cut.
    pub watermark: Option<Timestamp>,
    /// The latest touch that still covers blocks.
    pub newest: Option<Timestamp>,
}

impl Worker {
    /// Creates a worker without coverage and adds it to the root digest.
    pub(crate) fn new(id: &WorkerId, record: WorkerRecord, shared: &mut Shared) -> Self {
        let mut worker = Self {
            record,
            record_digest: Digest::default(),
            holders: Lanes::default(),
            feed: None,
        };
        worker.update_digest(id, shared);
        shared.changes.push(Change::Worker(worker.view(id)));
        worker
    }

    /// Removes the worker and its coverage from the replica.
    pub(crate) fn free(mut self, id: &WorkerId, shared: &mut Shared) {
        self.clear(id, shared);
        shared.replace(self.record_digest, Digest::default());
        shared
            .changes
            .push(Change::WorkerFreed { worker: id.clone() });
    }

    /// Forgets the last removal, because the watermark of the tombstones has reached it.
    pub(crate) fn forget_removal(&mut self, id: &WorkerId, shared: &mut Shared) {
        self.record.removed_at = None;
        self.update_digest(id, shared);
    }

    fn update_digest(&mut self, id: &WorkerId, shared: &mut Shared) {
        let digest = self.record.digest(id);
        shared.replace(std::mem::replace(&mut self.record_digest, digest), digest);
    }

    /// Returns whether the incremental digests equal recomputed ones.
    pub(crate) fn is_consistent(&self, id: &WorkerId) -> bool {
        self.record_digest == self.record.digest(id)
            && self.holders.values().all(Holder::is_consistent)
    }

    /// Joins a record. A higher incarnation removes all coverage first.
    pub(crate) fn merge(
        &mut self,
        id: &WorkerId,
        record: &WorkerRecord,
        shared: &mut Shared,
    ) -> Merged {
        let incarnation = self.record.incarnation.clone();
        if self.record.merge(record) == Merged::Unchanged {
            return Merged::Unchanged;
        }
        self.update_digest(id, shared);
        if self.record.incarnation != incarnation {
            self.clear(id, shared);
        }
        let capacity_tokens = self.record.capacity_tokens;
        for ((keyspace, _), holder) in self.holders.iter_mut() {
            let capacity = keyspace.capacity_blocks(capacity_tokens);
            let _ = holder.change(shared, |placed, shared| placed.shrink(shared, capacity));
        }
        shared.changes.push(Change::Worker(self.view(id)));
        Merged::Changed
    }

    /// Removes all coverage.
    fn clear(&mut self, id: &WorkerId, shared: &mut Shared) {
        if let Some(feed) = self.feed.take() {
            feed.end(shared, id);
        }
        for (key, mut holder) in self.holders.take() {
            holder.change(shared, Placed::clear);
            if mutant::is_active("watermark-outlives-incarnation") {
                self.holders.insert(key, holder);
            } else {
                shared.free_slot(holder.placed.slot());
            }
        }
    }

    /// Changes the placed coverage in a keyspace. `None`: the worker has coverage in too many keyspaces.
    pub(crate) fn change_placed(
        &mut self,
        id: &WorkerId,
        keyspace: &Arc<Keyspace>,
        shared: &mut Shared,
        act: impl FnOnce(&mut Placed, &mut Shared) -> Merged,
    ) -> Option<Merged> {
        if let Some(holder) = self.holders.get_mut(keyspace, LaneId::PLAIN) {
            return Some(holder.change(shared, act));
        }
        if self.holders.len() >= KEYSPACES_PER_WORKER_MAX {
            return None;
        }
        let name = HolderKey {
            worker: id.clone(),
            keyspace: Arc::clone(keyspace),
            lane: LaneId::PLAIN,
        };
        let slot = shared.take_slot(name, Coverage::Placed);
        let capacity = keyspace.capacity_blocks(self.record.capacity_tokens);
        let key = (Arc::clone(keyspace), LaneId::PLAIN);
        let holder = Holder {
            hash: holder_hash(id, &key),
            placed: Placed::new(slot, capacity),
            digest: Digest::default(),
        };
        Some(self.holders.insert(key, holder).change(shared, act))
    }

    /// Returns whether the worker has a newer incarnation than this one.
    pub(crate) fn has_replaced(&self, incarnation: &Incarnation) -> bool {
        self.record.incarnation > *incarnation && !mutant::is_active("dead-incarnation-applied")
    }

    /// Returns whether a watermark makes a touch ineffective, whatever its chain is.
    pub(crate) fn is_below_watermark(&self, touch: &Touch) -> bool {
        let holder = self.holders.get(&touch.keyspace, LaneId::PLAIN);
        self.record.incarnation == touch.incarnation
            && holder.is_some_and(|holder| touch.timestamp < holder.placed.watermark().timestamp)
    }

    /// Moves a holder's coverage of a run that is merged into its parent.
    pub(crate) fn move_run(
        &mut self,
        shared: &mut Shared,
        (keyspace, lane): &LaneKey,
        coverage: Coverage,
        from: RunId,
        into: RunId,
    ) {
        match coverage {
            Coverage::Placed => {
                self.holders
                    .get_mut(keyspace, *lane)
                    .expect("a used slot has a holder")
                    .placed
                    .move_run(shared, from, into);
            }
            Coverage::Stored => {
                let set = self
                    .feed
                    .as_mut()
                    .and_then(|feed| feed.lanes.get_mut(keyspace, *lane));
                set.expect("a used slot has a holder")
                    .move_run(shared, from, into);
            }
        }
    }

    /// Returns the totals of the worker. Costs O(holders).
    pub(crate) fn totals(&self) -> Totals {
        let mut totals = Totals {
            digest: self.digest(),
            ..Totals::default()
        };
        for placed in self.holders.values().map(|holder| &holder.placed) {
            totals.holders += u64::from(placed.blocks() > 0);
            totals.blocks += u64::from(placed.blocks());
            totals.watermark = totals.watermark.max(
                (placed.watermark() > Watermark::LOWEST).then(|| placed.watermark().timestamp),
            );
            totals.newest = totals.newest.max(placed.newest());
        }
        totals.stored = self.feed.as_ref().map_or(0, |feed| feed.blocks() as u64);
        totals
    }

    /// Returns the digest of record, placed coverage and feed. Costs O(holders).
    pub(crate) fn digest(&self) -> Digest {
        let mut digest = self.placed_digest();
        digest.add(
            self.feed
                .as_ref()
                .map_or_else(Digest::default, |feed| feed.digest()),
        );
        digest
    }

    /// Returns the digest of record and placed coverage: the part that a repair walk transfers.
    pub(crate) fn placed_digest(&self) -> Digest {
        let mut digest = self.record_digest;
        self.holders
            .values()
            .for_each(|holder| digest.add(holder.digest));
        digest
    }

    fn view(&self, id: &WorkerId) -> Arc<WorkerView> {
        let (incarnation, capacity_tokens) =
            (self.record.incarnation.clone(), self.record.capacity_tokens);
        let labels = self
            .record
            .meta
            .as_ref()
            .map(|meta| meta.labels.clone())
            .unwrap_or_default();
        Arc::new(WorkerView {
            worker: id.clone(),
            incarnation,
            capacity_tokens,
            labels,
        })
    }
}
