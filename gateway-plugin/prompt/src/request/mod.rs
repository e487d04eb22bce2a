//! [`Request`]: what routing needs to know about a request. The body itself is forwarded unchanged.
//!
//! | question | module |
//! |---|---|
//! | Which fields does a body have? | `body` for generation, `model_name` for all other APIs; both use `json` |
//! | What is its text view, and how does the response continue it? | `view`, `answer` |
//! | What are its token IDs? | `tokenizer` (feature `tokens`) |
//! | How is a body edited? | `object` |
//! | How is a prompt hashed? | `prompt`, `key`; independently of its position: `fingerprints` |
//!
//! Without a tokenizer, reading a body builds no JSON tree and copies no text. It allocates bitmaps and hashes.

mod answer;
mod api;
mod body;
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
#[cfg_attr(not(feature = "tokens"), path = "no_tokenizer.rs")]
mod tokenizer;
mod unscorable;
mod view;

use std::borrow::Cow;
use std::fmt;

use covey_crdt::limits::BYTES_PER_TOKEN;
use xxhash_rust::xxh3::xxh3_64;

pub use self::answer::{ANSWER_BYTES_MAX, Answer, ToolCallDelta};
pub use self::api::Api;
use self::body::Body;
pub use self::fingerprints::Fingerprints;
pub(crate) use self::input_estimate::AUDIO_TOKENS_PER_SECOND;
use self::json::Document;
pub use self::key::RequestKey;
pub use self::kind::RequestKind;
pub use self::length::PromptLength;
pub use self::model_name::{may_name_several_models, model_in_form, model_name};
pub use self::object::{Edit, Object};
pub use self::prompt::Prompt;
pub use self::prompt::PromptFormat;
pub use self::tokenizer::Tokenizer;
#[cfg(feature = "tokens")]
pub use self::tokenizer::{LoadTokenizer, TokenizerOptions};
pub use self::unscorable::Unscorable;
pub use self::view::AnswerForm;
use self::view::Prompts;

/// Tokens that a chat template adds to the estimated length of a prompt.
const TEMPLATE_TOKENS: u64 = 64;
/// Output tokens that a request is expected to have at most. Agents allow far more than they use.
const EXPECTED_OUTPUT_TOKENS: u64 = 256;
/// Margin on an estimated length. An underestimate fails the request, and an overestimate only excludes small workers.
const ESTIMATE_MARGIN: f64 = 1.1;

/// The properties of a request that affect its routing. Most are read from the body.
/// The driver adds those of the path and the headers.
#[derive(Debug)]
pub struct Request {
    /// Its API; `None` if the response is not generated text.
    pub api: Option<Api>,
    /// The model that it names; `None` for the default model.
    pub model: Option<String>,
    /// Its prompt.
    #[doc(hidden)]
    pub prompt: Prompt,
    /// Whether the client requested a stream.
    pub is_stream: bool,
    /// Hash of the session. It selects the worker with the policy `sticky`, and breaks ties with `cache-aware`.
    pub session: Option<u64>,
    /// Requests with lower numbers leave the queue first.
    pub priority: i32,
    /// Its sender.
    pub client: Client,
    /// ID of a stored response that it continues or reads. Only one worker has it.
    pub stored_response: Option<String>,
    /// What it makes an engine do.
    pub work: Work,
    /// The workers that the driver can use; `None` for all.
    pub subset: Option<Subset>,
    /// Number of sequences that the engine generates: `n` times the prompts of a batch. At least 1.
    pub sequences: u32,
    /// Whether it can be sent again after a worker may have started it. It cannot if it runs in the background, or has
    /// tools that the server runs.
    pub is_repeatable: bool,
    /// Whether the engine may store its response.
    #[doc(hidden)]
    pub is_stored: bool,
    /// Whether the client has asked the engine to generate reasoning without sending it.
    #[doc(hidden)]
    pub hides_reasoning: bool,
    /// Hash of the field `user`.
    #[doc(hidden)]
    pub user: Option<u64>,
    /// For a prompt that is not hashed: its tokens if the whole body were text, which is safe for context limits.
    unread_tokens: u64,
    /// The input tokens that count against a quota if the hashed prompt is missing or shorter.
    input_estimate: u64,
    /// Maximum number of output tokens; 0 if the client sets none.
    output_tokens: u64,
    /// Length to which the engine shortens the prompt; `None` if it rejects a prompt that is too long.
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

    const fn new(api: Option<Api>, model: Option<String>, prompt: Prompt) -> Self {
        Self {
            api,
            model,
            prompt,
            is_stream: false,
            session: None,
            priority: 0,
            client: Client::ANONYMOUS,
            stored_response: None,
            work: Work::Generation,
            is_repeatable: true,
            is_stored: true,
            hides_reasoning: false,
            subset: None,
            sequences: 1,
            user: None,
            unread_tokens: 0,
            input_estimate: 0,
            output_tokens: 0,
            truncated_tokens: None,
        }
    }

    /// Reads a body. It cannot fail. `format_of` returns the format of the model that the body names.
    #[doc(hidden)]
    pub fn read<'f>(
        api: Option<Api>,
        body: &[u8],
        format_of: impl Fn(Option<&str>) -> Cow<'f, PromptFormat>,
        now_us: &dyn Fn() -> u64,
    ) -> Self {
        let request = match api {
            Some(api) => Self::read_generation(api, body, &Document::of(body), format_of, now_us),
            None => {
                let model = model_name(body);
                let prompt = Prompt::unread(&format_of(model.as_deref()));
                Self::new(None, model, prompt)
            }
        };
        request.with_estimates(body)
    }

    /// Reads a body whose structure is known already, which saves one pass over it.
    #[doc(hidden)]
    pub fn read_object<'f>(
        api: Api,
        object: &Object<'_>,
        format_of: impl Fn(Option<&str>) -> Cow<'f, PromptFormat>,
        now_us: &dyn Fn() -> u64,
    ) -> Self {
        Self::read_generation(api, object.body, &object.document, format_of, now_us)
            .with_estimates(object.body)
    }

    fn with_estimates(mut self, body: &[u8]) -> Self {
        if !self.prompt.is_scorable {
            self.unread_tokens = body.len() as u64 / BYTES_PER_TOKEN;

            if model_name::is_form(body) {
                self.input_estimate = input_estimate::form_tokens(body.len());
            } else {
                let document = Document::of(body);
                let fields = Body::of(Api::Chat, document.root());
                self.input_estimate = input_estimate::json_tokens(&fields, body.len());
                self.hides_reasoning = fields.hides_reasoning();
            }
        }
        self
    }

    fn read_generation<'f>(
        api: Api,
        bytes: &[u8],
        document: &Document<'_>,
        format_of: impl Fn(Option<&str>) -> Cow<'f, PromptFormat>,
        now_us: &dyn Fn() -> u64,
    ) -> Self {
        let body = Body::of(api, document.root());
        // SGLang's native API names no model, but only some workers may have its adapter.
        let model = body.model.string().or_else(|| {
            let adapter = body.lora_path.string();
            adapter.filter(|name| format_of(Some(name)).adapter.is_some())
        });
        let format = format_of(model.as_deref());
        let (prompts, stored_response) = (Prompts::of(api, &body), body.previous_response(api));
        // Only the engine that has sent the previous response has the start of the conversation.
        let prompt = if stored_response.is_some() || body.content(api).is_empty() {
            Prompt::unread(&format)
        } else {
            Prompt::read(api, bytes, &body, prompts, &format, now_us)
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
            // A negative number stands for the context length.
            truncated_tokens: (!body.truncate_prompt_tokens.is_missing()).then(|| {
                let tokens = body.truncate_prompt_tokens.number().filter(|n| *n > 0.0);
                tokens.map_or(u64::MAX, |tokens| tokens as u64)
            }),
            ..Self::new(Some(api), model.map(Cow::into_owned), prompt)
        }
    }

    /// Returns the context length that the request needs, in tokens. `density` is the factor by which the texts of its
    /// pool exceed their estimates.
    #[doc(hidden)]
    pub fn context_tokens(&self, density: f64) -> u64 {
        let prompt_tokens = self.prompt.token_count().unwrap_or_else(|| {
            let estimate = self.prompt.tokens().max(self.unread_tokens);
            (estimate as f64 * density * ESTIMATE_MARGIN) as u64 + TEMPLATE_TOKENS
        });
        // vLLM and SGLang reject a request if its prompt and its maximum output together exceed the context.
        prompt_tokens.saturating_add(self.output_tokens)
    }

    /// Returns the estimated tokens of its prompt, also if that could not be read.
    #[doc(hidden)]
    pub fn expected_prompt_tokens(&self) -> u64 {
        let estimate = self.prompt.tokens().max(self.input_estimate);
        self.prompt.token_count().unwrap_or(estimate)
    }

    /// Returns the estimated output tokens of all its sequences.
    #[doc(hidden)]
    pub fn expected_output_tokens(&self) -> u64 {
        let each = match self.output_tokens {
            _ if self.work != Work::Generation => 0,
            0 => EXPECTED_OUTPUT_TOKENS,
            max => max.min(EXPECTED_OUTPUT_TOKENS),
        };
        each * u64::from(self.sequences)
    }

    /// Returns the most output tokens that all its sequences can have together, if the client has set a limit.
    #[doc(hidden)]
    pub fn output_tokens_max(&self) -> Option<u64> {
        (self.output_tokens > 0).then(|| self.output_tokens.saturating_mul(self.sequences.into()))
    }

    /// Returns the length of the prompt if every engine with a shorter context rejects it.
    #[doc(hidden)]
    pub fn exact_tokens(&self) -> Option<u64> {
        self.prompt
            .token_count()
            .filter(|_| self.prompt.is_exact() && self.truncated_tokens.is_none())
    }
}

/// The sender of a request: an API key.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Client {
    /// Differs between clients, and is equal on all gateways. Each client has a share of the queues, and its own stored
    /// responses.
    pub id: u64,
    /// The most urgent priority that its requests can claim.
    pub priority_min: i32,
    /// Whether the gateway has no other client, so that this one can use all places of the queues.
    pub is_alone: bool,
    /// Its share of an overloaded pool, relative to other clients of the same priority. Above 0; the default is 1.
    pub weight: f64,
}

impl Client {
    /// The sender of all requests at a gateway without API keys.
    pub const ANONYMOUS: Self = Self {
        id: 0,
        priority_min: i32::MIN,
        is_alone: true,
        weight: 1.0,
    };

    /// Creates one of several clients. It can claim any priority.
    #[must_use]
    pub const fn new(id: u64) -> Self {
        Self {
            id,
            is_alone: false,
            ..Self::ANONYMOUS
        }
    }
}

/// What a request makes an engine do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// It generates tokens. Only such requests wait while all engines of their pool are full.
    Generation,
    /// It needs a model, but generates nothing, such as an embedding. It can wait for a cold start.
    Computation,
    /// It reads or cancels something, and never waits.
    Information,
    /// It administers the engine. Only such requests go to sleeping engines.
    Administration,
}

/// The workers that a driver can use for a request, by their URLs.
pub struct Subset(Box<dyn Fn(&str) -> bool + Send + Sync>);

impl Subset {
    /// Creates the subset of the workers for whose URL `allows` returns `true`.
    pub fn new(allows: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        Self(Box::new(allows))
    }

    /// Returns whether the worker at `url` is in the subset.
    #[doc(hidden)]
    pub fn allows(&self, url: &str) -> bool {
        (self.0)(url)
    }
}

impl fmt::Debug for Subset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Subset")
    }
}
