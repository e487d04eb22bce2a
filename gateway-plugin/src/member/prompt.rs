//! [`Prompt`] describes a request that did not arrive as an HTTP body.

use covey_prompt::{Api, Content, Request};
use covey_router::{Router, micros};
use serde::Serialize;

/// A prompt, and everything else that decides which cached blocks it can reuse.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Prompt<'a>(CompletionBody<'a>);

/// The equivalent request to `/v1/completions`. Reading that guarantees the same hashes as at `covey gateway`.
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

    pub(super) fn hash(self, router: &Router) -> Request {
        let mut body = self.0;
        if let Some(adapter) = body
            .lora_path
            .take_if(|adapter| is_listed(router, self.0.model, adapter))
        {
            body.model = adapter;
        }

        let mut request = match body.prompt {
            Content::Tokens(tokens) if !tokens.is_empty() => body.read_tokens(router, tokens),
            Content::Tokens(_) | Content::Text(_) => body.read(router),
        };
        request.is_stream = true;
        request
    }
}

impl<'a> CompletionBody<'a> {
    fn read(self, router: &Router) -> Request {
        let json = serde_json::to_vec(&self).expect("strings and integers should be serializable");
        router.read(Some(Api::Completions), &json)
    }

    /// Like [`Self::read`], but hashes `tokens` in place, because printing and parsing them takes far longer than that.
    ///
    /// The body keeps only the first ID. That is enough to select the keyspace, and to seed the hash chain with the
    /// adapter and the salt.
    fn read_tokens(mut self, router: &Router, tokens: &'a [u32]) -> Request {
        let (first, rest) = tokens.split_at(1);
        self.prompt = Content::Tokens(first);
        let mut request = self.read(router);

        let started_at = router.clock().now();
        request.prompt.key.append_tokens(rest);
        request.prompt.hashing_us += micros(router.clock().since(started_at));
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use covey_crdt::id::{ModelName, WorkerId};
    use covey_crdt::limits::CHAIN_BLOCKS_MAX;
    use covey_router::{Clock, Config, Instant, WorkerSpec};
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    /// The adapter that the worker lists for its model `m`.
    const LISTED: &str = "listed";
    const BLOCK_BYTES: u32 = 16;

    /// Creates a router whose clock stands still. Without `block_tokens`, it hashes token IDs as bytes.
    fn router(block_tokens: Option<u32>) -> Arc<Router> {
        let mut worker = WorkerSpec::new(WorkerId::new("a", 0).expect("a name"));
        worker.models = vec![ModelName::new("m").expect("a name")];
        worker.adapters = vec![ModelName::new(LISTED).expect("a name")];

        let mut config = Config::new(vec![worker]);
        config.tokens.block_tokens = block_tokens;
        config.mesh.block_bytes = BLOCK_BYTES;
        Router::new(config, 0, Clock::new(|| Instant::ZERO)).expect("a valid configuration")
    }

    fn read_json(router: &Router, body: &Value) -> Request {
        router.read(Some(Api::Completions), body.to_string().as_bytes())
    }

    fn token_ids() -> impl Strategy<Value = Vec<u32>> {
        let id = || prop_oneof![0..200_000_u32, any::<u32>(), Just(0), Just(u32::MAX)];
        prop_oneof![vec(id(), 0..4), vec(id(), 0..700)]
    }

    /// Returns adapter names and salts, including those that JSON escapes, and those that the reader truncates.
    fn name() -> impl Strategy<Value = String> {
        prop_oneof![
            Just(LISTED.to_owned()),
            "[a-z]{0,3}",
            "[a\"\\\\\n\u{1}\u{4e2d}]{1,10}",
            Just("long\n".repeat(1_000)),
        ]
    }

    proptest! {
        /// Different hashes would keep a member from finding the placements of `covey gateway`.
        #[test]
        fn token_ids_give_the_same_request_as_their_json(
            tokens in token_ids(),
            model in prop_oneof![3 => Just("m"), 1 => Just(LISTED), 1 => Just("unknown")],
            adapter in option::of(name()),
            salt in option::of(name()),
            output_tokens in option::of(any::<u64>()),
            block_tokens in option::of(prop_oneof![Just(1_u32), Just(16), 2..70_u32]),
        ) {
            let mut prompt = Prompt::tokens(model, &tokens);
            let mut body = json!({"model": model, "prompt": tokens});

            if let Some(adapter) = &adapter {
                prompt = prompt.with_adapter(adapter);
                // Clients select a listed adapter by its model name.
                let is_listed = adapter == LISTED && model != "unknown";
                let field = if is_listed { "model" } else { "lora_path" };
                body[field] = json!(adapter);
            }
            if let Some(salt) = &salt {
                prompt = prompt.with_cache_salt(salt);
                body["cache_salt"] = json!(salt);
            }
            if let Some(output_tokens) = output_tokens {
                prompt = prompt.with_max_output_tokens(output_tokens);
                body["max_tokens"] = json!(output_tokens);
            }

            let router = router(block_tokens);
            let direct = prompt.hash(&router);
            let mut parsed = read_json(&router, &body);
            parsed.is_stream = true;

            // The debug format has every field: the hashes, the token counts, and the hasher that the output continues.
            prop_assert_eq!(format!("{direct:?}"), format!("{parsed:?}"));
        }
    }

    #[test]
    fn a_prompt_beyond_the_longest_chain_is_cut_and_counted_like_its_json() {
        let block_tokens = BLOCK_BYTES / 4;
        let tokens: Vec<u32> = (0..CHAIN_BLOCKS_MAX * block_tokens + 9).collect();
        let body = json!({"model": "m", "prompt": tokens});

        for router in [router(Some(block_tokens)), router(None)] {
            let direct = Prompt::tokens("m", &tokens).hash(&router);
            let parsed = read_json(&router, &body);
            assert_eq!(direct.exact_tokens(), Some(tokens.len() as u64));

            let direct = direct.prompt.key;
            let parsed = parsed.prompt.key;
            assert_eq!(direct.chain().len(), CHAIN_BLOCKS_MAX as usize);
            assert_eq!(direct.length(), parsed.length());
            assert!(direct.chain() == parsed.chain());
            assert!(direct.extended_by(&[1; 9]) == parsed.extended_by(&[1; 9]));
        }
    }
}
