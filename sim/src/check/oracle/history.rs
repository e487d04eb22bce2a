//! Every op ever written about one worker, indexed so that its state can be recomputed for any version vector.
//!
//! Ops are grouped by *incarnation* (one lifetime of the worker's cache) and then by *holder* (the cache for one
//! keyspace). A *placement* marks all blocks of a prompt as used, from the first to the *tip*. A block's timestamp and
//! depth give its *rank* in the eviction order, and a *watermark* evicts every block at or below a rank. The blocks
//! that remain are the holder's *coverage*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crdt::change::HolderKey;
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::op::Op;
use covey_crdt::timestamp::{LruRank, Timestamp, Watermark};

use super::paths::{PathNumber, Paths, ROOT};
use super::{Coverage, VersionVector, holder_key};

/// Identifies an op by its writer's replica ID and its sequence number.
pub(super) type OpId = (ReplicaId, u64);

/// Returns whether a replica with this version vector has applied the op.
fn is_counted(vector: &VersionVector, (replica_id, seq): OpId) -> bool {
    vector
        .get(&replica_id)
        .is_some_and(|applied| *applied >= seq)
}

/// Ops about one worker, by incarnation.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    pub(super) incarnations: BTreeMap<Incarnation, IncarnationHistory>,
}

/// Ops about one incarnation of a worker.
#[derive(Clone, Debug, Default)]
pub(super) struct IncarnationHistory {
    /// The sequence number of each writer's first op about this incarnation.
    first_seqs: BTreeMap<ReplicaId, u64>,
    /// Every reported cache capacity, in tokens.
    capacities: Vec<(u64, OpId)>,
    pub(super) holders: BTreeMap<Arc<Keyspace>, HolderHistory>,
}

/// Ops about one holder.
#[derive(Clone, Debug, Default)]
pub(super) struct HolderHistory {
    watermarks: Vec<(LruRank, OpId)>,
    /// The tip of every placement, by timestamp.
    placements: BTreeMap<Timestamp, Vec<(PathNumber, OpId)>>,
}

impl History {
    /// Records an op under the incarnation that it refers to.
    pub(super) fn add(&mut self, paths: &Paths, op_id: OpId, op: &Op) {
        let incarnation = match op {
            Op::Placement(placement) => &placement.incarnation,
            Op::Watermark(raise) => &raise.incarnation,
            Op::Worker(update) => &update.incarnation,
        };

        let history = self.incarnations.entry(incarnation.clone()).or_default();
        history.add(paths, op_id, op);
    }

    /// Returns the newest incarnation for which `vector` counts at least one op.
    pub(super) fn newest(&self, vector: &VersionVector) -> Option<&Incarnation> {
        let (incarnation, _) = self.incarnations.iter().rfind(|(_, history)| {
            let mut first_ops = history.first_seqs.iter();
            first_ops.any(|(&replica_id, &seq)| is_counted(vector, (replica_id, seq)))
        })?;
        Some(incarnation)
    }
}

impl IncarnationHistory {
    /// Records a placement or watermark under its holder, and a capacity for the whole incarnation.
    fn add(&mut self, paths: &Paths, op_id: OpId, op: &Op) {
        let (replica_id, seq) = op_id;
        self.first_seqs.entry(replica_id).or_insert(seq);

        match op {
            Op::Placement(placement) => {
                // Ignore prompts that no worker accepted. The checker for I6 (no phantom blocks) reports them.
                let Some(tip) = paths.number(placement.tip.path) else {
                    return;
                };
                let keyspace = Arc::clone(&placement.keyspace);
                let holder = self.holders.entry(keyspace).or_default();
                let placements = holder.placements.entry(placement.timestamp).or_default();
                placements.push((tip, op_id));
            }
            Op::Watermark(raise) => {
                let holder = self.holders.entry(Arc::clone(&raise.keyspace)).or_default();
                holder.watermarks.push((raise.watermark, op_id));
            }
            Op::Worker(update) => {
                if let Some(tokens) = update.capacity_tokens {
                    self.capacities.push((tokens, op_id));
                }
            }
        }
    }

    /// Computes each holder's blocks from the ops that `vector` counts, and adds the non-empty holders to `coverage`.
    pub(super) fn collect_coverage(
        &self,
        worker: &WorkerId,
        vector: &VersionVector,
        paths: &Paths,
        coverage: &mut BTreeMap<HolderKey, Coverage>,
    ) {
        // Within an incarnation, the smallest reported capacity wins.
        let capacity_tokens = counted_values(&self.capacities, vector).min();

        for (keyspace, holder) in &self.holders {
            let capacity_blocks = keyspace.capacity_blocks(capacity_tokens) as usize;
            let blocks = holder.coverage(vector, paths, capacity_blocks);
            if !blocks.is_empty() {
                coverage.insert(holder_key(worker, keyspace), blocks);
            }
        }
    }
}

impl HolderHistory {
    /// Computes the content of an LRU cache after the ops that `vector` counts.
    ///
    /// Visits the placements from newest to oldest, each from its first block to its tip, until the cache is full or the
    /// watermark is reached.
    fn coverage(&self, vector: &VersionVector, paths: &Paths, capacity_blocks: usize) -> Coverage {
        let watermark = counted_values(&self.watermarks, vector)
            .max()
            .unwrap_or(LruRank::LOWEST);

        let mut visited = BTreeSet::new();
        let mut blocks = Coverage::new();
        for (&timestamp, placements) in self.placements.iter().rev() {
            for tip in counted_values(placements, vector) {
                // Walk towards the root. If a newer placement visited a block, it also visited the prefix before it.
                let mut new_blocks = Vec::new();
                let mut current = tip;
                while current != ROOT && visited.insert(current) {
                    new_blocks.push(current);
                    current = paths.get(current).parent;
                }

                for number in new_blocks.into_iter().rev() {
                    let path = paths.get(number);
                    if path.rank(timestamp) <= watermark || blocks.len() == capacity_blocks {
                        return blocks;
                    }
                    blocks.insert(path.id, (timestamp, path.depth));
                }
            }
        }
        blocks
    }

    /// Describes the first of `blocks` that was never placed at the timestamp recorded for it.
    pub(super) fn find_phantom(&self, paths: &Paths, blocks: &Coverage) -> Option<String> {
        // Many blocks have the same timestamp, so memoize the placed blocks.
        let mut placed_by_timestamp = BTreeMap::new();

        for (path, (timestamp, depth)) in blocks {
            let placed = placed_by_timestamp
                .entry(*timestamp)
                .or_insert_with(|| self.placed_at(paths, *timestamp));
            let was_placed = paths
                .number(*path)
                .is_some_and(|number| placed.contains(&number));
            if !was_placed {
                return Some(format!(
                    "{path:?} at depth {depth} with {timestamp:?}, but no such placement was written"
                ));
            }
        }
        None
    }

    /// Returns all blocks that were placed at `timestamp`.
    fn placed_at(&self, paths: &Paths, timestamp: Timestamp) -> BTreeSet<PathNumber> {
        let placements = self.placements.get(&timestamp).into_iter().flatten();
        placements
            .flat_map(|(tip, _)| paths.ancestors(*tip))
            .map(|(number, _)| number)
            .collect()
    }

    /// Describes a block that `blocks` lacks, or has with too old a timestamp, although `vector` counts a placement that
    /// ranks the block above `watermark`.
    pub(super) fn find_missing(
        &self,
        paths: &Paths,
        vector: &VersionVector,
        watermark: Watermark,
        blocks: &Coverage,
    ) -> Option<String> {
        for (&timestamp, placements) in self.placements.range(watermark.timestamp..).rev() {
            for &(tip, op_id) in placements {
                if !is_counted(vector, op_id) {
                    continue;
                }

                for (_, path) in paths.ancestors(tip) {
                    let recorded = blocks.get(&path.id);
                    let is_missing = recorded.is_none_or(|(used, _)| *used < timestamp);
                    if is_missing && path.rank(timestamp) > watermark {
                        let (replica_id, seq) = op_id;
                        return Some(format!(
                            "{:?} at depth {} of op {seq} of {replica_id:?}",
                            path.id, path.depth
                        ));
                    }
                }
            }
        }
        None
    }
}

/// Returns the values that were written by ops that `vector` counts.
fn counted_values<T: Copy>(
    entries: &[(T, OpId)],
    vector: &VersionVector,
) -> impl Iterator<Item = T> {
    entries
        .iter()
        .filter(|(_, op_id)| is_counted(vector, *op_id))
        .map(|(value, _)| *value)
}
