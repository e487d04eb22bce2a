//! [`Request`] holds everything that routing needs to know about a request. Reading a body does not modify it.
//!
//! | task | modules |
//! |---|---|
//! | Locate the fields of a body | `body` for generation APIs and `model_name` for all others, both built on `json` |
//! | Serialize the prompt and the output into a canonical *text view* | `view`, `completion` |
//! | Compute the engine's token IDs | `tokenizer` (needs the `tokens` feature) |
//! | Edit a body | `object` |
//! | Hash a prompt | `prompt` and `key`, or `fingerprints` for position-independent hashes |
//!
//! Unless a tokenizer is configured, reading a body builds no JSON tree and copies no prompt text. It allocates only
//! bitmaps and hashes.

mod api;
mod body;
mod completion;
mod fingerprints;
mod input_estimate;
pub(crate) mod json;
mod key;
mod kind;
mod length;
mod model_name;
mod object;
mod prompt;
#[cfg(test)]
mod tests;
mod tokenize_error;
#[cfg_attr(not(feature = "tokens"), path = "no_tokenizer.rs")]
mod tokenizer;
mod view;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;

use covey_crdt::id::WorkerId;
use covey_crdt::limits::BYTES_PER_TOKEN;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub use self::api::Api;
use self::body::Body;
pub use self::completion::{COMPLETION_BYTES_MAX, Completion, ToolCallDelta};
pub use self::fingerprints::Fingerprints;
pub(crate) use self::input_estimate::AUDIO_TOKENS_PER_SECOND;
use self::json::Document;
pub use self::key::RequestKey;
pub use self::kind::RequestKind;
pub use self::length::PromptLength;
pub use self::model_name::{may_have_multiple_models, model_in_form, model_name};
pub use self::object::{Edit, Object};
pub use self::prompt::Prompt;
pub use self::prompt::PromptFormat;
pub use self::tokenize_error::TokenizeError;
pub use self::tokenizer::Tokenizer;
#[cfg(feature = "tokens")]
pub use self::tokenizer::{LoadTokenizer, TokenizerOptions};
pub use self::view::CompletionForm;
use self::view::Prompts;

/// An allowance for the tokens that a chat template adds to a prompt.
const TEMPLATE_TOKENS: u64 = 64;
/// The cap on the expected output tokens per sequence. Agents set far higher limits than they use.
const EXPECTED_OUTPUT_TOKENS: u64 = 256;
/// The safety factor for an estimated prompt length. An underestimate makes the request fail, whereas an overestimate
/// only excludes workers with a small context window.
const ESTIMATE_MARGIN: f64 = 1.1;

/// The properties of a request that affect routing. Most are read from the body, and the caller fills in those that
/// come from the path and the headers.
#[derive(Debug)]
pub struct Request {
    /// The generation API, or `None` if the response is not generated text.
    pub api: Option<Api>,
    /// The requested model, or `None` for the default model.
    pub model: Option<String>,
    /// The hashed prompt.
    #[doc(hidden)]
    pub prompt: Prompt,
    /// Whether the client requested a stream.
    pub is_stream: bool,
    /// A hash of the session ID. It selects the worker under the `sticky` policy, and breaks ties under `cache-aware`.
    pub session: Option<u64>,
    /// Requests with lower numbers leave the queue first.
    pub priority: i32,
    /// The tenant that sent the request.
    pub tenant: Tenant,
    /// The ID of a stored response that the request continues or reads. Only one worker has that response.
    pub stored_response: Option<String>,
    /// The kind of work that the engine has to do.
    pub work: Work,
    /// The workers that the caller allows, or `None` for all workers.
    pub subset: Option<Subset>,
    /// The number of sequences that the engine generates: `n` times the batch size, and at least 1.
    pub sequences: u32,
    /// Whether the request is safe to retry after a worker may have started it. It is not if it runs in the background,
    /// has server-side tools, or appends to a conversation that the server stores.
    pub is_repeatable: bool,
    /// Whether the client says that it has sent this request before. An attempt that may have started is then not
    /// repeated, which limits the damage of a request that crashes engines.
    pub is_client_retry: bool,
    /// Whether the engine may store the response.
    #[doc(hidden)]
    pub is_stored: bool,
    /// Whether the client asked the engine to leave the model's reasoning out of the response.
    #[doc(hidden)]
    pub hides_reasoning: bool,
    /// A hash of the `user` field.
    #[doc(hidden)]
    pub user: Option<u64>,
    /// A conservative token count for checking context limits when the prompt is not hashed. It treats the whole body
    /// as text.
    unhashed_tokens: u64,
    /// The input tokens that count against a quota if the hashed prompt is missing or shorter.
    input_estimate: u64,
    /// The output token limit per sequence, or 0 if the client set none.
    output_tokens: u64,
    /// The length to which the engine truncates the prompt, or `None` if the engine rejects overlong prompts.
    #[doc(hidden)]
    pub truncated_tokens: Option<u64>,
}

impl Request {
    /// Creates a request for the default model whose prompt is already hashed.
    #[must_use]
    #[doc(hidden)]
    pub fn hashed(key: RequestKey) -> Self {
        Self::new(None, None, Prompt::hashed(key))
    }

    /// Creates a non-streaming generation request from the anonymous tenant, with defaults for all other properties.
    const fn new(api: Option<Api>, model: Option<String>, prompt: Prompt) -> Self {
        Self {
            api,
            model,
            prompt,
            is_stream: false,
            session: None,
            priority: 0,
            tenant: Tenant::ANONYMOUS,
            stored_response: None,
            work: Work::Generation,
            is_repeatable: true,
            is_client_retry: false,
            is_stored: true,
            hides_reasoning: false,
            subset: None,
            sequences: 1,
            user: None,
            unhashed_tokens: 0,
            input_estimate: 0,
            output_tokens: 0,
            truncated_tokens: None,
        }
    }

    /// Reads a request body. This cannot fail: a body without a readable prompt is routed by load alone.
    ///
    /// `format_of` maps the requested model name to its prompt format. `now_us` is a clock in microseconds, used to
    /// time hashing and tokenization.
    #[doc(hidden)]
    pub fn read<'f>(
        api: Option<Api>,
        body: &[u8],
        format_of: impl Fn(Option<&str>) -> Cow<'f, PromptFormat>,
        now_us: &dyn Fn() -> u64,
    ) -> Self {
        Self::read_with(api, body, Preparation::default(), format_of, now_us)
    }

    /// Like [`Self::read`], for a body that the caller has prepared.
    #[doc(hidden)]
    pub fn read_with<'f>(
        api: Option<Api>,
        body: &[u8],
        preparation: Preparation<'_>,
        format_of: impl Fn(Option<&str>) -> Cow<'f, PromptFormat>,
        now_us: &dyn Fn() -> u64,
    ) -> Self {
        let salt = preparation.cache_salt;
        let request = match (api, preparation.object) {
            (Some(api), Some(object)) => {
                Self::read_generation(api, object.body, &object.document, salt, format_of, now_us)
            }
            (Some(api), None) => {
                Self::read_generation(api, body, &Document::scan(body), salt, format_of, now_us)
            }
            (None, _) => {
                let model = model_name(body);
                let prompt = Prompt::unhashed(&format_of(model.as_deref()));
                Self::new(None, model, prompt)
            }
        };

        request.with_estimates(body)
    }

    /// Estimates the input tokens from the raw body if the prompt could not be hashed.
    fn with_estimates(mut self, body: &[u8]) -> Self {
        if self.prompt.is_scorable {
            return self;
        }

        self.unhashed_tokens = body.len() as u64 / BYTES_PER_TOKEN;

        if model_name::is_form(body) {
            self.input_estimate = input_estimate::form_tokens(body.len());
        } else {
            let document = Document::scan(body);
            let fields = Body::parse(Api::Chat, document.root());
            self.input_estimate = input_estimate::json_tokens(&fields, body.len());
            self.hides_reasoning = fields.hides_reasoning();
        }

        self
    }

    /// Reads a request to a text generation API and hashes its prompt. `document` is the structural index of `bytes`.
    fn read_generation<'f>(
        api: Api,
        bytes: &[u8],
        document: &Document<'_>,
        cache_salt: Option<&str>,
        format_of: impl Fn(Option<&str>) -> Cow<'f, PromptFormat>,
        now_us: &dyn Fn() -> u64,
    ) -> Self {
        let salt = cache_salt.map(|json| Document::scan(json.as_bytes()));
        let mut body = Body::parse(api, document.root());
        if let Some(salt) = &salt {
            body.has_only_tenant_salt = body.cache_salt.is_empty();
            body.cache_salt = salt.root();
        }

        // SGLang's native API has no model field. Route by the LoRA adapter instead, since only some workers may have
        // it.
        let model = body.model.string().or_else(|| {
            let adapter = body.lora_path.string();
            adapter.filter(|name| format_of(Some(name)).adapter.is_some())
        });
        let format = format_of(model.as_deref());

        let prompts = Prompts::from_body(api, &body);
        let stored_response = body.previous_response(api);

        // A request that continues a stored response omits the start of the conversation, so it cannot be hashed.
        let prompt = if stored_response.is_some() || body.content(api).is_empty() {
            Prompt::unhashed(&format)
        } else {
            Prompt::read(api, bytes, &body, prompts, &format, now_us)
        };

        let truncated_tokens = if body.truncate_prompt_tokens.is_missing() {
            None
        } else {
            match body.truncate_prompt_tokens.number() {
                Some(tokens) if tokens > 0.0 => Some(tokens as u64),
                // A negative number means "truncate to the context length".
                Some(_) | None => Some(u64::MAX),
            }
        };

        let hash = |name: Cow<'_, str>| xxh3_64(name.as_bytes());
        Self {
            is_stream: body.stream.flag() == Some(true),
            session: body.prompt_cache_key.string().map(hash),
            is_repeatable: body.is_repeatable(api),
            is_stored: body.store.flag() != Some(false),
            hides_reasoning: body.hides_reasoning(),
            input_estimate: input_estimate::chat_tokens_min(api, &body, prompt.media_body_bytes),
            user: body.user(api).map(hash),
            priority: body.priority.number().unwrap_or_default() as i32,
            stored_response: stored_response.map(Cow::into_owned),
            sequences: body.sequences(prompts.map_or(1, |prompts| prompts.count)),
            output_tokens: body.output_tokens(),
            truncated_tokens,
            ..Self::new(Some(api), model.map(Cow::into_owned), prompt)
        }
    }

    /// Returns the context length that the request needs, in tokens. `density` is the pool's observed ratio of actual
    /// to estimated prompt tokens.
    #[doc(hidden)]
    pub fn context_tokens(&self, density: f64) -> u64 {
        let prompt_tokens = self.prompt.token_count().unwrap_or_else(|| {
            let estimate = self.prompt.tokens().max(self.unhashed_tokens);
            (estimate as f64 * density * ESTIMATE_MARGIN) as u64 + TEMPLATE_TOKENS
        });

        // vLLM and SGLang reject a request if its prompt and its maximum output together exceed the context.
        prompt_tokens.saturating_add(self.output_tokens)
    }

    /// Returns the prompt's token count if it is known, and an estimate otherwise, even for an unreadable prompt.
    #[doc(hidden)]
    pub fn expected_prompt_tokens(&self) -> u64 {
        let estimate = self.prompt.tokens().max(self.input_estimate);
        self.prompt.token_count().unwrap_or(estimate)
    }

    /// Returns the estimated output tokens, summed over all sequences.
    #[doc(hidden)]
    pub fn expected_output_tokens(&self) -> u64 {
        if self.work != Work::Generation {
            return 0;
        }

        let per_sequence = match self.output_tokens {
            0 => EXPECTED_OUTPUT_TOKENS,
            limit => limit.min(EXPECTED_OUTPUT_TOKENS),
        };
        per_sequence * u64::from(self.sequences)
    }

    /// Returns the output token limit summed over all sequences, or `None` if the client set no limit.
    #[doc(hidden)]
    pub fn output_tokens_max(&self) -> Option<u64> {
        (self.output_tokens > 0).then(|| self.output_tokens.saturating_mul(self.sequences.into()))
    }

    /// Returns the prompt length if an engine with a shorter context window is certain to reject the request.
    #[doc(hidden)]
    pub fn exact_tokens(&self) -> Option<u64> {
        if !self.prompt.is_exact() || self.truncated_tokens.is_some() {
            return None;
        }
        self.prompt.token_count()
    }
}

/// What the caller has already done with a request body.
#[derive(Clone, Copy, Debug, Default)]
pub struct Preparation<'a> {
    /// The parsed body, which saves one pass over it.
    pub object: Option<&'a Object<'a>>,
    /// The tenant's cache salt as a JSON string. The prompt is hashed as if this were the body's `cache_salt`.
    pub cache_salt: Option<&'a str>,
}

/// The party that rate limits and fair queueing apply to. A tenant usually corresponds to one API key.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Tenant {
    /// A unique ID, which must be the same on all gateways. Queue capacity and stored responses are tracked per ID.
    pub id: u64,
    /// The most urgent priority that the tenant may request. Lower numbers are more urgent.
    pub priority_min: i32,
    /// Whether this is the gateway's only tenant, in which case it may use the entire queue capacity.
    pub is_single_tenant: bool,
    /// The tenant's weight in weighted fair queueing among requests of equal priority. Must be positive. Defaults to 1.
    pub weight: f64,
    /// The ID of a [named tenant](Self::named) within this one.
    #[doc(hidden)]
    pub named_id: Option<u64>,
}

impl Tenant {
    /// The tenant that all requests belong to when the gateway has no API keys.
    pub const ANONYMOUS: Self = Self {
        id: 0,
        priority_min: i32::MIN,
        is_single_tenant: true,
        weight: 1.0,
        named_id: None,
    };

    /// Creates a tenant for a multi-tenant gateway, with weight 1 and no priority restriction.
    #[must_use]
    pub const fn new(id: u64) -> Self {
        Self {
            id,
            is_single_tenant: false,
            ..Self::ANONYMOUS
        }
    }

    /// Returns a *named tenant* within this one, such as a team behind a proxy that has a single API key.
    ///
    /// Named tenants divide this tenant's fair share and rate limits equally, so more names never yield more capacity.
    /// The mesh keeps an account for each active name, so the caller should bound their number.
    #[must_use]
    pub fn named(self, name: &str) -> Self {
        Self {
            named_id: Some(xxh3_64_with_seed(name.as_bytes(), !self.id)),
            ..self
        }
    }

    /// Returns the ID under which the tenant's requests are queued.
    #[must_use]
    #[doc(hidden)]
    pub fn queue_id(self) -> u64 {
        self.named_id.unwrap_or(self.id)
    }

    /// Returns the ID under which the tenant shares resources that have no hierarchy. Named tenants count separately
    /// only if there is no other key that they could crowd out.
    #[must_use]
    #[doc(hidden)]
    pub fn share_id(self) -> u64 {
        if self.is_single_tenant {
            self.queue_id()
        } else {
            self.id
        }
    }

    /// Returns whether other tenants, named or not, may need the same workers.
    #[must_use]
    #[doc(hidden)]
    pub const fn has_competitors(self) -> bool {
        !self.is_single_tenant || self.named_id.is_some()
    }
}

/// The kind of work that a request asks an engine to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Generates tokens. These requests can wait for a slot, for KV cache headroom and for a cold start.
    Generation,
    /// Runs the model without generating, as for embeddings. These requests can wait for a slot and for a cold start.
    Computation,
    /// Reads or cancels something. These requests are never queued.
    Information,
    /// Administers the engine. Only these requests are sent to sleeping engines.
    Administration,
}

/// A filter that restricts a request to certain workers.
pub struct Subset(Box<WorkerFilter>);

/// Takes a worker's ID and URL.
type WorkerFilter = dyn Fn(&WorkerId, &str) -> bool + Send + Sync;

impl Subset {
    /// Creates a subset from a predicate on worker URLs.
    pub fn new(allows: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        Self(Box::new(move |_, url| allows(url)))
    }

    /// Creates the subset of these workers.
    pub fn of(workers: impl IntoIterator<Item = WorkerId>) -> Self {
        let workers = BTreeSet::from_iter(workers);
        Self(Box::new(move |id, _| workers.contains(id)))
    }

    /// Returns whether a worker is in the subset.
    #[doc(hidden)]
    pub fn allows(&self, id: &WorkerId, url: &str) -> bool {
        (self.0)(id, url)
    }
}

impl fmt::Debug for Subset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Subset")
    }
}
