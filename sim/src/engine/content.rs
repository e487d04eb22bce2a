//! Requests as the cache processes them: token IDs and chained blocks.
//!
//! Without a tokenizer, four bytes of UTF-8 are one token (R12). Therefore sizes in tokens are equal here and at a gateway. Prompt and
//! response are one sequence, because the next prompt of a conversation contains the response. Not here: cached blocks (`pool`), hashes in
//! events (`kv`).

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

/// Content of a full block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockContent {
    /// Hash of the block and its prefix.
    pub key: BlockKey,
    /// The previous block; `None` at the start of a prompt.
    pub parent: Option<BlockKey>,
    /// Token IDs.
    pub tokens: Box<[u32]>,
    /// Cache salt of the prompt.
    pub salt: Option<Arc<str>>,
}

/// Returns the number of tokens of a text.
///
/// # Panics
/// If the text is larger than 16 GiB.
#[must_use]
pub fn tokens_in(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(TOKEN_BYTES)).expect("a text below 16 GiB")
}

/// Returns the token IDs of a text. An ID consists of the four bytes in little-endian order, padded with zeros.
#[must_use]
pub fn text_tokens(text: &[u8]) -> Vec<u32> {
    let token = |bytes: &[u8]| {
        bytes
            .iter()
            .rev()
            .fold(0, |id, byte| id << 8 | u32::from(*byte))
    };
    text.chunks(TOKEN_BYTES).map(token).collect()
}

/// Returns the full blocks of a sequence of tokens, root first. Sequences with different salts have no common blocks. An empty salt is none.
#[must_use]
pub fn chain(salt: &str, tokens: &[u32], block_tokens: u32) -> Vec<Arc<BlockContent>> {
    let mut before = xxh3_128(salt.as_bytes());
    let salt = (!salt.is_empty()).then(|| Arc::from(salt));
    let mut parent = None;
    let blocks = tokens.chunks_exact(block_tokens.max(1) as usize);
    blocks
        .map(|block| {
            let mut state = Xxh3::new();
            state.update(&before.to_le_bytes());
            block.iter().for_each(|id| state.update(&id.to_le_bytes()));
            before = state.digest128();
            let key = BlockKey(before);
            let parent = parent.replace(key);
            Arc::new(BlockContent {
                key,
                parent,
                tokens: block.into(),
                salt: salt.clone(),
            })
        })
        .collect()
}

/// The tokens of a request. The response is known before; the engine only simulates its timing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// Token IDs of the prompt and the response.
    tokens: Arc<[u32]>,
    prompt_tokens: u32,
    /// Whether another engine has computed the prompt.
    is_received: bool,
    salt: Arc<str>,
}

impl Job {
    /// Creates a job from token IDs. An empty prompt or response is replaced by one token with the ID 0.
    ///
    /// # Panics
    /// If there are more than `u32::MAX` tokens.
    #[must_use]
    pub fn new(salt: &str, prompt: &[u32], answer: &[u32]) -> Self {
        let or_one = |tokens: &[u32]| {
            if tokens.is_empty() {
                vec![0]
            } else {
                tokens.to_vec()
            }
        };
        let (mut tokens, answer) = (or_one(prompt), or_one(answer));
        let prompt_tokens = u32::try_from(tokens.len()).expect("fewer than 4 billion tokens");
        tokens.extend(answer);
        u32::try_from(tokens.len()).expect("fewer than 4 billion tokens");
        Self {
            tokens: tokens.into(),
            prompt_tokens,
            is_received: false,
            salt: salt.into(),
        }
    }

    /// Creates a job from texts with four bytes per token. The response has at least one token.
    #[must_use]
    pub fn text(salt: &str, prompt: &str, answer: &str) -> Self {
        let all = text_tokens(&[prompt.as_bytes(), answer.as_bytes()].concat());
        let (prompt, answer) = all.split_at(tokens_in(prompt.len()) as usize);
        Self::new(salt, prompt, answer)
    }

    /// Returns the job of an engine that receives the KV blocks of the prompt from another engine.
    #[must_use]
    pub fn received(self) -> Self {
        Self {
            is_received: true,
            ..self
        }
    }

    /// Returns the job with an additional salt, so that it shares no blocks with the original.
    #[must_use]
    pub fn salted(self, salt: &str) -> Self {
        Self {
            salt: format!("{salt}/{}", self.salt).into(),
            ..self
        }
    }

    /// Returns the number of received prompt tokens. The last one is always computed, because its output is needed.
    #[must_use]
    pub const fn received_tokens(&self) -> u32 {
        if self.is_received {
            self.prompt_tokens - 1
        } else {
            0
        }
    }

    /// Returns the number of prompt tokens, at least 1.
    #[must_use]
    pub const fn prompt_tokens(&self) -> u32 {
        self.prompt_tokens
    }

    /// Returns the token IDs of the prompt.
    #[must_use]
    pub fn prompt(&self) -> &[u32] {
        &self.tokens[..self.prompt_tokens as usize]
    }

    /// Returns the number of generated tokens, at least 1.
    #[must_use]
    pub fn output_tokens(&self) -> u32 {
        self.answer().len() as u32
    }

    /// Returns the token IDs of the response.
    #[must_use]
    pub fn answer(&self) -> &[u32] {
        &self.tokens[self.prompt_tokens as usize..]
    }

    /// Returns the full blocks of prompt and response, root first.
    #[must_use]
    pub fn chain(&self, block_tokens: u32) -> Vec<Arc<BlockContent>> {
        chain(&self.salt, &self.tokens, block_tokens)
    }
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
            chain.iter().map(|block| &*block.tokens).collect::<Vec<_>>(),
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

    #[test]
    fn a_prompt_and_its_response_are_a_prefix_of_the_next_prompt() {
        let (prompt, answer) = ("p".repeat(101), "q".repeat(37));
        let first = Job::text("", &prompt, &answer);
        let next = Job::text("", &format!("{prompt}{answer} and then"), "done");
        assert!(next.chain(16).starts_with(&first.chain(16)));
        assert_eq!((first.prompt_tokens(), first.output_tokens()), (26, 9));
    }

    #[test]
    fn a_response_has_at_least_one_token() {
        assert_eq!(Job::text("", "abcde", "xy").output_tokens(), 1);
        assert_eq!(Job::text("", "", "").prompt_tokens(), 1);
    }
}
