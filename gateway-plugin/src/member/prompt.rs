//! [`Prompt`] describes a request that did not arrive as an HTTP body.

use covey_prompt::{Api, Content, Request};
use covey_router::Router;
use serde::Serialize;

/// A prompt, and everything else that decides which cached blocks it can reuse.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Prompt<'a>(CompletionBody<'a>);

/// The equivalent request to `/v1/completions`. Reading that guarantees the same hashes as at `covey gateway`, and costs
/// about one copy of the prompt.
#[derive(Clone, Copy, Debug, Serialize)]
struct CompletionBody<'a> {
    model: &'a str,
    prompt: Content<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lora_path: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cache_salt: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_tokens: Option<u64>,
}

impl<'a> Prompt<'a> {
    /// Creates a text prompt. Render a conversation so that each turn starts with the text of the previous one.
    pub const fn text(model: &'a str, text: &'a str) -> Self {
        Self::new(model, Content::Text(text))
    }

    /// Creates a prompt of token IDs.
    pub const fn tokens(model: &'a str, tokens: &'a [u32]) -> Self {
        Self::new(model, Content::Tokens(tokens))
    }

    const fn new(model: &'a str, prompt: Content<'a>) -> Self {
        Self(CompletionBody {
            model,
            prompt,
            lora_path: None,
            cache_salt: None,
            max_tokens: None,
        })
    }

    /// Selects a LoRA adapter. If some of the model's workers list the adapter, only those are eligible.
    pub const fn with_adapter(mut self, name: &'a str) -> Self {
        self.0.lora_path = Some(name);
        self
    }

    /// Sets the cache salt that the engine will get. Prompts with different salts never match.
    pub const fn with_cache_salt(mut self, salt: &'a str) -> Self {
        self.0.cache_salt = Some(salt);
        self
    }

    /// Sets the limit on output tokens, which counts towards the workers' context length.
    pub const fn with_max_output_tokens(mut self, tokens: u64) -> Self {
        self.0.max_tokens = Some(tokens);
        self
    }

    pub(super) fn into_request(self, router: &Router) -> Request {
        let mut body = self.0;
        if let Some(adapter) = body
            .lora_path
            .take_if(|adapter| is_listed(router, self.0.model, adapter))
        {
            body.model = adapter;
        }

        let body = serde_json::to_vec(&body).expect("strings and integers should be serializable");
        let mut request = router.read(Some(Api::Completions), &body);
        request.is_stream = true;
        request
    }
}

/// Returns whether a worker lists `adapter` for `model`.
fn is_listed(router: &Router, model: &str, adapter: &str) -> bool {
    let fleet = router.fleet_snapshot();
    let card = |name| fleet.models().find(Some(name)).map(|model| model.card());

    match (card(adapter), card(model)) {
        (Some(adapter), Some(model)) => adapter.is_adapter && adapter.base == model.base,
        _ => false,
    }
}
