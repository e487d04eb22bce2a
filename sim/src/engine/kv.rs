//! The KV events of an engine, and the content of its cache at the position of these events.
//!
//! As in vLLM: each step that changes the cache publishes one batch, numbered from 0. Physical copies are reported, so two requests that
//! compute the same block store it twice, and an eviction of one copy is reported although the other one remains. Only full blocks are
//! reported. Hashes are different for each engine. Not here: encoding and sending (`worker`).

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_mesh::input::MonoTime;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::content::{BlockContent, BlockKey};
use super::pool::{BlockPool, Change};

/// Successive blocks that one request filled in one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvStored {
    /// Hashes of the blocks.
    pub hashes: Vec<u64>,
    /// Hash of the block before the first one; `None` at the start of a prompt.
    pub parent: Option<u64>,
    /// Token IDs of all blocks.
    pub tokens: Vec<u32>,
    /// Cache salt of the prompt.
    pub salt: Option<Arc<str>>,
}

/// An event of an engine's cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvEvent {
    /// Blocks were stored.
    Stored(KvStored),
    /// A copy of the block with this hash was evicted.
    Removed(u64),
    /// All blocks were cleared.
    Cleared,
}

/// Events of one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvBatch {
    /// Number of the batch, from 0.
    pub seq: u64,
    /// End of the step.
    pub at: MonoTime,
    /// At least one event.
    pub events: Vec<KvEvent>,
}

/// A cached block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvBlock {
    /// Hash of the block.
    pub hash: u64,
    /// Hash of the block before it.
    pub parent: Option<u64>,
    /// Its content.
    pub content: Arc<BlockContent>,
    /// Number of physical copies, at least 1.
    pub copies: u32,
}

/// Content of a cache after a number of batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvTruth {
    /// Number of batches, which is the number of the next one.
    pub position: u64,
    /// Blocks in ascending order of their hashes.
    pub blocks: Vec<KvBlock>,
}

/// Calculates hashes and numbers batches.
#[derive(Clone, Debug)]
pub(super) struct KvLog {
    seed: u64,
    next_seq: u64,
    /// Content before a reset that no batch has reported yet.
    before_reset: Option<KvTruth>,
}

impl KvLog {
    pub(super) const fn new(seed: u64) -> Self {
        Self {
            seed,
            next_seq: 0,
            before_reset: None,
        }
    }

    fn hash(&self, key: BlockKey) -> u64 {
        xxh3_64_with_seed(&key.0.to_le_bytes(), self.seed)
    }

    /// Returns the changes since the last batch; `None` if there are none.
    pub(super) fn batch(&mut self, at: MonoTime, pool: &mut BlockPool) -> Option<KvBatch> {
        let events: Vec<_> = pool
            .take_changes()
            .iter()
            .map(|change| self.event(change))
            .collect();
        if events.is_empty() {
            return None;
        }
        self.before_reset = None;
        let seq = self.next_seq;
        self.next_seq += 1;
        Some(KvBatch { seq, at, events })
    }

    fn event(&self, change: &Change) -> KvEvent {
        match change {
            Change::Stored(contents) => KvEvent::Stored(KvStored {
                hashes: contents
                    .iter()
                    .map(|content| self.hash(content.key))
                    .collect(),
                parent: contents[0].parent.map(|key| self.hash(key)),
                tokens: contents
                    .iter()
                    .flat_map(|content| content.tokens.iter().copied())
                    .collect(),
                salt: contents[0].salt.clone(),
            }),
            Change::Evicted(content) => KvEvent::Removed(self.hash(content.key)),
            Change::Cleared => KvEvent::Cleared,
        }
    }

    /// Clears the cache. The next batch reports it. If a block is in use, nothing changes and the result is `false`.
    pub(super) fn reset(&mut self, pool: &mut BlockPool) -> bool {
        let before = self.truth(pool);
        let is_cleared = pool.clear();
        if is_cleared {
            self.before_reset = before;
        }
        is_cleared
    }

    /// Returns the content as reported by the batches; `None` while a step with changes is computed.
    pub(super) fn truth(&self, pool: &BlockPool) -> Option<KvTruth> {
        if self.before_reset.is_some() || pool.has_changes() {
            return self.before_reset.clone();
        }
        let mut blocks = BTreeMap::new();
        for content in pool.contents() {
            let (hash, parent) = (
                self.hash(content.key),
                content.parent.map(|key| self.hash(key)),
            );
            let block = || KvBlock {
                hash,
                parent,
                content: Arc::clone(content),
                copies: 0,
            };
            blocks.entry(hash).or_insert_with(block).copies += 1;
        }
        Some(KvTruth {
            position: self.next_seq,
            blocks: blocks.into_values().collect(),
        })
    }
}
