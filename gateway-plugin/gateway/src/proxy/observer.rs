//! Observes a request at a worker, from the routing decision to the end of the response: reports it to the library, and records it for
//! operators.
//!
//! An observer never rejects, delays or changes a response. Dropping it ends the request: if the client disconnects, the server drops
//! the response body, and the observer with it.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::{CONTENT_ENCODING, HeaderMap};
use covey::{Decision, End, Lease, Rejection, Role, Router, Worker};
use tracing::{Span, debug, warn};

use crate::app::gateway::Gateway;
use crate::http::budget::Share;
use crate::http::fault::{self, Fault};
use crate::http::request_id::RequestId;
use crate::telemetry::counters::InFlight;
use crate::telemetry::decisions::{Ending, Entry};
use crate::telemetry::log_limit::LogLimit;
use crate::telemetry::record::Record;
use crate::telemetry::trace::{self, Trace};

/// What all attempts of one request share.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) id: RequestId,
    pub(crate) trace: Trace,
    pub(crate) request_record: Record,
    pub(crate) in_flight: Arc<InFlight>,
}

impl Context {
    /// Counts a decision, and stores it for `covey explain` if the gateway keeps decisions.
    pub(crate) fn record(&self, decision: &Arc<Decision>) -> Option<Arc<Entry>> {
        let counters = self.gateway.counters();
        if decision.role != Role::Decode {
            // Coverage does not affect the selection of a decode worker.
            counters.routed(decision.outcome);
        }
        if let Some(shadow) = &decision.shadow {
            counters.shadow(shadow.worker == decision.chosen.worker, shadow);
        }
        counters.lookup.record_us(decision.lookup_us);
        match (decision.role.generates(), decision.attempt) {
            (true, 1) if !decision.waited.is_zero() => counters
                .waited
                .record_us(decision.waited.as_micros() as u64),
            (true, 2..) => counters.retried(),
            _ => {}
        }
        self.request_record.sent(decision);
        self.gateway.decisions().store(&self.id, decision)
    }

    /// Counts a request that the gateway rejects, and returns its response.
    pub(crate) fn refuse<B: From<String>>(&self, fault: Fault) -> axum::http::Response<B> {
        self.gateway.counters().fault(fault);
        self.trace.record_rejection(fault);
        self.request_record.rejected(fault);
        fault.response()
    }

    /// Counts a request that the router has rejected, and returns its response.
    pub(crate) fn reject<B: From<String>>(&self, rejection: &Rejection) -> axum::http::Response<B> {
        let fault = Fault::from(rejection);
        static LINES: LogLimit = LogLimit::new();
        if fault == Fault::NoWorker && LINES.allows() {
            warn!(
                request_id = self.id.as_str(),
                "a request failed: {rejection}"
            );
        } else {
            debug!(
                request_id = self.id.as_str(),
                "a request was rejected: {rejection}"
            );
        }
        self.gateway.counters().fault(fault);
        self.trace.record_rejection(fault);
        self.request_record.rejected(fault);
        fault::rejected(rejection)
    }
}

/// Observer of one request at one worker.
pub(crate) struct Observer {
    context: Context,
    worker: Arc<Worker>,
    /// `None` after the end of the request.
    lease: Option<Lease>,
    /// Record for operators; `None` if the gateway keeps no decisions.
    entry: Option<Arc<Entry>>,
    /// Span of the current stage: waiting for the response, or receiving it.
    stage: Span,
}

impl Observer {
    /// Records the decision of the lease, and observes its request.
    pub(crate) fn new(context: &Context, lease: Lease) -> Self {
        Self {
            stage: context.trace.first_byte_span(lease.worker().id()),
            entry: context.record(lease.decision()),
            context: context.clone(),
            worker: Arc::clone(lease.worker()),
            lease: Some(lease),
        }
    }

    pub(crate) fn router(&self) -> &Arc<Router> {
        self.context.gateway.router()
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

    /// Returns an empty share of the memory of the request's client.
    pub(super) fn memory(&self) -> Share {
        let Context {
            gateway, in_flight, ..
        } = &self.context;
        gateway.budgets.memory.share(in_flight.client().id)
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
        self.context.gateway.config.load().limits.send_timeout
    }

    /// Reports that the gateway ends the response, because the client does not read it.
    pub(super) fn abandoned_by_client(&mut self) {
        self.context.gateway.counters().fault(Fault::SlowClient);
        self.context.request_record.rejected(Fault::SlowClient);
        self.end_as(End::Aborted);
    }

    /// Records that another worker took the request.
    pub(crate) fn moved(&mut self, lease: Lease) {
        self.record_end(Ending::Failed(Fault::Busy));
        self.entry = self.context.record(lease.decision());
        (self.worker, self.lease) = (Arc::clone(lease.worker()), Some(lease));
    }

    /// Records that a worker took the request that this gateway does not know.
    pub(crate) fn lost(&mut self) {
        self.record_end(Ending::Unread);
        drop(self.lease.take());
    }

    /// Observes the head of the response.
    pub(crate) fn head(&mut self, status: StatusCode, headers: &HeaderMap) {
        self.context
            .gateway
            .counters()
            .upstream_status(status.as_u16());
        let Some(lease) = &mut self.lease else {
            return;
        };
        lease.responded(status.as_u16());
        if !status.is_success() {
            self.record_end(Ending::Refused(status.as_u16()));
            self.end_as(End::Failed);
            return;
        }
        let encoding = headers
            .get(CONTENT_ENCODING)
            .map(|encoding| encoding.as_bytes());
        if encoding.is_some_and(|encoding| !encoding.eq_ignore_ascii_case(b"identity")) {
            if !lease.output().is_ignored() {
                self.context.gateway.counters().unmeasured();
            }
            lease.ignore_output();
        }
    }

    /// Observes a part of the response body. `is_last` states that the body ends with it.
    pub(crate) fn data(&mut self, data: &[u8], is_last: bool) {
        let Some(lease) = &mut self.lease else {
            return;
        };
        let had_first_token = lease.has_first_token();
        lease.read(data, is_last);
        self.context.request_record.read(lease, data);
        let (has_error, is_done) = (lease.output().has_error(), lease.output().is_done());
        if !had_first_token && lease.has_first_token() {
            self.response_started();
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
        let status = StatusCode::SWITCHING_PROTOCOLS.as_u16();
        self.context.gateway.counters().upstream_status(status);
        if let Some(lease) = &mut self.lease {
            lease.upgraded();
        }
        self.response_started();
    }

    /// Completes when a reload has revoked the access of a WebSocket session.
    pub(super) fn revoked(&self) -> impl Future<Output = ()> + use<> {
        let (gateway, key) = (
            Arc::clone(&self.context.gateway),
            self.context.in_flight.key().cloned(),
        );
        async move { gateway.keys.revoked(key.as_deref()).await }
    }

    /// Observes bytes of a WebSocket session. They only show that the worker is alive.
    pub(crate) fn tunnel_data(&mut self, data: &[u8]) {
        if let Some(lease) = &mut self.lease {
            lease.read(data, false);
        }
    }

    /// Reports the end of a WebSocket session. Either side can close it without a fault.
    pub(crate) fn tunnel_closed(&mut self) {
        if let Some(lease) = self.lease.take() {
            let end = End::Completed;
            self.context.request_record.ended(&lease, end, None);
            self.context.trace.record_end(end);
            self.record_end(Ending::Completed);
        }
    }

    fn response_started(&mut self) {
        // The first stage ends before the second starts.
        self.stage = Span::none();
        self.stage = self.context.trace.answer_span();
        if let Some(entry) = &self.entry {
            entry.response_started();
        }
    }

    /// Reports that the response is complete.
    pub(crate) fn end(&mut self) {
        self.end_as(End::Completed);
    }

    /// Reports that the worker failed the request, and logs it.
    pub(crate) fn failed(&mut self, fault: Fault, detail: &dyn Display) {
        let Some(lease) = &self.lease else { return };
        static LINES: LogLimit = LogLimit::new();
        if LINES.allows() {
            warn!(worker = %self.worker.id(), fault = fault.name(), "a worker failed a request: {detail}");
        }
        self.context.gateway.counters().fault(fault);
        self.context
            .request_record
            .ended(lease, End::Failed, Some(fault));
        trace::record_failure(&self.stage, fault);
        if lease.has_first_token() {
            self.context.trace.record_failure(fault);
        }
        self.record_end(Ending::Failed(fault));
        match fault {
            Fault::Connect => {
                if let Some(lease) = self.lease.take() {
                    lease.unreachable();
                }
            }
            // The worker is not the cause.
            Fault::Resources
            | Fault::Transfer
            | Fault::UriTooLong
            | Fault::BodyIncomplete
            | Fault::BodyTooLarge
            | Fault::BodyUnreadable
            | Fault::ForbiddenField
            | Fault::NotIsolated
            | Fault::InvalidKey
            | Fault::KeyLimit
            | Fault::Overloaded
            | Fault::QueueTimeout
            | Fault::NoWorker
            | Fault::ModelNotFound
            | Fault::ResponseNotFound
            | Fault::ContextLengthExceeded
            | Fault::SlowClient => drop(self.lease.take()),
            Fault::Busy | Fault::FirstTokenTimeout | Fault::Broken | Fault::Silent => {
                self.end_as(End::Failed)
            }
        }
    }

    fn end_as(&mut self, end: End) {
        let Some(mut lease) = self.lease.take() else {
            return;
        };
        self.stage = Span::none();
        if end == End::Completed {
            lease.read(b"", true);
        }
        self.report(&lease);
        self.context.request_record.ended(&lease, end, None);
        self.record_end(match end {
            End::Aborted => Ending::Aborted,
            End::Completed | End::Failed if lease.output().is_partial() => Ending::Unread,
            End::Completed | End::Failed => Ending::Completed,
        });
        if lease.has_first_token() {
            self.context.trace.record_end(end);
        }
        lease.finish(end);
    }

    /// Records the usage that the worker reported.
    fn report(&self, lease: &Lease) {
        if lease.decision().role == Role::Decode {
            // It counts received blocks as cached. The prefill worker reports those that it had.
            return;
        }
        if lease.output().is_partial() {
            self.context.gateway.counters().unmeasured();
        }
        let Some(usage) = lease.output().usage() else {
            return;
        };
        if let Some(entry) = &self.entry {
            entry.record_usage(usage.prompt_tokens, usage.cached_tokens);
        }
        if let Some(cached) = usage.cached_tokens {
            self.context.gateway.counters().usage(
                usage.prompt_tokens,
                lease.decision().chosen.predicted_tokens,
                cached,
            );
            self.context.trace.record_cached_tokens(cached);
        }
    }

    /// Records how the request ended. The first record stays.
    fn record_end(&self, ending: Ending) {
        if let Some(entry) = &self.entry {
            entry.record_end(ending);
        }
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        if self.lease.is_some() {
            self.context.gateway.counters().client_gone();
            self.end_as(End::Aborted);
        }
    }
}
