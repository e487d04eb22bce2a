//! Cache contents: token IDs, split into blocks. Block hashes are chained, so each one identifies a whole prefix.
//!
//! Without a tokenizer, four bytes of UTF-8 count as one token. Gateways use the same estimate (rule R12), so both
//! sides agree on token counts.

use std::sync::Arc;

use covey_crdt::limits::BYTES_PER_TOKEN;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

/// Bytes per token. The last token of a text can have fewer.
pub const TOKEN_BYTES: usize = BYTES_PER_TOKEN as usize;
/// Default number of tokens per block.
pub const BLOCK_TOKENS: u32 = 16;

/// Hash of a block and all blocks before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockKey(pub u128);

impl BlockKey {
    /// Creates the key for a workload's block ID. No hashing is needed, because the ID already identifies the prefix.
    #[must_use]
    pub const fn from_id(id: u64) -> Self {
        Self(id as u128)
    }
}

/// Content of a full block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockContent {
    /// Hash of the block and its prefix.
    pub key: BlockKey,
    /// The previous block, or `None` at the start of a prompt.
    pub parent: Option<BlockKey>,
    /// Token IDs.
    pub tokens: BlockTokens,
    /// The prompt's cache salt.
    pub salt: Option<Arc<str>>,
}

/// The tokens of a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockTokens {
    /// The tokens of a real prompt.
    Explicit(Box<[u32]>),
    /// Synthetic tokens for a workload that has no text. The first two tokens encode the block ID, and the rest are 0.
    Synthetic {
        /// The block's ID in the workload.
        id: u64,
        /// Number of tokens.
        count: u32,
    },
}

impl BlockTokens {
    /// Appends the token IDs to a list.
    pub fn append_to(&self, list: &mut Vec<u32>) {
        match self {
            Self::Explicit(tokens) => list.extend_from_slice(tokens),
            Self::Synthetic { id, count } => {
                let end = list.len() + *count as usize;
                list.extend([*id as u32, (id >> 32) as u32]);
                list.resize(end, 0);
            }
        }
    }

    /// Returns the token IDs.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u32> {
        let mut list = Vec::new();
        self.append_to(&mut list);
        list
    }
}

/// Returns the token count of a text that is `bytes` bytes long.
///
/// # Panics
/// If the text is larger than 16 GiB.
#[must_use]
pub fn tokens_in(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(TOKEN_BYTES)).expect("the text should be smaller than 16 GiB")
}

/// Converts text to token IDs. Each ID is four bytes read in little-endian order, and the last one is zero-padded.
#[must_use]
pub fn text_tokens(text: &[u8]) -> Vec<u32> {
    text.chunks(TOKEN_BYTES).map(token_id).collect()
}

fn token_id(bytes: &[u8]) -> u32 {
    bytes
        .iter()
        .rev()
        .fold(0, |id, byte| id << 8 | u32::from(*byte))
}

/// Splits `tokens` into hashed blocks, dropping a partial last block.
///
/// The salt seeds the hash chain, so sequences with different salts share no blocks. An empty string means no salt.
#[must_use]
pub fn chain(salt: &str, tokens: &[u32], block_tokens: u32) -> Vec<Arc<BlockContent>> {
    let root = BlockKey(xxh3_128(salt.as_bytes()));
    let salt = (!salt.is_empty()).then(|| Arc::from(salt));
    let chunks = tokens.chunks_exact(block_tokens.max(1) as usize);

    let mut blocks = Vec::with_capacity(chunks.len());
    let mut parent = None;
    for chunk in chunks {
        let key = hash_block(parent.unwrap_or(root), chunk);
        blocks.push(Arc::new(BlockContent {
            key,
            parent,
            tokens: BlockTokens::Explicit(chunk.into()),
            salt: salt.clone(),
        }));
        parent = Some(key);
    }
    blocks
}

fn hash_block(prefix: BlockKey, tokens: &[u32]) -> BlockKey {
    let mut hasher = Xxh3::new();
    hasher.update(&prefix.0.to_le_bytes());
    for token in tokens {
        hasher.update(&token.to_le_bytes());
    }
    BlockKey(hasher.digest128())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(salt: &str, text: &str) -> Vec<BlockKey> {
        chain(salt, &text_tokens(text.as_bytes()), 16)
            .iter()
            .map(|block| block.key)
            .collect()
    }

    #[test]
    fn ids_consist_of_bytes_and_blocks_have_parents() {
        assert_eq!(text_tokens(b"abcde"), [0x6463_6261, 0x65]);
        let chain = chain("s", &[1, 2, 3, 4, 5], 2);
        assert_eq!(
            chain
                .iter()
                .map(|block| block.tokens.to_vec())
                .collect::<Vec<_>>(),
            [[1, 2], [3, 4]]
        );
        assert_eq!(
            (chain[0].parent, chain[1].parent),
            (None, Some(chain[0].key))
        );
        assert_eq!(chain[1].salt.as_deref(), Some("s"));
    }

    #[test]
    fn an_incomplete_last_token_counts() {
        assert_eq!([0, 1, 4, 5].map(tokens_in), [0, 1, 1, 2]);
    }

    #[test]
    fn keys_depend_on_the_whole_prefix() {
        let (one, other) = ("a".repeat(200), format!("b{}", "a".repeat(199)));
        let (one, other) = (keys("", &one), keys("", &other));
        assert_eq!(one.len(), 3);
        assert_ne!(
            one[2], other[2],
            "the third blocks are equal, their prefixes are not"
        );
        assert_ne!(one[0], one[1], "a repeated block has another prefix");
    }

    #[test]
    fn prompts_with_different_salts_have_no_common_blocks() {
        let text = "c".repeat(128);
        assert_ne!(keys("", &text)[0], keys("tenant", &text)[0]);
    }
}
