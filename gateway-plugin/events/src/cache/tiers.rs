//! What a cleared cache means for the blocks in host memory and storage.
//!
//! SGLang clears all tiers. vLLM clears the other tiers only with `reset_external=true`, and sends the same event in both
//! cases ([router](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/serve/dev/cache/api_router.py)).
//! Their copies therefore become uncertain. They count until the engine offloads one of them again: it never offloads a
//! block that the tier has.

use covey_crdt::lane::{LaneId, Tier};

use super::super::event::Stored;
use super::EngineCache;
use super::orphans::Orphans;

impl EngineCache {
    /// Empties the device, and the other tiers if the engine certainly has.
    pub(super) fn clear(&mut self) {
        let keeps_other_tiers = self.roster.has_kinds();
        for hash in self.blocks.hashes() {
            let kept = self.blocks.get(hash);
            match kept.filter(|block| keeps_other_tiers && block.name.is_some()) {
                Some(mut block) => {
                    block.copies.doubt_offloaded();
                    self.keep_or_forget(hash, block);
                }
                None => self.blocks.remove(hash),
            }
        }
        self.orphans = Orphans::default();
        self.is_complete = true;
    }

    /// Removes the uncertain copies of a tier if a store shows that it was cleared.
    pub(super) fn check_uncertain(&mut self, stored: &Stored, lane: LaneId) {
        // The other blocks of a self-describing event can be shared with an offloaded block that exists.
        let last = stored.hashes.last().and_then(|hash| self.blocks.get(*hash));
        if last.is_some_and(|block| block.copies.is_uncertain(lane)) {
            self.remove_uncertain(lane.tier());
        }
    }
}

/// Returns whether the blocks are in host memory or storage.
pub(super) fn is_offloaded(stored: &Stored) -> bool {
    stored.medium != Tier::Device
}
