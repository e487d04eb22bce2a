//! The KV events of an engine, and the content of its cache at the position of these events.
//!
//! As in vLLM: each step that changes the cache publishes one batch, numbered from 0. Physical copies are reported, so
//! two requests that compute the same block store it twice, and an eviction of one copy is reported although the other
//! one remains. Only full blocks are reported. Hashes are different for each engine.
//!
//! A block has the same hash in all groups and tiers. The events of the device come first in a batch, then those of
//! vLLM's [offloading
//! connector](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_transfer/kv_connector/v1/offloading/events.py).

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::lane::Tier;
use covey_mesh::input::MonoTime;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::config::EngineConfig;
use super::content::{BlockContent, BlockKey};
use super::group::Group;
use super::offload::{GroupBlock, HostChange, HostPool};
use super::pool::{BlockPool, Change};

/// Successive blocks that one request filled in one group and step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvStored {
    /// Hashes of the blocks that the group retains. They can be fewer than the blocks, or none.
    pub hashes: Vec<u64>,
    /// Hash of the block before the first one; `None` at the start of a prompt.
    pub parent: Option<u64>,
    /// Token IDs of all blocks.
    pub tokens: Vec<u32>,
    /// Cache salt of the prompt, if the first hash is that of its first block.
    pub salt: Option<Arc<str>>,
    /// Number of the group.
    pub group: u32,
    /// Kind of the group.
    pub kind: Group,
}

/// A block that was copied to host memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvOffloaded {
    /// Hash of the block.
    pub hash: u64,
    /// Number of its group.
    pub group: u32,
    /// Present only in self-describing events, and only for full attention.
    pub description: Option<KvDescription>,
}

/// The content of a block in a self-describing event. It lacks the cache salt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvDescription {
    /// Hash of the block before it; `None` at the start of a prompt.
    pub parent: Option<u64>,
    /// Token IDs.
    pub tokens: Vec<u32>,
}

/// Blocks of which one copy was evicted. The device reports each block separately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvRemoved {
    /// Hashes of the blocks.
    pub hashes: Vec<u64>,
    /// Number of their group.
    pub group: u32,
    /// Memory that contained them.
    pub tier: Tier,
}

/// An event of an engine's cache.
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
    /// Memory that contains the block.
    pub tier: Tier,
    /// Number of its group.
    pub group: u32,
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
    /// Blocks in ascending order of their tiers, groups and hashes.
    pub blocks: Vec<KvBlock>,
}

/// Calculates hashes and numbers batches.
#[derive(Clone, Debug)]
pub(crate) struct KvLog {
    seed: u64,
    groups: Vec<Group>,
    is_enabled: bool,
    is_self_describing: bool,
    next_seq: u64,
    /// Content before a reset that no batch has reported yet.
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

    /// Returns the changes since the last batch; `None` if there are none.
    pub(crate) fn batch(
        &mut self,
        at: MonoTime,
        pool: &mut BlockPool,
        host: &mut HostPool,
    ) -> Option<KvBatch> {
        if !self.is_enabled {
            host.take_changes();
            return None;
        }
        let mut events: Vec<_> = pool
            .take_changes()
            .iter()
            .map(|change| self.event(change))
            .collect();
        for change in host.take_changes() {
            match change {
                HostChange::Stored(blocks) => events.extend(self.offloaded(blocks)),
                HostChange::Evicted(blocks) => events.extend(self.removed_from_host(&blocks)),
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

    fn event(&self, change: &Change) -> KvEvent {
        match change {
            Change::Stored {
                group,
                filled,
                retained,
            } => {
                let first = &filled[0];
                let has_root = first.parent.is_none() && retained.first() == Some(&first.key);
                let mut tokens = Vec::new();
                for content in filled {
                    content.tokens.append_to(&mut tokens);
                }
                KvEvent::Stored(KvStored {
                    hashes: retained.iter().map(|key| self.hash(*key)).collect(),
                    parent: first.parent.map(|key| self.hash(key)),
                    tokens,
                    salt: first.salt.clone().filter(|_| has_root),
                    group: *group,
                    kind: self.groups[*group as usize],
                })
            }
            Change::Evicted(group, key) => KvEvent::Removed(KvRemoved {
                hashes: vec![self.hash(*key)],
                group: *group,
                tier: Tier::Device,
            }),
            Change::Cleared => KvEvent::Cleared,
        }
    }

    /// Returns one event for each block of a transfer.
    fn offloaded(&self, mut blocks: Vec<GroupBlock>) -> impl Iterator<Item = KvEvent> + '_ {
        // vLLM iterates over a hash set, so a block can come before its parent.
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

    /// Returns one event for each group.
    fn removed_from_host(&self, blocks: &[GroupBlock]) -> impl Iterator<Item = KvEvent> + use<> {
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

    /// Clears the device. The next batch reports it. If a block is in use, nothing changes and the result is `false`.
    pub(crate) fn reset(&mut self, pool: &mut BlockPool, host: &HostPool) -> bool {
        let before = self.truth(pool, host);
        let is_cleared = pool.clear();
        if is_cleared && self.is_enabled {
            self.before_reset = before;
        }
        is_cleared
    }

    /// Returns the content as reported by the batches; `None` while a step with changes is computed.
    pub(crate) fn truth(&self, pool: &BlockPool, host: &HostPool) -> Option<KvTruth> {
        if self.before_reset.is_some() || pool.has_changes() || host.has_changes() {
            return self.before_reset.clone();
        }
        let mut blocks = BTreeMap::new();
        for (tier, group, content) in contents(pool, host) {
            let hash = self.hash(content.key);
            let block = || KvBlock {
                tier,
                group,
                hash,
                parent: content.parent.map(|key| self.hash(key)),
                content: Arc::clone(content),
                copies: 0,
            };
            blocks
                .entry((tier, group, hash))
                .or_insert_with(block)
                .copies += 1;
        }
        Some(KvTruth {
            position: self.next_seq,
            blocks: blocks.into_values().collect(),
        })
    }
}

/// Returns the tier, the group and the content of all blocks, including copies.
pub(crate) fn contents<'a>(
    pool: &'a BlockPool,
    host: &'a HostPool,
) -> impl Iterator<Item = (Tier, u32, &'a Arc<BlockContent>)> {
    let within = |tier| move |(group, content)| (tier, group, content);
    let device = pool.contents().map(within(Tier::Device));
    device.chain(host.contents().map(within(Tier::Host)))
}
