//! Parses the lines of a *capture*, a JSON Lines recording of an engine's KV events and requests.
//!
//! A line's type is inferred from its fields, and unknown fields are ignored. Captures are untrusted input.
//!
//! | line | fields |
//! |---|---|
//! | event batch | `seq` and `payload_hex`, or `frames_hex` with the raw ZeroMQ frames |
//! | request | `tokens` or `prompt_token_ids`; `hit_tokens`, `num_cached_tokens` or `cached`; optionally `cache_salt` and `lora_name` |
//! | HTTP exchange | `path`, `status`, and the `request` and `response` bodies |
//! | cache reset | `"op": "reset"` |
//! | engine settings | `"op": "config"`, and `groups` with the `chunk` size for chunked local attention |
//! | format version | `covey_capture_version`; a capture without such a line has version 1 |
//!
//! `t` or `t0` is the time in seconds at which a batch arrived or a request was sent.

use std::num::NonZeroU32;

use covey_events::subscriber::Batch;
use data_encoding::HEXLOWER_PERMISSIVE;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

/// The format version that this release writes. Raise it if an older reader would misinterpret a new file, and then
/// state it in the first line. Every earlier version must stay readable.
const VERSION: u32 = 1;

/// Why a line in a capture file was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLine {
    /// The line is not a JSON object, or a field has the wrong type.
    #[error("{0}; each line must be one JSON object")]
    Json(String),
    /// The line has none of the known fields.
    #[error(
        "neither events nor a request; a batch needs `payload_hex` or `frames_hex`, and a request needs `tokens`"
    )]
    Unknown,
    /// A batch lacks a valid sequence number or payload.
    #[error("the batch is incomplete; it needs a sequence number and a hex-encoded payload")]
    Batch,
    /// A request does not say how many of its tokens were cached.
    #[error(
        "the request has no cached tokens; add the number that the engine reported as `hit_tokens`"
    )]
    NoCachedTokens,
    /// A request in a separate file has no timestamp, so it cannot be ordered relative to the events.
    #[error("the request has no time; add `t`, the Unix time in seconds at which it was sent")]
    NoTime,
    /// A later release wrote the file. The caller must not read the other lines either.
    #[error(
        "capture version {0} is from a later release, and this one reads up to version {VERSION}; upgrade Covey"
    )]
    LaterVersion(u32),
}

/// A prompt, and how many of its tokens the engine reported as cached.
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

/// The union of the fields of all line types.
#[derive(Deserialize)]
struct Fields<'a> {
    covey_capture_version: Option<u32>,
    op: Option<String>,
    #[serde(alias = "t0")]
    t: Option<f64>,
    /// The batch's sequence number. It is signed because -1 marks the end of a replay.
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

/// Parses one line. Returns `None` for lines that can be ignored.
pub(super) fn parse(text: &[u8]) -> Result<Option<Line>, InvalidLine> {
    // Some Windows editors start a file with a byte order mark.
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    if text.trim_ascii().is_empty() {
        return Ok(None);
    }

    let fields: Fields<'_> = serde_json::from_slice(text).map_err(|error| {
        // The parser only sees this line, so its line number would be misleading.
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
    /// Determines the line's type from the fields that are present, and converts it.
    fn entry(self) -> Result<Option<Captured>, InvalidLine> {
        match self.covey_capture_version {
            Some(version) if version > VERSION => return Err(InvalidLine::LaterVersion(version)),
            Some(_) => return Ok(None),
            None => {}
        }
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
            (Some("reset"), _) if self.ok == Some(false) => Ok(None),
            (Some("reset"), _) => Ok(Some(Captured::Reset)),
            (_, Some(tokens)) => Ok(Some(Captured::Request(Box::new(CapturedRequest {
                tokens,
                salt: self.cache_salt,
                adapter: self.lora_name,
                reported_tokens: self.hit_tokens.ok_or(InvalidLine::NoCachedTokens)?,
            })))),
            (_, None) => Err(InvalidLine::Unknown),
        }
    }

    /// Decodes an event batch from either `seq` and `payload_hex`, or the last two ZeroMQ frames.
    fn batch(&self) -> Result<Option<Captured>, InvalidLine> {
        // Skip the subscriber's requests to replay missed batches.
        if self.dir.as_deref() == Some("request") {
            return Ok(None);
        }

        let (seq, payload) = match (&self.payload_hex, self.frames_hex.as_deref()) {
            // An empty payload marks the end of a replay.
            (None, Some([.., _, payload])) if payload.is_empty() => return Ok(None),
            (Some(payload), _) => (self.seq.and_then(|seq| u64::try_from(seq).ok()), payload),
            (None, Some([.., seq, payload])) => {
                let seq = from_hex(seq).and_then(|seq| seq.try_into().ok());
                (seq.map(u64::from_be_bytes), payload)
            }
            (None, _) => return Err(InvalidLine::Batch),
        };

        // The subscriber increments the sequence number, which must not overflow.
        let seq = seq
            .filter(|seq| *seq < u64::MAX)
            .ok_or(InvalidLine::Batch)?;
        let payload = from_hex(payload).ok_or(InvalidLine::Batch)?;
        let batch = Batch::decode(seq, &payload);
        Ok(Some(Captured::Batch(Box::new(batch))))
    }

    /// Interprets an HTTP exchange as a cache reset or an inference request. Returns `None` for anything else.
    fn exchange(&self, path: &str) -> Option<Captured> {
        if self.status.is_some_and(|status| status != 200) {
            return None;
        }
        if path.contains("/reset_prefix_cache") || path.contains("/flush_cache") {
            return Some(Captured::Reset);
        }

        let request = parse_body(self.request);
        let response = parse_body(self.response);
        // Endpoints without `usage`, such as `/tokenize`, do not touch the cache.
        let usage = response.get("usage")?;

        // The token IDs are either in the request, or in the response if it was sent to vLLM with `return_token_ids`.
        let candidates = [
            &request["prompt"],
            &response["prompt_token_ids"],
            &response["choices"][0]["prompt_token_ids"],
        ];
        let tokens = candidates
            .into_iter()
            .find_map(|ids| Vec::<u32>::deserialize(ids).ok());
        let Some(tokens) = tokens else {
            return Some(Captured::OtherRequest);
        };

        Some(Captured::Request(Box::new(CapturedRequest {
            tokens,
            salt: request["cache_salt"].as_str().map(str::to_owned),
            adapter: self.lora_name.clone(),
            reported_tokens: cached_tokens(usage).unwrap_or_default(),
        })))
    }
}

/// Parses an HTTP body, treating a missing or invalid one as JSON `null`.
fn parse_body(body: Option<&RawValue>) -> Value {
    body.and_then(|body| serde_json::from_str(body.get()).ok())
        .unwrap_or_default()
}

/// Returns the cached token count from a response's `usage`. Some engines omit the field when it is zero.
pub(crate) fn cached_tokens(usage: &Value) -> Option<u64> {
    usage["prompt_tokens_details"]["cached_tokens"].as_u64()
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}
