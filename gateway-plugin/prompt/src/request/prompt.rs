//! [`Prompt`]: the block hashes of a request: those of its own content, and those of the engine's tokens if known.
//!
//! Placements and pending prompts use the request's own content, which is its text view or the token IDs that the
//! client sent. KV events use the engine's tokens.
//!
//! Upholds I11: a request without a prompt has no blocks, and is routed by load.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::scope::Scope;

use super::answer::Answer;
use super::body::Body;
use super::json::Json;
use super::key::{KeyBuilder, RequestKey};
use super::view::{self, AnswerForm, Prompts};
use super::{Api, RequestKind, Tokenizer, Unscorable};
use crate::EngineDialect;

/// Maximum size of an output that is encoded without delaying other requests.
const SHORT_OUTPUT_BYTES_MAX: usize = 8 << 10;

/// How the prompts of one model are hashed.
#[derive(Clone, Debug)]
pub struct PromptFormat {
    /// Key of the mesh's block hashes.
    pub hash_key: HashKey,
    /// Keyspace of the text view.
    pub text_keyspace: Arc<Keyspace>,
    /// `None` while the block size of the engines is unknown.
    pub token_keyspace: Option<Arc<Keyspace>>,
    /// Without one, only the token IDs of clients are hashed as tokens.
    pub tokenizer: Option<Arc<Tokenizer>>,
    /// The engine whose rendering of chats the tokenizer follows.
    pub engine: EngineDialect,
    /// The LoRA adapter that the name of the model selects.
    pub adapter: Option<ModelName>,
}

impl PromptFormat {
    /// Creates the format of a model whose prompts are compared by their text.
    pub fn text(model: ModelName, block_bytes: u32, hash_key: HashKey) -> Self {
        let keyspace = Keyspace::new(model, Unit::Bytes, block_bytes, hash_key.id());
        let text_keyspace = Arc::new(keyspace.expect("the block size was checked"));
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

/// The prompt of a request.
#[derive(Debug)]
pub struct Prompt {
    /// Hashes of its own content.
    pub key: RequestKey,
    /// Hashes of the engine's tokens for a text; `None` if they are unknown.
    tokenized: Option<RequestKey>,
    form: Form,
    /// Its class, for the self-check of KV events.
    pub kind: RequestKind,
    /// Bytes of the text view that stand for media, at four bytes for each estimated token.
    pub media_bytes: u64,
    /// The size of those media in the request body.
    pub(super) media_body_bytes: u64,
    /// Whether it has messages, and no earlier one of the model. Plain text and token IDs do not show this.
    pub is_first_turn: bool,
    /// Whether the prompt can be compared with coverage. A body without a prompt cannot.
    pub is_scorable: bool,
    /// Reason why the engine's tokens are unknown although the block size in tokens is known.
    pub untokenized: Option<Unscorable>,
    /// Time for encoding it with a tokenizer, in microseconds.
    pub tokenize_us: Option<u64>,
    /// Time for hashing it, in microseconds.
    pub hashing_us: u64,
}

/// How the output extends the prompt.
#[derive(Debug)]
enum Form {
    Text(AnswerForm),
    /// The tokenizer encodes the output if the engine does not report its IDs.
    Ids(Option<Arc<Tokenizer>>),
    /// Token IDs that are not exactly the engine's prompt: a batch, a part of a body, or IDs with media or
    /// `extra_key`.
    InexactIds,
}

impl Prompt {
    /// Creates a prompt that was hashed elsewhere. Its output is unknown.
    pub(super) fn hashed(key: RequestKey) -> Self {
        match key.keyspace().unit {
            Unit::Bytes => Self::new(key, Form::Text(AnswerForm::Opaque), RequestKind::Completion),
            Unit::Tokens => Self::new(key, Form::Ids(None), RequestKind::TokenIds),
        }
    }

    /// Creates a prompt without blocks.
    pub(super) fn unread(format: &PromptFormat) -> Self {
        let key = RequestKey::of_bytes(&format.text_keyspace, &format.hash_key, b"", b"");
        Self {
            is_scorable: false,
            ..Self::hashed(key)
        }
    }

    /// Reads the prompt of a request. `body` has the fields of `bytes`.
    pub(super) fn read(
        api: Api,
        bytes: &[u8],
        body: &Body<'_>,
        prompts: Option<Prompts<'_>>,
        format: &PromptFormat,
        now_us: &dyn Fn() -> u64,
    ) -> Self {
        let start_us = now_us();
        // In a batch, the first prompt stands for all.
        let lora_path = body.lora_path.first().string();
        // `extra_key` is no salt: vLLM ignores it, and SGLang does not report it in events.
        let salt = body.cache_salt.first().string();
        let adapter = format.adapter.as_ref().map(ModelName::as_str);
        let scope = Scope {
            adapter: adapter.or(lora_path.as_deref()),
            salt: salt.as_deref(),
        };
        let mut prompt = match prompts {
            Some(prompts) if prompts.has_ids => Self::of_ids(api, body, prompts, scope, format),
            Some(_) | None => {
                let mut key = KeyBuilder::new(
                    &format.text_keyspace,
                    text_hasher(body, format),
                    bytes.len(),
                );
                let written = view::write(api, body, prompts, &mut |piece| key.push(piece));
                let kind = RequestKind::of_text(api, !body.tools.is_empty());
                Self {
                    media_bytes: written.media_bytes,
                    media_body_bytes: written.media_body_bytes,
                    is_first_turn: written.is_first_turn,
                    ..Self::new(key.finish(), Form::Text(written.form), kind)
                }
            }
        };
        prompt.hashing_us = now_us() - start_us;
        if !scope.is_plain() || !body.extra_key.is_empty() {
            prompt.kind = RequestKind::Salted;
        }
        if matches!(prompt.form, Form::Text(_)) {
            prompt.tokenize(api, bytes, scope, format, now_us);
        }
        prompt
    }

    /// Hashes token IDs. While the block size of the engines is unknown, each ID is four bytes of text.
    fn of_ids(
        api: Api,
        body: &Body<'_>,
        prompts: Prompts<'_>,
        scope: Scope<'_>,
        format: &PromptFormat,
    ) -> Self {
        let (keyspace, mut hasher) = match &format.token_keyspace {
            Some(keyspace) => (keyspace, scope.begin(keyspace, &format.hash_key)),
            None => (&format.text_keyspace, text_hasher(body, format)),
        };
        // The IDs of placeholders are equal for all images, and only the model knows them. So media separate whole
        // chains.
        let [hashes] = body.features.fields(["mm_hashes"]);
        // So does `extra_key`. Events can show neither.
        let hidden = view::digest(&[
            hashes,
            body.content_parts,
            body.image_data,
            body.video_data,
            body.audio_data,
            body.extra_key.first(),
        ]);
        if let Some(hidden) = hidden {
            hasher.fold(hidden as u64);
        }
        let mut key = KeyBuilder::new(keyspace, hasher, prompts.estimated_bytes());
        view::write(api, body, Some(prompts), &mut |piece| key.push(piece));
        let form = if prompts.count == 1 && body.is_complete && hidden.is_none() {
            Form::Ids(format.tokenizer.clone())
        } else {
            Form::InexactIds
        };
        Self::new(key.finish(), form, RequestKind::TokenIds)
    }

    /// Adds the hashes of the engine's tokens, or the reason why they are unknown.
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
            None => Err(Unscorable::NoTokenizer),
            Some(_) if self.media_bytes > 0 => Err(Unscorable::Multimodal),
            // A template or a tokenizer file can make the library panic.
            Some(tokenizer) => catch_unwind(AssertUnwindSafe(|| {
                tokenizer.token_ids(format.engine, api, body)
            }))
            .unwrap_or(Err(Unscorable::Tokenizer)),
        };
        match ids {
            Ok(ids) => {
                let key = RequestKey::of_tokens(keyspace, &format.hash_key, scope, &ids);
                self.tokenized = Some(key);
                self.tokenize_us = Some(now_us() - start_us);
            }
            Err(why) => self.untokenized = Some(why),
        }
    }

    const fn new(key: RequestKey, form: Form, kind: RequestKind) -> Self {
        Self {
            key,
            tokenized: None,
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

    /// Sets the hashes of the engine's tokens for a text, as a tokenizer would. Simulated texts have no tokenizer.
    #[doc(hidden)]
    pub fn set_engine_key(&mut self, key: RequestKey) {
        (self.tokenized, self.untokenized) = (Some(key), None);
    }

    /// Returns the number of tokens. In text, four bytes count as one token.
    #[must_use]
    pub fn tokens(&self) -> u64 {
        self.key.prompt_tokens()
    }

    /// Returns the hashes of its own content.
    #[must_use]
    pub const fn key(&self) -> &RequestKey {
        &self.key
    }

    /// Returns whether the client has sent text. Token IDs can be hashed as bytes, too.
    pub const fn is_text(&self) -> bool {
        matches!(self.form, Form::Text(_))
    }

    /// Returns the hashes by which KV events name the prompt's blocks; `None` if the engine's tokens are unknown.
    pub fn engine_key(&self) -> Option<&RequestKey> {
        match self.form {
            Form::Text(_) => self.tokenized.as_ref(),
            Form::Ids(_) => Some(&self.key).filter(|key| key.keyspace().unit == Unit::Tokens),
            Form::InexactIds => None,
        }
    }

    /// Returns the number of the engine's tokens, if the client sent them or a tokenizer has computed them.
    #[must_use]
    pub fn token_count(&self) -> Option<u64> {
        if self.is_exact() {
            return Some(self.tokens());
        }
        self.engine_key().map(|key| key.length().units())
    }

    /// Returns whether the client has sent token IDs. Only then, the engine certainly counts the same length.
    pub const fn is_exact(&self) -> bool {
        matches!(self.form, Form::Ids(_))
    }

    /// Returns the blocks of the prompt and its output.
    pub fn extended(&self, output: &Answer) -> Arc<[BlockHash]> {
        match &self.form {
            Form::Text(form) => self.key.extended(&form.render(output)),
            // IDs that the engine reports are more accurate than a second encoding of its text.
            Form::Ids(Some(tokenizer)) if output.computed_ids().is_empty() => {
                let encode = || tokenizer.output_ids(&output.content);
                let ids = catch_unwind(AssertUnwindSafe(encode)).unwrap_or_default();
                // The engine sampled the last token and did not compute it.
                self.key.extended_by(&ids[..ids.len().saturating_sub(1)])
            }
            Form::Ids(_) => self.key.extended_by(output.computed_ids()),
            Form::InexactIds => Arc::clone(self.key.chain()),
        }
    }

    /// Returns the blocks of the prompt and its output, or of the prompt alone if the output takes long to hash.
    #[must_use]
    pub fn blocks_with(&self, output: &Answer) -> Arc<[BlockHash]> {
        if self.is_slow_to_extend(output) {
            return Arc::clone(self.key.chain());
        }
        self.extended(output)
    }

    /// Returns whether extending the prompt would delay other requests.
    pub fn is_slow_to_extend(&self, output: &Answer) -> bool {
        matches!(self.form, Form::Ids(Some(_))) && output.content.len() > SHORT_OUTPUT_BYTES_MAX
    }
}

/// Returns the hasher at the start of a text view. Salts and adapters start other chains.
fn text_hasher(body: &Body<'_>, format: &PromptFormat) -> BlockHasher {
    // An adapter that the model's name selects has its own keyspace.
    let lora_path = Some(body.lora_path).filter(|_| format.adapter.is_none());
    let salts = [
        body.cache_salt,
        body.extra_key,
        lora_path.unwrap_or_default(),
    ];
    let salt = view::digest(&salts.map(Json::first)).map(u128::to_le_bytes);
    let salt = salt.as_ref().map_or(&[][..], |salt| salt);
    BlockHasher::new(&format.text_keyspace, &format.hash_key, salt)
}
