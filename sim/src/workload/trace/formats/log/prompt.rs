//! Splits a logged prompt into hashed *pieces*, in the order in which engines render it.
//!
//! Unlike a gateway's fixed-size blocks, a piece never crosses a message boundary. One turn's pieces are therefore an
//! exact prefix of the next turn's, which is how conversations are recognized.

use covey_engine::TOKEN_BYTES;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use crate::workload::trace::prefix_tree::{MEDIA_TOKENS, Piece, PieceKind, missing_piece};

/// The maximum size of a piece of text.
const PIECE_BYTES: usize = 256;
/// Request fields that precede the messages, or that partition the engine's cache.
const HEADER_FIELDS: [&str; 5] = [
    "cache_salt",
    "chat_template_kwargs",
    "tools",
    "functions",
    "documents",
];
/// The fields of messages, content parts and tool calls that reach the model. Clients add and drop others, such as
/// `cache_control`, between turns.
const RENDERED_FIELDS: [&str; 16] = [
    "role",
    "name",
    "reasoning_content",
    "reasoning",
    "thinking",
    "summary",
    "text",
    "refusal",
    "content",
    "tool_calls",
    "function",
    "function_call",
    "custom",
    "arguments",
    "input",
    "output",
];
/// Words that mark a content part's type as media, as in `image_url` or `input_audio`.
const MEDIA_WORDS: [&str; 5] = ["image", "audio", "video", "file", "document"];

/// Shorter inline data is a placeholder, or a file header that many images have in common.
const MEDIA_BYTES_MIN: usize = 1_000;

/// Texts that stand in for a whole message.
const REDACTED_MARKERS: [&str; 4] = [
    "redacted-by-litellm",
    "[redacted]",
    "<redacted>",
    "redacted",
];
/// What LiteLLM appends when it cuts off the end of a prompt.
pub(super) const CUT_MARKER: &str =
    "...truncated by litellm, this logger does not support large content";
/// What LiteLLM's spend logs put in the middle of a long string, followed by the number of removed characters.
const GAP_MARKER: &str = "... (litellm_truncated skipped ";

/// A prompt under construction.
#[derive(Default)]
pub(super) struct Prompt {
    pub(super) pieces: Vec<Piece>,
    pub(super) has_media: bool,
    /// The most tokens that the logged content can plausibly explain. Media can explain any number.
    pub(super) tokens_max: f64,
    /// Whether the logger redacted or cut off some content.
    pub(super) is_incomplete: bool,
    /// Distinguishes this prompt's missing content from every other prompt's.
    line_number: usize,
    /// The current message's text that has not been split yet.
    text: Vec<u8>,
    is_reply: bool,
}

impl Prompt {
    pub(super) fn new(line_number: usize) -> Self {
        Self {
            line_number,
            ..Self::default()
        }
    }

    pub(super) fn estimated_tokens(&self) -> f64 {
        self.pieces.iter().map(|piece| piece.estimated_tokens).sum()
    }

    /// Adds the tools and the system prompt from a request's parameters.
    pub(super) fn add_header(&mut self, parameters: &Value) {
        for field in HEADER_FIELDS {
            if !is_empty(&parameters[field]) {
                self.text.extend(parameters[field].to_string().bytes());
            }
        }
        self.split_text();

        for field in ["instructions", "system"] {
            if !is_empty(&parameters[field]) {
                self.add_message("system", &parameters[field]);
            }
        }
    }

    /// Adds a list of messages or Responses API items. A string is one user message.
    pub(super) fn add_messages(&mut self, messages: &Value) {
        let Some(messages) = messages.as_array() else {
            self.add_message("user", messages);
            return;
        };

        for message in messages {
            let kind = message["type"].as_str().unwrap_or_default();
            self.is_reply =
                message["role"] == "assistant" || kind == "reasoning" || kind.ends_with("_call");
            self.add_content(message);
            self.split_text();
        }
    }

    /// Adds a completion prompt, which is a string or a list of token IDs.
    pub(super) fn add_plain(&mut self, prompt: &Value) {
        match prompt.as_array() {
            Some(ids) => {
                for id in ids.iter().filter_map(Value::as_u64) {
                    self.text.extend((id as u32).to_le_bytes());
                }
            }
            None => self.add_content(prompt),
        }

        self.tokens_max += plausible_tokens_max(&self.text);
        for bytes in std::mem::take(&mut self.text).chunks(PIECE_BYTES) {
            self.pieces
                .push(text_piece(bytes, PieceKind::Plain(bytes.into())));
        }
    }

    /// Adds content that the log omits. No other prompt shares this piece, or anything after it.
    pub(super) fn add_missing(&mut self) {
        self.split_text();
        self.is_incomplete = true;
        self.pieces.push(missing_piece(self.line_number));
    }

    fn add_message(&mut self, role: &str, content: &Value) {
        self.add_text(role);
        self.add_content(content);
        self.split_text();
    }

    fn add_content(&mut self, content: &Value) {
        match content {
            Value::Null => {}
            Value::String(text) => self.add_text(text),
            Value::Array(parts) => {
                for part in parts {
                    self.add_content(part);
                }
            }
            Value::Object(_) if is_media(content) => self.add_media(content),
            Value::Object(fields)
                if RENDERED_FIELDS
                    .iter()
                    .any(|field| fields.contains_key(*field)) =>
            {
                for field in RENDERED_FIELDS {
                    let value = &content[field];

                    // Tool arguments have arbitrary keys, all of which the model sees.
                    if value.is_object() && matches!(field, "arguments" | "input") {
                        self.add_text(&value.to_string());
                    } else {
                        self.add_content(value);
                    }
                }
            }
            unknown @ (Value::Bool(_) | Value::Number(_) | Value::Object(_)) => {
                self.add_text(&unknown.to_string())
            }
        }
    }

    fn add_text(&mut self, text: &str) {
        if REDACTED_MARKERS
            .iter()
            .any(|marker| text.eq_ignore_ascii_case(marker))
        {
            self.add_missing();
        } else if let Some(start) = text.strip_suffix(CUT_MARKER) {
            self.text.extend_from_slice(start.as_bytes());
            self.add_missing();
        } else {
            self.text.extend_from_slice(text.as_bytes());

            // The remaining start and end still identify the text, so only its length needs to be restored.
            if let Some(characters) = removed_characters(text) {
                self.tokens_max += f64::from(characters);
                self.split_text();
                self.pieces.push(Piece {
                    hash: 0,
                    estimated_tokens: f64::from(characters) / TOKEN_BYTES as f64,
                    kind: self.text_kind(),
                });
            }
        }
    }

    fn add_media(&mut self, part: &Value) {
        self.split_text();
        self.has_media = true;
        self.tokens_max = f64::INFINITY;

        if !identifies_media(part) {
            self.add_missing();
        }

        let mut part = part.clone();
        part["cache_control"] = Value::Null;
        part.sort_all_objects();
        self.pieces.push(Piece {
            hash: xxh3_64(part.to_string().as_bytes()),
            estimated_tokens: MEDIA_TOKENS,
            kind: PieceKind::Opaque,
        });
    }

    /// Converts the pending text to pieces.
    fn split_text(&mut self) {
        self.tokens_max += plausible_tokens_max(&self.text);

        let kind = self.text_kind();
        for bytes in self.text.chunks(PIECE_BYTES) {
            self.pieces.push(text_piece(bytes, kind.clone()));
        }
        self.text.clear();
    }

    const fn text_kind(&self) -> PieceKind {
        if self.is_reply {
            PieceKind::Reply
        } else {
            PieceKind::Input
        }
    }
}

/// Returns whether a value is absent, or an empty string, list or object.
pub(super) fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

fn text_piece(bytes: &[u8], kind: PieceKind) -> Piece {
    Piece {
        hash: xxh3_64(bytes),
        estimated_tokens: bytes.len() as f64 / TOKEN_BYTES as f64,
        kind,
    }
}

fn is_media(part: &Value) -> bool {
    let kind = part["type"].as_str().unwrap_or_default();
    MEDIA_WORDS.contains(&kind.trim_start_matches("input_").trim_end_matches("_url"))
}

/// Returns whether a media part still has its data, URL or ID, rather than a placeholder that other media share.
fn identifies_media(part: &Value) -> bool {
    let mut fields = part.as_object().into_iter().flatten();
    fields.any(|(name, value)| {
        let Some(text) = value.as_str() else {
            return identifies_media(value);
        };
        if text.len() >= MEDIA_BYTES_MIN {
            return true;
        }

        let is_reference = text.contains("://") || matches!(name.as_str(), "file_id" | "uuid");
        let is_text_document = name == "data" && part["type"] == "text";
        let text = text.to_lowercase();
        let is_masked = ["redacted", "truncated", "***", "..."]
            .iter()
            .any(|mask| text.contains(mask));
        (is_reference || is_text_document) && !is_masked
    })
}

/// Returns a generous limit for the tokens in a text. Tokenizers merge lowercase letters and spaces into tokens of
/// about four bytes, whereas digits, symbols and rare scripts can take one token per byte.
fn plausible_tokens_max(text: &[u8]) -> f64 {
    let word_bytes = text
        .iter()
        .filter(|byte| matches!(byte, b'a'..=b'z' | b' '))
        .count();
    let other_bytes = text.len() - word_bytes;
    word_bytes as f64 / 2.0 + other_bytes as f64
}

/// Returns how many characters LiteLLM removed from the middle of a text.
fn removed_characters(text: &str) -> Option<u32> {
    let (_, rest) = text.split_once(GAP_MARKER)?;
    rest.split(' ').next()?.parse().ok()
}
