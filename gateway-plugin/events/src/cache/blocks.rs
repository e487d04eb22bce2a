//! [`Blocks`]: a map from an engine's block hashes to what is known about each block.
//!
//! A block is *resolved* once its position in the prefix [`Tree`] is known. The block's physical copies are counted per
//! *lane*, which is one attention group in one memory tier. A lane *holds* a tree node if any block that resolves to
//! the node has a copy in that lane.
//!
//! Nearly every block has a node to itself and at most two copies. To save memory, such a block is stored *inline* in
//! its node. All other blocks go into an *overflow* table. Callers cannot tell the difference.

use std::collections::BTreeMap;

use covey_crdt::lane::LaneId;
use covey_crdt::limits::{KEYSPACES_PER_WORKER_MAX, STORED_BLOCKS_MAX};
use covey_crdt::table::{Table, mix};
use hashbrown::HashTable;

use super::copies::{Copies, PackedCopies};
use super::tree::{NodeId, Tree};

/// A block that the engine has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Block {
    /// The block's tree node, once it is resolved. Several blocks can resolve to the same node.
    pub(super) node: Option<NodeId>,
    /// The parent's engine hash, or `None` if the block starts a prompt or its parent is unknown.
    pub(super) parent: Option<u64>,
    pub(super) copies: Copies,
}

/// The nodes that may have entered or left a lane during a batch, each with whether the lane held it before the batch.
pub(super) type Touched = Table<(LaneId, NodeId), bool>;

/// All blocks that one engine has reported.
#[derive(Clone, Debug, Default)]
pub(super) struct Blocks {
    pub(super) tree: Tree,
    /// The nodes that store a block inline, indexed by the node's engine hash.
    inline: HashTable<NodeId>,
    /// All other blocks, by engine hash.
    overflow: Table<u64, Block>,
    /// Reference counts from overflow blocks to nodes. The key `(node, None)` counts all blocks that resolve to the
    /// node, and `(node, Some(lane))` counts those with a copy in that lane.
    overflow_refs: Table<(NodeId, Option<LaneId>), u32>,
    /// The number of blocks in each non-empty lane.
    lane_sizes: BTreeMap<LaneId, usize>,
    /// The current batch's changes, from which its net effect is computed.
    pub(super) touched: Touched,
    /// Nodes that may have become unused. They stay until the batch ends, because its ops need their addresses.
    released: Vec<NodeId>,
}

impl Blocks {
    pub(super) fn len(&self) -> usize {
        self.inline.len() + self.overflow.len()
    }

    /// Returns the engine hashes of all blocks, in no particular order.
    pub(super) fn engine_hashes(&self) -> Vec<u64> {
        self.inline
            .iter()
            .map(|node| self.tree[*node].engine_hash)
            .chain(self.overflow.keys().copied())
            .collect()
    }

    /// Returns the node that stores this block inline, if any.
    fn inline_node(&self, engine_hash: u64) -> Option<NodeId> {
        self.inline
            .find(mix(engine_hash), |node| {
                self.tree[*node].engine_hash == engine_hash
            })
            .copied()
    }

    /// Returns the engine hash in the node's parent, which an inline block uses as its parent hash.
    fn parent_hash(&self, node: NodeId) -> Option<u64> {
        self.tree
            .ascend(node)
            .nth(1)
            .map(|parent| self.tree[parent].engine_hash)
    }

    /// Returns a block by value. To change it, write it back with [`Self::insert`].
    pub(super) fn get(&self, engine_hash: u64) -> Option<Block> {
        let Some(node) = self.inline_node(engine_hash) else {
            return self.overflow.get(&engine_hash).cloned();
        };
        Some(Block {
            node: Some(node),
            parent: self.parent_hash(node),
            copies: self.tree[node].copies.unpack(),
        })
    }

    /// Returns a block's node, or `None` if the block is unknown or unresolved.
    pub(super) fn resolved_node(&self, engine_hash: u64) -> Option<NodeId> {
        self.inline_node(engine_hash)
            .or_else(|| self.overflow.get(&engine_hash)?.node)
    }

    /// Adds or replaces a block, storing it inline if possible.
    pub(super) fn insert(&mut self, engine_hash: u64, block: Block) {
        self.remove(engine_hash);
        for lane in block.copies.lanes() {
            self.touch(lane, block.node);
            *self.lane_sizes.entry(lane).or_default() += 1;
        }

        // A block can be inline only if the tree alone is enough to reconstruct it.
        if let Some(node) = block.node
            && self.tree[node].engine_hash == engine_hash
            && self.parent_hash(node) == block.parent
            && let Some(packed) = block.copies.pack()
        {
            self.tree[node].copies = packed;
            self.inline.insert_unique(mix(engine_hash), node, |node| {
                mix(self.tree[*node].engine_hash)
            });
            return;
        }

        for key in reference_keys(&block) {
            *self.overflow_refs.entry(key).or_default() += 1;
        }
        self.overflow.insert(engine_hash, block);
    }

    /// Removes a block, if it exists. Its node stays in the tree at least until the end of the batch.
    pub(super) fn remove(&mut self, engine_hash: u64) {
        let Some(block) = self.get(engine_hash) else {
            return;
        };

        for lane in block.copies.lanes() {
            self.touch(lane, block.node);
            if let Some(size) = self.lane_sizes.get_mut(&lane) {
                *size -= 1;
                if *size == 0 {
                    self.lane_sizes.remove(&lane);
                }
            }
        }

        let inline_entry = self.inline.find_entry(mix(engine_hash), |node| {
            self.tree[*node].engine_hash == engine_hash
        });
        if let Ok(entry) = inline_entry {
            let (node, _) = entry.remove();
            self.tree[node].copies = PackedCopies::ABSENT;
        } else {
            self.overflow.remove(&engine_hash);
            for key in reference_keys(&block) {
                // Decrement the count, and delete the entry when it reaches 0.
                self.overflow_refs
                    .entry(key)
                    .and_replace_entry_with(|_, count| (count > 1).then(|| count - 1));
            }
        }

        self.released.extend(block.node);
    }

    /// Frees a node at the end of the batch, unless it is in use by then.
    pub(super) fn release(&mut self, node: NodeId) {
        self.released.push(node);
    }

    /// Remembers whether `lane` held `node` at the start of the batch. Must be called before each change.
    fn touch(&mut self, lane: LaneId, node: Option<NodeId>) {
        if let Some(node) = node {
            let was_held = self.is_held(lane, node);
            self.touched.entry((lane, node)).or_insert(was_held);
        }
    }

    /// Returns whether any block that resolves to `node` has a copy in `lane`.
    pub(super) fn is_held(&self, lane: LaneId, node: NodeId) -> bool {
        self.tree[node].copies.contains(lane)
            || self.overflow_refs.contains_key(&(node, Some(lane)))
    }

    /// Returns whether `node` must stay in the tree, because it is not a leaf or a block resolves to it.
    pub(super) fn is_used(&self, node: NodeId) -> bool {
        let entry = &self.tree[node];
        !entry.is_leaf()
            || entry.copies != PackedCopies::ABSENT
            || self.overflow_refs.contains_key(&(node, None))
    }

    /// Returns the lanes that have copies, in ascending order.
    pub(super) fn lanes(&self) -> impl Iterator<Item = LaneId> + '_ {
        self.lane_sizes.keys().copied()
    }

    /// Returns whether one more block in `lane` stays within the replica's limits on lanes and blocks.
    pub(super) fn has_capacity(&self, lane: LaneId) -> bool {
        let fits_lane_limit =
            self.lane_sizes.len() < KEYSPACES_PER_WORKER_MAX || self.lane_sizes.contains_key(&lane);
        fits_lane_limit && self.lane_sizes.values().sum::<usize>() < STORED_BLOCKS_MAX
    }

    /// Forgets the batch's changes, and frees the nodes that are no longer used, along with any unused ancestors.
    pub(super) fn end_batch(&mut self) {
        self.touched = Touched::default();
        for mut node in std::mem::take(&mut self.released) {
            while !self.is_used(node) {
                node = self.tree.remove(node);
            }
        }
    }
}

/// Returns the keys in `overflow_refs` that count this block. An unresolved block has none.
fn reference_keys(block: &Block) -> impl Iterator<Item = (NodeId, Option<LaneId>)> + '_ {
    block
        .copies
        .lanes()
        .map(Some)
        .chain([None])
        .filter_map(|lane| Some((block.node?, lane)))
}
