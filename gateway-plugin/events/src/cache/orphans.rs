//! Orphans: blocks that an engine reported before their parents.
//!
//! The hash by which gateways identify a block (its *mesh hash*) is chained to its parent's, so an orphan cannot be
//! hashed yet. Its tokens wait here until the parent's mesh hash is known. Storage is bounded, and a block that does
//! not fit stays without a mesh hash.

use std::collections::BTreeSet;

use covey_crdt::table::Table;

use super::super::event::ExtraKey;

/// The maximum number of orphans per engine.
pub(super) const ORPHANS_MAX: usize = 1 << 16;
/// The maximum number of tokens across all orphans, which amounts to 16 MiB.
const ORPHAN_TOKENS_MAX: usize = 1 << 22;

/// The inputs for computing a block's mesh hash later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Orphan {
    /// The hash that the engine reported for the parent block.
    pub(super) parent: u64,
    pub(super) tokens: Box<[u32]>,
    pub(super) extra: Option<ExtraKey>,
}

/// One engine's orphans, keyed by the hashes that the engine reported.
#[derive(Clone, Debug, Default)]
pub(super) struct Orphans {
    by_hash: Table<u64, Orphan>,
    /// The orphans that are waiting for each parent.
    by_parent: Table<u64, BTreeSet<u64>>,
    /// The total number of tokens in all orphans.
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

    /// Adds or replaces an orphan. Returns `false` if it would exceed the orphan limit or the token limit.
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

    /// Removes and returns the orphans with this parent, sorted by hash.
    pub(super) fn take_children(&mut self, parent: u64) -> Vec<(u64, Orphan)> {
        let children = self.by_parent.get(&parent).cloned().unwrap_or_default();
        children
            .into_iter()
            .filter_map(|child| Some((child, self.remove(child)?)))
            .collect()
    }

    /// Returns all orphans, sorted by hash.
    pub(super) fn sorted(&self) -> Vec<(u64, &Orphan)> {
        let mut orphans: Vec<_> = self
            .by_hash
            .iter()
            .map(|(hash, orphan)| (*hash, orphan))
            .collect();
        orphans.sort_unstable_by_key(|(hash, _)| *hash);
        orphans
    }
}
