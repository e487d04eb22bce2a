//! The test oracle: a simple reference model that predicts a replica's state from its version vector.
//!
//! The oracle records every op that a gateway wrote and every prompt that a worker accepted. From the ops that a vector
//! counts, it recomputes each worker's *incarnation* (the current lifetime of its cache) and *coverage* (its cached
//! blocks). It shares no merge logic with the CRDT that it checks.
//!
//! In some cases, the vector no longer determines the state:
//!
//! - an op was lost together with its writer (rule P6),
//! - a replica ID was dropped to bound the vector's size (P10),
//! - a cloned process kept writing under the same replica ID (P12), or
//! - a removed worker's tombstone may have been dropped.
//!
//! The affected workers are *uncertain*, and the oracle only checks bounds for them: the state must reflect every op
//! that the vector counts, and contain nothing that was never written.

mod bounds;
mod history;
mod paths;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crdt::change::HolderKey;
use covey_crdt::hash::{BlockHash, PathId};
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::lane::LaneId;
use covey_crdt::op::{Op, WorkerUpdate};
use covey_crdt::timestamp::Timestamp;
use covey_mesh::node::Node;

use history::History;
use paths::Paths;

/// The blocks in one cache: the time of last use and the depth in the prompt, keyed by the prefix that the block ends.
pub type Coverage = BTreeMap<PathId, (Timestamp, u32)>;

/// The number of ops applied from each replica ID.
pub type VersionVector = BTreeMap<ReplicaId, u64>;

/// The sequence number recorded for a clone's ops. No vector reaches it, so a replica may have them but never has to.
const NOT_COUNTED: u64 = u64::MAX;

/// The number of the first process that used a replica ID. Its clones are numbered from 1.
const ORIGINAL_PROCESS: u32 = 0;

/// The ops that one process wrote under one replica ID.
#[derive(Clone, Debug, Default)]
struct Log {
    /// The number of ops inherited from the process that this one was cloned from. They are not stored in `ops`.
    shared: u64,
    ops: Vec<Op>,
}

impl Log {
    /// Returns the sequence number of the last op, or 0 if there is none.
    fn last_seq(&self) -> u64 {
        self.shared + self.ops.len() as u64
    }

    /// Returns the workers affected by the stored ops after sequence number `seq`.
    fn workers_after(&self, seq: u64) -> impl Iterator<Item = WorkerId> {
        let skipped = seq.saturating_sub(self.shared) as usize;
        self.ops.iter().skip(skipped).map(|op| op.worker().clone())
    }
}

/// A record of all written ops and accepted prompts in a run.
#[derive(Clone, Debug, Default)]
pub struct Oracle {
    /// All ops, by replica ID and process number. A replica ID has several processes if its machine was cloned.
    logs: BTreeMap<(ReplicaId, u32), Log>,
    /// For each cloned replica ID, the number of initial ops that all its processes have in common.
    copied: BTreeMap<ReplicaId, u64>,
    /// The workers whose state a version vector does not determine.
    uncertain: BTreeSet<WorkerId>,
    /// Whether equal vectors no longer imply equal states.
    is_inexact: bool,
    /// Whether replicas may drop the tombstones of removed workers in this run.
    cuts_tombstones: bool,
    /// The workers that were removed.
    removed: BTreeSet<WorkerId>,
    history: BTreeMap<WorkerId, History>,
    /// Incarnations of all feeds that were published.
    feeds: BTreeMap<WorkerId, BTreeSet<Incarnation>>,
    /// The prompts that workers have accepted.
    pub(super) paths: Paths,
    written: u64,
    expiries: ExpiryTracker,
}

impl Oracle {
    /// Creates an empty oracle. If `cuts_tombstones` is set, a worker becomes uncertain when it is removed.
    #[must_use]
    pub fn new(cuts_tombstones: bool) -> Self {
        Self {
            cuts_tombstones,
            ..Self::default()
        }
    }

    /// Records that a worker accepted the prompt with the block hashes `chain`.
    pub fn accept(&mut self, worker: &WorkerId, incarnation: &Incarnation, chain: &[BlockHash]) {
        self.paths.accept(worker, incarnation, chain);
    }

    /// Records that some replica has a KV event feed for this incarnation of `worker`.
    pub fn record_feed(&mut self, worker: &WorkerId, incarnation: &Incarnation) {
        let feeds = self.feeds.entry(worker.clone()).or_default();
        feeds.insert(incarnation.clone());
    }

    /// Returns whether a KV event feed was published for this incarnation of `worker`.
    #[must_use]
    pub fn has_feed(&self, worker: &WorkerId, incarnation: &Incarnation) -> bool {
        self.feeds
            .get(worker)
            .is_some_and(|feeds| feeds.contains(incarnation))
    }

    /// Records the ops that a node has written since the last call.
    pub fn record(&mut self, node: &Node) {
        self.record_process(node, ORIGINAL_PROCESS);
    }

    /// Records the ops that `node` has written since the last call. `process` is 0, or the number that
    /// [`Self::copy_process`] assigned to a clone. Returns those ops that update a worker's record.
    ///
    /// # Panics
    /// Panics if the node trimmed an op from its log before the op was recorded.
    pub fn record_process(&mut self, node: &Node, process: u32) -> Vec<WorkerUpdate> {
        let replica_id = node.replica_id();
        let last_seq = node.vector().seq(replica_id);
        if last_seq == 0 {
            return Vec::new();
        }

        let log = self.logs.entry((replica_id, process)).or_default();
        let recorded_seq = log.last_seq();
        if last_seq <= recorded_seq {
            return Vec::new();
        }

        let new_ops = node.own_ops(recorded_seq + 1);
        assert_eq!(
            new_ops.len() as u64,
            last_seq - recorded_seq,
            "local ops should be recorded when they are written"
        );

        let mut updates = Vec::new();
        for (seq, op) in new_ops {
            if let Op::Worker(update) = &op {
                updates.push(update.clone());
            }
            self.record_op(replica_id, process, seq, op);
        }
        updates
    }

    /// Adds an op to its worker's history and its writer's log, and notes whether it makes the worker uncertain.
    fn record_op(&mut self, replica_id: ReplicaId, process: u32, seq: u64, op: Op) {
        let worker = op.worker();

        if is_removal(&op) {
            self.removed.insert(worker.clone());
        }

        // Once a tombstone is dropped, a late op recreates the worker. The state then depends on the delivery order.
        if is_removal(&op) && self.cuts_tombstones {
            self.is_inexact = true;
            self.uncertain.insert(worker.clone());
        }

        // After a clone, the same sequence number can refer to different ops.
        if let Some(&common_ops) = self.copied.get(&replica_id)
            && seq > common_ops
        {
            self.uncertain.insert(worker.clone());
        }

        let history = self.history.entry(worker.clone()).or_default();
        let counted_seq = if process == ORIGINAL_PROCESS {
            seq
        } else {
            NOT_COUNTED
        };
        history.add(&self.paths, (replica_id, counted_seq), &op);

        self.written += 1;
        self.expiries.record(replica_id, &op);
        let log = self.logs.entry((replica_id, process)).or_default();
        log.ops.push(op);
    }

    /// Records that a process was cloned after writing `shared` ops under `replica_id`. Returns the clone's process
    /// number.
    pub fn copy_process(&mut self, replica_id: ReplicaId, shared: u64) -> u32 {
        self.is_inexact = true;
        let common_ops = self.copied.entry(replica_id).or_insert(shared);
        *common_ops = shared.min(*common_ops);

        // The clone will reuse the later sequence numbers, so ops that already have them become ambiguous.
        let all_processes = (replica_id, ORIGINAL_PROCESS)..=(replica_id, u32::MAX);
        for (_, log) in self.logs.range(all_processes.clone()) {
            self.uncertain.extend(log.workers_after(*common_ops));
        }

        // Reserve the original's number, in case that process has not written an op yet.
        self.logs.entry((replica_id, ORIGINAL_PROCESS)).or_default();
        let process = self.logs.range(all_processes).count() as u32;
        let log = Log {
            shared,
            ops: Vec::new(),
        };
        self.logs.insert((replica_id, process), log);
        process
    }

    /// Records that `node` gave up waiting for lost ops (P6). Its state may now reflect ops beyond its version vector.
    pub fn dropped_targets(&mut self, node: &Node) {
        self.is_inexact = true;

        for ((replica_id, _), log) in &self.logs {
            let applied_seq = node.vector().seq(*replica_id);
            self.uncertain.extend(log.workers_after(applied_seq));
        }
    }

    /// Records that `node` dropped replica IDs from its version vector (P10). Its state still reflects their ops.
    pub fn cut_vector(&mut self, node: &Node) {
        self.is_inexact = true;

        let highest_dropped = node.vector().watermark();
        for ((replica_id, _), log) in &self.logs {
            if *replica_id <= highest_dropped {
                self.uncertain.extend(log.workers_after(0));
            }
        }
    }

    /// Returns whether clean replicas with equal version vectors must still have equal states.
    #[must_use]
    pub const fn is_exact(&self) -> bool {
        !self.is_inexact
    }

    /// Returns whether a vector determines the state of a worker.
    #[must_use]
    pub fn is_certain(&self, worker: &WorkerId) -> bool {
        !self.uncertain.contains(worker)
    }

    /// Returns whether the worker's tombstone may have been dropped, which lets it return with an old incarnation.
    #[must_use]
    pub fn may_be_forgotten(&self, worker: &WorkerId) -> bool {
        self.cuts_tombstones && self.was_removed(worker)
    }

    /// Returns whether any gateway has ever removed the worker.
    #[must_use]
    pub fn was_removed(&self, worker: &WorkerId) -> bool {
        self.removed.contains(worker)
    }

    /// Returns whether several processes have used a replica ID.
    #[must_use]
    pub fn is_copied(&self, replica_id: ReplicaId) -> bool {
        self.copied.contains_key(&replica_id)
    }

    /// Returns every replica ID that wrote ops, with its highest sequence number.
    pub fn last_ops(&self) -> impl Iterator<Item = (ReplicaId, u64)> + '_ {
        let mut last: BTreeMap<ReplicaId, u64> = BTreeMap::new();
        for ((replica_id, _), log) in &self.logs {
            let seq = last.entry(*replica_id).or_default();
            *seq = log.last_seq().max(*seq);
        }
        last.into_iter()
    }

    /// Returns the ops that the original process wrote under `replica_id`, in order.
    #[must_use]
    pub fn log(&self, replica_id: ReplicaId) -> &[Op] {
        self.logs
            .get(&(replica_id, ORIGINAL_PROCESS))
            .map_or(&[], |log| &log.ops)
    }

    /// Returns the number of ops that were written.
    #[must_use]
    pub const fn written(&self) -> u64 {
        self.written
    }

    /// Returns how often the job of expiring a worker's idle blocks moved to a different replica ID.
    #[must_use]
    pub const fn expiry_changes(&self) -> u64 {
        self.expiries.handovers
    }

    /// Returns the ops that a vector counts.
    pub fn counted<'a>(&'a self, vector: &'a VersionVector) -> impl Iterator<Item = &'a Op> {
        let entries = vector.iter();
        entries.flat_map(|(replica_id, seq)| self.log(*replica_id).iter().take(*seq as usize))
    }

    /// Returns all ops.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        self.logs.values().flat_map(|log| &log.ops)
    }

    /// Returns the hash of the last block in `path`.
    #[must_use]
    pub fn block(&self, path: PathId) -> Option<BlockHash> {
        self.paths.block(path)
    }

    /// Predicts the incarnations and the coverage of a replica that has applied exactly the ops in `vector`. Uncertain
    /// workers are omitted.
    ///
    /// `feeds` holds the incarnations that the replica adopted from KV event feeds, whose ops the vector does not
    /// count.
    #[must_use]
    pub fn expected_state(
        &self,
        vector: &VersionVector,
        feeds: &BTreeMap<WorkerId, Incarnation>,
    ) -> (
        BTreeMap<WorkerId, Incarnation>,
        BTreeMap<HolderKey, Coverage>,
    ) {
        let mut incarnations = BTreeMap::new();
        let mut coverage = BTreeMap::new();

        for (worker, history) in &self.history {
            if !self.is_certain(worker) {
                continue;
            }
            let Some(from_ops) = history.newest(vector) else {
                continue;
            };

            let incarnation = match feeds.get(worker) {
                Some(from_feed) if from_feed > from_ops => from_feed,
                _ => from_ops,
            };
            incarnations.insert(worker.clone(), incarnation.clone());

            if !from_ops.is_removed()
                && let Some(ops) = history.incarnations.get(incarnation)
            {
                ops.collect_coverage(worker, vector, &self.paths, &mut coverage);
            }
        }
        (incarnations, coverage)
    }
}

/// Returns the key of a worker's only holder in a keyspace. Coverage from routed requests has no lanes.
pub(super) fn holder_key(worker: &WorkerId, keyspace: &Arc<Keyspace>) -> HolderKey {
    HolderKey {
        worker: worker.clone(),
        keyspace: Arc::clone(keyspace),
        lane: LaneId::PLAIN,
    }
}

fn is_removal(op: &Op) -> bool {
    matches!(op, Op::Worker(update) if update.incarnation.is_removed())
}

/// Tracks which replica ID expires each worker's idle blocks.
#[derive(Clone, Debug, Default)]
struct ExpiryTracker {
    last_writers: BTreeMap<WorkerId, ReplicaId>,
    /// How often an expiry came from a different replica ID than the worker's previous one.
    handovers: u64,
}

impl ExpiryTracker {
    /// Records `op` if it is an expiry.
    fn record(&mut self, writer: ReplicaId, op: &Op) {
        let Op::Watermark(raise) = op else { return };

        // A cache reset evicts everything up to the op's timestamp, whereas an expiry uses an older cutoff.
        let is_reset = raise.watermark.timestamp == raise.timestamp;
        if is_reset {
            return;
        }

        let previous = self.last_writers.insert(raise.worker.clone(), writer);
        if previous.is_some_and(|previous| previous != writer) {
            self.handovers += 1;
        }
    }
}

#[cfg(test)]
mod tests;
