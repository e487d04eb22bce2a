//! A prefix tree of every prompt that any worker has accepted.
//!
//! A *path* is a node of the tree: one block together with the prefix before it. Paths are numbered consecutively, so a
//! bitset can record which of them each *incarnation* (one lifetime of a worker's cache) accepted.

use std::collections::{BTreeMap, HashMap};

use covey_crdt::hash::{BlockHash, PathId};
use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_crdt::timestamp::{LruRank, Timestamp};

/// A path's index in [`Paths`].
pub(super) type PathNumber = u32;

/// The parent of a prompt's first block. The root is not stored as a path.
pub(super) const ROOT: PathNumber = PathNumber::MAX;

/// A node of the prefix tree. A prompt's first block has depth 1.
#[derive(Clone, Copy, Debug)]
pub(super) struct Path {
    pub(super) id: PathId,
    pub(super) parent: PathNumber,
    pub(super) depth: u32,
    block: BlockHash,
}

impl Path {
    /// Returns the last block's position in the eviction order, if it was used at `timestamp`.
    pub(super) const fn rank(self, timestamp: Timestamp) -> LruRank {
        let depth = self.depth;
        LruRank { timestamp, depth }
    }
}

/// The prefix tree. The hash map is never iterated, so its order cannot affect determinism.
#[derive(Clone, Debug, Default)]
pub(crate) struct Paths {
    numbers: HashMap<PathId, PathNumber>,
    paths: Vec<Path>,
    /// The paths that each incarnation accepted.
    accepted: BTreeMap<WorkerId, BTreeMap<Incarnation, PathSet>>,
}

impl Paths {
    /// Adds every prefix of `chain` to the tree, and marks it as accepted by this incarnation of `worker`.
    pub(super) fn accept(
        &mut self,
        worker: &WorkerId,
        incarnation: &Incarnation,
        chain: &[BlockHash],
    ) {
        let incarnations = self.accepted.entry(worker.clone()).or_default();
        let accepted = incarnations.entry(incarnation.clone()).or_default();

        let mut id = PathId::ROOT;
        let mut parent = ROOT;
        for (depth, &block) in (1..).zip(chain) {
            id = id.child(block);
            let next_number = self.paths.len() as PathNumber;
            let number = *self.numbers.entry(id).or_insert(next_number);
            if number == next_number {
                self.paths.push(Path {
                    id,
                    parent,
                    depth,
                    block,
                });
            }

            accepted.insert(number);
            parent = number;
        }
    }

    /// Returns a path's number, or `None` if no worker accepted the path.
    pub(super) fn number(&self, path: PathId) -> Option<PathNumber> {
        self.numbers.get(&path).copied()
    }

    /// Returns the path with this number, which must not be [`ROOT`].
    pub(super) fn get(&self, number: PathNumber) -> &Path {
        &self.paths[number as usize]
    }

    /// Returns a path followed by its ancestors, excluding the root.
    pub(super) fn ancestors(
        &self,
        number: PathNumber,
    ) -> impl Iterator<Item = (PathNumber, &Path)> {
        let lookup = |number: PathNumber| (number != ROOT).then(|| (number, self.get(number)));
        std::iter::successors(lookup(number), move |(_, path)| lookup(path.parent))
    }

    /// Returns the path that is one block shorter, or `None` if `path` is unknown.
    pub(crate) fn parent(&self, path: PathId) -> Option<PathId> {
        let parent = self.get(self.number(path)?).parent;
        Some(if parent == ROOT {
            PathId::ROOT
        } else {
            self.get(parent).id
        })
    }

    /// Returns the hash of a path's last block.
    pub(super) fn block(&self, path: PathId) -> Option<BlockHash> {
        Some(self.get(self.number(path)?).block)
    }

    /// Returns whether the engine process with this boot ID accepted `path`, in any incarnation of `worker`.
    pub(crate) fn was_accepted_by(
        &self,
        worker: &WorkerId,
        boot_id: &BootId,
        path: PathId,
    ) -> bool {
        let mut incarnations = self.accepted.get(worker).into_iter().flatten();
        incarnations.any(|(incarnation, _)| {
            incarnation.boot_id == *boot_id && self.was_accepted(worker, incarnation, path)
        })
    }

    /// Returns whether this incarnation of `worker` accepted a prompt that starts with `path`.
    pub(crate) fn was_accepted(
        &self,
        worker: &WorkerId,
        incarnation: &Incarnation,
        path: PathId,
    ) -> bool {
        let Some(number) = self.number(path) else {
            return false;
        };

        self.accepted
            .get(worker)
            .and_then(|incarnations| incarnations.get(incarnation))
            .is_some_and(|accepted| accepted.contains(number))
    }
}

/// A growable bitset of path numbers.
#[derive(Clone, Debug, Default)]
struct PathSet(Vec<u64>);

impl PathSet {
    fn insert(&mut self, number: PathNumber) {
        let index = (number / u64::BITS) as usize;
        if self.0.len() <= index {
            self.0.resize(index + 1, 0);
        }
        self.0[index] |= 1 << (number % u64::BITS);
    }

    fn contains(&self, number: PathNumber) -> bool {
        let index = (number / u64::BITS) as usize;
        let mask = 1 << (number % u64::BITS);
        self.0.get(index).is_some_and(|word| word & mask != 0)
    }
}
