//! The result of replaying a capture. `covey doctor --capture --json` prints these types as they are.

use covey_mesh::subscriber::FeedHealth;
use serde::Serialize;

/// The result of a replay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Report {
    /// Number of requests that were compared.
    pub requests: usize,
    /// The requests whose prediction differs from the engine's report.
    pub mismatches: Vec<Mismatch>,
    /// Number of requests that were not compared, because the capture lacks their token IDs.
    pub skipped_requests: usize,
    /// Total tokens predicted to be cached, across all memory tiers.
    pub predicted_tokens: u64,
    /// How many of the predicted tokens are in host memory.
    pub host_tokens: u64,
    /// How many of the predicted tokens are in storage.
    pub storage_tokens: u64,
    /// Total tokens that would be predicted from the full-attention groups alone.
    pub full_attention_tokens: u64,
    /// Total tokens that the engine reported as cached.
    pub reported_tokens: u64,
    /// Number of applied batches.
    pub batches: u64,
    /// Number of applied events.
    pub events: u64,
    /// Number of events that could not be read, or that have an unknown type or owner.
    pub refused_events: u64,
    /// Number of gaps in the batch sequence numbers.
    pub gaps: u64,
    /// How accurately the cache contents were known after the last batch.
    pub state: FeedHealth,
    /// The parts of the engine's cache.
    pub lanes: Vec<LaneReport>,
}

impl Report {
    /// Returns whether the replay found a problem that would hurt routing.
    ///
    /// Two causes are tolerated: no gateway can know about a reset before its event arrives, and a prompt's last block
    /// barely affects the choice of worker.
    #[must_use]
    pub fn needs_attention(&self) -> bool {
        let is_avoidable = |mismatch: &Mismatch| {
            !matches!(mismatch.cause, Some(Cause::Reset | Cause::WholePrompt))
        };
        self.refused_events > 0 || self.mismatches.iter().any(is_avoidable)
    }
}

/// A request whose prediction differs from the engine's report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Mismatch {
    /// The request's 1-based position in chronological order.
    pub request: usize,
    /// The request's 1-based line number.
    pub line: usize,
    /// The prompt length.
    pub prompt_tokens: u64,
    /// Cached tokens according to the events.
    pub predicted_tokens: u64,
    /// Cached tokens according to the engine.
    pub reported_tokens: u64,
    /// What limited the prediction, such as `sliding window: 64 of 128 tokens`.
    pub limits: Vec<String>,
    /// The likely cause.
    pub cause: Option<Cause>,
}

/// The likely cause of a mismatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::IntoStaticStr)]
#[serde(into = "&'static str")]
pub enum Cause {
    /// The cache was cleared, which vLLM only reports with the events of its next step.
    #[strum(serialize = "between a reset and its event")]
    Reset,
    /// vLLM's [offloading connector] also loads the block with the last token, and reports that token as cached
    /// although it computes it again. Events do not show whether an engine does that.
    ///
    /// [offloading connector]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_transfer/kv_connector/v1/offloading/scheduler.py
    #[strum(serialize = "the engine loaded the whole prompt")]
    WholePrompt,
    /// The engine has blocks whose events are missing, cannot be read, or do not show a position.
    #[strum(serialize = "the events are incomplete")]
    Incomplete,
    /// The model uses chunked local attention, but no chunk size was given.
    #[strum(serialize = "the chunk size is unknown")]
    UnknownChunk,
    /// An attention group's kind or window is missing from the events, or its kind is unsupported.
    #[strum(serialize = "a lane's reuse rule is unknown")]
    UnknownRule,
    /// The request has a cache salt, but no event included one. Older versions of vLLM omit salts.
    #[strum(serialize = "the events contain no salts")]
    NoSalts,
}

/// One independently evicted part of an engine's cache: an attention group in a memory tier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LaneReport {
    /// The engine's index for the attention group.
    pub group: u8,
    /// The attention type, such as `sliding window`.
    pub kind: &'static str,
    /// `device memory`, `host memory` or `storage`.
    pub tier: &'static str,
    /// The group's block size.
    pub block_tokens: u32,
    /// The sliding window size, if the group has one.
    pub window_tokens: Option<u32>,
    /// Number of blocks in the replica after the last batch.
    pub blocks: usize,
}
