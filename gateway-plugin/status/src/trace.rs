//! [`Line`]: a line of a trace file. The file has a header, the requests in the order of their ends, and a summary.
//!
//! Readers ignore unknown fields, and accept a file without its summary.

use covey_mesh::inspection::Hex64;
use serde::{Deserialize, Serialize};

/// Version of the format. It changes if a reader of the previous version would misread a file.
pub const VERSION: u32 = 1;

/// Status of a request whose client has disconnected, as in nginx.
pub const CLIENT_CLOSED: u16 = 499;

/// A line of a trace file: a JSON object with one key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Line {
    /// The first line.
    CoveyTrace(Header),
    /// A request that has ended.
    Request(TracedRequest),
    /// The last line.
    Summary(Summary),
}

/// The properties of a recording.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Header {
    /// See [`VERSION`].
    pub version: u32,
    /// Size of a block of text. Prompts of token IDs have the block size of their engines.
    pub block_bytes: u32,
    /// Start of the recording in milliseconds since 1970.
    pub started_unix_ms: u64,
    /// Names of the recorded gateways.
    pub gateways: Vec<String>,
}

/// A request for generated text. Unknown values are left out.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TracedRequest {
    /// Arrival in microseconds since the start of the recording.
    pub at_us: u64,
    /// Index of its gateway in the header.
    #[serde(default)]
    pub gateway: usize,
    /// The base model, if a worker served it at the arrival. Without it, the line has no blocks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// Hash of its session.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<Hex64>,
    /// Hash of its API key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<Hex64>,
    /// The status as in the access log: 499 if the client has disconnected.
    pub status: u16,
    /// Length of the prompt.
    pub prompt_tokens: u64,
    /// Length of the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output_tokens: Option<u64>,
    /// Whether a length is the gateway's estimate, because the worker has not reported it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_estimated: bool,
    /// The part of the prompt that the worker has reported as cached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cached_tokens: Option<u64>,
    /// Time from the arrival to the first token of a stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttft_us: Option<u64>,
    /// Length of the prompt in blocks, including the part of its last block.
    pub prompt_blocks: f64,
    /// A block of an earlier line. The request starts with the prefix that ends with this block.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent: Option<Hex64>,
    /// Chained hashes of the whole blocks behind `parent`: those of the prompt, then those of the response if it was
    /// read.
    pub blocks: Vec<Hex64>,
}

impl TracedRequest {
    /// Returns whether the gateway or a worker has rejected or failed the request.
    #[must_use]
    pub const fn has_failed(&self) -> bool {
        self.status >= 400 && self.status != CLIENT_CLOSED
    }
}

/// The requests that a recording lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Summary {
    /// Requests that gateways have dropped, because the recorder was too slow.
    pub dropped: u64,
    /// Requests that had not ended when the file was closed.
    pub unfinished: u64,
    /// Gateways whose recording ended early.
    pub lost: Vec<String>,
}
