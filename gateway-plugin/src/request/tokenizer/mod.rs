//! Converts requests to the token ids of the engine, with its tokenizer file and chat template.
//!
//! Chat prompts are encoded without the special tokens of the tokenizer, because templates write them. Completion prompts
//! are encoded with them. The field `add_special_tokens` changes this. Long conversations are encoded in parts
//! (`segments`), with the same result.
//!
//! Not here: hashing (`kv_events::naming`). If the ids are unknown, the result is an [`Unscorable`]. Differences from the
//! engine that cannot be seen here, such as its time zone or default template options, are found by the detector
//! (`plugin`).

mod clock;
mod content_format;
mod convert;
mod fields;
mod files;
mod messages;
mod python;
mod segments;
mod template;
#[cfg(test)]
mod tests;

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use serde_json::{Map, Value};

use self::fields::Fields;
use self::files::Files;
pub use self::files::LoadTokenizer;
use self::segments::{Cuts, Segments};
use self::template::Templates;
use super::{Api, Unscorable};

/// Maximum size of a chat template in a request, in bytes.
const REQUEST_TEMPLATE_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a rendered prompt in bytes. This is about four million tokens, which take seconds to encode.
const TEXT_BYTES_MAX: usize = 16 << 20;
/// Name of the template that is used if the request does not select one.
const DEFAULT: &str = "default";
/// Name of the template for requests with tools, if there is one.
const TOOL_USE: &str = "tool_use";
/// Name of a template from a request.
const OF_REQUEST: &str = "the request's";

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
    templates: Templates,
    named_tokens: Map<String, Value>,
    segments: Option<Segments>,
    options: TokenizerOptions,
    warnings: Vec<String>,
}

impl fmt::Debug for Tokenizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tokenizer")
            .field("templates", &self.templates)
            .finish_non_exhaustive()
    }
}

impl Tokenizer {
    /// Loads a `tokenizer.json`, or a directory with the tokenizer files of a model.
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
        if files.templates.is_empty() {
            warnings.push(
                "it has no chat template: the text of chats is used instead of their token ids"
                    .to_owned(),
            );
        }
        let seed = RandomState::new().hash_one(path);
        let templates = Templates::compile(files.templates)
            .map_err(|(name, why)| LoadTokenizer::Template { name, why })?;
        let segments = cuts.map(|cuts| Segments::new(cuts, options.cache_bytes, seed));
        Ok(Self {
            inner,
            templates,
            named_tokens: files.named_tokens,
            segments,
            options,
            warnings,
        })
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

    /// Returns the token ids of a request.
    ///
    /// # Errors
    /// [`Unscorable`] if they are unknown.
    pub fn token_ids(&self, api: Api, body: &[u8]) -> Result<Vec<u32>, Unscorable> {
        let body = match api {
            // Engines use the last value of a repeated key.
            Api::Chat | Api::Completions => serde_json::from_slice::<Value>(body)
                .ok()
                .map(|value| value.to_string().into_bytes()),
            Api::Responses | Api::Messages => convert::chat_request(api, body),
            Api::SglangGenerate | Api::VllmGenerate => None,
        };
        let body = body.ok_or(Unscorable::Shape)?;
        let fields: Fields<'_> = serde_json::from_slice(&body).map_err(|_| Unscorable::Shape)?;
        if fields.truncate_prompt_tokens.is_some_and(|most| most > 0) {
            return Err(Unscorable::Truncated);
        }
        if api == Api::Completions {
            self.completion(&fields)
        } else {
            self.chat(&fields)
        }
    }

    /// Returns the token ids of generated text; none if it cannot be encoded.
    #[must_use]
    pub fn output_ids(&self, text: &str) -> Vec<u32> {
        self.encode(text, false).unwrap_or_default()
    }

    fn completion(&self, fields: &Fields<'_>) -> Result<Vec<u32>, Unscorable> {
        if let Some(ids) = fields.token_ids()? {
            return Ok(ids);
        }
        let add_special = fields.add_special_tokens.unwrap_or(true);
        self.encode(&fields.text_prompt()?, add_special)
    }

    fn chat(&self, fields: &Fields<'_>) -> Result<Vec<u32>, Unscorable> {
        let raw = fields.messages.ok_or(Unscorable::Shape)?.get();
        let tools = fields
            .tools
            .map(|raw| messages::tools(raw.get()))
            .transpose()?
            .flatten();
        let (of_request, name) = self.template(fields, tools.is_some())?;
        let templates = of_request.as_ref().unwrap_or(&self.templates);
        let format = templates.format(&name).ok_or(Unscorable::Template)?;
        let is_open = fields.continue_final_message == Some(true);
        let opens_answer = fields.add_generation_prompt.unwrap_or(!is_open);
        if is_open && opens_answer {
            // Engines reject the request.
            return Err(Unscorable::Shape);
        }
        let mut variables = self.variables(fields)?;
        let mut conversation = messages::conversation(raw, format)?;
        if !templates.has_developer(&name) {
            conversation = messages::without_developer(conversation);
        }
        variables.insert("messages".to_owned(), Value::Array(conversation));
        variables.insert("tools".to_owned(), tools.map_or(Value::Null, Value::Array));
        variables.insert("add_generation_prompt".to_owned(), opens_answer.into());
        let text = if is_open {
            templates.render_open(&name, &mut variables)?
        } else if let Ok(text) = templates.render(&name, &variables) {
            text
        } else {
            // For the messages API, engines merge the system messages if the template requires this. Equal requests of
            // other APIs are rejected, so their ids do not matter.
            variables
                .get_mut("messages")
                .and_then(messages::merge_system)
                .ok_or(Unscorable::Template)?;
            templates
                .render(&name, &variables)
                .map_err(|_| Unscorable::Template)?
        };
        let add_special = fields.add_special_tokens.unwrap_or(false);
        self.encode(&text, add_special)
    }

    /// Returns the name of the template for a request, and the templates that contain it if it comes from the request.
    fn template(
        &self,
        fields: &Fields<'_>,
        has_tools: bool,
    ) -> Result<(Option<Templates>, String), Unscorable> {
        let given: Option<String> = match fields.chat_template {
            None => None,
            Some(raw) => serde_json::from_str(raw.get()).map_err(|_| Unscorable::Shape)?,
        };
        match given {
            None if has_tools && self.templates.format(TOOL_USE).is_some() => {
                Ok((None, TOOL_USE.to_owned()))
            }
            None => Ok((None, DEFAULT.to_owned())),
            Some(name) if self.templates.format(&name).is_some() => Ok((None, name)),
            Some(source)
                if self.options.trust_request_template
                    && source.len() <= REQUEST_TEMPLATE_BYTES_MAX =>
            {
                let templates = self
                    .templates
                    .with(OF_REQUEST, &source)
                    .map_err(|_| Unscorable::Template)?;
                Ok((Some(templates), OF_REQUEST.to_owned()))
            }
            Some(_) => Err(Unscorable::Template),
        }
    }

    /// Returns the variables of a template besides the conversation. Fields of the request take precedence over its
    /// template options.
    fn variables(&self, fields: &Fields<'_>) -> Result<Map<String, Value>, Unscorable> {
        let mut variables = self.named_tokens.clone();
        if let Some(raw) = fields.chat_template_kwargs {
            let given: Option<Map<String, Value>> =
                serde_json::from_str(raw.get()).map_err(|_| Unscorable::Shape)?;
            variables.extend(given.unwrap_or_default());
        }
        for (name, raw) in [
            ("documents", fields.documents),
            ("reasoning_effort", fields.reasoning_effort),
        ] {
            let value: Value = match raw {
                None => Value::Null,
                Some(raw) => serde_json::from_str(raw.get()).map_err(|_| Unscorable::Shape)?,
            };
            if !value.is_null() {
                variables.insert(name.to_owned(), value);
            }
        }
        // Engines always define this variable.
        variables.entry("documents").or_insert(Value::Null);
        Ok(variables)
    }

    /// Encodes a text. The result does not depend on the cache.
    fn encode(&self, text: &str, add_special: bool) -> Result<Vec<u32>, Unscorable> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(Unscorable::TooLong);
        }
        match &self.segments {
            Some(segments) if !add_special => {
                segments.encode(text, |part| self.encode_whole(part, false))
            }
            _ => self.encode_whole(text, add_special),
        }
    }

    fn encode_whole(&self, text: &str, add_special: bool) -> Result<Vec<u32>, Unscorable> {
        let encoding = self
            .inner
            .encode_fast(text, add_special)
            .map_err(|_| Unscorable::Tokenizer)?;
        Ok(encoding.get_ids().to_vec())
    }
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
