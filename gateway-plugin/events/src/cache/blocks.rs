//! [`Blocks`]: the blocks that an engine has reported, by its own hashes, and the names that each lane holds.
//!
//! Nearly every block has a unique name and one or two copies. It is stored in the node of its name. Any other block
//! has an entry in a table. Callers see no difference.

use std::collections::BTreeMap;

use covey_crdt::lane::LaneId;
use covey_crdt::limits::{KEYSPACES_PER_WORKER_MAX, STORED_BLOCKS_MAX};
use covey_crdt::table::{Table, mix};
use hashbrown::HashTable;

use super::copies::{Copies, Packed};
use super::tree::{NodeId, Tree};

/// A block that the engine has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Block {
    /// Name in the mesh, once the parent has a name. Several blocks can have one name.
    pub(super) name: Option<NodeId>,
    /// The engine's hash of the parent; `None` if the block starts a prompt or its parent is unknown.
    pub(super) parent: Option<u64>,
    pub(super) copies: Copies,
}

/// Names that may have entered or left a lane, each with whether the lane held it before.
pub(super) type Touched = Table<(LaneId, NodeId), bool>;

/// The blocks of an engine.
#[derive(Clone, Debug, Default)]
pub(super) struct Blocks {
    pub(super) tree: Tree,
    /// The nodes that store a block, by the engine's hash in the node.
    in_nodes: HashTable<NodeId>,
    others: Table<u64, Block>,
    /// Number of the other blocks that have a name (`None`), and of those with copies in a lane.
    others_by_name: Table<(NodeId, Option<LaneId>), u32>,
    /// Number of blocks with copies in each lane that has any.
    lanes: BTreeMap<LaneId, usize>,
    /// Changes of the current batch.
    pub(super) touched: Touched,
    /// Names of blocks that were removed in the current batch. Its ops need their addresses.
    removed: Vec<NodeId>,
}

impl Blocks {
    pub(super) fn len(&self) -> usize {
        self.in_nodes.len() + self.others.len()
    }

    /// Returns the engine's hashes of all blocks, in no particular order.
    pub(super) fn hashes(&self) -> Vec<u64> {
        self.in_nodes
            .iter()
            .map(|node| self.tree[*node].hash)
            .chain(self.others.keys().copied())
            .collect()
    }

    fn node_of(&self, hash: u64) -> Option<NodeId> {
        self.in_nodes
            .find(mix(hash), |node| self.tree[*node].hash == hash)
            .copied()
    }

    /// Returns the parent of the block that a node stores.
    fn parent_of(&self, node: NodeId) -> Option<u64> {
        self.tree
            .ascend(node)
            .nth(1)
            .map(|parent| self.tree[parent].hash)
    }

    pub(super) fn get(&self, hash: u64) -> Option<Block> {
        let Some(node) = self.node_of(hash) else {
            return self.others.get(&hash).cloned();
        };
        Some(Block {
            name: Some(node),
            parent: self.parent_of(node),
            copies: self.tree[node].copies.unpack(),
        })
    }

    /// Returns the name of a block.
    pub(super) fn name(&self, hash: u64) -> Option<NodeId> {
        self.node_of(hash).or_else(|| self.others.get(&hash)?.name)
    }

    /// Adds or replaces a block.
    pub(super) fn insert(&mut self, hash: u64, block: Block) {
        self.remove(hash);
        for lane in block.copies.lanes() {
            self.touch(lane, block.name);
            *self.lanes.entry(lane).or_default() += 1;
        }
        let own = block
            .name
            .filter(|node| self.tree[*node].hash == hash && self.parent_of(*node) == block.parent);
        if let (Some(node), Some(packed)) = (own, block.copies.pack()) {
            self.tree[node].copies = packed;
            self.in_nodes
                .insert_unique(mix(hash), node, |node| mix(self.tree[*node].hash));
        } else {
            name_keys(&block).for_each(|key| *self.others_by_name.entry(key).or_default() += 1);
            self.others.insert(hash, block);
        }
    }

    /// Removes a block.
    pub(super) fn remove(&mut self, hash: u64) {
        let Some(block) = self.get(hash) else { return };
        for lane in block.copies.lanes() {
            self.touch(lane, block.name);
            if *self
                .lanes
                .entry(lane)
                .and_modify(|count| *count -= 1)
                .or_default()
                == 0
            {
                self.lanes.remove(&lane);
            }
        }
        if let Ok(entry) = self
            .in_nodes
            .find_entry(mix(hash), |node| self.tree[*node].hash == hash)
        {
            self.tree[entry.remove().0].copies = Packed::ABSENT;
        } else {
            self.others.remove(&hash);
            for key in name_keys(&block) {
                self.others_by_name
                    .entry(key)
                    .and_replace_entry_with(|_, count| (count > 1).then(|| count - 1));
            }
        }
        self.removed.extend(block.name);
    }

    /// Removes a name at the end of the batch, unless it is used then.
    pub(super) fn release(&mut self, name: NodeId) {
        self.removed.push(name);
    }

    fn touch(&mut self, lane: LaneId, name: Option<NodeId>) {
        if let Some(name) = name {
            let was_held = self.is_held(lane, name);
            self.touched.entry((lane, name)).or_insert(was_held);
        }
    }

    /// Returns whether a block with this name has a copy in the lane.
    pub(super) fn is_held(&self, lane: LaneId, name: NodeId) -> bool {
        self.tree[name].copies.contains(lane)
            || self.others_by_name.contains_key(&(name, Some(lane)))
    }

    /// Returns whether a block has this name, or one after it.
    pub(super) fn is_used(&self, name: NodeId) -> bool {
        let node = &self.tree[name];
        !node.is_leaf()
            || node.copies != Packed::ABSENT
            || self.others_by_name.contains_key(&(name, None))
    }

    /// Returns the lanes that have copies, in ascending order.
    pub(super) fn lanes(&self) -> impl Iterator<Item = LaneId> + '_ {
        self.lanes.keys().copied()
    }

    /// Returns whether a feed has room for another block in a lane.
    pub(super) fn has_room(&self, lane: LaneId) -> bool {
        let has_lane =
            self.lanes.len() < KEYSPACES_PER_WORKER_MAX || self.lanes.contains_key(&lane);
        has_lane && self.lanes.values().sum::<usize>() < STORED_BLOCKS_MAX
    }

    /// Forgets the changes of the batch, and the names that are no longer used.
    pub(super) fn end_batch(&mut self) {
        self.touched = Touched::default();
        for mut name in std::mem::take(&mut self.removed) {
            while !self.is_used(name) {
                name = self.tree.remove(name);
            }
        }
    }
}

/// Returns the keys under which a block counts in `others_by_name`.
fn name_keys(block: &Block) -> impl Iterator<Item = (NodeId, Option<LaneId>)> + '_ {
    block
        .copies
        .lanes()
        .map(Some)
        .chain([None])
        .filter_map(|lane| Some((block.name?, lane)))
}
