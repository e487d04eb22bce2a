//! Observes a request at a worker, from the routing decision to the end of the response: reports it to the library, and records it for
//! operators.
//!
//! An observer never rejects, delays or changes a response. Dropping it ends the request: if the client disconnects, the server drops
//! the response body, and the observer with it.

use std::fmt::Display;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::http::header::{CONTENT_ENCODING, HeaderMap};
use covey::fleet::Role;
use covey::{Choice, End};
use tracing::{Span, warn};

use crate::app::gateway::Gateway;
use crate::http::fault::Fault;
use crate::telemetry::counters::InFlight;
use crate::telemetry::decisions::{Ending, Entry};
use crate::telemetry::trace::{self, Trace};

/// Observer of one request at one worker.
pub(crate) struct Observer {
    gateway: Arc<Gateway>,
    /// `None` after the end of the request.
    choice: Option<Choice>,
    /// Record for operators; `None` if the gateway keeps no decisions.
    entry: Option<Arc<Entry>>,
    trace: Option<Trace>,
    /// Span of the current stage: waiting for the response, or receiving it.
    stage: Span,
    _in_flight: Arc<InFlight>,
}

impl Observer {
    pub(crate) fn new(
        gateway: &Arc<Gateway>,
        choice: Choice,
        entry: Option<Arc<Entry>>,
        in_flight: &Arc<InFlight>,
        trace: &Trace,
    ) -> Self {
        Self {
            stage: trace.first_byte_span(&choice.worker().id),
            trace: Some(trace.clone()),
            entry,
            gateway: Arc::clone(gateway),
            choice: Some(choice),
            _in_flight: Arc::clone(in_flight),
        }
    }

    /// Records that the worker has the request and did not reject it.
    pub(crate) fn sent(&mut self) {
        if let Some(choice) = &mut self.choice {
            choice.sent();
        }
    }

    /// Records that another worker took the request.
    pub(crate) fn moved(&mut self, choice: Choice, entry: Option<Arc<Entry>>) {
        self.record_end(Ending::Failed(Fault::Busy));
        (self.choice, self.entry) = (Some(choice), entry);
    }

    /// Records that a worker took the request that this gateway does not know.
    pub(crate) fn lost(&mut self) {
        self.record_end(Ending::Unread);
        drop(self.choice.take());
    }

    /// Observes the head of the response.
    pub(crate) fn head(&mut self, status: StatusCode, headers: &HeaderMap) {
        let Some(choice) = &mut self.choice else {
            return;
        };
        choice.responded(status.as_u16());
        if !status.is_success() {
            self.record_end(Ending::Refused(status.as_u16()));
            self.end_as(End::Failed);
            return;
        }
        let encoding = headers
            .get(CONTENT_ENCODING)
            .map(|encoding| encoding.as_bytes());
        if encoding.is_some_and(|encoding| !encoding.eq_ignore_ascii_case(b"identity")) {
            if !choice.output().is_ignored() {
                self.gateway.counters().unmeasured();
            }
            choice.ignore_output();
        }
    }

    /// Observes a part of the response body. `is_last` states that the body ends with it.
    pub(crate) fn data(&mut self, data: &[u8], is_last: bool) {
        let Some(choice) = &mut self.choice else {
            return;
        };
        let had_first_token = choice.has_first_token();
        choice.read(data, is_last);
        let (has_error, is_done) = (choice.output().has_error(), choice.output().is_done());
        if !had_first_token && choice.has_first_token() {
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

    fn response_started(&mut self) {
        if let Some(trace) = &self.trace {
            // The first stage ends before the second starts.
            self.stage = Span::none();
            self.stage = trace.answer_span();
        }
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
        let Some(choice) = &self.choice else { return };
        warn!(worker = %choice.worker().id, fault = fault.name(), "a worker failed a request: {detail}");
        self.gateway.counters().fault(fault);
        trace::record_failure(&self.stage, fault);
        if let Some(trace) = self.trace.as_ref().filter(|_| choice.has_first_token()) {
            trace.record_failure(fault);
        }
        self.record_end(Ending::Failed(fault));
        match fault {
            Fault::Connect => {
                if let Some(choice) = self.choice.take() {
                    choice.unreachable();
                }
            }
            // The worker is not the cause.
            Fault::Resources | Fault::Transfer => drop(self.choice.take()),
            Fault::BodyIncomplete
            | Fault::InvalidKey
            | Fault::KeyLimit
            | Fault::Overloaded
            | Fault::NoWorker
            | Fault::Busy
            | Fault::Broken
            | Fault::Silent => self.end_as(End::Failed),
        }
    }

    fn end_as(&mut self, end: End) {
        let Some(mut choice) = self.choice.take() else {
            return;
        };
        self.stage = Span::none();
        if end == End::Completed {
            choice.read(b"", true);
        }
        self.report(&choice);
        self.record_end(match end {
            End::Aborted => Ending::Aborted,
            End::Completed | End::Failed if choice.output().is_partial() => Ending::Unread,
            End::Completed | End::Failed => Ending::Completed,
        });
        if let Some(trace) = self.trace.take().filter(|_| choice.has_first_token()) {
            trace.record_end(end);
        }
        choice.finished(end);
        self.gateway.admission().admit(&self.gateway);
    }

    /// Records the usage that the worker reported.
    fn report(&self, choice: &Choice) {
        if choice.worker().role == Role::Decode {
            // It counts received blocks as cached. The prefill worker reports those that it had.
            return;
        }
        if choice.output().is_partial() {
            self.gateway.counters().unmeasured();
        }
        let Some(usage) = choice.output().usage() else {
            return;
        };
        if let Some(entry) = &self.entry {
            entry.record_usage(usage.prompt_tokens, usage.cached_tokens);
        }
        if let Some(cached) = usage.cached_tokens {
            self.gateway.counters().usage(
                usage.prompt_tokens,
                choice.routed().predicted_tokens,
                cached,
            );
            if let Some(trace) = &self.trace {
                trace.record_cached_tokens(cached);
            }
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
        if self.choice.is_some() {
            self.gateway.counters().client_gone();
            self.end_as(End::Aborted);
        }
    }
}
