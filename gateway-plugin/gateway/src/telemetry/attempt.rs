//! Tracks one attempt to serve a request on one worker.
//!
//! A request has several attempts if it is retried or hedged, or uses prefill/decode disaggregation. Each [`Attempt`] is shared
//! between the request's record and the decision log.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use covey::{End, Failure, Lease};
use covey_prompt::Usage;
use covey_router::{Branch, Decision};

use crate::clock::unix_ms;
use crate::http::fault::Fault;
use crate::http::request_id::RequestId;

/// A routing decision and its result. Only the first token and the end are recorded, so streaming takes no lock.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(super) request_id: RequestId,
    pub(super) tenant: Option<Arc<str>>,
    pub(super) decision: Arc<Decision>,
    pub(super) branch: Option<Branch>,
    pub(super) unix_ms: u64,
    pub(super) started: Instant,
    pub(crate) first_token: OnceLock<Instant>,
    /// Stays empty for prefill and encode workers in endpoint picker mode, where the gateway never sees their
    /// responses.
    pub(crate) result: OnceLock<AttemptResult>,
    /// Whether the worker's error is about the context length. The message arrives after the status has set `result`.
    pub(crate) has_overflowed: AtomicBool,
}

impl Attempt {
    /// Starts an attempt at the current time.
    pub(super) fn new(
        request_id: RequestId,
        tenant: Option<Arc<str>>,
        decision: Arc<Decision>,
        branch: Option<Branch>,
    ) -> Self {
        Self {
            request_id,
            tenant,
            decision,
            branch,
            unix_ms: unix_ms(),
            started: Instant::now(),
            first_token: OnceLock::new(),
            result: OnceLock::new(),
            has_overflowed: AtomicBool::new(false),
        }
    }

    /// Returns whether the attempt belongs to the request's hedge.
    pub(super) fn is_hedge(&self) -> bool {
        self.branch.as_ref().is_some_and(Branch::is_hedge)
    }

    /// Returns whether the request was hedged, and the client gets the result of its other attempt.
    pub(super) fn is_spare(&self) -> bool {
        self.branch.as_ref().is_some_and(Branch::is_spare)
    }

    /// Returns whether a hedge has taken this attempt's place.
    pub(crate) fn is_overtaken(&self) -> bool {
        self.is_spare() && !self.is_hedge()
    }

    /// Returns whether the gateway has cancelled this hedge, because the original attempt had output first.
    pub(super) fn is_cancelled(&self) -> bool {
        self.is_spare() && self.end_without_fault() == Some(End::Aborted)
    }

    /// Returns the attempt's final state, as `covey explain` and the dashboard show it.
    pub(super) fn ending(&self) -> Option<&'static str> {
        if self.is_cancelled() {
            return Some("cancelled");
        }
        self.result.get().map(AttemptResult::state)
    }

    /// Returns how long the client waited for its first output, including queue time. Keeps growing until the first
    /// token arrives or the attempt ends.
    pub(super) fn silence(&self) -> Duration {
        let until = self
            .first_token
            .get()
            .copied()
            .or(self.result.get().map(|result| result.ended));
        self.decision.waited + (until.unwrap_or_else(Instant::now) - self.started)
    }

    /// Returns whether the worker has answered with status 400, or with an error event that stands for it.
    pub(crate) fn is_bad_request(&self) -> bool {
        self.result
            .get()
            .is_some_and(|result| result.end == End::Failed(Failure::Status(400)))
    }

    /// Returns whether the worker has objected to the request's content, as any other worker would.
    pub(super) fn is_invalid_request(&self) -> bool {
        let end = self.end_without_fault();
        matches!(
            end,
            Some(End::Failed(Failure::Status(400 | 413 | 415 | 422)))
        )
    }

    pub(super) fn is_context_overflow(&self) -> bool {
        self.has_overflowed.load(Ordering::Relaxed)
    }

    /// Returns how the attempt has ended, unless it is still running or the gateway reports a fault for it.
    pub(super) fn end_without_fault(&self) -> Option<End> {
        let result = self.result.get()?;
        result.fault.is_none().then_some(result.end)
    }
}

/// What the gateway knows about a finished attempt.
#[derive(Debug)]
pub(crate) struct AttemptResult {
    pub(crate) end: End,
    /// The error that the gateway reports for the attempt. A worker's own error response has none.
    pub(crate) fault: Option<Fault>,
    pub(crate) ended: Instant,
    /// The worker's HTTP status, if it responded.
    pub(crate) status: Option<u16>,
    pub(crate) last_token: Option<Instant>,
    /// The token usage that the worker reported, if it is comparable with the cache prediction.
    pub(crate) usage: Option<Usage>,
    pub(crate) tokens: Tokens,
    /// Whether a part of the response was not understood.
    pub(crate) is_partial: bool,
    /// Whether the gateway could not read the response, for example because it is compressed.
    pub(crate) is_unread: bool,
}

impl AttemptResult {
    /// Names the way in which the attempt has ended.
    pub(super) const fn state(&self) -> &'static str {
        match self.end {
            _ if self.fault.is_some() => "failed",
            End::Completed if self.is_partial => "unread",
            End::Completed => "completed",
            End::Empty => "empty",
            End::Truncated => "truncated",
            End::Aborted => "aborted",
            End::Failed(_) => "refused",
        }
    }

    /// Returns whether the worker has responded with an error status.
    pub(super) const fn is_refusal(&self) -> bool {
        self.end.failure().is_some() && self.fault.is_none()
    }
}

/// A request's token counts. Unknown counts are `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tokens {
    pub(crate) prompt: Option<u64>,
    /// Cached prompt tokens as reported by the worker, never estimated.
    pub(crate) cached: Option<u64>,
    pub(crate) output: Option<u64>,
    /// Whether any count is an estimate, for example because a stream did not include usage.
    pub(crate) is_estimated: bool,
}

impl Tokens {
    /// Returns the token counts that the router's `lease` observed in the response. Missing counts are estimated only
    /// if the worker generated output.
    pub(crate) fn from_lease(lease: &Lease) -> Self {
        let counts = lease.output().tokens();
        let reported_prompt = counts.reported_prompt(lease.request());
        let cached = lease.output().usage().and_then(|usage| usage.cached_tokens);

        if counts.output() == 0 {
            return Self {
                prompt: reported_prompt,
                cached,
                output: None,
                is_estimated: false,
            };
        }

        // A stream has usage only if the client asks for it and reads to the end. The gateway does not edit the request
        // to get it.
        Self {
            prompt: Some(counts.prompt_tokens(lease.request(), lease.estimated_prompt_tokens())),
            cached,
            output: Some(counts.output()),
            is_estimated: reported_prompt.is_none() || counts.estimated_output > 0,
        }
    }
}
