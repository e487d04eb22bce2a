//! The JSON representation of routing decisions, which the admin port serves and `covey explain` reads. Unknown fields
//! are ignored, so the two can run different versions.
//!
//! Cache predictions have three sources: *placements* (prompts that a worker accepted earlier), *pending prompts*
//! (requests still in flight) and the engine's *KV events*. Events take precedence once a *self-check* confirms that
//! they match the gateway's tokenization.

use std::time::Duration;

use covey_router::Candidate;
use covey_router::index::Version;
use covey_router::prediction::CheckState;
use serde::{Deserialize, Serialize};

use crate::telemetry::attempt::Attempt;

/// A worker that the router considered, with its score breakdown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CandidateView {
    /// The worker's ID.
    pub worker: String,
    /// Prompt tokens that the worker was predicted to have cached.
    pub predicted_tokens: u64,
    /// Tokens that the worker must prefill before it can start on this prompt.
    pub queued_tokens: u64,
    /// Prompt tokens that the worker has to compute.
    #[serde(default)]
    pub uncached_tokens: u64,
    /// Cached tokens that the request evicts, each weighted by how recently it was used.
    #[serde(default)]
    pub evicted_tokens: u64,
    /// The delay that this prefill would impose on the worker's running requests, in tokens.
    #[serde(default)]
    pub delay_tokens: u64,
    /// The cost of waiting for a slot or for KV cache memory, in tokens.
    #[serde(default)]
    pub busy_tokens: u64,
    /// The round trip to the worker's zone, in tokens. `None` for a worker in the gateway's own zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub distance_tokens: Option<u64>,
    /// The request's cost on this worker: the sum of the weighted terms above. The lowest score wins.
    pub score: u64,
}

/// How much of the prompt the selected worker has cached, according to each source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcesView {
    /// Cached tokens according to placements.
    pub placed_tokens: u64,
    /// Cached tokens according to pending prompts.
    pub pending_tokens: u64,
    /// Cached tokens according to KV events.
    pub event_tokens: u64,
    /// Attention groups and memory tiers that hold less of the prompt than the worker as a whole, such as `sliding
    /// window: 1,024 of 8,192 tokens`.
    #[serde(default)]
    pub limits: Vec<String>,
    /// Why the worker's KV events are unusable, and how to fix that.
    #[serde(default)]
    pub unknown_rule: Option<String>,
    /// Whether placements were ignored in favor of verified KV events.
    pub events_overrule: bool,
    /// Tokens subtracted from the prediction because the worker has been reporting fewer cache hits than predicted.
    pub lowered_tokens: u64,
    /// The request kind, such as `chat`. Each kind has a separate self-check.
    pub kind: String,
    /// `passed`, `failed` or `unchecked`, or `None` if the request could not be tokenized.
    pub self_check: Option<String>,
    /// Likely cause of a failed self-check.
    pub cause: Option<String>,
}

/// The worker that cache-aware routing would have selected in shadow mode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShadowView {
    /// The worker's ID.
    pub worker: String,
    /// Prompt tokens that this worker was predicted to have cached.
    pub predicted_tokens: u64,
    /// Prompt tokens that the selected worker was predicted to have cached.
    pub selected_tokens: u64,
}

/// Version of the index that was used for the decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexVersion {
    /// Counts the replica IDs that this gateway has used, starting at 1.
    pub replica_id: u64,
    /// Number of changes applied under this replica ID.
    pub changes: u64,
    /// Milliseconds since the mesh thread last ran.
    pub age_ms: u64,
}

/// The progress or result of the worker's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseView {
    /// `waiting`, `responding`, `completed`, `aborted` (by the client), `failed`, `refused`, or `unread` (complete, but
    /// the gateway could not read all of it).
    pub state: String,
    /// The failure reason, if the state is `failed`.
    pub fault: Option<String>,
    /// The worker's HTTP status, if the state is `refused`.
    pub status: Option<u16>,
    /// Milliseconds from the decision to the first token, or to the whole response if it is not streamed.
    pub ttft_ms: Option<u64>,
    /// Prompt tokens that the worker reported.
    pub reported_prompt_tokens: Option<u64>,
    /// Cached prompt tokens that the worker reported.
    pub reported_cached_tokens: Option<u64>,
}

/// A routing decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionView {
    /// The request's `x-request-id`.
    pub request_id: String,
    /// The gateway that made the decision. Set only in reports that span several gateways.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    /// The attempt number, starting at 1. Each attempt uses a different worker.
    pub attempt: usize,
    /// When the decision was made, as Unix time in milliseconds on the gateway's clock.
    pub unix_ms: u64,
    /// Time since the decision, in milliseconds.
    pub age_ms: u64,
    /// The routing policy.
    pub policy: String,
    /// Why the worker was selected.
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
    /// What the request was queued for: an engine `slot`, KV cache headroom (`headroom`) or a healthy `worker`.
    #[serde(default)]
    pub waited_for: Option<String>,
    /// The selected worker.
    pub chosen: CandidateView,
    /// The selected worker's zone, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Whether the selected worker is in another zone than the gateway.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_remote: bool,
    /// The part of the request that this worker processes: `both` for all of it, `prefill` or `decode`.
    #[serde(default)]
    pub role: String,
    /// The other workers that were compared.
    pub runners_up: Vec<CandidateView>,
    /// The cache-aware choice, in shadow mode only.
    #[serde(default)]
    pub shadow: Option<ShadowView>,
    /// The index version that the lookup used.
    pub view: IndexVersion,
    /// Time for hashing, lookup and selection, in microseconds.
    pub lookup_us: u64,
    /// Result of the request.
    pub response: ResponseView,
}

/// Response of `/decisions` and `/decisions/ID`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionsReport {
    /// Name of the gateway.
    pub gateway: String,
    /// Decisions, oldest first. A request has one for each worker that was tried.
    pub decisions: Vec<DecisionView>,
    /// The requests with this ID that are still waiting for a worker.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub queued: Vec<QueuedView>,
    /// What the clients of the finished requests with this ID got, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub results: Vec<ResultView>,
    /// The gateways that could not be searched for this ID.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered: Vec<String>,
}

/// What a client got, as the admin port serves it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResultView {
    /// The request's `x-request-id`.
    pub request_id: String,
    /// The gateway that received the request.
    pub gateway: String,
    /// When the request arrived, as Unix time in milliseconds on that gateway's clock.
    pub unix_ms: u64,
    /// The name of the request's API key.
    pub tenant: Option<String>,
    /// The requested model, after resolving aliases. `None` if the request names none, or was rejected unread.
    pub model: Option<String>,
    /// The HTTP status that was sent. `None` if the client left before that. A stream can fail after status 200.
    pub status: Option<u16>,
    /// What went wrong, such as `no_worker`. `None` for a complete response.
    pub error: Option<String>,
    /// The meaning of `error`, if that is one of the gateway's own error codes.
    pub message: Option<String>,
    /// The number of workers that were tried.
    pub attempts: usize,
    /// The time from arrival to the end of the response, in milliseconds.
    pub duration_ms: u64,
    /// The time from arrival to the first token of a stream, in milliseconds.
    pub ttft_ms: Option<u64>,
    /// The length of the output.
    pub output_tokens: Option<u64>,
}

/// A request that is waiting in a gateway's queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedView {
    /// The request's `x-request-id`.
    pub request_id: String,
    /// The gateway that holds the request.
    pub gateway: String,
    /// How long the request has waited so far.
    pub queue_ms: u64,
    /// How many requests for the same model have waited longer at this gateway. Fair queueing may reorder them.
    pub older_requests: usize,
}

fn candidate_view(candidate: &Candidate) -> CandidateView {
    CandidateView {
        worker: candidate.worker.to_string(),
        predicted_tokens: candidate.predicted_tokens,
        queued_tokens: candidate.terms.queued,
        uncached_tokens: candidate.terms.uncached,
        evicted_tokens: candidate.terms.evicted,
        delay_tokens: candidate.terms.delay,
        busy_tokens: candidate.terms.busy,
        distance_tokens: Some(candidate.terms.distance).filter(|tokens| *tokens > 0),
        score: candidate.score,
    }
}

/// Describes an attempt's routing decision and the current state of its response.
pub(super) fn decision_view(attempt: &Attempt) -> DecisionView {
    let decision = &attempt.decision;
    let Version {
        replica_id,
        changes,
    } = decision.version;
    let looked_up_by = if decision.prediction.is_estimate {
        "bytes"
    } else {
        "tokens"
    };

    DecisionView {
        request_id: attempt.request_id.to_string(),
        gateway: None,
        attempt: decision.attempt as usize,
        unix_ms: attempt.unix_ms,
        age_ms: millis(attempt.started.elapsed()),
        policy: decision.policy.name().to_owned(),
        reason: decision.reason.name().to_owned(),
        outcome: decision.outcome.name().to_owned(),
        looked_up_by: looked_up_by.to_owned(),
        sources: sources(attempt),
        prompt_tokens: decision.prompt_tokens,
        queue_ms: millis(decision.waited),
        waited_for: decision
            .waited_for
            .map(|wait| <&str>::from(wait).to_owned()),
        chosen: candidate_view(&decision.chosen),
        zone: decision.zone.as_ref().map(ToString::to_string),
        is_remote: decision.is_remote,
        role: decision.role.name().to_owned(),
        runners_up: decision.runners_up.iter().map(candidate_view).collect(),
        shadow: decision.shadow.as_ref().map(|shadow| ShadowView {
            worker: shadow.worker.to_string(),
            predicted_tokens: shadow.predicted_tokens,
            selected_tokens: shadow.selected_tokens,
        }),
        view: IndexVersion {
            replica_id,
            changes,
            age_ms: millis(decision.index_age),
        },
        lookup_us: covey_router::micros(decision.lookup_time),
        response: response(attempt),
    }
}

/// Breaks down the selected worker's cache prediction by source.
fn sources(attempt: &Attempt) -> SourcesView {
    let prediction = &attempt.decision.prediction;
    let check = attempt.decision.check;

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

/// Describes the worker's response so far.
pub(super) fn response(attempt: &Attempt) -> ResponseView {
    let first_token = attempt.first_token.get();
    let result = attempt.result.get();
    let usage = result.and_then(|result| result.usage);

    let state = match attempt.ending() {
        Some(ending) => ending,
        None if first_token.is_some() => "responding",
        None => "waiting",
    };
    let refusal = result.filter(|result| result.is_refusal());

    ResponseView {
        state: state.to_owned(),
        fault: result
            .and_then(|result| result.fault)
            .map(|fault| fault.name().to_owned()),
        status: refusal.and_then(|result| result.status),
        ttft_ms: first_token.map(|at| millis(*at - attempt.started)),
        reported_prompt_tokens: usage.map(|usage| usage.prompt_tokens),
        reported_cached_tokens: usage.and_then(|usage| usage.cached_tokens),
    }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
