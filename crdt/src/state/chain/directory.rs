//! The chain store's hash index. Given a block's depth and *tag* (32 bits of its hash), the directory finds the run
//! that contains the block.
//!
//! An entry takes only 8 bytes, so false positives are possible. Callers must verify each match against the run.

use hashbrown::HashTable;

use crate::hash::BlockHash;
use crate::state::address::{RunId, tag};
use crate::table::mix;

/// A multimap from block keys to runs. Each entry stores its key, so the table can grow without reading any run.
#[derive(Clone, Debug, Default)]
pub(super) struct Directory(HashTable<(u32, RunId)>);

/// Combines a block's depth and tag into its directory key.
fn key(depth: u32, tag: u32) -> u32 {
    mix(u64::from(depth) << 32 | u64::from(tag)) as u32
}

/// Widens a key to a table hash. hashbrown uses both the lowest and the highest bits, so the key fills both halves.
fn table_hash(key: u32) -> u64 {
    u64::from(key) << 32 | u64::from(key)
}

impl Directory {
    /// Adds entries for blocks in `run`, given as `(depth, hash)` pairs.
    pub(super) fn insert(&mut self, run: RunId, blocks: impl Iterator<Item = (u32, BlockHash)>) {
        for key in blocks.map(|(depth, hash)| key(depth, tag(hash))) {
            self.0
                .insert_unique(table_hash(key), (key, run), |(key, _)| table_hash(*key));
        }
    }

    /// Removes entries that were added with [`Self::insert`].
    pub(super) fn remove(&mut self, run: RunId, blocks: impl Iterator<Item = (u32, BlockHash)>) {
        for key in blocks.map(|(depth, hash)| key(depth, tag(hash))) {
            self.0
                .find_entry(table_hash(key), |entry| *entry == (key, run))
                .expect("the block should be in the directory")
                .remove();
        }
    }

    /// Returns a run that has an entry for this depth and tag, and that `is_match` accepts.
    pub(super) fn find(
        &self,
        depth: u32,
        tag: u32,
        is_match: impl Fn(RunId) -> bool,
    ) -> Option<RunId> {
        let key = key(depth, tag);
        self.0
            .find(table_hash(key), |(entry_key, run)| {
                *entry_key == key && is_match(*run)
            })
            .map(|(_, run)| *run)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}
