//! [`Summary`] combines a finished request's attempts into one result, from which all metrics and logs are derived.
//!
//! A request makes one *attempt* per worker. With prefill/decode disaggregation, one attempt prefills the prompt and
//! another *generates* the output. Otherwise, the generating attempt does both.

use std::sync::Arc;
use std::time::{Duration, Instant};

use covey::End;
use covey::{ModelName, Role};
use covey_prompt::Fingerprints;
use covey_router::Slo;
use covey_status::own::{FinishedRequest, RequestOutcome};
use covey_status::trace::CLIENT_CLOSED;

use super::attempt::{Attempt, Tokens};
use crate::http::fault::Fault;

/// Describes an error status that a worker has sent.
pub(super) const FROM_WORKER: &str = "from the worker";
const TRUNCATED: RequestOutcome<'_> = RequestOutcome::Broken("truncated stream");

/// What is known about a request so far.
#[derive(Default)]
pub(super) struct RequestDetails {
    /// The model's ID, if it is a known model. Arbitrary names from clients must not become metric labels.
    pub(super) model: Option<String>,
    pub(super) target: Target,
    /// A hash of the requested model name, once the body has been parsed.
    pub(super) model_hash: Option<u64>,
    pub(super) slo: Slo,
    pub(super) fingerprints: Option<Fingerprints>,
    /// The number of output sequences. They are generated in parallel, so decode speed is measured per sequence.
    pub(super) sequences: u64,
    pub(super) is_stream: bool,
    pub(super) tokenize_us: Option<u64>,
    pub(super) attempts: Vec<Arc<Attempt>>,
    /// The request's key in the list of queued requests, while it waits for a worker.
    pub(super) queue_key: Option<u64>,
    /// Why the gateway itself ended the request, if it did.
    pub(super) rejection: Option<Fault>,
    /// The status that the client was sent, and when.
    pub(super) responded: Option<(u16, Instant)>,
}

impl RequestDetails {
    /// Returns the last attempt whose worker role satisfies `has_role`, ignoring the loser of a hedged request.
    fn last_attempt(&self, has_role: fn(Role) -> bool) -> Option<&Attempt> {
        self.attempts
            .iter()
            .map(Arc::as_ref)
            .rfind(|attempt| has_role(attempt.decision.role) && !attempt.is_spare())
    }

    /// Returns when an attempt produced its first token. Only streaming responses reveal this.
    fn first_token_at(&self, attempt: &Attempt) -> Option<Instant> {
        if !self.is_stream {
            return None;
        }
        attempt.first_token.get().copied()
    }

    /// Returns the mean number of output tokens per sequence.
    fn output_per_sequence(&self, tokens: Tokens) -> Option<u64> {
        Some(tokens.output? / self.sequences.max(1))
    }
}

/// Which dashboard statistics a request counts toward.
#[derive(Default)]
pub(super) enum Target {
    /// The request has not been parsed, so its model is unknown.
    #[default]
    Unread,
    /// The pool of this base model.
    Pool(ModelName),
    /// The gateway does not forward this path. The path is `None` if the client failed authentication.
    UnknownPath(Option<String>),
    /// No worker serves the model with this name.
    UnknownModel(String),
    /// The request runs no inference.
    NoWork,
}

/// A request that has ended.
pub(crate) struct Summary<'a> {
    pub(super) details: &'a RequestDetails,
    pub(crate) arrived: Instant,
    /// The last attempt on a worker that generates output.
    pub(super) generating: Option<&'a Attempt>,
    /// The last attempt on a dedicated prefill worker.
    pub(super) prefill: Option<&'a Attempt>,
    /// The HTTP status to report. Differs from the status sent to the client if a stream ended early.
    pub(crate) status: u16,
    pub(super) fault: Option<Fault>,
    /// Describes the error status, as in `401 invalid_api_key`. Empty after a success.
    error: String,
    pub(crate) tokens: Tokens,
    /// The time to first token (TTFT) since arrival, for streaming requests only.
    pub(crate) first_token: Option<Duration>,
    /// The mean time per output token (TPOT), for streaming requests only.
    pub(super) tpot: Option<Duration>,
}

impl<'a> Summary<'a> {
    /// Derives the request's final status, token counts and latencies from its attempts.
    pub(super) fn new(details: &'a RequestDetails, arrived: Instant) -> Self {
        let generating = details.last_attempt(Role::generates);
        let prefill = details.last_attempt(|role| role == Role::Prefill);
        let result = generating.and_then(|attempt| attempt.result.get());
        let attempt_fault = result.and_then(|result| result.fault);
        let fault = details.rejection.or(attempt_fault);
        let is_aborted = result.is_some_and(|result| result.end == End::Aborted);

        // A stream can be aborted or fail after its 2xx status was sent. Report how it actually ended.
        let status = match (details.responded, attempt_fault) {
            (None, _) => CLIENT_CLOSED,
            (Some((200..300, _)), Some(fault)) => fault.status().as_u16(),
            (Some((200..300, _)), None) if is_aborted => CLIENT_CLOSED,
            (Some((status, _)), _) => status,
        };

        let mut tokens = result.map(|result| result.tokens).unwrap_or_default();
        if let Some(prefill) = prefill {
            // A decode worker reports transferred blocks as cached, so use the prefill worker's count instead.
            tokens.cached = tokens
                .prompt
                .and_then(|_| prefill.result.get()?.tokens.cached);
        }

        let first_token_at = generating.and_then(|attempt| details.first_token_at(attempt));
        let tpot = first_token_at
            .and_then(|first| time_per_output_token(result?.last_token? - first, tokens.output?));

        Self {
            details,
            arrived,
            generating,
            prefill,
            status,
            fault,
            error: describe_error(status, fault, &details.target),
            tokens,
            first_token: first_token_at.map(|first| first - arrived),
            tpot,
        }
    }

    /// Returns the time from arrival to the end of the response, ignoring any prefill attempt that outlives it.
    pub(crate) fn duration(&self) -> Duration {
        let Some((_, responded)) = self.details.responded else {
            return self.arrived.elapsed();
        };
        let result = self.generating.and_then(|attempt| attempt.result.get());
        result.map_or(responded, |result| result.ended.max(responded)) - self.arrived
    }

    /// Returns whether the request was rejected for its length. If several workers rejected it, only the message that the
    /// client received has been read.
    fn is_context_overflow(&self) -> bool {
        let is_rejected =
            self.status == 400 || self.generating.is_some_and(Attempt::is_bad_request);
        let mut attempts = self.details.attempts.iter();
        self.fault == Some(Fault::ContextLengthExceeded)
            || (is_rejected && attempts.any(|attempt| attempt.is_context_overflow()))
    }

    /// Returns the result as the client experienced it, for the model and tenant statistics.
    pub(super) fn for_client(&self) -> FinishedRequest<'_> {
        let end = self.generating.and_then(Attempt::end_without_fault);
        let outcome = match self.status {
            _ if self.is_context_overflow() => RequestOutcome::ContextOverflow,
            ..300 if end == Some(End::Empty) => RequestOutcome::Empty,
            ..300 if end == Some(End::Truncated) => TRUNCATED,
            ..300 => RequestOutcome::Completed,
            CLIENT_CLOSED => RequestOutcome::Disconnected,
            429 if self.fault == Some(Fault::KeyLimit) => RequestOutcome::RateLimited,
            429 => RequestOutcome::Shed(&self.error),
            500.. => RequestOutcome::Broken(&self.error),
            _ => RequestOutcome::Invalid(&self.error),
        };

        let duration = self.duration();
        FinishedRequest {
            decision: self
                .prefill
                .or(self.generating)
                .map(|attempt| &*attempt.decision),
            slo: self.details.slo,
            outcome,
            queue_time: self
                .generating
                .map_or(duration, |attempt| attempt.decision.waited),
            first_token: self.first_token,
            duration,
            prompt_tokens: self.tokens.prompt,
            cached_tokens: self.tokens.cached,
            output_tokens: self.details.output_per_sequence(self.tokens),
            ..FinishedRequest::default()
        }
    }

    /// Returns one attempt's result for its worker's statistics, or `None` if the gateway did not see it finish.
    pub(super) fn for_worker(&self, attempt: &'a Attempt) -> Option<FinishedRequest<'a>> {
        let result = attempt.result.get()?;
        let outcome = match (result.fault, result.end) {
            _ if attempt.is_bad_request() && self.is_context_overflow() => {
                RequestOutcome::ContextOverflow
            }
            (Some(fault), _) => RequestOutcome::Broken(fault.name()),
            (None, End::Completed) => RequestOutcome::Completed,
            _ if attempt.is_cancelled() => return None,
            (None, End::Aborted) => RequestOutcome::Disconnected,
            (None, End::Truncated) => TRUNCATED,
            (None, End::Empty) => RequestOutcome::Empty,
            (None, End::Failed(_)) if result.status < Some(500) => {
                RequestOutcome::Invalid("status 4xx")
            }
            (None, End::Failed(_)) => RequestOutcome::Broken("status 5xx"),
        };

        Some(FinishedRequest {
            decision: Some(&attempt.decision),
            slo: self.details.slo,
            outcome,
            first_token: self
                .details
                .first_token_at(attempt)
                .map(|first| first - attempt.started),
            duration: result.ended - attempt.started,
            prompt_tokens: result.tokens.prompt,
            cached_tokens: result.tokens.cached,
            output_tokens: self.details.output_per_sequence(result.tokens),
            ..FinishedRequest::default()
        })
    }
}

/// Describes an error status with its cause. A worker's message is left out, because it may quote the prompt.
fn describe_error(status: u16, fault: Option<Fault>, target: &Target) -> String {
    match (fault, target) {
        _ if status < 300 => String::new(),
        (Some(fault @ Fault::ModelNotFound), Target::UnknownModel(name)) => {
            format!("{status} {} ({name})", fault.name())
        }
        (Some(fault), _) => format!("{status} {}", fault.name()),
        (None, Target::UnknownPath(None)) => format!("{status} unknown_url"),
        (None, Target::UnknownPath(Some(path))) => format!("{status} unknown_url ({path})"),
        (None, Target::Pool(_) | Target::NoWork) => format!("{status} {FROM_WORKER}"),
        (None, Target::Unread | Target::UnknownModel(_)) => format!("status {status}"),
    }
}

/// Returns the mean time between tokens, if there are at least two.
fn time_per_output_token(decode_time: Duration, output_tokens: u64) -> Option<Duration> {
    let intervals = u32::try_from(output_tokens.checked_sub(1)?).ok()?;
    decode_time.checked_div(intervals)
}
