//! Detects whether an engine reports reused blocks as stored.
//!
//! vLLM can do this for single requests (`kv_cache_report_mode`). Such an event contains cached blocks from the start of a
//! prompt, and looks exactly like a second copy. Copies of such events are therefore uncertain. They count until the engine
//! has shown that it reports reuse. The sign is a repeated store of at least two blocks, followed in the same batch by a
//! store behind its last block: a request that computes a prompt again stores all of it in one event.
//!
//! Source: vLLM's [cache manager](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_manager.py).

use covey_crdt::lane::{LaneId, LaneKind, Tier};

use super::super::event::Stored;
use super::EngineCache;
use super::copies::StoreKind;

/// Number of signs that are needed, because two requests with the same prompt can cause one by chance.
pub(super) const REUSE_SIGNS_MIN: u32 = 8;

impl EngineCache {
    /// Returns whether a store event reports new copies.
    pub(super) fn classify(&mut self, stored: &Stored, lane: LaneId) -> StoreKind {
        if let Some((_, last)) = self.repeated.take_if(|(of, _)| *of == lane)
            && stored.parent == Some(last)
            && !self.reports_reuse
        {
            self.reuse_signs = self.reuse_signs.saturating_add(1);
            if self.reuse_signs >= REUSE_SIGNS_MIN && self.reuse_signs / 4 > self.copy_signs {
                self.reports_reuse = true;
                self.confirm(last, lane);
                self.remove_uncertain(Tier::Device);
            }
        }
        let is_held = |hash: &u64| {
            self.blocks
                .get(*hash)
                .is_some_and(|block| block.copies.contains(lane))
        };
        let (None, Some(last)) = (stored.parent, stored.hashes.last()) else {
            return StoreKind::Copy;
        };
        if !stored.hashes.iter().all(is_held) {
            return StoreKind::Copy;
        }
        // Other kinds report only some blocks of a store, so that a computed prompt looks like a reused one.
        if stored.hashes.len() > 1 && stored.kind.is_none_or(|kind| kind == LaneKind::Full) {
            self.repeated = Some((lane, *last));
        }
        if self.reports_reuse {
            StoreKind::Reuse
        } else {
            StoreKind::Uncertain
        }
    }

    /// Makes one copy of a reused block and of each block before it certain.
    fn confirm(&mut self, last: u64, lane: LaneId) {
        let mut next = Some(last);
        // A faulty engine can report blocks that precede each other.
        for _ in 0..self.blocks.len() {
            let Some((hash, mut block)) =
                next.and_then(|hash| Some((hash, self.blocks.get(hash)?)))
            else {
                return;
            };
            if !block.copies.confirm(lane) {
                return;
            }
            next = block.parent;
            self.blocks.insert(hash, block);
        }
    }

    /// Removes the uncertain copies in a tier.
    pub(super) fn remove_uncertain(&mut self, tier: Tier) {
        for hash in self.blocks.hashes() {
            let Some(mut block) = self.blocks.get(hash) else {
                continue;
            };
            if block.copies.iter().any(|of| of.uncertain > 0) {
                block.copies.remove_uncertain(tier);
                self.keep_or_forget(hash, block);
            }
        }
    }
}
