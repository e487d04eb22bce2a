//! [`Retries`] decides whether a failed request is sent to another worker, and which workers are excluded.
//!
//! The client receives nothing before the first output, so the same rules cover all failures until then:
//!
//! - A client error is passed through, apart from a sample that the circuit breaker cross-checks.
//! - A refused request has not started, so it goes to another worker.
//! - An attempt that may have started is repeated once, unless the request is already the client's own retry. A request
//!   that crashes engines therefore reaches only one engine more than behind a plain load balancer.
//! - A hedge takes the place of that one repetition, unless its worker refuses it.
//!
//! Retries draw on the pool's retry budget. A successful response is never retried (I20).

use std::sync::Arc;

use covey_prompt::{Request, Work};

use crate::end::Failure;
use crate::scoring::Attempt;
use crate::workers::{FleetSnapshot, Model, Outliers, Pool, Sample, Worker, WorkerNo};

use super::dispatcher::Dispatcher;

/// The maximum number of attempts per request.
const ATTEMPTS_MAX: u32 = 8;
/// How many more workers are tried after a refusal.
const REJECTIONS_MAX: u32 = 2;

/// A worker that has failed a request, and is at fault if a later attempt succeeds.
#[derive(Clone, Debug)]
pub(crate) struct Suspect {
    pub(crate) worker: Arc<Worker>,
    pub(crate) sample: Sample,
}

impl Suspect {
    /// Counts the failure against the worker, which may eject it.
    pub(super) fn blame(&self, dispatcher: &Dispatcher, pool: &Pool) {
        let outliers = Outliers {
            fleet: &dispatcher.fleet.peek(),
            pool,
            may_eject: dispatcher.config.load().eject_outliers,
            now: dispatcher.clock.now(),
        };
        outliers.blame(&self.worker, self.sample);
    }
}

/// The attempts of one request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Retries {
    attempts: u32,
    rejections: u32,
    /// Attempts that have failed after they may have started.
    broken: u32,
    suspects: Vec<Suspect>,
    /// Workers that must not get the request again.
    tried: Vec<WorkerNo>,
    /// Those of `tried` that were down, and so have never received the request.
    unreachable: Vec<Arc<Worker>>,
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
            && !request.is_client_retry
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

    /// Excludes an engine that could not be reached, until it is up again.
    pub(crate) fn exclude_unreachable(&mut self, worker: &Worker, fleet: &FleetSnapshot) {
        self.exclude_engine(worker, fleet);

        let spec = worker.spec();
        let ranks = fleet.workers_at_url(&spec.url);
        self.unreachable
            .extend(ranks.filter(|rank| rank.health().is_down()).cloned());
    }

    /// Allows the workers again that were unreachable, and have passed a health check since.
    pub(crate) fn forget_recovered(&mut self) {
        for worker in self
            .unreachable
            .extract_if(.., |worker| !worker.health().is_down())
        {
            self.tried.retain(|tried| *tried != worker.no());
        }
    }

    /// Allows the workers that were unreachable again, because the request waits until one of them has started.
    pub(crate) fn forget_unreachable(&mut self) {
        self.tried.clear();
    }

    pub(crate) const fn has_refusals_left(&self) -> bool {
        self.rejections < REJECTIONS_MAX
    }

    /// Counts a refusal that is retried, and excludes the workers that would answer the same.
    pub(crate) fn after_refusal(&mut self, worker: &Worker, refusal: Refusal) {
        self.rejections += 1;
        self.exclude(worker);
        if refusal == Refusal::ShortContext {
            self.context_tokens_min = worker.context_tokens() + 1;
        }
    }
}

/// Why a failed request is not sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NoRetry {
    #[error("the worker may have started the request, which must not be repeated")]
    MayHaveStarted,
    #[error("another worker would give the same answer")]
    SameAnswer,
    #[error("the request has used up its attempts")]
    TooManyAttempts,
    #[error("the pool's retry budget is exhausted")]
    BudgetExhausted,
    #[error("no other healthy worker is left")]
    NoHealthyWorker,
}

/// Why another worker might serve a request that one worker has refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The worker is full.
    Busy,
    /// The whole engine is shutting down, or rejects the gateway's key.
    Unavailable,
    /// The length estimate may have been too low. The error message is not read, because engines word it differently,
    /// and an invalid request costs a second worker nearly nothing.
    ShortContext,
    /// The worker may have unloaded the adapter or changed its model since it has described itself.
    MissingModel,
    /// The request is probably invalid, but the worker could be misconfigured.
    ClientError,
}

impl Refusal {
    /// Returns `None` if no other worker should be tried.
    pub(crate) fn of(
        failure: Failure,
        request: &Request,
        worker: &Worker,
        model: &Model,
    ) -> Option<Self> {
        // Another worker would report that the stored response does not exist.
        if request.stored_response.is_some() {
            return None;
        }

        let has_short_context =
            worker.context_tokens() < model.context_tokens().unwrap_or(u64::MAX);
        let names_model = request.api.is_some() && request.model.is_some();
        let is_inference = matches!(request.work, Work::Generation | Work::Computation);
        match failure {
            Failure::Status(429 | 529) => Some(Self::Busy),
            Failure::Status(503) | Failure::Unauthorized => Some(Self::Unavailable),
            Failure::Status(400) if has_short_context => Some(Self::ShortContext),
            Failure::Status(404) if names_model => Some(Self::MissingModel),
            Failure::Status(..500) if is_inference && request.is_repeatable => {
                Some(Self::ClientError)
            }
            Failure::Status(_)
            | Failure::Unreachable
            | Failure::Broken
            | Failure::Transfer { .. } => None,
        }
    }

    /// Returns whether the worker is at fault if another one serves the request. Load, context lengths and adapters are
    /// ordinary differences between workers.
    pub(crate) fn may_be_defect(self, model: &Model) -> bool {
        match self {
            Self::Busy | Self::ShortContext => false,
            Self::MissingModel => !model.card().is_adapter,
            Self::Unavailable | Self::ClientError => true,
        }
    }
}
