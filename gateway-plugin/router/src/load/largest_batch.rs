//! [`LargestBatch`] estimates the slots of engines that do not state them.
//!
//! An engine has at least as many slots as the largest batch that it has run. If requests kept waiting while that batch
//! only decoded, it probably has no more. The workers of a pool share this evidence, for two reasons: only one of them has
//! to make a request wait, and a worker with a lower estimate than the others would never get the request that corrects it.

/// The most requests that an engine has run at once. The greater of two values is the stronger evidence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LargestBatch {
    pub(super) size: u32,
    /// Whether other requests kept waiting while a batch of this size ran.
    pub(super) is_full: bool,
}

impl LargestBatch {
    pub(super) fn size_if_full(self) -> Option<u32> {
        self.is_full.then_some(self.size)
    }

    /// Returns whether this many requests must either form a larger batch or wait.
    pub(super) const fn is_tested_by(self, requests: u32) -> bool {
        requests > self.size && requests > 1
    }
}
