//! Computes the net effect of a batch of KV events, in the form in which ops replicate it.
//!
//! Each *lane* (an attention group in a memory tier) holds some of the nodes in a prefix tree of blocks. The nodes that
//! it gained or lost are grouped into *paths* of consecutive blocks. A removal consists of a path's last block and its
//! length. An addition lists the path's hashes, and attaches them to an ancestor that replicas already know.
//!
//! The result depends only on the block hashes, and not on node IDs or hash table order. Two gateways that read the
//! same events therefore produce the same ops (P3).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use covey_crdt::hash::BlockHash;
use covey_crdt::lane::LaneId;
use covey_crdt::stored::{Added, Removed};
use covey_crdt::table::Set;

use super::blocks::Blocks;
use super::tree::{NodeId, Tree};

/// The net change to one lane. No block is both added and removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneChange {
    /// The lane.
    pub lane: LaneId,
    /// The added block ranges, with ancestors before their descendants.
    pub added: Vec<Added>,
    /// The removed block ranges.
    pub removed: Vec<Removed>,
}

impl LaneChange {
    /// Returns the added blocks.
    pub fn added_blocks(&self) -> impl Iterator<Item = BlockHash> + '_ {
        self.added.iter().flat_map(Added::blocks).copied()
    }
}

/// The nodes that entered and left one lane during a batch.
#[derive(Default)]
struct ChangedNodes {
    added: Vec<NodeId>,
    removed: Vec<NodeId>,
}

/// Consecutive nodes in the tree: `last` and its `len - 1` nearest ancestors.
#[derive(Clone, Copy)]
struct Path {
    last: NodeId,
    len: u32,
}

/// Returns the current batch's net change for each affected lane, in lane order.
pub(super) fn net_changes(blocks: &Blocks) -> Vec<LaneChange> {
    let changed = changed_nodes(blocks);

    let mut changes = Vec::with_capacity(changed.len());
    for (&lane, nodes) in &changed {
        let added = additions(blocks, lane, &nodes.added, |node| {
            // Include the changed lanes, because the batch may have emptied some of them.
            let mut all_lanes = blocks.lanes().chain(changed.keys().copied());
            all_lanes.any(|lane| was_held_before_batch(blocks, lane, node))
        });
        let removed = split_into_paths(&blocks.tree, &nodes.removed)
            .into_iter()
            .map(|path| Removed {
                last: blocks.tree.address(path.last),
                blocks: path.len,
            })
            .collect();

        changes.push(LaneChange {
            lane,
            added,
            removed,
        });
    }
    changes
}

/// Groups the nodes that the batch added or removed by lane. Changes that cancel out are dropped.
fn changed_nodes(blocks: &Blocks) -> BTreeMap<LaneId, ChangedNodes> {
    let mut changed: BTreeMap<LaneId, ChangedNodes> = BTreeMap::new();
    for (&(lane, node), &was_held) in &blocks.touched {
        match (was_held, blocks.is_held(lane, node)) {
            (false, true) => changed.entry(lane).or_default().added.push(node),
            (true, false) => changed.entry(lane).or_default().removed.push(node),
            (true, true) | (false, false) => {}
        }
    }
    changed
}

fn was_held_before_batch(blocks: &Blocks, lane: LaneId, node: NodeId) -> bool {
    match blocks.touched.get(&(lane, node)) {
        Some(&was_held) => was_held,
        None => blocks.is_held(lane, node),
    }
}

/// Returns the full contents of each non-empty lane, expressed as additions for a replica that has no blocks yet.
pub(super) fn contents(blocks: &Blocks) -> Vec<LaneChange> {
    let all_nodes = blocks.tree.nodes();

    let mut changes = Vec::new();
    for lane in blocks.lanes() {
        let held_nodes: Vec<NodeId> = all_nodes
            .iter()
            .copied()
            .filter(|node| blocks.is_held(lane, *node))
            .collect();
        let added = additions(blocks, lane, &held_nodes, |_| false);
        if !added.is_empty() {
            changes.push(LaneChange {
                lane,
                added,
                removed: Vec::new(),
            });
        }
    }
    changes
}

/// Describes the addition of `nodes` to `lane`, with one entry per path. `is_replicated` returns whether replicas
/// already have a node in any lane.
///
/// Each path is attached to its nearest ancestor that replicas know. Any ancestors in between are included as *skipped*
/// hashes, which connect the path without being added to the lane.
fn additions(
    blocks: &Blocks,
    lane: LaneId,
    nodes: &[NodeId],
    is_replicated: impl Fn(NodeId) -> bool,
) -> Vec<Added> {
    let tree = &blocks.tree;
    let paths = split_into_paths(tree, nodes);
    let mut entries = Vec::with_capacity(paths.len());
    let mut skipped_nodes = Set::default();

    for path in paths {
        let mut base = NodeId::ROOT;
        for ancestor in tree.ascend(path.last).skip(path.len as usize) {
            // An ancestor that the lane holds is known even if it is new, because an earlier entry adds it.
            if blocks.is_held(lane, ancestor)
                || is_replicated(ancestor)
                || skipped_nodes.contains(&ancestor)
            {
                base = ancestor;
                break;
            }
            skipped_nodes.insert(ancestor);
        }

        // Walking towards the root yields the hashes in reverse, so fill the list from its end.
        let hash_count = tree[path.last].depth() - tree[base].depth();
        let mut hashes = vec![BlockHash(0); hash_count as usize];
        for (hash, node) in hashes.iter_mut().rev().zip(tree.ascend(path.last)) {
            *hash = tree[node].mesh_hash;
        }

        entries.push(Added {
            after: tree.address(base),
            hashes,
            skipped: hash_count - path.len,
        });
    }
    entries
}

/// Partitions `nodes` into paths, ordered by starting depth so that ancestors come before their descendants.
fn split_into_paths(tree: &Tree, nodes: &[NodeId]) -> Vec<Path> {
    // Ties are broken by hash, so that the result does not depend on the input order.
    let mut deepest_first = nodes.to_vec();
    deepest_first.sort_by_cached_key(|id| {
        let node = &tree[*id];
        (Reverse(node.depth()), node.mesh_hash, node.engine_hash)
    });

    // The deepest unassigned node ends a new path, which claims as many of its ancestors as possible.
    let mut unassigned: Set<NodeId> = nodes.iter().copied().collect();
    let mut paths = Vec::new();
    for last in deepest_first {
        let len = tree
            .ascend(last)
            .take_while(|node| unassigned.remove(node))
            .count() as u32;
        if len > 0 {
            paths.push(Path { last, len });
        }
    }

    paths.sort_by_key(|path| tree[path.last].depth() - path.len);
    paths
}
