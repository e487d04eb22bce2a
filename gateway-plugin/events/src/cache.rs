//! [`EngineCache`]: a model of one engine's KV cache, built from its events.
//!
//! **Lanes and copies.** A *lane* is one attention group in one memory tier (device, host or storage). Engines report
//! physical copies: if two requests compute the same block, it is stored twice, and one removal leaves the other copy
//! in place. The model therefore counts each block's copies per lane.
//!
//! **Engine hashes and mesh hashes.** Events identify a block by its *engine hash*, which only that engine can
//! reproduce. Gateways look blocks up by *mesh hash*, which is computed from the block's tokens and its parent's mesh
//! hash. *Resolving* a block means finding its mesh hash, and thereby its node in a prefix tree. A block that is
//! reported before its parent is an *orphan* until the parent is resolved.
//!
//! An engine hash identifies the same prefix in all lanes. An event that lacks tokens or positions, as for a sliding
//! window or an offloaded block, can thus rely on another lane's event to resolve its blocks.
//!
//! **Units.** Attention groups can have different block sizes. The tree has one node per *unit*, the greatest common
//! divisor of these sizes. As in vLLM, a block of several units is identified by its last unit.
//!
//! **Determinism.** The state depends only on the events, and never on hash table order, so two gateways that read the
//! same engine produce the same ops (P3). All tables are bounded. If one fills up, the model drops blocks and marks
//! itself as *incomplete*.
//!
//! vLLM emits the events from its [block
//! pool](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/block_pool.py).

mod blocks;
mod change;
mod copies;
mod observed_lanes;
mod orphans;
mod split;
mod tree;

pub use self::change::LaneChange;
pub(super) use self::split::split_into_ops;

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
use self::copies::{Copies, LaneCopies, StoreKind};
use self::observed_lanes::ObservedLanes;
use self::orphans::{ORPHANS_MAX, Orphan, Orphans};
use self::tree::{NODES_MAX, NodeId};
use super::Malformed;
use super::event::{Event, ExtraKey, Removed, Stored};
use super::fields::{
    put_count, put_option, put_text, take_bool, take_count, take_lane, take_option, take_text,
};

/// The settings for computing mesh hashes, which depend on the engine's block size.
#[derive(Clone, Debug)]
struct Hashing {
    keyspace: Arc<Keyspace>,
    /// A hasher for the start of a prompt without a LoRA adapter.
    root_hasher: BlockHasher,
}

/// The contents of an engine's KV cache, according to its events.
#[derive(Clone, Debug)]
pub struct EngineCache {
    model: ModelName,
    key: HashKey,
    /// `None` until the block size is known.
    hashing: Option<Hashing>,
    lanes: ObservedLanes,
    /// The replicated description of the lanes, derived from `lanes`.
    layout: Option<Arc<Layout>>,
    /// All known blocks, by engine hash. Some have no copies, and are kept only for their mesh hashes.
    blocks: Blocks,
    orphans: Orphans,
    /// The lane and last engine hash of a store event that repeated an already cached prefix. Remembered until that
    /// lane's next store, or the end of the batch.
    repeated_prefix: Option<(LaneId, u64)>,
    /// Whether the engine reports reused blocks as stored.
    reports_reuse: bool,
    /// How often the engine appeared to report reused blocks as stored.
    reuse_evidence: u32,
    /// How often the engine removed an uncertain copy, which proves that the copy was real.
    copy_evidence: u32,
    is_complete: bool,
}

impl EngineCache {
    /// Creates the empty cache of an engine that has just started. `block_tokens` is the block size to assume until
    /// events reveal the real one.
    #[must_use]
    pub fn new(model: ModelName, key: HashKey, block_tokens: Option<u32>) -> Self {
        let mut cache = Self {
            model,
            key,
            hashing: None,
            lanes: ObservedLanes::default(),
            layout: None,
            blocks: Blocks::default(),
            orphans: Orphans::default(),
            repeated_prefix: None,
            reports_reuse: false,
            reuse_evidence: 0,
            copy_evidence: 0,
            is_complete: true,
        };

        if let Some(tokens) = block_tokens {
            cache.set_block_size(tokens);
        }
        cache
    }

    /// Sets the number of tokens per mesh hash. An unsupported size is ignored.
    fn set_block_size(&mut self, block_tokens: u32) {
        let keyspace = Keyspace::new(
            self.model.clone(),
            Unit::Tokens,
            block_tokens,
            self.key.id(),
        );
        if let Some(keyspace) = keyspace {
            self.hashing = Some(Hashing {
                root_hasher: scope::adapter_hasher(&keyspace, &self.key, None),
                keyspace: Arc::new(keyspace),
            });
        }
    }

    /// Returns the keyspace of the mesh hashes, or `None` until the block size is known.
    #[must_use]
    pub fn keyspace(&self) -> Option<&Arc<Keyspace>> {
        self.hashing.as_ref().map(|hashing| &hashing.keyspace)
    }

    /// Returns the unit size, which is the number of tokens per mesh hash, or `None` until it is known.
    #[must_use]
    pub fn block_tokens(&self) -> Option<u32> {
        self.keyspace().map(|keyspace| keyspace.block_units)
    }

    /// Returns the engine's lanes, or `None` if it has a single cache.
    #[must_use]
    pub const fn layout(&self) -> Option<&Arc<Layout>> {
        self.layout.as_ref()
    }

    /// Returns whether the model reflects every event since the engine started or last cleared its cache.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Records that events are missing. The state is incomplete until the engine empties its cache.
    pub(super) const fn set_incomplete(&mut self) {
        self.is_complete = false;
    }

    /// Applies one batch of events, and returns the net change for each lane.
    ///
    /// If the batch reveals a different block size, [`Self::keyspace`] changes. All earlier blocks are then forgotten
    /// without being reported as removed.
    pub fn apply(&mut self, events: &[Event]) -> Vec<LaneChange> {
        self.repeated_prefix = None;
        let previous_lanes = self.lanes.clone();
        self.learn_lanes(events);

        // vLLM reports offloads last, even if the same batch evicts those blocks from the device. An offload event may
        // carry only the engine hash, so evicted blocks must be remembered until the end of such a batch.
        let has_offloads = store_events(events).any(is_offloaded);
        let mut evicted = Vec::new();
        for event in events {
            match event {
                Event::Stored(stored) => self.store(stored),
                Event::Removed(removed) => {
                    self.remove(removed, has_offloads.then_some(&mut evicted))
                }
                Event::Cleared => self.clear(),
                Event::Unknown => {}
            }
        }

        if self.lanes != previous_lanes {
            self.update_layout();
        }

        // Sparse events rely on the blocks that other events have resolved, so they need a second pass.
        if self.layout.is_some() {
            for stored in store_events(events) {
                if !is_offloaded(stored) && !is_dense(stored) {
                    self.resolve_sparse(stored);
                }
            }
        }

        for engine_hash in evicted {
            if let Some(block) = self.blocks.get(engine_hash) {
                self.update_or_remove(engine_hash, block);
            }
        }

        let changes = change::net_changes(&self.blocks);
        self.blocks.end_batch();
        changes
    }

    /// Records the lanes that a batch mentions. This must happen before its blocks are applied, because the unit size
    /// depends on the block sizes of all groups.
    ///
    /// A new unit size invalidates all mesh hashes, so it discards the known blocks.
    fn learn_lanes(&mut self, events: &[Event]) {
        for stored in store_events(events) {
            if let Some(lane) = lane_id(stored.group, stored.medium) {
                self.lanes.observe(lane, stored);
            }
        }

        let Some(unit_tokens) = self.lanes.unit_tokens() else {
            return;
        };
        if self.block_tokens() == Some(unit_tokens) {
            return;
        }

        // An engine's first events may be for partial blocks, which suggest too small a size. If every known prefix is
        // shorter than the new unit, discarding them loses nothing.
        let old_unit_tokens = u64::from(self.block_tokens().unwrap_or_default());
        let tree = &self.blocks.tree;
        let has_only_partial_blocks = tree.nodes().iter().all(|node| {
            let prefix_tokens = u64::from(tree[*node].depth()) * old_unit_tokens;
            prefix_tokens < u64::from(unit_tokens)
        });
        self.is_complete &= has_only_partial_blocks;

        self.blocks = Blocks::default();
        self.orphans = Orphans::default();
        self.set_block_size(unit_tokens);
    }

    fn update_layout(&mut self) {
        self.layout = self.lanes.layout().map(Arc::new);
    }

    /// Returns all resolved blocks in each lane, expressed as additions to an empty cache.
    #[must_use]
    pub fn contents(&self) -> Vec<LaneChange> {
        change::contents(&self.blocks)
    }

    /// Returns how many leading blocks of `chain` the full-attention group has in device memory.
    #[must_use]
    pub fn prefix(&self, chain: &[BlockHash]) -> u32 {
        let Some(full_attention) = self.lanes.full_attention() else {
            return 0;
        };

        let mut node = NodeId::ROOT;
        for &mesh_hash in chain {
            match self.blocks.tree.child(node, mesh_hash) {
                Some(child) if self.blocks.is_held(full_attention.lane, child) => node = child,
                _ => break,
            }
        }
        self.blocks.tree[node].depth()
    }

    /// Computes the mesh hashes for a prompt. The result is empty until the block size is known.
    #[must_use]
    pub fn chain(
        &self,
        tokens: &[u32],
        adapter: Option<&str>,
        salt: Option<&str>,
    ) -> Vec<BlockHash> {
        let mut chain = Vec::new();
        if let Some(hashing) = &self.hashing {
            Scope { adapter, salt }
                .hasher(&hashing.keyspace, &self.key)
                .tokens(tokens, &mut chain);
        }
        chain
    }

    /// Applies a store event: counts one more copy of each block, and resolves new blocks where possible.
    fn store(&mut self, stored: &Stored) {
        let Some(lane) = lane_id(stored.group, stored.medium) else {
            self.is_complete = false;
            return;
        };
        let Some(unit_tokens) = self.block_tokens() else {
            return;
        };
        self.is_complete &= self.lanes.contains(lane);

        let kind = if is_offloaded(stored) {
            self.detect_cleared_tier(stored, lane);
            StoreKind::Copy
        } else {
            self.classify_store(stored, lane)
        };

        // After lost events, a new block can prove that its ancestors are still cached.
        let is_dense = is_dense(stored);
        if !self.is_complete
            && is_dense
            && !is_offloaded(stored)
            && is_full_attention(stored)
            && let Some(parent) = stored.parent
        {
            self.restore_parents(parent, lane);
        }

        let lacks_block_size = stored.block_tokens == 0 && is_offloaded(stored);
        self.blocks.touched.reserve(stored.hashes.len());
        for (index, &engine_hash) in stored.hashes.iter().enumerate() {
            let Some(mut block) = self.block_with_new_copy(engine_hash, lane, kind) else {
                continue;
            };
            let was_unresolved = block.node.is_none();
            if was_unresolved && is_dense {
                self.resolve_block(&mut block, stored, index);
            }
            let node = block.node;
            self.blocks.insert(engine_hash, block);

            let Some(node) = node else {
                continue;
            };
            if lacks_block_size {
                // Infer the tier's block size from the positions at which its blocks end.
                let end_tokens = self.blocks.tree[node].depth().saturating_mul(unit_tokens);
                self.lanes.observe_end(lane, end_tokens);
            }
            if was_unresolved {
                self.resolve_orphans(engine_hash, node);
            }
        }
    }

    /// Returns the existing or new block with one more copy in `lane`. The caller must write the block back.
    ///
    /// If a size limit would be exceeded, returns `None` and marks the model as incomplete.
    fn block_with_new_copy(
        &mut self,
        engine_hash: u64,
        lane: LaneId,
        kind: StoreKind,
    ) -> Option<Block> {
        let existing = self.blocks.get(engine_hash);
        let is_in_lane = existing
            .as_ref()
            .is_some_and(|block| block.copies.contains(lane));
        if !is_in_lane && !self.blocks.has_capacity(lane) {
            self.is_complete = false;
            return None;
        }

        let overflows_table = existing.is_none() && self.blocks.len() >= STORED_BLOCKS_MAX;
        if overflows_table && !self.drop_blocks_without_copies() {
            self.is_complete = false;
            return None;
        }

        let mut block = existing.unwrap_or_default();
        block.copies.add(lane, kind);
        Some(block)
    }

    /// Applies a removal event, which removes one copy of each block.
    ///
    /// A block is normally forgotten along with its last copy. If `evicted` is given, the block is kept and added to
    /// that list instead, so that later events in the batch can still resolve it.
    fn remove(&mut self, removed: &Removed, mut evicted: Option<&mut Vec<u64>>) {
        let Some(lane) = lane_id(removed.group, removed.medium) else {
            return;
        };

        self.blocks.touched.reserve(removed.hashes.len());
        for &engine_hash in &removed.hashes {
            let Some(mut block) = self.blocks.get(engine_hash) else {
                continue;
            };

            // The engine can evict only real copies, so the uncertain store event was not a report of reuse.
            if lane.tier() == Tier::Device && block.copies.is_uncertain(lane) {
                self.copy_evidence = self.copy_evidence.saturating_add(1);
            }
            block.copies.remove(lane);

            if block.copies.is_empty()
                && let Some(evicted) = &mut evicted
            {
                self.blocks.insert(engine_hash, block);
                evicted.push(engine_hash);
            } else {
                self.update_or_remove(engine_hash, block);
            }
        }
    }

    /// Writes back a block that has lost copies, or forgets it if none remain. Its descendants stay resolved.
    fn update_or_remove(&mut self, engine_hash: u64, block: Block) {
        if block.copies.is_empty() {
            self.blocks.remove(engine_hash);
            self.orphans.remove(engine_hash);
        } else {
            self.blocks.insert(engine_hash, block);
        }
    }
}

/// Returns the store events in a batch.
fn store_events(events: &[Event]) -> impl Iterator<Item = &Stored> {
    events.iter().filter_map(|event| match event {
        Event::Stored(stored) => Some(&**stored),
        Event::Removed(_) | Event::Cleared | Event::Unknown => None,
    })
}

/// Returns whether the event is *dense*, meaning that it has a hash for every block of its tokens. A *sparse* event
/// skips some blocks, so it does not reveal which tokens belong to each hash.
fn is_dense(stored: &Stored) -> bool {
    let token_blocks = stored
        .tokens
        .len()
        .checked_div(stored.block_tokens as usize)
        .unwrap_or(0);
    !stored.hashes.is_empty() && stored.hashes.len() >= token_blocks
}

/// Returns the lane for an attention group in a tier, or `None` if the group index is too large.
fn lane_id(group: u32, tier: Tier) -> Option<LaneId> {
    LaneId::new(u8::try_from(group).ok()?, tier)
}

/// Returns whether the event is for a full-attention group, which is assumed if the engine reports no kind.
fn is_full_attention(stored: &Stored) -> bool {
    stored.kind.is_none_or(|kind| kind == LaneKind::Full)
}

/// Resolving blocks: computing their mesh hashes and adding them to the prefix tree.
impl EngineCache {
    /// Resolves the block at `index` in a dense event. If the block's parent is not resolved yet, saves its tokens as
    /// an orphan instead.
    fn resolve_block(&mut self, block: &mut Block, stored: &Stored, index: usize) {
        let Some(tokens) = self.tokens_to_hash(stored, index) else {
            return;
        };
        let engine_hash = stored.hashes[index];
        let extra = stored.extra.get(index).copied().flatten();
        block.parent = if index == 0 {
            stored.parent
        } else {
            Some(stored.hashes[index - 1])
        };

        let mut parent_node = NodeId::ROOT;
        if let Some(parent) = block.parent {
            let Some(node) = self.blocks.resolved_node(parent) else {
                let orphan = Orphan {
                    parent,
                    tokens: tokens.into(),
                    extra,
                };
                self.is_complete &= self.orphans.insert(engine_hash, orphan);
                return;
            };
            parent_node = node;
        }

        block.node = self.add_to_tree(
            parent_node,
            engine_hash,
            tokens,
            extra,
            stored.lora.as_deref(),
        );
    }

    /// Returns the tokens for the block at `index` in a dense event, or `None` if the event has too little information
    /// to resolve that block.
    fn tokens_to_hash<'a>(&self, stored: &'a Stored, index: usize) -> Option<&'a [u32]> {
        // A partial block may end in the middle of a unit, where the tree has no node.
        let unit_tokens = self.block_tokens()?;
        if stored.block_tokens == 0 || !stored.block_tokens.is_multiple_of(unit_tokens) {
            return None;
        }
        stored
            .tokens
            .chunks_exact(stored.block_tokens as usize)
            .nth(index)
    }

    /// Hashes a block's tokens, and adds one node per unit below `parent`. Returns the last node, which represents the
    /// block, or `None` if the tree has reached a size limit.
    fn add_to_tree(
        &mut self,
        parent: NodeId,
        engine_hash: u64,
        tokens: &[u32],
        mut extra: Option<ExtraKey>,
        lora: Option<&str>,
    ) -> Option<NodeId> {
        let mut node = parent;
        for unit in tokens.chunks_exact(self.block_tokens()? as usize) {
            // An extra key, such as a cache salt, applies only to the block's first unit.
            let mesh_hash = self.hash_unit(node, unit, extra.take(), lora)?;
            node = self.add_node(node, mesh_hash, engine_hash)?;
        }
        Some(node)
    }

    /// Adds one node to the tree. On failure, marks the model as incomplete and releases `parent`, which may have been
    /// added only for this block.
    fn add_node(
        &mut self,
        parent: NodeId,
        mesh_hash: BlockHash,
        engine_hash: u64,
    ) -> Option<NodeId> {
        let node = self.blocks.tree.insert(parent, mesh_hash, engine_hash);
        if node.is_none() {
            self.is_complete = false;
            self.blocks.release(parent);
        }
        node
    }

    /// Resolves the blocks in a sparse event that no other event has resolved, by inferring their positions.
    ///
    /// A sliding window ends where a full-attention block ends, so its last block shares that block's engine hash and
    /// is already resolved. If the window group uses smaller blocks, the others directly precede that last block. They
    /// are found by walking the event backwards.
    fn resolve_sparse(&mut self, stored: &Stored) {
        let unit_tokens = self.block_tokens().unwrap_or(1);
        let block_units = stored.block_tokens / unit_tokens;
        let is_window = stored.kind == Some(LaneKind::SlidingWindow) && block_units > 0;
        let full_attention_units = self
            .lanes
            .full_attention()
            .map(|meta| meta.block_tokens / unit_tokens);

        let mut following_node = None;
        for &engine_hash in stored.hashes.iter().rev() {
            let mut node = self.blocks.resolved_node(engine_hash);
            if node.is_none()
                && is_window
                && let Some(following) = following_node
            {
                node = self.preceding_window_block(following, block_units, full_attention_units);
            }
            following_node = node;

            let mut block = match self.blocks.get(engine_hash) {
                Some(block) if block.node.is_none() => block,
                _ => continue,
            };
            if let Some(node) = node {
                block.node = Some(node);
                self.blocks.insert(engine_hash, block);
                self.resolve_orphans(engine_hash, node);
            } else if full_attention_units.is_none() {
                // Without a full-attention group, no event will ever reveal this block's position.
                self.is_complete = false;
            }
        }
    }

    /// Returns the node of the sliding-window block that directly precedes `following`, if it can be inferred safely.
    ///
    /// One event can contain several windows. After lost events, a window's last block may be unresolved, and must not
    /// be mistaken for the block just before the next window, or the model would contain a block that the engine lacks
    /// (I7). Positions on a full-attention block boundary are therefore never inferred.
    fn preceding_window_block(
        &self,
        following: NodeId,
        block_units: u32,
        full_attention_units: Option<u32>,
    ) -> Option<NodeId> {
        let tree = &self.blocks.tree;
        let node = tree.ascend(following).nth(block_units as usize)?;

        let is_on_boundary =
            full_attention_units.is_some_and(|units| tree[node].depth().is_multiple_of(units));
        if is_on_boundary { None } else { Some(node) }
    }

    /// Computes the mesh hash for one unit of `tokens` that follows `parent`.
    fn hash_unit(
        &self,
        parent: NodeId,
        tokens: &[u32],
        extra: Option<ExtraKey>,
        lora: Option<&str>,
    ) -> Option<BlockHash> {
        // A LoRA adapter selects the seed for a prompt's first unit. Later units inherit it through their parents.
        let hashing = self.hashing.as_ref()?;
        let mut hasher = match (parent, lora) {
            (NodeId::ROOT, None) => hashing.root_hasher.clone(),
            (NodeId::ROOT, Some(_)) => scope::adapter_hasher(&hashing.keyspace, &self.key, lora),
            _ => hashing
                .root_hasher
                .resume(self.blocks.tree[parent].mesh_hash),
        };
        if let Some(extra) = extra {
            hasher.fold(extra.0.get());
        }

        let mut mesh_hashes = Vec::with_capacity(1);
        hasher.tokens(tokens, &mut mesh_hashes);
        mesh_hashes.first().copied()
    }

    /// Resolves all orphans that descend from a block that has just been resolved to `node`.
    fn resolve_orphans(&mut self, engine_hash: u64, node: NodeId) {
        if self.orphans.is_empty() {
            return;
        }
        self.orphans.remove(engine_hash);

        // Traverse depth-first. The first entry bypasses the stack, so a block without orphans needs no allocation.
        let mut stack = Vec::new();
        let mut next = Some((engine_hash, node));
        while let Some((parent_hash, parent_node)) = next {
            for (child_hash, orphan) in self.orphans.take_children(parent_hash) {
                let Some(mut child) = self.blocks.get(child_hash) else {
                    continue;
                };

                child.node =
                    self.add_to_tree(parent_node, child_hash, &orphan.tokens, orphan.extra, None);
                if let Some(child_node) = child.node {
                    stack.push((child_hash, child_node));
                }
                self.blocks.insert(child_hash, child);
            }
            next = stack.pop();
        }
    }

    /// Drops all copies after batches were lost, because those batches may have evicted any block.
    ///
    /// The blocks keep their mesh hashes, so that later store events can prove which of them are still cached (see
    /// [`Self::restore_parents`]).
    pub(crate) fn remove_copies(&mut self) {
        for engine_hash in self.blocks.engine_hashes() {
            if let Some(mut block) = self.blocks.get(engine_hash) {
                block.copies = Copies::default();
                self.blocks.insert(engine_hash, block);
            }
        }

        self.blocks.end_batch();
        self.orphans = Orphans::default();
        self.is_complete = false;
    }

    /// Restores one copy of the block `last` and of each ancestor, up to the first one that still has a copy. With full
    /// attention, the engine can compute a block only if its entire prefix is in device memory.
    fn restore_parents(&mut self, last: u64, lane: LaneId) {
        let mut next = Some(last);
        while let Some(engine_hash) = next
            && let Some(mut block) = self.blocks.get(engine_hash)
        {
            if block.node.is_none() || !block.copies.is_empty() || !self.blocks.has_capacity(lane) {
                return;
            }
            block.copies.add(lane, StoreKind::Copy);
            next = block.parent;
            self.blocks.insert(engine_hash, block);
        }
    }

    /// Frees table space by forgetting all blocks that have no copies. Returns whether there were any.
    fn drop_blocks_without_copies(&mut self) -> bool {
        let len_before = self.blocks.len();
        for engine_hash in self.blocks.engine_hashes() {
            if let Some(block) = self.blocks.get(engine_hash)
                && block.copies.is_empty()
            {
                self.blocks.remove(engine_hash);
            }
        }
        self.blocks.len() < len_before
    }
}

/// How many signs of reuse reporting are required. Two requests with the same prompt can produce one by chance.
const REUSE_EVIDENCE_MIN: u32 = 8;
/// The factor by which signs of reuse reporting must outnumber signs of real copies.
const REUSE_TO_COPY_EVIDENCE_RATIO: u32 = 4;

/// Detecting whether an engine reports reused blocks as stored.
///
/// vLLM can do this for individual requests (`kv_cache_report_mode`). Such an event lists already cached blocks from
/// the start of a prompt, and looks exactly like a second physical copy. Its copies are therefore recorded as
/// *uncertain*. They count as cached until the engine is found to report reuse.
///
/// The telltale sign is a store that repeats a prefix of at least two blocks, followed in the same batch by a store
/// that continues that prefix. A request that really recomputed the prompt would store all of it in one event.
///
/// Source: vLLM's [cache manager](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_manager.py).
impl EngineCache {
    /// Decides whether a store event for device memory adds real copies, or may just report the reuse of cached blocks.
    fn classify_store(&mut self, stored: &Stored, lane: LaneId) -> StoreKind {
        self.detect_reuse_reporting(stored, lane);

        // Only an event that repeats a fully cached prefix can be a report of reuse.
        let Some(&last) = stored.hashes.last() else {
            return StoreKind::Copy;
        };
        let repeats_cached_prefix = stored.parent.is_none()
            && stored.hashes.iter().all(|engine_hash| {
                self.blocks
                    .get(*engine_hash)
                    .is_some_and(|block| block.copies.contains(lane))
            });
        if !repeats_cached_prefix {
            return StoreKind::Copy;
        }

        // Only full attention provides evidence. Other kinds report just some of their blocks, which can make a
        // recomputed prompt look like a reused one.
        if stored.hashes.len() > 1 && is_full_attention(stored) {
            self.repeated_prefix = Some((lane, last));
        }

        if self.reports_reuse {
            StoreKind::Reuse
        } else {
            StoreKind::Uncertain
        }
    }

    /// Counts a sign of reuse reporting if `stored` continues the prefix that the lane's previous store repeated. Once
    /// the evidence is sufficient, discards the uncertain copies in device memory.
    fn detect_reuse_reporting(&mut self, stored: &Stored, lane: LaneId) {
        let repeated_prefix = self
            .repeated_prefix
            .take_if(|(prefix_lane, _)| *prefix_lane == lane);
        let Some((_, prefix_end)) = repeated_prefix else {
            return;
        };
        if self.reports_reuse || stored.parent != Some(prefix_end) {
            return;
        }

        self.reuse_evidence = self.reuse_evidence.saturating_add(1);
        if self.reuse_evidence >= REUSE_EVIDENCE_MIN
            && self.reuse_evidence / REUSE_TO_COPY_EVIDENCE_RATIO > self.copy_evidence
        {
            self.reports_reuse = true;
            self.confirm_prefix(prefix_end, lane);
            self.remove_uncertain(Tier::Device);
        }
    }

    /// Marks one copy of the block `last` and of each ancestor as certain. The engine has just reused this prefix, so
    /// it must be cached.
    fn confirm_prefix(&mut self, last: u64, lane: LaneId) {
        let mut next = Some(last);

        // The loop is bounded because a faulty engine could report a cycle of parents.
        for _ in 0..self.blocks.len() {
            let Some(engine_hash) = next else {
                return;
            };
            let Some(mut block) = self.blocks.get(engine_hash) else {
                return;
            };
            if !block.copies.confirm(lane) {
                return;
            }

            next = block.parent;
            self.blocks.insert(engine_hash, block);
        }
    }

    /// Removes the uncertain copies in a tier.
    fn remove_uncertain(&mut self, tier: Tier) {
        for engine_hash in self.blocks.engine_hashes() {
            let Some(mut block) = self.blocks.get(engine_hash) else {
                continue;
            };
            if block.copies.iter().any(|copies| copies.uncertain > 0) {
                block.copies.remove_uncertain(tier);
                self.update_or_remove(engine_hash, block);
            }
        }
    }
}

/// Handling cache resets, which may or may not affect offloaded blocks.
///
/// SGLang clears all tiers. vLLM clears host memory and storage only with `reset_external=true`, but sends the same
/// event either way
/// ([source](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/serve/dev/cache/api_router.py)). vLLM's
/// offloaded copies therefore become *uncertain*, and still count as cached. If the engine later offloads one of them
/// again, the tier must have been cleared, because vLLM never offloads a block that the tier already has.
impl EngineCache {
    /// Applies a cache reset. Device memory is always emptied, while offloaded copies become uncertain if the engine
    /// may have kept them.
    fn clear(&mut self) {
        // Only vLLM reports attention kinds, and only vLLM may keep offloaded blocks.
        let may_keep_offloaded = self.lanes.has_kinds();
        for engine_hash in self.blocks.engine_hashes() {
            match self.blocks.get(engine_hash) {
                Some(mut block) if may_keep_offloaded && block.node.is_some() => {
                    block.copies.on_cache_reset();
                    self.update_or_remove(engine_hash, block);
                }
                _ => self.blocks.remove(engine_hash),
            }
        }

        self.orphans = Orphans::default();
        self.is_complete = true;
    }

    /// Drops all of a tier's uncertain copies if this offload event stores one of them again, which proves that the
    /// tier was cleared.
    fn detect_cleared_tier(&mut self, stored: &Stored, lane: LaneId) {
        // Only the last hash is conclusive. The event's other blocks may be shared with an offloaded block that still
        // exists.
        let last = stored
            .hashes
            .last()
            .and_then(|engine_hash| self.blocks.get(*engine_hash));
        if last.is_some_and(|block| block.copies.is_uncertain(lane)) {
            self.remove_uncertain(lane.tier());
        }
    }
}

/// Returns whether the blocks are in host memory or storage.
fn is_offloaded(stored: &Stored) -> bool {
    stored.medium != Tier::Device
}

/// The exported size of a tree node: parent index, mesh hash and engine hash.
const NODE_BYTES: usize = 4 + 8 + 8;
/// The minimum exported size of a block: engine hash, parent flag, node index and lane count.
const BLOCK_BYTES_MIN: usize = 8 + 1 + 4 + 1;
/// The minimum exported size of an orphan: engine hash, parent hash, extra key flag and token count.
const ORPHAN_BYTES_MIN: usize = 8 + 8 + 1 + 4;

/// Serializing the model, so that another gateway can take over the subscription without having seen the earlier
/// events.
impl EngineCache {
    /// Appends the serialized state to `out`. The encoding is canonical: equal states produce equal bytes.
    pub(crate) fn export(&self, out: &mut Vec<u8>) {
        put_text(out, self.model.as_str());
        out.put_u64_le(self.key.id().0);
        out.put_u8(self.is_complete.into());
        out.put_u8(self.reports_reuse.into());
        out.put_u32_le(self.reuse_evidence);
        out.put_u32_le(self.copy_evidence);
        out.put_u32_le(self.block_tokens().unwrap_or_default());

        self.lanes.export(out);
        self.export_blocks(out);
        self.export_orphans(out);
    }

    /// Reads a state written by [`Self::export`]. Fails if it is inconsistent, or if its model or hash key differs from
    /// this cache's.
    pub(crate) fn import(&self, input: &mut &[u8]) -> Result<Self, Malformed> {
        if take_text(input, NAME_BYTES_MAX)? != self.model.as_str()
            || input.try_get_u64_le()? != self.key.id().0
        {
            return Err(Malformed);
        }

        let mut cache = Self::new(self.model.clone(), self.key, None);
        cache.is_complete = take_bool(input)?;
        cache.reports_reuse = take_bool(input)?;
        cache.reuse_evidence = input.try_get_u32_le()?;
        cache.copy_evidence = input.try_get_u32_le()?;

        // The unit size must be supported and agree with the lanes. 0 means that it is not known yet.
        let unit_tokens = input.try_get_u32_le()?;
        cache.lanes = ObservedLanes::import(input)?;
        if cache
            .lanes
            .unit_tokens()
            .is_some_and(|expected| expected != unit_tokens)
        {
            return Err(Malformed);
        }
        cache.update_layout();
        if unit_tokens > 0 {
            cache.set_block_size(unit_tokens);
            if cache.block_tokens() != Some(unit_tokens) {
                return Err(Malformed);
            }
        }

        cache.import_blocks(input)?;
        cache.import_orphans(input, unit_tokens as usize)?;
        cache.blocks.end_batch();
        Ok(cache)
    }

    /// Writes the prefix tree, parents first, and returns each node's index in the export. The root has index 0 and is
    /// not written.
    fn export_tree(&self, out: &mut Vec<u8>) -> Table<NodeId, u32> {
        let nodes = self.blocks.tree.nodes();
        let indices: Table<NodeId, u32> = nodes.iter().copied().zip(0..).collect();

        put_count(out, nodes.len() - 1);
        for &id in &nodes[1..] {
            let node = self.blocks.tree[id];
            out.put_u32_le(indices[&node.parent]);
            out.put_u64_le(node.mesh_hash.0);
            out.put_u64_le(node.engine_hash);
        }
        indices
    }

    /// Reads the prefix tree, and returns its nodes in the order of their export indices.
    fn import_tree(&mut self, input: &mut &[u8]) -> Result<Vec<NodeId>, Malformed> {
        let tree = &mut self.blocks.tree;
        let mut nodes = vec![NodeId::ROOT];
        for _ in 0..take_count(input, NODES_MAX, NODE_BYTES)? {
            let parent = take_node(input, &nodes)?;
            let mesh_hash = BlockHash(input.try_get_u64_le()?);
            let engine_hash = input.try_get_u64_le()?;
            let node = tree.insert(parent, mesh_hash, engine_hash);
            nodes.push(node.ok_or(Malformed)?);
        }

        // Reject duplicate nodes, and any order other than the canonical one.
        if nodes != tree.nodes() {
            return Err(Malformed);
        }
        Ok(nodes)
    }

    /// Writes the prefix tree, followed by the blocks in order of engine hash. An unresolved block refers to the root.
    fn export_blocks(&self, out: &mut Vec<u8>) {
        let node_indices = self.export_tree(out);

        let mut engine_hashes = self.blocks.engine_hashes();
        engine_hashes.sort_unstable();
        put_count(out, engine_hashes.len());
        for engine_hash in engine_hashes {
            let Some(block) = self.blocks.get(engine_hash) else {
                continue;
            };
            out.put_u64_le(engine_hash);
            put_option(out, block.parent);
            out.put_u32_le(node_indices[&block.node.unwrap_or(NodeId::ROOT)]);

            let mut lanes: Vec<&LaneCopies> = block.copies.iter().collect();
            lanes.sort_unstable_by_key(|copies| copies.lane);
            out.put_u8(u8::try_from(lanes.len()).expect("there should be fewer than 256 lanes"));
            for copies in lanes {
                out.put_u8(copies.lane.0);
                out.put_u32_le(copies.certain);
                out.put_u32_le(copies.uncertain);
            }
        }
    }

    /// Reads the output of [`Self::export_blocks`]. The engine hashes must be strictly ascending.
    fn import_blocks(&mut self, input: &mut &[u8]) -> Result<(), Malformed> {
        let nodes = self.import_tree(input)?;

        let mut previous_hash = None;
        for _ in 0..take_count(input, STORED_BLOCKS_MAX, BLOCK_BYTES_MIN)? {
            let engine_hash = input.try_get_u64_le()?;
            if previous_hash.is_some_and(|previous| previous >= engine_hash) {
                return Err(Malformed);
            }
            previous_hash = Some(engine_hash);

            let parent = take_option(input)?;
            let node = match take_node(input, &nodes)? {
                NodeId::ROOT => None,
                node => Some(node),
            };
            let copies = self.import_copies(input)?;
            self.blocks.insert(
                engine_hash,
                Block {
                    node,
                    parent,
                    copies,
                },
            );
        }

        // A node that no block needs would never be freed.
        if !nodes.iter().all(|node| self.blocks.is_used(*node)) {
            return Err(Malformed);
        }
        Ok(())
    }

    /// Reads one block's copy counts. Rejects empty or duplicate lanes, and copies beyond the size limits.
    fn import_copies(&self, input: &mut &[u8]) -> Result<Copies, Malformed> {
        let mut copies = Copies::default();
        for _ in 0..input.try_get_u8()? {
            let entry = LaneCopies {
                lane: take_lane(input)?,
                certain: input.try_get_u32_le()?,
                uncertain: input.try_get_u32_le()?,
            };
            if !self.blocks.has_capacity(entry.lane) || !copies.insert(entry) {
                return Err(Malformed);
            }
        }
        Ok(copies)
    }

    /// Writes the orphans in order of engine hash.
    fn export_orphans(&self, out: &mut Vec<u8>) {
        let orphans = self.orphans.sorted();
        put_count(out, orphans.len());

        for (engine_hash, orphan) in orphans {
            out.put_u64_le(engine_hash);
            out.put_u64_le(orphan.parent);
            put_option(out, orphan.extra.map(|extra| extra.0.get()));
            put_count(out, orphan.tokens.len());
            for &token in &orphan.tokens {
                out.put_u32_le(token);
            }
        }
    }

    /// Reads the orphans. Each must belong to an unresolved block, and consist of one or more whole units.
    fn import_orphans(&mut self, input: &mut &[u8], unit_tokens: usize) -> Result<(), Malformed> {
        for _ in 0..take_count(input, ORPHANS_MAX, ORPHAN_BYTES_MIN)? {
            let engine_hash = input.try_get_u64_le()?;
            let parent = input.try_get_u64_le()?;
            let extra = match take_option(input)? {
                Some(key) => Some(ExtraKey(NonZeroU64::new(key).ok_or(Malformed)?)),
                None => None,
            };
            let token_count = take_count(input, BLOCK_UNITS_MAX as usize, size_of::<u32>())?;
            let tokens = (0..token_count)
                .map(|_| input.try_get_u32_le())
                .collect::<Result<Box<[u32]>, _>>()?;

            let is_unresolved = self
                .blocks
                .get(engine_hash)
                .is_some_and(|block| block.node.is_none());
            let has_whole_units =
                token_count >= unit_tokens && token_count.is_multiple_of(unit_tokens);
            if !is_unresolved || !has_whole_units {
                return Err(Malformed);
            }

            let orphan = Orphan {
                parent,
                tokens,
                extra,
            };
            if !self.orphans.insert(engine_hash, orphan) {
                return Err(Malformed);
            }
        }
        Ok(())
    }
}

/// Reads a node's export index, and looks it up among the `nodes` imported so far.
fn take_node(input: &mut &[u8], nodes: &[NodeId]) -> Result<NodeId, Malformed> {
    let index = input.try_get_u32_le()? as usize;
    nodes.get(index).copied().ok_or(Malformed)
}

#[cfg(test)]
mod tests;
