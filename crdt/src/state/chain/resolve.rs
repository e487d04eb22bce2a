//! Conversion between blocks of the chain store and their tips and addresses.
//!
//! A run stores the path ids of its anchors once a placement needs them. Any other path id is folded from the last anchor.
//! Not here: the meaning of tips and addresses (`address`).

use super::Chains;
use crate::hash::{BlockHash, PathId};
use crate::limits::ANCHOR_BLOCKS;
use crate::state::address::{Address, BlockRef, RunId, Tags, Tip, anchor_depth, tag};

impl Chains {
    /// Returns the last block of a chain, if the chain is stored.
    #[must_use]
    pub fn resolve(&self, tip: Tip) -> Option<BlockRef> {
        if self.prepared.1 == tip {
            return Some(self.prepared.0);
        }
        self.find(tip.depth, tip.tags, |at| self.path(at) == tip.path)
    }

    /// Returns the block with an address, if it is in a run for which `is_searched` holds.
    pub(crate) fn locate(
        &self,
        address: Address,
        is_searched: impl Fn(RunId) -> bool,
    ) -> Option<BlockRef> {
        self.find(address.depth, address.tags(), |at| {
            self.hash(at) == address.hash && is_searched(at.run)
        })
    }

    fn find(
        &self,
        depth: u32,
        tags: Tags,
        is_right: impl Fn(BlockRef) -> bool,
    ) -> Option<BlockRef> {
        if depth == 0 {
            return Some(BlockRef::ROOT).filter(|root| is_right(*root));
        }
        let has_block = |run| {
            self.run(run).hash(depth).map(tag) == Some(tags.block)
                && is_right(BlockRef { run, depth })
        };
        let with_anchor = self
            .directory
            .find(anchor_depth(depth), tags.anchor, has_block);
        let run = with_anchor.or_else(|| self.directory.find(depth, tags.block, has_block))?;
        Some(BlockRef { run, depth })
    }

    fn hash(&self, at: BlockRef) -> BlockHash {
        self.run(at.run)
            .hash(at.depth)
            .unwrap_or(Address::ROOT.hash)
    }

    /// Returns the address of a block.
    pub(crate) fn address(&self, at: BlockRef) -> Address {
        let anchor = self.ancestor(at, anchor_depth(at.depth));
        Address {
            depth: at.depth,
            hash: self.hash(at),
            anchor: tag(self.hash(anchor)),
        }
    }

    /// Returns the tip of the chain that ends with a block.
    #[must_use]
    pub fn tip(&self, at: BlockRef) -> Tip {
        if self.prepared.0 == at {
            return self.prepared.1;
        }
        Tip {
            path: self.path(at),
            depth: at.depth,
            tags: self.address(at).tags(),
        }
    }

    fn path(&self, at: BlockRef) -> PathId {
        let (known, path) = self.last_path(at);
        self.descend(known, at).fold(path, |path, (run, depths)| {
            self.run(run).slices(depths).fold(path, PathId::extend)
        })
    }

    /// Returns depth and path id of the deepest anchor of a chain that has one.
    fn last_path(&self, end: BlockRef) -> (u32, PathId) {
        self.ascend(end)
            .find_map(|at| self.run(at.run).last_path(at.depth))
            .unwrap_or((0, PathId::ROOT))
    }

    /// Prepares a chain for a placement: stores the path ids of its anchors. Returns its tip.
    pub(crate) fn prepare(&mut self, end: BlockRef) -> Tip {
        if self.prepared.0 == end {
            return self.prepared.1;
        }
        let (mut depth, mut path) = self.last_path(end);
        for (id, depths) in self.descend(depth, end) {
            let run = self.run_mut(id);
            let mut paths = std::mem::take(&mut run.paths);
            paths.reserve_exact(run.anchors(depths.end).saturating_sub(paths.len()));
            for mut hashes in run.slices(depths) {
                while let Some(to_anchor) =
                    hashes.split_off(..(ANCHOR_BLOCKS - depth % ANCHOR_BLOCKS) as usize)
                {
                    (depth, path) = (depth + to_anchor.len() as u32, path.extend(to_anchor));
                    paths.push(path);
                }
                (depth, path) = (depth + hashes.len() as u32, path.extend(hashes));
            }
            run.paths = paths;
        }
        self.prepared = (
            end,
            Tip {
                path,
                depth: end.depth,
                tags: self.address(end).tags(),
            },
        );
        self.prepared.1
    }
}
