//! JSON form of a decision. The admin port returns it, and `covey explain` reads it. Unknown fields are ignored, so
//! that both can have different versions.

use std::time::Duration;

use covey_router::Candidate;
use covey_router::fleet::{CheckState, ModelCard};
use covey_router::index::Version;
use serde::{Deserialize, Serialize};

use crate::telemetry::attempt::{Attempt, Ending};

/// A worker that was compared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CandidateView {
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
    /// Cost of the request at this worker; the lowest wins. It is the sum of the five terms before it, which include
    /// their weights.
    pub score: u64,
}

/// The cached tokens of the prompt at the selected worker, by each source of coverage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcesView {
    /// By placements.
    pub placed_tokens: u64,
    /// By pending prompts.
    pub pending_tokens: u64,
    /// By KV events.
    pub event_tokens: u64,
    /// The lanes and tiers that have less of the prompt than the worker as a whole, such as
    /// `sliding window: 1,024 of 8,192 tokens`.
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
pub struct ShadowView {
    /// ID of the worker.
    pub worker: String,
    /// Prompt tokens that this worker was predicted to have cached.
    pub predicted_tokens: u64,
    /// Prompt tokens that the selected worker was predicted to have cached.
    pub selected_tokens: u64,
}

/// Version of the index that was used for the decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexVersion {
    /// Number of the replica ID of the gateway's mesh member, from 1.
    pub replica_id: u64,
    /// Number of changes applied under this replica ID.
    pub changes: u64,
    /// Time since the last turn of the mesh thread, in milliseconds.
    pub age_ms: u64,
}

/// Result of the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseView {
    /// `waiting`, `responding`, `completed`, `aborted` (by the client), `failed`, `refused`, or `unread` (complete, but
    /// the gateway could not read all of it).
    pub state: String,
    /// Kind of failure in state `failed`.
    pub fault: Option<String>,
    /// Status code of the worker in state `refused`.
    pub status: Option<u16>,
    /// Time from the decision to the first part of the response, in milliseconds. A response that is not streamed has
    /// one part.
    pub ttft_ms: Option<u64>,
    /// Prompt tokens that the worker reported.
    pub reported_prompt_tokens: Option<u64>,
    /// Cached prompt tokens that the worker reported.
    pub reported_cached_tokens: Option<u64>,
}

/// A routing decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionView {
    /// ID of the request.
    pub request_id: String,
    /// Name of the gateway that has decided. Only reports of several gateways have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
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
    pub sources: SourcesView,
    /// Length of the prompt in tokens.
    pub prompt_tokens: u64,
    /// Time in the gateway's queue, in milliseconds.
    #[serde(default)]
    pub queue_ms: u64,
    /// What it has waited for: `slot`, `room` or `worker`.
    #[serde(default)]
    pub waited_for: Option<String>,
    /// The selected worker.
    pub chosen: CandidateView,
    /// The part of the request that this worker processes: `both` for all of it, `prefill` or `decode`.
    #[serde(default)]
    pub role: String,
    /// The other workers that were compared.
    pub runners_up: Vec<CandidateView>,
    /// The choice of the mesh, if it is only reported.
    #[serde(default)]
    pub shadow: Option<ShadowView>,
    /// Version of the index.
    pub view: IndexVersion,
    /// Time for hashing, lookup and selection, in microseconds.
    pub lookup_us: u64,
    /// Result of the request.
    pub response: ResponseView,
}

/// Response of `/decisions` and `/decisions/ID`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionsReport {
    /// Name of the gateway.
    pub gateway: String,
    /// Decisions, oldest first. A request has one for each worker that was tried.
    pub decisions: Vec<DecisionView>,
}

/// A line in the list of requests.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RequestRow {
    pub(crate) gateway: String,
    id: String,
    pub(crate) unix_ms: u64,
    model: String,
    tenant: Option<String>,
    worker: String,
    /// `None` while it is in flight.
    ending: Option<String>,
    prompt_tokens: u64,
    cached_tokens: Option<u64>,
    queue_ms: u64,
    /// From the end of that wait.
    ttft_ms: Option<u64>,
    /// Time for which its client has seen nothing.
    pub(crate) silence_ms: u64,
    reason: String,
}

impl RequestRow {
    pub(super) fn of(gateway: &str, attempt: &Attempt) -> Self {
        let (decision, response) = (&attempt.decision, response(attempt));
        Self {
            gateway: gateway.to_owned(),
            id: attempt.request_id.to_string(),
            unix_ms: attempt.unix_ms,
            model: ModelCard::base(&decision.model).id(),
            tenant: attempt.key.as_deref().map(str::to_owned),
            worker: decision.chosen.worker.to_string(),
            ending: attempt.ending().map(|it| it.name().to_owned()),
            prompt_tokens: response
                .reported_prompt_tokens
                .unwrap_or(decision.prompt_tokens),
            cached_tokens: response.reported_cached_tokens,
            queue_ms: millis(decision.waited),
            ttft_ms: response.ttft_ms,
            silence_ms: millis(attempt.silence()),
            reason: decision.reason.name().to_owned(),
        }
    }
}

/// Returns the present state of an attempt.
pub(super) fn of(attempt: &Attempt) -> DecisionView {
    let decided = &attempt.decision;
    let view = |candidate: &Candidate| CandidateView {
        worker: candidate.worker.to_string(),
        predicted_tokens: candidate.predicted_tokens,
        queued_tokens: candidate.terms.queued,
        uncached_tokens: candidate.terms.uncached,
        evicted_tokens: candidate.terms.evicted,
        delay_tokens: candidate.terms.delay,
        busy_tokens: candidate.terms.busy,
        score: candidate.score,
    };
    let Version {
        replica_id,
        changes,
    } = decided.version;
    DecisionView {
        request_id: attempt.request_id.to_string(),
        gateway: None,
        attempt: decided.attempt as usize,
        unix_ms: attempt.unix_ms,
        age_ms: millis(attempt.started.elapsed()),
        policy: decided.policy.name().to_owned(),
        reason: decided.reason.name().to_owned(),
        outcome: decided.outcome.name().to_owned(),
        looked_up_by: if decided.prediction.is_estimate {
            "bytes"
        } else {
            "tokens"
        }
        .to_owned(),
        sources: sources(attempt),
        prompt_tokens: decided.prompt_tokens,
        queue_ms: millis(decided.waited),
        waited_for: decided.waited_for.map(|wait| <&str>::from(wait).to_owned()),
        chosen: view(&decided.chosen),
        role: decided.role.name().to_owned(),
        runners_up: decided.runners_up.iter().map(view).collect(),
        shadow: decided.shadow.as_ref().map(|shadow| ShadowView {
            worker: shadow.worker.to_string(),
            predicted_tokens: shadow.predicted_tokens,
            selected_tokens: shadow.selected_tokens,
        }),
        view: IndexVersion {
            replica_id,
            changes,
            age_ms: millis(decided.view_age),
        },
        lookup_us: decided.lookup_us,
        response: response(attempt),
    }
}

fn sources(attempt: &Attempt) -> SourcesView {
    let (prediction, check) = (&attempt.decision.prediction, attempt.decision.check);
    SourcesView {
        placed_tokens: prediction.placed_tokens,
        pending_tokens: prediction.pending_tokens,
        event_tokens: prediction.stored.tokens,
        limits: prediction
            .stored
            .limits()
            .map(|limit| limit.to_string())
            .collect(),
        unknown_rule: prediction
            .stored
            .unknown
            .map(|unknown| unknown.advice().to_owned()),
        events_overrule: prediction.events_overrule,
        lowered_tokens: prediction.claimed_tokens - prediction.tokens,
        kind: attempt.decision.kind.to_string(),
        self_check: check.map(|check| check.name().to_owned()),
        cause: check
            .and_then(CheckState::cause)
            .map(|cause| cause.to_string()),
    }
}

fn response(attempt: &Attempt) -> ResponseView {
    let (first_token, result) = (attempt.first_token.get(), attempt.result.get());
    let (ending, usage) = (attempt.ending(), result.and_then(|result| result.usage));
    let pending = first_token.map_or("waiting", |_| "responding");
    ResponseView {
        state: ending.map_or(pending, Ending::name).to_owned(),
        fault: ending
            .and_then(Ending::fault)
            .map(|fault| fault.name().to_owned()),
        status: result.and_then(|result| result.status.filter(|_| result.ending.is_refusal())),
        ttft_ms: first_token.map(|at| millis(*at - attempt.started)),
        reported_prompt_tokens: usage.map(|usage| usage.prompt_tokens),
        reported_cached_tokens: usage.and_then(|usage| usage.cached_tokens),
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
