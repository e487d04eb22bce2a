//! Export of a cache for the gateway that reads the events of the same engine next.
//!
//! Not here: position and generation (`subscriber::hand_off`).

use std::num::NonZeroU64;

use bytes::{Buf as _, BufMut as _};
use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::lane::LaneId;
use covey_crdt::limits::{BLOCK_UNITS_MAX, NAME_BYTES_MAX, STORED_BLOCKS_MAX};
use covey_crdt::table::Table;

use super::super::Malformed;
use super::super::event::ExtraKey;
use super::super::fields::{
    put_count, put_option, put_text, take_bool, take_count, take_option, take_text,
};
use super::copies::{Copies, InLane};
use super::orphans::{ORPHANS_MAX, Orphan};
use super::roster::Roster;
use super::tree::{NODES_MAX, NodeId};
use super::{Block, EngineCache};

/// Size of a node: number of its parent, name and hash.
const NODE_BYTES: usize = 4 + 8 + 8;
/// Minimum size of a block: hash, flag, number of its name and number of lanes.
const BLOCK_BYTES_MIN: usize = 8 + 1 + 4 + 1;
/// Minimum size of an orphan: hash, parent, flag and number of tokens.
const ORPHAN_BYTES_MIN: usize = 8 + 8 + 1 + 4;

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
        cache.roster = Roster::import(from)?;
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

pub(super) fn take_lane(from: &mut &[u8]) -> Result<LaneId, Malformed> {
    let lane = LaneId(from.try_get_u8()?);
    LaneId::of(lane.group(), lane.tier())
        .filter(|valid| *valid == lane)
        .ok_or(Malformed)
}
