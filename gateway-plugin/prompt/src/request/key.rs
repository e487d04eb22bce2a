//! [`RequestKey`]: the block hashes of a prompt, and the state of the hasher, with which the response continues them.

use std::sync::Arc;

use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::limits::CHAIN_BLOCKS_MAX;
use covey_crdt::scope::Scope;

use super::length::PromptLength;

/// The key of a prompt in the index.
#[derive(Clone, Debug)]
pub struct RequestKey {
    keyspace: Arc<Keyspace>,
    chain: Arc<[BlockHash]>,
    length: PromptLength,
    behind: BlockHasher,
}

impl RequestKey {
    /// Creates the key of a prompt that was rendered as text. `salt` is the cache salt, or empty. Only the first
    /// [`CHAIN_BLOCKS_MAX`] blocks are included.
    ///
    /// # Panics
    /// If `keyspace` counts tokens or belongs to another key than `key`.
    #[must_use]
    pub fn of_bytes(keyspace: &Arc<Keyspace>, key: &HashKey, salt: &[u8], rendered: &[u8]) -> Self {
        assert_eq!(
            keyspace.unit,
            Unit::Bytes,
            "text belongs to a byte keyspace"
        );
        let mut behind = BlockHasher::new(keyspace, key, salt);
        let mut chain = Vec::with_capacity(rendered.len() / keyspace.block_units as usize + 1);
        behind.bytes(rendered, &mut chain);
        Self::new(keyspace, &chain, rendered.len() as u64, behind)
    }

    /// Creates the key of a prompt of token ids. The hashes are equal to those from engine events.
    ///
    /// # Panics
    /// If `keyspace` counts bytes or belongs to another key than `key`.
    #[must_use]
    pub fn of_tokens(
        keyspace: &Arc<Keyspace>,
        key: &HashKey,
        scope: Scope<'_>,
        tokens: &[u32],
    ) -> Self {
        assert_eq!(
            keyspace.unit,
            Unit::Tokens,
            "token ids belong to a token keyspace"
        );
        let mut behind = scope.begin(keyspace, key);
        let mut chain = Vec::with_capacity(tokens.len() / keyspace.block_units as usize + 1);
        behind.tokens(tokens, &mut chain);
        Self::new(keyspace, &chain, tokens.len() as u64, behind)
    }

    fn new(keyspace: &Arc<Keyspace>, chain: &[BlockHash], units: u64, behind: BlockHasher) -> Self {
        // A loop copies the hashes. On some processors, `memcpy` takes microseconds for the alignment that an `Arc`
        // has.
        let chain = chain
            .iter()
            .take(CHAIN_BLOCKS_MAX as usize)
            .copied()
            .collect();
        Self {
            keyspace: Arc::clone(keyspace),
            chain,
            length: PromptLength::new(keyspace, units),
            behind,
        }
    }

    /// Returns the keyspace of the hashes.
    #[must_use]
    pub const fn keyspace(&self) -> &Arc<Keyspace> {
        &self.keyspace
    }

    /// Returns the hashes of the prompt's whole blocks.
    #[must_use]
    pub const fn chain(&self) -> &Arc<[BlockHash]> {
        &self.chain
    }

    /// Returns a hash that identifies the first 2, 8, 32, 128, … blocks, as many as the prompt has. Later turns of the
    /// conversation have the same hash, and few other prompts do. `None` if the prompt has less than two blocks.
    ///
    /// If these blocks lie within the first `shared_blocks`, which many conversations have, it returns the hash of the
    /// block after those. Otherwise, all conversations with one system prompt would have one key.
    #[must_use]
    pub fn affinity_key(&self, shared_blocks: usize) -> Option<u64> {
        let blocks = self.chain.len().checked_ilog2()?.checked_sub(1)? / 2;
        self.chain
            .get(shared_blocks.max((2 << (2 * blocks)) - 1))
            .map(|block| block.0)
    }

    /// Returns the length of the prompt.
    #[must_use]
    pub const fn length(&self) -> PromptLength {
        self.length
    }

    /// Returns the length of the prompt in tokens, at least 1. In a byte keyspace, four bytes count as one token.
    #[must_use]
    pub fn prompt_tokens(&self) -> u64 {
        self.length.tokens()
    }

    /// Returns the number of tokens that a worker with the first `blocks` blocks does not have to compute.
    #[must_use]
    pub fn reusable_tokens(&self, blocks: u32) -> u64 {
        self.length.reusable_tokens(blocks)
    }

    /// Returns the hashes of the prompt with the response `output`, rendered as in the next turn. In a token keyspace,
    /// text adds nothing: use [`Self::extended_by`].
    #[must_use]
    pub fn extended(&self, output: &[u8]) -> Arc<[BlockHash]> {
        match self.keyspace.unit {
            Unit::Bytes => self.with_more(output.len(), |behind, more| behind.bytes(output, more)),
            Unit::Tokens => Arc::clone(&self.chain),
        }
    }

    /// Returns the hashes of the prompt with the token ids that follow it in the next turn. In a byte keyspace, each id
    /// is four bytes.
    #[must_use]
    pub fn extended_by(&self, tokens: &[u32]) -> Arc<[BlockHash]> {
        self.with_more(tokens.len(), |behind, more| behind.tokens(tokens, more))
    }

    fn with_more(
        &self,
        units: usize,
        take: impl FnOnce(&mut BlockHasher, &mut Vec<BlockHash>),
    ) -> Arc<[BlockHash]> {
        let room = (CHAIN_BLOCKS_MAX as usize).saturating_sub(self.chain.len());
        let mut more = Vec::with_capacity(units / self.keyspace.block_units as usize + 1);
        take(&mut self.behind.clone(), &mut more);
        more.truncate(room);
        if more.is_empty() {
            return Arc::clone(&self.chain);
        }
        self.chain.iter().copied().chain(more).collect()
    }
}

/// Hashes a prompt that arrives in pieces.
pub(super) struct KeyBuilder<'a> {
    keyspace: &'a Arc<Keyspace>,
    hasher: BlockHasher,
    chain: Vec<BlockHash>,
    unit_bytes: u64,
    bytes: u64,
    /// Bytes of the longest chain. Later ones are only counted.
    bytes_max: u64,
}

impl<'a> KeyBuilder<'a> {
    /// Starts a key at the state of `hasher`, which belongs to `keyspace`.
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
        let room = self.bytes_max.saturating_sub(self.bytes);
        let hashed = room.min(piece.len() as u64) as usize;
        self.hasher.bytes(&piece[..hashed], &mut self.chain);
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
        let of = |blocks: usize| RequestKey::of_bytes(&keyspace, &key, b"", &text[..16 * blocks]);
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
        let whole = RequestKey::of_bytes(&keyspace, &HashKey::ZERO, b"", &text);
        for cut in [1, 15, 16, 17, 100, 199] {
            let prompt = RequestKey::of_bytes(&keyspace, &HashKey::ZERO, b"", &text[..cut]);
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
            RequestKey::of_bytes(&keyspace(Unit::Bytes, 256), &HashKey::ZERO, b"", &[7; 512]);
        assert_eq!((bytes.prompt_tokens(), bytes.chain().len()), (128, 2));
        assert_eq!(bytes.reusable_tokens(1), 64);
        assert_eq!(bytes.reusable_tokens(2), 127);
        assert_eq!(bytes.reusable_tokens(900), 127);
        let tokens = RequestKey::of_tokens(
            &keyspace(Unit::Tokens, 16),
            &HashKey::ZERO,
            Scope::default(),
            &[1; 40],
        );
        assert_eq!(
            (tokens.reusable_tokens(0), tokens.reusable_tokens(2)),
            (0, 32)
        );
        let even = RequestKey::of_tokens(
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
        let empty = RequestKey::of_bytes(&keyspace(Unit::Bytes, 256), &HashKey::ZERO, b"", b"");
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
            let key = RequestKey::of_tokens(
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
        let _ = RequestKey::of_bytes(&keyspace(Unit::Tokens, 16), &HashKey::ZERO, b"", b"text");
    }
}
