//! The directory: from depth and tag of a listed block to its run.
//!
//! An entry has 8 bytes and can be a false match, so callers compare the block in the run.

use hashbrown::HashTable;

use crate::hash::BlockHash;
use crate::state::address::{RunId, tag};
use crate::table::mix;

/// Runs by the keys of their listed blocks. The table grows without reading any run.
#[derive(Clone, Debug, Default)]
pub(super) struct Directory(HashTable<(u32, RunId)>);

fn key(depth: u32, tag: u32) -> u32 {
    mix(u64::from(depth) << 32 | u64::from(tag)) as u32
}

fn spread(key: u32) -> u64 {
    u64::from(key) << 32 | u64::from(key)
}

impl Directory {
    pub(super) fn insert(&mut self, run: RunId, blocks: impl Iterator<Item = (u32, BlockHash)>) {
        for key in blocks.map(|(depth, hash)| key(depth, tag(hash))) {
            self.0
                .insert_unique(spread(key), (key, run), |(key, _)| spread(*key));
        }
    }

    pub(super) fn remove(&mut self, run: RunId, blocks: impl Iterator<Item = (u32, BlockHash)>) {
        for key in blocks.map(|(depth, hash)| key(depth, tag(hash))) {
            self.0
                .find_entry(spread(key), |entry| *entry == (key, run))
                .expect("the block is listed")
                .remove();
        }
    }

    /// Returns a run that lists a block with this depth and tag, and for which `is_right` holds.
    pub(super) fn find(
        &self,
        depth: u32,
        tag: u32,
        is_right: impl Fn(RunId) -> bool,
    ) -> Option<RunId> {
        let key = key(depth, tag);
        self.0
            .find(spread(key), |(other, run)| *other == key && is_right(*run))
            .map(|(_, run)| *run)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}
