//! Converts requests to the token IDs that an engine computes, with the model's tokenizer file and chat template.
//!
//! A body is parsed once. `responses` and `anthropic` convert it to a chat request, `renderer` renders that with
//! `messages` and `tools`, and the text is encoded. Long conversations are encoded in parts (`segments`), with the same
//! result. Each step follows the code of the [`EngineDialect`]. The fixtures of the tests come from that code.
//!
//! If the IDs are unknown, the result is an [`Unscorable`]. Differences that depend on the engine's flags, such as
//! default template options, cannot be seen here. The self-check of KV events finds them.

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
use self::segments::{Cuts, Segments};
use self::template::Templates;
use super::json::has_small_tree;
use super::{Api, Unscorable};
use crate::EngineDialect;

/// Maximum size of a body and of its rendered prompt, in bytes. This is about two million tokens.
const TEXT_BYTES_MAX: usize = 8 << 20;

/// Options of a tokenizer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenizerOptions {
    /// Maximum size of the cache for token ids, in bytes; 0 to encode each prompt as a whole.
    pub cache_bytes: usize,
    /// Whether templates in requests are used. Engines reject them by default.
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

/// Tokenizer and chat templates of a model.
pub struct Tokenizer {
    inner: tokenizers::Tokenizer,
    renderer: Renderer,
    vllm: Dialect,
    sglang: Dialect,
    segments: Option<Segments>,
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
    /// Loads a `tokenizer.json`, or a directory with the tokenizer files of a model.
    /// A chat template that is missing or does not compile is only one of the [`Self::warnings`].
    ///
    /// # Errors
    /// [`LoadTokenizer`] with the name of the missing or invalid file.
    pub fn load(path: &Path, options: TokenizerOptions) -> Result<Self, LoadTokenizer> {
        let files = Files::read(path)?;
        let malformed = |why: String| LoadTokenizer::Malformed {
            path: files.path.clone(),
            why,
        };
        let mut inner = tokenizers::Tokenizer::from_bytes(&files.tokenizer)
            .map_err(|error| malformed(error.to_string()))?;
        // Engines encode whole prompts one by one, independent of the settings in the file.
        inner
            .with_truncation(None)
            .map_err(|error| malformed(error.to_string()))?;
        inner.with_padding(None);
        let mut warnings = renumbered(&files.tokenizer, &inner);
        let added = inner.get_added_tokens_decoder();
        let cuts = Cuts::new(added.values()).filter(|_| options.cache_bytes > 0);
        if cuts.is_none() && options.cache_bytes > 0 {
            warnings.push(
                "texts cannot be divided at its added tokens: each prompt is encoded as a whole, which takes longer"
                    .to_owned(),
            );
        }
        let templates = compile(&files.templates, &mut warnings);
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
            segments: cuts.map(|cuts| Segments::new(cuts, options.cache_bytes, seed)),
            warnings,
            fingerprint,
        })
    }

    /// Returns a hash of its `tokenizer.json` and its chat templates. It does not depend on their paths.
    #[must_use]
    pub const fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// Returns warnings about the files for operators.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the size of the cache in bytes.
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        self.segments.as_ref().map_or(0, Segments::bytes)
    }

    /// Returns the token IDs that an engine computes for a request.
    ///
    /// # Errors
    /// [`Unscorable`] if they are unknown, or if KV events cannot show the blocks of the request.
    pub fn token_ids(
        &self,
        engine: EngineDialect,
        api: Api,
        body: &[u8],
    ) -> Result<Vec<u32>, Unscorable> {
        if body.len() > TEXT_BYTES_MAX || !has_small_tree(body) {
            return Err(Unscorable::TooLong);
        }
        let request: Value = serde_json::from_slice(body).map_err(|_| Unscorable::Shape)?;
        let dialect = match engine {
            // A negative number stands for the context length.
            EngineDialect::Vllm if request["truncate_prompt_tokens"].as_i64() > Some(0) => {
                return Err(Unscorable::Truncated);
            }
            EngineDialect::Sglang if has_hidden_scope(api, &request) => {
                return Err(Unscorable::CacheScope);
            }
            EngineDialect::Vllm => self.vllm,
            EngineDialect::Sglang => self.sglang,
        };
        let mut chat = match api {
            Api::Completions => {
                // SGLang ignores this field.
                let adds_special_tokens = engine == EngineDialect::Sglang
                    || flag(&request["add_special_tokens"]) != Some(false);
                return self.completion(&request["prompt"], adds_special_tokens);
            }
            Api::SglangGenerate => return self.completion(&request["text"], true),
            Api::VllmGenerate => return fields::token_ids(&request["token_ids"]),
            Api::Chat => request,
            Api::Responses => responses::to_chat(dialect, request)?,
            Api::Messages => anthropic::to_chat(dialect, request)?,
        };
        // vLLM does not validate the messages that it builds for the responses API.
        if engine == EngineDialect::Vllm && api != Api::Responses {
            messages::order_fields(&mut chat);
        }
        self.chat(engine, chat)
    }

    /// Returns the token ids of generated text; none if it cannot be encoded.
    #[must_use]
    pub fn output_ids(&self, text: &str) -> Vec<u32> {
        self.encode(text, false).unwrap_or_default()
    }

    fn completion(
        &self,
        prompt: &Value,
        adds_special_tokens: bool,
    ) -> Result<Vec<u32>, Unscorable> {
        let prompt = match prompt.as_array().map(Vec::as_slice) {
            Some([only]) if !only.is_number() => only,
            Some([first, ..]) if !first.is_number() => return Err(Unscorable::Batch),
            Some(_) | None => prompt,
        };
        match prompt.as_str() {
            Some(text) => self.encode(text, adds_special_tokens),
            None => fields::token_ids(prompt),
        }
    }

    fn chat(&self, engine: EngineDialect, request: Value) -> Result<Vec<u32>, Unscorable> {
        if engine == EngineDialect::Sglang && !request["input_ids"].is_null() {
            // The IDs replace the messages.
            return fields::token_ids(&request["input_ids"]);
        }
        let rendered = self.renderer.render(engine, request)?;
        let mut ids = self.encode(&rendered.text, rendered.adds_special_tokens)?;
        if let Some(text) = &rendered.continued {
            // SGLang adds the special tokens, and removes only the first one again.
            let more = self.encode(text, true)?;
            let bos = self.renderer.bos_token();
            let bos = bos.and_then(|token| self.inner.token_to_id(token));
            ids.extend(more.strip_prefix(bos.as_slice()).unwrap_or(&more));
        }
        Ok(ids)
    }

    /// Encodes a text. The result does not depend on the cache.
    fn encode(&self, text: &str, add_special: bool) -> Result<Vec<u32>, Unscorable> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(Unscorable::TooLong);
        }
        if add_special && text.len() <= pieces::PIECE_BYTES_MAX {
            return self.encode_whole(text, true);
        }
        let in_pieces = |text: &str| pieces::encode(text, |piece| self.encode_whole(piece, false));
        let ids = match &self.segments {
            Some(segments) if !add_special => segments.encode(text, in_pieces),
            _ => in_pieces(text),
        }?;
        if add_special {
            self.with_special_tokens(&ids)
        } else {
            Ok(ids)
        }
    }

    /// Surrounds IDs with the special tokens that the tokenizer adds to any text.
    fn with_special_tokens(&self, ids: &[u32]) -> Result<Vec<u32>, Unscorable> {
        let (plain, all) = (
            self.encode_whole("a", false)?,
            self.encode_whole("a", true)?,
        );
        let start = (0..all.len()).find(|at| all[*at..].starts_with(&plain));
        let (before, rest) = all.split_at(start.ok_or(Unscorable::Tokenizer)?);
        Ok([before, ids, &rest[plain.len()..]].concat())
    }

    fn encode_whole(&self, text: &str, add_special: bool) -> Result<Vec<u32>, Unscorable> {
        let encoding = self
            .inner
            .encode_fast(text, add_special)
            .map_err(|_| Unscorable::Tokenizer)?;
        Ok(encoding.get_ids().to_vec())
    }
}

/// Returns whether SGLang keeps the blocks of a request in another scope than the one that the gateway would look up.
///
/// `extra_key` separates its cache, but is in none of its
/// [events](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/mem_cache/events.py). Its messages API
/// ignores `cache_salt`.
fn has_hidden_scope(api: Api, request: &Value) -> bool {
    !request["extra_key"].is_null()
        || api == Api::Messages && non_empty(&request["cache_salt"]).is_some()
}

/// Compiles chat templates, and adds a warning if they cannot be used.
fn compile(sources: &[(String, String)], warnings: &mut Vec<String>) -> Templates {
    const EFFECT: &str = "chats are routed by their text, without KV events";
    if sources.is_empty() {
        warnings.push(format!("it has no chat template: {EFFECT}"));
    }
    let mut templates = Templates::new();
    for (name, source) in sources {
        if let Err(why) = templates.add(name, source) {
            warnings.push(format!(
                "its chat template {name:?} does not compile ({why}): {EFFECT}"
            ));
            // Another template would take its place, and give wrong tokens.
            return Templates::new();
        }
    }
    templates
}

/// Returns warnings about added tokens with other ids than in the file. The library renumbers them if the ids are
/// not consecutive.
fn renumbered(file: &[u8], inner: &tokenizers::Tokenizer) -> Vec<String> {
    let file: Value = serde_json::from_slice(file).unwrap_or_default();
    let added = file
        .get("added_tokens")
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default();
    let wrong = added.iter().filter_map(|token| {
        let (content, id) = (token.get("content")?.as_str()?, token.get("id")?.as_u64()?);
        let loaded = inner.token_to_id(content)?;
        (u64::from(loaded) != id).then(|| {
            format!("its added token {content:?} has id {id} in the file and {loaded} here")
        })
    });
    wrong.take(5).collect()
}
