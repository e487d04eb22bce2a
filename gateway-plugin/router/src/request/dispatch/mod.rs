//! [`Dispatch`] follows one request from its arrival to its last attempt.
//!
//! ```text
//! find the pool ──▶ submit to its scheduler ──▶ (queue) ──▶ Lease ──▶ success
//!                              ▲                              │
//!                              └──────────── retry ◀──────────┘
//! ```

mod hedge;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use covey_crdt::change::Coverage;
use covey_crdt::id::WorkerId;
use covey_prompt::{Request, Tenant, Work};
use tracing::{Span, debug, debug_span};

use super::branch::Branch;
use super::demands::Demand;
use super::dispatcher::Dispatcher;
use super::lease::{Lease, Unsent};
use super::prefill::PrefillPlan;
use super::retry::{NoRetry, Refusal, Retries, Suspect};
use super::waiting_room::Seat;
use crate::clock::Instant;
use crate::config::Role;
use crate::end::{End, Failure};
use crate::engine::ANY_MODEL;
use crate::rejection::Rejection;
use crate::scheduler::{
    Arrival, Limits, OUTAGE_GRACE, QueueHandle, QueuePlace, QueueStatus, SharedScheduler,
    Submission, Verdict,
};
use crate::scoring::{Attempt, Candidates, Decision, Moment, Wait, in_grace};
use crate::tenants::{Limit, Permit};
use crate::workers::probing::Probe;
use crate::workers::{
    FleetSnapshot, Model, ModelCard, Pool, Sample, Scope, Tolerance, Worker, WorkerNo,
};

/// Time for which a request waits for the placement of its stored response. Another gateway may have received the
/// response a moment ago.
const STORED_RESPONSE_WAIT: Duration = Duration::from_millis(200);
/// Bounds of the pause between two tries of a waiting request. It grows with the time that the request has waited.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// How long a cross-check may wait for a slot. Its client is most likely waiting for an error.
const CROSS_CHECK_WAIT: Duration = Duration::from_secs(1);

/// Tracks one request across its attempts. A driver takes a [`Lease`], sends the request to its worker, and reports a failure to
/// [`Self::retry`]. Dropping the dispatch removes the request from all queues.
pub struct Dispatch {
    dispatcher: Arc<Dispatcher>,
    request: Arc<Request>,
    arrived_at: Instant,
    stage: Stage,
    place: QueuePlace,
    /// Until this time, the request waits for workers that are asleep, or that it has lost after being queued.
    outage_deadline: Option<Instant>,
    /// The total time that the request has waited in this gateway.
    waited: Duration,
    waited_for: Option<Wait>,
    demand: Option<Demand>,
    /// The pool to which the request was last submitted.
    pool: Option<Arc<Pool>>,
    /// The worker that has the request's stored response.
    holder: Option<Arc<Worker>>,
    /// The worker of the current attempt.
    current: Option<Arc<Worker>>,
    first_attempt_at: Option<Instant>,
    retries: Retries,
    branch: Branch,
    /// A hedge's first lease, until the driver asks for it.
    reserved: Unsent,
    /// Set while the request is retried only to check a client error.
    cross_check_deadline: Option<Instant>,
    prefill: PrefillPlan,
    permit: Option<Arc<Permit>>,
    /// The parent of all debug logs about the request.
    span: Span,
}

/// Where a request is on its way to the next attempt.
enum Stage {
    /// The request is not waiting.
    Ready,
    /// The request's pool is not known yet.
    FindingPool(Seat),
    Queued {
        handle: QueueHandle,
        scheduler: SharedScheduler,
    },
}

impl Dispatch {
    pub(crate) fn new(dispatcher: &Arc<Dispatcher>, request: Request) -> Self {
        Self {
            arrived_at: dispatcher.clock.now(),
            dispatcher: Arc::clone(dispatcher),
            request: Arc::new(request),
            stage: Stage::Ready,
            place: QueuePlace::default(),
            outage_deadline: None,
            waited: Duration::ZERO,
            waited_for: None,
            demand: None,
            pool: None,
            holder: None,
            current: None,
            first_attempt_at: None,
            retries: Retries::default(),
            branch: Branch::default(),
            reserved: Unsent::default(),
            cross_check_deadline: None,
            prefill: PrefillPlan::default(),
            permit: None,
            span: Span::none(),
        }
    }

    /// Lets the usage that workers report correct the tokens that a permit has reserved.
    #[must_use]
    pub fn with_permit(mut self, permit: Option<Arc<Permit>>) -> Self {
        self.permit = permit;
        self
    }

    /// Names the request in the router's debug logs.
    #[must_use]
    pub fn with_id(mut self, request_id: &str) -> Self {
        self.span = debug_span!(parent: None, "dispatch", request_id);
        self
    }

    /// Returns the request.
    #[must_use]
    pub fn request(&self) -> &Request {
        &self.request
    }

    /// Returns whether only one worker can answer the request, because it has its stored response.
    #[must_use]
    #[doc(hidden)]
    pub const fn is_bound(&self) -> bool {
        self.holder.is_some()
    }

    /// Waits until a worker can take the request, and selects it.
    ///
    /// # Errors
    /// [`Rejection`] if the request gets no worker. After [`Self::retry`], the client should get the last response of a
    /// worker instead, if there is one.
    pub async fn lease(&mut self) -> Result<Lease, Rejection> {
        poll_fn(|cx| self.poll_lease(cx)).await
    }

    /// The polling form of [`Self::lease`], for drivers without `async`.
    ///
    /// # Errors
    /// [`Rejection`], as for [`Self::lease`].
    pub fn poll_lease(&mut self, cx: &mut Context<'_>) -> Poll<Result<Lease, Rejection>> {
        let result = loop {
            if let Some(result) = ready!(self.advance(cx)).transpose() {
                break result;
            }
        };

        match &result {
            Ok(lease) => log_admission(&self.span, lease.decision()),
            Err(rejection) => debug!(parent: &self.span, %rejection, "request rejected"),
        }

        self.stage = Stage::Ready;
        self.demand = None;
        Poll::Ready(result)
    }

    /// Takes one step towards the next attempt. Returns `Ok(None)` if another step has to follow.
    fn advance(&mut self, cx: &Context<'_>) -> Poll<Result<Option<Lease>, Rejection>> {
        if let Some(lease) = self.reserved.take() {
            return Poll::Ready(Ok(Some(lease)));
        }

        match &mut self.stage {
            Stage::Ready => {}
            Stage::FindingPool(_) if self.dispatcher.schedulers.is_closed() => {
                return Poll::Ready(Err(Rejection::NoWorker(Default::default())));
            }
            Stage::FindingPool(seat) => {
                ready!(seat.poll(cx.waker()));
                self.record_wait_for_worker();
            }
            Stage::Queued { handle, scheduler } => {
                return match handle.poll(cx.waker()) {
                    QueueStatus::Waiting { has_worker } => {
                        self.update_demand(has_worker);
                        Poll::Pending
                    }
                    QueueStatus::Decided(verdict, place) => {
                        let scheduler = scheduler.clone();
                        self.place = place;
                        Poll::Ready(self.on_verdict(verdict, scheduler))
                    }
                };
            }
        }
        Poll::Ready(self.submit())
    }

    /// Predicts how long the request would wait if it joined its pool's queue now. Returns `None` if that is unknown.
    #[must_use]
    pub fn expected_wait(&self) -> Option<Duration> {
        let scheduler = self.dispatcher.schedulers.find(self.pool.as_ref()?)?;
        scheduler.handle(|scheduler, context| scheduler.expected_wait(context, &self.request))
    }

    /// Ends an attempt that has failed before the client has received any of its output. Returns whether the request
    /// should be sent again, with another [`Self::lease`].
    pub fn retry(&mut self, mut lease: Lease, failure: Failure) -> bool {
        lease.conclude(End::Failed(failure));

        let worker = lease.worker();
        let mut plan = self.plan_retry(failure);
        if plan.is_ok() && self.prefers_response(worker, failure) {
            plan = Err(NoRetry::NoHealthyWorker);
        }

        if let Err(reason) = plan {
            debug!(parent: &self.span, worker = %worker.id(), ?failure, %reason, "attempt failed, and is not retried");
            // An embedding gateway may follow its own retry policy, and must then get another worker.
            self.retries.exclude(worker);
            return false;
        }

        debug!(
            parent: &self.span, worker = %worker.id(), ?failure, is_cross_check = self.is_cross_checking(),
            "attempt failed, and is retried"
        );
        if !matches!(failure, Failure::Transfer { .. }) {
            lease.defer_blame();
        }
        true
    }

    /// Returns whether the client should get a healthy worker's error response, because only stalled or ejected workers
    /// are left. A retry could hang there.
    fn prefers_response(&self, worker: &Worker, failure: Failure) -> bool {
        if !matches!(failure, Failure::Status(_)) || self.dispatcher.eligibility(worker).is_err() {
            return false;
        }

        let fleet = self.dispatcher.fleet.snapshot();
        let Some(model) = fleet.models().find(self.model_name().as_deref()) else {
            return false;
        };
        let next = self.retries.next();
        !self.has_healthy(&fleet, model, &next)
            && self.has_worker(&fleet, model, &next, Tolerance::Alive)
    }

    /// Decides whether the request is sent again after this failure, and excludes the workers that would fail it too.
    fn plan_retry(&mut self, failure: Failure) -> Result<(), NoRetry> {
        self.count_failure(failure)?;
        if !self.retries.has_attempts_left() {
            return Err(NoRetry::TooManyAttempts);
        }

        let fleet = self.dispatcher.fleet.snapshot();
        let model = fleet.models().find(self.model_name().as_deref());
        let (Some(worker), Some(model)) = (self.current.clone(), model) else {
            return Err(NoRetry::NoHealthyWorker);
        };

        let suspect = self.suspect(Arc::clone(&worker), failure);
        let outlasts_outage =
            matches!(failure, Failure::Unreachable | Failure::Broken) && self.begin_outage();
        match failure {
            // The request has not started, so it can use this worker again once the worker is back.
            Failure::Unreachable if outlasts_outage && worker.health().is_down() => {}
            Failure::Unreachable => self.retries.exclude_unreachable(&worker, &fleet),
            Failure::Transfer {
                is_prefill_at_fault,
                ..
            } => {
                self.exclude_transfer(&worker, is_prefill_at_fault, &fleet, model);
            }
            _ if failure.may_have_started() => {
                self.retries.suspect(suspect);
                // The ranks of an engine die and shut down together.
                self.retries.exclude_engine(&worker, &fleet);
            }
            Failure::Status(_) | Failure::Unauthorized | Failure::Broken => {
                let refusal = Refusal::of(failure, &self.request, &worker, model);
                let refusal = refusal.ok_or(NoRetry::SameAnswer)?;
                return self.plan_after_refusal(refusal, suspect, &fleet, model);
            }
        }
        Ok(())
    }

    fn suspect(&self, worker: Arc<Worker>, failure: Failure) -> Suspect {
        let sample = Sample {
            end: End::Failed(failure),
            scope: Scope::of(self.request.tenant),
            ended_at: self.dispatcher.clock.now(),
        };
        Suspect { worker, sample }
    }

    /// Decides whether a request that a worker has refused goes to another worker.
    fn plan_after_refusal(
        &mut self,
        refusal: Refusal,
        suspect: Suspect,
        fleet: &FleetSnapshot,
        model: &Model,
    ) -> Result<(), NoRetry> {
        let Suspect { worker, sample } = &suspect;
        if refusal == Refusal::MissingModel {
            worker.request_probe(Probe::Models);
        }

        let has_other_engine = self.has_other_engine(worker, fleet, model);
        let is_worthwhile = refusal != Refusal::ClientError
            || (has_other_engine
                && worker
                    .breaker
                    .samples_client_error(sample.scope, sample.ended_at));
        if !is_worthwhile {
            return Err(NoRetry::SameAnswer);
        }
        if !self.retries.has_refusals_left() {
            return Err(NoRetry::TooManyAttempts);
        }
        withdraw_retry(&self.dispatcher, model.pool(), &self.request)?;

        self.retries.after_refusal(worker, refusal);
        // The ranks of an engine share their settings and shut down together, so they would give the same answer.
        if has_other_engine && matches!(refusal, Refusal::Unavailable | Refusal::ClientError) {
            self.retries.exclude_engine(worker, fleet);
        }
        if refusal == Refusal::ClientError {
            self.cross_check_deadline
                .get_or_insert(sample.ended_at + CROSS_CHECK_WAIT);
        }
        if refusal.may_be_defect(model) {
            self.retries.suspect(suspect);
        }
        Ok(())
    }

    /// Starts the grace period of a request that has lost its connection after waiting in the queue. Returns whether the
    /// request is within such a period.
    fn begin_outage(&mut self) -> bool {
        let now = self.dispatcher.clock.now();
        if self.place.since.is_none() {
            return false;
        }

        let deadline = self.outage_deadline.get_or_insert(now + OUTAGE_GRACE);
        now < *deadline
    }

    /// Returns whether the request is being retried only to check a 4xx status. Unless the retry succeeds, the client
    /// should get that earlier response.
    #[must_use]
    pub const fn is_cross_checking(&self) -> bool {
        self.cross_check_deadline.is_some()
    }

    /// Returns whether the client should not send the failed request again, because a worker may have run tools for it.
    #[must_use]
    pub fn forbids_client_retry(&self) -> bool {
        self.retries.has_broken() && !self.request.is_repeatable
    }

    /// Returns whether two workers have failed after they may have started the request. It may be crashing engines, so
    /// the driver should log who sent it.
    #[must_use]
    pub const fn has_broken_two_workers(&self) -> bool {
        self.retries.has_broken_twice()
    }

    /// Returns whether the request is in its pool's queue.
    #[must_use]
    #[doc(hidden)]
    pub const fn is_queued(&self) -> bool {
        matches!(self.stage, Stage::Queued { .. })
    }

    /// Returns whether the request is waiting for a cold start, to which the queue timeout does not apply.
    #[must_use]
    #[doc(hidden)]
    pub const fn is_cold_start(&self) -> bool {
        self.demand.is_some()
    }

    /// Counts a failure. Returns an error if the attempt may have started, and must not be repeated.
    fn count_failure(&mut self, failure: Failure) -> Result<(), NoRetry> {
        if failure.may_have_started() {
            let may_repeat = self.retries.after_start(&self.request);
            if !may_repeat
                || self.branch.may_have_run_twice()
                || !self.dispatcher.config.load().retry_started
            {
                return Err(NoRetry::MayHaveStarted);
            }
        }

        // A full prefill worker shows up as a failed transfer.
        if failure.may_have_started() || matches!(failure, Failure::Transfer { .. }) {
            let pool = self.pool.as_ref().ok_or(NoRetry::BudgetExhausted)?;
            withdraw_retry(&self.dispatcher, pool, &self.request)?;
        }
        Ok(())
    }

    /// Returns the time that is left until the first token must have arrived; `None` without such a limit.
    #[must_use]
    pub fn first_token_timeout(&self) -> Option<Duration> {
        // Requests to other APIs have no first token.
        self.request.api?;

        let timeout = self.dispatcher.config.load().first_token_timeout?;
        let elapsed = self.first_attempt_at.map_or(Duration::ZERO, |started_at| {
            self.dispatcher.clock.since(started_at)
        });
        Some(timeout.saturating_sub(elapsed))
    }

    /// Returns whether the worker of `decode` cannot serve the request without a prefill worker.
    #[must_use]
    pub fn requires_prefill(&self, decode: &Lease) -> bool {
        decode.decision().role == Role::Decode
            && PrefillPlan::is_required(&self.request, &self.dispatcher.config.load())
    }

    /// Selects a prefill worker for `decode`. Returns `None` if that lease's worker computes the prompt itself, because
    /// it is not a decode worker, the prompt is short, or no prefill worker is available.
    ///
    /// # Errors
    /// [`Rejection`] if the decode worker needs a prefill worker, and there is none.
    pub fn prefill(&mut self, decode: &mut Lease) -> Result<Option<Lease>, Rejection> {
        if decode.decision().role != Role::Decode
            || !self
                .prefill
                .is_wanted(&self.request, &self.dispatcher.config.load())
        {
            return Ok(None);
        }

        let is_required = self.requires_prefill(decode);
        let started = match decode.prefill.take() {
            Some(lease) => Ok(lease),
            None => {
                let attempt = Attempt {
                    zone: decode.worker().zone_id(),
                    ..self.prefill_attempt()
                };
                self.start_now(&attempt)
            }
        };
        let mut lease = match started {
            Ok(lease) if is_required || !lease.worker().health().is_down() => lease,
            Err(rejection) if is_required => return Err(rejection),
            Ok(mut unused) => {
                // A dropped lease would announce the prompt for 30 s at a worker that never gets it.
                unused.withdraw();
                return Ok(None);
            }
            Err(_) => return Ok(None),
        };

        lease.branch = Some(self.branch.clone());
        self.prefill.start(lease.worker().no());
        decode.unqueue();
        Ok(Some(lease))
    }

    /// Returns whether a prefill `failure` should end the whole attempt, because it happened in another zone and the retry
    /// belongs in this one. If so, pass the result to [`Self::retry`] instead of calling [`Self::prefill_failed`].
    #[must_use]
    pub fn prefill_failure_abroad(&self, failure: Failure) -> Option<Failure> {
        let is_abroad = self.current.as_ref()?.is_remote();
        is_abroad.then_some(Failure::Transfer {
            is_prefill_at_fault: true,
            may_have_started: failure.may_have_started(),
        })
    }

    /// Records that the worker from [`Self::prefill`] has failed before the decode worker got the request. Returns
    /// whether the request can continue, with another prefill worker or without one.
    pub fn prefill_failed(&mut self, failure: Failure) -> bool {
        self.prefill.exclude_current();

        let outcome = self.count_failure(failure);
        debug!(parent: &self.span, ?failure, continues = outcome.is_ok(), "prefill failed");
        outcome.is_ok()
    }

    /// Returns whether the request's model has workers that encode media.
    #[must_use]
    pub fn has_encoders(&self) -> bool {
        let fleet = self.dispatcher.fleet.peek();
        let model = fleet.models().find(self.model_name().as_deref());
        model.is_some_and(|model| {
            fleet
                .resolve(model.workers())
                .any(|worker| worker.role() == Role::Encode)
        })
    }

    /// Selects the worker that encodes the request's media.
    #[must_use]
    pub fn encode(&self) -> Option<Lease> {
        let attempt = Attempt {
            role: Role::Encode,
            tried: &[],
            ..self.current_attempt()
        };
        self.start_now(&attempt).ok()
    }

    /// Returns a lease for the worker to which the driver has sent the request instead of the selected one, as Envoy
    /// does when it retries. `None` if this gateway does not list that worker.
    pub fn redirected(&mut self, worker: &WorkerId) -> Option<Lease> {
        let attempt = Attempt {
            tried: &[],
            waited: self.waited,
            waited_for: self.waited_for,
            ..self.retries.next()
        };
        let model = self.model_name();
        let mut lease = Lease::imposed(
            &self.dispatcher,
            &self.request,
            model.as_deref(),
            worker,
            &attempt,
        )
        .ok()?;
        lease.permit.clone_from(&self.permit);

        self.retries.count_attempt();
        self.current = Some(Arc::clone(lease.worker()));
        Some(lease)
    }

    /// Returns the name by which the request's workers are found.
    fn model_name(&self) -> Option<std::borrow::Cow<'_, str>> {
        if let Some(name) = self.request.model.as_deref() {
            return Some(name.into());
        }

        // Requests that read or cancel a stored response name no model.
        let description = self.holder.as_ref()?.description();
        Some(description.models.first()?.id().into())
    }

    fn current_attempt(&self) -> Attempt<'_> {
        Attempt {
            number: self.retries.attempts(),
            waited: self.waited,
            waited_for: self.waited_for,
            has_failed_abroad: self.has_failed_abroad(),
            ..self.retries.next()
        }
    }

    /// Returns whether a worker of any role in another zone has failed the request.
    fn has_failed_abroad(&self) -> bool {
        let fleet = self.dispatcher.fleet.peek();
        let failed = [self.retries.next().tried, self.prefill.failed()].concat();
        fleet.resolve(&failed).any(|worker| worker.is_remote())
    }

    fn prefill_attempt(&self) -> Attempt<'_> {
        Attempt {
            role: Role::Prefill,
            tried: self.prefill.failed(),
            ..self.current_attempt()
        }
    }

    fn start_now(&self, attempt: &Attempt<'_>) -> Result<Lease, Rejection> {
        Lease::immediate(
            &self.dispatcher,
            &self.request,
            self.model_name().as_deref(),
            attempt,
            Limits::Enforced,
        )
    }

    /// Submits the request to its pool's scheduler, or lets it wait until its pool is known.
    fn submit(&mut self) -> Result<Option<Lease>, Rejection> {
        let now = self.dispatcher.clock.now();
        // Check this before loading the snapshot, so that the snapshot contains what the workers have reported.
        let was_current = self.dispatcher.fleet.is_current();
        let fleet = self.dispatcher.fleet.peek();

        self.retries.forget_recovered();
        let awaits_holder = self.awaits_holder(now)?;
        let model = fleet
            .models()
            .find(self.model_name().as_deref())
            .map(Arc::as_ref);
        let awaits_model_lists = self.awaits_model_lists(&fleet, model, was_current, now);
        let is_cold_start = self.awaits_cold_start(&fleet, model, now);

        // A known pool queues its cold starts, so that its first slots go to the most urgent requests.
        let awaits_pool = if is_cold_start {
            model.is_none()
        } else {
            awaits_model_lists
        };
        if awaits_holder || awaits_pool {
            if matches!(self.stage, Stage::Ready) {
                debug!(parent: &self.span, awaits_holder, is_cold_start, "request waits until its pool is known");
            }
            self.sleep(&fleet, now)?;
            return Ok(None);
        }

        let Some(model) = model else {
            // A stored response's worker may still be starting, and clients do not retry after a 404.
            return Err(match self.available_holder() {
                Some(_) => Rejection::NoWorker(Default::default()),
                None => self
                    .dispatcher
                    .unknown_model(&fleet, self.model_name().as_deref()),
            });
        };
        let pool = model.pool();
        if self.pool.replace(Arc::clone(pool)).is_none() {
            pool.state.retries.deposit(now);
        }

        let submission = self.submission(is_cold_start, now);
        let scheduler = self.dispatcher.schedulers.get(pool);
        match scheduler.handle(|scheduler, context| scheduler.on_arrival(context, submission)) {
            Arrival::Decided(verdict) => self.on_verdict(verdict, scheduler),
            Arrival::Queued(id) => {
                let handle = QueueHandle::new(&scheduler, id);
                self.stage = Stage::Queued { handle, scheduler };
                Ok(None)
            }
        }
    }

    fn submission(&self, is_cold_start: bool, now: Instant) -> Submission {
        let config = self.dispatcher.config.load();
        let next = self.retries.next();
        let wants_prefill = self.prefill.is_wanted(&self.request, &config);

        // The time that earlier attempts spent at their workers does not count towards the queue timeout.
        let mut place = self.place;
        if let Some(deadline) = &mut place.deadline {
            *deadline = now + config.queue_timeout.saturating_sub(self.waited);
        }

        let mut worker_deadline = self.outage_deadline.unwrap_or(Instant::ZERO);
        if is_cold_start {
            let cold_start_deadline = self.arrived_at + config.cold_start_timeout;
            worker_deadline = worker_deadline.max(cold_start_deadline);
            place.deadline = None;
        } else if self.first_attempt_at.is_some()
            && let Some(remaining) = self.first_token_timeout()
        {
            // The first-token timeout keeps running while a retry is queued.
            let deadline = now + remaining.min(config.queue_timeout);
            place.deadline = Some(deadline.min(place.deadline.unwrap_or(Instant::NEVER)));
        }

        if let Some(deadline) = self.cross_check_deadline {
            place = QueuePlace::of_cross_check(deadline);
        }

        Submission {
            request: Arc::clone(&self.request),
            implied_model: self
                .holder
                .as_ref()
                .and_then(|_| self.model_name())
                .map(String::from),
            number: next.number,
            only: self.available_holder(),
            tried: next.tried.to_vec(),
            tried_prefill: wants_prefill.then(|| self.prefill.failed().to_vec()),
            has_failed_abroad: self.has_failed_abroad(),
            context_tokens_min: next.context_tokens_min,
            waited: self.waited,
            waited_for: self.waited_for,
            place,
            worker_deadline,
            span: self.span.clone(),
        }
    }

    fn on_verdict(
        &mut self,
        verdict: Verdict,
        scheduler: SharedScheduler,
    ) -> Result<Option<Lease>, Rejection> {
        self.stage = Stage::Ready;
        let grant = match verdict {
            Verdict::Granted(grant) => grant,
            Verdict::Rejected(Rejection::NoWorker(_)) if self.awaits_wake_up() => return Ok(None),
            Verdict::Rejected(rejection) => {
                self.settle_cross_check();
                return Err(rejection);
            }
            Verdict::Returned => {
                // The grace period is over, so the request now fares like a new arrival.
                self.outage_deadline = Some(Instant::ZERO);
                self.record_wait_for_worker();
                return Ok(None);
            }
        };

        let lease = Lease::new(&self.dispatcher, &self.request, scheduler, grant);
        Ok(Some(self.adopt(lease)))
    }

    /// Makes a new lease the request's current attempt.
    fn adopt(&mut self, mut lease: Lease) -> Lease {
        self.waited = lease.decision().waited;
        self.waited_for = lease.decision().waited_for;
        self.current = Some(Arc::clone(lease.worker()));
        self.first_attempt_at
            .get_or_insert_with(|| self.dispatcher.clock.now());
        self.retries.count_attempt();

        lease.permit.clone_from(&self.permit);
        lease.branch = Some(self.branch.clone());
        lease.follows(self.retries.suspects());
        lease
    }

    /// Counts a client error against its worker if the cross-check has found no slot, and the request came from the queue.
    /// In a saturated pool, a worker that rejects everything would otherwise keep failing the requests at the front.
    fn settle_cross_check(&self) {
        if self.is_cross_checking()
            && self.waited_for.is_some()
            && let Some(pool) = &self.pool
            && let [suspect] = self.retries.suspects()
        {
            suspect.blame(&self.dispatcher, pool);
        }
    }

    /// Returns whether the request waits a while longer for a sleeping engine. Such an engine passes its health checks,
    /// so the queue timeout applies (I20), unless the operator has set a cold start timeout.
    fn awaits_wake_up(&mut self) -> bool {
        let config = self.dispatcher.config.load();
        let now = self.dispatcher.clock.now();
        let times_out_at = self.arrived_at + config.queue_timeout;
        let is_waiting_already = Some(now) < self.outage_deadline;
        if is_waiting_already
            || now >= times_out_at
            || !config.cold_start_timeout.is_zero()
            || !self.may_wait_for_worker()
        {
            return false;
        }

        let fleet = self.dispatcher.fleet.peek();
        let model = fleet.models().find(self.model_name().as_deref());
        let mut workers = fleet.resolve(model.map_or(&[], |model| model.workers()));
        if !workers.any(|worker| worker.health().is_asleep() && !worker.health().is_down()) {
            return false;
        }

        self.outage_deadline = Some(times_out_at.min(now + OUTAGE_GRACE));
        true
    }

    /// Returns whether the request needs a running model, and no worker has given it a response yet.
    fn may_wait_for_worker(&self) -> bool {
        let needs_model = matches!(self.request.work, Work::Generation | Work::Computation);
        needs_model && self.holder.is_none() && !self.retries.was_rejected()
    }

    fn record_wait_for_worker(&mut self) {
        self.waited = self.dispatcher.clock.since(self.arrived_at);
        self.waited_for = Some(Wait::Worker);
    }

    /// Counts a queued request as demand for a cold start while it has no worker.
    fn update_demand(&mut self, has_worker: bool) {
        if has_worker || self.dispatcher.config.load().cold_start_timeout.is_zero() {
            self.demand = None;
            return;
        }

        let fleet = self.dispatcher.fleet.peek();
        if self.demand.is_none()
            && let Some(model) = fleet.models().find(self.model_name().as_deref())
        {
            self.demand =
                self.dispatcher
                    .demands
                    .add(model.card().name.clone(), true, self.request.tenant);
        }
    }

    /// Returns the worker that has the stored response, if it can answer now or later. Otherwise, any worker reports
    /// that the response does not exist, which is final.
    fn available_holder(&self) -> Option<WorkerNo> {
        let holder = self.holder.as_ref()?;
        let fleet = self.dispatcher.fleet.peek();
        let model = fleet.models().find(self.model_name().as_deref());
        let may_serve = holder.description().base().is_none()
            || model.is_some_and(|model| model.workers().contains(&holder.no()));
        (may_serve && fleet.is_listed(holder.no())).then_some(holder.no())
    }

    /// Returns whether the request should wait for fresh model lists, and asks for them if so. Its adapter may have been
    /// loaded a moment ago. `was_current` says whether `fleet` contains all lists that had been read.
    fn awaits_model_lists(
        &self,
        fleet: &FleetSnapshot,
        model: Option<&Model>,
        was_current: bool,
        now: Instant,
    ) -> bool {
        let probes = &self.dispatcher.probes;
        let has_workers = model.is_some_and(|model| {
            !model.workers().is_empty() && !self.has_only_unknown_left(fleet, model)
        });
        if has_workers || now >= self.arrived_at + probes.descriptions_wait() {
            return false;
        }

        let has_fresh_lists = probes.describe_since(self.arrived_at)
            && was_current
            && self.dispatcher.fleet.is_current();
        !has_fresh_lists
    }

    /// Lets the request sleep before it looks for its pool again. It keeps its seat, even in a full waiting room.
    fn sleep(&mut self, fleet: &FleetSnapshot, now: Instant) -> Result<(), Rejection> {
        let tenant = self.request.tenant;
        let mut seat = match std::mem::replace(&mut self.stage, Stage::Ready) {
            Stage::FindingPool(seat) => seat,
            Stage::Ready | Stage::Queued { .. } => {
                // These requests cannot be pushed out, so they must leave room for other tenants and pools.
                let limit = Limit {
                    amount: self.dispatcher.config.load().waiting_max as u64,
                    is_multi_tenant: !tenant.is_single_tenant || fleet.models().pools().len() > 1,
                };
                self.dispatcher
                    .waiting_room
                    .enter(tenant.id, limit)
                    .ok_or(Rejection::QueueFull)?
            }
        };

        let pause = ((now - self.arrived_at) / 8).clamp(PAUSE_MIN, PAUSE_MAX);
        seat.sleep_until(now + pause);
        self.stage = Stage::FindingPool(seat);
        // Any earlier place was in the queue of a pool that no longer serves the request.
        self.place = QueuePlace::default();
        self.dispatcher.fleet.tick_wanted.raise();
        Ok(())
    }

    /// Returns whether the known workers of the model were unreachable, while others may serve it
    /// that have not described themselves yet.
    fn has_only_unknown_left(&self, fleet: &FleetSnapshot, model: &Model) -> bool {
        self.retries.attempts() > 0
            && !self.retries.was_rejected()
            && !self.has_healthy(fleet, model, &self.retries.next())
            && fleet
                .workers()
                .any(|worker| !worker.description().has_known_models())
    }

    /// Looks for the worker that has the request's stored response. Returns whether the request waits for it.
    fn awaits_holder(&mut self, now: Instant) -> Result<bool, Rejection> {
        if self.holder.is_some() {
            return Ok(false);
        }
        let Some(id) = &self.request.stored_response else {
            return Ok(false);
        };

        self.holder = self.dispatcher.holder_of_response(self.request.tenant, id);
        if self.holder.is_some() || now < self.arrived_at + STORED_RESPONSE_WAIT {
            Ok(self.holder.is_none())
        } else if self.request.tenant.id == Tenant::ANONYMOUS.id {
            // Any worker can try it: there are no other tenants whose responses it could return.
            Ok(false)
        } else if self.dispatcher.link.is_stale() {
            // The record may exist, and clients do not retry after 404.
            Err(Rejection::NoWorker(Default::default()))
        } else {
            Err(Rejection::UnknownResponse)
        }
    }

    /// Returns whether the request waits for a healthy worker of its model, and counts it as demand if so.
    fn awaits_cold_start(
        &mut self,
        fleet: &FleetSnapshot,
        model: Option<&Model>,
        now: Instant,
    ) -> bool {
        let timeout = self.dispatcher.config.load().cold_start_timeout;
        if !self.may_wait_for_worker() || now >= self.arrived_at + timeout {
            return false;
        }

        let name = match model {
            Some(model) if self.has_healthy(fleet, model, &Attempt::default()) => return false,
            Some(_) if self.continues_in_grace() => return false,
            Some(model) => Some(model.card().name.clone()),
            // If all workers have described themselves, the name is wrong, and waiting does not help.
            None if fleet.workers().next().is_some()
                && fleet
                    .workers()
                    .all(|worker| worker.description().has_known_models()) =>
            {
                None
            }
            None => ModelCard::name_of(self.request.model.as_deref().unwrap_or(ANY_MODEL)),
        };

        if self.demand.is_none() {
            let tenant = self.request.tenant;
            self.demand =
                name.and_then(|name| self.dispatcher.demands.add(name, model.is_some(), tenant));
        } else if name.is_none() {
            self.demand = None;
        }

        if self.demand.is_some() {
            self.retries.forget_unreachable();
            // The time for the first token starts again at the worker that comes up.
            self.first_attempt_at = None;
        }
        self.demand.is_some()
    }

    /// Returns whether an engine other than this worker's could take the request.
    fn has_other_engine(&self, worker: &Worker, fleet: &FleetSnapshot, model: &Model) -> bool {
        let spec = worker.spec();
        let next = self.retries.next();
        let ranks = fleet.workers_at_url(&spec.url).map(|rank| rank.no());
        let tried = &Vec::from_iter(ranks.chain(next.tried.iter().copied()));
        self.has_healthy(fleet, model, &Attempt { tried, ..next })
    }

    /// Returns whether the request's conversation can continue at a drained worker. It need not wait for the others.
    fn continues_in_grace(&self) -> bool {
        if !self
            .dispatcher
            .link
            .view()
            .may_have_grace(&self.dispatcher.clock)
        {
            return false;
        }

        let key = &self.request.prompt.key;
        let index = self.dispatcher.link.index_snapshot();
        let placed = index.lookup_in(Coverage::Placed, key.keyspace(), key.chain());
        let holder = in_grace(
            &self.dispatcher.clock,
            &self.request,
            placed.steps().first(),
            &index,
        );
        let fleet = self.dispatcher.fleet.peek();
        let holder = holder.and_then(|no| fleet.worker(no));
        self.retries.attempts() == 0 && holder.is_some_and(|worker| !worker.health().is_down())
    }

    fn has_healthy(&self, fleet: &FleetSnapshot, model: &Model, attempt: &Attempt<'_>) -> bool {
        self.has_worker(fleet, model, attempt, Tolerance::Healthy)
    }

    fn has_worker(
        &self,
        fleet: &FleetSnapshot,
        model: &Model,
        attempt: &Attempt<'_>,
        tolerance: Tolerance,
    ) -> bool {
        let index = self.dispatcher.link.index_snapshot();
        let now = self.dispatcher.clock.now();
        let moment = Moment {
            now,
            random: now.as_micros(),
        };

        let mut workers = Candidates::new(fleet, &index, model, &self.request, attempt, moment);
        workers.needs.tolerance = tolerance;
        workers.any()
    }

    /// Excludes the workers that can be the cause of a failed transfer. If the cause is unknown, each of the two is
    /// excluded if another worker can replace it.
    fn exclude_transfer(
        &mut self,
        decode: &Worker,
        is_prefill_at_fault: bool,
        fleet: &FleetSnapshot,
        model: &Model,
    ) {
        self.prefill.record_failed_transfer();
        if is_prefill_at_fault {
            return self.prefill.exclude_current();
        }

        let has_other = |role, tried: &[_]| {
            let attempt = Attempt {
                role,
                tried,
                ..Attempt::default()
            };
            self.has_healthy(fleet, model, &attempt)
        };
        let has_prefill = has_other(Role::Prefill, &self.prefill.used());
        let has_decode = has_other(
            Role::Both,
            &[self.retries.next().tried, &[decode.no()]].concat(),
        );
        if has_prefill {
            self.prefill.exclude_current();
        }

        // The same pair is not tried again. A decode worker of vLLM can try alone.
        let needs_prefill = PrefillPlan::is_required(&self.request, &self.dispatcher.config.load());
        if has_decode || (needs_prefill && !has_prefill) {
            self.retries.exclude(decode);
        }
    }
}

/// Takes one retry from the pool's retry budget.
fn withdraw_retry(dispatcher: &Dispatcher, pool: &Pool, request: &Request) -> Result<(), NoRetry> {
    let fleet = dispatcher.fleet.peek();
    let now = dispatcher.clock.now();
    let workers = fleet.resolve(pool.workers());
    let in_flight = workers
        .map(|worker| u64::from(worker.local_load().requests))
        .sum();

    if pool
        .state
        .retries
        .withdraw(request.tenant.id, in_flight, now)
    {
        Ok(())
    } else {
        Err(NoRetry::BudgetExhausted)
    }
}

fn log_admission(span: &Span, decision: &Decision) {
    debug!(
        parent: span,
        worker = %decision.chosen.worker,
        attempt = decision.attempt,
        reason = decision.reason.name(),
        prompt_tokens = decision.prompt_tokens,
        cached_tokens = decision.chosen.predicted_tokens,
        waited = ?decision.waited,
        waited_for = decision.waited_for.map(<&str>::from),
        "request admitted"
    );
}
