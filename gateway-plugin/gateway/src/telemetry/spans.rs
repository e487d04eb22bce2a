//! The tracing spans for a request.
//!
//! The root span, `request`, has the children `receive` and `render`. Each worker tried adds `route` (containing
//! `lookup` and `policy`), `first_byte` and `response`.
//!
//! All spans use the target `covey::decision` at debug level. Setting `log.filter = "info,covey::decision=debug"` logs
//! them, and the `otel` feature exports them as traces. A disabled span costs one atomic load.

use axum::http::HeaderMap;
use covey::End;
use covey_crdt::id::WorkerId;
use covey_router::Decision;
use tracing::field::{Empty, display};
use tracing::{Span, debug_span};

use super::DECISION_TARGET;
use super::summary::Summary;
use crate::http::fault::Fault;

/// A request's root span, and the factory for its child spans.
#[derive(Debug)]
pub(crate) struct Spans {
    request: Span,
}

impl Spans {
    /// Starts the root span. If the client sent a `traceparent` header, the span joins that trace.
    pub(crate) fn new(route: &'static str, headers: &HeaderMap) -> Self {
        let request = debug_span!(
            target: DECISION_TARGET, parent: None, "request", otel.kind = "server", otel.status_code = Empty,
            http.route = route, http.response.status_code = Empty, traceparent = Empty,
            covey.worker = Empty, covey.zone = Empty, covey.outcome = Empty, covey.reason = Empty,
            covey.prompt_tokens = Empty, covey.predicted_tokens = Empty, covey.reported_tokens = Empty,
            covey.fault = Empty, covey.end = Empty,
        );
        if !request.is_disabled() {
            set_parent(&request, headers);
        }
        Self { request }
    }

    /// Starts the span for receiving the request body.
    pub(crate) fn receive(&self) -> Span {
        debug_span!(target: DECISION_TARGET, parent: &self.request, "receive", covey.body_bytes = Empty)
    }

    /// Starts the span for rendering and hashing the prompt.
    pub(crate) fn render(&self) -> Span {
        debug_span!(target: DECISION_TARGET, parent: &self.request, "render")
    }

    /// Starts the span for worker selection. Enter it to make the router's spans its children. Never enter the root
    /// span, because OpenTelemetry treats exiting a span as its end.
    pub(crate) fn route(&self) -> Span {
        debug_span!(
            target: DECISION_TARGET, parent: &self.request, "route", covey.worker = Empty, covey.outcome = Empty,
            covey.reason = Empty, covey.prompt_tokens = Empty, covey.predicted_tokens = Empty,
            covey.score.queued = Empty, covey.score.uncached = Empty, covey.score.evicted = Empty,
            covey.score.delay = Empty, covey.score.busy = Empty, covey.score.distance = Empty, covey.zone = Empty,
        )
    }

    /// Starts the span for waiting until a worker sends the first output or fails.
    pub(crate) fn first_byte(&self, worker: &WorkerId) -> Span {
        debug_span!(
            target: DECISION_TARGET, parent: &self.request, "first_byte", otel.kind = "client",
            otel.status_code = Empty, covey.worker = %worker, covey.fault = Empty,
        )
    }

    /// Starts the span for the rest of the response.
    pub(crate) fn response(&self) -> Span {
        debug_span!(target: DECISION_TARGET, parent: &self.request, "response", otel.status_code = Empty, covey.fault = Empty)
    }

    /// Records the request's final routing decision, status and cache usage on the root span.
    pub(super) fn end(&self, summary: &Summary<'_>) {
        let span = &self.request;
        if span.is_disabled() {
            return;
        }

        if let Some(attempt) = summary.generating {
            let mut decision = Decision::clone(&attempt.decision);
            // With prefill/decode disaggregation, the cache hit happens on the prefill worker.
            let prefill = &summary.prefill.unwrap_or(attempt).decision;
            decision.outcome = prefill.outcome;
            decision.chosen.predicted_tokens = prefill.chosen.predicted_tokens;
            record_decision(span, &decision);
        }

        if let Some(attempt) = summary.generating
            && attempt.first_token.get().is_some()
            && let Some(result) = attempt.result.get()
        {
            // The client received a complete response, even if the gateway could not decode it.
            let state = if result.end == End::Completed {
                "completed"
            } else {
                result.state()
            };
            span.record("covey.end", state);
        }

        if let Some(fault) = summary.fault {
            span.record("covey.fault", fault.name());
        }
        if summary.status >= 500 {
            span.record("otel.status_code", "ERROR");
        }
        if let Some(tokens) = summary.tokens.cached {
            span.record("covey.reported_tokens", signed(tokens));
        }
        if let Some((status, _)) = summary.details.responded {
            span.record("http.response.status_code", i64::from(status));
        }
    }
}

/// Records the selected worker, its cache prediction and its score terms on a span.
pub(crate) fn record_decision(span: &Span, decision: &Decision) {
    if span.is_disabled() {
        return;
    }

    span.record("covey.worker", display(&decision.chosen.worker));
    span.record("covey.outcome", decision.outcome.name());
    span.record("covey.reason", decision.reason.name());
    span.record("covey.prompt_tokens", signed(decision.prompt_tokens));
    span.record(
        "covey.predicted_tokens",
        signed(decision.chosen.predicted_tokens),
    );

    let terms = &decision.chosen.terms;
    span.record("covey.score.queued", signed(terms.queued));
    span.record("covey.score.uncached", signed(terms.uncached));
    span.record("covey.score.evicted", signed(terms.evicted));
    span.record("covey.score.delay", signed(terms.delay));
    span.record("covey.score.busy", signed(terms.busy));

    if let Some(zone) = &decision.zone {
        span.record("covey.zone", zone.as_str());
        span.record("covey.score.distance", signed(terms.distance));
    }
}

/// Records the size of the request body, and ends the span for receiving it.
pub(crate) fn end_receive(span: Span, bytes: usize) {
    span.record("covey.body_bytes", signed(bytes as u64));
}

/// Records a failure in a span.
pub(crate) fn record_failure(span: &Span, fault: Fault) {
    span.record("covey.fault", fault.name());
    span.record("otel.status_code", "ERROR");
}

/// Converts a count to `i64`. OpenTelemetry has no unsigned integers and would export a `u64` as a string.
fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(feature = "otel")]
fn set_parent(request: &Span, headers: &HeaderMap) {
    crate::telemetry::otel::set_parent(request, headers);
}

/// Records the client's `traceparent` as a plain field, because this build has no exporter to link the traces.
#[cfg(not(feature = "otel"))]
fn set_parent(request: &Span, headers: &HeaderMap) {
    if let Some(text) = headers
        .get("traceparent")
        .and_then(|value| value.to_str().ok())
    {
        request.record("traceparent", text);
    }
}
