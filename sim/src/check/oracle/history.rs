//! All ops about one worker, sorted so that the effect of the ops that a vector counts can be computed.
//!
//! Coverage is computed in the simplest way: touches from the newest to the oldest, each from the root to its tip,
//! until the holder is full or the watermark is reached.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crdt::change::HolderKey;
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::lane::LaneId;
use covey_crdt::op::Op;
use covey_crdt::timestamp::{Rank, Timestamp, Watermark};

use super::Coverage;
use super::paths::{PathNumber, Paths, ROOT};

/// Replica ID and number of an op.
pub(super) type Source = (ReplicaId, u64);

/// Number of ops per replica ID.
pub(super) type Counts = BTreeMap<ReplicaId, u64>;

fn counts(vector: &Counts, (replica_id, seq): Source) -> bool {
    vector
        .get(&replica_id)
        .is_some_and(|applied| *applied >= seq)
}

/// Ops about one worker, by incarnation.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    incarnations: BTreeMap<Incarnation, IncarnationHistory>,
}

/// Ops about one incarnation of a worker.
#[derive(Clone, Debug, Default)]
pub(super) struct IncarnationHistory {
    /// The first op of each replica ID with this incarnation.
    first: BTreeMap<ReplicaId, u64>,
    capacities: Vec<(u64, Source)>,
    holders: BTreeMap<Arc<Keyspace>, HolderHistory>,
}

/// Ops about one holder.
#[derive(Clone, Debug, Default)]
pub(super) struct HolderHistory {
    watermarks: Vec<(Rank, Source)>,
    touches: BTreeMap<Timestamp, Vec<(PathNumber, Source)>>,
}

impl History {
    /// Records an op.
    pub(super) fn add(&mut self, paths: &Paths, source: Source, op: &Op) {
        let incarnation = match op {
            Op::Touch(touch) => &touch.incarnation,
            Op::Watermark(raise) => &raise.incarnation,
            Op::Worker(update) => &update.incarnation,
        };
        if !self.incarnations.contains_key(incarnation) {
            self.incarnations
                .insert(incarnation.clone(), IncarnationHistory::default());
        }
        self.incarnations
            .get_mut(incarnation)
            .expect("inserted above")
            .add(paths, source, op);
    }

    /// Returns the newest incarnation that the vector counts.
    pub(super) fn newest(&self, vector: &Counts) -> Option<(&Incarnation, &IncarnationHistory)> {
        let is_counted = |ops: &IncarnationHistory| {
            ops.first
                .iter()
                .any(|(replica_id, seq)| counts(vector, (*replica_id, *seq)))
        };
        self.incarnations
            .iter()
            .rev()
            .find(|(_, ops)| is_counted(ops))
    }

    /// Returns the ops about an incarnation.
    pub(super) fn incarnation(&self, incarnation: &Incarnation) -> Option<&IncarnationHistory> {
        self.incarnations.get(incarnation)
    }
}

impl IncarnationHistory {
    fn add(&mut self, paths: &Paths, source: Source, op: &Op) {
        self.first.entry(source.0).or_insert(source.1);
        match op {
            Op::Touch(touch) => {
                // A path that no worker accepted violates I6 and covers nothing here.
                if let Some(number) = paths.number(touch.tip.path) {
                    let holder = self.holders.entry(Arc::clone(&touch.keyspace)).or_default();
                    holder
                        .touches
                        .entry(touch.timestamp)
                        .or_default()
                        .push((number, source));
                }
            }
            Op::Watermark(raise) => {
                self.holders
                    .entry(Arc::clone(&raise.keyspace))
                    .or_default()
                    .watermarks
                    .push((raise.watermark, source));
            }
            Op::Worker(update) => self
                .capacities
                .extend(update.capacity_tokens.map(|tokens| (tokens, source))),
        }
    }

    /// Adds the exact coverage of every holder of this incarnation.
    pub(super) fn cover(
        &self,
        worker: &WorkerId,
        vector: &Counts,
        paths: &Paths,
        coverage: &mut BTreeMap<HolderKey, Coverage>,
    ) {
        let counted = self
            .capacities
            .iter()
            .filter(|(_, source)| counts(vector, *source));
        let capacity = counted.map(|(tokens, _)| *tokens).min();
        for (keyspace, holder) in &self.holders {
            let blocks = holder.cover(vector, paths, keyspace.capacity_blocks(capacity) as usize);
            if !blocks.is_empty() {
                let (worker, keyspace) = (worker.clone(), Arc::clone(keyspace));
                coverage.insert(
                    HolderKey {
                        worker,
                        keyspace,
                        lane: LaneId::PLAIN,
                    },
                    blocks,
                );
            }
        }
    }

    /// Returns the ops about a holder.
    pub(super) fn holder(&self, keyspace: &Arc<Keyspace>) -> Option<&HolderHistory> {
        self.holders.get(keyspace)
    }

    /// Returns all holders with ops.
    pub(super) fn keyspaces(&self) -> impl Iterator<Item = &Arc<Keyspace>> {
        self.holders.keys()
    }
}

impl HolderHistory {
    fn cover(&self, vector: &Counts, paths: &Paths, capacity: usize) -> Coverage {
        let watermarks = self
            .watermarks
            .iter()
            .filter(|(_, source)| counts(vector, *source));
        let watermark = watermarks
            .map(|(rank, _)| *rank)
            .max()
            .unwrap_or(Rank::LOWEST);
        let mut seen = BTreeSet::new();
        let mut blocks = Coverage::new();
        for (timestamp, touches) in self.touches.iter().rev() {
            for (tip, _) in touches.iter().filter(|(_, source)| counts(vector, *source)) {
                let mut path = Vec::new();
                let mut at = *tip;
                // A newer touch has covered everything between its blocks and the root.
                while at != ROOT && seen.insert(at) {
                    path.push(at);
                    at = paths.get(at).parent;
                }
                for number in path.into_iter().rev() {
                    let path = paths.get(number);
                    let rank = Rank {
                        timestamp: *timestamp,
                        depth: path.depth,
                    };
                    if rank <= watermark || blocks.len() == capacity {
                        return blocks;
                    }
                    blocks.insert(path.id, (*timestamp, path.depth));
                }
            }
        }
        blocks
    }

    /// Returns a block that no touch with its timestamp covered.
    pub(super) fn invented(&self, paths: &Paths, blocks: &Coverage) -> Option<String> {
        let mut by_timestamp: BTreeMap<Timestamp, BTreeSet<PathNumber>> = BTreeMap::new();
        for (path, (timestamp, depth)) in blocks {
            let covered = by_timestamp.entry(*timestamp).or_insert_with(|| {
                let tips = self.touches.get(timestamp).into_iter().flatten();
                tips.flat_map(|(tip, _)| paths.upwards(*tip))
                    .map(|(number, _)| number)
                    .collect()
            });
            if !paths
                .number(*path)
                .is_some_and(|number| covered.contains(&number))
            {
                return Some(format!(
                    "{path:?} at depth {depth} with {timestamp:?}, but no such touch"
                ));
            }
        }
        None
    }

    /// Returns a block above the watermark that the vector counts and the coverage does not contain.
    pub(super) fn missing(
        &self,
        paths: &Paths,
        vector: &Counts,
        watermark: Watermark,
        blocks: &Coverage,
    ) -> Option<String> {
        for (timestamp, touches) in self
            .touches
            .iter()
            .rev()
            .take_while(|(timestamp, _)| **timestamp >= watermark.timestamp)
        {
            for (tip, source) in touches.iter().filter(|(_, source)| counts(vector, *source)) {
                for (_, path) in paths.upwards(*tip) {
                    let is_above = Rank {
                        timestamp: *timestamp,
                        depth: path.depth,
                    } > watermark;
                    if is_above
                        && blocks
                            .get(&path.id)
                            .is_none_or(|(held, _)| held < timestamp)
                    {
                        return Some(format!(
                            "{:?} at depth {} of op {} of {:?}",
                            path.id, path.depth, source.1, source.0
                        ));
                    }
                }
            }
        }
        None
    }
}
