//! [`EngineCache`]: the contents of an engine's cache, derived from its events.
//!
//! Engines report physical copies: two requests that compute the same block store it twice, and a removal leaves the
//! other copy. Copies are therefore counted in each lane. The mesh names a block by a chained hash, which depends on
//! the name of its parent. A block that is reported before its parent gets its name when the parent does. With the key
//! [`HashKey::OF_ENGINES`], the name is the engine's own hash, and only groups with full attention are read.
//!
//! A hash identifies a position in a prompt, and is the same in all groups and tiers. So an event without positions or
//! tokens, such as that of a sliding window or of an offloaded block, gets its names from other events.
//!
//! The state depends on the events only, never on the order of a hash table, so that two gateways create the same ops
//! (P3). All tables are bounded. If one is full, the state becomes incomplete.
//!
//! vLLM creates the events in its [block
//! pool](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/block_pool.py).

mod blocks;
mod change;
mod copies;
mod orphans;
mod roster;
mod split;
mod tree;

pub use self::change::LaneChange;
pub(super) use self::split::split;

use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::lane::{LaneId, LaneKind, Layout, Tier};
use covey_crdt::limits::{BLOCK_UNITS_MAX, NAME_BYTES_MAX, STORED_BLOCKS_MAX};
use covey_crdt::scope::{self, Scope};
use covey_crdt::table::Table;

use self::blocks::{Block, Blocks};
use self::copies::{Copies, InLane, StoreKind};
use self::orphans::{ORPHANS_MAX, Orphan, Orphans};
use self::roster::ObservedLanes;
use self::tree::{NODES_MAX, NodeId};
use super::Malformed;
use super::event::{Event, ExtraKey, Removed, Stored};
use super::fields::{
    put_count, put_option, put_text, take_bool, take_count, take_lane, take_option, take_text,
};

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
    roster: ObservedLanes,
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
    /// Creates the empty cache of an engine that has just started. `block_tokens` is the number of tokens in a block
    /// until events show it.
    #[must_use]
    pub fn new(model: ModelName, key: HashKey, block_tokens: Option<u32>) -> Self {
        let mut cache = Self {
            model,
            key,
            space: None,
            roster: ObservedLanes::default(),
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

/// Names of blocks: the hashes of the mesh, which depend on the names of the parents.
///
/// The tree has a name for each unit of tokens. A block of several units has the name of its last one, as in vLLM.
impl EngineCache {
    /// Gives the `nth` block of an event its name, or stores it as an orphan if its parent has none.
    fn name(&mut self, block: &mut Block, stored: &Stored, nth: usize) {
        let Some(tokens) = self.tokens(stored, nth) else {
            return;
        };
        let (hash, extra) = (stored.hashes[nth], stored.extra.get(nth).copied().flatten());
        block.parent = nth
            .checked_sub(1)
            .map(|before| stored.hashes[before])
            .or(stored.parent);
        match block.parent.map_or(Ok(NodeId::ROOT), |parent| {
            self.blocks.name(parent).ok_or(parent)
        }) {
            Ok(parent) => {
                block.name = self.add_name(parent, hash, tokens, extra, stored.lora.as_deref())
            }
            Err(parent) => {
                self.is_complete &= self.orphans.insert(
                    hash,
                    Orphan {
                        parent,
                        tokens: tokens.into(),
                        extra,
                    },
                )
            }
        }
    }

    /// Returns the tokens that the name of the `nth` block of an event depends on. `None`: the event does not determine
    /// the name.
    fn tokens<'a>(&self, stored: &'a Stored, nth: usize) -> Option<&'a [u32]> {
        if self.key == HashKey::OF_ENGINES {
            // A copy to another tier can be reported by its hash alone. It need not start a prompt.
            let has_position = stored.medium == Tier::Device
                || stored.parent.is_some()
                || !stored.tokens.is_empty();
            return has_position.then_some(&[]);
        }
        // A partial block can end between two positions.
        let size = Some(stored.block_tokens).filter(|size| *size > 0)?;
        let is_whole = size.is_multiple_of(self.block_tokens()?);
        let mut blocks = stored.tokens.chunks_exact(size as usize);
        blocks.nth(nth).filter(|_| is_whole)
    }

    /// Adds the name of the block after `parent` to the tree.
    fn add_name(
        &mut self,
        parent: NodeId,
        hash: u64,
        tokens: &[u32],
        extra: Option<ExtraKey>,
        lora: Option<&str>,
    ) -> Option<NodeId> {
        if self.key == HashKey::OF_ENGINES {
            return self.add_node(parent, BlockHash(hash), hash);
        }
        let (mut node, mut extra) = (parent, extra);
        for unit in tokens.chunks_exact(self.block_tokens()? as usize) {
            // A cache salt belongs to the first unit.
            let name = self.hash(node, unit, extra.take(), lora)?;
            node = self.add_node(node, name, hash)?;
        }
        Some(node)
    }

    fn add_node(&mut self, parent: NodeId, name: BlockHash, hash: u64) -> Option<NodeId> {
        let node = self.blocks.tree.insert(parent, name, hash);
        if node.is_none() {
            self.is_complete = false;
            self.blocks.release(parent);
        }
        node
    }

    /// Names the blocks of a sparse store that no other group has named in the same batch.
    ///
    /// The event does not contain their positions. A window ends with a block of the full-attention group, which has
    /// the same hash. If the window has smaller blocks, the others precede that one without a gap.
    fn place_sparse(&mut self, stored: &Stored) {
        let units = stored.block_tokens / self.block_tokens().unwrap_or(1);
        let is_window = stored.kind == Some(LaneKind::SlidingWindow) && units > 0;
        let full = self.roster.full_attention();
        let full_units = full.map(|full| full.block_tokens / self.block_tokens().unwrap_or(1));
        let mut next: Option<NodeId> = None;
        for &hash in stored.hashes.iter().rev() {
            let before_next =
                next.and_then(|next| self.blocks.tree.ascend(next).nth(units as usize));
            // An event can contain several windows. After a gap, the last block of one can lack its name, and must not
            // get the position before the next window. So only full attention names the ends of its blocks (I7).
            let is_inner = |node: &NodeId| {
                let depth = self.blocks.tree[*node].depth();
                full_units.is_none_or(|units| !depth.is_multiple_of(units))
            };
            let inferred = before_next.filter(|node| is_window && is_inner(node));
            next = self.blocks.name(hash).or(inferred);
            let unnamed = self.blocks.get(hash).filter(|block| block.name.is_none());
            match (unnamed, next) {
                (Some(block), Some(name)) => {
                    self.blocks.insert(
                        hash,
                        Block {
                            name: next,
                            ..block
                        },
                    );
                    self.name_orphans(hash, name);
                }
                // Without full attention, no event will ever show the position.
                (Some(_), None) => self.is_complete &= full.is_some(),
                (None, _) => {}
            }
        }
    }

    fn hash(
        &self,
        parent: NodeId,
        tokens: &[u32],
        extra: Option<ExtraKey>,
        lora: Option<&str>,
    ) -> Option<BlockHash> {
        let space = self.space.as_ref()?;
        let mut hasher = match (parent, lora) {
            (NodeId::ROOT, None) => space.root.clone(),
            (NodeId::ROOT, Some(_)) => scope::chain_of(&space.keyspace, &self.key, lora),
            _ => space.root.resume(self.blocks.tree[parent].name),
        };
        if let Some(extra) = extra {
            hasher.fold(extra.0.get());
        }
        let mut chain = Vec::with_capacity(1);
        hasher.tokens(tokens, &mut chain);
        chain.first().copied()
    }

    /// Names the orphans that depend on a block which has just got its name.
    fn name_orphans(&mut self, hash: u64, name: NodeId) {
        if self.orphans.is_empty() {
            return;
        }
        self.orphans.remove(hash);
        let (mut next, mut due) = (Some((hash, name)), Vec::new());
        while let Some((hash, parent)) = next {
            for (child, orphan) in self.orphans.take_children(hash) {
                let Some(block) = self.blocks.get(child) else {
                    continue;
                };
                let name = self.add_name(parent, child, &orphan.tokens, orphan.extra, None);
                self.blocks.insert(child, Block { name, ..block });
                due.extend(name.map(|name| (child, name)));
            }
            next = due.pop();
        }
    }

    /// Removes all copies after batches were lost, because any block may have been removed. The names stay valid, so
    /// that a later store proves which blocks still exist ([`Self::restore_parents`]).
    pub(crate) fn remove_copies(&mut self) {
        for hash in self.blocks.hashes() {
            let Some(block) = self.blocks.get(hash) else {
                continue;
            };
            self.blocks.insert(
                hash,
                Block {
                    copies: Copies::default(),
                    ..block
                },
            );
        }
        self.blocks.end_batch();
        self.orphans = Orphans::default();
        self.is_complete = false;
    }

    /// Restores copies of the blocks before a stored one: with full attention, a request can only store a block in
    /// device memory if all blocks before it are there.
    fn restore_parents(&mut self, last: u64, lane: LaneId) {
        let mut next = Some(last);
        while let Some(hash) = next
            && let Some(mut block) = self.blocks.get(hash)
        {
            if block.name.is_none() || !block.copies.is_empty() || !self.blocks.has_room(lane) {
                return;
            }
            block.copies.add(lane, StoreKind::Copy);
            next = block.parent;
            self.blocks.insert(hash, block);
        }
    }

    /// Removes blocks without copies to make room. Returns whether there were any.
    fn drop_unheld(&mut self) -> bool {
        let before = self.blocks.len();
        for hash in self.blocks.hashes() {
            if self
                .blocks
                .get(hash)
                .is_some_and(|block| block.copies.is_empty())
            {
                self.blocks.remove(hash);
            }
        }
        self.blocks.len() < before
    }
}

/// Number of signs that are needed, because two requests with the same prompt can cause one by chance.
const REUSE_SIGNS_MIN: u32 = 8;

/// Detects whether an engine reports reused blocks as stored.
///
/// vLLM can do this for single requests (`kv_cache_report_mode`). Such an event contains cached blocks from the start
/// of a prompt, and looks exactly like a second copy. Copies of such events are therefore uncertain. They count until
/// the engine has shown that it reports reuse. The sign is a repeated store of at least two blocks, followed in the
/// same batch by a store behind its last block: a request that computes a prompt again stores all of it in one event.
///
/// Source: vLLM's [cache manager](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_manager.py).
impl EngineCache {
    /// Returns whether a store event reports new copies.
    fn classify(&mut self, stored: &Stored, lane: LaneId) -> StoreKind {
        if let Some((_, last)) = self.repeated.take_if(|(of, _)| *of == lane)
            && stored.parent == Some(last)
            && !self.reports_reuse
        {
            self.reuse_signs = self.reuse_signs.saturating_add(1);
            if self.reuse_signs >= REUSE_SIGNS_MIN && self.reuse_signs / 4 > self.copy_signs {
                self.reports_reuse = true;
                self.confirm(last, lane);
                self.remove_uncertain(Tier::Device);
            }
        }
        let is_held = |hash: &u64| {
            self.blocks
                .get(*hash)
                .is_some_and(|block| block.copies.contains(lane))
        };
        let (None, Some(last)) = (stored.parent, stored.hashes.last()) else {
            return StoreKind::Copy;
        };
        if !stored.hashes.iter().all(is_held) {
            return StoreKind::Copy;
        }
        // Other kinds report only some blocks of a store, so that a computed prompt looks like a reused one.
        if stored.hashes.len() > 1 && stored.kind.is_none_or(|kind| kind == LaneKind::Full) {
            self.repeated = Some((lane, *last));
        }
        if self.reports_reuse {
            StoreKind::Reuse
        } else {
            StoreKind::Uncertain
        }
    }

    /// Makes one copy of a reused block and of each block before it certain.
    fn confirm(&mut self, last: u64, lane: LaneId) {
        let mut next = Some(last);
        // A faulty engine can report blocks that precede each other.
        for _ in 0..self.blocks.len() {
            let Some((hash, mut block)) =
                next.and_then(|hash| Some((hash, self.blocks.get(hash)?)))
            else {
                return;
            };
            if !block.copies.confirm(lane) {
                return;
            }
            next = block.parent;
            self.blocks.insert(hash, block);
        }
    }

    /// Removes the uncertain copies in a tier.
    fn remove_uncertain(&mut self, tier: Tier) {
        for hash in self.blocks.hashes() {
            let Some(mut block) = self.blocks.get(hash) else {
                continue;
            };
            if block.copies.iter().any(|of| of.uncertain > 0) {
                block.copies.remove_uncertain(tier);
                self.keep_or_forget(hash, block);
            }
        }
    }
}

/// What a cleared cache means for the blocks in host memory and storage.
///
/// SGLang clears all tiers. vLLM clears the other tiers only with `reset_external=true`, and sends the same event in
/// both cases
/// ([router](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/serve/dev/cache/api_router.py)). Their
/// copies therefore become uncertain. They count until the engine offloads one of them again: it never offloads a block
/// that the tier has.
impl EngineCache {
    /// Empties the device, and the other tiers if the engine certainly has.
    fn clear(&mut self) {
        let keeps_other_tiers = self.roster.has_kinds();
        for hash in self.blocks.hashes() {
            let kept = self.blocks.get(hash);
            match kept.filter(|block| keeps_other_tiers && block.name.is_some()) {
                Some(mut block) => {
                    block.copies.doubt_offloaded();
                    self.keep_or_forget(hash, block);
                }
                None => self.blocks.remove(hash),
            }
        }
        self.orphans = Orphans::default();
        self.is_complete = true;
    }

    /// Removes the uncertain copies of a tier if a store shows that it was cleared.
    fn check_uncertain(&mut self, stored: &Stored, lane: LaneId) {
        // The other blocks of a self-describing event can be shared with an offloaded block that exists.
        let last = stored.hashes.last().and_then(|hash| self.blocks.get(*hash));
        if last.is_some_and(|block| block.copies.is_uncertain(lane)) {
            self.remove_uncertain(lane.tier());
        }
    }
}

/// Returns whether the blocks are in host memory or storage.
fn is_offloaded(stored: &Stored) -> bool {
    stored.medium != Tier::Device
}

/// Size of a node: number of its parent, name and hash.
const NODE_BYTES: usize = 4 + 8 + 8;
/// Minimum size of a block: hash, flag, number of its name and number of lanes.
const BLOCK_BYTES_MIN: usize = 8 + 1 + 4 + 1;
/// Minimum size of an orphan: hash, parent, flag and number of tokens.
const ORPHAN_BYTES_MIN: usize = 8 + 8 + 1 + 4;

/// Export of a cache for the gateway that reads the events of the same engine next.
impl EngineCache {
    /// Appends the state. Equal states result in equal bytes.
    pub(crate) fn export(&self, out: &mut Vec<u8>) {
        put_text(out, self.model.as_str());
        out.put_u64_le(self.key.id().0);
        out.put_u8(self.is_complete.into());
        out.put_u8(self.reports_reuse.into());
        out.put_u32_le(self.reuse_signs);
        out.put_u32_le(self.copy_signs);
        out.put_u32_le(self.block_tokens().unwrap_or_default());
        self.roster.export(out);
        let (numbers, mut hashes) = (self.export_tree(out), self.blocks.hashes());
        hashes.sort_unstable();
        put_count(out, hashes.len());
        for (hash, block) in hashes
            .into_iter()
            .filter_map(|hash| Some((hash, self.blocks.get(hash)?)))
        {
            out.put_u64_le(hash);
            put_option(out, block.parent);
            out.put_u32_le(numbers[&block.name.unwrap_or(NodeId::ROOT)]);
            let mut copies: Vec<&InLane> = block.copies.iter().collect();
            copies.sort_unstable_by_key(|of| of.lane);
            out.put_u8(u8::try_from(copies.len()).expect("there are fewer than 256 lanes"));
            for of in copies {
                out.put_u8(of.lane.0);
                out.put_u32_le(of.certain);
                out.put_u32_le(of.uncertain);
            }
        }
        let orphans = self.orphans.sorted();
        put_count(out, orphans.len());
        for (hash, orphan) in orphans {
            out.put_u64_le(hash);
            out.put_u64_le(orphan.parent);
            put_option(out, orphan.extra.map(|extra| extra.0.get()));
            put_count(out, orphan.tokens.len());
            orphan
                .tokens
                .iter()
                .for_each(|token| out.put_u32_le(*token));
        }
    }

    /// Reads a state of the same model and key.
    pub(crate) fn import(&self, from: &mut &[u8]) -> Result<Self, Malformed> {
        let mut cache = Self::new(self.model.clone(), self.key, None);
        if take_text(from, NAME_BYTES_MAX)? != self.model.as_str()
            || from.try_get_u64_le()? != self.key.id().0
        {
            return Err(Malformed);
        }
        cache.is_complete = take_bool(from)?;
        cache.reports_reuse = take_bool(from)?;
        (cache.reuse_signs, cache.copy_signs) = (from.try_get_u32_le()?, from.try_get_u32_le()?);
        let block_tokens = from.try_get_u32_le()?;
        cache.roster = ObservedLanes::import(from)?;
        if cache
            .roster
            .unit_tokens()
            .is_some_and(|unit| unit != block_tokens)
        {
            return Err(Malformed);
        }
        cache.update_layout();
        if block_tokens > 0 {
            cache.set_block_size(block_tokens);
            if cache.block_tokens() != Some(block_tokens) {
                return Err(Malformed);
            }
        }
        cache.import_blocks(from)?;
        cache.import_orphans(
            from,
            if self.key == HashKey::OF_ENGINES {
                0
            } else {
                block_tokens as usize
            },
        )?;
        cache.blocks.end_batch();
        Ok(cache)
    }

    /// Appends the tree of names. Returns the number that each has in the export.
    fn export_tree(&self, out: &mut Vec<u8>) -> Table<NodeId, u32> {
        let nodes = self.blocks.tree.nodes();
        let numbers: Table<NodeId, u32> = nodes.iter().copied().zip(0..).collect();
        put_count(out, nodes.len() - 1);
        for node in nodes[1..].iter().map(|node| self.blocks.tree[*node]) {
            out.put_u32_le(numbers[&node.parent]);
            out.put_u64_le(node.name.0);
            out.put_u64_le(node.hash);
        }
        numbers
    }

    /// Reads the tree of names. Returns them by their numbers in the export.
    fn import_tree(&mut self, from: &mut &[u8]) -> Result<Vec<NodeId>, Malformed> {
        let mut nodes = vec![NodeId::ROOT];
        for _ in 0..take_count(from, NODES_MAX, NODE_BYTES)? {
            let parent = *nodes
                .get(from.try_get_u32_le()? as usize)
                .ok_or(Malformed)?;
            let (name, hash) = (BlockHash(from.try_get_u64_le()?), from.try_get_u64_le()?);
            nodes.push(
                self.blocks
                    .tree
                    .insert(parent, name, hash)
                    .ok_or(Malformed)?,
            );
        }
        if nodes == self.blocks.tree.nodes() {
            Ok(nodes)
        } else {
            Err(Malformed)
        }
    }

    fn import_blocks(&mut self, from: &mut &[u8]) -> Result<(), Malformed> {
        let nodes = self.import_tree(from)?;
        let mut last = None;
        for _ in 0..take_count(from, STORED_BLOCKS_MAX, BLOCK_BYTES_MIN)? {
            let hash = from.try_get_u64_le()?;
            if last.replace(hash).is_some_and(|last| last >= hash) {
                return Err(Malformed);
            }
            let parent = take_option(from)?;
            let name = Some(
                *nodes
                    .get(from.try_get_u32_le()? as usize)
                    .ok_or(Malformed)?,
            )
            .filter(|name| *name != NodeId::ROOT);
            let mut copies = Copies::default();
            for _ in 0..from.try_get_u8()? {
                let lane = take_lane(from)?;
                let of = InLane {
                    lane,
                    certain: from.try_get_u32_le()?,
                    uncertain: from.try_get_u32_le()?,
                };
                if !self.blocks.has_room(lane) || !copies.insert(of) {
                    return Err(Malformed);
                }
            }
            self.blocks.insert(
                hash,
                Block {
                    name,
                    parent,
                    copies,
                },
            );
        }
        if nodes.iter().all(|node| self.blocks.is_used(*node)) {
            Ok(())
        } else {
            Err(Malformed)
        }
    }

    fn import_orphans(&mut self, from: &mut &[u8], block_tokens: usize) -> Result<(), Malformed> {
        for _ in 0..take_count(from, ORPHANS_MAX, ORPHAN_BYTES_MIN)? {
            let (hash, parent) = (from.try_get_u64_le()?, from.try_get_u64_le()?);
            let extra = take_option(from)?.map(|extra| NonZeroU64::new(extra).ok_or(Malformed));
            let extra = extra.transpose()?.map(ExtraKey);
            let count = take_count(from, BLOCK_UNITS_MAX as usize, 4)?;
            let tokens = (0..count)
                .map(|_| Ok(from.try_get_u32_le()?))
                .collect::<Result<Box<[u32]>, Malformed>>()?;
            let is_unnamed = self
                .blocks
                .get(hash)
                .is_some_and(|block| block.name.is_none());
            if !is_unnamed
                || !count.is_multiple_of(block_tokens)
                || count < block_tokens
                || !self.orphans.insert(
                    hash,
                    Orphan {
                        parent,
                        tokens,
                        extra,
                    },
                )
            {
                return Err(Malformed);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
