//! Reproduces the token IDs that an engine computes for a request, using the model's tokenizer and chat template.
//!
//! The body is parsed once. `responses` and `anthropic` convert their APIs into a chat request, `renderer` renders the
//! chat with the help of `messages` and `tools`, and the resulting text is encoded. `segments` caches the IDs of
//! earlier turns. Each step mirrors the engine selected by [`EngineDialect`], and the test fixtures were generated with
//! the engines' code.
//!
//! If the IDs cannot be predicted, the result is an error. Differences caused by engine flags, such as default template
//! options, are invisible here. The router's self-check detects them by comparing the hashes with KV events.

mod anthropic;
mod clock;
mod content_format;
mod dialect;
#[cfg(test)]
mod engine_tests;
mod fields;
mod files;
mod messages;
mod pieces;
mod python;
mod renderer;
mod responses;
mod segments;
mod template;
#[cfg(test)]
mod tests;
mod tools;

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use serde_json::Value;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use self::dialect::Dialect;
use self::fields::{flag, non_empty};
use self::files::Files;
pub use self::files::LoadTokenizer;
use self::renderer::Renderer;
use self::segments::{SegmentCache, Splitter};
use self::template::Templates;
use super::json::has_small_tree;
use super::{Api, TokenizeError};
use crate::EngineDialect;

/// The size limit for a body and for its rendered prompt, in bytes. This is about two million tokens.
const TEXT_BYTES_MAX: usize = 8 << 20;

/// Options for loading a [`Tokenizer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenizerOptions {
    /// The token cache capacity in bytes. With 0, every prompt is encoded from scratch.
    pub cache_bytes: usize,
    /// Whether a request may supply a chat template. Engines reject such requests by default.
    pub trust_request_template: bool,
}

impl Default for TokenizerOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 64 << 20,
            trust_request_template: false,
        }
    }
}

/// A model's tokenizer and chat templates.
pub struct Tokenizer {
    inner: tokenizers::Tokenizer,
    renderer: Renderer,
    vllm: Dialect,
    sglang: Dialect,
    /// The token cache, or `None` if it is disabled or this tokenizer's input cannot be split safely.
    segments: Option<SegmentCache>,
    warnings: Vec<String>,
    fingerprint: u64,
}

impl fmt::Debug for Tokenizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tokenizer")
            .field("renderer", &self.renderer)
            .finish_non_exhaustive()
    }
}

impl Tokenizer {
    /// Loads a `tokenizer.json`, or a directory with a model's tokenizer files. A missing or invalid chat template is
    /// not an error, but is reported in [`Self::warnings`].
    ///
    /// # Errors
    /// Returns [`LoadTokenizer`] with the path of the missing or invalid file.
    pub fn load(path: &Path, options: TokenizerOptions) -> Result<Self, LoadTokenizer> {
        let files = Files::read(path)?;
        let mut inner = tokenizers::Tokenizer::from_bytes(&files.tokenizer)
            .map_err(|error| files::malformed(&files.path, &error))?;
        // Engines neither truncate nor pad prompts, whatever the file says.
        inner
            .with_truncation(None)
            .map_err(|error| files::malformed(&files.path, &error))?;
        inner.with_padding(None);

        let mut warnings = renumbering_warnings(&files.tokenizer, &inner);

        // The token cache splits prompts at added tokens, such as the markers between messages.
        let wants_cache = options.cache_bytes > 0;
        let splitter = if wants_cache {
            Splitter::new(inner.get_added_tokens_decoder().values())
        } else {
            None
        };
        if wants_cache && splitter.is_none() {
            warnings.push(
                "prompts cannot be split at added tokens, so the token cache is disabled and tokenizing is slower"
                    .to_owned(),
            );
        }

        let templates = compile_templates(&files.templates, &mut warnings);
        let fingerprint = xxh3_64_with_seed(
            format!("{:?}", files.templates).as_bytes(),
            xxh3_64(&files.tokenizer),
        );
        let renderer = Renderer::new(
            templates,
            files.named_tokens,
            options.trust_request_template,
        );

        let seed = RandomState::new().hash_one(path);
        Ok(Self {
            inner,
            vllm: Dialect::probe(EngineDialect::Vllm, &renderer),
            sglang: Dialect::probe(EngineDialect::Sglang, &renderer),
            renderer,
            segments: splitter
                .map(|splitter| SegmentCache::new(splitter, options.cache_bytes, seed)),
            warnings,
            fingerprint,
        })
    }

    /// Returns a hash of the contents of `tokenizer.json` and the chat templates.
    #[must_use]
    pub const fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// Returns the problems found while loading the files, as messages for the operator.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the token IDs that `engine` computes for a request body.
    ///
    /// # Errors
    /// Fails if the IDs cannot be predicted, or if the request's blocks could not be matched with KV events.
    pub fn token_ids(
        &self,
        engine: EngineDialect,
        api: Api,
        body: &[u8],
    ) -> Result<Vec<u32>, TokenizeError> {
        if body.len() > TEXT_BYTES_MAX || !has_small_tree(body) {
            return Err(TokenizeError::TooLong);
        }
        let request: Value = serde_json::from_slice(body).map_err(|_| TokenizeError::Shape)?;

        let dialect = match engine {
            // A negative value truncates only at the context length, so it is not treated as truncation.
            EngineDialect::Vllm if request["truncate_prompt_tokens"].as_i64() > Some(0) => {
                return Err(TokenizeError::Truncated);
            }
            EngineDialect::Sglang | EngineDialect::LegacySglang
                if has_hidden_scope(engine, api, &request) =>
            {
                return Err(TokenizeError::CacheScope);
            }
            EngineDialect::Vllm => self.vllm,
            // All versions of SGLang probe the template in the same way.
            EngineDialect::Sglang | EngineDialect::LegacySglang => Dialect {
                engine,
                ..self.sglang
            },
        };

        // Plain prompts are encoded directly. All conversation APIs are first converted into a chat request.
        let mut chat = match api {
            Api::Completions => {
                // SGLang ignores this field.
                let adds_special_tokens =
                    engine.is_sglang() || flag(&request["add_special_tokens"]) != Some(false);
                return self.encode_completion(&request["prompt"], adds_special_tokens);
            }
            Api::SglangGenerate => return self.encode_completion(&request["text"], true),
            Api::VllmGenerate => return fields::token_ids(&request["token_ids"]),
            Api::Chat => request,
            Api::Responses => responses::to_chat(dialect, request)?,
            Api::Messages => anthropic::to_chat(dialect, request)?,
        };

        // vLLM drops an empty tool list only from a request that came through the chat API.
        if api == Api::Chat && chat["tools"].as_array().is_some_and(Vec::is_empty) {
            chat["tools"] = Value::Null;
        }

        // vLLM's validation reorders fields, but it does not run on messages converted from the Responses API.
        if engine == EngineDialect::Vllm && api != Api::Responses {
            messages::order_fields(&mut chat);
        }
        self.encode_chat(engine, chat)
    }

    /// Returns the token IDs of generated text, or an empty list if the text cannot be encoded.
    #[must_use]
    pub fn output_ids(&self, text: &str) -> Vec<u32> {
        self.encode(text, false).unwrap_or_default()
    }

    /// Returns the token IDs of a plain prompt, which is a string or a list of IDs. A batch is accepted only if it
    /// holds a single prompt.
    fn encode_completion(
        &self,
        prompt: &Value,
        adds_special_tokens: bool,
    ) -> Result<Vec<u32>, TokenizeError> {
        let prompt = match prompt.as_array().map(Vec::as_slice) {
            Some([only]) if !only.is_number() => only,
            Some([first, ..]) if !first.is_number() => return Err(TokenizeError::Batch),
            Some(_) | None => prompt,
        };

        match prompt.as_str() {
            Some(text) => self.encode(text, adds_special_tokens),
            None => fields::token_ids(prompt),
        }
    }

    /// Renders a chat request with the chat template, and encodes the resulting text.
    fn encode_chat(
        &self,
        engine: EngineDialect,
        request: Value,
    ) -> Result<Vec<u32>, TokenizeError> {
        if engine.is_sglang() && !request["input_ids"].is_null() {
            // SGLang uses `input_ids` in place of the messages.
            return fields::token_ids(&request["input_ids"]);
        }

        let rendered = self.renderer.render(engine, request)?;
        let mut ids = self.encode(&rendered.text, rendered.adds_special_tokens)?;

        if let Some(text) = &rendered.continued {
            // SGLang encodes a continued assistant message separately with special tokens, and then strips only the
            // leading BOS token.
            let continued_ids = self.encode(text, true)?;
            let bos = self.renderer.bos_token();
            let bos = bos.and_then(|token| self.inner.token_to_id(token));
            ids.extend(
                continued_ids
                    .strip_prefix(bos.as_slice())
                    .unwrap_or(&continued_ids),
            );
        }

        Ok(ids)
    }

    /// Encodes `text`, with special tokens if `add_special` is set. Long text is encoded in pieces to bound memory.
    /// Neither the pieces nor the token cache affect the result.
    fn encode(&self, text: &str, add_special: bool) -> Result<Vec<u32>, TokenizeError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(TokenizeError::TooLong);
        }
        if add_special && text.len() <= pieces::PIECE_BYTES_MAX {
            return self.encode_whole(text, true);
        }

        let encode_in_pieces =
            |text: &str| pieces::encode(text, |piece| self.encode_whole(piece, false));
        let ids = match &self.segments {
            Some(segments) if !add_special => segments.encode(text, encode_in_pieces),
            _ => encode_in_pieces(text),
        }?;

        if add_special {
            self.with_special_tokens(&ids)
        } else {
            Ok(ids)
        }
    }

    /// Surrounds `ids` with the special tokens that the tokenizer adds to every text, such as BOS.
    fn with_special_tokens(&self, ids: &[u32]) -> Result<Vec<u32>, TokenizeError> {
        // Find the special tokens by encoding a sample with and without them.
        let plain_ids = self.encode_whole("a", false)?;
        let wrapped_ids = self.encode_whole("a", true)?;
        let start = (0..wrapped_ids.len())
            .find(|&offset| wrapped_ids[offset..].starts_with(&plain_ids))
            .ok_or(TokenizeError::Tokenizer)?;

        let prefix = &wrapped_ids[..start];
        let suffix = &wrapped_ids[start + plain_ids.len()..];
        Ok([prefix, ids, suffix].concat())
    }

    /// Encodes `text` with a single call to the library, bypassing the token cache.
    fn encode_whole(&self, text: &str, add_special: bool) -> Result<Vec<u32>, TokenizeError> {
        let encoding = self
            .inner
            .encode_fast(text, add_special)
            .map_err(|_| TokenizeError::Tokenizer)?;
        Ok(encoding.get_ids().to_vec())
    }
}

/// Returns whether SGLang caches the request in a different partition than the one that the gateway would look up.
///
/// `extra_key` partitions SGLang's cache but does not appear in its [KV
/// events](https://github.com/sgl-project/sglang/blob/v1.0.1/python/sglang/srt/mem_cache/events.py). Conversely,
/// the Messages API ignores `cache_salt` before SGLang 1.0.
fn has_hidden_scope(engine: EngineDialect, api: Api, request: &Value) -> bool {
    let ignores_salt = engine == EngineDialect::LegacySglang && api == Api::Messages;
    !request["extra_key"].is_null() || ignores_salt && non_empty(&request["cache_salt"]).is_some()
}

/// Compiles chat templates, given as names and sources. If any fails, adds a warning and returns no templates.
fn compile_templates(sources: &[(String, String)], warnings: &mut Vec<String>) -> Templates {
    const EFFECT: &str = "chats are routed by their text, without KV events";
    if sources.is_empty() {
        warnings.push(format!("the tokenizer has no chat template: {EFFECT}"));
    }

    let mut templates = Templates::new();
    for (name, source) in sources {
        if let Err(error) = templates.add(name, source) {
            warnings.push(format!(
                "the chat template {name:?} does not compile ({error}): {EFFECT}"
            ));
            // Discard the other templates too. One of them would be selected instead, and produce wrong tokens.
            return Templates::new();
        }
    }
    templates
}

/// Returns warnings about added tokens whose loaded ID differs from the ID in `file`. The `tokenizers` library
/// renumbers added tokens if their IDs are not consecutive.
fn renumbering_warnings(file: &[u8], inner: &tokenizers::Tokenizer) -> Vec<String> {
    const WARNINGS_MAX: usize = 5;

    let file: Value = serde_json::from_slice(file).unwrap_or_default();
    let Some(added_tokens) = file["added_tokens"].as_array() else {
        return Vec::new();
    };

    let warnings = added_tokens.iter().filter_map(|token| {
        let content = token["content"].as_str()?;
        let id = token["id"].as_u64()?;
        let loaded_id = inner.token_to_id(content)?;
        (u64::from(loaded_id) != id).then(|| {
            format!(
                "the added token {content:?} has ID {id} in the file, but {loaded_id} after loading"
            )
        })
    });
    warnings.take(WARNINGS_MAX).collect()
}
