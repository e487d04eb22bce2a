//! [`Decision`]: a selected worker with its reasons.

use std::time::Duration;

use covey_crdt::id::{ModelName, WorkerId};
use covey_prompt::RequestKind;

use super::policy::Policy;
use crate::index::{Reuse, Version};
use crate::prediction::{CheckState, MissEvidence};
use crate::workers::Role;

/// A selected worker with its reasons. It is plain data, so drivers can keep it for logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The selected worker.
    pub chosen: Candidate,
    /// The part of the request that it computes.
    pub role: Role,
    /// The model or adapter whose workers were compared.
    pub model: ModelName,
    /// The other compared workers.
    pub runners_up: Vec<Candidate>,
    /// The policy.
    pub policy: Policy,
    /// Why the worker has won.
    pub reason: Reason,
    /// Result of the lookup.
    pub outcome: Outcome,
    /// Length of the prompt in tokens. For text, it is an estimate.
    pub prompt_tokens: u64,
    /// How the cached tokens of the selected worker were predicted.
    pub prediction: Prediction,
    /// Where its prompt was computed before; `None` without a lookup.
    pub miss_evidence: Option<MissEvidence>,
    /// Class of the request.
    pub kind: RequestKind,
    /// Result of the self-check for this class; `None` if the engine's tokens of this request are unknown.
    pub check: Option<CheckState>,
    /// The selection of the mesh, in the routing mode `shadow`.
    pub shadow: Option<Shadow>,
    /// Number of the attempt, from 1.
    pub attempt: u32,
    /// Time for which the request has waited in the gateway.
    pub waited: Duration,
    /// What it has waited for last.
    pub waited_for: Option<Wait>,
    /// The part of the prompt that many conversations share, in tokens.
    pub shared_tokens: u64,
    /// Version of the index.
    pub version: Version,
    /// Age of the index.
    pub index_age: Duration,
    /// Time for hashing, lookup and selection, in microseconds.
    pub lookup_us: u64,
}

/// What a request waits for in a gateway. The names appear in `covey explain` and as metric labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Wait {
    /// A worker that can serve it, as in a cold start.
    Worker,
    /// A slot of an engine.
    Slot,
    /// KV cache headroom.
    Headroom,
}

/// A compared worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Its ID.
    pub worker: WorkerId,
    /// Predicted cached tokens of the prompt; 0 if coverage was ignored.
    pub predicted_tokens: u64,
    /// Queued tokens that it has not computed yet, without a weight.
    pub queued_tokens: u64,
    /// The terms of the score.
    pub terms: ScoreTerms,
    /// Sum of the terms. Lower is better.
    pub score: u64,
}

/// The costs of a request at one worker, in tokens. They include their weights, so their sum is the score.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScoreTerms {
    /// Tokens of other requests that the worker computes first.
    pub queued: u64,
    /// Tokens of the prompt that it has to compute.
    pub uncached: u64,
    /// Cached tokens that the request evicts, each weighted by how recently it was used.
    pub evicted: u64,
    /// Delay of the worker's running requests: a part of the prefill for each one that decodes, the time
    /// for reading their contexts, and 128 tokens for each request.
    pub delay: u64,
    /// Tokens that an average worker could compute while the request waits for a slot.
    pub busy: u64,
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
        ]
        .into_iter()
        .fold(0, u64::saturating_add)
    }
}

/// The cached tokens of a prompt at one worker: by each source, and combined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Prediction {
    /// By placements.
    pub placed_tokens: u64,
    /// By pending prompts.
    pub pending_tokens: u64,
    /// By KV events.
    pub stored: Reuse,
    /// Whether placements were ignored, because the events are proven.
    pub events_overrule: bool,
    /// Whether the result is an estimate from text.
    pub is_estimate: bool,
    /// By placements and events together.
    pub settled_tokens: u64,
    /// By all three sources.
    pub claimed_tokens: u64,
    /// The part of `claimed_tokens` that reports do not correct, because it comes from events.
    pub known_tokens: u64,
    /// The result: `claimed_tokens`, lowered if the worker has reported fewer than earlier estimates.
    pub tokens: u64,
    /// The number in the score: the result without the cost of loading it from other tiers. It exceeds the result if
    /// the reason for ignoring coverage can be an error.
    pub scored_tokens: u64,
}

/// The worker that the mesh would select, in a decision that ignores the mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shadow {
    /// The worker.
    pub worker: WorkerId,
    /// Its predicted cached tokens.
    pub predicted_tokens: u64,
    /// Predicted cached tokens of the worker that was selected instead.
    pub selected_tokens: u64,
}

/// Why a worker has won. The names appear in logs and in the header `x-covey-reason`.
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
    /// The session decided. With `cache-aware`, only between equally good workers.
    Session,
    /// A gateway is unreachable, and it would select this worker for the prompt, too.
    Fallback,
    /// The workers with better scores had no room in their caches.
    Headroom,
    /// Some workers are reserved for API keys with little work.
    Reserve,
}

impl Reason {
    /// Returns the name.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Result of a lookup. It describes the selected worker: a cache hit needs a worker that has a block *and* was
/// selected. The names are metric labels and values of the header `x-covey-outcome`.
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
    /// The prompt cannot be read, or only workers that are not eligible have blocks of it.
    Unscorable,
    /// The prompt has no whole block.
    TooShort,
    /// The index is stale: the mesh thread does not run, or the replica has not been complete since its start.
    Stale,
    /// The clock of this gateway is wrong. Coverage was used as last received.
    Clock,
    /// The session selected the worker.
    Sticky,
    /// Coverage is ignored, because of the policy or the routing mode.
    Off,
}

impl Outcome {
    /// Returns whether the decision has used the coverage.
    pub(crate) const fn is_of_lookup(self) -> bool {
        matches!(
            self,
            Self::Hit | Self::Miss | Self::None | Self::Unscorable | Self::Clock
        )
    }

    /// Returns the name.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}
