//! Net changes of a cache, as ops contain them.
//!
//! An added block is named by the block before it. If replicas may not have that one, the op starts at the last block
//! that they have. The result depends on the names only, so two gateways create the same ops (P3).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use covey_crdt::hash::BlockHash;
use covey_crdt::lane::LaneId;
use covey_crdt::stored::{Added, Removed};
use covey_crdt::table::Set;

use super::blocks::Blocks;
use super::tree::{NodeId, Tree};

/// Net change of a lane. The lists have no common blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneChange {
    /// The lane.
    pub lane: LaneId,
    /// Blocks that were added, each after the blocks before it.
    pub added: Vec<Added>,
    /// Blocks that were removed.
    pub removed: Vec<Removed>,
}

impl LaneChange {
    /// Returns the added blocks.
    pub fn added_blocks(&self) -> impl Iterator<Item = BlockHash> + '_ {
        self.added.iter().flat_map(Added::blocks).copied()
    }
}

/// Returns the net changes of the current batch.
pub(super) fn net_changes(blocks: &Blocks) -> Vec<LaneChange> {
    let mut lanes: BTreeMap<LaneId, [Vec<NodeId>; 2]> = BTreeMap::new();
    let net = blocks
        .touched
        .iter()
        .filter(|((lane, name), was_held)| blocks.is_held(*lane, *name) != **was_held);
    net.for_each(|((lane, name), was_held)| {
        lanes.entry(*lane).or_default()[usize::from(*was_held)].push(*name)
    });
    let was_held = |name: NodeId| {
        let was_in = |lane| {
            blocks
                .touched
                .get(&(lane, name))
                .copied()
                .unwrap_or_else(|| blocks.is_held(lane, name))
        };
        blocks.lanes().chain(lanes.keys().copied()).any(was_in)
    };
    let removal = |(last, count)| Removed {
        last: blocks.tree.address(last),
        blocks: count,
    };
    let change = |(lane, [added, removed]): (&LaneId, &[Vec<NodeId>; 2])| LaneChange {
        lane: *lane,
        added: additions(blocks, *lane, added, was_held),
        removed: paths(&blocks.tree, removed)
            .into_iter()
            .map(removal)
            .collect(),
    };
    lanes.iter().map(change).collect()
}

/// Returns the names of all lanes, as added.
pub(super) fn contents(blocks: &Blocks) -> Vec<LaneChange> {
    let all = blocks.tree.nodes();
    let change = |lane| {
        let held: Vec<NodeId> = all
            .iter()
            .copied()
            .filter(|name| blocks.is_held(lane, *name))
            .collect();
        LaneChange {
            lane,
            added: additions(blocks, lane, &held, |_| false),
            removed: Vec::new(),
        }
    };
    blocks
        .lanes()
        .map(change)
        .filter(|change| !change.added.is_empty())
        .collect()
}

/// Returns the additions of names to a lane. `was_held` returns whether replicas have a name already, in any lane.
fn additions(
    blocks: &Blocks,
    lane: LaneId,
    names: &[NodeId],
    was_held: impl Fn(NodeId) -> bool,
) -> Vec<Added> {
    let (tree, mut skipped) = (&blocks.tree, Set::default());
    let addition = |(last, count): (NodeId, u32)| {
        // A name that the lane holds is known: if it is new, it is in an earlier path.
        let is_known = |name: &NodeId| {
            blocks.is_held(lane, *name) || was_held(*name) || !skipped.insert(*name)
        };
        let after = tree
            .ascend(last)
            .skip(count as usize)
            .find(is_known)
            .unwrap_or(NodeId::ROOT);
        let mut hashes = vec![BlockHash(0); (tree[last].depth() - tree[after].depth()) as usize];
        hashes
            .iter_mut()
            .rev()
            .zip(tree.ascend(last))
            .for_each(|(hash, name)| *hash = tree[name].name);
        Added {
            after: tree.address(after),
            skipped: hashes.len() as u32 - count,
            hashes,
        }
    };
    paths(tree, names).into_iter().map(addition).collect()
}

/// Divides names into paths. Returns the last name and the length of each, ordered by the depth at which they start.
fn paths(tree: &Tree, names: &[NodeId]) -> Vec<(NodeId, u32)> {
    let mut left: Set<NodeId> = names.iter().copied().collect();
    let mut deepest_first = names.to_vec();
    deepest_first.sort_by_cached_key(|name| {
        (
            Reverse(tree[*name].depth()),
            tree[*name].name,
            tree[*name].hash,
        )
    });
    let path = |last| {
        (
            last,
            tree.ascend(last)
                .take_while(|name| left.remove(name))
                .count() as u32,
        )
    };
    let mut paths: Vec<_> = deepest_first
        .into_iter()
        .map(path)
        .filter(|(_, count)| *count > 0)
        .collect();
    paths.sort_by_key(|(last, count)| tree[*last].depth() - count);
    paths
}
