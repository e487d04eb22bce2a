//! Reads the KV events of one engine as a gateway does, without a gateway.

use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::id::ModelName;
use covey_crdt::lane::{LaneId, Tier};
use covey_events::{Decoded, EngineCache, decode};

/// The default model of a worker.
const MODEL: &str = "demo";

/// Content of an engine's cache according to its events.
#[derive(Clone, Debug)]
pub struct EventReader {
    cache: EngineCache,
    block_tokens: u32,
}

impl EventReader {
    /// Creates a reader for an empty cache, with the hash key of a gateway without a mesh.
    #[must_use]
    pub fn new(block_tokens: u32) -> Self {
        Self::with_key(block_tokens, HashKey::ZERO)
    }

    /// Creates a reader for an empty cache.
    ///
    /// # Panics
    /// If no cache can have blocks of this size.
    #[must_use]
    pub fn with_key(block_tokens: u32, key: HashKey) -> Self {
        let model = ModelName::new(MODEL).expect("a valid name");
        let cache = EngineCache::new(model, key, Some(block_tokens));
        assert_eq!(
            cache.block_tokens(),
            Some(block_tokens),
            "an invalid block size"
        );
        Self {
            cache,
            block_tokens,
        }
    }

    /// Applies the payload of the next batch, and returns its content.
    pub fn apply(&mut self, payload: &[u8]) -> Decoded {
        let decoded = decode(payload);
        let _ = self.cache.apply(&decoded.events);
        decoded
    }

    /// Returns the hashes of the cached blocks of a memory tier, ascending.
    #[must_use]
    pub fn blocks(&self, tier: Tier) -> Vec<BlockHash> {
        let lane = LaneId::of(0, tier).expect("a valid lane");
        let contents = self.cache.contents();
        let mut blocks: Vec<_> = contents
            .iter()
            .filter(|net| net.lane == lane)
            .flat_map(|net| net.added_blocks())
            .collect();
        blocks.sort_unstable();
        blocks
    }

    /// Returns the hashes of the complete blocks of a prompt.
    #[must_use]
    pub fn chain(&self, tokens: &[u32], salt: Option<&str>) -> Vec<BlockHash> {
        self.cache.chain(tokens, None, salt)
    }

    /// Returns the number of cached tokens of a prompt. Engines always compute the last token.
    #[must_use]
    pub fn predict(&self, prompt: &[u32]) -> u64 {
        let blocks = self.cache.prefix(&self.cache.chain(prompt, None, None));
        let most = (prompt.len() as u64).saturating_sub(1) / u64::from(self.block_tokens);
        u64::from(blocks).min(most) * u64::from(self.block_tokens)
    }
}
