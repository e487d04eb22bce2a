//! Spans of a request: `request` with the children `receive`, `render`, and for each tried worker `route` (with
//! `lookup` and `policy`), `first_byte` and `answer`. Their target is `covey::decision`, their level is debug. With the
//! setting `log.filter = "info,covey::decision=debug"`, each span is a log line. With the feature `otel`, they are sent
//! as traces.
//!
//! A span without a subscriber costs one atomic load.

use axum::http::HeaderMap;
use covey_crdt::id::WorkerId;
use covey_router::Decision;
use tracing::field::{Empty, display};
use tracing::{Span, debug_span};

use super::DECISION_TARGET;
use super::attempt::{Attempt, Ending};
use super::summary::Summary;
use crate::http::fault::Fault;

/// The span of one request, from which those of its stages start.
#[derive(Debug)]
pub(crate) struct Spans {
    request: Span,
}

impl Spans {
    /// Starts the span of a request. If the client sent a `traceparent`, the span belongs to its trace.
    pub(crate) fn new(route: &'static str, headers: &HeaderMap) -> Self {
        let request = debug_span!(
            target: DECISION_TARGET, parent: None, "request", otel.kind = "server", otel.status_code = Empty,
            http.route = route, http.response.status_code = Empty, traceparent = Empty,
            covey.worker = Empty, covey.outcome = Empty, covey.reason = Empty,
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

    /// Starts the span for selecting a worker. Spans inside the decision become its children if it is entered. The span
    /// of the request must not be entered: for OpenTelemetry, a span ends when it is exited.
    pub(crate) fn route(&self) -> Span {
        debug_span!(
            target: DECISION_TARGET, parent: &self.request, "route", covey.worker = Empty, covey.outcome = Empty,
            covey.reason = Empty, covey.prompt_tokens = Empty, covey.predicted_tokens = Empty,
            covey.score.queued = Empty, covey.score.uncached = Empty, covey.score.evicted = Empty,
            covey.score.delay = Empty, covey.score.busy = Empty,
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
    pub(crate) fn answer(&self) -> Span {
        debug_span!(target: DECISION_TARGET, parent: &self.request, "response", otel.status_code = Empty, covey.fault = Empty)
    }

    /// Adds the result to the span of the request.
    pub(super) fn end(&self, summary: &Summary<'_>) {
        let span = &self.request;
        if span.is_disabled() {
            return;
        }
        if let Some(attempt) = summary.generating {
            let mut decision = Decision::clone(&attempt.decision);
            // The cache of the prefill worker is the one that counts.
            let computing = &summary.prefill.unwrap_or(attempt).decision;
            (decision.outcome, decision.chosen.predicted_tokens) =
                (computing.outcome, computing.chosen.predicted_tokens);
            record_decision(span, &decision);
        }
        let started = summary
            .generating
            .filter(|attempt| attempt.first_token.get().is_some());
        let end = started.and_then(Attempt::ending).map(|ending| {
            if ending == Ending::Unread {
                Ending::Completed
            } else {
                ending
            }
        });
        let texts = [
            ("covey.end", end.map(Ending::name)),
            ("covey.fault", summary.fault.map(Fault::name)),
            (
                "otel.status_code",
                (summary.status >= 500).then_some("ERROR"),
            ),
        ];
        for (field, text) in texts.into_iter().filter(|(_, text)| text.is_some()) {
            span.record(field, text);
        }
        if let Some(tokens) = summary.tokens.cached {
            span.record("covey.reported_tokens", signed(tokens));
        }
        if let Some((status, _)) = summary.facts.responded {
            span.record("http.response.status_code", i64::from(status));
        }
    }
}

/// Records the selected worker in a span.
pub(crate) fn record_decision(span: &Span, decision: &Decision) {
    if !span.is_disabled() {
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

/// Converts a number for OpenTelemetry, which has only signed ones and would convert others to text.
fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(feature = "otel")]
fn set_parent(request: &Span, headers: &HeaderMap) {
    crate::telemetry::otel::set_parent(request, headers);
}

/// Records the client's trace as a field, because there is no exporter that could connect the traces.
#[cfg(not(feature = "otel"))]
fn set_parent(request: &Span, headers: &HeaderMap) {
    if let Some(text) = headers
        .get("traceparent")
        .and_then(|value| value.to_str().ok())
    {
        request.record("traceparent", text);
    }
}
