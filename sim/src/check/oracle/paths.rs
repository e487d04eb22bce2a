//! All paths that were placed, with parent, depth, last block, and the incarnations that accepted them.

use std::collections::{BTreeMap, HashMap};

use covey_crdt::hash::{BlockHash, PathId};
use covey_crdt::id::{Incarnation, WorkerId};

/// Number of a path.
pub(super) type PathNumber = u32;

/// Number of the root, which is not a path.
pub(super) const ROOT: PathNumber = PathNumber::MAX;

#[derive(Clone, Copy, Debug)]
pub(super) struct Path {
    pub(super) id: PathId,
    pub(super) parent: PathNumber,
    pub(super) depth: u32,
    block: BlockHash,
}

/// All paths. The hash map is never iterated, so its order has no effect.
#[derive(Clone, Debug, Default)]
pub(super) struct Paths {
    numbers: HashMap<PathId, PathNumber>,
    paths: Vec<Path>,
    /// Accepted paths of each incarnation, as bits.
    accepted: BTreeMap<WorkerId, BTreeMap<Incarnation, Vec<u64>>>,
}

impl Paths {
    pub(super) fn accept(
        &mut self,
        worker: &WorkerId,
        incarnation: &Incarnation,
        chain: &[BlockHash],
    ) {
        if !self.accepted.contains_key(worker) {
            self.accepted.insert(worker.clone(), BTreeMap::new());
        }
        let incarnations = self.accepted.get_mut(worker).expect("inserted above");
        if !incarnations.contains_key(incarnation) {
            incarnations.insert(incarnation.clone(), Vec::new());
        }
        let bits = incarnations.get_mut(incarnation).expect("inserted above");
        let (mut id, mut parent) = (PathId::ROOT, ROOT);
        for (depth, block) in (1..).zip(chain) {
            id = id.child(*block);
            let new = self.paths.len() as PathNumber;
            let number = *self.numbers.entry(id).or_insert(new);
            if number == new {
                self.paths.push(Path {
                    id,
                    parent,
                    depth,
                    block: *block,
                });
            }
            let word = number as usize / 64;
            if bits.len() <= word {
                bits.resize(word + 1, 0);
            }
            bits[word] |= 1 << (number % 64);
            parent = number;
        }
    }

    pub(super) fn number(&self, path: PathId) -> Option<PathNumber> {
        self.numbers.get(&path).copied()
    }

    /// Returns a path that is not the root.
    pub(super) fn get(&self, number: PathNumber) -> &Path {
        &self.paths[number as usize]
    }

    /// Returns the paths from the given one up to the root, deepest first.
    pub(super) fn upwards(&self, number: PathNumber) -> impl Iterator<Item = (PathNumber, &Path)> {
        let above = |number: PathNumber| (number != ROOT).then(|| (number, self.get(number)));
        std::iter::successors(above(number), move |(_, path)| above(path.parent))
    }

    pub(super) fn parent(&self, path: PathId) -> Option<PathId> {
        let parent = self.get(self.number(path)?).parent;
        Some(if parent == ROOT {
            PathId::ROOT
        } else {
            self.get(parent).id
        })
    }

    pub(super) fn block(&self, path: PathId) -> Option<BlockHash> {
        Some(self.get(self.number(path)?).block)
    }

    pub(super) fn was_accepted(
        &self,
        worker: &WorkerId,
        incarnation: &Incarnation,
        path: PathId,
    ) -> bool {
        let bits = self
            .accepted
            .get(worker)
            .and_then(|incarnations| incarnations.get(incarnation));
        let (Some(bits), Some(number)) = (bits, self.number(path)) else {
            return false;
        };
        bits.get(number as usize / 64)
            .is_some_and(|word| word >> (number % 64) & 1 == 1)
    }
}
