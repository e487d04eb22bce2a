//! [`Prompt`] holds the block hashes that the router uses to find a request's cached prefix.
//!
//! A prompt has up to two hash chains:
//!
//! - The *content key* hashes what the client sent: either token IDs, or the *text view*, a canonical serialization of
//!   the conversation. Gateways use it to record where they routed a prompt.
//! - The *engine key* hashes the tokens that the engine computes. It matches the engine's KV events, and requires a
//!   tokenizer if the prompt is text.
//!
//! Upholds I11 (the mesh never fails a request): a request without a readable prompt has no blocks, and is routed by
//! load alone.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::scope::Scope;

use super::body::Body;
use super::completion::Completion;
use super::json::Json;
use super::key::{KeyBuilder, RequestKey};
use super::view::{self, CompletionForm, Prompts};
use super::{Api, RequestKind, TokenizeError, Tokenizer};
use crate::EngineDialect;

/// The largest output that can be tokenized inline without delaying other requests.
const SHORT_OUTPUT_BYTES_MAX: usize = 8 << 10;

/// The settings for hashing one model's prompts.
#[derive(Clone, Debug)]
pub struct PromptFormat {
    /// The secret key for block hashes, which all gateways in the mesh have in common.
    pub hash_key: HashKey,
    /// The keyspace for hashes of the text view.
    pub text_keyspace: Arc<Keyspace>,
    /// The keyspace for hashes of token IDs, or `None` while the engines' block size is unknown.
    pub token_keyspace: Option<Arc<Keyspace>>,
    /// The model's tokenizer. Without it, tokens are known only if the client sends token IDs.
    pub tokenizer: Option<Arc<Tokenizer>>,
    /// The engine whose chat rendering the tokenizer reproduces.
    pub engine: EngineDialect,
    /// The LoRA adapter that the requested model name refers to, if any.
    pub adapter: Option<ModelName>,
}

impl PromptFormat {
    /// Creates the format of a model whose prompts are compared by their text.
    pub fn text(model: ModelName, block_bytes: u32, hash_key: HashKey) -> Self {
        let keyspace = Keyspace::new(model, Unit::Bytes, block_bytes, hash_key.id());
        let text_keyspace = Arc::new(keyspace.expect("the block size should have been validated"));
        Self {
            hash_key,
            text_keyspace,
            token_keyspace: None,
            tokenizer: None,
            engine: EngineDialect::default(),
            adapter: None,
        }
    }
}

/// A request's hashed prompt.
#[derive(Debug)]
pub struct Prompt {
    /// The content key, which hashes the text or token IDs that the client sent.
    pub key: RequestKey,
    /// The engine key of a text prompt, or `None` if the engine's tokens are unknown.
    tokenized: Option<RequestKey>,
    form: Form,
    /// Whether the hashes include a cache salt that the engine does not receive, so that no KV event can match them.
    ignores_kv_events: bool,
    /// The request class, for the self-check against KV events.
    pub kind: RequestKind,
    /// The size of the media placeholders in the text view, at four bytes per estimated token.
    pub media_bytes: u64,
    /// The size of the media in the request body.
    pub(super) media_body_bytes: u64,
    /// Whether the prompt is a conversation without an earlier assistant message. Always `false` for plain text and
    /// token IDs.
    pub is_first_turn: bool,
    /// Whether the prompt was hashed, and can therefore be looked up in the index.
    pub is_scorable: bool,
    /// Why the prompt could not be tokenized. Set only if the engines' block size is known.
    pub untokenized: Option<TokenizeError>,
    /// The time spent tokenizing, in microseconds.
    pub tokenize_us: Option<u64>,
    /// The time spent computing the content key, in microseconds.
    pub hashing_us: u64,
}

/// What the client sent, which determines how the generated output extends the hash chain.
#[derive(Debug)]
enum Form {
    Text(CompletionForm),
    /// Token IDs. The tokenizer encodes the output if the engine does not report the output IDs.
    Ids(Option<Arc<Tokenizer>>),
    /// Token IDs that do not fully describe the engine's prompt: a batch, a truncated body, or IDs combined with media
    /// or `extra_key`.
    InexactIds,
}

impl Prompt {
    /// Wraps a key that was computed elsewhere. Generated text does not extend such a prompt.
    pub(super) fn hashed(key: RequestKey) -> Self {
        match key.keyspace().unit {
            Unit::Bytes => Self::new(
                key,
                Form::Text(CompletionForm::Opaque),
                RequestKind::Completion,
            ),
            Unit::Tokens => Self::new(key, Form::Ids(None), RequestKind::TokenIds),
        }
    }

    /// Creates an empty prompt, for a request that cannot be looked up in the index.
    pub(super) fn unhashed(format: &PromptFormat) -> Self {
        let key = RequestKey::from_bytes(&format.text_keyspace, &format.hash_key, b"", b"");
        Self {
            is_scorable: false,
            ..Self::hashed(key)
        }
    }

    /// Hashes a request's prompt, and tokenizes it if possible.
    ///
    /// `body` holds the fields of `bytes`. `prompts` is `None` for conversation APIs.
    pub(super) fn read(
        api: Api,
        bytes: &[u8],
        body: &Body<'_>,
        prompts: Option<Prompts<'_>>,
        format: &PromptFormat,
        now_us: &dyn Fn() -> u64,
    ) -> Self {
        let start_us = now_us();

        // The adapter and the salt partition the engine's cache. A batch uses the values of its first prompt.
        let lora_path = body.lora_path.first().string();
        // `extra_key` is not part of the salt: vLLM ignores it, and SGLang omits it from KV events.
        let salt = body.cache_salt.first().string();
        let adapter = format.adapter.as_ref().map(ModelName::as_str);
        let scope = Scope {
            adapter: adapter.or(lora_path.as_deref()),
            salt: salt.as_deref(),
        };

        let mut prompt = match prompts {
            Some(prompts) if prompts.has_ids => {
                Self::from_token_ids(api, body, prompts, scope, format)
            }
            Some(_) | None => {
                let mut key = KeyBuilder::new(
                    &format.text_keyspace,
                    text_hasher(body, format),
                    bytes.len(),
                );
                let written = view::write(api, body, prompts, &mut |piece| key.push(piece));

                let kind = RequestKind::for_text(api, !body.tools.is_empty());
                Self {
                    media_bytes: written.media_bytes,
                    media_body_bytes: written.media_body_bytes,
                    is_first_turn: written.is_first_turn,
                    ..Self::new(key.finish(), Form::Text(written.form), kind)
                }
            }
        };
        prompt.hashing_us = now_us() - start_us;

        // A tenant's salt is on all its requests. As one kind, they would all fail the self-check together.
        let is_plain = scope.is_plain() || (body.has_only_tenant_salt && scope.adapter.is_none());
        if !is_plain || !body.extra_key.is_empty() {
            prompt.kind = RequestKind::Salted;
        }
        if matches!(prompt.form, Form::Text(_)) {
            prompt.tokenize(api, bytes, scope, format, now_us);
        }
        prompt
    }

    /// Hashes a prompt of token IDs. While the engines' block size is unknown, each ID is hashed as four bytes of text.
    fn from_token_ids(
        api: Api,
        body: &Body<'_>,
        prompts: Prompts<'_>,
        scope: Scope<'_>,
        format: &PromptFormat,
    ) -> Self {
        let (keyspace, mut hasher) = match &format.token_keyspace {
            Some(keyspace) => (keyspace, scope.hasher(keyspace, &format.hash_key)),
            None => (&format.text_keyspace, text_hasher(body, format)),
        };

        // Media and `extra_key` affect the engine's cache without changing the token IDs. Placeholder IDs are the same for
        // all images, and only the model knows which IDs they are. These inputs therefore seed the whole chain, which
        // then cannot match KV events.
        let [media_hashes] = body.features.fields(["mm_hashes"]);
        let extra_inputs = view::digest(&[
            media_hashes,
            body.content_parts,
            body.image_data,
            body.video_data,
            body.audio_data,
            body.extra_key.first(),
        ]);
        if let Some(extra_inputs) = extra_inputs {
            hasher.fold(extra_inputs as u64);
        }

        let mut key = KeyBuilder::new(keyspace, hasher, prompts.estimated_bytes());
        view::write(api, body, Some(prompts), &mut |piece| key.push(piece));

        let form = if prompts.count == 1 && body.is_complete && extra_inputs.is_none() {
            Form::Ids(format.tokenizer.clone())
        } else {
            Form::InexactIds
        };
        Self::new(key.finish(), form, RequestKind::TokenIds)
    }

    /// Computes the engine key of a text prompt, or records why that failed. Does nothing while the engines' block size
    /// is unknown.
    fn tokenize(
        &mut self,
        api: Api,
        body: &[u8],
        scope: Scope<'_>,
        format: &PromptFormat,
        now_us: &dyn Fn() -> u64,
    ) {
        let Some(keyspace) = &format.token_keyspace else {
            return;
        };

        let start_us = now_us();
        let ids = match &format.tokenizer {
            None => Err(TokenizeError::NoTokenizer),
            Some(_) if self.media_bytes > 0 => Err(TokenizeError::Multimodal),
            // A malformed template or tokenizer file can make the libraries panic.
            Some(tokenizer) => catch_unwind(AssertUnwindSafe(|| {
                tokenizer.token_ids(format.engine, api, body)
            }))
            .unwrap_or(Err(TokenizeError::Tokenizer)),
        };

        match ids {
            Ok(ids) => {
                let key = RequestKey::from_tokens(keyspace, &format.hash_key, scope, &ids);
                self.tokenized = Some(key);
                self.tokenize_us = Some(now_us() - start_us);
            }
            Err(reason) => self.untokenized = Some(reason),
        }
    }

    /// Creates a prompt that has no media and has not been tokenized.
    const fn new(key: RequestKey, form: Form, kind: RequestKind) -> Self {
        Self {
            key,
            tokenized: None,
            ignores_kv_events: false,
            form,
            kind,
            media_bytes: 0,
            media_body_bytes: 0,
            is_first_turn: false,
            is_scorable: true,
            untokenized: None,
            tokenize_us: None,
            hashing_us: 0,
        }
    }

    /// Sets the engine key of a text prompt directly. The simulator uses this in place of a tokenizer.
    #[doc(hidden)]
    pub fn set_engine_key(&mut self, key: RequestKey) {
        self.tokenized = Some(key);
        self.untokenized = None;
    }

    /// Returns the number of tokens. In text, four bytes count as one token.
    #[must_use]
    pub fn tokens(&self) -> u64 {
        self.key.prompt_tokens()
    }

    /// Returns the content key, which hashes the text or token IDs that the client sent.
    #[must_use]
    pub const fn key(&self) -> &RequestKey {
        &self.key
    }

    /// Returns whether the client sent text. The keyspace does not tell, because token IDs can be hashed as bytes too.
    pub const fn is_text(&self) -> bool {
        matches!(self.form, Form::Text(_))
    }

    /// Makes the router match the prompt by placements alone, because the engine does not receive its cache salt.
    pub const fn ignore_kv_events(&mut self) {
        self.ignores_kv_events = true;
    }

    /// Returns the hashes that identify the prompt's blocks in KV events, or `None` if these hashes are unknown.
    pub fn engine_key(&self) -> Option<&RequestKey> {
        if self.ignores_kv_events {
            return None;
        }

        match self.form {
            Form::Text(_) => self.tokenized.as_ref(),
            Form::Ids(_) if self.key.keyspace().unit == Unit::Tokens => Some(&self.key),
            Form::Ids(_) | Form::InexactIds => None,
        }
    }

    /// Returns the engine's token count, if the client sent token IDs or the prompt was tokenized.
    #[must_use]
    pub fn token_count(&self) -> Option<u64> {
        if self.is_exact() {
            return Some(self.tokens());
        }
        self.tokenized.as_ref().map(|key| key.length().units())
    }

    /// Returns whether the client sent the exact token IDs. Only then is the engine certain to count the same length.
    pub const fn is_exact(&self) -> bool {
        matches!(self.form, Form::Ids(_))
    }

    /// Returns the hash chain of the prompt followed by the generated `output`.
    pub fn extended(&self, output: &Completion) -> Arc<[BlockHash]> {
        match &self.form {
            Form::Text(form) => self.key.extended(&form.render(output)),
            // Tokenize the output only if the engine reported no IDs, because re-encoding text is less accurate.
            Form::Ids(Some(tokenizer)) if output.computed_ids().is_empty() => {
                let encode = || tokenizer.output_ids(&output.content);
                let ids = catch_unwind(AssertUnwindSafe(encode)).unwrap_or_default();

                // The last token was only sampled, so it is not in the KV cache.
                self.key.extended_by(&ids[..ids.len().saturating_sub(1)])
            }
            Form::Ids(_) => self.key.extended_by(output.computed_ids()),
            Form::InexactIds => Arc::clone(self.key.chain()),
        }
    }

    /// Like [`Self::extended`], but leaves out the output if tokenizing it would be slow.
    #[must_use]
    pub fn blocks_with(&self, output: &Completion) -> Arc<[BlockHash]> {
        if self.is_slow_to_extend(output) {
            return Arc::clone(self.key.chain());
        }
        self.extended(output)
    }

    /// Returns whether extending the prompt would delay other requests.
    pub fn is_slow_to_extend(&self, output: &Completion) -> bool {
        matches!(self.form, Form::Ids(Some(_))) && output.content.len() > SHORT_OUTPUT_BYTES_MAX
    }
}

/// Returns the initial hasher for a text view. The hasher is seeded with the request's salts and adapter, so requests
/// that differ in those have no blocks in common.
fn text_hasher(body: &Body<'_>, format: &PromptFormat) -> BlockHasher {
    // An adapter that is selected by model name already has a separate keyspace.
    let lora_path = if format.adapter.is_none() {
        body.lora_path
    } else {
        Json::default()
    };

    let salts = [body.cache_salt, body.extra_key, lora_path].map(Json::first);
    let digest = view::digest(&salts).map(u128::to_le_bytes);
    let salt: &[u8] = match &digest {
        Some(digest) => digest,
        None => &[],
    };

    BlockHasher::new(&format.text_keyspace, &format.hash_key, salt)
}
