//! [`Retries`] decides whether a failed request is sent to another worker, and which workers are excluded.
//!
//! The client receives nothing before the first output, so the same rules cover all failures until then:
//!
//! - A client error or an empty answer is passed through, apart from a sample that outlier detection tries elsewhere.
//! - A refused request has not started, so it goes to another worker.
//! - An attempt that may have started is repeated once. If that attempt breaks too, the request is the likely cause.
//!
//! Retries draw on the pool's [budget](super::retry_budget). The [quarantine](crate::quarantine) also covers the
//! retries that clients make.

use std::sync::Arc;

use covey_prompt::{Request, Work};

use crate::probes::Probe;
use crate::scoring::Attempt;
use crate::workers::{Defect, FleetSnapshot, Model, Worker, WorkerNo};

/// The maximum number of attempts per request.
const ATTEMPTS_MAX: u32 = 8;
/// How many more workers are tried after a refusal.
const REJECTIONS_MAX: u32 = 2;

/// Why an attempt ended before its first output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// No connection could be established, so nothing was sent.
    Unreachable,
    /// The worker responded with this status, or with an error event that stands for it.
    Status(u16),
    /// The worker rejected the gateway's own key.
    Unauthorized,
    /// The connection broke after the request was sent, or the worker is dead.
    Broken,
    /// The response is complete and successful, but has no output.
    Empty,
    /// A decode worker did not receive the KV blocks of its prefill worker.
    Transfer {
        /// Whether it is certain that the decode worker is not the cause.
        is_prefill_at_fault: bool,
        /// `false` if the prefill worker has refused the request, or was unreachable.
        may_have_started: bool,
    },
}

impl Failure {
    /// Returns whether only another worker's response can show if the worker or the request is at fault.
    pub(super) const fn is_doubtful(self) -> bool {
        match self {
            Self::Status(status) => status < 500 && status != 429,
            Self::Empty => true,
            Self::Unreachable | Self::Unauthorized | Self::Broken | Self::Transfer { .. } => false,
        }
    }

    /// Describes the failure for the worker's success rate.
    pub(super) const fn defect(self) -> Defect {
        match self {
            Self::Status(status) => Defect::Status(status),
            Self::Unauthorized => Defect::KeyRejected,
            Self::Empty => Defect::Empty,
            Self::Unreachable | Self::Broken | Self::Transfer { .. } => Defect::Broken,
        }
    }

    /// Returns whether a crash of the engine could explain the failure. A proxy in front of the engine reports a crash
    /// with 503, like overload.
    pub(super) const fn may_be_crash(self) -> bool {
        self.may_have_started() || matches!(self, Self::Status(503))
    }

    /// Returns whether an engine may have worked on the request, and so may have failed because of it.
    #[must_use]
    pub const fn may_have_started(self) -> bool {
        match self {
            // With 501, the engine lacks a feature. 529 is Anthropic's status for overload.
            Self::Status(status) => status >= 500 && !matches!(status, 501 | 503 | 529),
            Self::Unreachable | Self::Unauthorized | Self::Empty => false,
            Self::Broken => true,
            Self::Transfer {
                may_have_started, ..
            } => may_have_started,
        }
    }
}

/// A worker that has failed a request, and is at fault if a later attempt succeeds.
#[derive(Clone, Debug)]
pub(crate) struct Suspect {
    pub(crate) worker: Arc<Worker>,
    pub(crate) failure: Failure,
    pub(crate) failed_us: u64,
}

/// The attempts of one request.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    attempts: u32,
    rejections: u32,
    /// Attempts that have failed after they may have started.
    broken: u32,
    suspects: Vec<Suspect>,
    /// Workers that must not get the request again.
    tried: Vec<WorkerNo>,
    /// The shortest context length that has not rejected the request, in tokens.
    context_tokens_min: u64,
}

impl Retries {
    /// Returns the requirements for the next attempt's worker.
    pub(crate) fn next(&self) -> Attempt<'_> {
        Attempt {
            number: self.attempts + 1,
            tried: &self.tried,
            context_tokens_min: self.context_tokens_min,
            ..Attempt::default()
        }
    }

    pub(crate) const fn attempts(&self) -> u32 {
        self.attempts
    }

    pub(crate) const fn count_attempt(&mut self) {
        self.attempts += 1;
    }

    pub(crate) const fn has_attempts_left(&self) -> bool {
        self.attempts < ATTEMPTS_MAX
    }

    /// Returns whether a worker has responded. The client gets that response instead of waiting for a cold start.
    pub(crate) const fn was_rejected(&self) -> bool {
        self.rejections + self.broken > 0
    }

    pub(crate) const fn has_broken(&self) -> bool {
        self.broken > 0
    }

    pub(crate) const fn has_broken_twice(&self) -> bool {
        self.broken >= 2
    }

    pub(crate) fn suspects(&self) -> &[Suspect] {
        &self.suspects
    }

    pub(crate) fn suspect(&mut self, suspect: Suspect) {
        self.suspects.push(suspect);
    }

    /// Counts a failed attempt that may have started. Returns whether the request can be sent again.
    pub(crate) fn after_start(&mut self, request: &Request) -> bool {
        let may_repeat = self.may_repeat_started(request);
        self.broken += 1;
        may_repeat
    }

    /// Returns whether the request could be sent again if its current attempt broke.
    pub(crate) fn may_repeat_started(&self, request: &Request) -> bool {
        !self.has_broken()
            && request.is_repeatable
            && request.work != Work::Administration
            && request.stored_response.is_none()
    }

    pub(crate) fn exclude(&mut self, worker: &Worker) {
        self.tried.push(worker.no());
    }

    /// Excludes all data-parallel ranks of the worker's engine.
    pub(crate) fn exclude_engine(&mut self, worker: &Worker, fleet: &FleetSnapshot) {
        self.exclude(worker);
        self.tried.extend(
            fleet
                .workers_at_url(&worker.spec().url)
                .map(|rank| rank.no()),
        );
    }

    /// Allows the workers that were unreachable again, because the request waits until one of them has started.
    pub(crate) fn forget_unreachable(&mut self) {
        self.tried.clear();
    }

    /// Returns whether a request that the worker has refused goes to another one, and excludes those that would answer
    /// the same. `sample` decides whether a doubtful answer is cross-checked, and `withdraw` asks the retry budget.
    pub(crate) fn after_refusal(
        &mut self,
        refusal: Suspect,
        request: &Request,
        model: &Model,
        sample: impl FnOnce(&Self) -> bool,
        withdraw: impl FnOnce() -> bool,
    ) -> bool {
        // Another worker would report that the stored response does not exist.
        if request.stored_response.is_some() {
            return false;
        }

        let Suspect {
            worker, failure, ..
        } = &refusal;
        // The length estimate may have been too low. The message is not read, because engines word it differently, and
        // an invalid request costs a second worker nearly nothing.
        let may_be_too_long = *failure == Failure::Status(400)
            && worker.context_tokens() < model.context_tokens().unwrap_or(u64::MAX);
        // The worker may have unloaded the adapter or changed its model since it has described itself.
        let may_lack_model =
            *failure == Failure::Status(404) && request.api.is_some() && request.model.is_some();
        if may_lack_model {
            worker.request_probe(Probe::Models);
        }

        let is_inference = matches!(request.work, Work::Generation | Work::Computation);
        let can_cross_check = failure.is_doubtful() && is_inference && request.is_repeatable;
        let may_succeed_elsewhere = may_be_too_long
            || may_lack_model
            || matches!(
                failure,
                Failure::Status(429 | 503 | 529) | Failure::Unauthorized
            )
            || (can_cross_check && sample(self));
        if !may_succeed_elsewhere || self.rejections >= REJECTIONS_MAX || !withdraw() {
            return false;
        }

        self.rejections += 1;
        self.exclude(worker);
        if may_be_too_long {
            self.context_tokens_min = worker.context_tokens() + 1;
        }

        // A shorter context and an unloaded adapter are known differences between workers, not defects.
        let is_excused = may_be_too_long || (may_lack_model && model.card().is_adapter);
        if can_cross_check && !is_excused {
            self.suspects.push(refusal);
        }
        true
    }
}
