//! Names of blocks: the hashes of the mesh, which depend on the names of the parents.
//!
//! The tree has a name for each unit of tokens. A block of several units has the name of its last one, as in vLLM.
//!
//! Not here: copies (`copies`), the hash function (`naming`).

use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::lane::{LaneId, LaneKind, Tier};

use super::super::event::{ExtraKey, Stored};
use super::EngineCache;
use super::blocks::Block;
use super::copies::{Copies, StoreKind};
use super::orphans::{Orphan, Orphans};
use super::tree::NodeId;
use covey_crdt::scope;

impl EngineCache {
    /// Gives the `nth` block of an event its name, or stores it as an orphan if its parent has none.
    pub(super) fn name(&mut self, block: &mut Block, stored: &Stored, nth: usize) {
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

    /// Returns the tokens that the name of the `nth` block of an event depends on. `None`: the event does not determine the name.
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
    /// The event does not contain their positions. A window ends with a block of the full-attention group, which has the
    /// same hash. If the window has smaller blocks, the others precede that one without a gap.
    pub(super) fn place_sparse(&mut self, stored: &Stored) {
        let units = stored.block_tokens / self.block_tokens().unwrap_or(1);
        let is_window = stored.kind == Some(LaneKind::SlidingWindow) && units > 0;
        let full = self.roster.full_attention();
        let full_units = full.map(|full| full.block_tokens / self.block_tokens().unwrap_or(1));
        let mut next: Option<NodeId> = None;
        for &hash in stored.hashes.iter().rev() {
            let before_next =
                next.and_then(|next| self.blocks.tree.ascend(next).nth(units as usize));
            // An event can contain several windows. After a gap, the last block of one can lack its name, and must not get the
            // position before the next window. So only full attention names the ends of its blocks (I7).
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
    pub(super) fn name_orphans(&mut self, hash: u64, name: NodeId) {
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

    /// Removes all copies after batches were lost, because any block may have been removed. The names stay valid, so that a
    /// later store proves which blocks still exist ([`Self::restore_parents`]).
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

    /// Restores copies of the blocks before a stored one: with full attention, a request can only store a block in device
    /// memory if all blocks before it are there.
    pub(super) fn restore_parents(&mut self, last: u64, lane: LaneId) {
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
    pub(super) fn drop_unheld(&mut self) -> bool {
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
