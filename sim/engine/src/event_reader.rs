//! [`EventReader`]: reconstructs an engine's cache contents from its KV events, using the gateway's decoder.
//!
//! Tests and benchmarks use it to work out what a gateway should know, without running one.

use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::id::ModelName;
use covey_crdt::lane::{LaneId, Tier};
use covey_events::{Decoded, EngineCache, decode};

/// The model name that simulated workers serve by default.
const MODEL: &str = "demo";

/// An engine's cache contents, according to its KV events.
#[derive(Clone, Debug)]
pub struct EventReader {
    cache: EngineCache,
    block_tokens: u32,
}

impl EventReader {
    /// Creates a reader for an empty cache, with the all-zero hash key that a standalone gateway uses.
    #[must_use]
    pub fn new(block_tokens: u32) -> Self {
        Self::with_key(block_tokens, HashKey::ZERO)
    }

    /// Creates a reader for an empty cache. `key` is the secret that gateways mix into their block hashes.
    ///
    /// # Panics
    /// If the decoder does not support this block size.
    #[must_use]
    pub fn with_key(block_tokens: u32, key: HashKey) -> Self {
        let model = ModelName::new(MODEL).expect("the model name should be valid");
        let cache = EngineCache::new(model, key, Some(block_tokens));
        assert_eq!(
            cache.block_tokens(),
            Some(block_tokens),
            "the block size should be valid"
        );

        Self {
            cache,
            block_tokens,
        }
    }

    /// Decodes and applies the next batch. Returns the decoded events.
    pub fn apply(&mut self, payload: &[u8]) -> Decoded {
        let decoded = decode(payload);
        let _ = self.cache.apply(&decoded.events);
        decoded
    }

    /// Returns the sorted hashes of the blocks that the first attention group has in `tier`.
    #[must_use]
    pub fn blocks(&self, tier: Tier) -> Vec<BlockHash> {
        let lane = LaneId::new(0, tier).expect("the lane ID should be valid");
        let contents = self.cache.contents();

        let mut blocks: Vec<_> = contents
            .iter()
            .filter(|content| content.lane == lane)
            .flat_map(|content| content.added_blocks())
            .collect();
        blocks.sort_unstable();
        blocks
    }

    /// Hashes a prompt's full blocks the way a gateway does.
    #[must_use]
    pub fn chain(&self, tokens: &[u32], salt: Option<&str>) -> Vec<BlockHash> {
        self.cache.chain(tokens, None, salt)
    }

    /// Predicts how many tokens of `prompt` the engine will report as cached.
    #[must_use]
    pub fn predict(&self, prompt: &[u32]) -> u64 {
        let blocks = self.cache.prefix(&self.cache.chain(prompt, None, None));
        // Engines always compute the last token, so its block is never reused.
        let blocks_max = (prompt.len() as u64).saturating_sub(1) / u64::from(self.block_tokens);
        u64::from(blocks).min(blocks_max) * u64::from(self.block_tokens)
    }
}
