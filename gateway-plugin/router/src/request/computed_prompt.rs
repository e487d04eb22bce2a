//! [`ComputedPrompt`]: the blocks of a request that become coverage of its worker.
//!
//! Upholds I14: a placement is not much larger than what the engine has computed. A client can send fields that the
//! engine ignores, or let it truncate the prompt, and must not displace the coverage of others by that.

use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::Incarnation;
use covey_crdt::limits::BYTES_PER_TOKEN;
use covey_prompt::{Completion, Prompt, Request};

use crate::mesh::MeshLink;
use crate::workers::Worker;

/// Highest plausible mean size of a token. Indented code has 6 bytes.
const BYTES_PER_TOKEN_MAX: u64 = 2 * BYTES_PER_TOKEN;

/// Highest plausible size of media in the text view for each real token. Its estimate fits models with many tokens.
const MEDIA_BYTES_PER_TOKEN_MAX: u64 = 16 * BYTES_PER_TOKEN;

/// A request at a worker that has computed its prompt.
pub(crate) struct ComputedPrompt {
    pub(crate) request: Arc<Request>,
    pub(crate) worker: Arc<Worker>,
    pub(crate) incarnation: Incarnation,
    /// Length of the prompt by the worker; 0 if it has reported none.
    pub(crate) reported_tokens: u64,
    pub(crate) context_tokens: u64,
    /// Whether the prompt was placed before, at the first token. It must not count as another request.
    pub(crate) is_repeated: bool,
}

impl ComputedPrompt {
    /// Publishes the prompt, and the output if there is one.
    pub(crate) fn publish(self, link: &Arc<MeshLink>, output: Option<Completion>) {
        match output {
            Some(output) if self.request.prompt.is_slow_to_extend(&output) => {
                let later = Arc::clone(link);
                link.offload(Box::new(move || self.place(&later, Some(&output))));
            }
            Some(_) | None => self.place(link, output.as_ref()),
        }
    }

    fn place(&self, link: &MeshLink, output: Option<&Completion>) {
        let prompt = &self.request.prompt;
        let (keyspace, chain) = (prompt.key.keyspace(), prompt.key.chain());
        let blocks_max = self.units_max(prompt) / u64::from(keyspace.block_units);
        let chain: Arc<[BlockHash]> = match output {
            _ if blocks_max < chain.len() as u64 => chain[..blocks_max as usize].into(),
            Some(output) => prompt.extended(output),
            None => Arc::clone(chain),
        };
        let prompt_blocks = if self.is_repeated {
            0
        } else {
            prompt.key.chain().len().min(chain.len()) as u32
        };
        link.place(
            self.worker.id(),
            &self.incarnation,
            keyspace,
            chain,
            prompt_blocks,
        );
    }

    /// Returns the largest length of the prompt that the engine can have computed, in the unit of its keyspace.
    fn units_max(&self, prompt: &Prompt) -> u64 {
        let truncated_tokens = self.request.truncated_tokens.unwrap_or(u64::MAX);
        let context_tokens = self.context_tokens.min(truncated_tokens);
        let context_bytes = context_tokens.saturating_mul(BYTES_PER_TOKEN);
        match (prompt.key.length().is_text(), self.reported_tokens) {
            (false, 0) => context_tokens,
            (false, tokens) => tokens,
            (true, 0) => context_bytes,
            (true, tokens) => {
                let text_bytes = tokens.saturating_mul(BYTES_PER_TOKEN_MAX);
                let media_bytes_max = tokens.saturating_mul(MEDIA_BYTES_PER_TOKEN_MAX);
                let with_media = text_bytes.saturating_add(prompt.media_bytes.min(media_bytes_max));
                with_media.min(context_bytes.max(text_bytes))
            }
        }
    }
}
