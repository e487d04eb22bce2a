//! Blocks that need the names of their parents.
//!
//! The number of orphans and their tokens are bounded. A block that does not fit gets no name.

use std::collections::BTreeSet;

use covey_crdt::table::Table;

use super::super::event::ExtraKey;

/// Maximum number of orphans of an engine.
pub(super) const ORPHANS_MAX: usize = 1 << 16;
/// Maximum number of tokens of all orphans: 16 MiB.
const ORPHAN_TOKENS_MAX: usize = 1 << 22;

/// The data that a name is computed from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Orphan {
    pub(super) parent: u64,
    pub(super) tokens: Box<[u32]>,
    pub(super) extra: Option<ExtraKey>,
}

/// Orphans by the engine's hashes.
#[derive(Clone, Debug, Default)]
pub(super) struct Orphans {
    by_hash: Table<u64, Orphan>,
    by_parent: Table<u64, BTreeSet<u64>>,
    tokens: usize,
}

impl Orphans {
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.by_hash.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_hash.is_empty()
    }

    /// Stores an orphan. Returns `false` if there is no room.
    pub(super) fn insert(&mut self, hash: u64, orphan: Orphan) -> bool {
        self.remove(hash);
        if self.by_hash.len() >= ORPHANS_MAX
            || self.tokens + orphan.tokens.len() > ORPHAN_TOKENS_MAX
        {
            return false;
        }
        self.tokens += orphan.tokens.len();
        self.by_parent
            .entry(orphan.parent)
            .or_default()
            .insert(hash);
        self.by_hash.insert(hash, orphan);
        true
    }

    pub(super) fn remove(&mut self, hash: u64) -> Option<Orphan> {
        let orphan = self.by_hash.remove(&hash)?;
        self.tokens -= orphan.tokens.len();
        if let Some(children) = self.by_parent.get_mut(&orphan.parent) {
            children.remove(&hash);
            if children.is_empty() {
                self.by_parent.remove(&orphan.parent);
            }
        }
        Some(orphan)
    }

    /// Removes and returns the orphans with this parent, in the order of their hashes.
    pub(super) fn take_children(&mut self, parent: u64) -> Vec<(u64, Orphan)> {
        let children = self.by_parent.get(&parent).cloned().unwrap_or_default();
        children
            .into_iter()
            .filter_map(|child| Some((child, self.remove(child)?)))
            .collect()
    }

    /// Returns all orphans in the order of their hashes.
    pub(super) fn sorted(&self) -> Vec<(u64, &Orphan)> {
        let mut all: Vec<_> = self
            .by_hash
            .iter()
            .map(|(hash, orphan)| (*hash, orphan))
            .collect();
        all.sort_unstable_by_key(|(hash, _)| *hash);
        all
    }
}
