//! JSON form of a decision. The admin port returns it, and `covey explain` reads it. Unknown fields are ignored, so that both can have
//! different versions.
//!
//! Not here: the stored form (`entry`).

use serde::{Deserialize, Serialize};

/// A worker that was compared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CandidateShown {
    /// ID of the worker.
    pub worker: String,
    /// Prompt tokens that the worker was predicted to have cached.
    pub predicted_tokens: u64,
    /// Tokens that the worker has to compute before those of the prompt.
    pub queued_tokens: u64,
    /// Prompt tokens that the worker has to compute.
    #[serde(default)]
    pub uncached_tokens: u64,
    /// Cached tokens that the request evicts, each weighted by how recently it was used.
    #[serde(default)]
    pub evicted_tokens: u64,
    /// Delay that the prefill causes for the running requests of the worker.
    #[serde(default)]
    pub delay_tokens: u64,
    /// Tokens that an average worker could compute while the request waits for a slot.
    #[serde(default)]
    pub busy_tokens: u64,
    /// Cost of the request at this worker; the lowest wins. It is the sum of the five terms before it, which include their weights.
    pub score: u64,
}

/// The cached tokens of the prompt at the selected worker, by each source of coverage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcesShown {
    /// By placements.
    pub placed_tokens: u64,
    /// By pending prompts.
    pub pending_tokens: u64,
    /// By KV events.
    pub event_tokens: u64,
    /// The lanes and tiers that have less of the prompt than the worker as a whole, such as `sliding window: 1,024 of 8,192 tokens`.
    #[serde(default)]
    pub limits: Vec<String>,
    /// Why the events of the worker cannot be used, and what to do.
    #[serde(default)]
    pub unknown_rule: Option<String>,
    /// Whether placements were ignored, because the events are proven.
    pub events_overrule: bool,
    /// Tokens by which the prediction was lowered, because the worker has reported fewer.
    pub lowered_tokens: u64,
    /// Class of the request, for the self-check of KV events.
    pub kind: String,
    /// `passed`, `failed` or `unchecked`; `None` if the engine's tokens of this request are unknown.
    pub self_check: Option<String>,
    /// Likely cause of a failed self-check.
    pub cause: Option<String>,
}

/// The choice that the mesh would have made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShadowShown {
    /// ID of the worker.
    pub worker: String,
    /// Prompt tokens that this worker was predicted to have cached.
    pub predicted_tokens: u64,
    /// Prompt tokens that the selected worker was predicted to have cached.
    pub selected_tokens: u64,
}

/// Version of the index that was used for the decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewShown {
    /// Number of the replica ID of the gateway's mesh member, from 1.
    pub replica_id: u64,
    /// Number of changes applied under this replica ID.
    pub changes: u64,
    /// Time since the last turn of the mesh thread, in milliseconds.
    pub age_ms: u64,
}

/// Result of the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswerShown {
    /// `waiting`, `answering`, `completed`, `aborted` (by the client), `failed`, `refused`, or `unread` (complete, but the gateway could
    /// not read all of it).
    pub state: String,
    /// Kind of failure in state `failed`.
    pub fault: Option<String>,
    /// Status code of the worker in state `refused`.
    pub status: Option<u16>,
    /// Time from the decision to the first part of the response, in milliseconds. A response that is not streamed has one part.
    pub ttft_ms: Option<u64>,
    /// Prompt tokens that the worker reported.
    pub reported_prompt_tokens: Option<u64>,
    /// Cached prompt tokens that the worker reported.
    pub reported_cached_tokens: Option<u64>,
}

/// A routing decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionShown {
    /// ID of the request.
    pub request_id: String,
    /// Number of the attempt, from 1. Each attempt uses another worker.
    pub attempt: usize,
    /// Time of the decision in milliseconds since 1970, by the gateway's clock.
    pub unix_ms: u64,
    /// Time since the decision, in milliseconds.
    pub age_ms: u64,
    /// Name of the policy.
    pub policy: String,
    /// Reason for the selection of the worker.
    pub reason: String,
    /// Result of the lookup, as in `x-covey-outcome`.
    pub outcome: String,
    /// `tokens` if the prediction should be exact, or `bytes` if it is an estimate from the text.
    pub looked_up_by: String,
    /// The sources of the prediction for the selected worker.
    #[serde(default)]
    pub sources: SourcesShown,
    /// Length of the prompt in tokens.
    pub prompt_tokens: u64,
    /// Time in the gateway's queue, because requests waited in every engine, in milliseconds.
    #[serde(default)]
    pub waited_ms: u64,
    /// The selected worker.
    pub chosen: CandidateShown,
    /// The part of the request that this worker processes: `both` for all of it, `prefill` or `decode`.
    #[serde(default)]
    pub role: String,
    /// The other workers that were compared.
    pub runners_up: Vec<CandidateShown>,
    /// The choice of the mesh, if it is only reported.
    #[serde(default)]
    pub shadow: Option<ShadowShown>,
    /// Version of the index.
    pub view: ViewShown,
    /// Time for hashing, lookup and selection, in microseconds.
    pub lookup_us: u64,
    /// Result of the request.
    pub answer: AnswerShown,
}
