//! The lines of a capture. Their fields identify them, and unknown fields are ignored. They are untrusted input.
//!
//! | line | fields |
//! |---|---|
//! | batch | `seq` and `payload_hex`, or `frames_hex` with the frames of a message or of a replay |
//! | request | `tokens` or `prompt_token_ids`; `hit_tokens`, `num_cached_tokens` or `cached`; perhaps `cache_salt` and `lora_name` |
//! | HTTP exchange | `path`, `status`, and the bodies `request` and `response` |
//! | reset of the cache | `"op": "reset"` |
//! | settings of the engine | `"op": "config"`, and `groups` with the `chunk` of chunked local attention |
//!
//! `t` or `t0` is the time in seconds at which a batch arrived or a request was sent.

use std::num::NonZeroU32;

use covey_events::subscriber::Batch;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

/// Reason why a line cannot be used. Fault: the program that wrote it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLine {
    /// It is not a JSON object, or a field has a wrong type.
    #[error("{0}; each line must be one JSON object")]
    Json(String),
    /// It has none of the known fields.
    #[error(
        "neither events nor a request; a batch needs `payload_hex` or `frames_hex`, and a request needs `tokens`"
    )]
    Unknown,
    /// Its frames are not those of a batch.
    #[error(
        "the batch is incomplete; it needs its number, and its payload in pairs of hexadecimal digits"
    )]
    Batch,
    /// A request has no result.
    #[error(
        "the request has no cached tokens; add the number that the engine reported as `hit_tokens`"
    )]
    NoCachedTokens,
    /// A request in a separate file has no time.
    #[error("the request has no time; add `t`, the seconds since 1970 at which it was sent")]
    NoTime,
}

/// A prompt, and the cached tokens that the engine has reported for it.
#[derive(Debug)]
pub(super) struct CapturedRequest {
    pub(super) tokens: Vec<u32>,
    pub(super) salt: Option<String>,
    pub(super) adapter: Option<String>,
    pub(super) reported_tokens: u64,
}

/// The content of a line.
#[derive(Debug)]
pub(super) enum Captured {
    Batch(Box<Batch>),
    Request(Box<CapturedRequest>),
    /// A request whose token IDs are unknown.
    OtherRequest,
    Reset,
    Settings {
        chunk_tokens: Option<NonZeroU32>,
    },
}

pub(super) struct Line {
    pub(super) time: Option<f64>,
    pub(super) entry: Captured,
}

#[derive(Deserialize)]
struct Fields<'a> {
    op: Option<String>,
    #[serde(alias = "t0")]
    t: Option<f64>,
    /// The end of a replay has the number -1.
    seq: Option<i64>,
    payload_hex: Option<String>,
    frames_hex: Option<Vec<String>>,
    dir: Option<String>,
    #[serde(alias = "prompt_token_ids")]
    tokens: Option<Vec<u32>>,
    #[serde(alias = "num_cached_tokens", alias = "cached")]
    hit_tokens: Option<u64>,
    cache_salt: Option<String>,
    lora_name: Option<String>,
    path: Option<String>,
    status: Option<u16>,
    #[serde(borrow)]
    request: Option<&'a RawValue>,
    #[serde(borrow)]
    response: Option<&'a RawValue>,
    ok: Option<bool>,
    groups: Option<Vec<Group>>,
}

#[derive(Deserialize)]
struct Group {
    chunk: Option<NonZeroU32>,
}

/// Reads a line. `None`: it has no effect on a replay.
pub(super) fn parse(text: &[u8]) -> Result<Option<Line>, InvalidLine> {
    if text.trim_ascii().is_empty() {
        return Ok(None);
    }
    let fields: Fields<'_> = serde_json::from_slice(text).map_err(|error| {
        // The parser sees one line, so its line number would mislead.
        InvalidLine::Json(
            error
                .to_string()
                .replace(" at line 1 column ", " at column "),
        )
    })?;
    let time = fields.t;
    Ok(fields.entry()?.map(|entry| Line { time, entry }))
}

impl Fields<'_> {
    fn entry(self) -> Result<Option<Captured>, InvalidLine> {
        if self.payload_hex.is_some() || self.frames_hex.is_some() {
            return self.batch();
        }
        if let Some(path) = &self.path {
            return Ok(self.exchange(path));
        }
        match (self.op.as_deref(), self.tokens) {
            (Some("config"), _) => {
                let chunk_tokens = self.groups.iter().flatten().find_map(|group| group.chunk);
                Ok(Some(Captured::Settings { chunk_tokens }))
            }
            (Some("reset"), _) => Ok((self.ok != Some(false)).then_some(Captured::Reset)),
            (_, Some(tokens)) => Ok(Some(Captured::Request(Box::new(CapturedRequest {
                tokens,
                salt: self.cache_salt,
                adapter: self.lora_name,
                reported_tokens: self.hit_tokens.ok_or(InvalidLine::NoCachedTokens)?,
            })))),
            (_, None) => Err(InvalidLine::Unknown),
        }
    }

    fn batch(&self) -> Result<Option<Captured>, InvalidLine> {
        let (seq, payload) = match (&self.payload_hex, self.frames_hex.as_deref()) {
            // The request for a replay, and the end of its response.
            _ if self.dir.as_deref() == Some("request") => return Ok(None),
            (None, Some([.., _, payload])) if payload.is_empty() => return Ok(None),
            (Some(payload), _) => (self.seq.and_then(|seq| u64::try_from(seq).ok()), payload),
            (None, Some([.., seq, payload])) => {
                let seq = from_hex(seq).and_then(|seq| seq.try_into().ok());
                (seq.map(u64::from_be_bytes), payload)
            }
            (None, _) => return Err(InvalidLine::Batch),
        };
        // The subscriber counts on from this number.
        let seq = seq.filter(|seq| *seq < u64::MAX);
        let (seq, payload) = seq.zip(from_hex(payload)).ok_or(InvalidLine::Batch)?;
        Ok(Some(Captured::Batch(Box::new(Batch::decode(
            seq, &payload,
        )))))
    }

    fn exchange(&self, path: &str) -> Option<Captured> {
        if self.status.is_some_and(|status| status != 200) {
            return None;
        }
        if path.contains("/reset_prefix_cache") || path.contains("/flush_cache") {
            return Some(Captured::Reset);
        }
        let [request, response] = [self.request, self.response].map(|body| {
            let body = body.and_then(|body| serde_json::from_str::<Value>(body.get()).ok());
            body.unwrap_or_default()
        });
        // Routes such as `/tokenize` do not use the cache.
        let usage = response.get("usage")?;
        // With `return_token_ids`, vLLM returns the IDs of a text or a chat.
        let places = [
            &request["prompt"],
            &response["prompt_token_ids"],
            &response["choices"][0]["prompt_token_ids"],
        ];
        let tokens = places
            .into_iter()
            .find_map(|ids| Vec::<u32>::deserialize(ids).ok());
        Some(tokens.map_or(Captured::OtherRequest, |tokens| {
            Captured::Request(Box::new(CapturedRequest {
                tokens,
                salt: request["cache_salt"].as_str().map(str::to_owned),
                adapter: self.lora_name.clone(),
                reported_tokens: cached_tokens(usage).unwrap_or_default(),
            }))
        }))
    }
}

/// Returns the cached tokens in the `usage` of a response. Some engines omit the field if there are none.
pub(crate) fn cached_tokens(usage: &Value) -> Option<u64> {
    usage["prompt_tokens_details"]["cached_tokens"].as_u64()
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let byte = |pair: &[u8]| Some((digit(pair[0])? << 4 | digit(*pair.get(1)?)?) as u8);
    text.as_bytes().chunks(2).map(byte).collect()
}
