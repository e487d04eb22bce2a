//! [`AnnouncedHashes`] holds the hashes of the pending prompts at one worker, which the mesh sends with the load.
//!
//! Every request changes the list, but the mesh reads it only every few milliseconds. The mesh's copy is therefore
//! made when it asks for one.

use std::ops::Range;
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_mesh::input::PendingHashes;

/// The hashes of a worker's pending prompts, oldest first.
#[derive(Debug, Default)]
pub(crate) struct AnnouncedHashes {
    hashes: Vec<BlockHash>,
    /// The last snapshot, unless the hashes have changed since.
    snapshot: Option<PendingHashes>,
}

impl AnnouncedHashes {
    pub(crate) const fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// Adds the hashes of a new prompt.
    pub(crate) fn append(&mut self, hashes: &[BlockHash]) {
        self.hashes.extend_from_slice(hashes);
        self.snapshot = None;
    }

    /// Removes the hashes at the given positions.
    pub(crate) fn remove(&mut self, positions: Range<usize>) {
        self.hashes.drain(positions);
        self.snapshot = None;
    }

    /// Returns a shared copy of the hashes, or `None` if there are none.
    pub(crate) fn snapshot(&mut self) -> Option<PendingHashes> {
        if self.is_empty() {
            return None;
        }

        let snapshot = self
            .snapshot
            .get_or_insert_with(|| self.hashes.as_slice().into());
        Some(Arc::clone(snapshot))
    }
}
