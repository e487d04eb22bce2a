//! [`PendingPrompts`]: the prompts that this gateway has sent to workers, until their placements have arrived.
//!
//! A prompt is announced by the chained hashes of its last block and of the deepest points of a geometric grid of
//! depths. A chained hash identifies all blocks before it, so no chain is sent, and a lookup probes only the grid. The
//! hashes travel with the load registers. They take no capacity and are not part of the replica.
//!
//! Upholds I14: the table is bounded for each key and worker, and a rejected prompt leaves it at once.

use std::collections::BTreeSet;
use std::iter::successors;
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::Incarnation;
use covey_crdt::table::Table as Map;
use covey_mesh::limits::{PENDING_HASHES_MAX, PENDING_HASHES_PER_WORKER_MAX};
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::index::{IndexSnapshot, Overlap};
use crate::workers::{Worker, WorkerNo};

/// Time for which a prompt stays after its placement, which other gateways receive within milliseconds. KV events can
/// take longer.
pub(crate) const AFTER_PLACEMENT_US: u64 = 1_000_000;
/// Time for which a prompt stays after its client has left. The client may retry, and the engine may have computed it.
pub(crate) const AFTER_ABORT_US: u64 = 30_000_000;

/// Number of announced hashes of a prompt.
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
    /// `None` while the request is in flight and has no placement.
    until_us: Option<u64>,
}

/// The prompts of one worker, oldest first.
#[derive(Debug)]
struct AtWorker {
    worker: Arc<Worker>,
    /// Counter of the incarnation to which they were sent.
    incarnation: u64,
    entries: Vec<PendingPrompt>,
}

/// Numbers of pending prompts, for metrics.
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
    by_worker: Map<WorkerNo, AtWorker>,
    /// A worker is listed once for each of its prompts with the hash.
    by_hash: Map<BlockHash, SmallVec<[WorkerNo; 2]>>,
    by_tenant: Map<u64, usize>,
    deadlines: BTreeSet<(u64, WorkerNo, PendingId)>,
    next_id: u64,
    counts: PendingCounts,
}

impl Table {
    pub(crate) const fn counts(&self) -> PendingCounts {
        self.counts
    }

    /// Returns the workers at which this or another gateway has a pending prefix of `chain`.
    pub(crate) fn lookup(
        &self,
        chain: &[BlockHash],
        others: &IndexSnapshot,
        has_restarted: impl Fn(WorkerNo) -> bool,
    ) -> Overlap {
        let mut overlap = Overlap::default();
        if self.by_hash.is_empty() && !others.has_pending() {
            return overlap;
        }
        for (depth, hash) in points(chain) {
            let own = self.by_hash.get(&hash).into_iter().flatten().copied();
            let own = own.filter(|worker| self.is_current(*worker, others));
            own.chain(
                others
                    .pending_at(hash)
                    .filter(|worker| !has_restarted(*worker)),
            )
            .for_each(|worker| overlap.push(depth, worker));
        }
        overlap
    }

    /// Announces a prompt at the depths that `is_new` accepts, because the worker is not known to have them. Returns
    /// `None` if there are none, or if the client has used its share.
    pub(crate) fn add(
        &mut self,
        worker: &Arc<Worker>,
        incarnation: &Incarnation,
        tenant: u64,
        chain: &[BlockHash],
        is_new: impl Fn(u32) -> bool,
    ) -> Option<PendingId> {
        if self
            .by_worker
            .get(&worker.no())
            .is_some_and(|at| at.incarnation != incarnation.counter)
        {
            self.clear(worker.no());
        }
        let new = points(chain).take(POINTS).filter(|(at, _)| is_new(*at));
        let hashes: SmallVec<_> = new.map(|(_, hash)| hash).collect();
        if hashes.is_empty() || !self.make_room(worker.no(), tenant) {
            return None;
        }
        for hash in &hashes {
            self.by_hash.entry(*hash).or_default().push(worker.no());
        }
        *self.by_tenant.entry(tenant).or_default() += 1;
        self.counts.current += 1;
        self.next_id += 1;
        let id = PendingId(self.next_id);
        let at = self
            .by_worker
            .entry(worker.no())
            .or_insert_with(|| AtWorker {
                worker: Arc::clone(worker),
                incarnation: incarnation.counter,
                entries: Vec::new(),
            });
        at.entries.push(PendingPrompt {
            id,
            tenant,
            hashes,
            until_us: None,
        });
        at.announce();
        Some(id)
    }

    /// Sets the time at which a prompt ends. Call it at most once for each.
    pub(crate) fn end_at(&mut self, worker: WorkerNo, id: PendingId, until_us: u64) {
        let at = self.by_worker.get_mut(&worker);
        if let Some(entry) = at.and_then(|at| at.entries.iter_mut().find(|entry| entry.id == id)) {
            entry.until_us = Some(until_us);
            self.deadlines.insert((until_us, worker, id));
        }
    }

    /// Removes the prompts whose time has ended. Returns whether there were any.
    pub(crate) fn expire(&mut self, now_us: u64) -> bool {
        let before = self.counts.current;
        while let Some(&(_, worker, id)) = self.deadlines.first().filter(|due| due.0 <= now_us) {
            self.remove(worker, id);
        }
        self.counts.current < before
    }

    /// Removes the prompts of a worker, because its cache is empty.
    pub(crate) fn clear(&mut self, worker: WorkerNo) {
        while let Some(entry) = self.by_worker.get(&worker).and_then(|at| at.entries.last()) {
            self.remove(worker, entry.id);
        }
    }

    /// Removes a prompt, if it still exists.
    pub(crate) fn remove(&mut self, worker: WorkerNo, id: PendingId) {
        let Some(at) = self.by_worker.get_mut(&worker) else {
            return;
        };
        let Some(nth) = at.entries.iter().position(|entry| entry.id == id) else {
            return;
        };
        let entry = at.entries.remove(nth);
        at.announce();
        if at.entries.is_empty() {
            self.by_worker.remove(&worker);
        }
        for hash in &entry.hashes {
            let workers = self.by_hash.get_mut(hash).expect("added with the entry");
            let nth = workers.iter().position(|other| *other == worker);
            workers.swap_remove(nth.expect("added with the entry"));
            if workers.is_empty() {
                self.by_hash.remove(hash);
            }
        }
        match self.count_of(entry.tenant) {
            1 => self.by_tenant.remove(&entry.tenant),
            count => self.by_tenant.insert(entry.tenant, count - 1),
        };
        if let Some(until_us) = entry.until_us {
            self.deadlines.remove(&(until_us, worker, id));
        }
        self.counts.current -= 1;
    }

    /// Removes a prompt if a bound is reached. Returns whether the client can add one at the worker.
    fn make_room(&mut self, worker: WorkerNo, tenant: u64) -> bool {
        let entries = self
            .by_worker
            .get(&worker)
            .map_or(&[][..], |at| &at.entries);
        // Each client leaves as many places free as it takes, so no client can exclude another one.
        let has_share = self.count_of(tenant) < PROMPTS_MAX - self.counts.current;
        if has_share && entries.len() < PROMPTS_PER_WORKER_MAX {
            return true;
        }
        // The client with the most prompts loses its oldest one, first among those whose requests need none any more.
        let victim = entries
            .iter()
            .filter(|entry| has_share || entry.tenant == tenant)
            .rev()
            .max_by_key(|entry| (self.count_of(entry.tenant), entry.until_us.is_some()))
            .map(|entry| entry.id);
        self.counts.dropped += 1;
        victim.inspect(|id| self.remove(worker, *id)).is_some()
    }

    /// Returns whether the engine has not restarted since it got its prompts.
    fn is_current(&self, worker: WorkerNo, reading: &IndexSnapshot) -> bool {
        let now = reading
            .worker(worker)
            .map_or(0, |record| record.incarnation.counter);
        self.by_worker
            .get(&worker)
            .is_some_and(|at| at.incarnation == now)
    }

    fn count_of(&self, tenant: u64) -> usize {
        self.by_tenant.get(&tenant).copied().unwrap_or_default()
    }
}

impl AtWorker {
    /// Sets the hashes that the mesh sends with the worker's load register.
    fn announce(&self) {
        let hashes = self.entries.iter().flat_map(|entry| &entry.hashes);
        self.worker.load.set_pending(hashes.copied().collect());
    }
}

/// Returns the last block of a chain and its blocks on the grid, deepest first, with their depths. The last block
/// finds equal prompts exactly, and the grid finds longer and shorter ones.
fn points(chain: &[BlockHash]) -> impl Iterator<Item = (u32, BlockHash)> {
    let below = |depth: &u32| {
        let next = depth - 1;
        // Only the highest bits of a depth on the grid are set.
        let unset = next.checked_ilog2()?.saturating_sub(GRID_BITS);
        Some(next >> unset << unset)
    };
    let last = u32::try_from(chain.len()).ok().filter(|len| *len > 0);
    successors(last, below).map(|depth| (depth, chain[depth as usize - 1]))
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
