//! A stored decision: the data of the selection, and the result of the request. Each part of the result is written once.
//!
//! Not here: the JSON form (`shown`).

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::shown::{
    AnswerShown, CandidateShown, DecisionShown, ShadowShown, SourcesShown, ViewShown,
};
use crate::app::clock::unix_ms;
use crate::http::fault::Fault;
use crate::http::request_id::RequestId;
use covey::Decision;
use covey::fleet::CheckState;
use covey::index::Version;
use covey::router::Candidate;

/// End of a request at a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The response is complete.
    Completed,
    /// The client disconnected.
    Aborted,
    /// The worker failed.
    Failed(Fault),
    /// The worker rejected the request with this status code.
    Refused(u16),
    /// The response is complete, but the gateway could not read a part of it.
    Unread,
}

impl Ending {
    const fn name(self) -> &'static str {
        match self {
            Self::Completed => "completed",
            Self::Aborted => "aborted",
            Self::Failed(_) => "failed",
            Self::Refused(_) => "refused",
            Self::Unread => "unread",
        }
    }
}

/// A decision and the result of its request.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(super) request_id: RequestId,
    pub(super) decision: Arc<Decision>,
    unix_ms: u64,
    at: Instant,
    /// Time from the decision to the first part of the response.
    first_part: OnceLock<Duration>,
    /// Prompt tokens and cached prompt tokens that the worker reported.
    reported: OnceLock<(u64, Option<u64>)>,
    ending: OnceLock<Ending>,
}

impl Entry {
    pub(crate) fn new(request_id: RequestId, decision: Arc<Decision>) -> Self {
        Self {
            request_id,
            decision,
            unix_ms: unix_ms(),
            at: Instant::now(),
            first_part: OnceLock::new(),
            reported: OnceLock::new(),
            ending: OnceLock::new(),
        }
    }

    /// Records that the first part of the response has arrived. Only the first call has an effect.
    pub(crate) fn response_started(&self) {
        let _ = self.first_part.set(self.at.elapsed());
    }

    /// Records the usage that the worker reported. Only the first call has an effect.
    pub(crate) fn record_usage(&self, prompt_tokens: u64, cached_tokens: Option<u64>) {
        let _ = self.reported.set((prompt_tokens, cached_tokens));
    }

    /// Records the end of the request at this worker. Only the first call has an effect.
    pub(crate) fn record_end(&self, ending: Ending) {
        let _ = self.ending.set(ending);
    }

    pub(crate) fn shown(&self) -> DecisionShown {
        let decided = &self.decision;
        let shown = |candidate: &Candidate| CandidateShown {
            worker: candidate.worker.to_string(),
            predicted_tokens: candidate.predicted_tokens,
            queued_tokens: candidate.terms.queued,
            uncached_tokens: candidate.terms.uncached,
            evicted_tokens: candidate.terms.evicted,
            delay_tokens: candidate.terms.delay,
            busy_tokens: candidate.terms.busy,
            score: candidate.score,
        };
        let Version {
            replica_id,
            changes,
        } = decided.version;
        DecisionShown {
            request_id: self.request_id.to_string(),
            attempt: decided.attempt as usize,
            unix_ms: self.unix_ms,
            age_ms: millis(self.at.elapsed()),
            policy: decided.policy.name().to_owned(),
            reason: decided.reason.name().to_owned(),
            outcome: decided.outcome.name().to_owned(),
            looked_up_by: if decided.prediction.is_estimate {
                "bytes"
            } else {
                "tokens"
            }
            .to_owned(),
            sources: self.sources(),
            prompt_tokens: decided.prompt_tokens,
            waited_ms: millis(decided.waited),
            chosen: shown(&decided.chosen),
            role: decided.role.name().to_owned(),
            runners_up: decided.runners_up.iter().map(shown).collect(),
            shadow: decided.shadow.as_ref().map(|shadow| ShadowShown {
                worker: shadow.worker.to_string(),
                predicted_tokens: shadow.predicted_tokens,
                selected_tokens: shadow.selected_tokens,
            }),
            view: ViewShown {
                replica_id,
                changes,
                age_ms: millis(decided.view_age),
            },
            lookup_us: decided.lookup_us,
            answer: self.answer(),
        }
    }

    fn sources(&self) -> SourcesShown {
        let (prediction, check) = (&self.decision.prediction, self.decision.check);
        SourcesShown {
            placed_tokens: prediction.placed_tokens,
            pending_tokens: prediction.pending_tokens,
            event_tokens: prediction.stored.tokens,
            limits: prediction
                .stored
                .limits()
                .map(|limit| limit.to_string())
                .collect(),
            unknown_rule: prediction
                .stored
                .unknown
                .map(|unknown| unknown.advice().to_owned()),
            events_overrule: prediction.events_overrule,
            lowered_tokens: prediction.claimed_tokens - prediction.tokens,
            kind: self.decision.kind.to_string(),
            self_check: check.map(|check| check.name().to_owned()),
            cause: check
                .and_then(CheckState::cause)
                .map(|cause| cause.to_string()),
        }
    }

    fn answer(&self) -> AnswerShown {
        let ending = self.ending.get().copied();
        let pending = if self.first_part.get().is_some() {
            "answering"
        } else {
            "waiting"
        };
        let (fault, status) = match ending {
            Some(Ending::Failed(fault)) => (Some(fault.name().to_owned()), None),
            Some(Ending::Refused(status)) => (None, Some(status)),
            Some(Ending::Completed | Ending::Aborted | Ending::Unread) | None => (None, None),
        };
        let reported = self.reported.get();
        AnswerShown {
            state: ending.map_or(pending, Ending::name).to_owned(),
            fault,
            status,
            ttft_ms: self.first_part.get().map(|after| millis(*after)),
            reported_prompt_tokens: reported.map(|(prompt, _)| *prompt),
            reported_cached_tokens: reported.and_then(|(_, cached)| *cached),
        }
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
