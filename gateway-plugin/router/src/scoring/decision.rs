//! [`Decision`] records which worker was selected for a request and why, for logs, metrics and `covey explain`.

use std::time::Duration;

use covey_crdt::id::{ModelName, WorkerId, ZoneName};
use covey_prompt::RequestKind;

use crate::accuracy::MissEvidence;
use crate::config::{Policy, Role};
use crate::index::{Reuse, Version};
use crate::prediction::CheckState;

/// A selected worker with its reasons. It is plain data, so drivers can keep it for logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The selected worker.
    pub chosen: Candidate,
    /// The selected worker's zone, if it has one.
    pub zone: Option<ZoneName>,
    /// Whether the selected worker is in another zone than this gateway.
    pub is_remote: bool,
    /// The part of the request that the worker computes.
    pub role: Role,
    /// The model or adapter whose workers were compared.
    pub model: ModelName,
    /// The other compared workers.
    pub runners_up: Vec<Candidate>,
    /// The routing policy that was applied.
    pub policy: Policy,
    /// Why the worker was selected.
    pub reason: Reason,
    /// The result of the cache lookup.
    pub outcome: Outcome,
    /// The prompt length, which is an estimate if the prompt was not tokenized.
    pub prompt_tokens: u64,
    /// How the cache hit at the selected worker was predicted.
    pub prediction: Prediction,
    /// What is known about earlier uses of the prompt's prefix, or `None` without a lookup.
    pub miss_evidence: Option<MissEvidence>,
    /// The kind of request.
    pub kind: RequestKind,
    /// The self-check state for this kind of request, or `None` if the prompt was not tokenized.
    pub check: Option<CheckState>,
    /// In the routing mode `shadow`, the worker that cache-aware routing would have selected.
    pub shadow: Option<Shadow>,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// How long the request waited in the gateway.
    pub waited: Duration,
    /// What the request was last waiting for.
    pub waited_for: Option<Wait>,
    /// The part of the prompt that many conversations share, in tokens.
    pub shared_tokens: u64,
    /// The version of the index snapshot that was used.
    pub version: Version,
    /// The time since the mesh thread last ran.
    pub index_age: Duration,
    /// The time spent on hashing, lookup and selection.
    pub lookup_time: Duration,
}

/// What a request waits for in a gateway. The names appear in `covey explain` and as metric labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Wait {
    /// Any worker that can serve the request, as in a cold start.
    Worker,
    /// A worker that is below its concurrency limit.
    Slot,
    /// KV cache headroom.
    Headroom,
}

/// A compared worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The worker's ID.
    pub worker: WorkerId,
    /// The predicted cache hit, or 0 if coverage was ignored.
    pub predicted_tokens: u64,
    /// The unweighted tokens that the worker has to prefill before this request.
    pub queued_tokens: u64,
    /// The unweighted tokens that an average worker could compute while the request then still waits for a slot or for
    /// KV cache memory.
    pub waiting_tokens: u64,
    /// The terms of the score.
    pub terms: ScoreTerms,
    /// The sum of the terms. Lower is better.
    pub score: u64,
}

/// The costs of a request at one worker, in tokens. They include their weights, so their sum is the score.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScoreTerms {
    /// Tokens of other requests that the worker computes first.
    pub queued: u64,
    /// Prompt tokens that the worker has to prefill.
    pub uncached: u64,
    /// Cached tokens that the request evicts, each weighted by how recently it was used.
    pub evicted: u64,
    /// The delay to the worker's running requests: a fraction of the prefill for each decoding request, the time to
    /// read the contexts, and a fixed cost per request.
    pub delay: u64,
    /// The cost of [`Candidate::waiting_tokens`]. A wait for memory costs nothing if the whole pool is full.
    pub busy: u64,
    /// Tokens that an average worker could compute during a round trip to the worker's zone, or 0 for a local worker.
    pub distance: u64,
}

impl ScoreTerms {
    /// Returns the score.
    #[must_use]
    pub fn sum(&self) -> u64 {
        [
            self.queued,
            self.uncached,
            self.evicted,
            self.delay,
            self.busy,
            self.distance,
        ]
        .into_iter()
        .fold(0, u64::saturating_add)
    }
}

/// The predicted cache hit of a prompt at one worker, according to each source of coverage and combined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Prediction {
    /// The hit according to placements.
    pub placed_tokens: u64,
    /// The hit according to pending prompts.
    pub pending_tokens: u64,
    /// The hit according to KV events.
    pub stored: Reuse,
    /// Whether placements were ignored, because the KV events have passed the self-check.
    pub events_overrule: bool,
    /// Whether the result is an estimate from text.
    pub is_estimate: bool,
    /// The hit according to placements and KV events together: what the worker has already computed.
    pub settled_tokens: u64,
    /// The hit according to all three sources.
    pub claimed_tokens: u64,
    /// The part of `claimed_tokens` that is backed by KV events, and therefore not corrected by usage reports.
    pub known_tokens: u64,
    /// The final prediction: `claimed_tokens`, lowered if the worker's reports fell short of earlier estimates.
    pub tokens: u64,
    /// The hit that counts in the score. It is below `tokens` if blocks must be loaded from a slower tier, and above
    /// `tokens` if the evidence against a placement may be wrong.
    pub scored_tokens: u64,
}

/// What cache-aware routing would have done with a request that was routed in shadow mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shadow {
    /// The worker that would have been selected.
    pub worker: WorkerId,
    /// The predicted cache hit at that worker.
    pub predicted_tokens: u64,
    /// The predicted cache hit at the worker that was actually selected.
    pub selected_tokens: u64,
}

/// Why a worker was selected. The names appear in logs and in the header `x-covey-reason`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// A worker with a useful part of the prompt had the best score.
    CacheHit,
    /// A sampled worker had a better score than the holders.
    LessLoaded,
    /// No worker has a useful part of the prompt, so load decided.
    Load,
    /// It was the worker's turn.
    RoundRobin,
    /// Session affinity decided. With the `cache-aware` policy, it only breaks ties.
    Session,
    /// A gateway is unreachable, and it would select this worker for the prompt, too.
    Fallback,
    /// The workers with better scores had no KV cache headroom.
    Headroom,
    /// Some workers are reserved for low-usage tenants.
    Reserve,
    /// The gateway's zone was saturated or had no eligible worker, so the request went to another zone.
    Spillover,
    /// An embedding gateway chose the worker itself, or Envoy failed over to it.
    Imposed,
}

impl Reason {
    /// Returns the reason's name in snake case.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The result of a cache lookup. Only blocks at the *selected* worker make a hit. The names appear as metric labels and
/// in the header `x-covey-outcome`.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    strum::Display,
    strum::EnumCount,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum Outcome {
    /// The selected worker has at least one block of the prompt.
    Hit,
    /// Another eligible worker has at least one block, and the selected one has none.
    Miss,
    /// No worker has a block of the prompt.
    None,
    /// The prompt cannot be parsed, or only ineligible workers have blocks of it.
    Unscorable,
    /// The prompt is shorter than one block.
    TooShort,
    /// The index is stale, because the mesh thread is stalled or the replica has not been in sync yet.
    Stale,
    /// The session selected the worker.
    Sticky,
    /// Coverage is ignored, because of the policy or the routing mode.
    Off,
}

impl Outcome {
    /// Returns whether the decision was based on a coverage lookup.
    pub(crate) const fn is_of_lookup(self) -> bool {
        matches!(self, Self::Hit | Self::Miss | Self::None | Self::Unscorable)
    }

    /// Returns the outcome's name in snake case.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}
