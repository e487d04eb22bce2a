//! [`RequestKey`] holds a prompt's block hashes, which the router looks up in its prefix index.
//!
//! A prompt is split into fixed-size blocks of bytes or tokens. Each block's hash covers all earlier blocks too, so the
//! hashes form a *chain* in which every element identifies a whole prefix. The *keyspace* fixes the model, the unit,
//! the block size and the hash key. Hashes are comparable only within one keyspace.

use std::sync::Arc;

use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::limits::CHAIN_BLOCKS_MAX;
use covey_crdt::scope::Scope;

use super::length::PromptLength;

/// The hash chain under which a prompt is indexed.
#[derive(Clone, Debug)]
pub struct RequestKey {
    keyspace: Arc<Keyspace>,
    chain: Arc<[BlockHash]>,
    length: PromptLength,
    /// The hasher state at the end of the prompt, from which the response extends the chain.
    hasher: BlockHasher,
}

impl RequestKey {
    /// Hashes a prompt that was rendered as text. `salt` is the cache salt, or empty. Only the first
    /// [`CHAIN_BLOCKS_MAX`] blocks are kept.
    ///
    /// # Panics
    /// If the unit of `keyspace` is tokens, or if it was created for a different hash key.
    #[must_use]
    pub fn from_bytes(
        keyspace: &Arc<Keyspace>,
        key: &HashKey,
        salt: &[u8],
        rendered: &[u8],
    ) -> Self {
        assert_eq!(
            keyspace.unit,
            Unit::Bytes,
            "text should be hashed in a byte keyspace"
        );

        let mut hasher = BlockHasher::new(keyspace, key, salt);
        let mut chain = Vec::with_capacity(rendered.len() / keyspace.block_units as usize + 1);
        hasher.bytes(rendered, &mut chain);

        Self::new(keyspace, &chain, rendered.len() as u64, hasher)
    }

    /// Hashes a prompt of token IDs. The hashes match those computed from the engine's KV events.
    ///
    /// # Panics
    /// If the unit of `keyspace` is bytes, or if it was created for a different hash key.
    #[must_use]
    pub fn from_tokens(
        keyspace: &Arc<Keyspace>,
        key: &HashKey,
        scope: Scope<'_>,
        tokens: &[u32],
    ) -> Self {
        assert_eq!(
            keyspace.unit,
            Unit::Tokens,
            "token IDs should be hashed in a token keyspace"
        );

        let mut hasher = scope.hasher(keyspace, key);
        let mut chain = Vec::with_capacity(tokens.len() / keyspace.block_units as usize + 1);
        hasher.tokens(tokens, &mut chain);

        Self::new(keyspace, &chain, tokens.len() as u64, hasher)
    }

    /// Creates a key from the hashes of a prompt that is `units` bytes or tokens long.
    fn new(keyspace: &Arc<Keyspace>, chain: &[BlockHash], units: u64, hasher: BlockHasher) -> Self {
        // Copy the hashes one by one. On some processors, `memcpy` takes microseconds at the alignment of an `Arc`.
        let chain = chain
            .iter()
            .take(CHAIN_BLOCKS_MAX as usize)
            .copied()
            .collect();

        Self {
            keyspace: Arc::clone(keyspace),
            chain,
            length: PromptLength::new(keyspace, units),
            hasher,
        }
    }

    /// Lengthens the prompt by `tokens`. In a byte keyspace, each ID is hashed as four bytes.
    pub fn append_tokens(&mut self, tokens: &[u32]) {
        let added_units = match self.keyspace.unit {
            Unit::Tokens => tokens.len(),
            Unit::Bytes => size_of_val(tokens),
        };

        let mut chain = self.chain.to_vec();
        let mut hasher = self.hasher.clone();
        hasher.tokens(tokens, &mut chain);

        let units = self.length.units() + added_units as u64;
        *self = Self::new(&self.keyspace, &chain, units, hasher);
    }

    /// Returns the keyspace of the hashes.
    #[must_use]
    pub const fn keyspace(&self) -> &Arc<Keyspace> {
        &self.keyspace
    }

    /// Returns the hashes of the prompt's complete blocks.
    #[must_use]
    pub const fn chain(&self) -> &Arc<[BlockHash]> {
        &self.chain
    }

    /// Returns a hash that stays stable across the turns of a conversation, and that few other prompts have.
    ///
    /// The hash covers the longest prefix of 2, 8, 32, 128, … blocks that fits in the prompt. It always includes the
    /// first block after the `shared_blocks` that many conversations have in common. Otherwise, all conversations with
    /// the same system prompt would get the same key. Returns `None` if the prompt is too short.
    #[must_use]
    pub fn affinity_key(&self, shared_blocks: usize) -> Option<u64> {
        // The largest `exponent` for which 2 × 4^exponent blocks fit in the chain.
        let exponent = self.chain.len().checked_ilog2()?.checked_sub(1)? / 2;
        let prefix_blocks: usize = 2 << (2 * exponent);

        let index = shared_blocks.max(prefix_blocks - 1);
        self.chain.get(index).map(|block| block.0)
    }

    /// Returns the prompt length.
    #[must_use]
    pub const fn length(&self) -> PromptLength {
        self.length
    }

    /// Returns the prompt length in tokens, at least 1. In a byte keyspace, four bytes count as one token.
    #[must_use]
    pub fn prompt_tokens(&self) -> u64 {
        self.length.tokens()
    }

    /// Returns how many tokens a worker can skip if it has the first `blocks` blocks cached.
    #[must_use]
    pub fn reusable_tokens(&self, blocks: u32) -> u64 {
        self.length.reusable_tokens(blocks)
    }

    /// Returns the hash chain of the prompt followed by `output`, which must be rendered as it will appear in the next
    /// turn. A token keyspace ignores text, so use [`Self::extended_by`] there.
    #[must_use]
    pub fn extended(&self, output: &[u8]) -> Arc<[BlockHash]> {
        match self.keyspace.unit {
            Unit::Bytes => {
                self.chain_with_suffix(output.len(), |hasher, suffix| hasher.bytes(output, suffix))
            }
            Unit::Tokens => Arc::clone(&self.chain),
        }
    }

    /// Returns the hash chain of the prompt followed by `tokens`. In a byte keyspace, each ID is hashed as four bytes.
    #[must_use]
    pub fn extended_by(&self, tokens: &[u32]) -> Arc<[BlockHash]> {
        self.chain_with_suffix(tokens.len(), |hasher, suffix| hasher.tokens(tokens, suffix))
    }

    /// Returns the chain with the blocks that `hash_suffix` produces appended, up to the maximum chain length. `units`
    /// is the expected suffix length, and only sizes the allocation.
    fn chain_with_suffix(
        &self,
        units: usize,
        hash_suffix: impl FnOnce(&mut BlockHasher, &mut Vec<BlockHash>),
    ) -> Arc<[BlockHash]> {
        let mut suffix = Vec::with_capacity(units / self.keyspace.block_units as usize + 1);
        hash_suffix(&mut self.hasher.clone(), &mut suffix);

        let remaining_blocks = (CHAIN_BLOCKS_MAX as usize).saturating_sub(self.chain.len());
        suffix.truncate(remaining_blocks);
        if suffix.is_empty() {
            return Arc::clone(&self.chain);
        }

        self.chain.iter().copied().chain(suffix).collect()
    }
}

/// Hashes a prompt that arrives in pieces.
pub(super) struct KeyBuilder<'a> {
    keyspace: &'a Arc<Keyspace>,
    hasher: BlockHasher,
    chain: Vec<BlockHash>,
    unit_bytes: u64,
    bytes: u64,
    /// The input size that fills a chain of maximum length. Further bytes are counted but not hashed.
    bytes_max: u64,
}

impl<'a> KeyBuilder<'a> {
    /// Creates a builder that continues from `hasher`, which must belong to `keyspace`. `estimated_bytes` only sizes
    /// the allocation.
    pub(super) fn new(
        keyspace: &'a Arc<Keyspace>,
        hasher: BlockHasher,
        estimated_bytes: usize,
    ) -> Self {
        let unit_bytes = match keyspace.unit {
            Unit::Tokens => size_of::<u32>() as u64,
            Unit::Bytes => 1,
        };
        let block_bytes = u64::from(keyspace.block_units) * unit_bytes;
        let bytes_max = block_bytes * u64::from(CHAIN_BLOCKS_MAX);
        let blocks = bytes_max.min(estimated_bytes as u64) / block_bytes + 1;
        Self {
            keyspace,
            hasher,
            chain: Vec::with_capacity(blocks as usize),
            unit_bytes,
            bytes: 0,
            bytes_max,
        }
    }

    /// Adds text, or token IDs of four little-endian bytes each.
    pub(super) fn push(&mut self, piece: &[u8]) {
        let remaining_bytes = self.bytes_max.saturating_sub(self.bytes);
        let hashed_bytes = remaining_bytes.min(piece.len() as u64) as usize;
        self.hasher.bytes(&piece[..hashed_bytes], &mut self.chain);
        self.bytes += piece.len() as u64;
    }

    pub(super) fn finish(self) -> RequestKey {
        let units = self.bytes / self.unit_bytes;
        RequestKey::new(self.keyspace, &self.chain, units, self.hasher)
    }
}

#[cfg(test)]
mod tests {
    use covey_crdt::id::ModelName;
    use covey_events::EngineCache;

    use super::*;

    fn keyspace(unit: Unit, block_units: u32) -> Arc<Keyspace> {
        let model = ModelName::new("m").expect("a name");
        Arc::new(Keyspace::new(model, unit, block_units, HashKey::ZERO.id()).expect("a block size"))
    }

    #[test]
    fn the_affinity_key_is_equal_in_later_turns() {
        let (keyspace, key) = (keyspace(Unit::Bytes, 16), HashKey::ZERO);
        let text: Vec<u8> = (0..16 * 200_u32).map(|n| (n * n / 7) as u8).collect();
        let of = |blocks: usize| RequestKey::from_bytes(&keyspace, &key, b"", &text[..16 * blocks]);
        let named = |blocks: usize| of(blocks).affinity_key(0);
        assert_eq!([0, 1].map(named), [None, None]);
        for (blocks, affinity_key) in [
            (2, 2),
            (7, 2),
            (8, 8),
            (31, 8),
            (32, 32),
            (127, 32),
            (128, 128),
            (200, 128),
        ] {
            assert_eq!(
                named(blocks),
                of(200).chain().get(affinity_key - 1).map(|block| block.0),
                "{blocks} blocks"
            );
        }
    }

    #[test]
    fn a_response_continues_the_chain_of_its_prompt() {
        let keyspace = keyspace(Unit::Bytes, 16);
        let text: Vec<u8> = (0..200).collect();
        let whole = RequestKey::from_bytes(&keyspace, &HashKey::ZERO, b"", &text);
        for cut in [1, 15, 16, 17, 100, 199] {
            let prompt = RequestKey::from_bytes(&keyspace, &HashKey::ZERO, b"", &text[..cut]);
            assert_eq!(
                prompt.extended(&text[cut..]),
                *whole.chain(),
                "cut at {cut}"
            );
            assert_eq!(prompt.extended(b""), *prompt.chain());
        }
    }

    #[test]
    fn the_last_token_is_never_reusable() {
        let bytes =
            RequestKey::from_bytes(&keyspace(Unit::Bytes, 256), &HashKey::ZERO, b"", &[7; 512]);
        assert_eq!((bytes.prompt_tokens(), bytes.chain().len()), (128, 2));
        assert_eq!(bytes.reusable_tokens(1), 64);
        assert_eq!(bytes.reusable_tokens(2), 127);
        assert_eq!(bytes.reusable_tokens(900), 127);
        let tokens = RequestKey::from_tokens(
            &keyspace(Unit::Tokens, 16),
            &HashKey::ZERO,
            Scope::default(),
            &[1; 40],
        );
        assert_eq!(
            (tokens.reusable_tokens(0), tokens.reusable_tokens(2)),
            (0, 32)
        );
        let even = RequestKey::from_tokens(
            &keyspace(Unit::Tokens, 16),
            &HashKey::ZERO,
            Scope::default(),
            &[1; 48],
        );
        assert_eq!(
            (even.reusable_tokens(3), even.reusable_tokens(1)),
            (32, 16),
            "engines reuse whole blocks alone"
        );
        let empty = RequestKey::from_bytes(&keyspace(Unit::Bytes, 256), &HashKey::ZERO, b"", b"");
        assert_eq!((empty.prompt_tokens(), empty.reusable_tokens(3)), (1, 0));
    }

    /// Different hashes would make all lookups fail.
    #[test]
    fn requests_and_events_have_equal_hashes() {
        let keyspace = keyspace(Unit::Tokens, 4);
        let tokens: Vec<u32> = (0..23).collect();
        let cache = EngineCache::new(keyspace.model.clone(), HashKey::ZERO, Some(4));
        let mut chains = Vec::new();
        for (adapter, salt) in [
            (None, None),
            (Some("lora"), None),
            (None, Some("s")),
            (Some("lora"), Some("s")),
        ] {
            let key = RequestKey::from_tokens(
                &keyspace,
                &HashKey::ZERO,
                Scope { adapter, salt },
                &tokens[..10],
            );
            let whole = cache.chain(&tokens, adapter, salt);
            assert_eq!(key.chain()[..], whole[..2]);
            assert_eq!(key.extended_by(&tokens[10..])[..], whole[..]);
            assert_eq!(key.extended(b"text"), *key.chain(), "text is no token");
            chains.push(whole);
        }
        chains.dedup();
        assert_eq!(chains.len(), 4);
    }

    #[test]
    #[should_panic(expected = "byte keyspace")]
    fn bytes_are_never_judged_in_tokens() {
        let _ = RequestKey::from_bytes(&keyspace(Unit::Tokens, 16), &HashKey::ZERO, b"", b"text");
    }
}
