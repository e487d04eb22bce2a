//! [`Report`]: the result of a replay. Its fields are those of `covey doctor --capture --json`.

use covey_mesh::feed::FeedHealth;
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
    /// Sum of the predicted tokens, in all tiers.
    pub predicted_tokens: u64,
    /// The part of them that is in host memory.
    pub host_tokens: u64,
    /// The part of them that is in storage.
    pub storage_tokens: u64,
    /// Sum of the tokens that the groups with full attention would accept alone.
    pub full_attention_tokens: u64,
    /// Sum of the cached tokens that the engine has reported.
    pub reported_tokens: u64,
    /// Number of applied batches.
    pub batches: u64,
    /// Number of applied events.
    pub events: u64,
    /// Number of events that could not be read, or that have an unknown type or owner.
    pub refused_events: u64,
    /// Number of gaps in the numbers of the batches.
    pub gaps: u64,
    /// Accuracy of the state after the last batch.
    pub state: FeedHealth,
    /// The caches of the engine.
    pub lanes: Vec<LaneReport>,
}

impl Report {
    /// Returns whether a gateway would lose hits or predict wrong ones. It cannot know of a reset before the event, and
    /// the last block of a prompt hardly affects its choice.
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
    /// Number of the request in the order of time, from 1.
    pub request: usize,
    /// Number of its line, from 1.
    pub line: usize,
    /// Length of its prompt.
    pub prompt_tokens: u64,
    /// Cached tokens according to the events.
    pub predicted_tokens: u64,
    /// Cached tokens according to the engine.
    pub reported_tokens: u64,
    /// The lanes and tiers that have limited the prediction, such as `sliding window: 64 of 128 tokens`.
    pub limits: Vec<String>,
    /// The likely cause.
    pub cause: Option<Cause>,
}

/// The likely cause of a mismatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::IntoStaticStr)]
#[serde(into = "&'static str")]
pub enum Cause {
    /// The cache was emptied. vLLM publishes that only with the events of its next step.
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
    /// The model has chunked local attention, and nothing states its chunk size.
    #[strum(serialize = "the chunk size is unknown")]
    UnknownChunk,
    /// The events lack the kind or the window of a group, or this version does not support the kind.
    #[strum(serialize = "the rule of a lane is unknown")]
    UnknownRule,
    /// The request has a cache salt, and no event has had one. Older versions of vLLM omit them.
    #[strum(serialize = "the events contain no salts")]
    NoSalts,
}

/// One cache of an engine: an attention group in a tier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LaneReport {
    /// The engine's number of the group.
    pub group: u8,
    /// Kind of the group, such as `sliding window`.
    pub kind: &'static str,
    /// `device memory`, `host memory` or `storage`.
    pub tier: &'static str,
    /// Tokens in one block of the group.
    pub block_tokens: u32,
    /// Tokens in its sliding window.
    pub window_tokens: Option<u32>,
    /// Number of blocks in the replica after the last batch.
    pub blocks: usize,
}
