//! [`Prompt`]: the block hashes of a request, by token IDs if there are a tokenizer and a block size, otherwise by text.
//!
//! Upholds I11: a prompt that cannot be read has no blocks, and its request is routed by load.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{Keyspace, Unit};
use tracing::debug;

use super::answer::{Answer, AnswerForm};
use super::envelope::{Api, Envelope};
use super::key::RequestKey;
use super::{Continuation, TokenPrompt, Tokenizer, Unscorable};
use crate::clock::Clock;
use crate::kv_events::Scope;

/// Maximum number of prompt tokens for which the output is encoded without delaying other requests.
const SHORT_TOKENS_MAX: usize = 2 << 10;

/// How the prompts of one model are hashed.
#[derive(Clone, Debug)]
pub(crate) struct PromptFormat {
    pub(crate) hash_key: HashKey,
    pub(crate) text_keyspace: Arc<Keyspace>,
    /// `None` while the block size of the engines is unknown.
    pub(crate) token_keyspace: Option<Arc<Keyspace>>,
    pub(crate) tokenizer: Option<Arc<Tokenizer>>,
    pub(crate) adapter: Option<ModelName>,
}

impl PromptFormat {
    /// Creates the format of a model whose prompts are compared by their text.
    pub(crate) fn text(model: ModelName, block_bytes: u32, hash_key: HashKey) -> Self {
        let keyspace = Keyspace::new(model, Unit::Bytes, block_bytes, hash_key.id());
        let text_keyspace = Arc::new(keyspace.expect("the block size was checked"));
        Self {
            hash_key,
            text_keyspace,
            token_keyspace: None,
            tokenizer: None,
            adapter: None,
        }
    }
}

/// The prompt of a request.
#[derive(Debug)]
pub struct Prompt {
    pub(crate) key: RequestKey,
    form: Form,
    /// Whether the prompt can be compared with coverage. Batches and invalid bodies cannot.
    pub is_scorable: bool,
    /// Whether the engine separates its blocks from those of other requests, by a salt or an adapter.
    pub(crate) is_scoped: bool,
    /// Reason why it was read as text although the block size in tokens is known.
    pub(crate) untokenized: Option<Unscorable>,
    /// Time for encoding it with a tokenizer, in microseconds.
    pub tokenize_us: Option<u64>,
    /// Time for hashing it, in microseconds.
    pub hashing_us: u64,
}

/// How the output extends the prompt.
#[derive(Debug)]
enum Form {
    Text(AnswerForm),
    Tokens(TokenPrompt, Option<Arc<Tokenizer>>),
}

impl Prompt {
    /// Creates a prompt that was hashed elsewhere. Its output is unknown.
    pub(super) const fn hashed(key: RequestKey) -> Self {
        Self::new(key, Form::Text(AnswerForm::Opaque))
    }

    /// Creates a prompt without blocks.
    pub(super) fn unread(format: &PromptFormat) -> Self {
        let key = RequestKey::of_bytes(&format.text_keyspace, &format.hash_key, b"", b"");
        Self {
            is_scorable: false,
            ..Self::hashed(key)
        }
    }

    /// Reads the prompt of a chat or completion.
    pub(super) fn read(
        envelope: &Envelope<'_>,
        api: Api,
        format: &PromptFormat,
        clock: &Clock,
    ) -> Self {
        let Some(keyspace) = &format.token_keyspace else {
            return Self::as_text(envelope, api, format, clock);
        };
        let start_us = clock.now_us();
        let prompt = match token_ids(envelope, api, format.tokenizer.as_deref()) {
            Ok(prompt) => prompt,
            Err(why) => {
                debug!(why = why.name(), "no token IDs: the prompt is read as text");
                return Self {
                    untokenized: Some(why),
                    ..Self::as_text(envelope, api, format, clock)
                };
            }
        };
        let encoded_us = clock.now_us();
        let scope = Scope {
            adapter: format.adapter.as_ref().map(ModelName::as_str),
            salt: envelope.salt(),
        };
        let key = RequestKey::of_tokens(keyspace, &format.hash_key, scope, &prompt.ids);
        Self {
            is_scoped: !scope.is_plain(),
            tokenize_us: format.tokenizer.as_ref().map(|_| encoded_us - start_us),
            hashing_us: clock.now_us() - encoded_us,
            ..Self::new(key, Form::Tokens(prompt, format.tokenizer.clone()))
        }
    }

    fn as_text(envelope: &Envelope<'_>, api: Api, format: &PromptFormat, clock: &Clock) -> Self {
        let text = match envelope.prompt(api) {
            Ok(text) => text,
            Err(why) => {
                debug!(
                    why = why.name(),
                    "the prompt cannot be compared: the request is routed by load"
                );
                return Self::unread(format);
            }
        };
        let start_us = clock.now_us();
        let key = RequestKey::of_bytes(
            &format.text_keyspace,
            &format.hash_key,
            &text.salt,
            &text.bytes,
        );
        Self {
            is_scoped: !text.salt.is_empty(),
            hashing_us: clock.now_us() - start_us,
            ..Self::new(key, Form::Text(text.form))
        }
    }

    const fn new(key: RequestKey, form: Form) -> Self {
        Self {
            key,
            form,
            is_scorable: true,
            is_scoped: false,
            untokenized: None,
            tokenize_us: None,
            hashing_us: 0,
        }
    }

    /// Returns the number of tokens. In text, four bytes count as one token.
    #[must_use]
    pub fn tokens(&self) -> u64 {
        self.key.prompt_tokens()
    }

    /// Returns the number of token IDs, if the prompt was read as such.
    #[must_use]
    pub fn token_count(&self) -> Option<u64> {
        match &self.form {
            Form::Text(_) => None,
            Form::Tokens(prompt, _) => Some(prompt.ids.len() as u64),
        }
    }

    /// Returns whether the client has sent token IDs. Only then, the engine certainly counts the same length.
    pub(super) const fn is_exact(&self) -> bool {
        matches!(
            &self.form,
            Form::Tokens(
                TokenPrompt {
                    continuation: Continuation::Ids,
                    ..
                },
                _
            )
        )
    }

    /// Returns the blocks of the prompt and its output.
    pub(crate) fn extended(&self, output: &Answer) -> Arc<[BlockHash]> {
        match &self.form {
            // IDs that the engine reports are more accurate than a second encoding of its text.
            Form::Tokens(..) if !output.computed_ids().is_empty() => {
                self.key.extended_by(output.computed_ids())
            }
            Form::Text(form) => self.key.extended(&output.render(*form)),
            Form::Tokens(prompt, Some(tokenizer)) => {
                let whole = catch_unwind(AssertUnwindSafe(|| tokenizer.continued(prompt, output)))
                    .unwrap_or_default();
                // The engine sampled the last token and did not compute it.
                let more = whole.get(prompt.ids.len()..).and_then(<[u32]>::split_last);
                self.key
                    .extended_by(more.map_or(&[][..], |(_, computed)| computed))
            }
            Form::Tokens(_, None) => Arc::clone(self.key.chain()),
        }
    }

    /// Returns whether extending the prompt would delay other requests.
    pub(crate) fn is_slow_to_extend(&self) -> bool {
        matches!(&self.form, Form::Tokens(prompt, Some(_)) if prompt.ids.len() > SHORT_TOKENS_MAX)
    }
}

fn token_ids(
    envelope: &Envelope<'_>,
    api: Api,
    tokenizer: Option<&Tokenizer>,
) -> Result<TokenPrompt, Unscorable> {
    match (tokenizer, api) {
        // If a template or a tokenizer file makes the library panic, the request is read as text.
        (Some(tokenizer), _) => catch_unwind(AssertUnwindSafe(|| tokenizer.prompt(envelope, api)))
            .unwrap_or(Err(Unscorable::Tokenizer)),
        (None, Api::Completions) => {
            let ids = envelope.token_ids()?.ok_or(Unscorable::NoTokenizer)?;
            Ok(TokenPrompt {
                ids,
                continuation: Continuation::Ids,
            })
        }
        (None, Api::Chat | Api::Responses | Api::Messages) => Err(Unscorable::NoTokenizer),
    }
}
