//! [`PendingPrompts`] tracks the prompts that this gateway has sent to workers but not yet published as placements.
//! Concurrent requests with the same prefix can then go to the same worker, which prefills it only once.
//!
//! A prompt is announced by a few hashes: that of its last block, and those at the deepest points of a geometric grid
//! of depths. A chained hash identifies the whole prefix, so the chain itself is not sent, and a lookup probes only the
//! grid. The hashes travel with the load registers. They use no cache capacity and are not part of the replica.
//!
//! Upholds I14: the table is bounded per tenant and per worker, and a rejected prompt is removed at once.

use std::collections::BTreeSet;
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::Incarnation;
use covey_crdt::table::Table as Map;
use covey_mesh::limits::{PENDING_HASHES_MAX, PENDING_HASHES_PER_WORKER_MAX};
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::clock::Instant;
use crate::index::{IndexSnapshot, Overlap};
use crate::workers::{Worker, WorkerNo};

/// How long a prompt stays pending after its placement. Peers receive the placement within milliseconds, but KV events
/// can take longer. If they have arrived by the end of the request, the prompt stops being pending then.
pub(crate) const AFTER_PLACEMENT: Duration = Duration::from_secs(1);
/// How long a prompt stays pending after its request is cancelled. The engine may have cached it, and a retry is
/// likely.
pub(crate) const AFTER_ABORT: Duration = Duration::from_secs(30);

/// The most hashes that are announced per prompt.
const POINTS: usize = 4;
/// The grid has `2^GRID_BITS` points for each doubling of the depth, so it finds at least 4/5 of a prompt.
const GRID_BITS: u32 = 2;
const PROMPTS_MAX: usize = PENDING_HASHES_MAX / POINTS;
const PROMPTS_PER_WORKER_MAX: usize = PENDING_HASHES_PER_WORKER_MAX / POINTS;

/// The pending prompts of this gateway.
pub(crate) type PendingPrompts = Mutex<Table>;

/// Identifies a pending prompt. IDs grow with time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PendingId(u64);

#[derive(Debug)]
struct PendingPrompt {
    id: PendingId,
    tenant: u64,
    hashes: SmallVec<[BlockHash; POINTS]>,
    /// When the prompt expires. `None` while the request is in flight and has no placement.
    deadline: Option<Instant>,
}

/// The pending prompts at one worker, oldest first.
#[derive(Debug)]
struct WorkerPrompts {
    worker: Arc<Worker>,
    /// The worker's incarnation counter when the prompts were sent. An engine restart invalidates them.
    incarnation: u64,
    entries: Vec<PendingPrompt>,
}

/// Counts of pending prompts, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingCounts {
    /// Prompts that this gateway announces now.
    pub current: usize,
    /// Prompts that were not announced, or withdrawn early, because a bound was reached.
    pub dropped: u64,
}

/// The contents of [`PendingPrompts`].
#[derive(Debug, Default)]
pub(crate) struct Table {
    by_worker: Map<WorkerNo, WorkerPrompts>,
    /// A worker is listed once for each of its prompts with the hash.
    by_hash: Map<BlockHash, SmallVec<[WorkerNo; 2]>>,
    /// The number of prompts per tenant. No entry is 0.
    by_tenant: Map<u64, usize>,
    /// The prompts that have an expiry time, ordered by that time.
    deadlines: BTreeSet<(Instant, WorkerNo, PendingId)>,
    next_id: u64,
    counts: PendingCounts,
}

impl Table {
    pub(crate) const fn counts(&self) -> PendingCounts {
        self.counts
    }

    /// Returns the workers at which this gateway or a peer has a pending prefix of `chain`. Peers' prompts are ignored
    /// at workers for which `has_lost_cache` returns `true`.
    pub(crate) fn lookup(
        &self,
        chain: &[BlockHash],
        index: &IndexSnapshot,
        has_lost_cache: impl Fn(WorkerNo) -> bool,
    ) -> Overlap {
        let mut overlap = Overlap::default();
        if self.by_hash.is_empty() && !index.has_pending() {
            return overlap;
        }

        for (depth, hash) in points(chain) {
            for &worker in self.by_hash.get(&hash).into_iter().flatten() {
                if self.is_current(worker, index) {
                    overlap.push(depth, worker);
                }
            }
            for worker in index.pending_at(hash) {
                if !has_lost_cache(worker) {
                    overlap.push(depth, worker);
                }
            }
        }
        overlap
    }

    /// Announces a prompt. `is_new` says whether a depth is beyond what the worker is already known to have.
    ///
    /// Returns `None` if there is nothing new to announce, or if the tenant has used up its share of the table.
    pub(crate) fn add(
        &mut self,
        worker: &Arc<Worker>,
        incarnation: &Incarnation,
        tenant: u64,
        chain: &[BlockHash],
        is_new: impl Fn(u32) -> bool,
    ) -> Option<PendingId> {
        if let Some(prompts) = self.by_worker.get(&worker.no())
            && prompts.incarnation != incarnation.counter
        {
            self.clear(worker.no());
        }

        let hashes: SmallVec<_> = points(chain)
            .take(POINTS)
            .filter(|(depth, _)| is_new(*depth))
            .map(|(_, hash)| hash)
            .collect();
        if hashes.is_empty() || !self.make_space(worker.no(), tenant) {
            return None;
        }

        for hash in &hashes {
            self.by_hash.entry(*hash).or_default().push(worker.no());
        }
        *self.by_tenant.entry(tenant).or_default() += 1;
        self.counts.current += 1;

        self.next_id += 1;
        let id = PendingId(self.next_id);
        let prompts = self
            .by_worker
            .entry(worker.no())
            .or_insert_with(|| WorkerPrompts {
                worker: Arc::clone(worker),
                incarnation: incarnation.counter,
                entries: Vec::new(),
            });
        prompts.push(PendingPrompt {
            id,
            tenant,
            hashes,
            deadline: None,
        });
        Some(id)
    }

    /// Schedules a prompt to expire at `deadline`. Must be called at most once per prompt.
    pub(crate) fn end_at(&mut self, worker: WorkerNo, id: PendingId, deadline: Instant) {
        if let Some(prompts) = self.by_worker.get_mut(&worker)
            && let Some(position) = prompts.position(id)
        {
            prompts.entries[position].deadline = Some(deadline);
            self.deadlines.insert((deadline, worker, id));
        }
    }

    /// Makes a worker's prompts expire at `now`, except those that are in flight and have no placement yet.
    pub(crate) fn end_early(&mut self, worker: WorkerNo, now: Instant) {
        let Some(prompts) = self.by_worker.get_mut(&worker) else {
            return;
        };

        for entry in &mut prompts.entries {
            if let Some(deadline) = &mut entry.deadline {
                self.deadlines.remove(&(*deadline, worker, entry.id));
                self.deadlines.insert((now, worker, entry.id));
                *deadline = now;
            }
        }
    }

    /// Removes the expired prompts, and returns whether there were any.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        let before = self.counts.current;
        while let Some(&(deadline, worker, id)) = self.deadlines.first()
            && deadline <= now
        {
            self.remove(worker, id);
        }
        self.counts.current < before
    }

    /// Removes all prompts at a worker whose cache has been emptied.
    pub(crate) fn clear(&mut self, worker: WorkerNo) {
        while let Some(prompts) = self.by_worker.get(&worker)
            && let Some(entry) = prompts.entries.last()
        {
            self.remove(worker, entry.id);
        }
    }

    /// Removes a prompt, if it still exists.
    pub(crate) fn remove(&mut self, worker: WorkerNo, id: PendingId) {
        let Some(prompts) = self.by_worker.get_mut(&worker) else {
            return;
        };
        let Some(position) = prompts.position(id) else {
            return;
        };

        let entry = prompts.remove(position);
        if prompts.entries.is_empty() {
            self.by_worker.remove(&worker);
        }

        for hash in &entry.hashes {
            self.remove_hash(*hash, worker);
        }
        match self.count_of(entry.tenant) {
            1 => self.by_tenant.remove(&entry.tenant),
            count => self.by_tenant.insert(entry.tenant, count - 1),
        };
        if let Some(deadline) = entry.deadline {
            self.deadlines.remove(&(deadline, worker, id));
        }
        self.counts.current -= 1;
    }

    /// Removes one occurrence of `worker` from the workers that are listed for `hash`.
    fn remove_hash(&mut self, hash: BlockHash, worker: WorkerNo) {
        let workers = self
            .by_hash
            .get_mut(&hash)
            .expect("a pending prompt's hashes should be indexed");
        let position = workers
            .iter()
            .position(|other| *other == worker)
            .expect("a pending prompt's worker should be listed for its hashes");

        workers.swap_remove(position);
        if workers.is_empty() {
            self.by_hash.remove(&hash);
        }
    }

    /// Evicts one of the worker's prompts if a bound is reached. Returns whether the tenant can now add a prompt there.
    fn make_space(&mut self, worker: WorkerNo, tenant: u64) -> bool {
        let entries = self
            .by_worker
            .get(&worker)
            .map_or(&[][..], |prompts| &prompts.entries);

        // A tenant must leave as many entries free as it uses, so that it cannot lock out other tenants.
        let has_share = self.count_of(tenant) < PROMPTS_MAX - self.counts.current;
        if has_share && entries.len() < PROMPTS_PER_WORKER_MAX {
            return true;
        }

        // The tenant with the most prompts loses its oldest one, preferably one that is already due to expire. A tenant
        // that has used up its share can only replace its own prompts.
        let rank_alike = |first: &PendingPrompt, second: &PendingPrompt| {
            first.tenant == second.tenant && first.deadline.is_some() == second.deadline.is_some()
        };
        let oldest_of_each_run = entries.chunk_by(rank_alike).map(|run| &run[0]);
        let victim = oldest_of_each_run
            .filter(|entry| has_share || entry.tenant == tenant)
            .rev()
            .max_by_key(|entry| (self.count_of(entry.tenant), entry.deadline.is_some()))
            .map(|entry| entry.id);

        // Either the victim or the new prompt is dropped.
        self.counts.dropped += 1;
        let Some(victim) = victim else {
            return false;
        };
        self.remove(worker, victim);
        true
    }

    /// Returns whether the worker's pending prompts were sent to its current incarnation.
    fn is_current(&self, worker: WorkerNo, index: &IndexSnapshot) -> bool {
        let incarnation = index
            .worker(worker)
            .map_or(0, |record| record.incarnation.counter);
        self.by_worker
            .get(&worker)
            .is_some_and(|prompts| prompts.incarnation == incarnation)
    }

    /// Returns the number of pending prompts that a tenant has.
    fn count_of(&self, tenant: u64) -> usize {
        self.by_tenant.get(&tenant).copied().unwrap_or_default()
    }
}

impl WorkerPrompts {
    fn position(&self, id: PendingId) -> Option<usize> {
        self.entries
            .binary_search_by_key(&id, |entry| entry.id)
            .ok()
    }

    /// Adds a prompt, and announces its hashes.
    fn push(&mut self, prompt: PendingPrompt) {
        self.worker.load.announced.lock().append(&prompt.hashes);
        self.entries.push(prompt);
    }

    /// Removes the prompt at `position`, and withdraws its hashes.
    fn remove(&mut self, position: usize) -> PendingPrompt {
        let prompt = self.entries.remove(position);

        let older = &self.entries[..position];
        let start: usize = older.iter().map(|entry| entry.hashes.len()).sum();
        let end = start + prompt.hashes.len();
        self.worker.load.announced.lock().remove(start..end);
        prompt
    }
}

/// Returns the depth and hash of a chain's last block and of its blocks on the grid, deepest first. The last block
/// matches identical prompts exactly, and the grid matches longer and shorter ones.
fn points(chain: &[BlockHash]) -> impl Iterator<Item = (u32, BlockHash)> {
    let last = u32::try_from(chain.len()).ok().filter(|len| *len > 0);
    successors(last, |depth| grid_depth_below(*depth))
        .map(|depth| (depth, chain[depth as usize - 1]))
}

/// Returns the next smaller depth on the grid, where only the `GRID_BITS + 1` most significant bits can be set.
fn grid_depth_below(depth: u32) -> Option<u32> {
    let below = depth - 1;
    let cleared_bits = below.checked_ilog2()?.saturating_sub(GRID_BITS);
    Some(below >> cleared_bits << cleared_bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_longer_prompt_probes_four_fifths_of_an_announced_one() {
        let chain: Vec<_> = (1..=3_000).map(BlockHash).collect();
        let depths = |len: usize| points(&chain[..len]).map(|(depth, _)| depth);
        assert_eq!(depths(0).count(), 0);
        let expected = [21, 20, 16, 14, 12, 10, 8, 7, 6, 5, 4, 3, 2, 1];
        assert_eq!(depths(21).collect::<Vec<_>>(), expected);

        let probed: Vec<_> = depths(3_000).collect();
        assert!(probed.len() < 48, "{probed:?}");
        for len in 1..3_000 {
            let found = depths(len).take(POINTS).find(|at| probed.contains(at));
            assert!(found.is_some_and(|at| 5 * at as usize >= 4 * len), "{len}");
        }
    }
}
