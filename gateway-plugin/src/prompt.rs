//! Reads the prompt of a request: as token ids if there are a tokenizer and a block size, otherwise as text.
//!
//! Not here: tokenizers and templates (`request`), block hashes (`plugin::RequestKey`). Upholds I11: a request that cannot be read is
//! routed by load, and the reason is counted.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use arc_swap::ArcSwap;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::ModelName;
use covey_crdt::keyspace::Keyspace;
use tracing::debug;
use xxhash_rust::xxh3::xxh3_64;

use crate::config::TokenSettings;
use crate::kv_events::Scope;
use crate::request::{
    Answer, AnswerForm, Api, Continuation, Envelope, TokenPrompt, Tokenizer, Unscorable,
    chat_request, previous_response,
};
use crate::router::RequestKey;
use crate::runtime::covey::Covey;

/// Maximum size of a body that is encoded without delaying other requests: 8 KiB of new text take about 2 ms.
const SHORT_BYTES_MAX: usize = 8 << 10;
/// Maximum number of prompt tokens for which the output is encoded without delaying other requests.
const SHORT_TOKENS_MAX: usize = 2 << 10;

/// The parts of a request that affect routing.
#[derive(Debug)]
pub struct Prompt {
    pub(crate) key: RequestKey,
    form: Form,
    /// API of the request, if its response extends the prompt.
    pub api: Option<Api>,
    /// Whether the prompt can be compared with coverage. Batches and invalid bodies cannot.
    pub is_scorable: bool,
    /// Whether the client requested a stream.
    pub is_stream: bool,
    /// Whether the engine separates its blocks from those of other requests, by a salt or an adapter.
    pub is_scoped: bool,
    /// Hash of the field `user`.
    pub user: Option<u64>,
    /// ID of the response that the request continues. Only one worker has it.
    pub previous_response: Option<String>,
    /// Field `priority`.
    pub priority: Option<i32>,
    /// Time for encoding the prompt with a tokenizer, in microseconds.
    pub tokenize_us: Option<u64>,
    /// Time for hashing the prompt, in microseconds.
    pub hashing_us: u64,
}

/// How the output extends the prompt.
#[derive(Debug)]
enum Form {
    Text(AnswerForm),
    Tokens(TokenPrompt, Option<Arc<Tokenizer>>),
}

impl Prompt {
    /// Returns the number of tokens. In text, four bytes count as one token.
    #[must_use]
    pub fn tokens(&self) -> u64 {
        self.key.prompt_tokens()
    }

    /// Returns the exact number of tokens, if the prompt was read as token ids.
    #[must_use]
    pub fn token_count(&self) -> Option<u64> {
        match &self.form {
            Form::Text(_) => None,
            Form::Tokens(prompt, _) => Some(prompt.ids.len() as u64),
        }
    }

    /// Returns the blocks of the prompt and its output.
    pub(crate) fn extended(&self, output: &Answer) -> Arc<[BlockHash]> {
        match &self.form {
            // Ids that the engine reports are more accurate than a second encoding of its text.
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
    pub(crate) fn is_long(&self) -> bool {
        matches!(&self.form, Form::Tokens(prompt, Some(_)) if prompt.ids.len() > SHORT_TOKENS_MAX)
    }
}

/// The tokenizers of all models.
#[derive(Debug)]
pub struct Tokenizers {
    settings: ArcSwap<TokenSettings>,
    unscorable: [AtomicU64; Unscorable::COUNT],
}

impl Tokenizers {
    pub(crate) fn new(settings: TokenSettings) -> Self {
        Self {
            settings: ArcSwap::from_pointee(settings),
            unscorable: Default::default(),
        }
    }

    pub(crate) fn replace(&self, settings: TokenSettings) {
        self.settings.store(Arc::new(settings));
    }

    /// Returns the number of requests without token ids, by reason.
    pub fn unscorable(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let count =
            |(why, count): (Unscorable, &AtomicU64)| (why.name(), count.load(Ordering::Relaxed));
        Unscorable::ALL.into_iter().zip(&self.unscorable).map(count)
    }

    /// Returns the size of the caches of encoded text, in bytes.
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        let settings = self.settings.load();
        let mut seen: Vec<&Arc<Tokenizer>> = Vec::new();
        for (_, tokenizer) in &settings.tokenizers {
            if !seen.iter().any(|other| Arc::ptr_eq(other, tokenizer)) {
                seen.push(tokenizer);
            }
        }
        seen.iter().map(|tokenizer| tokenizer.cached_bytes()).sum()
    }

    fn of(&self, model: &ModelName) -> Option<Arc<Tokenizer>> {
        let settings = self.settings.load();
        settings
            .tokenizers
            .iter()
            .find(|(of, _)| of == model)
            .map(|(_, tokenizer)| Arc::clone(tokenizer))
    }
}

impl Covey {
    /// Reads the prompt in the body of a request. Requests of other APIs (`None`), and bodies that cannot be read, are routed by load.
    ///
    /// If [`Self::is_slow_to_read`] returns `true`, call this on a thread that may block.
    #[must_use]
    pub fn prompt(&self, api: Option<Api>, body: &[u8]) -> Arc<Prompt> {
        Arc::new(api.map_or_else(|| self.unread(None), |api| self.read(api, body)))
    }

    /// Returns whether reading a prompt of this size takes milliseconds, because it has to be tokenized.
    #[must_use]
    pub fn is_slow_to_read(&self, body_bytes: usize) -> bool {
        body_bytes > SHORT_BYTES_MAX && !self.config().tokens.tokenizers.is_empty()
    }

    fn unread(&self, api: Option<Api>) -> Prompt {
        let keyspace = self.keyspace(None).expect("a configuration has a model");
        let key = RequestKey::of_bytes(&keyspace, &self.config().mesh.hash_key, b"", b"");
        Prompt {
            api,
            is_scorable: false,
            ..Prompt::of(key, Form::Text(AnswerForm::Opaque))
        }
    }

    fn read(&self, of: Api, body: &[u8]) -> Prompt {
        let converted;
        let (api, body) = match of {
            Api::Chat | Api::Completions => (of, body),
            Api::Responses | Api::Messages => match chat_request(of, body) {
                Some(body) => {
                    converted = body;
                    (Api::Chat, &converted[..])
                }
                None => {
                    return Prompt {
                        previous_response: previous_response(body),
                        ..self.unread(Some(of))
                    };
                }
            },
        };
        let normalized;
        let parsed = match Envelope::parse(body) {
            Ok(envelope) => Ok(envelope),
            Err(_) => {
                normalized = Envelope::normalize(body);
                Envelope::parse(&normalized)
            }
        };
        let envelope = match parsed {
            Ok(envelope) => envelope,
            Err(error) => {
                debug!("the prompt cannot be read: {error}");
                return self.unread(Some(of));
            }
        };
        let Some(keyspace) = self.keyspace(envelope.model.as_deref()) else {
            return self.unread(Some(of));
        };
        let prompt = match self.as_tokens(&keyspace.model, &envelope, api) {
            Some(prompt) => prompt,
            None => self.as_text(&keyspace, &envelope, api),
        };
        Prompt {
            api: Some(of),
            is_stream: envelope.stream == Some(true),
            user: envelope
                .user
                .as_deref()
                .filter(|user| !user.is_empty())
                .map(|user| xxh3_64(user.as_bytes())),
            priority: envelope.priority,
            ..prompt
        }
    }

    /// Reads the prompt as token ids. Returns `None` if the ids or the block size are unknown.
    fn as_tokens(&self, model: &ModelName, envelope: &Envelope<'_>, api: Api) -> Option<Prompt> {
        let config = self.config();
        let adapter = config
            .tokens
            .adapters
            .iter()
            .find(|adapter| *adapter == model);
        let base = if adapter.is_some() {
            config.models.first()?
        } else {
            model
        };
        let keyspace = self.block_sizes().keyspace(base)?;
        let tokenizer = self.tokenizers().of(base);
        let start = Instant::now();
        let prompt = match (&tokenizer, api) {
            // If a template or a tokenizer file makes the library panic, the request is read as text.
            (Some(tokenizer), _) => {
                catch_unwind(AssertUnwindSafe(|| tokenizer.prompt(envelope, api)))
                    .unwrap_or(Err(Unscorable::Tokenizer))
            }
            (None, Api::Completions) => envelope
                .token_ids()
                .and_then(|ids| ids.ok_or(Unscorable::NoTokenizer))
                .map(|ids| TokenPrompt {
                    ids,
                    continuation: Continuation::Ids,
                }),
            (None, Api::Chat | Api::Responses | Api::Messages) => Err(Unscorable::NoTokenizer),
        };
        let tokenize_us = tokenizer.as_ref().map(|_| us_since(start));
        let prompt = match prompt {
            Ok(prompt) => prompt,
            Err(why) => {
                self.tokenizers().unscorable[why as usize].fetch_add(1, Ordering::Relaxed);
                debug!(why = why.name(), "no token ids: the prompt is read as text");
                return None;
            }
        };
        let scope = Scope {
            adapter: adapter.map(ModelName::as_str),
            salt: envelope.salt(),
        };
        let start = Instant::now();
        let key = RequestKey::of_tokens(&keyspace, &config.mesh.hash_key, scope, &prompt.ids);
        let hashing_us = us_since(start);
        let is_scoped = !scope.is_plain();
        let form = Form::Tokens(prompt, tokenizer);
        Some(Prompt {
            is_scoped,
            tokenize_us,
            hashing_us,
            ..Prompt::of(key, form)
        })
    }

    fn as_text(&self, keyspace: &Arc<Keyspace>, envelope: &Envelope<'_>, api: Api) -> Prompt {
        let rendered = envelope.prompt(api);
        let is_scorable = rendered.is_ok();
        let (bytes, salt, form) = match rendered {
            Ok(prompt) => (prompt.bytes, prompt.salt, prompt.form),
            Err(why) => {
                debug!(
                    why = why.name(),
                    "the prompt cannot be compared: the request is routed by load"
                );
                (Vec::new(), Vec::new(), AnswerForm::Opaque)
            }
        };
        let start = Instant::now();
        let key = RequestKey::of_bytes(keyspace, &self.config().mesh.hash_key, &salt, &bytes);
        let hashing_us = us_since(start);
        Prompt {
            is_scorable,
            is_scoped: !salt.is_empty(),
            hashing_us,
            ..Prompt::of(key, Form::Text(form))
        }
    }
}

/// Returns the microseconds since `start`, rounded up.
pub(crate) fn us_since(start: Instant) -> u64 {
    start.elapsed().as_nanos().div_ceil(1_000) as u64
}

impl Prompt {
    fn of(key: RequestKey, form: Form) -> Self {
        Self {
            key,
            form,
            api: None,
            is_scorable: true,
            is_stream: false,
            is_scoped: false,
            user: None,
            previous_response: None,
            priority: None,
            tokenize_us: None,
            hashing_us: 0,
        }
    }
}
