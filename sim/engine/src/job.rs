//! [`Job`]: the engine's input, given either as token IDs or as the block IDs of a simulated workload.
//!
//! The prompt and the response form a single token sequence, because a conversation's next prompt includes the response
//! and can reuse its blocks.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::content::{BlockContent, BlockKey, BlockTokens, chain, text_tokens, tokens_in};

/// A request's tokens. The response is known in advance, and the engine only simulates its timing. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    content: Content,
    prompt_tokens: u32,
    output_tokens: u32,
    /// Whether the prompt's KV blocks come from a prefill worker (P/D disaggregation).
    is_received: bool,
    /// Whether the engine skips the prefix cache lookup.
    pub(crate) bypasses_cache: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Content {
    Tokens { tokens: Arc<[u32]>, salt: Arc<str> },
    Ids(BlockIds),
}

/// Describes a workload request by block IDs instead of tokens. Equal IDs stand for equal prefixes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockIds {
    /// IDs of the leading blocks. All later blocks are unique to this request.
    pub prefix_ids: Arc<[u64]>,
    /// The request's index in the workload, from which the unique block IDs are derived.
    pub request_index: u64,
    /// Tokens per block. Must be at least 2, and match the engine's block size.
    pub block_tokens: u32,
}

/// A job's full blocks. For block IDs, the content is created lazily when the cache stores a block.
#[derive(Clone, Debug)]
pub(crate) enum Chain {
    Contents(Vec<Arc<BlockContent>>),
    Ids(BlockIds),
}

impl Job {
    /// Creates a job from token IDs. An empty prompt or response is replaced by one token with the ID 0.
    ///
    /// # Panics
    /// If there are more than `u32::MAX` tokens.
    #[must_use]
    pub fn new(salt: &str, prompt: &[u32], response: &[u32]) -> Self {
        let prompt = if prompt.is_empty() { &[0] } else { prompt };
        let response = if response.is_empty() { &[0] } else { response };

        let tokens: Arc<[u32]> = [prompt, response].concat().into();
        u32::try_from(tokens.len()).expect("the token count should fit in a u32");

        let salt = salt.into();
        Self {
            content: Content::Tokens { tokens, salt },
            prompt_tokens: prompt.len() as u32,
            output_tokens: response.len() as u32,
            is_received: false,
            bypasses_cache: false,
        }
    }

    /// Creates a job from text, at four bytes per token. The response has at least one token.
    #[must_use]
    pub fn text(salt: &str, prompt: &str, response: &str) -> Self {
        let tokens = text_tokens(&[prompt.as_bytes(), response.as_bytes()].concat());
        let (prompt, response) = tokens.split_at(tokens_in(prompt.len()) as usize);
        Self::new(salt, prompt, response)
    }

    /// Creates a job from a workload's block IDs, in constant time.
    #[must_use]
    pub fn from_blocks(ids: BlockIds, prompt_tokens: u32, output_tokens: u32) -> Self {
        Self {
            content: Content::Ids(ids),
            prompt_tokens: prompt_tokens.max(1),
            output_tokens: output_tokens.max(1),
            is_received: false,
            bypasses_cache: false,
        }
    }

    /// Converts this job for a decode worker, which receives the prompt's KV blocks instead of computing them.
    #[must_use]
    pub fn received(self) -> Self {
        Self {
            is_received: true,
            ..self
        }
    }

    /// Converts this job for a prefill worker, which generates only one token.
    #[must_use]
    pub fn prompt_only(self) -> Self {
        Self {
            output_tokens: 1,
            ..self
        }
    }

    /// Makes the engine compute the whole prompt, as vLLM does for `prompt_logprobs`. Other jobs can still reuse the
    /// computed blocks.
    #[must_use]
    pub fn bypassing_cache(self) -> Self {
        Self {
            bypasses_cache: true,
            ..self
        }
    }

    /// Adds a cache salt, so that the job shares no blocks with the original.
    #[must_use]
    pub fn salted(self, extra_salt: &str) -> Self {
        let (tokens, salt) = match &self.content {
            Content::Tokens { tokens, salt } => (Arc::clone(tokens), &**salt),
            Content::Ids(_) => (self.token_ids().into(), ""),
        };

        let salt = format!("{extra_salt}/{salt}").into();
        Self {
            content: Content::Tokens { tokens, salt },
            ..self
        }
    }

    /// Returns how many prompt tokens come from a prefill worker. The last prompt token is always computed locally,
    /// because it produces the first output token.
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

    /// Returns the number of generated tokens, at least 1.
    #[must_use]
    pub const fn output_tokens(&self) -> u32 {
        self.output_tokens
    }

    /// Returns the token IDs of the prompt.
    #[must_use]
    pub fn prompt(&self) -> Cow<'_, [u32]> {
        self.token_range(0..self.prompt_tokens as usize)
    }

    /// Returns the token IDs of the response.
    #[must_use]
    pub fn response(&self) -> Cow<'_, [u32]> {
        self.token_range(self.prompt_tokens as usize..self.tokens())
    }

    /// Returns the token IDs of the prompt and the response. KV events contain the same IDs.
    #[must_use]
    pub fn token_ids(&self) -> Vec<u32> {
        self.token_range(0..self.tokens()).into_owned()
    }

    /// Returns the full blocks of the prompt and the response, in order.
    #[must_use]
    pub fn chain(&self, block_tokens: u32) -> Vec<Arc<BlockContent>> {
        let chain = self.blocks(block_tokens);
        let blocks = 0..self.tokens() / block_tokens.max(1) as usize;
        blocks.map(|index| chain.content(index)).collect()
    }

    /// Like [`Self::chain`], but does not expand block IDs into contents.
    pub(crate) fn blocks(&self, block_tokens: u32) -> Chain {
        match &self.content {
            Content::Tokens { tokens, salt } => Chain::Contents(chain(salt, tokens, block_tokens)),
            Content::Ids(ids) => {
                assert_eq!(
                    ids.block_tokens, block_tokens,
                    "the job and the engine should use the same block size"
                );
                Chain::Ids(ids.clone())
            }
        }
    }

    const fn tokens(&self) -> usize {
        self.prompt_tokens as usize + self.output_tokens as usize
    }

    /// Returns a range of the token sequence, synthesizing the tokens if the job only has block IDs.
    fn token_range(&self, range: Range<usize>) -> Cow<'_, [u32]> {
        match &self.content {
            Content::Tokens { tokens, .. } => Cow::Borrowed(&tokens[range]),
            Content::Ids(ids) => {
                let blocks = range.end.div_ceil(ids.block_tokens as usize);
                let mut tokens = Vec::with_capacity(blocks * ids.block_tokens as usize);
                for index in 0..blocks {
                    ids.tokens(index).append_to(&mut tokens);
                }

                tokens.truncate(range.end);
                tokens.drain(..range.start);
                Cow::Owned(tokens)
            }
        }
    }
}

impl BlockIds {
    /// Returns the ID of the block at `index`. Blocks past the listed ones get an ID that is unique to this request.
    #[must_use]
    pub fn id(&self, index: usize) -> u64 {
        // Workload generators also hash small numbers. A separate seed avoids collisions with their IDs.
        const SEED: u64 = u64::from_le_bytes(*b"unlisted");

        self.prefix_ids.get(index).copied().unwrap_or_else(|| {
            let position = u128::from(self.request_index) << 64 | index as u128;
            xxh3_64_with_seed(&position.to_le_bytes(), SEED)
        })
    }

    fn tokens(&self, index: usize) -> BlockTokens {
        BlockTokens::Synthetic {
            id: self.id(index),
            count: self.block_tokens,
        }
    }
}

impl Chain {
    pub(crate) fn key(&self, index: usize) -> BlockKey {
        match self {
            Self::Contents(contents) => contents[index].key,
            Self::Ids(ids) => BlockKey::from_id(ids.id(index)),
        }
    }

    pub(crate) fn content(&self, index: usize) -> Arc<BlockContent> {
        match self {
            Self::Contents(contents) => Arc::clone(&contents[index]),
            Self::Ids(ids) => Arc::new(BlockContent {
                key: self.key(index),
                parent: index.checked_sub(1).map(|parent| self.key(parent)),
                tokens: ids.tokens(index),
                salt: None,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tokens_of_a_workload_are_those_of_its_blocks() {
        let ids = |request_index| BlockIds {
            prefix_ids: [7 << 32 | 5].into(),
            request_index,
            block_tokens: 4,
        };
        let [one, other] = [1, 2].map(|request_index| Job::from_blocks(ids(request_index), 6, 3));
        let tokens = one.token_ids();
        assert_eq!((&tokens[..4], tokens.len()), (&[5, 7, 0, 0][..], 9));
        assert_eq!([one.prompt(), one.response()].concat(), tokens);
        assert_ne!(tokens[4..6], other.token_ids()[4..6]);
        let blocks = one.chain(4).into_iter();
        let stored: Vec<_> = blocks.flat_map(|block| block.tokens.to_vec()).collect();
        assert_eq!(stored, tokens[..8]);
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
