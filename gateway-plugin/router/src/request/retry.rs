//! [`Retries`] decides whether a failed request is sent to another worker, and which workers are excluded.
//!
//! The client receives nothing before the first output, so the same rules cover all failures until then:
//!
//! - A client error is passed through.
//! - A refused request has not started, so it goes to another worker.
//! - An attempt that may have started is repeated once. If that attempt breaks too, the request is the likely cause.
//!
//! Retries draw on the pool's [budget](super::retry_budget). The [quarantine](crate::quarantine) also covers the
//! retries that clients make.

use std::sync::Arc;

use covey_prompt::{Request, Work};

use crate::probes::Probe;
use crate::scoring::Attempt;
use crate::workers::{FleetSnapshot, Model, Worker, WorkerNo};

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
    /// A decode worker did not receive the KV blocks of its prefill worker.
    Transfer {
        /// Whether it is certain that the decode worker is not the cause.
        is_prefill_at_fault: bool,
        /// `false` if the prefill worker has refused the request, or was unreachable.
        may_have_started: bool,
    },
}

impl Failure {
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
            Self::Unreachable | Self::Unauthorized => false,
            Self::Broken => true,
            Self::Transfer {
                may_have_started, ..
            } => may_have_started,
        }
    }
}

/// The attempts of one request.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    attempts: u32,
    rejections: u32,
    /// Attempts that have failed after they may have started.
    broken: u32,
    /// Workers that are at fault if a later attempt succeeds.
    suspects: Vec<Arc<Worker>>,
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

    pub(crate) fn suspects(&self) -> &[Arc<Worker>] {
        &self.suspects
    }

    pub(crate) fn suspect(&mut self, worker: &Arc<Worker>) {
        self.suspects.push(Arc::clone(worker));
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
    /// the same.
    pub(crate) fn after_refusal(
        &mut self,
        failure: Failure,
        request: &Request,
        worker: &Worker,
        model: &Model,
        withdraw: impl FnOnce() -> bool,
    ) -> bool {
        let is_bound = request.stored_response.is_some();
        let has_longer_context =
            worker.context_tokens() < model.context_tokens().unwrap_or(u64::MAX);
        let may_succeed_elsewhere = match failure {
            // Another worker would report that the stored response does not exist.
            Failure::Status(429 | 503 | 529) | Failure::Unauthorized => !is_bound,
            // The length estimate may have been too low. The message is not read, because engines word it
            // differently, and an invalid request costs a second worker nearly nothing.
            Failure::Status(400) => has_longer_context && !is_bound,
            // The worker may have unloaded the adapter or changed its model since it has described itself.
            Failure::Status(404)
                if request.api.is_some() && request.model.is_some() && !is_bound =>
            {
                worker.request_probe(Probe::Models);
                true
            }
            Failure::Status(_)
            | Failure::Unreachable
            | Failure::Broken
            | Failure::Transfer { .. } => false,
        };
        if !may_succeed_elsewhere || self.rejections >= REJECTIONS_MAX || !withdraw() {
            return false;
        }

        self.rejections += 1;
        self.exclude(worker);
        if failure == Failure::Status(400) {
            self.context_tokens_min = worker.context_tokens() + 1;
        }
        true
    }
}
