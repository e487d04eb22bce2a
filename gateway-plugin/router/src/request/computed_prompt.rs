//! [`ComputedPrompt`] publishes a request's blocks as a placement once its worker has computed them.
//!
//! Upholds I14: a placement is never much larger than what the engine really computed. Otherwise, a tenant could
//! displace other tenants' coverage by sending fields that the engine ignores, or a prompt that it truncates.

use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::Incarnation;
use covey_crdt::limits::BYTES_PER_TOKEN;
use covey_prompt::{Completion, Prompt, Request};

use crate::mesh::MeshLink;
use crate::workers::Worker;

/// The highest plausible mean token size. Even indented code has only about 6 bytes per token.
const BYTES_PER_TOKEN_MAX: u64 = 2 * BYTES_PER_TOKEN;

/// The most bytes that media can plausibly occupy in the text view per real token. The text view sizes media for models
/// that spend many tokens on them.
const MEDIA_BYTES_PER_TOKEN_MAX: u64 = 16 * BYTES_PER_TOKEN;

/// A request whose prompt a worker has prefilled.
pub(crate) struct ComputedPrompt {
    pub(crate) request: Arc<Request>,
    pub(crate) worker: Arc<Worker>,
    /// The worker's incarnation when it was selected. If the engine has restarted since, the placement is discarded.
    pub(crate) incarnation: Incarnation,
    /// The prompt length according to the worker, or 0 if it reported none.
    pub(crate) reported_tokens: u64,
    /// The worker's context length.
    pub(crate) context_tokens: u64,
    /// Whether the prompt was already placed at its first token. If so, hit rate statistics must not count it again.
    pub(crate) is_repeated: bool,
}

impl ComputedPrompt {
    /// Publishes the prompt, followed by the output if there is one. Slow hashing is moved off the request thread.
    pub(crate) fn publish(self, link: &Arc<MeshLink>, output: Option<Completion>) {
        match output {
            Some(output) if self.request.prompt.is_slow_to_extend(&output) => {
                let owned_link = Arc::clone(link);
                link.offload(Box::new(move || self.place(&owned_link, Some(&output))));
            }
            Some(_) | None => self.place(link, output.as_ref()),
        }
    }

    /// Submits the placement. An implausibly long prompt is truncated, and its output is left out.
    fn place(&self, link: &MeshLink, output: Option<&Completion>) {
        let prompt = &self.request.prompt;
        let keyspace = prompt.key.keyspace();
        let prompt_chain = prompt.key.chain();

        let blocks_max = self.units_max(prompt) / u64::from(keyspace.block_units);
        let chain: Arc<[BlockHash]> = if blocks_max < prompt_chain.len() as u64 {
            prompt_chain[..blocks_max as usize].into()
        } else if let Some(output) = output {
            prompt.extended(output)
        } else {
            Arc::clone(prompt_chain)
        };

        let prompt_blocks = if self.is_repeated {
            0
        } else {
            prompt_chain.len().min(chain.len()) as u32
        };
        link.place(
            self.worker.id(),
            &self.incarnation,
            keyspace,
            chain,
            prompt_blocks,
        );
    }

    /// Returns the longest prompt that the engine can have computed: in bytes for text, and otherwise in tokens.
    fn units_max(&self, prompt: &Prompt) -> u64 {
        let truncated_tokens = self.request.truncated_tokens.unwrap_or(u64::MAX);
        let context_tokens = self.context_tokens.min(truncated_tokens);
        let reported_tokens = self.reported_tokens;
        if !prompt.key.length().is_text() {
            return if reported_tokens == 0 {
                context_tokens
            } else {
                reported_tokens
            };
        }

        let context_bytes = context_tokens.saturating_mul(BYTES_PER_TOKEN);
        if reported_tokens == 0 {
            return context_bytes;
        }

        // Media get an extra allowance, but only as far as the context length permits.
        let text_bytes = reported_tokens.saturating_mul(BYTES_PER_TOKEN_MAX);
        let media_bytes_max = reported_tokens.saturating_mul(MEDIA_BYTES_PER_TOKEN_MAX);
        let total_bytes = text_bytes.saturating_add(prompt.media_bytes.min(media_bytes_max));
        total_bytes.min(context_bytes.max(text_bytes))
    }
}
