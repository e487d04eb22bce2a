//! Selects a worker for a request, and records the decision.
//!
//! Not here: the decision itself ([`Covey::route`](covey::Covey::route)), sending the request.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use covey::fleet::Role;
use covey::policy::Policy;
use covey::router::Outcome;
use covey::{Choice, Hints, NoWorker, Prompt};
use covey_crdt::id::WorkerId;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use crate::app::gateway::Gateway;
use crate::config::Config;
use crate::http::request_id::RequestId;
use crate::telemetry::decisions::{Decided, Entry};
use crate::telemetry::trace::{self, Trace};

/// Number of lookups of the worker that has a response, and the pause between them. Placements reach other gateways within milliseconds.
const RESPONSE_LOOKUPS: u32 = 20;
const RESPONSE_PAUSE: Duration = Duration::from_millis(10);

/// A decision, for the client and the trace.
pub(crate) struct Decision {
    pub(crate) worker: WorkerId,
    pub(crate) outcome: Outcome,
    pub(crate) prompt_tokens: u64,
    pub(crate) predicted_tokens: u64,
    pub(crate) reason: &'static str,
    pub(crate) lookup_us: u64,
    pub(crate) entry: Option<Arc<Entry>>,
}

/// Returns the session of a request: a header, or the field `user` if the session decides.
pub(crate) fn session(config: &Config, headers: &HeaderMap, prompt: &Prompt) -> Option<u64> {
    let named = config
        .session_header
        .as_ref()
        .and_then(|name| headers.get(name))
        .filter(|value| !value.is_empty());
    let is_sticky = config.covey.policy == Policy::Sticky;
    named
        .map(|value| xxh3_64(value.as_bytes()))
        .or(prompt.user.filter(|_| is_sticky))
}

/// Returns the worker that has a stored response. Another gateway may have received the response a moment ago.
pub(crate) async fn holder(gateway: &Gateway, response: &str) -> Option<WorkerId> {
    for _ in 0..RESPONSE_LOOKUPS {
        if let Some(worker) = gateway.covey().holder_of_response(response) {
            return Some(worker);
        }
        sleep(RESPONSE_PAUSE).await;
    }
    None
}

/// Selects a worker and records the decision. Attempts count from 1.
pub(crate) fn select(
    gateway: &Gateway,
    id: &RequestId,
    prompt: &Arc<Prompt>,
    hints: &Hints<'_>,
    attempt: usize,
    waited: Duration,
    trace: &Trace,
) -> Result<(Choice, Decision), NoWorker> {
    let span = trace.route_span();
    let choice = span.in_scope(|| {
        let choice = gateway.covey().route(prompt, hints);
        // Without the worker that has the response, another one reports that it does not exist.
        if hints.only.is_none() {
            choice
        } else {
            choice.or_else(|_| {
                gateway.covey().route(
                    prompt,
                    &Hints {
                        only: None,
                        ..*hints
                    },
                )
            })
        }
    })?;
    let decision = record(gateway, id, prompt, &choice, attempt, waited);
    trace::record_decision(&span, &decision);
    Ok((choice, decision))
}

/// Records a decision.
pub(crate) fn record(
    gateway: &Gateway,
    id: &RequestId,
    prompt: &Prompt,
    choice: &Choice,
    attempt: usize,
    waited: Duration,
) -> Decision {
    let (routed, lookup_us) = (choice.routed(), choice.lookup_us());
    let is_unscorable = routed.outcome == Outcome::TooShort && !prompt.is_scorable;
    let outcome = if is_unscorable {
        Outcome::Unscorable
    } else {
        routed.outcome
    };
    let role = choice.worker().role;
    if role != Role::Decode {
        // Coverage does not affect the choice of a decode worker.
        gateway.counters().routed(outcome);
    }
    if let Some(shadow) = &routed.shadow {
        gateway
            .counters()
            .shadow(shadow.worker == routed.worker, shadow);
    }
    gateway.counters().lookup.record_us(lookup_us);
    let entry = gateway.decisions().store(|| Decided {
        request_id: id.clone(),
        attempt,
        by_tokens: prompt.token_count().is_some(),
        policy: gateway.plugin().policy(),
        reason: routed.reason,
        outcome,
        worker: routed.worker.clone(),
        role,
        prompt_tokens: routed.prompt_tokens,
        predicted_tokens: routed.predicted_tokens,
        queued_tokens: routed.queued_tokens,
        busy_tokens: routed.busy_tokens,
        waited,
        score: routed.score,
        runners_up: routed.runners_up.clone(),
        shadow: routed.shadow.clone(),
        version: routed.version,
        view_age: routed.view_age,
        lookup_us,
    });
    Decision {
        worker: routed.worker.clone(),
        outcome,
        prompt_tokens: routed.prompt_tokens,
        predicted_tokens: routed.predicted_tokens,
        reason: routed.reason.name(),
        lookup_us,
        entry,
    }
}
