//! Segments: the units in which placed coverage is hashed and repaired. Replicas with the same coverage have the same
//! segments.

use super::address::{BlockRef, Tip};
use crate::digest::Digest;
use crate::timestamp::Timestamp;

/// Consecutive blocks that were last used by the same request: the part of a chain from depth `start` to `tip`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// When the blocks were last used.
    pub timestamp: Timestamp,
    /// The deepest block.
    pub tip: Tip,
    /// The deepest block's location in the local chain store.
    pub end: BlockRef,
    /// Depth of the first block.
    pub start: u32,
}

impl Segment {
    /// Returns whether the segment has lost all of its blocks.
    pub(super) const fn is_empty(&self) -> bool {
        self.start > self.tip.depth
    }

    /// Returns the segment's contribution to the coverage digest. `end` is left out, because it is local to this
    /// replica.
    pub(super) fn digest(&self) -> Digest {
        let mut bytes = [0; 48];
        bytes[..24].copy_from_slice(&self.timestamp.to_bytes());
        bytes[24..28].copy_from_slice(&self.start.to_be_bytes());
        bytes[28..32].copy_from_slice(&self.tip.depth.to_be_bytes());
        bytes[32..].copy_from_slice(&self.tip.path.0.to_be_bytes());
        Digest::from_content(&bytes)
    }
}
