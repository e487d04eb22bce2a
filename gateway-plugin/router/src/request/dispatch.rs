//! [`Dispatch`]: the course of one request, from its arrival to its last attempt.
//!
//! ```text
//! wait for a worker, a slot and room ─▶ select ─▶ Lease ─▶ failure? ─▶ select again
//!            (admission)              (selection)           (retry)
//! ```

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use covey_crdt::change::Coverage;
use covey_prompt::{Request, Tenant, Work};

use super::demands::Demand;
use super::lease::{End, Lease, Unsent};
use super::prefill::PrefillPlan;
use super::rejection::Rejection;
use super::retry::{Failure, Retries};
use crate::Router;
use crate::clock::{Now, micros};
use crate::probes::Patience;
use crate::random::mix;
use crate::scheduler::{Gate, Queue, QueueEntry, QueueHandle, admission};
use crate::scoring::{
    Attempt, Candidates, Moment, Unselected, Wait, in_grace, select, select_or_hold,
};
use crate::tenants::Permit;
use crate::workers::{FleetSnapshot, Model, ModelCard, Pool, Role, Worker, WorkerNo};

/// Time for which a request waits for the placement of its stored response. Another gateway may have received the
/// response a moment ago.
const STORED_RESPONSE_WAIT_US: u64 = 200_000;
/// Bounds of the pause between two tries of a waiting request. It grows with the time that the request has waited.
const PAUSE_US_MIN: u64 = 10_000;
const PAUSE_US_MAX: u64 = 250_000;

/// The course of one request. A driver takes a [`Lease`], sends the request to its worker, and reports a failure to
/// [`Self::retry`]. Dropping it removes the request from all queues.
pub struct Dispatch {
    router: Arc<Router>,
    request: Arc<Request>,
    arrived_us: u64,
    place: Option<QueueHandle>,
    /// Time from the arrival to the end of the last wait.
    waited: Duration,
    waited_for: Option<Wait>,
    demand: Option<Demand>,
    /// The pool that has admitted the request.
    pool: Option<Arc<Pool>>,
    /// The worker that has the request's stored response.
    holder: Option<Arc<Worker>>,
    /// The worker of the current attempt, and the time of the first attempt.
    current: Option<Arc<Worker>>,
    first_attempt_us: Option<u64>,
    retries: Retries,
    prefill: PrefillPlan,
    permit: Option<Arc<Permit>>,
}

impl Dispatch {
    pub(crate) fn new(router: &Arc<Router>, request: Request) -> Self {
        Self {
            arrived_us: router.clock.now_us(),
            router: Arc::clone(router),
            request: Arc::new(request),
            place: None,
            waited: Duration::ZERO,
            waited_for: None,
            demand: None,
            pool: None,
            holder: None,
            current: None,
            first_attempt_us: None,
            retries: Retries::default(),
            prefill: PrefillPlan::default(),
            permit: None,
        }
    }

    /// Lets the usage that workers report correct the tokens that a permit has reserved.
    #[must_use]
    pub fn with_permit(mut self, permit: Option<Arc<Permit>>) -> Self {
        self.permit = permit;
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

    /// Does the same for drivers without `async`.
    ///
    /// # Errors
    /// [`Rejection`], as for [`Self::lease`].
    pub fn poll_lease(&mut self, cx: &mut Context<'_>) -> Poll<Result<Lease, Rejection>> {
        loop {
            if self.place.is_some() && self.router.is_closed.load(Ordering::Acquire) {
                self.place = None;
                return Poll::Ready(Err(Rejection::NoWorker(Default::default())));
            }
            let admitted = match &self.place {
                Some(place) => ready!(place.poll(cx)),
                None => None,
            };
            let had_worker = self.waited_for != Some(Wait::Worker);
            if let Some(place) = &self.place {
                self.waited = self.router.clock.since(self.arrived_us);
                if had_worker && place.deadline_us <= self.router.clock.now_us() {
                    self.place = None;
                    return Poll::Ready(Err(Rejection::QueueTimeout));
                }
            }
            // Its place in the queue is kept until the request counts as load.
            let ended = self.place.take();
            if self.lacks_worker()? {
                self.await_worker(ended)?;
                continue;
            }
            let gate = match admitted {
                Some(worker) if had_worker => Gate::Admitted(worker),
                // After a cold start, it has a slot, but its size has not been compared with the room.
                Some(_) | None => self.enter_pool(admitted.is_some()),
            };
            let selected = self.select(gate);
            drop(ended);
            // The request may have gone to another worker, or to none.
            if let Some((pool, worker)) = self.pool.as_ref().zip(admitted) {
                self.router.offer_slots(pool, worker);
            }
            match selected {
                Ok(lease) => return Poll::Ready(Ok(lease)),
                Err(Unselected::Rejected(rejection)) => return Poll::Ready(Err(rejection)),
                Err(Unselected::Held { tokens, is_warm }) => self.join_queue(tokens, is_warm)?,
            }
        }
    }

    /// Returns how long the request would wait if it joined the queue of its pool now; `None` if that is not known yet.
    #[must_use]
    pub fn expected_wait(&self) -> Option<Duration> {
        let (pool, now_us) = (self.pool.as_ref()?, self.router.clock.now_us());
        self.router
            .admission(pool, &self.router.fleet.peek())
            .expected_wait(&self.request, now_us)
    }

    /// Ends an attempt that has failed before the client has received any of its output. Returns whether the request
    /// should be sent again, with another [`Self::lease`].
    pub fn retry(&mut self, mut lease: Lease, failure: Failure) -> bool {
        match failure {
            Failure::Unreachable => lease.unreachable(),
            Failure::Status(status) => {
                lease.responded(status);
                lease.finish(End::Failed);
            }
            Failure::Unauthorized => lease.unauthorized(401),
            Failure::Broken => lease.finish(End::Failed),
            // It must not count against the decode worker.
            Failure::Transfer { .. } => drop(lease),
        }
        self.retry_ended(failure)
    }

    /// Does the same for a driver that ends the lease itself, because it still reads the response.
    #[doc(hidden)]
    pub fn retry_ended(&mut self, failure: Failure) -> bool {
        let may_repeat = self.may_repeat(failure) && self.retries.has_attempts_left();
        if let Some(tip) = self.request.prompt.key.chain().last()
            && self.retries.has_broken_twice()
        {
            let broken = self.retries.suspects().iter().chain(&self.current);
            broken.for_each(|worker| worker.ejection.blame_request(tip.0));
        }
        let Some(worker) = self.current.clone().filter(|_| may_repeat) else {
            return false;
        };
        let roster = self.router.fleet.snapshot();
        let Some(model) = roster.models().find(self.model_name().as_deref()) else {
            return false;
        };
        match failure {
            Failure::Unreachable => self.retries.exclude_engine(&worker, &roster),
            Failure::Transfer {
                is_prefill_at_fault,
                ..
            } => {
                self.exclude_transfer(&worker, is_prefill_at_fault, &roster, model);
            }
            _ if failure.may_have_started() => {
                self.retries.suspect(&worker);
                // The ranks of an engine die and shut down together.
                self.retries.exclude_engine(&worker, &roster);
            }
            Failure::Status(_) | Failure::Unauthorized | Failure::Broken => {
                if failure == Failure::Unauthorized {
                    self.retries.suspect(&worker);
                }
                // An engine that shuts down, or rejects the key, does so at all its ranks.
                if matches!(failure, Failure::Status(503) | Failure::Unauthorized)
                    && self.has_other_engine(&worker, &roster, model)
                {
                    self.retries.exclude_engine(&worker, &roster);
                }
                let (router, request) = (&self.router, &self.request);
                let withdraw = || withdraw_retry(router, model.pool(), request);
                return (self.retries).after_refusal(failure, request, &worker, model, withdraw);
            }
        }
        true
    }

    /// Returns whether the client should not send the failed request again. Either it has broken two workers, and each
    /// retry could break two more. Or a worker may have run tools for it.
    #[must_use]
    pub fn forbids_client_retry(&self) -> bool {
        self.retries.has_broken_twice()
            || (self.retries.has_broken() && !self.request.is_repeatable)
    }

    /// Counts a failure. Returns `false` if the attempt may have started, and must not be repeated.
    fn may_repeat(&mut self, failure: Failure) -> bool {
        let withdraw =
            || (self.pool.iter()).any(|pool| withdraw_retry(&self.router, pool, &self.request));
        if failure.may_have_started() {
            self.retries.after_start(&self.request)
                && self.router.config.load().retry_started
                && withdraw()
        } else {
            // A full prefill worker refuses like this.
            !matches!(failure, Failure::Transfer { .. }) || withdraw()
        }
    }

    /// Returns how long an attempt without output should wait if its `worker` goes silent. It gives up early only if
    /// the request may be repeated, and another engine could serve it.
    #[must_use]
    #[doc(hidden)]
    pub fn patience(&self, worker: &Worker) -> Patience {
        let may_repeat = self.router.config.load().retry_started
            && self.retries.may_repeat_started(&self.request);
        let fleet = self.router.fleet.snapshot();
        let Some(model) = fleet.models().find(self.model_name().as_deref()) else {
            return Patience::UntilDead;
        };

        let next = if worker.role() == Role::Prefill {
            self.prefill_attempt()
        } else {
            self.retries.next()
        };
        let mut tried = next.tried.to_vec();
        tried.extend(
            fleet
                .workers_at_url(&worker.spec().url)
                .map(|rank| rank.no()),
        );

        if may_repeat
            && self.has_healthy(
                &fleet,
                model,
                &Attempt {
                    tried: &tried,
                    ..next
                },
            )
        {
            Patience::UntilUnreachable
        } else {
            Patience::UntilDead
        }
    }

    /// Returns the time that is left until the first token must have arrived; `None` without such a limit.
    #[must_use]
    pub fn first_token_timeout(&self) -> Option<Duration> {
        let timeout = self
            .router
            .config
            .load()
            .first_token_timeout
            .filter(|_| self.request.api.is_some())?;
        Some(
            timeout.saturating_sub(
                self.first_attempt_us
                    .map_or(Duration::ZERO, |us| self.router.clock.since(us)),
            ),
        )
    }

    /// Returns whether the worker of `decode` cannot serve the request without a prefill worker.
    #[must_use]
    pub fn requires_prefill(&self, decode: &Lease) -> bool {
        decode.decision().role == Role::Decode
            && PrefillPlan::is_required(&self.request, &self.router.config.load())
    }

    /// Selects the worker that computes the prompt for the worker of `decode`. Returns `None` if that worker computes
    /// it itself: it is no decode worker, the prompt is short, or no prefill worker works.
    ///
    /// # Errors
    /// [`Rejection`] if the decode worker needs a prefill worker, and there is none.
    pub fn prefill(&mut self, decode: &mut Lease) -> Result<Option<Lease>, Rejection> {
        if decode.decision().role != Role::Decode
            || !self
                .prefill
                .is_wanted(&self.request, &self.router.config.load())
        {
            return Ok(None);
        }
        let is_required = self.requires_prefill(decode);
        let lease = match decode
            .prefill
            .take()
            .map_or_else(|| self.select_for(&self.prefill_attempt()), Ok)
        {
            Ok(lease) if is_required || !lease.worker().health().is_down() => lease,
            Err(rejection) if is_required => return Err(rejection),
            Ok(mut unused) => {
                // A dropped lease would announce the prompt for 30 s at a worker that never gets it.
                unused.withdraw();
                return Ok(None);
            }
            Err(_) => return Ok(None),
        };
        self.prefill.start(lease.worker().no());
        decode.unqueue();
        Ok(Some(lease))
    }

    /// Records that the worker from [`Self::prefill`] has failed before the decode worker got the request. Returns
    /// whether the request can continue, with another prefill worker or without one.
    pub fn prefill_failed(&mut self, failure: Failure) -> bool {
        self.prefill.exclude_current();
        self.may_repeat(failure)
    }

    /// Returns whether the request's model has workers that encode media.
    #[must_use]
    pub fn has_encoders(&self) -> bool {
        let roster = self.router.fleet.peek();
        let model = roster.models().find(self.model_name().as_deref());
        model.is_some_and(|model| {
            roster
                .resolve(model.workers())
                .any(|worker| worker.role() == Role::Encode)
        })
    }

    /// Selects the worker that encodes the request's media.
    #[must_use]
    pub fn encode(&self) -> Option<Lease> {
        self.select_for(&Attempt {
            role: Role::Encode,
            tried: &[],
            ..self.current_attempt()
        })
        .ok()
    }

    /// Returns a lease for the worker to which the driver has sent the request instead of the selected one, as Envoy
    /// does when it retries. `None` if that worker is not eligible.
    #[doc(hidden)]
    pub fn redirected(&mut self, worker: &Worker) -> Option<Lease> {
        let lease = self
            .select_for(&Attempt {
                only: Some(worker.no()),
                ..self.retries.next()
            })
            .ok()?;
        self.retries.count_attempt();
        Some(lease)
    }

    /// Returns the name by which the request's workers are found.
    fn model_name(&self) -> Option<std::borrow::Cow<'_, str>> {
        // Requests that read or cancel a stored response name no model.
        let of_holder = || {
            Some(
                self.holder
                    .as_ref()?
                    .description()
                    .models
                    .first()?
                    .id()
                    .into(),
            )
        };
        self.request
            .model
            .as_deref()
            .map(Into::into)
            .or_else(of_holder)
    }

    fn current_attempt(&self) -> Attempt<'_> {
        Attempt {
            number: self.retries.attempts(),
            waited: self.waited,
            waited_for: self.waited_for,
            ..self.retries.next()
        }
    }

    fn prefill_attempt(&self) -> Attempt<'_> {
        Attempt {
            role: Role::Prefill,
            tried: self.prefill.failed(),
            ..self.current_attempt()
        }
    }

    /// Passes the gate at a prefill worker, if these have the caches.
    fn pass_prefill_gate(&self, gate: Gate) -> Result<Option<Lease>, Unselected> {
        let is_split = self
            .pool
            .as_ref()
            .is_some_and(|it| it.cache_role == Role::Prefill);
        if !is_split
            || gate == Gate::Open
            || self.holder.is_some()
            || !self
                .prefill
                .is_wanted(&self.request, &self.router.config.load())
        {
            return Ok(None);
        }
        let attempt = Attempt {
            number: 1,
            gate,
            ..self.prefill_attempt()
        };
        match select_or_hold(
            &self.router,
            &self.request,
            self.model_name().as_deref(),
            &attempt,
        ) {
            Err(Unselected::Rejected(_)) => Ok(None),
            selected => selected.map(Some),
        }
    }

    fn select_for(&self, attempt: &Attempt<'_>) -> Result<Lease, Rejection> {
        select(
            &self.router,
            &self.request,
            self.model_name().as_deref(),
            attempt,
        )
    }

    fn select(&mut self, gate: Gate) -> Result<Lease, Unselected> {
        self.demand = None;
        let prefill = self.pass_prefill_gate(gate)?;
        let gate = if prefill.is_some() { Gate::Open } else { gate };
        let prefill = Unsent::new(prefill);
        let attempt = Attempt {
            waited: self.waited,
            waited_for: self.waited_for,
            only: self.available_holder(),
            gate,
            ..self.retries.next()
        };
        let mut lease = match select_or_hold(
            &self.router,
            &self.request,
            self.model_name().as_deref(),
            &attempt,
        ) {
            // The holder is starting. Clients do not retry after 404.
            Err(Unselected::Rejected(Rejection::UnknownModel { .. })) if attempt.only.is_some() => {
                return Err(Rejection::NoWorker(Default::default()).into());
            }
            selected => selected?,
        };
        lease.prefill = prefill;
        lease.permit.clone_from(&self.permit);
        lease.follows(self.retries.suspects());
        self.retries.count_attempt();
        self.current = Some(Arc::clone(lease.worker()));
        self.first_attempt_us
            .get_or_insert_with(|| self.router.clock.now_us());
        Ok(lease)
    }

    /// Returns the worker that has the stored response, if it can answer now or later. Otherwise, any worker reports
    /// that the response does not exist, which is final.
    fn available_holder(&self) -> Option<WorkerNo> {
        let (holder, roster) = (self.holder.as_ref()?, self.router.fleet.peek());
        let model = roster.models().find(self.model_name().as_deref());
        let may_serve = holder.description().base().is_none()
            || model.is_some_and(|model| model.workers().contains(&holder.no()));
        (may_serve && roster.is_listed(holder.no())).then_some(holder.no())
    }

    /// Returns whether no worker can be selected yet, but may be later.
    fn lacks_worker(&mut self) -> Result<bool, Rejection> {
        let (router, now_us) = (Arc::clone(&self.router), self.router.clock.now_us());
        // Before the roster is loaded, so that it contains what the workers have reported.
        let is_current = router.fleet.is_current();
        let roster = router.fleet.peek();
        let is_searching = self.awaits_holder(now_us)?;
        let model = roster.models().find(self.model_name().as_deref());
        let has_workers = model.is_some_and(|model| !model.workers().is_empty());
        let is_starting = model.is_some_and(|model| self.has_only_unknown_left(&roster, model));
        let awaits_descriptions = (!has_workers || is_starting)
            && now_us < self.arrived_us + router.probes().descriptions_wait_us()
            && !(router.probes().describe_since(self.arrived_us)
                && is_current
                && router.fleet.is_current());
        let awaits_cold_start = self.awaits_cold_start(&roster, model.map(Arc::as_ref), now_us);
        Ok(is_searching || awaits_descriptions || awaits_cold_start)
    }

    /// Lets the request wait until it looks for a worker again. It keeps its `place`, also in a full queue.
    fn await_worker(&mut self, mut place: Option<QueueHandle>) -> Result<(), Rejection> {
        let (roster, now_us) = (self.router.fleet_snapshot(), self.router.clock.now_us());
        let deadline_us =
            now_us + (now_us.saturating_sub(self.arrived_us) / 8).clamp(PAUSE_US_MIN, PAUSE_US_MAX);
        // In the queue of a cold pool, the first slots go to the most urgent requests.
        let pool = roster
            .models()
            .find(self.model_name().as_deref())
            .map(|model| model.pool());
        let cold = pool.filter(|pool| self.router.admission(pool, &roster).is_cold(now_us));
        let queue = Arc::clone(cold.map_or(&self.router.unassigned, |pool| &pool.state.queue));
        self.waited_for = Some(Wait::Worker);
        // If its workers have left while it waited, it has not passed the gate yet.
        self.pool.take_if(|_| self.retries.attempts() == 0);
        self.place = place.take_if(|place| place.extend(&queue, deadline_us));
        if self.place.is_none() {
            self.join(
                &queue,
                QueueEntry {
                    awaits_worker: true,
                    ..self.applicant(deadline_us)
                },
            )?;
        }
        Ok(())
    }

    /// Returns what the selection has to check. A request passes the queue of its pool only once.
    fn enter_pool(&mut self, has_slot: bool) -> Gate {
        let (roster, now_us) = (self.router.fleet.peek(), self.router.clock.now_us());
        let model = roster.models().find(self.model_name().as_deref());
        let Some(model) = model.filter(|_| self.pool.is_none()) else {
            return Gate::Open;
        };
        let pool = model.pool();
        self.pool = Some(Arc::clone(pool));
        pool.state.retries.deposit(now_us);
        if self.request.work != Work::Generation || self.continues_in_grace() {
            return Gate::Open;
        }
        self.router.admission(pool, &roster).arrive(
            model,
            &self.request,
            has_slot,
            &self.router.clock,
        )
    }

    /// Lets the request wait for a slot, and for room for `tokens`.
    fn join_queue(&mut self, tokens: u64, is_warm: bool) -> Result<(), Rejection> {
        let (config, now_us) = (self.router.config.load(), self.router.clock.now_us());
        let pool = self
            .pool
            .clone()
            .expect("only the gate of a pool holds requests");
        let mut applicant = QueueEntry {
            tokens,
            work: self
                .router
                .reserve(&pool)
                .work(self.request.tenant.id, now_us),
            ..self.applicant(now_us.saturating_add(micros(config.queue_timeout)))
        };
        if is_warm {
            // Behind the new conversations, it would lose its cache.
            applicant.head_start_us = admission::starvation_limit_us(&config);
        } else if !pool.state.queue.has_place_of(applicant.fingerprint)
            && self.expected_wait() > Some(config.queue_timeout)
        {
            return Err(Rejection::QueueTimeout);
        }
        self.waited_for = Some(if tokens > 0 {
            Wait::Headroom
        } else {
            Wait::Slot
        });
        self.join(&pool.state.queue, applicant)
    }

    /// Describes the request as one that needs only a slot.
    fn applicant(&self, deadline_us: u64) -> QueueEntry {
        let (request, key) = (&self.request, &self.request.prompt.key);
        let tip = key.chain().last().map_or(0, |hash| hash.0);
        QueueEntry {
            tenant: request.tenant,
            priority: request.priority,
            tokens: 0,
            work: 0.0,
            scope: self
                .router
                .fleet
                .peek()
                .models()
                .find(self.model_name().as_deref())
                .map_or(0, |it| it.scope),
            awaits_worker: false,
            head_start_us: micros(self.waited),
            deadline_us,
            fingerprint: mix(mix(request.tenant.id ^ tip) ^ key.length().units()),
            seed: self.router.seed,
        }
    }

    fn join(&mut self, queue: &Arc<Queue>, applicant: QueueEntry) -> Result<(), Rejection> {
        let router = &self.router;
        let places = admission::places(
            &router.fleet.peek(),
            &router.config.load(),
            applicant.tenant,
        );
        self.place = Some(
            queue
                .join(applicant, places, Now::from_clock(&router.clock))
                .ok_or(Rejection::QueueFull)?,
        );
        router.want_tick();
        Ok(())
    }

    /// Returns whether the known workers of the model were unreachable, while others may serve it
    /// that have not described themselves yet.
    fn has_only_unknown_left(&self, roster: &FleetSnapshot, model: &Model) -> bool {
        self.retries.attempts() > 0
            && !self.retries.was_rejected()
            && !self.has_healthy(roster, model, &self.retries.next())
            && roster
                .workers()
                .any(|worker| worker.description().base().is_none())
    }

    /// Looks for the worker that has the request's stored response. Returns whether the request waits for it.
    fn awaits_holder(&mut self, now_us: u64) -> Result<bool, Rejection> {
        let (Some(id), None) = (&self.request.stored_response, &self.holder) else {
            return Ok(false);
        };
        self.holder = self.router.holder_of_response(self.request.tenant, id);
        if self.holder.is_some() || now_us < self.arrived_us + STORED_RESPONSE_WAIT_US {
            Ok(self.holder.is_none())
        } else if self.request.tenant.id == Tenant::ANONYMOUS.id {
            // Any worker can try it: there are no other clients whose responses it could return.
            Ok(false)
        } else if self.router.link.is_stale() {
            // The record may exist, and clients do not retry after 404.
            Err(Rejection::NoWorker(Default::default()))
        } else {
            Err(Rejection::UnknownResponse)
        }
    }

    /// Returns whether the request waits for a healthy worker of its model, and counts it as demand if so.
    fn awaits_cold_start(
        &mut self,
        roster: &FleetSnapshot,
        model: Option<&Model>,
        now_us: u64,
    ) -> bool {
        let timeout_us = micros(self.router.config.load().cold_start_timeout);
        let needs_model = matches!(self.request.work, Work::Generation | Work::Computation);
        let may_wait = needs_model && self.holder.is_none() && !self.retries.was_rejected();
        if !may_wait || now_us >= self.arrived_us.saturating_add(timeout_us) {
            return false;
        }
        let name = match model {
            Some(model) if self.has_healthy(roster, model, &Attempt::default()) => return false,
            Some(_) if self.continues_in_grace() => return false,
            Some(model) => Some(model.card().name.clone()),
            // If all workers have described themselves, the name is wrong, and waiting does not help.
            None if roster.workers().next().is_some()
                && roster
                    .workers()
                    .all(|worker| worker.description().base().is_some()) =>
            {
                None
            }
            None => ModelCard::name_of(
                self.request
                    .model
                    .as_deref()
                    .unwrap_or(crate::config::ANY_MODEL),
            ),
        };
        if self.demand.is_none() {
            let tenant = self.request.tenant;
            self.demand =
                name.and_then(|name| self.router.demands.add(name, model.is_some(), tenant));
        } else if name.is_none() {
            self.demand = None;
        }
        if self.demand.is_some() {
            self.retries.forget_unreachable();
            // The time for the first token starts again at the worker that comes up.
            self.first_attempt_us = None;
        }
        self.demand.is_some()
    }

    /// Returns whether the worker is one of several ranks, and another engine could take the request.
    fn has_other_engine(&self, worker: &Worker, roster: &FleetSnapshot, model: &Model) -> bool {
        let (spec, next) = (worker.spec(), self.retries.next());
        let ranks = roster.workers_at_url(&spec.url).map(|rank| rank.no());
        let tried = &Vec::from_iter(ranks.chain(next.tried.iter().copied()));
        spec.ranks > 1 && self.has_healthy(roster, model, &Attempt { tried, ..next })
    }

    /// Returns whether the request's conversation can continue at a drained worker. It need not wait for the others.
    fn continues_in_grace(&self) -> bool {
        if !self.router.link.view().may_have_grace(&self.router.clock) {
            return false;
        }
        let (key, reading) = (&self.request.prompt.key, self.router.link.index_snapshot());
        let placed = reading.lookup_in(Coverage::Placed, key.keyspace(), key.chain());
        let holder = in_grace(
            &self.router,
            &self.request,
            placed.steps().first(),
            &reading,
        );
        let roster = self.router.fleet.peek();
        let holder = holder.and_then(|no| roster.worker(no));
        self.retries.attempts() == 0 && holder.is_some_and(|it| !it.health().is_down())
    }

    fn has_healthy(&self, roster: &FleetSnapshot, model: &Model, attempt: &Attempt<'_>) -> bool {
        let (reading, now_us) = (
            self.router.link.index_snapshot(),
            self.router.clock.now_us(),
        );
        Candidates::new(
            roster,
            &reading,
            model,
            &self.request,
            attempt,
            Moment {
                now_us,
                random: now_us,
            },
        )
        .any()
    }

    /// Excludes the workers that can be the cause of a failed transfer. If the cause is unknown, each of the two is
    /// excluded if another worker can replace it.
    fn exclude_transfer(
        &mut self,
        decode: &Worker,
        is_prefill_at_fault: bool,
        roster: &FleetSnapshot,
        model: &Model,
    ) {
        self.prefill.record_failed_transfer();
        if is_prefill_at_fault {
            return self.prefill.exclude_current();
        }
        let has_other = |role, tried: &[_]| {
            self.has_healthy(
                roster,
                model,
                &Attempt {
                    role,
                    tried,
                    ..Attempt::default()
                },
            )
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
        let needs_prefill = PrefillPlan::is_required(&self.request, &self.router.config.load());
        if has_decode || (needs_prefill && !has_prefill) {
            self.retries.exclude(decode);
        }
    }
}

/// Counts a retry, if the budget of the pool allows it.
fn withdraw_retry(router: &Router, pool: &Pool, request: &Request) -> bool {
    let (roster, now_us) = (router.fleet.peek(), router.clock.now_us());
    let workers = roster.resolve(pool.workers());
    let in_flight = workers.map(|it| u64::from(it.local_load().requests)).sum();
    (pool.state.retries).withdraw(request.tenant.id, in_flight, now_us)
}
