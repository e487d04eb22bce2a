//! KV events, through which an engine reports the blocks that it stores and evicts, and the ground truth that tests
//! compare them with.
//!
//! As in vLLM, each step that changes the cache publishes one batch, and batches are numbered from 0. Events describe
//! physical copies of full blocks: if two requests compute the same block, it is stored twice, and evicting one copy is
//! reported even though the other remains.
//!
//! Block hashes differ between engines, but are the same across one engine's attention groups and memory tiers. A batch
//! lists device (GPU) events first, followed by the host memory events of vLLM's [offloading connector].
//!
//! [offloading connector]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_transfer/kv_connector/v1/offloading/events.py

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::lane::Tier;
use covey_crdt::time::MonoTime;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::config::EngineConfig;
use super::content::{BlockContent, BlockKey};
use super::group::Group;
use super::offload::{GroupBlock, HostChange, HostPool};
use super::pool::{BlockPool, Change};

/// Consecutive blocks that a request filled in one attention group during one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvStored {
    /// Hashes of the blocks that stay cached. Sliding-window and recurrent groups may keep only some blocks, or none.
    pub hashes: Vec<u64>,
    /// Hash of the block that precedes the filled blocks, or `None` at the start of a prompt.
    pub parent: Option<u64>,
    /// Token IDs of all filled blocks.
    pub tokens: Vec<u32>,
    /// The prompt's cache salt. Only set if `hashes` starts with the prompt's first block.
    pub salt: Option<Arc<str>>,
    /// Attention group index.
    pub group: u32,
    /// The attention group's kind.
    pub kind: Group,
}

/// A block that was copied to host memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvOffloaded {
    /// Hash of the block.
    pub hash: u64,
    /// Attention group index.
    pub group: u32,
    /// Present only in self-describing events, and only for full attention.
    pub description: Option<KvDescription>,
}

/// A block's content in a self-describing offload event. Such events omit the cache salt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvDescription {
    /// The parent block's hash, or `None` at the start of a prompt.
    pub parent: Option<u64>,
    /// Token IDs.
    pub tokens: Vec<u32>,
}

/// Blocks that each lost one physical copy. The device emits a separate event per block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvRemoved {
    /// Hashes of the blocks.
    pub hashes: Vec<u64>,
    /// Attention group index.
    pub group: u32,
    /// The memory tier that the blocks were evicted from.
    pub tier: Tier,
}

/// A change to an engine's cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvEvent {
    /// Blocks were stored on the device.
    Stored(KvStored),
    /// A block was stored in host memory.
    Offloaded(KvOffloaded),
    /// Blocks were evicted.
    Removed(KvRemoved),
    /// All blocks on the device were cleared.
    Cleared,
}

/// The KV events of one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvBatch {
    /// Sequence number, starting at 0.
    pub seq: u64,
    /// When the step ended.
    pub at: MonoTime,
    /// The events, in order. Never empty.
    pub events: Vec<KvEvent>,
}

/// A cached block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvBlock {
    /// The memory tier that holds the block.
    pub tier: Tier,
    /// Attention group index.
    pub group: u32,
    /// Hash of the block.
    pub hash: u64,
    /// The parent block's hash, or `None` at the start of a prompt.
    pub parent: Option<u64>,
    /// The block's tokens and cache salt.
    pub content: Arc<BlockContent>,
    /// Number of physical copies, at least 1.
    pub copies: u32,
}

/// The ground truth: what the cache really contained after a given number of batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvTruth {
    /// Number of published batches, which is also the next sequence number.
    pub position: u64,
    /// The cached blocks, sorted by tier, group and hash.
    pub blocks: Vec<KvBlock>,
}

/// Turns cache changes into numbered event batches.
#[derive(Clone, Debug)]
pub(crate) struct KvLog {
    seed: u64,
    groups: Vec<Group>,
    is_enabled: bool,
    is_self_describing: bool,
    next_seq: u64,
    /// The cache contents before a reset, kept until a batch reports that reset.
    before_reset: Option<KvTruth>,
}

impl KvLog {
    pub(crate) fn new(config: &EngineConfig) -> Self {
        Self {
            seed: config.hash_seed,
            groups: config.groups.clone(),
            is_enabled: config.has_events,
            is_self_describing: config.has_self_describing_events,
            next_seq: 0,
            before_reset: None,
        }
    }

    fn hash(&self, key: BlockKey) -> u64 {
        xxh3_64_with_seed(&key.0.to_le_bytes(), self.seed)
    }

    /// Drains the changes of both memory tiers into the next batch. Returns `None` if there is nothing to publish.
    pub(crate) fn take_batch(
        &mut self,
        at: MonoTime,
        pool: &mut BlockPool,
        host: &mut HostPool,
    ) -> Option<KvBatch> {
        if !self.is_enabled {
            // Unlike the device pool, the host pool always records its changes, so discard them here.
            host.take_changes();
            return None;
        }

        let mut events: Vec<_> = pool
            .take_changes()
            .iter()
            .map(|change| self.device_event(change))
            .collect();
        for change in host.take_changes() {
            match change {
                HostChange::Stored(blocks) => events.extend(self.offload_events(blocks)),
                HostChange::Evicted(blocks) => events.extend(self.host_eviction_events(&blocks)),
            }
        }
        if events.is_empty() {
            return None;
        }

        self.before_reset = None;
        let seq = self.next_seq;
        self.next_seq += 1;
        Some(KvBatch { seq, at, events })
    }

    /// Converts a device cache change to its event.
    fn device_event(&self, change: &Change) -> KvEvent {
        match change {
            Change::Stored {
                group,
                filled,
                retained,
            } => self.store_event(*group, filled, retained),
            Change::Evicted(group, key) => KvEvent::Removed(KvRemoved {
                hashes: vec![self.hash(*key)],
                group: *group,
                tier: Tier::Device,
            }),
            Change::Cleared => KvEvent::Cleared,
        }
    }

    /// Builds the event for a non-empty run of `filled` blocks, of which only the `retained` ones stay cached.
    fn store_event(
        &self,
        group: u32,
        filled: &[Arc<BlockContent>],
        retained: &[BlockKey],
    ) -> KvEvent {
        let mut tokens = Vec::new();
        for content in filled {
            content.tokens.append_to(&mut tokens);
        }

        // The salt is only reported with a prompt's first block.
        let first = &filled[0];
        let retains_prompt_start = first.parent.is_none() && retained.first() == Some(&first.key);
        let salt = if retains_prompt_start {
            first.salt.clone()
        } else {
            None
        };

        KvEvent::Stored(KvStored {
            hashes: retained.iter().map(|key| self.hash(*key)).collect(),
            parent: first.parent.map(|key| self.hash(key)),
            tokens,
            salt,
            group,
            kind: self.groups[group as usize],
        })
    }

    /// Returns one event per block that was copied to host memory.
    fn offload_events(&self, mut blocks: Vec<GroupBlock>) -> impl Iterator<Item = KvEvent> + '_ {
        // vLLM iterates over a hash set, so a block can precede its parent. Sorting by hash imitates that order.
        blocks.sort_by_cached_key(|(group, content)| (self.hash(content.key), *group));

        blocks.into_iter().map(|(group, content)| {
            let is_described =
                self.is_self_describing && self.groups[group as usize] == Group::Full;
            KvEvent::Offloaded(KvOffloaded {
                hash: self.hash(content.key),
                group,
                description: is_described.then(|| KvDescription {
                    parent: content.parent.map(|key| self.hash(key)),
                    tokens: content.tokens.to_vec(),
                }),
            })
        })
    }

    /// Reports blocks that were evicted from host memory, with one event per attention group.
    fn host_eviction_events(&self, blocks: &[GroupBlock]) -> impl Iterator<Item = KvEvent> + use<> {
        let mut groups: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
        for (group, content) in blocks {
            groups
                .entry(*group)
                .or_default()
                .push(self.hash(content.key));
        }

        groups.into_iter().map(|(group, hashes)| {
            KvEvent::Removed(KvRemoved {
                hashes,
                group,
                tier: Tier::Host,
            })
        })
    }

    /// Clears the device cache, which the next batch will report. Returns `false` and changes nothing if a block is in
    /// use.
    pub(crate) fn reset(&mut self, pool: &mut BlockPool, host: &HostPool) -> bool {
        let before = self.truth(pool, host);
        let is_cleared = pool.clear();
        if is_cleared && self.is_enabled {
            self.before_reset = before;
        }
        is_cleared
    }

    /// Returns the cache contents as of the latest batch, or `None` while the current step has unpublished changes.
    pub(crate) fn truth(&self, pool: &BlockPool, host: &HostPool) -> Option<KvTruth> {
        if let Some(truth) = &self.before_reset {
            return Some(truth.clone());
        }
        if pool.has_changes() || host.has_changes() {
            return None;
        }

        let mut blocks = BTreeMap::new();
        for (tier, group, content) in contents(pool, host) {
            let hash = self.hash(content.key);
            let block = blocks
                .entry((tier, group, hash))
                .or_insert_with(|| KvBlock {
                    tier,
                    group,
                    hash,
                    parent: content.parent.map(|key| self.hash(key)),
                    content: Arc::clone(content),
                    copies: 0,
                });
            block.copies += 1;
        }

        Some(KvTruth {
            position: self.next_seq,
            blocks: blocks.into_values().collect(),
        })
    }
}

/// Returns the memory tier, attention group and content of every cached block, including duplicates.
pub(crate) fn contents<'a>(
    pool: &'a BlockPool,
    host: &'a HostPool,
) -> impl Iterator<Item = (Tier, u32, &'a Arc<BlockContent>)> {
    let on_device = pool
        .contents()
        .map(|(group, content)| (Tier::Device, group, content));
    let on_host = host
        .contents()
        .map(|(group, content)| (Tier::Host, group, content));
    on_device.chain(on_host)
}
