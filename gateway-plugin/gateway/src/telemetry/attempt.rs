//! [`Attempt`]: a request at one worker. The record of the request and the log of decisions share it.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use covey::Lease;
use covey_prompt::Usage;
use covey_router::Decision;

use crate::clock::unix_ms;
use crate::http::fault::Fault;
use crate::http::request_id::RequestId;

/// A decision and its result. It is written at the first token and at the end, so a stream takes no lock.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(super) request_id: RequestId,
    pub(super) key: Option<Arc<str>>,
    pub(super) decision: Arc<Decision>,
    pub(super) unix_ms: u64,
    pub(super) started: Instant,
    pub(crate) first_token: OnceLock<Instant>,
    /// It stays empty for the prefill and encode workers of a picker, which does not see their responses.
    pub(crate) result: OnceLock<AttemptResult>,
}

impl Attempt {
    pub(super) fn new(
        request_id: RequestId,
        key: Option<Arc<str>>,
        decision: Arc<Decision>,
    ) -> Self {
        Self {
            request_id,
            key,
            decision,
            unix_ms: unix_ms(),
            started: Instant::now(),
            first_token: OnceLock::new(),
            result: OnceLock::new(),
        }
    }

    /// Returns the time without any part of a response, including the wait in the gateway.
    pub(super) fn silence(&self) -> Duration {
        let until = self
            .first_token
            .get()
            .copied()
            .or(self.result.get().map(|it| it.ended));
        self.decision.waited + (until.unwrap_or_else(Instant::now) - self.started)
    }

    pub(super) fn ending(&self) -> Option<Ending> {
        self.result.get().map(|result| result.ending)
    }
}

/// The end of an attempt.
#[derive(Debug)]
pub(crate) struct AttemptResult {
    pub(crate) ending: Ending,
    pub(crate) ended: Instant,
    /// That of the worker, if it has responded.
    pub(crate) status: Option<u16>,
    pub(crate) last_token: Option<Instant>,
    /// The worker's report, if it can be compared with the prediction.
    pub(crate) usage: Option<Usage>,
    pub(crate) tokens: Tokens,
    /// Whether the gateway could not read the response, for example because it is compressed.
    pub(crate) is_unread: bool,
}

/// End of a request at a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The response is complete.
    Completed,
    /// The client disconnected.
    Aborted,
    /// The worker failed.
    Failed(Fault),
    /// The worker rejected the request with its status.
    Refused,
    /// The response is complete, but the gateway could not read a part of it.
    Unread,
}

impl Ending {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Completed => "completed",
            Self::Aborted => "aborted",
            Self::Failed(_) => "failed",
            Self::Refused => "refused",
            Self::Unread => "unread",
        }
    }

    pub(super) const fn fault(self) -> Option<Fault> {
        if let Self::Failed(fault) = self {
            Some(fault)
        } else {
            None
        }
    }

    pub(super) const fn is_refusal(self) -> bool {
        matches!(self, Self::Refused)
    }
}

/// The tokens of one request. Unknown numbers are `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tokens {
    pub(crate) prompt: Option<u64>,
    /// The part of the prompt that was cached. It is never an estimate.
    pub(crate) cached: Option<u64>,
    pub(crate) output: Option<u64>,
    /// Whether the worker has not reported all numbers, as in a stream without usage.
    pub(crate) is_estimated: bool,
}

impl Tokens {
    /// Returns the tokens of the response that a lease has read.
    pub(crate) fn of(lease: &Lease) -> Self {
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
