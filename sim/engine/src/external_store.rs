//! [`ExternalStore`]: a KV cache that several engines share, like [LMCache] with a remote backend.
//!
//! An engine saves each prompt when its prefill completes. Responses are not saved. The store publishes no KV events
//! and outlives engine restarts.
//!
//! [LMCache]: https://docs.lmcache.ai

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::content::BlockKey;
use super::recency::LruSet;

/// Attention group indexes and block keys, in eviction order.
type Blocks = LruSet<(u32, BlockKey)>;

/// A handle to an LRU cache of KV blocks. Clones share their contents, and only clones compare equal.
///
/// All engines that share a store must have the same block size and attention groups.
#[derive(Clone, Debug)]
pub struct ExternalStore {
    blocks_max: u64,
    blocks: Arc<Mutex<Blocks>>,
}

impl ExternalStore {
    /// Creates an empty store for `tokens` tokens, rounded up to whole blocks. Returns `None` if `tokens` is zero.
    #[must_use]
    pub fn with_capacity(tokens: u64, block_tokens: u32) -> Option<Self> {
        (tokens > 0).then(|| Self {
            blocks_max: tokens.div_ceil(block_tokens.max(1).into()),
            blocks: Arc::default(),
        })
    }

    pub(crate) fn contains(&self, group: u32, key: BlockKey) -> bool {
        self.lock().contains(&(group, key))
    }

    /// Saves a prompt's blocks, back to front, so that the prompt's tail is evicted before its prefix.
    pub(crate) fn save(&self, prompt: impl DoubleEndedIterator<Item = (u32, BlockKey)>) {
        let mut blocks = self.lock();
        for block in prompt.rev() {
            blocks.touch(block);
        }

        while blocks.len() as u64 > self.blocks_max {
            blocks.pop_oldest();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Blocks> {
        self.blocks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PartialEq for ExternalStore {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.blocks, &other.blocks)
    }
}

impl Eq for ExternalStore {}
