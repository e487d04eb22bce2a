//! Spans of a request: `request` with the children `receive`, `render`, and for each tried worker `route` (with `lookup` and
//! `policy`), `first_byte` and `answer`. Their target is `covey::decision`, their level is debug. With the setting
//! `log.filter = "info,covey::decision=debug"`, each span is a log line. With the feature `otel`, they are sent as traces.
//!
//! Not here: the spans inside a decision (`plugin::spans`), the export (`otel`). A span without a subscriber costs one atomic load.

use axum::http::HeaderMap;
use covey_crdt::id::WorkerId;
use tracing::field::{Empty, display};
use tracing::{Span, debug_span};

use crate::http::fault::Fault;
use covey::Decision;
use covey::router::End;

/// Target of all spans of decisions.
pub(crate) const DECISION_TARGET: &str = "covey::decision";

/// Trace of one request. Clones share the span of the request, which ends with the last of them.
#[derive(Clone, Debug)]
pub(crate) struct Trace {
    request: Span,
}

impl Trace {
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
    pub(crate) fn receive_span(&self) -> Span {
        debug_span!(target: DECISION_TARGET, parent: &self.request, "receive", covey.body_bytes = Empty)
    }

    /// Starts the span for rendering and hashing the prompt.
    pub(crate) fn render_span(&self) -> Span {
        debug_span!(target: DECISION_TARGET, parent: &self.request, "render")
    }

    /// Starts the span for selecting a worker. Spans inside the decision become its children if it is entered. The span of the
    /// request must not be entered: for OpenTelemetry, a span ends when it is exited.
    pub(crate) fn route_span(&self) -> Span {
        debug_span!(
            target: DECISION_TARGET, parent: &self.request, "route", covey.worker = Empty, covey.outcome = Empty,
            covey.reason = Empty, covey.prompt_tokens = Empty, covey.predicted_tokens = Empty,
            covey.score.queued = Empty, covey.score.uncached = Empty, covey.score.evicted = Empty,
            covey.score.delay = Empty, covey.score.busy = Empty,
        )
    }

    /// Starts the span for waiting until a worker sends the first output or fails.
    pub(crate) fn first_byte_span(&self, worker: &WorkerId) -> Span {
        debug_span!(
            target: DECISION_TARGET, parent: &self.request, "first_byte", otel.kind = "client",
            otel.status_code = Empty, covey.worker = %worker, covey.fault = Empty,
        )
    }

    /// Starts the span for the rest of the response.
    pub(crate) fn answer_span(&self) -> Span {
        debug_span!(target: DECISION_TARGET, parent: &self.request, "answer", otel.status_code = Empty, covey.fault = Empty)
    }

    /// Records the decision that led to the client's response.
    pub(crate) fn record_decision(&self, decision: &Decision) {
        record_decision(&self.request, decision);
    }

    /// Records the number of cached prompt tokens that the worker reported.
    pub(crate) fn record_cached_tokens(&self, cached_tokens: u64) {
        self.request
            .record("covey.reported_tokens", signed(cached_tokens));
    }

    /// Records the status code that the client receives.
    pub(crate) fn record_status(&self, status: u16) {
        self.request
            .record("http.response.status_code", i64::from(status));
        if status >= 500 {
            self.request.record("otel.status_code", "ERROR");
        }
    }

    /// Records that the gateway rejected the request.
    pub(crate) fn record_rejection(&self, fault: Fault) {
        self.request.record("covey.fault", fault.name());
    }

    /// Records the end of a response that has started.
    pub(crate) fn record_end(&self, end: End) {
        let name = match end {
            End::Completed => "completed",
            End::Aborted => "aborted",
            End::Failed => "failed",
        };
        self.request.record("covey.end", name);
    }

    /// Records that a response failed after its start. No other worker can continue it.
    pub(crate) fn record_failure(&self, fault: Fault) {
        record_failure(&self.request, fault);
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
