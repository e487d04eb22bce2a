//! The replicated state of one gateway, and the only code that changes it.
//!
//! Input: ops and repair replies. Output: [`Change`]s. Merging is total: data of an older incarnation has no effect, a
//! newer incarnation is adopted at once. The root digest is updated with every change.
//!
//! Upholds I1 to I5.

use std::ops::Bound;
use std::sync::Arc;

use super::address::{BlockRef, Tip};
use super::chain::{ChainChunk, Chains, TooDeep};
use super::feed::FeedState;
use super::names::holder_hash;
use super::placed::Placed;
use super::record::WorkerRecord;
use super::shared::{Counts, Shared};
use super::stored::{FeedGap, StoredOp};
use super::tombstones::Tombstones;
use super::touched::Touched;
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
use crate::op::{Op, Touch};
use crate::table::SortedTable;
use crate::timestamp::{Timestamp, Watermark};

/// Reason why an op cannot be applied now. The replica is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyError {
    /// The chain of the op is not stored. Request its content, then apply the op again.
    Unresolved(Tip),
}

/// The replicated state of one gateway.
#[derive(Clone, Debug, Default)]
pub struct Replica {
    /// Present workers and tombstones.
    pub(super) workers: SortedTable<WorkerId, Box<Worker>>,
    tombstones: Tombstones,
    over_bound: u64,
    pub(super) shared: Shared,
}

impl Replica {
    /// Applies one op.
    ///
    /// # Errors
    /// [`ApplyError::Unresolved`] if the chain of the op is not stored.
    pub fn apply(&mut self, op: &Op) -> Result<Merged, ApplyError> {
        Ok(match op {
            Op::Touch(touch) => match self.shared.chains.resolve(touch.tip) {
                Some(end) => self.touch(touch, end),
                // An op of an older incarnation has no effect (R1), so its chain is not needed.
                None if self.is_replaced(&touch.worker, &touch.incarnation) => Merged::Unchanged,
                // The chain was evicted, so peers may not have it either.
                None if self
                    .workers
                    .get(&touch.worker)
                    .is_some_and(|worker| worker.is_below_watermark(touch)) =>
                {
                    Merged::Unchanged
                }
                None => return Err(ApplyError::Unresolved(touch.tip)),
            },
            Op::Watermark(raise) => self.raise_watermark(
                &raise.worker,
                &raise.keyspace,
                &raise.incarnation,
                raise.watermark,
            ),
            Op::Worker(update) => {
                let record = WorkerRecord {
                    incarnation: update.incarnation.clone(),
                    capacity_tokens: update.capacity_tokens,
                    meta: update.meta.clone(),
                    removed_at: update.incarnation.is_removed().then_some(update.timestamp),
                };
                self.merge_record(&update.worker, &record)
            }
        })
    }

    /// Applies a placement of a log, and reports it if it has an effect.
    fn touch(&mut self, touch: &Touch, end: BlockRef) -> Merged {
        let act = |placed: &mut Placed, shared: &mut Shared| {
            let held = placed.held(&shared.chains, end);
            let merged = placed.touch(shared, end, touch.timestamp);
            if merged == Merged::Changed {
                let chains = &shared.chains;
                let part = |at: BlockRef| (chains.start(at.run)..at.depth, chains.share(at.run));
                let touched = Touched::new(touch, chains.ascend(end).map(part), held);
                shared.changes.push(Change::Touched(Box::new(touched)));
            }
            merged
        };
        self.change_placed(&touch.worker, &touch.keyspace, &touch.incarnation, act)
    }

    /// Raises all blocks of a stored chain to `timestamp` in a worker's coverage.
    pub fn place(
        &mut self,
        worker: &WorkerId,
        keyspace: &Arc<Keyspace>,
        incarnation: &Incarnation,
        end: BlockRef,
        timestamp: Timestamp,
    ) -> Merged {
        self.change_placed(worker, keyspace, incarnation, |placed, shared| {
            placed.touch(shared, end, timestamp)
        })
    }

    /// Raises the watermark of a holder.
    pub fn raise_watermark(
        &mut self,
        worker: &WorkerId,
        keyspace: &Arc<Keyspace>,
        incarnation: &Incarnation,
        watermark: Watermark,
    ) -> Merged {
        self.change_placed(worker, keyspace, incarnation, |placed, shared| {
            placed.raise_watermark(shared, watermark)
        })
    }

    fn change_placed(
        &mut self,
        id: &WorkerId,
        keyspace: &Arc<Keyspace>,
        incarnation: &Incarnation,
        act: impl FnOnce(&mut Placed, &mut Shared) -> Merged,
    ) -> Merged {
        let (worker, adopted) = match self.workers.get_mut(id) {
            _ if incarnation.is_removed() => return Merged::Unchanged,
            Some(worker) if worker.record.incarnation == *incarnation => {
                (worker, Merged::Unchanged)
            }
            Some(worker) if worker.has_replaced(incarnation) => return Merged::Unchanged,
            _ => {
                let adopted = self.adopt(id, incarnation);
                // The replica can be full.
                let worker = self
                    .workers
                    .get_mut(id)
                    .filter(|worker| worker.record.incarnation >= *incarnation);
                let Some(worker) = worker else { return adopted };
                (worker, adopted)
            }
        };
        let Some(merged) = worker.change_placed(id, keyspace, &mut self.shared, act) else {
            self.over_bound += 1;
            return adopted;
        };
        adopted.or(merged)
    }

    /// Returns whether a newer incarnation of the worker replaced this one.
    pub(crate) fn is_replaced(&self, worker: &WorkerId, incarnation: &Incarnation) -> bool {
        self.workers
            .get(worker)
            .is_some_and(|worker| worker.has_replaced(incarnation))
    }

    /// Adopts a higher incarnation. All coverage of the lower one is removed (P1).
    pub(crate) fn adopt(&mut self, worker: &WorkerId, incarnation: &Incarnation) -> Merged {
        if self
            .record(worker)
            .is_some_and(|record| record.incarnation >= *incarnation)
        {
            return Merged::Unchanged;
        }
        self.merge_record(worker, &WorkerRecord::new(incarnation.clone()))
    }

    /// Joins the record of a worker.
    pub fn merge_record(&mut self, id: &WorkerId, record: &WorkerRecord) -> Merged {
        let removed_at = record
            .removed_at
            .filter(|at| *at > self.tombstones.watermark());
        let record = WorkerRecord {
            removed_at,
            ..record.clone()
        };
        let is_removed = record.incarnation.is_removed();
        let before = self
            .record(id)
            .map(|record| (record.incarnation.is_removed(), record.removed_at));
        let adds = !is_removed
            && before.is_none_or(|(was_removed, _)| was_removed)
            && !self.is_replaced(id, &record.incarnation);
        if adds && self.shared.counts.workers >= WORKERS_MAX as u64 {
            self.over_bound += 1;
            return Merged::Unchanged;
        }
        if let Some(worker) = self.workers.get_mut(id) {
            if worker.merge(id, &record, &mut self.shared) == Merged::Unchanged {
                return Merged::Unchanged;
            }
        } else {
            if is_removed && removed_at.is_none() {
                return Merged::Unchanged;
            }
            self.workers.insert(
                id.clone(),
                Box::new(Worker::new(id, record, &mut self.shared)),
            );
        }
        self.count(id, before);
        let _ = self.raise_tombstone_watermark(self.tombstones.required_watermark());
        Merged::Changed
    }

    /// Updates counters and tombstones after a record changed. `before`: whether it was a tombstone, and its removal.
    /// A tombstone below the watermark is dropped.
    fn count(&mut self, id: &WorkerId, before: Option<(bool, Option<Timestamp>)>) {
        let mut after = self
            .record(id)
            .map(|record| (record.incarnation.is_removed(), record.removed_at));
        if after
            .take_if(|(is_removed, removed_at)| *is_removed && removed_at.is_none())
            .is_some()
        {
            self.drop_record(id);
        }
        let number = |of: Option<(bool, _)>, removed| {
            u64::from(of.is_some_and(|(is_removed, _)| is_removed == removed))
        };
        let counts = &mut self.shared.counts;
        counts.workers = counts.workers + number(after, false) - number(before, false);
        counts.removed = counts.removed + number(after, true) - number(before, true);
        let timestamp =
            |of: Option<(bool, Option<Timestamp>)>| of.and_then(|(_, removed_at)| removed_at);
        self.tombstones
            .replace(id, timestamp(before), timestamp(after));
    }

    fn drop_record(&mut self, id: &WorkerId) {
        if let Some(worker) = self.workers.remove(id) {
            worker.free(id, &mut self.shared);
        }
    }

    /// Returns the watermark of the tombstones: removals at or below it are no longer stored.
    #[must_use]
    pub const fn tombstone_watermark(&self) -> Timestamp {
        self.tombstones.watermark()
    }

    /// Raises the watermark of the tombstones.
    pub(crate) fn raise_tombstone_watermark(&mut self, watermark: Timestamp) -> Merged {
        if watermark <= self.tombstones.watermark() {
            return Merged::Unchanged;
        }
        let before = self.tombstones.digest();
        let cut = self.tombstones.raise(watermark);
        self.shared.replace(before, self.tombstones.digest());
        for id in cut {
            let Some(worker) = self.workers.get_mut(&id) else {
                continue;
            };
            worker.forget_removal(&id, &mut self.shared);
            let is_removed = worker.record.incarnation.is_removed();
            self.count(&id, Some((is_removed, None)));
        }
        Merged::Changed
    }

    /// Sets the bound on tombstones. For the simulator, which needs a smaller one.
    pub fn set_tombstones_max(&mut self, max: usize) {
        self.tombstones.set_max(max);
        let _ = self.raise_tombstone_watermark(self.tombstones.required_watermark());
    }

    /// Removes all workers and their coverage, and emits the matching changes. Chains that the caller retained remain
    /// stored until it releases them.
    pub fn clear(&mut self) {
        for id in self.workers.keys().cloned().collect::<Vec<_>>() {
            self.drop_record(&id);
        }
        self.shared.chains.flush();
        self.tombstones.reset();
        self.shared.replace(self.shared.root(), Digest::default());
        self.shared.counts = Counts::default();
    }

    /// Stores chain content and takes a reference to it, which the caller gives back with [`Self::release`].
    ///
    /// # Errors
    /// `Ok(None)`: the base of the chunk is not stored. [`TooDeep`]: the chain would exceed its bound.
    pub fn learn(&mut self, chunk: &ChainChunk) -> Result<Option<BlockRef>, TooDeep> {
        let Some(base) = self.shared.chains.resolve(chunk.base) else {
            return Ok(None);
        };
        let end = self
            .shared
            .chains
            .insert(base, &chunk.hashes, &mut self.shared.changes)?;
        self.shared.chains.prepare(end);
        self.shared.chains.pin(end);
        Ok(Some(end))
    }

    /// Stores a chain from its root and takes a reference to it, which the caller gives back with [`Self::release`].
    ///
    /// # Errors
    /// [`TooDeep`]: the chain would exceed its bound.
    pub fn learn_chain(&mut self, chain: &[BlockHash]) -> Result<(BlockRef, Tip), TooDeep> {
        let end = self
            .shared
            .chains
            .insert(BlockRef::ROOT, chain, &mut self.shared.changes)?;
        self.shared.chains.pin(end);
        Ok((end, self.shared.chains.prepare(end)))
    }

    /// Takes a reference to the chain of a tip, if it is stored.
    pub fn retain(&mut self, tip: Tip) -> Option<BlockRef> {
        let end = self.shared.chains.resolve(tip)?;
        self.shared.chains.pin(end);
        Some(end)
    }

    /// Gives back a reference to a chain.
    pub fn release(&mut self, end: BlockRef) {
        self.shared.chains.unpin(end);
    }

    /// Sets an upper bound on the blocks without a holder that stay in the chain store for a while. The default is 0.
    pub const fn set_unused_max(&mut self, blocks: u64) {
        self.shared.chains.set_unused_max(blocks);
    }

    /// Compacts the chain store. Returns the changes since the last call, in order.
    pub fn take_changes(&mut self) -> std::vec::Drain<'_, Change> {
        while let Some(merge) = self.shared.chains.compact(&mut self.shared.changes) {
            for slot in merge.holders {
                let (key, coverage) = self.shared.holder(slot).clone();
                let worker = self
                    .workers
                    .get_mut(&key.worker)
                    .expect("a holder belongs to a worker");
                worker.move_run(
                    &mut self.shared,
                    &(key.keyspace, key.lane),
                    coverage,
                    merge.from,
                    merge.into,
                );
            }
            self.shared
                .chains
                .free(merge.from, &mut self.shared.changes);
        }
        self.shared.changes.drain(..)
    }

    /// Returns the chain store.
    #[must_use]
    pub const fn chains(&self) -> &Chains {
        &self.shared.chains
    }

    /// Returns the digest of the whole state. Clean replicas with equal vectors have equal digests (I1).
    #[must_use]
    pub const fn digest(&self) -> Digest {
        self.shared.root()
    }

    /// Returns the sizes of the replica. Costs O(1).
    #[must_use]
    pub const fn counts(&self) -> Counts {
        self.shared.counts
    }

    /// Returns the number of updates that were refused because of a bound.
    #[must_use]
    pub const fn over_bound(&self) -> u64 {
        self.over_bound
    }

    /// Returns the record of a present worker or of a tombstone ([`Incarnation::is_removed`]).
    #[must_use]
    pub fn record(&self, worker: &WorkerId) -> Option<&WorkerRecord> {
        self.workers.get(worker).map(|worker| &worker.record)
    }

    /// Returns the records of the present workers, in canonical order.
    pub fn records(&self) -> impl Iterator<Item = (&WorkerId, &WorkerRecord)> {
        let records = self.workers.iter().map(|(id, worker)| (id, &worker.record));
        records.filter(|(_, record)| !record.incarnation.is_removed())
    }

    /// Returns the totals of one worker. Costs O(holders of the worker).
    #[must_use]
    pub fn totals(&self, worker: &WorkerId) -> Option<Totals> {
        Some(self.workers.get(worker)?.totals())
    }

    /// Returns the placed coverage of all holders, in canonical order.
    pub fn holders(&self) -> impl Iterator<Item = (&WorkerId, &Arc<Keyspace>, &Placed)> {
        self.workers.keys().flat_map(|id| {
            self.holders_in(id)
                .map(move |(keyspace, placed)| (id, keyspace, placed))
        })
    }

    /// Returns the placed coverage of a worker, in canonical order.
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

    /// Returns workers and tombstones after `after`, in canonical order.
    pub(crate) fn entries(
        &self,
        after: Option<&WorkerId>,
    ) -> impl Iterator<Item = (&WorkerId, &Worker)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.workers
            .range((from, Bound::Unbounded))
            .map(|(id, worker)| (id, &**worker))
    }

    /// Returns whether all incremental digests and counts equal recomputed ones. For tests and the simulator.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        let (mut root, mut counts) = (self.tombstones.digest(), Counts::default());
        for (_, worker) in self.workers.iter() {
            root.add(worker.digest());
            let totals = worker.totals();
            let is_removed = worker.record.incarnation.is_removed();
            counts.workers += u64::from(!is_removed);
            counts.removed += u64::from(is_removed);
            counts.holders += totals.holders;
            counts.blocks += totals.blocks;
            counts.stored_blocks += totals.stored;
        }
        (root, counts) == (self.shared.root(), self.shared.counts)
            && self
                .entries(None)
                .all(|(id, worker)| worker.is_consistent(id))
            && self
                .feeds()
                .all(|(id, feed)| feed.is_consistent(id, self.chains()))
            && self.chains().is_consistent()
    }
}

/// The feeds of a replica. A feed belongs to one incarnation of its worker: a higher one removes it (P1).
impl Replica {
    /// Applies one op of a worker's feed. An op of an older incarnation or generation, or of a state that is already
    /// reached, has no effect (R1).
    ///
    /// # Errors
    /// [`FeedGap`] if the op before it is missing. Nothing changed.
    pub fn apply_feed(&mut self, op: &StoredOp) -> Result<Merged, FeedGap> {
        let worker = self.workers.get_mut(&op.worker);
        let is_replaced = worker
            .as_ref()
            .is_some_and(|worker| worker.has_replaced(&op.key.incarnation));
        if is_replaced || op.key.incarnation.is_removed() {
            return Ok(Merged::Unchanged);
        }
        let state = worker.and_then(|worker| worker.feed.as_mut());
        match state.filter(|state| state.key.incarnation == op.key.incarnation) {
            Some(state) if op.key <= state.key => Ok(Merged::Unchanged),
            Some(state)
                if !op.begins
                    && (state.precedes(&op.key) || mutant::is_active("feed-gap-applied")) =>
            {
                state.apply(&mut self.shared, op);
                Ok(Merged::Changed)
            }
            Some(state) if op.key.generation == state.key.generation => Err(FeedGap),
            _ if op.begins => Ok(self.install_feed(op)),
            _ => Err(FeedGap),
        }
    }

    /// Joins the whole state of a feed, which `op` begins: the state with the larger key remains.
    pub fn install_feed(&mut self, op: &StoredOp) -> Merged {
        let StoredOp { worker, key, .. } = op;
        if key.incarnation.is_removed() || self.is_replaced(worker, &key.incarnation) {
            return Merged::Unchanged;
        }
        let adopted = self.adopt(worker, &key.incarnation);
        let is_present = self
            .record(worker)
            .is_some_and(|record| record.incarnation == key.incarnation);
        if !is_present || self.feed(worker).is_some_and(|present| present.key >= *key) {
            return adopted;
        }
        let feed = &mut self
            .workers
            .get_mut(worker)
            .expect("the worker is present")
            .feed;
        *feed = Some(FeedState::begin(feed.take(), &mut self.shared, op));
        Merged::Changed
    }

    /// Returns a worker's feed, if its present incarnation has one.
    #[must_use]
    pub fn feed(&self, worker: &WorkerId) -> Option<&FeedState> {
        self.worker(worker)?.feed.as_ref()
    }

    /// Returns an op that begins the present state of a worker's feed, for another replica.
    #[must_use]
    pub fn whole_feed(&self, worker: &WorkerId) -> Option<StoredOp> {
        self.worker(worker)?
            .feed
            .as_ref()
            .map(|feed| feed.whole(worker, self.chains()))
    }

    /// Returns all feeds, in canonical order.
    pub fn feeds(&self) -> impl Iterator<Item = (&WorkerId, &FeedState)> {
        self.entries(None)
            .filter_map(|(id, worker)| Some((id, worker.feed.as_ref()?)))
    }

    /// Returns a feed that changed since it was last returned, with its state; `None` as its state if it has ended.
    pub fn next_changed_feed(&mut self) -> Option<(WorkerId, Option<&FeedState>)> {
        let id = self.shared.changed_feeds.pop_front()?;
        let state = self.feed(&id);
        Some((id, state))
    }
}

/// A holder with placed coverage.
#[derive(Clone, Copy, Debug)]
pub struct HolderView<'a> {
    /// Hash of the name of the holder.
    pub id: u64,
    /// Its keyspace.
    pub keyspace: &'a Arc<Keyspace>,
    /// One of the worker's caches.
    pub lane: LaneId,
    /// Its coverage.
    pub placed: &'a Placed,
}

/// A page of the stored coverage of one holder.
#[derive(Clone, Debug)]
pub struct StoredPart<'a> {
    /// Keyspace and lane of the holder.
    pub holder: (&'a Arc<Keyspace>, LaneId),
    /// Hash of the name of the holder.
    pub id: u64,
    /// Digest of the whole set.
    pub digest: Digest,
    /// Number of blocks in the whole set.
    pub count: usize,
    /// Blocks of this page, ascending.
    pub blocks: Vec<BlockHash>,
}

fn views(worker: &Worker) -> impl Iterator<Item = HolderView<'_>> {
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

/// Bounded views of a replica for operators: workers with their holders, and stored coverage.
///
/// All views are pages of bounded size, so the owner of the replica can serve them between two inputs. A page of stored
/// coverage reads all blocks of its holders once.
///
/// Upholds I9.
impl Replica {
    /// Returns the present workers after `after` in canonical order, each with its record and holders.
    pub fn workers_after(
        &self,
        after: Option<&WorkerId>,
    ) -> impl Iterator<Item = (&WorkerId, &WorkerRecord, Vec<HolderView<'_>>)> {
        let present = self
            .entries(after)
            .filter(|(_, worker)| !worker.record.incarnation.is_removed());
        present.map(|(id, worker)| (id, &worker.record, views(worker).collect()))
    }

    /// Returns at most `most` blocks of a feed in canonical order, starting after `after` (id of a holder and a block).
    #[must_use]
    pub fn stored_parts<'a>(
        &self,
        worker: &WorkerId,
        feed: &'a FeedState,
        after: Option<(u64, BlockHash)>,
        most: usize,
    ) -> Vec<StoredPart<'a>> {
        let (mut found, mut left, mut is_reached) = (Vec::new(), most, after.is_none());
        for (key, set) in feed.lanes() {
            let id = holder_hash(worker, key);
            let continues = after.filter(|(last, _)| *last == id);
            if !(is_reached || continues.is_some()) || left == 0 {
                continue;
            }
            let is_next = |block: &BlockHash| continues.is_none_or(|(_, last)| *block > last);
            let mut blocks: Vec<_> = set.blocks(self.chains()).filter(is_next).collect();
            if blocks.len() > left {
                blocks.select_nth_unstable(left);
                blocks.truncate(left);
            }
            blocks.sort_unstable();
            (left, is_reached) = (left - blocks.len(), true);
            let (digest, count) = (set.digest(), set.count());
            found.push(StoredPart {
                holder: (&key.0, key.1),
                id,
                digest,
                count,
                blocks,
            });
        }
        found
    }
}
