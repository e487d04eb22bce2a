//! The tree of names: each named block of an engine's cache, and the blocks before it.
//!
//! Ops name blocks by their position in this tree. A node has 27 bytes, because a gateway has one for each block of
//! each engine that it reads.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use covey_crdt::chain::{Address, anchor_depth, tag};
use covey_crdt::hash::BlockHash;
use covey_crdt::limits::{CHAIN_BLOCKS_MAX, STORED_BLOCKS_MAX};

use super::copies::Packed;

/// Maximum number of nodes. Within a batch, the tree has the blocks before and after it.
pub(super) const NODES_MAX: usize = 2 * STORED_BLOCKS_MAX;
/// Nodes in one allocation. The tree grows without copying and without much unused room.
const PAGE: usize = 151;

/// A number in three bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct U24([u8; 3]);

const _: () =
    assert!(NODES_MAX < 1 << 24 && CHAIN_BLOCKS_MAX < 1 << 24 && PAGE == 4_096 / size_of::<Node>());

impl U24 {
    const fn new(number: u32) -> Self {
        let [low, middle, high, _] = number.to_le_bytes();
        Self([low, middle, high])
    }

    const fn get(self) -> u32 {
        u32::from_le_bytes([self.0[0], self.0[1], self.0[2], 0])
    }
}

/// Number of a node. It depends on the history of the tree, so ops and exports must not depend on it.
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

/// A named block.
#[derive(Clone, Copy, Debug)]
#[repr(Rust, packed)]
pub(super) struct Node {
    pub(super) name: BlockHash,
    /// The engine's hash of the first block that had this name.
    pub(super) hash: u64,
    /// The copies of that block, if they are stored here.
    pub(super) copies: Packed,
    pub(super) parent: NodeId,
    /// One of its children; the root if it has none.
    child: NodeId,
    /// 0 for the root and for free nodes.
    depth: U24,
}

impl Node {
    const FREE: Self = Self {
        name: Address::ROOT.hash,
        hash: 0,
        copies: Packed::ABSENT,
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

/// The tree.
#[derive(Clone, Debug)]
pub(super) struct Tree {
    pages: Vec<Box<[Node]>>,
    /// Number of nodes that were ever used, including the root.
    used: usize,
    free: Vec<NodeId>,
    /// The other children of nodes that have several, by parent and name.
    branches: BTreeMap<(u32, BlockHash), NodeId>,
}

impl Default for Tree {
    fn default() -> Self {
        Self {
            pages: vec![[Node::FREE; PAGE].into()],
            used: 1,
            free: Vec::new(),
            branches: BTreeMap::new(),
        }
    }
}

impl Tree {
    /// Returns the child with a name.
    pub(super) fn child(&self, parent: NodeId, name: BlockHash) -> Option<NodeId> {
        let first = Some(self[parent].child).filter(|child| *child != NodeId::ROOT)?;
        if { self[first].name } == name {
            Some(first)
        } else {
            self.branches.get(&(parent.0.get(), name)).copied()
        }
    }

    /// Returns the child with a name, which is added if there is none. `None`: the tree is full, or the chain too long.
    pub(super) fn insert(&mut self, parent: NodeId, name: BlockHash, hash: u64) -> Option<NodeId> {
        if let Some(known) = self.child(parent, name) {
            return Some(known);
        }
        if self[parent].depth() >= CHAIN_BLOCKS_MAX || self.used - self.free.len() > NODES_MAX {
            return None;
        }
        let id = self.free.pop().unwrap_or_else(|| {
            self.used += 1;
            self.pages
                .resize_with(self.used.div_ceil(PAGE), || [Node::FREE; PAGE].into());
            NodeId(U24::new(self.used as u32 - 1))
        });
        self[id] = Node {
            name,
            hash,
            parent,
            depth: U24::new(self[parent].depth() + 1),
            ..Node::FREE
        };
        if self[parent].child == NodeId::ROOT {
            self[parent].child = id;
        } else {
            self.branches.insert((parent.0.get(), name), id);
        }
        Some(id)
    }

    /// Removes a leaf. Returns its parent.
    pub(super) fn remove(&mut self, leaf: NodeId) -> NodeId {
        let Node { parent, name, .. } = std::mem::replace(&mut self[leaf], Node::FREE);
        if self[parent].child == leaf {
            let sibling = self
                .branches
                .extract_if(children_of(parent), |_, _| true)
                .next();
            self[parent].child = sibling.map_or(NodeId::ROOT, |(_, sibling)| sibling);
        } else {
            self.branches.remove(&(parent.0.get(), name));
        }
        self.free.push(leaf);
        parent
    }

    /// Returns a node and the nodes before it, without the root.
    pub(super) fn ascend(&self, node: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        std::iter::successors(Some(node), |node| Some(self[*node].parent))
            .take_while(|node| *node != NodeId::ROOT)
    }

    /// Returns the address by which ops name a node.
    pub(super) fn address(&self, node: NodeId) -> Address {
        let depth = self[node].depth();
        let anchor = self
            .ascend(node)
            .nth((depth - anchor_depth(depth)) as usize)
            .unwrap_or(NodeId::ROOT);
        Address {
            depth,
            hash: self[node].name,
            anchor: tag(self[anchor].name),
        }
    }

    /// Returns the root and all nodes, each after its parent. The order depends on the names only.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        let (mut all, mut due) = (Vec::new(), vec![NodeId::ROOT]);
        while let Some(node) = due.pop() {
            all.push(node);
            let from = due.len();
            due.extend(Some(self[node].child).filter(|child| *child != NodeId::ROOT));
            due.extend(
                self.branches
                    .range(children_of(node))
                    .map(|(_, child)| *child),
            );
            due[from..].sort_unstable_by_key(|child| self[*child].name);
        }
        all
    }
}

const fn children_of(parent: NodeId) -> std::ops::RangeInclusive<(u32, BlockHash)> {
    (parent.0.get(), BlockHash(0))..=(parent.0.get(), BlockHash(u64::MAX))
}

impl Index<NodeId> for Tree {
    type Output = Node;

    fn index(&self, id: NodeId) -> &Node {
        let nth = id.0.get() as usize;
        &self.pages[nth / PAGE][nth % PAGE]
    }
}

impl IndexMut<NodeId> for Tree {
    fn index_mut(&mut self, id: NodeId) -> &mut Node {
        let nth = id.0.get() as usize;
        &mut self.pages[nth / PAGE][nth % PAGE]
    }
}
