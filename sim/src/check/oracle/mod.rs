//! The oracle: all ops that were written, all chains that workers accepted, and a simple model that computes the state
//! of a replica from its vector.
//!
//! The model shares no code with the replicated types. It keeps all ops (`history`) and recomputes the state from those
//! that a vector counts.
//!
//! In some cases, a vector does not determine the state: an op was lost with its writer (P6), a replica ID was cut from
//! the vector (P14), or two processes used one replica ID (P16). The workers that such ops name are *uncertain*. For
//! them, the oracle computes bounds: the state contains at least the ops that its vector counts, and nothing that was
//! never written.

mod bounds;
mod history;
mod paths;

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::change::HolderKey;
use covey_crdt::hash::{BlockHash, PathId};
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_crdt::op::Op;
use covey_crdt::timestamp::Timestamp;
use covey_mesh::node::Node;

use history::History;
use paths::Paths;

/// Coverage of a holder: timestamp and depth per path.
pub type Coverage = BTreeMap<PathId, (Timestamp, u32)>;

/// Number of a branch with ops that no vector counts with certainty.
const NOT_COUNTED: u64 = u64::MAX;

/// Ops that one process wrote with one replica ID.
#[derive(Clone, Debug, Default)]
struct Log {
    /// Number of ops that it shares with the process it was copied from.
    shared: u64,
    ops: Vec<Op>,
}

/// Everything that was written and accepted.
#[derive(Clone, Debug, Default)]
pub struct Oracle {
    /// All ops by replica ID and process. A replica ID has several processes if a machine was copied.
    logs: BTreeMap<(ReplicaId, u32), Log>,
    /// Number of certain ops of replica IDs with several processes.
    copied: BTreeMap<ReplicaId, u64>,
    uncertain: BTreeSet<WorkerId>,
    /// Whether equal vectors no longer imply equal states.
    is_inexact: bool,
    /// Whether tombstones of removed workers can be cut, and the workers that were removed then.
    cuts_tombstones: bool,
    removed: BTreeSet<WorkerId>,
    history: BTreeMap<WorkerId, History>,
    /// Incarnations of all feeds that were published.
    feeds: BTreeMap<WorkerId, BTreeSet<Incarnation>>,
    paths: Paths,
    written: u64,
    /// The last replica ID that expired placements of each worker, and the number of changes.
    expiries: (BTreeMap<WorkerId, ReplicaId>, u64),
}

impl Oracle {
    /// Creates an oracle. With `cuts_tombstones`, removed workers are uncertain.
    #[must_use]
    pub fn new(cuts_tombstones: bool) -> Self {
        Self {
            cuts_tombstones,
            ..Self::default()
        }
    }

    /// Records that a worker accepted a chain.
    pub fn accept(&mut self, worker: &WorkerId, incarnation: &Incarnation, chain: &[BlockHash]) {
        self.paths.accept(worker, incarnation, chain);
    }

    /// Records that a replica has a feed of this incarnation.
    pub fn record_feed(&mut self, worker: &WorkerId, incarnation: &Incarnation) {
        if !self.has_feed(worker, incarnation) {
            self.feeds
                .entry(worker.clone())
                .or_default()
                .insert(incarnation.clone());
        }
    }

    /// Returns whether a feed of this incarnation was published.
    #[must_use]
    pub fn has_feed(&self, worker: &WorkerId, incarnation: &Incarnation) -> bool {
        self.feeds
            .get(worker)
            .is_some_and(|feeds| feeds.contains(incarnation))
    }

    /// Records the ops that a node has written since the last call.
    pub fn record(&mut self, node: &Node) {
        self.record_process(node, 0);
    }

    /// Records the ops that a process has written. `process` distinguishes the processes of a replica ID.
    ///
    /// # Panics
    /// If the node no longer retains an op that was not recorded.
    pub fn record_process(&mut self, node: &Node, process: u32) {
        let replica_id = node.replica_id();
        let seq = node.vector().seq(replica_id);
        if seq == 0 {
            return;
        }
        let log = self.logs.entry((replica_id, process)).or_default();
        let first = log.shared + log.ops.len() as u64 + 1;
        if seq < first {
            return;
        }
        let certain = self.copied.get(&replica_id).copied().unwrap_or(u64::MAX);
        let ops = node.own_ops(first);
        assert_eq!(
            ops.len() as u64,
            seq + 1 - first,
            "own ops are recorded when they are written"
        );
        for (seq, op) in ops {
            self.written += 1;
            let removes = matches!(&op, Op::Worker(update) if update.incarnation.is_removed());
            if removes && self.cuts_tombstones {
                // Late ops create a worker again after its tombstone was cut, so the order of ops matters.
                self.is_inexact = true;
                self.removed.insert(op.worker().clone());
            }
            if seq > certain || (removes && self.cuts_tombstones) {
                self.uncertain.insert(op.worker().clone());
            }
            if !self.history.contains_key(op.worker()) {
                self.history.insert(op.worker().clone(), History::default());
            }
            let source = (replica_id, if process == 0 { seq } else { NOT_COUNTED });
            self.history
                .get_mut(op.worker())
                .expect("inserted above")
                .add(&self.paths, source, &op);
            count_expiry(&mut self.expiries, replica_id, &op);
            log.ops.push(op);
        }
    }

    /// Records that a second process uses a replica ID from op number `shared + 1` on. Returns the number of the
    /// process.
    pub fn copy_process(&mut self, replica_id: ReplicaId, shared: u64) -> u32 {
        self.is_inexact = true;
        let certain = self.copied.entry(replica_id).or_insert(shared);
        *certain = shared.min(*certain);
        for log in self
            .logs
            .range((replica_id, 0)..=(replica_id, u32::MAX))
            .map(|(_, log)| log)
        {
            let after = certain.saturating_sub(log.shared) as usize;
            self.uncertain
                .extend(log.ops.iter().skip(after).map(|op| op.worker().clone()));
        }
        // The first process may not have written an op yet.
        self.logs.entry((replica_id, 0)).or_default();
        let process = self
            .logs
            .range((replica_id, 0)..=(replica_id, u32::MAX))
            .count() as u32;
        self.logs.insert(
            (replica_id, process),
            Log {
                shared,
                ops: Vec::new(),
            },
        );
        process
    }

    /// Records that a replica stopped waiting for ops (P6): it may contain effects of ops that its vector does not
    /// count.
    pub fn dropped_targets(&mut self, node: &Node) {
        self.is_inexact = true;
        let beyond = self.logs.iter().flat_map(|((replica_id, _), log)| {
            let applied = node.vector().seq(*replica_id).saturating_sub(log.shared) as usize;
            log.ops.iter().skip(applied)
        });
        self.uncertain.extend(beyond.map(|op| op.worker().clone()));
    }

    /// Records that a replica cut replica IDs from its vector (P14): it contains effects of ops that its vector does
    /// not count.
    pub fn cut_vector(&mut self, node: &Node) {
        self.is_inexact = true;
        let watermark = node.vector().watermark();
        let cut = self
            .logs
            .iter()
            .filter(|((replica_id, _), _)| *replica_id <= watermark)
            .flat_map(|(_, log)| &log.ops);
        self.uncertain.extend(cut.map(|op| op.worker().clone()));
    }

    /// Returns whether equal clean vectors imply equal states.
    #[must_use]
    pub const fn is_exact(&self) -> bool {
        !self.is_inexact
    }

    /// Returns whether a vector determines the state of a worker.
    #[must_use]
    pub fn is_certain(&self, worker: &WorkerId) -> bool {
        !self.uncertain.contains(worker)
    }

    /// Returns whether the tombstone of a worker may have been cut. The worker can then return with an old incarnation.
    #[must_use]
    pub fn may_be_forgotten(&self, worker: &WorkerId) -> bool {
        self.removed.contains(worker)
    }

    /// Returns whether several processes have used a replica ID.
    #[must_use]
    pub fn is_copied(&self, replica_id: ReplicaId) -> bool {
        self.copied.contains_key(&replica_id)
    }

    /// Returns every replica ID that wrote ops, and the number of its last op.
    pub fn last_ops(&self) -> impl Iterator<Item = (ReplicaId, u64)> + '_ {
        let mut last: BTreeMap<ReplicaId, u64> = BTreeMap::new();
        for ((replica_id, _), log) in &self.logs {
            let seq = last.entry(*replica_id).or_default();
            *seq = (log.shared + log.ops.len() as u64).max(*seq);
        }
        last.into_iter()
    }

    /// Returns the ops of a replica ID in order, without those of copied processes.
    #[must_use]
    pub fn log(&self, replica_id: ReplicaId) -> &[Op] {
        self.logs.get(&(replica_id, 0)).map_or(&[], |log| &log.ops)
    }

    /// Returns the number of ops that were written.
    #[must_use]
    pub const fn written(&self) -> u64 {
        self.written
    }

    /// Returns how often the placements of a worker were expired by another replica ID than before.
    #[must_use]
    pub const fn expiry_changes(&self) -> u64 {
        self.expiries.1
    }

    /// Returns the ops that a vector counts.
    pub fn counted<'a>(
        &'a self,
        vector: &'a BTreeMap<ReplicaId, u64>,
    ) -> impl Iterator<Item = &'a Op> {
        let logs = vector
            .iter()
            .filter_map(|(replica_id, seq)| Some((self.logs.get(&(*replica_id, 0))?, *seq)));
        logs.flat_map(|(log, seq)| log.ops.iter().take(seq as usize))
    }

    /// Returns all ops.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        self.logs.values().flat_map(|log| &log.ops)
    }

    /// Returns the parent of a path that was placed.
    #[must_use]
    pub fn parent(&self, path: PathId) -> Option<PathId> {
        self.paths.parent(path)
    }

    /// Returns the 64-bit hash of the last block of a path.
    #[must_use]
    pub fn block(&self, path: PathId) -> Option<BlockHash> {
        self.paths.block(path)
    }

    /// Returns whether an incarnation of a worker accepted a path.
    #[must_use]
    pub fn was_accepted(&self, worker: &WorkerId, incarnation: &Incarnation, path: PathId) -> bool {
        self.paths.was_accepted(worker, incarnation, path)
    }

    /// Returns the incarnation of every certain worker and the coverage of its holders in a clean replica with this
    /// vector.
    ///
    /// `feeds` contains the incarnations that the replica has adopted from feeds: feed ops are not part of the vector.
    #[must_use]
    pub fn expect(
        &self,
        vector: &BTreeMap<ReplicaId, u64>,
        feeds: &BTreeMap<WorkerId, Incarnation>,
    ) -> (
        BTreeMap<WorkerId, Incarnation>,
        BTreeMap<HolderKey, Coverage>,
    ) {
        let mut incarnations = BTreeMap::new();
        let mut coverage = BTreeMap::new();
        for (worker, history) in self
            .history
            .iter()
            .filter(|(worker, _)| self.is_certain(worker))
        {
            let Some((incarnation, ops)) = history.newest(vector) else {
                continue;
            };
            let fed = feeds.get(worker).filter(|fed| *fed > incarnation);
            incarnations.insert(worker.clone(), fed.unwrap_or(incarnation).clone());
            let Some(ops) = fed.map_or(Some(ops), |fed| history.incarnation(fed)) else {
                continue;
            };
            if !incarnation.is_removed() {
                ops.cover(worker, vector, &self.paths, &mut coverage);
            }
        }
        (incarnations, coverage)
    }
}

/// Counts changes of the replica ID that expires a worker's placements.
fn count_expiry(
    (last, changes): &mut (BTreeMap<WorkerId, ReplicaId>, u64),
    replica_id: ReplicaId,
    op: &Op,
) {
    let Op::Watermark(raise) = op else { return };
    // The watermark of a reset has the timestamp of the op; that of an expiry is older.
    let is_expiry = raise.watermark.timestamp != raise.timestamp;
    if is_expiry
        && last
            .insert(raise.worker.clone(), replica_id)
            .is_some_and(|before| before != replica_id)
    {
        *changes += 1;
    }
}

#[cfg(test)]
mod tests;
