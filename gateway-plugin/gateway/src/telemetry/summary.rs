//! [`Summary`]: the result of a request over all its attempts. All reports about the request are derived from it.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use covey::{ModelName, Role};
use covey_prompt::Fingerprints;
use covey_router::Slo;
use covey_status::own::{Ended, Fate};
use covey_status::trace::CLIENT_CLOSED;

use super::attempt::{Attempt, Ending, Tokens};
use crate::http::fault::Fault;

/// The events of a request so far.
#[derive(Default)]
pub(super) struct Facts {
    /// Never a name that only the client has used.
    pub(super) model: Option<String>,
    pub(super) target: Target,
    pub(super) slo: Slo,
    pub(super) fingerprints: Option<Fingerprints>,
    /// They are generated at the same time, so the speed is that of one.
    pub(super) sequences: u64,
    pub(super) is_stream: bool,
    pub(super) tokenize_us: Option<u64>,
    pub(super) attempts: Vec<Arc<Attempt>>,
    /// The reason for which the gateway itself has ended the request.
    pub(super) rejection: Option<Fault>,
    /// The status that the client was sent, and when.
    pub(super) responded: Option<(u16, Instant)>,
}

/// The results for which a request counts.
#[derive(Default)]
pub(super) enum Target {
    /// The request has not been read.
    #[default]
    Unread,
    /// The pool of this base model.
    Pool(ModelName),
    /// The gateway has no pool, so the name of the model is not the cause of a failure.
    NoPools,
    /// None, because clients must not be able to cause an incident.
    UnknownModel,
    /// None, because the request makes no engine compute.
    NoWork,
}

/// A request that has ended.
pub(crate) struct Summary<'a> {
    pub(super) facts: &'a Facts,
    pub(crate) arrived: Instant,
    /// The last attempt at a worker that generates responses.
    pub(super) generating: Option<&'a Attempt>,
    pub(super) prefill: Option<&'a Attempt>,
    /// It differs from the status that was sent if a stream ends early.
    pub(crate) status: u16,
    pub(super) fault: Option<Fault>,
    error: Option<Cow<'static, str>>,
    pub(crate) tokens: Tokens,
    pub(crate) first_token: Option<Duration>,
    pub(super) per_output_token: Option<Duration>,
}

impl<'a> Summary<'a> {
    pub(super) fn of(facts: &'a Facts, arrived: Instant) -> Self {
        let last = |has_role: fn(Role) -> bool| {
            facts
                .attempts
                .iter()
                .map(Arc::as_ref)
                .rfind(|attempt| has_role(attempt.decision.role))
        };
        let (generating, prefill) = (last(Role::generates), last(|role| role == Role::Prefill));
        let result = generating.and_then(|attempt| attempt.result.get());
        let ending = result.map(|result| result.ending);
        let fault = facts.rejection.or(ending.and_then(Ending::fault));
        let status = match (facts.responded, ending) {
            (None, _) | (Some((200..300, _)), Some(Ending::Aborted)) => CLIENT_CLOSED,
            (Some((200..300, _)), Some(Ending::Failed(fault))) => fault.status().as_u16(),
            (Some((status, _)), _) => status,
        };
        let mut tokens = result.map(|result| result.tokens).unwrap_or_default();
        if let Some(prefill) = prefill {
            // A decode worker counts the blocks that it received as cached.
            tokens.cached = tokens
                .prompt
                .and_then(|_| prefill.result.get()?.tokens.cached);
        }
        // A non-streaming response does not show when its tokens were generated.
        let first = generating
            .and_then(|attempt| attempt.first_token.get())
            .filter(|_| facts.is_stream);
        Self {
            facts,
            arrived,
            generating,
            prefill,
            status,
            fault,
            error: gateway_error(status, fault),
            tokens,
            first_token: first.map(|first| *first - arrived),
            per_output_token: first
                .and_then(|first| per_output_token(result?.last_token? - *first, tokens.output?)),
        }
    }

    /// Returns the time until the end of the response. A prefill worker can keep the request for longer.
    pub(super) fn duration(&self) -> Duration {
        let Some((_, responded)) = self.facts.responded else {
            return self.arrived.elapsed();
        };
        let result = self.generating.and_then(|attempt| attempt.result.get());
        result.map_or(responded, |result| result.ended.max(responded)) - self.arrived
    }

    /// Returns the part that counts for the results of the pool and the key.
    pub(super) fn for_client(&self) -> Ended<'_> {
        let fate = match (self.error.as_deref(), self.status) {
            (Some(error), 429) => Fate::Shed(error),
            (Some(error), _) => Fate::Broken(error),
            (None, CLIENT_CLOSED) => Fate::Left,
            (None, ..400) => Fate::Completed,
            (None, _) if self.fault == Some(Fault::KeyLimit) => Fate::Limited,
            (None, 429) => Fate::Shed("status 429"),
            (None, _) => Fate::Invalid,
        };
        let duration = self.duration();
        Ended {
            decision: self
                .prefill
                .or(self.generating)
                .map(|attempt| &*attempt.decision),
            slo: self.facts.slo,
            fate,
            waited: self.generating.map_or(duration, |it| it.decision.waited),
            first_token: self.first_token,
            duration,
            prompt_tokens: self.tokens.prompt,
            cached_tokens: self.tokens.cached,
            output_tokens: self
                .tokens
                .output
                .map(|it| it / self.facts.sequences.max(1)),
            ..Ended::default()
        }
    }

    /// Returns what one attempt adds to the results of its worker; `None` if the gateway has not seen its end.
    pub(super) fn for_worker(&self, attempt: &'a Attempt) -> Option<Ended<'a>> {
        let result = attempt.result.get()?;
        let fate = match result.ending {
            Ending::Completed | Ending::Unread => Fate::Completed,
            Ending::Aborted => Fate::Left,
            Ending::Refused if result.status < Some(500) => Fate::Invalid,
            Ending::Refused | Ending::Failed(_) => Fate::Broken(""),
        };
        Some(Ended {
            decision: Some(&attempt.decision),
            slo: self.facts.slo,
            fate,
            first_token: attempt
                .first_token
                .get()
                .filter(|_| self.facts.is_stream)
                .map(|at| *at - attempt.started),
            duration: result.ended - attempt.started,
            prompt_tokens: result.tokens.prompt,
            cached_tokens: result.tokens.cached,
            output_tokens: result
                .tokens
                .output
                .map(|it| it / self.facts.sequences.max(1)),
            ..Ended::default()
        })
    }
}

/// Returns the cause if a request has failed without a fault of its client.
fn gateway_error(status: u16, fault: Option<Fault>) -> Option<Cow<'static, str>> {
    match (status, fault) {
        // The other responses with 429 are about the quota of a key.
        (429, Some(fault @ (Fault::Overloaded | Fault::QueueTimeout))) | (500.., Some(fault)) => {
            Some(fault.name().into())
        }
        (500.., None) => Some(format!("status {status}").into()),
        _ => None,
    }
}

/// Returns the mean time between tokens, if there are at least two.
fn per_output_token(generating: Duration, output_tokens: u64) -> Option<Duration> {
    generating.checked_div(u32::try_from(output_tokens.checked_sub(1)?).ok()?)
}
