//! Everything that a replica knows about one worker: its record, and which blocks its caches hold.
//!
//! *Placed* coverage is inferred from routed requests, and has one [`Holder`] per keyspace. *Stored* coverage comes
//! from the *feed* of the engine's KV events. Every update also maintains the replica-wide digest, counters and change
//! list in [`Shared`].
//!
//! All of this state belongs to one *incarnation*, or lifetime, of the worker's cache. A higher incarnation discards
//! the coverage, eviction watermarks, capacity and labels (P1). The incarnation never decreases (I4), so the discarded
//! state cannot return (I5).

use std::cmp::Ordering;
use std::sync::Arc;

use super::address::RunId;
use super::chain::Chains;
use super::essentials::{Essentials, StoredResponse};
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
use crate::op::Placement;
use crate::timestamp::{Timestamp, Watermark};

/// A worker's placed coverage in one keyspace.
#[derive(Clone, Debug)]
pub(crate) struct Holder {
    /// A hash of the worker ID, keyspace and lane, which identifies the holder in digests and repair messages.
    pub(crate) hash: u64,
    pub(crate) placed: Placed,
    /// The holder's current contribution to the root digest.
    digest: Digest,
}

impl Holder {
    /// Hashes the holder's identity and coverage. A holder with neither blocks nor a watermark has the default digest,
    /// as if it did not exist.
    fn compute_digest(&self) -> Digest {
        let placed = self.placed.digest();
        if placed == Digest::default() {
            return placed;
        }
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.hash.to_be_bytes());
        bytes[8..].copy_from_slice(&placed.0.to_be_bytes());
        Digest::from_content(&bytes)
    }

    fn is_consistent(&self) -> bool {
        self.digest == self.compute_digest() && self.placed.is_consistent()
    }

    /// Runs `update` on the coverage, then brings the block age summary, the root digest and the counters up to date.
    fn update<T>(
        &mut self,
        shared: &mut Shared,
        update: impl FnOnce(&mut Placed, &mut Shared) -> T,
    ) -> T {
        let blocks_before = u64::from(self.placed.blocks());
        let result = update(&mut self.placed, shared);
        self.placed.report_ages(shared);

        let digest = self.compute_digest();
        shared.replace_digest(self.digest, digest);
        self.digest = digest;

        // Only non-empty holders are counted.
        let blocks_after = u64::from(self.placed.blocks());
        let counts = &mut shared.counts;
        counts.blocks = counts.blocks - blocks_before + blocks_after;
        counts.holders =
            counts.holders - u64::from(blocks_before > 0) + u64::from(blocks_after > 0);
        result
    }
}

/// A worker and its coverage.
#[derive(Clone, Debug)]
pub(crate) struct Worker {
    pub(crate) record: WorkerRecord,
    /// The record's current contribution to the root digest.
    record_digest: Digest,
    pub(crate) holders: Lanes<Holder>,
    /// Stored coverage, if the current incarnation has KV events.
    pub(crate) feed: Option<FeedState>,
}

/// One worker's coverage, summed over its holders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Holders with placed coverage.
    pub holders: u64,
    /// Blocks of placed coverage.
    pub blocks: u64,
    /// Blocks of stored coverage, on all tiers.
    pub stored: u64,
    /// A digest of the worker's record and all of its coverage.
    pub digest: Digest,
    /// The timestamp of the highest eviction watermark, or `None` if no watermark has been raised.
    pub watermark: Option<Timestamp>,
    /// The timestamp of the most recently used placed block.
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
        shared.has_new_incarnations = true;
        shared.changes.push(Change::Worker(worker.view(id)));
        worker
    }

    /// Removes the worker and its coverage from the replica.
    pub(crate) fn free(mut self, id: &WorkerId, shared: &mut Shared) {
        self.clear(id, shared);
        shared.replace_digest(self.record_digest, Digest::default());
        shared
            .changes
            .push(Change::WorkerFreed { worker: id.clone() });
    }

    /// Forgets when the worker was last removed, once that removal has been garbage-collected.
    pub(crate) fn forget_removal(&mut self, id: &WorkerId, shared: &mut Shared) {
        self.record.removed_at = None;
        self.update_digest(id, shared);
    }

    /// Updates the root digest after the record has changed.
    fn update_digest(&mut self, id: &WorkerId, shared: &mut Shared) {
        let digest = self.record.digest(id);
        shared.replace_digest(self.record_digest, digest);
        self.record_digest = digest;
    }

    /// Returns whether the incremental digests equal recomputed ones.
    pub(crate) fn is_consistent(&self, id: &WorkerId) -> bool {
        self.record_digest == self.record.digest(id)
            && self.holders.values().all(Holder::is_consistent)
    }

    /// Merges `record` into the worker's record. A higher incarnation discards all coverage, and a lower capacity
    /// evicts the placed blocks that no longer fit.
    pub(crate) fn merge(
        &mut self,
        id: &WorkerId,
        record: &WorkerRecord,
        shared: &mut Shared,
    ) -> Merged {
        let old_incarnation = self.record.incarnation.clone();
        match record.incarnation.cmp(&old_incarnation) {
            Ordering::Less => shared.supersede(Essentials::without_responses(id, record)),
            Ordering::Greater => shared.supersede(self.essentials(id, &shared.chains)),
            Ordering::Equal => {}
        }

        if self.record.merge(record) == Merged::Unchanged {
            return Merged::Unchanged;
        }
        self.update_digest(id, shared);

        if self.record.incarnation != old_incarnation {
            self.clear(id, shared);
        }
        for ((keyspace, _), holder) in self.holders.iter_mut() {
            let capacity = keyspace.capacity_blocks(self.record.capacity_tokens);
            let _ = holder.update(shared, |placed, shared| placed.shrink(shared, capacity));
        }

        shared.changes.push(Change::Worker(self.view(id)));
        Merged::Changed
    }

    /// Copies what neither traffic nor probes can restore.
    pub(crate) fn essentials(&self, id: &WorkerId, chains: &Chains) -> Essentials {
        let mut essentials = Essentials::without_responses(id, &self.record);
        for ((keyspace, _), holder) in self.holders.iter() {
            if keyspace.is_kv_cache() {
                continue;
            }

            let responses = holder.placed.segments(None).map(|segment| StoredResponse {
                keyspace: Arc::clone(keyspace),
                chain: chains.hashes_after(0, segment.end),
                stored_at: segment.timestamp.hlc,
            });
            essentials.responses.extend(responses);
        }
        essentials
    }

    /// Removes all coverage.
    fn clear(&mut self, id: &WorkerId, shared: &mut Shared) {
        if let Some(feed) = self.feed.take() {
            feed.end(shared, id);
        }
        for (key, mut holder) in self.holders.take() {
            holder.update(shared, Placed::clear);
            if mutant::is_active("watermark-outlives-incarnation") {
                self.holders.insert(key, holder);
            } else {
                shared.free_slot(holder.placed.slot());
            }
        }
    }

    /// Runs `update` on the placed coverage in `keyspace`, creating the holder on first use. Returns `None` if that
    /// would exceed the worker's keyspace limit.
    pub(crate) fn update_placed(
        &mut self,
        id: &WorkerId,
        keyspace: &Arc<Keyspace>,
        shared: &mut Shared,
        update: impl FnOnce(&mut Placed, &mut Shared) -> Merged,
    ) -> Option<Merged> {
        if let Some(holder) = self.holders.get_mut(keyspace, LaneId::PLAIN) {
            return Some(holder.update(shared, update));
        }
        if self.holders.len() >= KEYSPACES_PER_WORKER_MAX {
            return None;
        }

        let holder_key = HolderKey {
            worker: id.clone(),
            keyspace: Arc::clone(keyspace),
            lane: LaneId::PLAIN,
        };
        let slot = shared.allocate_slot(holder_key, Coverage::Placed);
        let capacity = keyspace.capacity_blocks(self.record.capacity_tokens);

        let lane_key = (Arc::clone(keyspace), LaneId::PLAIN);
        let holder = Holder {
            hash: holder_hash(id, &lane_key),
            placed: Placed::new(slot, capacity),
            digest: Digest::default(),
        };
        Some(self.holders.insert(lane_key, holder).update(shared, update))
    }

    /// Returns whether the worker's current incarnation is newer than the given one.
    pub(crate) fn supersedes(&self, incarnation: &Incarnation) -> bool {
        self.record.incarnation > *incarnation && !mutant::is_active("dead-incarnation-applied")
    }

    /// Returns whether a placement is older than the eviction watermark, and so has no effect regardless of its chain.
    pub(crate) fn is_below_watermark(&self, placement: &Placement) -> bool {
        let holder = self.holders.get(&placement.keyspace, LaneId::PLAIN);
        self.record.incarnation == placement.incarnation
            && holder
                .is_some_and(|holder| placement.timestamp < holder.placed.watermark().timestamp)
    }

    /// Updates one holder after the chain store has merged the run of blocks `from` into its parent run `into`. The
    /// holder keeps the same blocks, but refers to them by their new location.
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
                let holder = self
                    .holders
                    .get_mut(keyspace, *lane)
                    .expect("an allocated slot should have a holder");
                holder.placed.move_run(shared, from, into);
            }
            Coverage::Stored => {
                let set = self
                    .feed
                    .as_mut()
                    .and_then(|feed| feed.lanes.get_mut(keyspace, *lane))
                    .expect("an allocated slot should have a holder");
                set.move_run(shared, from, into);
            }
        }
    }

    /// Sums up the worker's coverage. Costs O(holders).
    pub(crate) fn totals(&self) -> Totals {
        let mut totals = Totals {
            stored: self.feed.as_ref().map_or(0, |feed| feed.blocks() as u64),
            digest: self.digest(),
            ..Totals::default()
        };

        for Holder { placed, .. } in self.holders.values() {
            totals.holders += u64::from(placed.blocks() > 0);
            totals.blocks += u64::from(placed.blocks());
            totals.newest = totals.newest.max(placed.newest());
            if placed.watermark() > Watermark::LOWEST {
                totals.watermark = totals.watermark.max(Some(placed.watermark().timestamp));
            }
        }
        totals
    }

    /// Returns the combined digest of the record, the placed coverage and the feed. Costs O(holders).
    pub(crate) fn digest(&self) -> Digest {
        let mut digest = self.placed_digest();
        if let Some(feed) = &self.feed {
            digest.add(feed.digest());
        }
        digest
    }

    /// Returns the combined digest of the record and the placed coverage, which are the parts that anti-entropy repair
    /// compares.
    pub(crate) fn placed_digest(&self) -> Digest {
        let mut digest = self.record_digest;
        for holder in self.holders.values() {
            digest.add(holder.digest);
        }
        digest
    }

    /// Copies the parts of the record that the router's read index needs.
    fn view(&self, id: &WorkerId) -> Arc<WorkerView> {
        let labels = match &self.record.meta {
            Some(meta) => meta.labels.clone(),
            None => Vec::new(),
        };
        Arc::new(WorkerView {
            worker: id.clone(),
            incarnation: self.record.incarnation.clone(),
            capacity_tokens: self.record.capacity_tokens,
            labels,
        })
    }
}
