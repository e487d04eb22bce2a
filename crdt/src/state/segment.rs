//! Segments: the canonical parts of placed coverage, which digests and repair use.

use super::address::{BlockRef, Tip};
use crate::digest::Digest;
use crate::timestamp::Timestamp;

/// Blocks last raised by one touch: the part of one path from depth `start` to `tip`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The touch.
    pub timestamp: Timestamp,
    /// The deepest block.
    pub tip: Tip,
    /// Position of the deepest block in the chain store.
    pub end: BlockRef,
    /// Depth of the first block.
    pub start: u32,
}

impl Segment {
    /// Returns the element of the holder's digest.
    pub(super) fn element(&self) -> Digest {
        let mut bytes = [0; 48];
        bytes[..24].copy_from_slice(&self.timestamp.to_bytes());
        bytes[24..28].copy_from_slice(&self.start.to_be_bytes());
        bytes[28..32].copy_from_slice(&self.tip.depth.to_be_bytes());
        bytes[32..].copy_from_slice(&self.tip.path.0.to_be_bytes());
        Digest::of(&bytes)
    }
}
