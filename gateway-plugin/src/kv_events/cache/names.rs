//! Names of blocks: the hashes of the mesh, which depend on the names of the parents.
//!
//! Not here: copies (`copies`), the hash function (`naming`).

use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::lane::{LaneId, Tier};

use super::super::event::{ExtraKey, Stored};
use super::super::naming;
use super::EngineCache;
use super::blocks::Block;
use super::copies::{Copies, StoreKind};
use super::orphans::{Orphan, Orphans};
use super::tree::NodeId;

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
        stored
            .tokens
            .chunks_exact(stored.block_tokens as usize)
            .nth(nth)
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
        let name = if self.key == HashKey::OF_ENGINES {
            BlockHash(hash)
        } else {
            self.hash(parent, tokens, extra, lora)?
        };
        let node = self.blocks.tree.insert(parent, name, hash);
        self.is_complete &= node.is_some();
        node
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
            (NodeId::ROOT, Some(_)) => naming::chain_of(&space.keyspace, &self.key, lora),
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
    pub(in crate::kv_events) fn remove_copies(&mut self) {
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

    /// Restores copies of the blocks before a stored one: a request can only store a block in device memory if all blocks
    /// before it are there.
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
