//! The trace file format, which records a workload without its text so that it can be replayed.
//!
//! A trace is a JSON Lines file: a header, the requests in the order that they finished, and a summary. Readers ignore
//! unknown fields, and accept a file whose summary is missing.

use covey_mesh::inspection::Hex64;
use serde::{Deserialize, Serialize};

/// The format version. Increase it whenever an older reader would misinterpret a new file. The simulator must
/// go on reading every earlier version.
pub const VERSION: u32 = 1;

/// The status recorded when the client disconnected, following nginx's convention.
pub const CLIENT_CLOSED: u16 = 499;

/// One line of a trace file: a JSON object with a single key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Line {
    /// The first line.
    CoveyTrace(Header),
    /// A finished request.
    Request(TracedRequest),
    /// The last line.
    Summary(Summary),
}

/// A trace's metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Header {
    /// See [`VERSION`].
    pub version: u32,
    /// The block size for text prompts. Prompts given as token IDs use their engine's block size.
    pub block_bytes: u32,
    /// When recording started, in milliseconds since the Unix epoch.
    pub started_unix_ms: u64,
    /// The names of the recorded gateways.
    pub gateways: Vec<String>,
    /// The fleet when recording started. Files from 0.1.0 lack it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fleet: Option<Fleet>,
}

/// How the recorded gateways route, and to which workers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fleet {
    /// Whether the gateways route with the mesh.
    pub has_mesh: bool,
    /// The setting `policy`.
    pub policy: String,
    /// The workers that are in service.
    pub workers: Vec<WorkerGroup>,
}

/// Workers that are alike.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerGroup {
    /// The base model, or `None` if the workers have not responded yet.
    pub model: Option<String>,
    /// The stage of a request that they handle: `both`, `prefill`, `decode` or `encode`.
    pub role: String,
    /// Each worker's KV cache size, if known.
    pub cache_tokens: Option<u64>,
    /// How many requests each worker can run concurrently, if known.
    pub slots: Option<u32>,
    /// Whether admission control is on for the model.
    pub has_admission_control: bool,
    /// The number of workers.
    pub count: usize,
}

/// A text generation request. Unknown values are omitted from the JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TracedRequest {
    /// The arrival time, in microseconds since recording started.
    pub at_us: u64,
    /// The receiving gateway, as an index into [`Header::gateways`].
    #[serde(default)]
    pub gateway: usize,
    /// The base model. `None` if no worker served it when the request arrived, in which case there are no blocks
    /// either.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// A hash of the session ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<Hex64>,
    /// A hash that identifies the tenant's API key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<Hex64>,
    /// The HTTP status as it appears in the access log, or [`CLIENT_CLOSED`].
    pub status: u16,
    /// The prompt length.
    pub prompt_tokens: u64,
    /// The response length.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output_tokens: Option<u64>,
    /// Whether the gateway estimated a length because the worker did not report it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_estimated: bool,
    /// How many prompt tokens the worker reported as cached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cached_tokens: Option<u64>,
    /// How many prompt tokens the gateway expected to be cached, if the worker did not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub predicted_tokens: Option<u64>,
    /// The time to first token, for a streaming request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttft_us: Option<u64>,
    /// The time from the arrival to the end of the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration_us: Option<u64>,
    /// The prompt length in blocks, including a fraction for the last, partial block.
    pub prompt_blocks: f64,
    /// The last block of the prefix that this request shares with an earlier line.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent: Option<Hex64>,
    /// The chained hashes of the full blocks after `parent`: first the prompt's, and then the response's if it was
    /// parsed.
    pub blocks: Vec<Hex64>,
}

impl TracedRequest {
    /// Returns whether the gateway or a worker rejected or failed the request.
    #[must_use]
    pub const fn has_failed(&self) -> bool {
        self.status >= 400 && self.status != CLIENT_CLOSED
    }
}

/// Accounts for the requests that are missing from a trace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Summary {
    /// Requests that gateways dropped because the recorder could not keep up.
    pub dropped: u64,
    /// Requests that were still running when the file was closed.
    pub unfinished: u64,
    /// Gateways whose recording ended early.
    pub lost: Vec<String>,
}
