//! [`EngineCache`]: the contents of an engine's cache, derived from its events.
//!
//! Engines report physical copies: two requests that compute the same block store it twice, and a removal leaves the other
//! copy. Copies are therefore counted in each lane. The mesh names a block by a chained hash, which depends on the name of
//! its parent. A block that is reported before its parent gets its name when the parent does. With the key
//! [`HashKey::OF_ENGINES`], the name is the engine's own hash, and only groups with full attention are read.
//!
//! A hash identifies a position in a prompt, and is the same in all groups and tiers. So an event without positions or
//! tokens, such as that of a sliding window or of an offloaded block, gets its names from other events.
//!
//! The state depends on the events only, never on the order of a hash table, so that two gateways create the same ops (P3).
//! Not here: decoding (`decode`), the order of batches (`subscriber`). All tables are bounded. If one is full, the state
//! becomes incomplete.
//!
//! vLLM creates the events in its [block pool](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/block_pool.py).

mod blocks;
mod change;
mod copies;
mod export;
mod names;
mod orphans;
mod reuse;
mod roster;
mod split;
mod tiers;
mod tree;

use std::sync::Arc;

use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::lane::{LaneId, LaneKind, Layout, Tier};
use covey_crdt::limits::STORED_BLOCKS_MAX;

use self::blocks::{Block, Blocks};
pub use self::change::LaneChange;
use self::copies::StoreKind;
use self::orphans::Orphans;
use self::roster::Roster;
pub(super) use self::split::split;
use self::tiers::is_offloaded;
use self::tree::NodeId;
use super::event::{Event, Removed, Stored};
use covey_crdt::scope::{self, Scope};

#[derive(Clone, Debug)]
struct Space {
    keyspace: Arc<Keyspace>,
    root: BlockHasher,
}

/// The contents of an engine's cache.
#[derive(Clone, Debug)]
pub struct EngineCache {
    model: ModelName,
    key: HashKey,
    /// `None` until the first store.
    space: Option<Space>,
    roster: Roster,
    /// Derived from the roster.
    layout: Option<Arc<Layout>>,
    /// Blocks by the engine's hashes. Some have no copies and are kept for their names.
    blocks: Blocks,
    orphans: Orphans,
    /// Lane and last hash of a repeated store from the root, until the next store in the same lane and batch.
    repeated: Option<(LaneId, u64)>,
    /// Whether the engine reports reused blocks as stored.
    reports_reuse: bool,
    /// Number of times that the engine seemed to report reused blocks.
    reuse_signs: u32,
    /// Number of times that an uncertain copy was removed, and therefore existed.
    copy_signs: u32,
    is_complete: bool,
}

impl EngineCache {
    /// Creates the empty cache of an engine that has just started. `block_tokens` is the number of tokens in a block until events
    /// show it.
    #[must_use]
    pub fn new(model: ModelName, key: HashKey, block_tokens: Option<u32>) -> Self {
        let mut cache = Self {
            model,
            key,
            space: None,
            roster: Roster::default(),
            layout: None,
            blocks: Blocks::default(),
            orphans: Orphans::default(),
            repeated: None,
            reports_reuse: false,
            reuse_signs: 0,
            copy_signs: 0,
            is_complete: true,
        };
        if let Some(tokens) = block_tokens {
            cache.set_block_size(tokens);
        }
        cache
    }

    fn set_block_size(&mut self, block_tokens: u32) {
        if let Some(keyspace) = Keyspace::new(
            self.model.clone(),
            Unit::Tokens,
            block_tokens,
            self.key.id(),
        ) {
            let root = scope::chain_of(&keyspace, &self.key, None);
            self.space = Some(Space {
                keyspace: Arc::new(keyspace),
                root,
            });
        }
    }

    /// Returns the keyspace of the blocks; `None` until the first store.
    #[must_use]
    pub fn keyspace(&self) -> Option<&Arc<Keyspace>> {
        self.space.as_ref().map(|space| &space.keyspace)
    }

    /// Returns the number of tokens in a block; `None` until the first store.
    #[must_use]
    pub fn block_tokens(&self) -> Option<u32> {
        self.keyspace().map(|keyspace| keyspace.block_units)
    }

    /// Returns the lanes; `None` if the engine has one cache.
    #[must_use]
    pub const fn layout(&self) -> Option<&Arc<Layout>> {
        self.layout.as_ref()
    }

    /// Returns whether all events since the start of the engine, or since it emptied its cache, were applied.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Records that events are missing. The state is incomplete until the engine empties its cache.
    pub(super) const fn set_incomplete(&mut self) {
        self.is_complete = false;
    }

    /// Applies the events of a batch. Returns the net changes.
    ///
    /// If the batch shows that the engine has another block size, [`Self::keyspace`] changes. Earlier blocks are then
    /// forgotten, and are not among the changes.
    pub fn apply(&mut self, events: &[Event]) -> Vec<LaneChange> {
        self.repeated = None;
        let known = self.roster.clone();
        self.learn_lanes(events);
        // vLLM reports offloaded blocks last, also if the same batch evicts them from the device.
        let keeps_names = stores(events).any(is_offloaded);
        let mut evicted = Vec::new();
        for event in events {
            match event {
                Event::Stored(stored) => self.store(stored),
                Event::Removed(removed) => {
                    self.remove(removed, keeps_names.then_some(&mut evicted))
                }
                Event::Cleared => self.clear(),
                Event::Unknown => {}
            }
        }
        if self.roster != known {
            self.update_layout();
        }
        if self.layout.is_some() {
            let is_sparse = |stored: &&Stored| !is_offloaded(stored) && !is_dense(stored);
            let sparse = stores(events).filter(is_sparse);
            sparse.for_each(|stored| self.place_sparse(stored));
        }
        for hash in evicted {
            if let Some(block) = self.blocks.get(hash) {
                self.keep_or_forget(hash, block);
            }
        }
        let changes = change::net_changes(&self.blocks);
        self.blocks.end_batch();
        changes
    }

    /// Reads the lanes of a batch before its blocks, because names depend on the block sizes of all groups.
    fn learn_lanes(&mut self, events: &[Event]) {
        for stored in stores(events) {
            // An indexer counts host memory as the device, but its block size is not that of the engine.
            if let Some(lane) = self
                .lane_of(stored)
                .filter(|lane| lane.tier() == stored.medium)
            {
                self.roster.observe(lane, stored);
            }
        }
        let unit = self.roster.unit_tokens();
        let Some(unit) = unit.filter(|unit| Some(*unit) != self.block_tokens()) else {
            return;
        };
        // The first events can be those of partial blocks. Nothing is lost if no whole block is among them.
        let (tree, old) = (&self.blocks.tree, self.block_tokens().unwrap_or_default());
        let is_partial =
            |node: &NodeId| u64::from(tree[*node].depth()) * u64::from(old) < unit.into();
        self.is_complete &= tree.nodes().iter().all(is_partial);
        (self.blocks, self.orphans) = (Blocks::default(), Orphans::default());
        self.set_block_size(unit);
    }

    fn update_layout(&mut self) {
        let layout = self.roster.layout();
        self.layout = layout
            .filter(|_| self.key != HashKey::OF_ENGINES)
            .map(Arc::new);
    }

    /// Returns the named blocks of all lanes, as added.
    #[must_use]
    pub fn contents(&self) -> Vec<LaneChange> {
        change::contents(&self.blocks)
    }

    /// Returns the number of blocks from the start of a prompt that full attention has in device memory.
    #[must_use]
    pub fn prefix(&self, chain: &[BlockHash]) -> u32 {
        let Some(lane) = self.roster.full_attention().map(|meta| meta.lane) else {
            return 0;
        };
        let mut node = NodeId::ROOT;
        let held = chain.iter().map_while(|name| {
            node = self.blocks.tree.child(node, *name)?;
            self.blocks.is_held(lane, node).then_some(())
        });
        held.count() as u32
    }

    /// Returns the names of a prompt's blocks. The list is empty until the first store.
    #[must_use]
    pub fn chain(
        &self,
        tokens: &[u32],
        adapter: Option<&str>,
        salt: Option<&str>,
    ) -> Vec<BlockHash> {
        let mut chain = Vec::new();
        if let Some(space) = &self.space {
            Scope { adapter, salt }
                .begin(&space.keyspace, &self.key)
                .tokens(tokens, &mut chain);
        }
        chain
    }

    fn store(&mut self, stored: &Stored) {
        let Some(lane) = self.lane_of(stored) else {
            // An indexer ignores other kinds on purpose.
            self.is_complete &= self.key == HashKey::OF_ENGINES;
            return;
        };
        let Some(unit) = self.block_tokens() else {
            return;
        };
        // The engine's hashes of other sizes are not those of the chain that SGLang's router sends.
        if self.key == HashKey::OF_ENGINES && ![0, unit].contains(&stored.block_tokens) {
            return;
        }
        self.is_complete &= self.roster.contains(lane);
        let kind = if is_offloaded(stored) {
            self.check_uncertain(stored, lane);
            StoreKind::Copy
        } else {
            self.classify(stored, lane)
        };
        let is_dense = is_dense(stored);
        if let Some(parent) = stored.parent.filter(|_| is_dense && !self.is_complete)
            && !is_offloaded(stored)
            && stored.kind.is_none_or(|kind| kind == LaneKind::Full)
        {
            self.restore_parents(parent, lane);
        }
        self.blocks.touched.reserve(stored.hashes.len());
        for (nth, &hash) in stored.hashes.iter().enumerate() {
            let Some(mut block) = self.with_copy(hash, lane, kind) else {
                continue;
            };
            let was_unnamed = block.name.is_none();
            if was_unnamed && is_dense {
                self.name(&mut block, stored, nth);
            }
            if let Some(name) = block
                .name
                .filter(|_| stored.block_tokens == 0 && is_offloaded(stored))
            {
                let end = self.blocks.tree[name].depth().saturating_mul(unit);
                self.roster.observe_end(lane, end);
            }
            let new_name = block.name.filter(|_| was_unnamed);
            self.blocks.insert(hash, block);
            if let Some(name) = new_name {
                self.name_orphans(hash, name);
            }
        }
    }

    /// Returns the lane of a store; `None` if it is not read.
    fn lane_of(&self, stored: &Stored) -> Option<LaneId> {
        let is_full = stored.kind.is_none_or(|kind| kind == LaneKind::Full);
        let lane = self.lane(stored.group, stored.medium);
        lane.filter(|_| is_full || self.key != HashKey::OF_ENGINES)
    }

    /// Returns the lane of a group in a tier; `None` if the number of the group is too large.
    fn lane(&self, group: u32, tier: Tier) -> Option<LaneId> {
        // SGLang's router does not distinguish the memory of the device from that of the host.
        let is_joined = self.key == HashKey::OF_ENGINES && tier == Tier::Host;
        LaneId::of(
            u8::try_from(group).ok()?,
            if is_joined { Tier::Device } else { tier },
        )
    }

    /// Returns a block with another copy. `None`: there is no room.
    fn with_copy(&mut self, hash: u64, lane: LaneId, kind: StoreKind) -> Option<Block> {
        let known = self.blocks.get(hash);
        let fits_lane = known
            .as_ref()
            .is_some_and(|block| block.copies.contains(lane))
            || self.blocks.has_room(lane);
        if !(fits_lane
            && (known.is_some() || self.blocks.len() < STORED_BLOCKS_MAX || self.drop_unheld()))
        {
            self.is_complete = false;
            return None;
        }
        let mut block = known.unwrap_or_default();
        block.copies.add(lane, kind);
        Some(block)
    }

    /// Removes copies. If there is a list of `evicted` blocks, they are added to it and keep their names.
    fn remove(&mut self, removed: &Removed, mut evicted: Option<&mut Vec<u64>>) {
        let Some(lane) = self.lane(removed.group, removed.medium) else {
            return;
        };
        self.blocks.touched.reserve(removed.hashes.len());
        for &hash in &removed.hashes {
            let Some(mut block) = self.blocks.get(hash) else {
                continue;
            };
            let is_sign = lane.tier() == Tier::Device && block.copies.is_uncertain(lane);
            self.copy_signs = self.copy_signs.saturating_add(is_sign.into());
            block.copies.remove(lane);
            match evicted.as_mut().filter(|_| block.copies.is_empty()) {
                Some(evicted) => {
                    self.blocks.insert(hash, block);
                    evicted.push(hash);
                }
                None => self.keep_or_forget(hash, block),
            }
        }
    }

    /// Stores a block that has lost copies, or removes it if none is left. Its children keep their names.
    fn keep_or_forget(&mut self, hash: u64, block: Block) {
        if block.copies.is_empty() {
            self.blocks.remove(hash);
            self.orphans.remove(hash);
        } else {
            self.blocks.insert(hash, block);
        }
    }
}

fn stores(events: &[Event]) -> impl Iterator<Item = &Stored> {
    events.iter().filter_map(|event| match event {
        Event::Stored(stored) => Some(&**stored),
        Event::Removed(_) | Event::Cleared | Event::Unknown => None,
    })
}

/// Returns whether the event has a hash for each block of its tokens. Otherwise, it does not show their positions.
fn is_dense(stored: &Stored) -> bool {
    let blocks = stored
        .tokens
        .len()
        .checked_div(stored.block_tokens as usize);
    !stored.hashes.is_empty() && stored.hashes.len() >= blocks.unwrap_or_default()
}

#[cfg(test)]
mod tests;
