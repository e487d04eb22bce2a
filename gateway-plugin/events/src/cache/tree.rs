//! A compact prefix tree of the blocks in one engine's cache, together with their ancestors.
//!
//! Each node has two hashes. The *mesh hash* identifies the block to all gateways, and distinguishes it from its
//! siblings. The *engine hash* identifies it in the engine's KV events.
//!
//! A gateway keeps a node for every block of every engine that it subscribes to, so nodes are packed into 27 bytes and
//! allocated from an arena. A node links directly to one child. Any further children are kept in a separate map.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use covey_crdt::chain::{Address, anchor_depth, tag};
use covey_crdt::hash::BlockHash;
use covey_crdt::limits::{CHAIN_BLOCKS_MAX, STORED_BLOCKS_MAX};

use super::copies::PackedCopies;

/// The maximum number of nodes. During a batch of events, the tree holds both the old and the new cache contents.
pub(super) const NODES_MAX: usize = 2 * STORED_BLOCKS_MAX;
/// The number of nodes in a 4 KiB arena page. Pages let the tree grow without copying nodes or wasting much memory.
const PAGE_NODES: usize = 151;

/// A 24-bit unsigned integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct U24([u8; 3]);

const _: () = assert!(
    NODES_MAX < 1 << 24 && CHAIN_BLOCKS_MAX < 1 << 24 && PAGE_NODES == 4_096 / size_of::<Node>()
);

impl U24 {
    const fn new(number: u32) -> Self {
        let [low, middle, high, _] = number.to_le_bytes();
        Self([low, middle, high])
    }

    const fn get(self) -> u32 {
        u32::from_le_bytes([self.0[0], self.0[1], self.0[2], 0])
    }
}

/// A node's index in the arena. IDs depend on the tree's history, so they must never affect ops or exports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeId(U24);

impl NodeId {
    /// The node before the first block of every prompt.
    pub(super) const ROOT: Self = Self(U24::new(0));
}

impl std::hash::Hash for NodeId {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        state.write_u32(self.0.get());
    }
}

/// One block position in the tree.
#[derive(Clone, Copy, Debug)]
#[repr(Rust, packed)]
pub(super) struct Node {
    pub(super) mesh_hash: BlockHash,
    /// The engine hash of the block that created this node.
    pub(super) engine_hash: u64,
    /// The copies of that block, if it is stored inline in this node.
    pub(super) copies: PackedCopies,
    pub(super) parent: NodeId,
    /// One of the node's children, or [`NodeId::ROOT`] if it has none.
    child: NodeId,
    /// The distance from the root. Free nodes also have depth 0.
    depth: U24,
}

impl Node {
    const FREE: Self = Self {
        mesh_hash: Address::ROOT.hash,
        engine_hash: 0,
        copies: PackedCopies::ABSENT,
        parent: NodeId::ROOT,
        child: NodeId::ROOT,
        depth: U24::new(0),
    };

    pub(super) const fn depth(&self) -> u32 {
        self.depth.get()
    }

    /// Returns whether the node is a block without children.
    pub(super) fn is_leaf(&self) -> bool {
        self.child == NodeId::ROOT && self.depth() > 0
    }
}

/// The prefix tree. Index it with a [`NodeId`] to access a node.
#[derive(Clone, Debug)]
pub(super) struct Tree {
    pages: Vec<Box<[Node]>>,
    /// The number of arena entries that have ever been allocated, including the root.
    allocated: usize,
    /// Freed entries, available for reuse.
    free: Vec<NodeId>,
    /// The children that their parents do not link to directly, keyed by parent ID and mesh hash.
    branches: BTreeMap<(u32, BlockHash), NodeId>,
}

impl Default for Tree {
    fn default() -> Self {
        Self {
            pages: vec![[Node::FREE; PAGE_NODES].into()],
            allocated: 1,
            free: Vec::new(),
            branches: BTreeMap::new(),
        }
    }
}

impl Tree {
    /// Returns the child of `parent` that has this mesh hash.
    pub(super) fn child(&self, parent: NodeId, mesh_hash: BlockHash) -> Option<NodeId> {
        let linked_child = self[parent].child;
        if linked_child == NodeId::ROOT {
            return None;
        }

        let linked_hash = self[linked_child].mesh_hash;
        if linked_hash == mesh_hash {
            return Some(linked_child);
        }
        self.branches.get(&(parent.0.get(), mesh_hash)).copied()
    }

    /// Returns the child of `parent` that has this mesh hash, creating it if necessary. Returns `None` if the tree is
    /// full or would become too deep.
    pub(super) fn insert(
        &mut self,
        parent: NodeId,
        mesh_hash: BlockHash,
        engine_hash: u64,
    ) -> Option<NodeId> {
        if let Some(existing) = self.child(parent, mesh_hash) {
            return Some(existing);
        }

        let live_nodes = self.allocated - self.free.len();
        if self[parent].depth() >= CHAIN_BLOCKS_MAX || live_nodes > NODES_MAX {
            return None;
        }

        let id = self.allocate();
        self[id] = Node {
            mesh_hash,
            engine_hash,
            parent,
            depth: U24::new(self[parent].depth() + 1),
            ..Node::FREE
        };

        if self[parent].child == NodeId::ROOT {
            self[parent].child = id;
        } else {
            self.branches.insert((parent.0.get(), mesh_hash), id);
        }
        Some(id)
    }

    /// Returns an unused arena entry, adding a page if necessary.
    fn allocate(&mut self) -> NodeId {
        if let Some(id) = self.free.pop() {
            return id;
        }

        let id = NodeId(U24::new(self.allocated as u32));
        self.allocated += 1;
        self.pages
            .resize_with(self.allocated.div_ceil(PAGE_NODES), || {
                [Node::FREE; PAGE_NODES].into()
            });
        id
    }

    /// Removes a leaf, and returns its parent.
    pub(super) fn remove(&mut self, leaf: NodeId) -> NodeId {
        debug_assert!(self[leaf].is_leaf());
        let Node {
            parent, mesh_hash, ..
        } = std::mem::replace(&mut self[leaf], Node::FREE);

        if self[parent].child == leaf {
            // Promote a sibling to the direct link, so that an empty link always means that there are no children.
            let sibling = self
                .branches
                .extract_if(branch_keys(parent), |_, _| true)
                .next();
            self[parent].child = sibling.map_or(NodeId::ROOT, |(_, sibling)| sibling);
        } else {
            self.branches.remove(&(parent.0.get(), mesh_hash));
        }

        self.free.push(leaf);
        parent
    }

    /// Yields `node` and then its ancestors, nearest first, excluding the root.
    pub(super) fn ascend(&self, node: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        std::iter::successors(Some(node), |node| Some(self[*node].parent))
            .take_while(|node| *node != NodeId::ROOT)
    }

    /// Returns the address by which ops refer to a node. It includes a tag for the node's *anchor*, the nearest block
    /// at or above it that every replica indexes.
    pub(super) fn address(&self, node: NodeId) -> Address {
        let depth = self[node].depth();
        let anchor = self
            .ascend(node)
            .nth((depth - anchor_depth(depth)) as usize)
            .unwrap_or(NodeId::ROOT);
        Address {
            depth,
            hash: self[node].mesh_hash,
            anchor: tag(self[anchor].mesh_hash),
        }
    }

    /// Returns the root and all other nodes in depth-first pre-order. Siblings are ordered by mesh hash, so the order
    /// does not depend on the tree's history.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        let mut visited = Vec::new();
        let mut stack = vec![NodeId::ROOT];

        while let Some(node) = stack.pop() {
            visited.push(node);

            let children_start = stack.len();
            if self[node].child != NodeId::ROOT {
                stack.push(self[node].child);
            }
            for (_, &child) in self.branches.range(branch_keys(node)) {
                stack.push(child);
            }
            stack[children_start..].sort_unstable_by_key(|child| self[*child].mesh_hash);
        }
        visited
    }
}

/// Returns the key range in `Tree::branches` that contains the children of `parent`.
const fn branch_keys(parent: NodeId) -> std::ops::RangeInclusive<(u32, BlockHash)> {
    (parent.0.get(), BlockHash(0))..=(parent.0.get(), BlockHash(u64::MAX))
}

impl Index<NodeId> for Tree {
    type Output = Node;

    fn index(&self, id: NodeId) -> &Node {
        let index = id.0.get() as usize;
        &self.pages[index / PAGE_NODES][index % PAGE_NODES]
    }
}

impl IndexMut<NodeId> for Tree {
    fn index_mut(&mut self, id: NodeId) -> &mut Node {
        let index = id.0.get() as usize;
        &mut self.pages[index / PAGE_NODES][index % PAGE_NODES]
    }
}
