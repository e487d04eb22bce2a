//! Observes a request at a worker, from the routing decision to the end of the response: reports it to the library, and
//! records it for operators.
//!
//! An observer never rejects, delays or changes a response. Dropping it ends the request: if the client disconnects,
//! the server drops the response body, and the observer with it.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::http::header::{CONTENT_ENCODING, HeaderMap};
use covey::{End, Failure, Lease, Role};
use covey_prompt::TokenMeter;
use covey_router::Router;
use covey_router::fleet::Worker;
use tokio::sync::watch;
use tracing::{Span, warn};

use super::context::RequestContext;
use super::silence::SilenceTimeout;
use crate::http::budget::Share;
use crate::http::fault::Fault;
use crate::telemetry::attempt::{Attempt, AttemptResult, Ending, Tokens};
use crate::telemetry::log_limit::LogLimit;
use crate::telemetry::spans;

/// Observer of one request at one worker.
pub(crate) struct Observer {
    context: RequestContext,
    worker: Arc<Worker>,
    /// `None` after the end of the request.
    lease: Option<Lease>,
    attempt: Arc<Attempt>,
    status: Option<u16>,
    /// Present if the attempt has ended before any output, and another worker could serve the request.
    failure: Option<Failure>,
    is_compressed: bool,
    last_token: Option<Instant>,
    /// Span of the current stage: waiting for the response, or receiving it.
    stage: Span,
}

impl Observer {
    /// Records the decision of the lease, and observes its request.
    pub(crate) fn new(context: &RequestContext, lease: Lease) -> Self {
        Self {
            stage: context.record.spans.first_byte(lease.worker().id()),
            attempt: context.record.sent(lease.decision()),
            status: None,
            failure: None,
            is_compressed: false,
            last_token: None,
            context: context.clone(),
            worker: Arc::clone(lease.worker()),
            lease: Some(lease),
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

    /// Returns whether the response is read, and has had no output so far.
    pub(super) fn awaits_output(&self) -> bool {
        let is_read = |lease: &Lease| !lease.output().is_partial();
        self.awaits_first_token() && self.lease.as_ref().is_some_and(is_read)
    }

    /// Returns why the attempt has failed, if another worker could still serve the request.
    pub(super) const fn failure(&self) -> Option<Failure> {
        self.failure
    }

    /// Returns the time by which the next token must arrive; `None` without a limit, or if tokens cannot be seen.
    pub(super) fn token_deadline(&self, timeout: Duration) -> Option<Instant> {
        let output = self.lease.as_ref()?.output();
        let is_seen = !output.is_partial() && !output.is_ignored();
        self.last_token.filter(|_| is_seen)?.checked_add(timeout)
    }

    pub(super) fn silence_timeout(&self) -> SilenceTimeout {
        let frontend = &self.context.frontend;
        SilenceTimeout::new(&frontend.router, &frontend.upstream, &self.worker)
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

    /// Returns the response's token meter, or `None` if the response is compressed or has ended.
    pub(super) fn meter(&self) -> Option<&TokenMeter> {
        self.lease.as_ref()?.output().meter()
    }

    /// Returns an empty share of the memory of the request's client.
    pub(super) fn memory(&self) -> Share {
        let RequestContext {
            frontend,
            in_flight,
            ..
        } = &self.context;
        frontend.budgets.memory.share(in_flight.client.id)
    }

    /// Returns the memory for the copy of the response, in bytes.
    pub(super) fn output_bytes(&self) -> usize {
        self.lease
            .as_ref()
            .map_or(0, |lease| lease.output().memory_bytes())
    }

    /// Stops reading the response, because there is no memory for its copy.
    pub(super) fn give_up_output(&mut self) {
        self.lease.iter_mut().for_each(Lease::give_up_output);
    }

    /// Records that the engine has finished the request, although its response was not read to the end.
    pub(super) fn release(&mut self) {
        self.lease.iter_mut().for_each(Lease::release);
    }

    pub(super) fn send_timeout(&self) -> Duration {
        self.context.frontend.config.load().limits.send_timeout
    }

    /// Reports that the gateway ends the response, because the client does not read it.
    pub(super) fn abandoned_by_client(&mut self) {
        self.context.record.rejected(Fault::SlowClient);
        self.finish(Ending::Aborted, End::Aborted);
    }

    /// Records that another worker took the request.
    pub(crate) fn moved(&mut self, lease: Lease) {
        drop(self.record_end(Ending::Failed(Fault::Busy)));
        *self = Self::new(&self.context, lease);
    }

    /// Records that a worker took the request that this gateway does not know.
    pub(crate) fn lost(&mut self, status: StatusCode) {
        self.status = Some(status.as_u16());
        drop(self.record_end(Ending::Unread));
    }

    /// Returns the status that a response stands for. Some engines refuse a request with 500.
    pub(super) fn meaning(&self, status: StatusCode, body: &[u8]) -> StatusCode {
        let is_refusal = |lease: &Lease| lease.output().is_refusal(body);
        if status == StatusCode::INTERNAL_SERVER_ERROR && self.lease.iter().any(is_refusal) {
            StatusCode::SERVICE_UNAVAILABLE
        } else {
            status
        }
    }

    /// Observes the head of the response.
    pub(crate) fn head(&mut self, status: StatusCode, headers: &HeaderMap) {
        self.status = Some(status.as_u16());
        let Some(lease) = &mut self.lease else {
            return;
        };
        lease.responded(status.as_u16());
        if !status.is_success() {
            return self.finish(Ending::Refused, End::Failed);
        }
        let encoding = headers
            .get(CONTENT_ENCODING)
            .map(|encoding| encoding.as_bytes());
        if encoding.is_some_and(|encoding| !encoding.eq_ignore_ascii_case(b"identity")) {
            self.is_compressed = !lease.output().is_ignored();
            lease.ignore_output();
        }
    }

    /// Observes the head of a response that rejects the gateway's own key.
    pub(super) fn unauthorized(&mut self, status: StatusCode) {
        self.status = Some(status.as_u16());
        self.failed(
            Fault::WorkerUnauthorized,
            &"it rejects the gateway's key (its api_key_file, or engines.api_key_file)",
        );
    }

    /// Observes the end of a stream. Returns `false` if it had no output, no error and no final event: without a
    /// length, the death of an engine looks like this.
    pub(super) fn is_whole_stream(&mut self) -> bool {
        // A last event without its empty line is read only now.
        self.lease.iter_mut().for_each(|it| it.read(b"", true));
        self.data(b"", false);
        !self.awaits_output()
    }

    /// Observes a part of the response body. `is_last` states that the body ends with it.
    pub(crate) fn data(&mut self, data: &[u8], is_last: bool) {
        let Some(lease) = &mut self.lease else {
            return;
        };
        let events = lease.output().output_events();
        lease.read(data, is_last);
        let output = lease.output();
        let (has_error, is_done) = (output.has_error(), output.is_done());
        if lease.has_first_token() && (self.last_token.is_none() || output.output_events() > events)
        {
            self.token_arrived();
        }
        if has_error {
            self.failed(
                Fault::Broken,
                &"the worker reported an error in its response",
            );
        } else if is_last || is_done {
            // Before the client has the end of the response, because its next request may follow at once.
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

    /// Completes when a reload has revoked the access of a WebSocket session.
    pub(super) fn revoked(&self) -> impl Future<Output = ()> + use<> {
        let (frontend, key) = (
            Arc::clone(&self.context.frontend),
            self.context.in_flight.key().cloned(),
        );
        async move { frontend.keys.revoked(key.as_deref()).await }
    }

    /// Returns a receiver that changes when a WebSocket session must end. The shutdown waits until it is dropped.
    pub(super) fn shutdown(&self) -> watch::Receiver<()> {
        self.context.frontend.lifecycle.sessions.subscribe()
    }

    /// Observes bytes of a WebSocket session. They only show that the worker is alive.
    pub(crate) fn tunnel_data(&mut self, data: &[u8]) {
        if let Some(lease) = &mut self.lease {
            lease.read(data, false);
        }
    }

    /// Reports the end of a WebSocket session. Either side can close it without a fault.
    pub(crate) fn tunnel_closed(&mut self) {
        drop(self.record_end(Ending::Completed));
    }

    fn token_arrived(&mut self) {
        let now = Instant::now();
        if self.last_token.replace(now).is_none() {
            self.attempt.first_token.get_or_init(|| now);
            // The first stage ends before the second starts.
            self.stage = Span::none();
            self.stage = self.context.record.spans.answer();
        }
    }

    /// Reports that the response is complete.
    pub(crate) fn end(&mut self) {
        let Some(lease) = &mut self.lease else { return };
        // A last event without its empty line is read only now.
        lease.read(b"", true);
        let ending = match lease.output() {
            output if output.has_error() => Ending::Failed(Fault::Broken),
            output if output.is_partial() => Ending::Unread,
            _ => Ending::Completed,
        };
        if lease.has_first_token() && self.last_token.is_none() {
            self.token_arrived();
        }
        self.finish(ending, End::Completed);
    }

    /// Reports that the worker failed the request, and logs it.
    pub(crate) fn failed(&mut self, fault: Fault, detail: &dyn Display) {
        spans::record_failure(&self.stage, fault);
        let Some(lease) = self.record_end(Ending::Failed(fault)) else {
            return;
        };
        static LINES: LogLimit = LogLimit::new();
        if LINES.allows() {
            warn!(worker = %self.worker.id(), fault = fault.name(), "a worker failed a request: {detail}");
        }
        match fault {
            Fault::Connect => lease.unreachable(),
            Fault::WorkerUnauthorized => lease.unauthorized(self.status.unwrap_or_default()),
            // The worker is not the cause.
            Fault::Resources
            | Fault::Transfer
            | Fault::UriTooLong
            | Fault::BodyIncomplete
            | Fault::BodyTooLarge
            | Fault::BodyUnreadable
            | Fault::ForbiddenField
            | Fault::NotIsolated
            | Fault::CommandForbidden
            | Fault::InvalidKey
            | Fault::KeyLimit
            | Fault::Overloaded
            | Fault::QueueTimeout
            | Fault::NoWorker
            | Fault::ModelNotFound
            | Fault::ResponseNotFound
            | Fault::ContextLengthExceeded
            | Fault::SlowClient => drop(lease),
            Fault::Busy
            | Fault::FirstTokenTimeout
            | Fault::InterTokenTimeout
            | Fault::Broken
            | Fault::Silent => lease.finish(End::Failed),
        }
    }

    fn finish(&mut self, ending: Ending, end: End) {
        if let Some(lease) = self.record_end(ending) {
            lease.finish(end);
        }
    }

    /// Records the result of the attempt, and returns its lease. Returns `None` if it has ended before.
    fn record_end(&mut self, ending: Ending) -> Option<Lease> {
        let lease = self.lease.take()?;
        self.stage = Span::none();
        // A decode worker counts received blocks as cached. The prefill worker reports those that it had.
        let (output, has_prompt) = (lease.output(), lease.decision().role != Role::Decode);
        self.failure = match (ending, output.error_status()) {
            _ if lease.has_first_token() => None,
            (Ending::Refused, _) => self.status.map(Failure::Status),
            (_, Some(status)) => Some(Failure::Status(status)),
            (Ending::Failed(Fault::Connect), _) => Some(Failure::Unreachable),
            (Ending::Failed(Fault::WorkerUnauthorized), _) => Some(Failure::Unauthorized),
            (Ending::Failed(Fault::Broken | Fault::Silent), _) => Some(Failure::Broken),
            (Ending::Failed(_) | Ending::Completed | Ending::Aborted | Ending::Unread, _) => None,
        };
        self.attempt.result.get_or_init(|| AttemptResult {
            ending,
            ended: Instant::now(),
            status: self.status,
            last_token: self.last_token,
            usage: output.usage().filter(|_| has_prompt),
            tokens: Tokens::of(&lease),
            is_unread: self.is_compressed || (has_prompt && output.is_partial()),
        });
        self.context.record.add_output(&lease);
        Some(lease)
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        self.finish(Ending::Aborted, End::Aborted);
    }
}
