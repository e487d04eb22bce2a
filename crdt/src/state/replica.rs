//! [`Replica`]: one gateway's copy of the replicated state, and the entry point for every update.
//!
//! A replica consumes ops and repair replies, and emits [`Change`]s for the router's read index. For each worker, it
//! keeps a record and two kinds of *coverage*, which say what the worker's caches (its *holders*) contain:
//!
//! - *Placed* coverage is an LRU model. Each routed request *places* its prompt's chain of blocks, and blocks at or
//!   below a rising *watermark* are evicted.
//! - *Stored* coverage mirrors the engine's KV events, which arrive as a strictly ordered *feed* of ops.
//!
//! All coverage belongs to one *incarnation*, or lifetime, of the worker's cache. Updates for an older incarnation are
//! ignored. A newer incarnation is adopted immediately, and discards the old coverage. A removed worker leaves a
//! *tombstone* record, so that late ops cannot bring it back.
//!
//! Replicas that have applied the same ops have the same state and digest (I1). Placed coverage consists of the most
//! recent blocks that fit (I2) and is prefix-closed (I3). State only moves forward (I4), and removed coverage never
//! returns (I5).

use std::ops::Bound;
use std::sync::Arc;

use super::address::{BlockRef, Tip};
use super::applied_placement::AppliedPlacement;
use super::chain::{ChainChunk, Chains, Merge, TooDeep};
use super::essentials::{Essentials, StoredResponse};
use super::feed::FeedState;
use super::names::holder_hash;
use super::placed::Placed;
use super::record::WorkerRecord;
use super::shared::{Counts, Shared};
use super::stored::{FeedGap, StoredOp};
use super::tombstones::Tombstones;
use super::worker::{Totals, Worker};
use crate::change::Change;
use crate::digest::Digest;
use crate::hash::BlockHash;
use crate::id::{Incarnation, WorkerId};
use crate::keyspace::Keyspace;
use crate::lane::LaneId;
use crate::lattice::Merged;
use crate::limits::WORKERS_MAX;
use crate::mutant;
use crate::op::{Op, Placement, WatermarkRaise};
use crate::table::SortedTable;
use crate::timestamp::{Timestamp, Watermark};

/// The reason why an op cannot be applied yet. The replica is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyError {
    /// The op's chain is not stored. Request its block hashes from a peer, then apply the op again.
    Unresolved(Tip),
}

/// The replicated state of one gateway.
#[derive(Clone, Debug, Default)]
pub struct Replica {
    /// All workers, including tombstones.
    pub(super) workers: SortedTable<WorkerId, Box<Worker>>,
    tombstones: Tombstones,
    /// The number of updates that were rejected because of a size limit.
    rejected_updates: u64,
    pub(super) shared: Shared,
}

impl Replica {
    /// Applies one op from a gateway's log. Ops may arrive in any order, and more than once.
    ///
    /// # Errors
    /// [`ApplyError::Unresolved`] if the op refers to a chain that is not stored.
    pub fn apply(&mut self, op: &Op) -> Result<Merged, ApplyError> {
        let merged = match op {
            Op::Placement(placement) => match self.shared.chains.resolve(placement.tip) {
                Some(end) => self.apply_placement(placement, end),
                // Peers may have discarded this chain too, so do not wait for it.
                None if self.is_obsolete(placement) => Merged::Unchanged,
                None => return Err(ApplyError::Unresolved(placement.tip)),
            },
            Op::Watermark(raise) => self.apply_watermark(raise),
            Op::Worker(update) => {
                let record = WorkerRecord {
                    incarnation: update.incarnation.clone(),
                    capacity_tokens: update.capacity_tokens,
                    meta: update.meta.clone(),
                    removed_at: update.incarnation.is_removed().then_some(update.timestamp),
                };
                let known = self.shared.superseded.len();
                let merged = self.merge_record(&update.worker, &record);
                for loser in &mut self.shared.superseded[known..] {
                    let newest = loser.responses.last();
                    loser.was_replaced_later =
                        newest.is_none_or(|newest| newest.stored_at < update.timestamp.hlc);
                }
                merged
            }
        };
        Ok(merged)
    }

    /// Returns whether a placement can have no effect, regardless of its chain: either it is for an older incarnation (R1),
    /// or it is older than the eviction watermark.
    fn is_obsolete(&self, placement: &Placement) -> bool {
        self.workers.get(&placement.worker).is_some_and(|worker| {
            worker.supersedes(&placement.incarnation) || worker.is_below_watermark(placement)
        })
    }

    /// Applies a placement whose chain ends at the block `end`. If the coverage changes, also emits [`Change::Placement`] for
    /// traffic statistics.
    fn apply_placement(&mut self, placement: &Placement, end: BlockRef) -> Merged {
        self.update_placed(
            &placement.worker,
            &placement.keyspace,
            &placement.incarnation,
            |placed, shared| {
                let held_blocks = placed.covered_prefix_len(&shared.chains, end);
                let merged = placed.place(shared, end, placement.timestamp);

                if merged == Merged::Changed {
                    let chains = &shared.chains;
                    let runs = chains.ascend(end).map(|last_block| {
                        let depths = chains.start(last_block.run)..last_block.depth;
                        (depths, chains.shared_hashes(last_block.run))
                    });
                    let applied = AppliedPlacement::new(placement, runs, held_blocks);
                    shared.changes.push(Change::Placement(Box::new(applied)));
                }
                merged
            },
        )
    }

    /// Records that a worker used the chain up to `end` at `timestamp`. Unlike a [`Placement`] op, this does not count
    /// towards traffic statistics.
    pub fn place(
        &mut self,
        worker: &WorkerId,
        keyspace: &Arc<Keyspace>,
        incarnation: &Incarnation,
        end: BlockRef,
        timestamp: Timestamp,
    ) -> Merged {
        self.update_placed(worker, keyspace, incarnation, |placed, shared| {
            placed.place(shared, end, timestamp)
        })
    }

    /// Applies a watermark op. If it is new and concerns a KV cache, also emits [`Change::Expired`].
    fn apply_watermark(&mut self, raise: &WatermarkRaise) -> Merged {
        let merged = self.raise_watermark(
            &raise.worker,
            &raise.keyspace,
            &raise.incarnation,
            raise.watermark,
        );

        if merged == Merged::Changed && raise.keyspace.is_kv_cache() {
            let cutoff_ms = raise.watermark.timestamp.hlc.ms();
            self.shared.changes.push(Change::Expired {
                worker: raise.worker.clone(),
                age_ms: raise.timestamp.hlc.ms().saturating_sub(cutoff_ms),
            });
        }
        merged
    }

    /// Raises a worker's watermark in one keyspace, which evicts all placed blocks at or below it.
    pub fn raise_watermark(
        &mut self,
        worker: &WorkerId,
        keyspace: &Arc<Keyspace>,
        incarnation: &Incarnation,
        watermark: Watermark,
    ) -> Merged {
        self.update_placed(worker, keyspace, incarnation, |placed, shared| {
            placed.raise_watermark(shared, watermark)
        })
    }

    /// Runs `update` on a worker's placed coverage in one keyspace, after adopting `incarnation` if it is new.
    ///
    /// The update is skipped if the incarnation is outdated or marks a removal, or if a size limit would be exceeded.
    fn update_placed(
        &mut self,
        id: &WorkerId,
        keyspace: &Arc<Keyspace>,
        incarnation: &Incarnation,
        update: impl FnOnce(&mut Placed, &mut Shared) -> Merged,
    ) -> Merged {
        if incarnation.is_removed() {
            return Merged::Unchanged;
        }

        let mut adoption_result = Merged::Unchanged;
        let worker = match self.workers.get_mut(id) {
            Some(worker) if worker.record.incarnation == *incarnation => worker,
            Some(worker) if worker.supersedes(incarnation) => return Merged::Unchanged,
            _ => {
                adoption_result = self.adopt_incarnation(id, incarnation);
                match self.workers.get_mut(id) {
                    Some(worker) if worker.record.incarnation >= *incarnation => worker,
                    // The adoption failed, because the replica is at its worker limit.
                    _ => return adoption_result,
                }
            }
        };

        let Some(merged) = worker.update_placed(id, keyspace, &mut self.shared, update) else {
            // The worker is at its keyspace limit.
            self.rejected_updates += 1;
            return adoption_result;
        };
        adoption_result.or(merged)
    }

    /// Returns whether the worker already has a newer incarnation than the given one.
    pub(crate) fn is_superseded(&self, worker: &WorkerId, incarnation: &Incarnation) -> bool {
        self.workers
            .get(worker)
            .is_some_and(|worker| worker.supersedes(incarnation))
    }

    /// Adopts `incarnation` if it is newer than the worker's current one, which discards all of the worker's coverage
    /// (P1). Creates the worker if it is unknown.
    pub(crate) fn adopt_incarnation(
        &mut self,
        worker: &WorkerId,
        incarnation: &Incarnation,
    ) -> Merged {
        if self
            .record(worker)
            .is_some_and(|record| record.incarnation >= *incarnation)
        {
            return Merged::Unchanged;
        }
        self.merge_record(worker, &WorkerRecord::new(incarnation.clone()))
    }

    /// Merges a worker record into the replica. This can add, update, restart or remove the worker.
    ///
    /// A record that would add a worker beyond [`WORKERS_MAX`] is rejected and counted.
    pub fn merge_record(&mut self, id: &WorkerId, record: &WorkerRecord) -> Merged {
        // Do not bring back a removal that has already been garbage-collected.
        let removed_at = record
            .removed_at
            .filter(|timestamp| *timestamp > self.tombstones.watermark());
        let record = WorkerRecord {
            removed_at,
            ..record.clone()
        };
        let incoming = RecordStatus::new(&record);
        let before = self.record(id).map(RecordStatus::new);

        let adds_worker = !incoming.is_tombstone
            && before.is_none_or(|status| status.is_tombstone)
            && !self.is_superseded(id, &record.incarnation);
        if adds_worker && self.shared.counts.workers >= WORKERS_MAX as u64 {
            self.rejected_updates += 1;
            return Merged::Unchanged;
        }

        if let Some(worker) = self.workers.get_mut(id) {
            if worker.merge(id, &record, &mut self.shared) == Merged::Unchanged {
                return Merged::Unchanged;
            }
        } else if incoming.is_expired_tombstone() {
            return Merged::Unchanged;
        } else {
            let worker = Worker::new(id, record, &mut self.shared);
            self.workers.insert(id.clone(), Box::new(worker));
        }
        self.on_record_changed(id, before);

        // A new tombstone may push the oldest one over the limit.
        let _ = self.raise_tombstone_watermark(self.tombstones.required_watermark());
        Merged::Changed
    }

    /// Updates the worker counts and the tombstone set after a record changed, and drops the record if it is an expired
    /// tombstone. `before` is `None` for a new record.
    fn on_record_changed(&mut self, id: &WorkerId, before: Option<RecordStatus>) {
        let mut after = self.record(id).map(RecordStatus::new);
        if after.is_some_and(RecordStatus::is_expired_tombstone) {
            self.drop_record(id);
            after = None;
        }

        if let Some(status) = after {
            *status.counter(&mut self.shared.counts) += 1;
        }
        if let Some(status) = before {
            *status.counter(&mut self.shared.counts) -= 1;
        }

        let old_removal = before.and_then(|status| status.removed_at);
        let new_removal = after.and_then(|status| status.removed_at);
        self.tombstones.replace(id, old_removal, new_removal);
    }

    fn drop_record(&mut self, id: &WorkerId) {
        if let Some(worker) = self.workers.remove(id) {
            worker.free(id, &mut self.shared);
        }
    }

    /// Returns the tombstone watermark. Worker removals at or before this timestamp have been garbage-collected.
    #[must_use]
    pub const fn tombstone_watermark(&self) -> Timestamp {
        self.tombstones.watermark()
    }

    /// Raises the tombstone watermark, and garbage-collects the worker removals at or before it. A worker that has been
    /// added again stays, and loses only its removal timestamp.
    pub(crate) fn raise_tombstone_watermark(&mut self, watermark: Timestamp) -> Merged {
        if watermark <= self.tombstones.watermark() {
            return Merged::Unchanged;
        }

        let old_digest = self.tombstones.digest();
        let expired = self.tombstones.raise(watermark);
        self.shared
            .replace_digest(old_digest, self.tombstones.digest());

        for id in expired {
            let Some(worker) = self.workers.get_mut(&id) else {
                continue;
            };
            worker.forget_removal(&id, &mut self.shared);

            // The tombstone set has already dropped this removal, so the status must not include it either.
            let status = RecordStatus::new(&worker.record);
            self.on_record_changed(&id, Some(status));
        }
        Merged::Changed
    }

    /// Overrides the maximum number of tombstones. Intended for the simulator, which needs a smaller limit.
    pub fn set_tombstones_max(&mut self, max: usize) {
        self.tombstones.set_max(max);
        let _ = self.raise_tombstone_watermark(self.tombstones.required_watermark());
    }

    /// Removes all workers and their coverage, and emits the corresponding changes. Pinned chains stay in the store
    /// until they are released.
    pub fn clear(&mut self) {
        for id in self.workers.keys().cloned().collect::<Vec<_>>() {
            self.drop_record(&id);
        }
        self.shared.chains.flush();
        self.tombstones.reset();
        self.shared
            .replace_digest(self.shared.root_digest(), Digest::default());
        self.shared.counts = Counts::default();
    }

    /// Stores a chunk of block hashes from a peer, and returns its last block. The block is pinned until the caller
    /// passes it to [`Self::release`].
    ///
    /// Returns `Ok(None)` if the prefix that the chunk extends is not stored.
    ///
    /// # Errors
    /// [`TooDeep`] if the chain would exceed the maximum length.
    pub fn insert_chunk(&mut self, chunk: &ChainChunk) -> Result<Option<BlockRef>, TooDeep> {
        let chains = &mut self.shared.chains;
        let Some(base) = chains.resolve(chunk.base) else {
            return Ok(None);
        };

        let end = chains.insert(base, &chunk.hashes, &mut self.shared.changes)?;
        chains.prepare(end);
        chains.pin(end);
        Ok(Some(end))
    }

    /// Stores a complete chain, and returns its last block and its tip. The block is pinned until the caller passes it
    /// to [`Self::release`].
    ///
    /// # Errors
    /// [`TooDeep`] if the chain exceeds the maximum length.
    pub fn insert_chain(&mut self, chain: &[BlockHash]) -> Result<(BlockRef, Tip), TooDeep> {
        let end = self
            .shared
            .chains
            .insert(BlockRef::ROOT, chain, &mut self.shared.changes)?;
        self.shared.chains.pin(end);
        Ok((end, self.shared.chains.prepare(end)))
    }

    /// Unpins a chain, so that it can be garbage-collected once no holder covers it.
    pub fn release(&mut self, end: BlockRef) {
        self.shared.chains.unpin(end);
    }

    /// Limits how many blocks without a holder the chain store keeps for late ops. The default is 0.
    pub const fn set_unused_max(&mut self, blocks: u64) {
        self.shared.chains.set_unused_max(blocks);
    }

    /// Compacts the chain store, and returns all changes since the previous call, in order. Invalidates every
    /// [`BlockRef`] that is not pinned.
    pub fn take_changes(&mut self) -> std::vec::Drain<'_, Change> {
        // Compaction pauses whenever it merges one run of blocks into another. The holders that still refer to the old
        // run must move to the new one before the old run can be freed.
        while let Some(Merge {
            from,
            into,
            holders,
        }) = self.shared.chains.compact(&mut self.shared.changes)
        {
            for slot in holders {
                let (holder, coverage) = self.shared.holder(slot).clone();
                let worker = self
                    .workers
                    .get_mut(&holder.worker)
                    .expect("the holder's worker should exist");
                let lane_key = (holder.keyspace, holder.lane);
                worker.move_run(&mut self.shared, &lane_key, coverage, from, into);
            }
            self.shared.chains.free(from, &mut self.shared.changes);
        }

        self.shared.changes.drain(..)
    }

    /// Returns the chain store.
    #[must_use]
    pub const fn chains(&self) -> &Chains {
        &self.shared.chains
    }

    /// Returns the digest of the entire state. Replicas that have applied exactly the same ops have equal digests (I1).
    #[must_use]
    pub const fn digest(&self) -> Digest {
        self.shared.root_digest()
    }

    /// Returns the replica's worker, holder and block counts. Costs O(1).
    #[must_use]
    pub const fn counts(&self) -> Counts {
        self.shared.counts
    }

    /// Returns the number of updates that were rejected because of the worker limit or the keyspace limit.
    #[must_use]
    pub const fn rejected_updates(&self) -> u64 {
        self.rejected_updates
    }

    /// Returns a worker's record, which may be a tombstone (see [`Incarnation::is_removed`]).
    #[must_use]
    pub fn record(&self, worker: &WorkerId) -> Option<&WorkerRecord> {
        self.workers.get(worker).map(|worker| &worker.record)
    }

    /// Returns all worker records except tombstones, ordered by worker ID.
    pub fn records(&self) -> impl Iterator<Item = (&WorkerId, &WorkerRecord)> {
        let records = self.workers.iter().map(|(id, worker)| (id, &worker.record));
        records.filter(|(_, record)| !record.incarnation.is_removed())
    }

    /// Returns one worker's coverage totals. The cost is linear in its number of holders.
    #[must_use]
    pub fn totals(&self, worker: &WorkerId) -> Option<Totals> {
        Some(self.workers.get(worker)?.totals())
    }

    /// Returns the placed coverage of all holders, ordered by worker ID and keyspace.
    pub fn holders(&self) -> impl Iterator<Item = (&WorkerId, &Arc<Keyspace>, &Placed)> {
        self.workers.keys().flat_map(|id| {
            self.holders_in(id)
                .map(move |(keyspace, placed)| (id, keyspace, placed))
        })
    }

    /// Returns one worker's placed coverage, ordered by keyspace.
    pub fn holders_in(&self, worker: &WorkerId) -> impl Iterator<Item = (&Arc<Keyspace>, &Placed)> {
        let holders = self
            .workers
            .get(worker)
            .into_iter()
            .flat_map(|worker| worker.holders.iter());
        holders.map(|((keyspace, _), holder)| (keyspace, &holder.placed))
    }

    pub(crate) fn worker(&self, id: &WorkerId) -> Option<&Worker> {
        self.workers.get(id).map(|worker| &**worker)
    }

    /// Returns the workers whose IDs are greater than `after`, in order and including tombstones. Pass `None` for all
    /// workers.
    pub(crate) fn entries(
        &self,
        after: Option<&WorkerId>,
    ) -> impl Iterator<Item = (&WorkerId, &Worker)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.workers
            .range((from, Bound::Unbounded))
            .map(|(id, worker)| (id, &**worker))
    }

    /// Recomputes all digests and counts, and returns whether they match the incrementally maintained values. Intended
    /// for tests and the simulator.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        let mut root_digest = self.tombstones.digest();
        let mut counts = Counts::default();
        for (_, worker) in self.workers.iter() {
            root_digest.add(worker.digest());

            let totals = worker.totals();
            let is_removed = worker.record.incarnation.is_removed();
            counts.workers += u64::from(!is_removed);
            counts.removed += u64::from(is_removed);
            counts.holders += totals.holders;
            counts.blocks += totals.blocks;
            counts.stored_blocks += totals.stored;
        }

        root_digest == self.shared.root_digest()
            && counts == self.shared.counts
            && self
                .entries(None)
                .all(|(id, worker)| worker.is_consistent(id))
            && self
                .feeds()
                .all(|(id, feed)| feed.is_consistent(id, self.chains()))
            && self.chains().is_consistent()
    }
}

/// What a gateway needs in order to restore [`Essentials`].
impl Replica {
    /// Returns the essentials of all workers, including tombstones.
    pub fn essentials(&self) -> impl Iterator<Item = Essentials> {
        self.entries(None)
            .map(|(id, worker)| worker.essentials(id, self.chains()))
    }

    /// Returns the essentials that have lost against a higher incarnation since the previous call, or `None` if no
    /// incarnations have competed or appeared.
    pub fn take_superseded(&mut self) -> Option<Vec<Essentials>> {
        let has_news = std::mem::take(&mut self.shared.has_new_incarnations);
        has_news.then(|| std::mem::take(&mut self.shared.superseded))
    }

    /// Returns the earliest time at which a worker's current incarnation is known to have cached a prompt.
    #[must_use]
    pub fn first_use(&self, worker: &WorkerId) -> Option<Timestamp> {
        // A watermark is never older than the placements that it has evicted.
        let caches = self
            .holders_in(worker)
            .filter(|(keyspace, _)| keyspace.is_kv_cache());
        let uses = caches.filter_map(|(_, placed)| {
            if placed.watermark() > Watermark::LOWEST {
                return Some(placed.watermark().timestamp);
            }
            Some(placed.segments(None).next()?.timestamp)
        });
        uses.min()
    }

    /// Returns whether any KV cache has placed coverage.
    #[must_use]
    pub fn has_placed_prompts(&self) -> bool {
        self.holders()
            .any(|(_, keyspace, placed)| keyspace.is_kv_cache() && placed.blocks() > 0)
    }

    /// Returns whether placing a stored response on `worker` would add it to the coverage.
    #[must_use]
    pub fn lacks(&self, worker: &WorkerId, response: &StoredResponse) -> bool {
        let mut holders = self.holders_in(worker);
        let Some((_, placed)) = holders.find(|(keyspace, _)| **keyspace == response.keyspace)
        else {
            return true;
        };

        let end = self.chains().resolve(Tip::from_chain(&response.chain));
        let is_covered =
            end.is_some_and(|end| placed.covered_prefix_len(self.chains(), end) == end.depth);
        !is_covered && response.stored_at > placed.watermark().timestamp.hlc
    }
}

/// KV event feeds. A feed belongs to one incarnation of its worker, and a newer incarnation removes it (P1).
///
/// Feed states are ordered by their *key*: incarnation, generation and position. A *generation* is one gapless sequence
/// of ops. Its first op has the `begins` flag, and replaces the previous state.
impl Replica {
    /// Applies one op from a worker's feed. Duplicates and ops from an older incarnation or generation succeed without
    /// effect (R1).
    ///
    /// # Errors
    /// [`FeedGap`] if the preceding op is missing. The replica is unchanged.
    pub fn apply_feed(&mut self, op: &StoredOp) -> Result<Merged, FeedGap> {
        let worker = self.workers.get_mut(&op.worker);
        let is_superseded = worker
            .as_ref()
            .is_some_and(|worker| worker.supersedes(&op.key.incarnation));
        if is_superseded || op.key.incarnation.is_removed() {
            return Ok(Merged::Unchanged);
        }

        if let Some(feed) = worker.and_then(|worker| worker.feed.as_mut())
            && feed.key.incarnation == op.key.incarnation
        {
            if op.key <= feed.key {
                return Ok(Merged::Unchanged);
            }
            if !op.resets_state && (feed.precedes(&op.key) || mutant::is_active("feed-gap-applied"))
            {
                feed.apply(&mut self.shared, op);
                return Ok(Merged::Changed);
            }
            if op.key.generation == feed.key.generation {
                return Err(FeedGap);
            }
        }

        // The op belongs to a generation that is new to this replica, so it must be that generation's first op.
        if op.resets_state {
            Ok(self.install_feed(op))
        } else {
            Err(FeedGap)
        }
    }

    /// Replaces a worker's feed with the full state contained in `op`, unless the current state is at least as recent.
    pub fn install_feed(&mut self, op: &StoredOp) -> Merged {
        let StoredOp {
            worker: id, key, ..
        } = op;
        if key.incarnation.is_removed() || self.is_superseded(id, &key.incarnation) {
            return Merged::Unchanged;
        }

        // The adoption fails if the replica is at its worker limit.
        let adoption_result = self.adopt_incarnation(id, &key.incarnation);
        let worker = match self.workers.get_mut(id) {
            Some(worker) if worker.record.incarnation == key.incarnation => worker,
            _ => return adoption_result,
        };
        if worker
            .feed
            .as_ref()
            .is_some_and(|current| current.key >= *key)
        {
            return adoption_result;
        }

        worker.feed = Some(FeedState::begin(worker.feed.take(), &mut self.shared, op));
        Merged::Changed
    }

    /// Returns a worker's feed, if its current incarnation has one.
    #[must_use]
    pub fn feed(&self, worker: &WorkerId) -> Option<&FeedState> {
        self.worker(worker)?.feed.as_ref()
    }

    /// Exports the full state of a worker's feed as one op, which another replica can pass to [`Self::install_feed`].
    #[must_use]
    pub fn export_feed(&self, worker: &WorkerId) -> Option<StoredOp> {
        self.worker(worker)?
            .feed
            .as_ref()
            .map(|feed| feed.export(worker, self.chains()))
    }

    /// Returns all feeds, ordered by worker ID.
    pub fn feeds(&self) -> impl Iterator<Item = (&WorkerId, &FeedState)> {
        self.entries(None)
            .filter_map(|(id, worker)| Some((id, worker.feed.as_ref()?)))
    }

    /// Dequeues the next worker whose feed has changed, along with the feed's current state. The state is `None` if the
    /// feed has ended.
    pub fn next_changed_feed(&mut self) -> Option<(WorkerId, Option<&FeedState>)> {
        let id = self.shared.changed_feeds.pop_front()?;
        let state = self.feed(&id);
        Some((id, state))
    }
}

/// A read-only view of one holder's placed coverage.
#[derive(Clone, Copy, Debug)]
pub struct HolderView<'a> {
    /// A hash of the holder's worker, keyspace and lane.
    pub id: u64,
    /// The keyspace of the block hashes.
    pub keyspace: &'a Arc<Keyspace>,
    /// Which of the worker's caches this is.
    pub lane: LaneId,
    /// The holder's coverage.
    pub placed: &'a Placed,
}

/// The part of one holder's stored coverage that falls within a result page.
#[derive(Clone, Debug)]
pub struct StoredPart<'a> {
    /// The holder's keyspace and lane.
    pub holder: (&'a Arc<Keyspace>, LaneId),
    /// A hash of the holder's worker, keyspace and lane.
    pub id: u64,
    /// The digest of all the holder's blocks, including those on other pages.
    pub digest: Digest,
    /// The holder's total block count.
    pub count: usize,
    /// The block hashes on this page, in ascending order.
    pub blocks: Vec<BlockHash>,
}

fn holder_views(worker: &Worker) -> impl Iterator<Item = HolderView<'_>> {
    worker
        .holders
        .iter()
        .map(|((keyspace, lane), holder)| HolderView {
            id: holder.hash,
            keyspace,
            lane: *lane,
            placed: &holder.placed,
        })
}

/// Paginated views for operators. Pages have a bounded size (I9), so the thread that owns the replica can serve them
/// between two inputs.
impl Replica {
    /// Returns the record and holders of each worker whose ID is greater than `after`, in order and excluding
    /// tombstones.
    pub fn workers_after(
        &self,
        after: Option<&WorkerId>,
    ) -> impl Iterator<Item = (&WorkerId, &WorkerRecord, Vec<HolderView<'_>>)> {
        let present = self
            .entries(after)
            .filter(|(_, worker)| !worker.record.incarnation.is_removed());
        present.map(|(id, worker)| (id, &worker.record, holder_views(worker).collect()))
    }

    /// Returns one page of up to `blocks_max` blocks from a feed, ordered by holder and then by hash.
    ///
    /// `after` is the pagination cursor: the holder ID and the block hash at which the previous page ended. Blocks are
    /// not stored in hash order, so each call scans all blocks of the holders on the page.
    #[must_use]
    pub fn stored_parts<'a>(
        &self,
        worker: &WorkerId,
        feed: &'a FeedState,
        after: Option<(u64, BlockHash)>,
        blocks_max: usize,
    ) -> Vec<StoredPart<'a>> {
        let mut parts = Vec::new();
        let mut remaining = blocks_max;

        for (key, set) in feed.lanes() {
            if remaining == 0 {
                break;
            }

            let id = holder_hash(worker, key);
            let resume_after = match after {
                Some((cursor_holder, cursor_block)) if cursor_holder == id => Some(cursor_block),
                // This holder precedes the cursor, so an earlier page covered it.
                Some(_) if parts.is_empty() => continue,
                _ => None,
            };

            // Select the smallest hashes first, so that only one page has to be sorted.
            let mut blocks: Vec<_> = set
                .blocks(self.chains())
                .filter(|block| resume_after.is_none_or(|last| *block > last))
                .collect();
            if blocks.len() > remaining {
                blocks.select_nth_unstable(remaining);
                blocks.truncate(remaining);
            }
            blocks.sort_unstable();
            remaining -= blocks.len();

            let (keyspace, lane) = key;
            parts.push(StoredPart {
                holder: (keyspace, *lane),
                id,
                digest: set.digest(),
                count: set.count(),
                blocks,
            });
        }
        parts
    }
}

/// The parts of a worker record that the worker counts and the tombstone set depend on.
#[derive(Clone, Copy)]
struct RecordStatus {
    is_tombstone: bool,
    removed_at: Option<Timestamp>,
}

impl RecordStatus {
    fn new(record: &WorkerRecord) -> Self {
        Self {
            is_tombstone: record.incarnation.is_removed(),
            removed_at: record.removed_at,
        }
    }

    /// Returns whether the record is a tombstone that the tombstone watermark has passed, and can be dropped.
    const fn is_expired_tombstone(self) -> bool {
        self.is_tombstone && self.removed_at.is_none()
    }

    /// Returns the counter that includes this record.
    const fn counter(self, counts: &mut Counts) -> &mut u64 {
        if self.is_tombstone {
            &mut counts.removed
        } else {
            &mut counts.workers
        }
    }
}
