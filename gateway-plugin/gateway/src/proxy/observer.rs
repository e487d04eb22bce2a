//! [`Observer`] follows one attempt at one worker, from the routing decision to the end of the response.
//!
//! It reports progress to two places. The router's [`Lease`] counts the request as load on the worker, parses the
//! response, and learns about the worker's cache and health. The [`Attempt`] record feeds metrics, logs and traces.
//!
//! An observer never rejects, delays or changes a response. Dropping it aborts the attempt: when a client disconnects,
//! the server drops the response body, and the observer with it.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::http::header::{CONTENT_ENCODING, HeaderMap};
use covey::{End, Failure, Lease, Role};
use covey_prompt::Output;
use covey_router::Router;
use covey_router::workers::Worker;
use tokio::sync::watch;
use tracing::{Span, warn};

use super::context::RequestContext;
use super::events::is_context_overflow;
use super::watched::Watched;
use crate::http::budget::Allocation;
use crate::http::fault::Fault;
use crate::telemetry::attempt::{Attempt, AttemptResult, Tokens};
use crate::telemetry::log_limit::LogLimit;
use crate::telemetry::spans;

/// How much of an error is searched for its cause. Later parts may quote the prompt.
const ERROR_BYTES_MAX: usize = 1_024;

/// What happens to the lease if the attempt fails before any output.
enum FailedLease {
    /// The observer ends the lease.
    End,
    /// The lease is kept for [`covey::Dispatch::retry`], which ends it.
    Keep(Option<Box<Lease>>),
}

/// Observes one attempt at one worker.
pub(crate) struct Observer {
    context: RequestContext,
    worker: Arc<Worker>,
    /// `None` once the attempt has ended. The lease is boxed, because each async function that takes the observer by
    /// value stores another copy of it.
    lease: Option<Box<Lease>>,
    attempt: Arc<Attempt>,
    status: Option<u16>,
    /// Set if the attempt failed before any output, so that it may be retried on another worker.
    failure: Option<Failure>,
    failed_lease: FailedLease,
    is_compressed: bool,
    last_token: Option<Instant>,
    /// The tracing span of the current stage: waiting for the first token, or receiving the response.
    stage: Span,
}

impl Observer {
    /// Starts observing an attempt, and records its routing decision.
    pub(crate) fn new(context: &RequestContext, lease: Lease) -> Self {
        Self {
            stage: context.record.spans.first_byte(lease.worker().id()),
            attempt: context.record.start_attempt(&lease),
            status: None,
            failure: None,
            failed_lease: FailedLease::End,
            is_compressed: false,
            last_token: None,
            context: context.clone(),
            worker: Arc::clone(lease.worker()),
            lease: Some(Box::new(lease)),
        }
    }

    pub(crate) fn router(&self) -> &Arc<Router> {
        &self.context.frontend.router
    }

    pub(crate) const fn worker(&self) -> &Arc<Worker> {
        &self.worker
    }

    /// Returns whether the request has neither ended nor generated a token.
    pub(crate) fn awaits_first_token(&self) -> bool {
        self.lease
            .as_ref()
            .is_some_and(|lease| !lease.has_first_token())
    }

    /// Returns whether the response is still being parsed and has produced no output yet.
    pub(super) fn awaits_output(&self) -> bool {
        self.lease
            .as_ref()
            .is_some_and(|lease| !lease.has_first_token() && !lease.output().is_partial())
    }

    /// Returns why the attempt failed, if it may be retried on another worker.
    pub(super) const fn failure(&self) -> Option<Failure> {
        self.failure
    }

    /// Returns whether the attempt is a hedge that may not cancel the original attempt yet. A stream must have real
    /// output for that, and any other response must be complete.
    pub(super) fn is_unproven_hedge(&self, is_stream: bool) -> bool {
        self.lease.as_ref().is_some_and(|lease| {
            let has_streamed = is_stream && lease.has_first_token() && !lease.lacks_output();
            !has_streamed && !lease.output().is_partial() && lease.is_spare()
        })
    }

    /// Returns whether the attempt is still running, or has completed with output.
    pub(super) fn is_successful(&self) -> bool {
        let result = self.attempt.result.get();
        result.is_none_or(|result| result.end == End::Completed)
    }

    /// Declares that the response is held back. A failure then leaves the lease for [`Self::release_response`].
    pub(super) fn hold_response(&mut self) {
        self.failed_lease = FailedLease::Keep(None);
        if let Some(lease) = &mut self.lease {
            lease.set_held(true);
        }
    }

    /// Stops holding the response back, and returns the lease if the attempt has failed. From now on, a failure ends the
    /// lease again.
    pub(super) fn release_response(&mut self) -> Option<Box<Lease>> {
        if let Some(lease) = &mut self.lease {
            lease.set_held(false);
        }

        match std::mem::replace(&mut self.failed_lease, FailedLease::End) {
            FailedLease::Keep(lease) => lease,
            FailedLease::End => None,
        }
    }

    /// Ends an attempt whose failure an embedding gateway has classified. Returns the lease, unless it had ended.
    pub(crate) fn into_failed_lease(mut self, failure: Failure) -> Option<Lease> {
        let fault = match failure {
            Failure::Status(status) => {
                self.status = Some(status);
                None
            }
            Failure::Unreachable => Some(Fault::Connect),
            Failure::Unauthorized => Some(Fault::WorkerUnauthorized),
            Failure::Broken => Some(Fault::Broken),
            Failure::Transfer { .. } => Some(Fault::Transfer),
        };

        let mut lease = *self.lease.take()?;
        let end = lease.conclude(End::Failed(failure));
        self.record(&lease, self.result(&lease, end, fault));
        Some(lease)
    }

    /// Returns the deadline for the next token, or `None` before the first token or if the response is not being
    /// parsed.
    pub(super) fn token_deadline(&self, timeout: Duration) -> Option<Instant> {
        let output = self.output()?;
        if output.is_partial() || output.is_ignored() {
            return None;
        }
        self.last_token?.checked_add(timeout)
    }

    /// Returns a handle with which the watchdog follows this attempt. Call this just before the request is sent.
    pub(super) fn watched(&self) -> Watched {
        Watched {
            worker: Arc::clone(&self.worker),
            sent_at: self.router().clock().now(),
            attempt: Arc::clone(&self.attempt),
        }
    }

    pub(super) fn inter_token_timeout(&self) -> Option<Duration> {
        let config = self.context.frontend.config.load();
        config.limits.inter_token_timeout
    }

    pub(super) fn keep_alive_interval(&self) -> Duration {
        self.context
            .frontend
            .config
            .load()
            .limits
            .keep_alive_interval
    }

    /// Returns the output that was read so far, or `None` if the attempt has ended.
    pub(super) fn output(&self) -> Option<&Output> {
        Some(self.lease.as_ref()?.output())
    }

    /// Returns an empty allocation from the tenant's memory budget.
    pub(super) fn memory(&self) -> Allocation {
        let budget = &self.context.frontend.budgets.memory;
        budget.empty_allocation(self.context.in_flight.tenant.share_id())
    }

    /// Returns the memory used by the lease's copy of the output, in bytes.
    pub(super) fn output_bytes(&self) -> usize {
        self.lease
            .as_ref()
            .map_or(0, |lease| lease.output().memory_bytes())
    }

    /// Stops copying the output, because the memory budget is exhausted.
    pub(super) fn stop_copying_output(&mut self) {
        if let Some(lease) = &mut self.lease {
            lease.give_up_output();
        }
    }

    /// Stops counting the request as load, because the engine has finished it even though the client is still reading.
    pub(super) fn release(&mut self) {
        if let Some(lease) = &mut self.lease {
            lease.release();
        }
    }

    pub(super) fn send_timeout(&self) -> Duration {
        self.context.frontend.config.load().limits.send_timeout
    }

    /// Aborts the attempt because the client stopped reading.
    pub(super) fn abandoned_by_client(&mut self) {
        self.context.record.rejected(Fault::SlowClient);
        self.finish(End::Aborted, None);
    }

    /// Ends this attempt and starts observing `lease`, after Envoy failed over to another worker.
    pub(crate) fn failed_over(&mut self, lease: Lease) {
        self.finish(End::Aborted, Some(Fault::Busy));
        *self = Self::new(&self.context, lease);
    }

    /// Ends this attempt, after Envoy failed over to a worker that this gateway does not know.
    pub(crate) fn failed_over_to_unknown(&mut self, status: StatusCode) {
        self.status = Some(status.as_u16());
        let Some(lease) = self.lease.take() else {
            return;
        };

        // The client gets a response, but not from the lease's worker.
        let result = AttemptResult {
            is_partial: true,
            ..self.result(&lease, End::Completed, None)
        };
        self.record(&lease, result);
    }

    /// Corrects the status of an error whose body shows that the engine merely refused the request.
    pub(super) fn effective_status(&self, status: StatusCode, body: &[u8]) -> StatusCode {
        let refusals = self.worker().description().engine.refusals;
        StatusCode::from_u16(refusals.effective_status(status.as_u16(), body)).unwrap_or(status)
    }

    /// Observes the response headers. An error status ends the attempt.
    pub(crate) fn on_headers(&mut self, status: StatusCode, headers: &HeaderMap) {
        self.status = Some(status.as_u16());
        let Some(lease) = &mut self.lease else {
            return;
        };

        lease.responded(status.as_u16());
        if !status.is_success() {
            return self.finish(End::Failed(Failure::Status(status.as_u16())), None);
        }

        // A compressed body cannot be parsed.
        let encoding = headers
            .get(CONTENT_ENCODING)
            .map(|encoding| encoding.as_bytes());
        if encoding.is_some_and(|encoding| !encoding.eq_ignore_ascii_case(b"identity")) {
            self.is_compressed = !lease.output().is_ignored();
            lease.ignore_output();
        }
    }

    /// Ends the attempt because the worker rejected the gateway's API key.
    pub(super) fn unauthorized(&mut self, status: StatusCode) {
        self.status = Some(status.as_u16());
        if let Some(lease) = &mut self.lease {
            lease.responded(status.as_u16());
        }
        self.failed(
            Fault::WorkerUnauthorized,
            &"the worker rejected the gateway's key (check its api_key_file, or engines.api_key_file)",
        );
    }

    /// Observes the end of a stream. Returns `false` if it had no output, error or final event, which is what an engine
    /// crash looks like when the body has no declared length.
    pub(super) fn finish_stream(&mut self) -> bool {
        // Flush a final event that lacks its terminating blank line.
        if let Some(lease) = &mut self.lease {
            lease.read(b"", true);
        }
        self.on_data(b"", false);
        !self.awaits_output()
    }

    /// Observes a body chunk. Ends the attempt if the chunk is the last one, or contains an error or the final event.
    pub(crate) fn on_data(&mut self, data: &[u8], is_last: bool) {
        self.update(|lease| lease.read(data, is_last), is_last);

        if self.lease.is_none() && self.attempt.is_bad_request() {
            let message = String::from_utf8_lossy(&data[..data.len().min(ERROR_BYTES_MAX)]);
            self.attempt
                .has_overflowed
                .fetch_or(is_context_overflow(&message), Ordering::Relaxed);
        }
    }

    /// Reports progress to the lease, and records any new token, error or end.
    pub(crate) fn update(&mut self, report: impl FnOnce(&mut Lease), is_last: bool) {
        let Some(lease) = &mut self.lease else {
            return;
        };

        let events_before = lease.output().output_events();
        report(lease);
        let output = lease.output();
        let has_error = output.has_error();
        let is_done = output.is_done();

        let has_new_token = lease.has_first_token()
            && (self.last_token.is_none() || output.output_events() > events_before);
        if has_new_token {
            self.token_arrived();
        }

        if has_error {
            self.failed(
                Fault::Broken,
                &"the worker reported an error in its response",
            );
        } else if is_last || is_done {
            // Finish before the client sees the end of the response, because its next request may follow immediately.
            self.end();
        }
    }

    /// Observes that the worker has accepted a WebSocket session.
    pub(crate) fn tunnel_opened(&mut self) {
        self.status = Some(StatusCode::SWITCHING_PROTOCOLS.as_u16());
        if let Some(lease) = &mut self.lease {
            lease.upgraded();
        }
        self.token_arrived();
    }

    /// Completes when a reload revokes the tenant's access to this WebSocket session.
    pub(super) fn revoked(&self) -> impl Future<Output = ()> + use<> {
        let frontend = Arc::clone(&self.context.frontend);
        let key = self.context.in_flight.key().cloned();
        async move { frontend.keys.revoked(key.as_deref()).await }
    }

    /// Returns a receiver that changes when a WebSocket session must end. The shutdown waits until it is dropped.
    pub(super) fn shutdown(&self) -> watch::Receiver<()> {
        self.context.frontend.lifecycle.sessions.subscribe()
    }

    /// Observes WebSocket data, which only serves as a sign that the worker is alive.
    pub(crate) fn tunnel_data(&mut self, data: &[u8]) {
        if let Some(lease) = &mut self.lease {
            lease.read(data, false);
        }
    }

    /// Reports the end of a WebSocket session. Either side can close it without a fault.
    pub(crate) fn tunnel_closed(&mut self) {
        if let Some(lease) = self.lease.take() {
            self.record(&lease, self.result(&lease, End::Completed, None));
        }
    }

    /// Records a token's arrival time. The first token also starts the next tracing span.
    fn token_arrived(&mut self) {
        let now = Instant::now();
        if self.last_token.replace(now).is_none() {
            self.attempt.first_token.get_or_init(|| now);
            // Close the old span before opening the new one, so that they do not overlap.
            self.stage = Span::none();
            self.stage = self.context.record.spans.response();
        }
    }

    /// Reports that the response is complete.
    pub(crate) fn end(&mut self) {
        let Some(lease) = &mut self.lease else { return };

        // A response that is held back is read in full, so the lease can judge even a missing body. The picker may see none.
        if matches!(self.failed_lease, FailedLease::Keep(_)) {
            lease.expect_body();
        }
        let end = lease.conclude(End::Completed);

        if lease.has_first_token() && self.last_token.is_none() {
            self.token_arrived();
        }
        self.finish(end, end.failure().map(|_| Fault::Broken));
    }

    /// Ends the attempt with a fault, logs it, and tells the router whether the worker is to blame.
    pub(crate) fn failed(&mut self, fault: Fault, detail: &dyn Display) {
        spans::record_failure(&self.stage, fault);
        let Some(lease) = &mut self.lease else {
            return;
        };

        static LINES: LogLimit = LogLimit::new();
        if LINES.allows() {
            warn!(worker = %self.worker.id(), fault = fault.name(), "a worker failed a request: {detail}");
        }

        // After these faults, nothing was sent, so the tenant pays nothing.
        if matches!(fault, Fault::Resources | Fault::UriTooLong) {
            lease.withdraw();
        }
        self.finish(
            fault.failure().map_or(End::Aborted, End::Failed),
            Some(fault),
        );
    }

    /// Ends the attempt, unless it has ended already. `fault` is the error that the gateway reports for it.
    fn finish(&mut self, reported: End, fault: Option<Fault>) {
        let Some(mut lease) = self.lease.take() else {
            return;
        };
        let end = lease.conclude(reported);
        self.record(&lease, self.result(&lease, end, fault));

        let has_output = lease.has_first_token() && !lease.lacks_output();
        if has_output || fault == Some(Fault::FirstTokenTimeout) {
            return;
        }

        self.failure = end.failure();
        if self.failure.is_some()
            && let FailedLease::Keep(kept) = &mut self.failed_lease
        {
            *kept = Some(lease);
        }
    }

    fn result(&self, lease: &Lease, end: End, fault: Option<Fault>) -> AttemptResult {
        let output = lease.output();
        // A decode worker reports transferred blocks as cache hits, so prompt usage is taken from the prefill worker.
        let processed_prompt = lease.decision().role != Role::Decode;

        AttemptResult {
            end,
            fault,
            ended: Instant::now(),
            status: self.status,
            last_token: self.last_token,
            usage: if processed_prompt {
                output.usage()
            } else {
                None
            },
            tokens: Tokens::from_lease(lease),
            is_partial: output.is_partial(),
            is_unread: self.is_compressed || (processed_prompt && output.is_partial()),
        }
    }

    /// Passes the attempt's result to metrics, logs and traces.
    fn record(&mut self, lease: &Lease, result: AttemptResult) {
        self.stage = Span::none();
        let result = self.attempt.result.get_or_init(|| result);
        self.context.record.add_output(lease, result.end);
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        // An attempt that its hedge has overtaken counts as its worker's failure.
        let is_overtaken = self.lease.is_some() && self.attempt.is_overtaken();
        self.finish(End::Aborted, is_overtaken.then_some(Fault::Silent));
    }
}
