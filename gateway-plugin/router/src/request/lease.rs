//! [`Lease`]: a request at its worker, from the selection to the end of the response.
//!
//! Upholds I6 and I14: a placement is recorded at the first generated token or with a complete successful response, and
//! is extended only by output that was read. Until then, the prompt is pending. Decode workers are never holders.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_crdt::id::{Incarnation, WorkerId};
use covey_prompt::{Completion, Content, Output, Request, TokenCounts, Usage, Work};

use super::branch::Branch;
use super::computed_prompt::ComputedPrompt;
use super::dispatcher::Dispatcher;
use super::feedback::Feedback;
use super::retry::Suspect;
use crate::accuracy::SelfCheck;
use crate::clock::{Instant, Now, seconds};
use crate::config::{Role, WorkerSpec};
use crate::end::{End, Failure};
use crate::rejection::{Rejection, UnknownWorker};
use crate::scheduler::{
    Grant, Limits, Reservation, Reserve, ReuseSample, SharedScheduler, Verdict,
};
use crate::scoring::{
    AFTER_ABORT, AFTER_PLACEMENT, Attempt, Candidates, Decision, Moment, PendingId,
};
use crate::tenants::{Permit, WORK_DECAY_S};
use crate::workers::probing::Probe;
use crate::workers::{Alternatives, Needs, Pool, Sample, Scope, Tolerance, Worker, eligibility};

/// The assumed output rate of one sequence whose tokens the gateway cannot see.
const UNSEEN_TOKENS_PER_S: f64 = 20.0;

/// Counts a request as load of its worker until it ends. The driver reports the progress of the request to it.
///
/// If the client disconnects, drop it: the output that was read becomes coverage.
#[must_use = "the request counts as load of its worker only as long as the lease exists"]
pub struct Lease {
    dispatcher: Arc<Dispatcher>,
    request: Arc<Request>,
    worker: Arc<Worker>,
    /// The worker's incarnation when it was selected. If the engine restarts, a late placement is discarded.
    incarnation: Incarnation,
    pool: Arc<Pool>,
    decision: Arc<Decision>,
    output: Output,
    scheduler: SharedScheduler,
    /// `None` once the request no longer counts as load, or if it never did.
    reservation: Option<Reservation>,
    /// The prefill worker whose cache has admitted the request, until the driver asks for it.
    pub(crate) prefill: Unsent,
    pub(crate) permit: Option<Arc<Permit>>,
    /// `None` for an attempt without a dispatch, which is never hedged.
    pub(super) branch: Option<Branch>,
    /// Whether the driver is holding the response back, so that the client may never learn its ID.
    is_held: bool,
    /// The work charged to the tenant for this attempt, in tokens.
    work: Option<u64>,
    started_at: Instant,
    /// Whether the prompt was looked up in events that showed the worker's whole cache.
    had_exact_events: bool,
    /// The pause that the scheduler has recorded for this request, until it has been verified.
    reuse: Option<ReuseSample>,
    response: Response,
    /// The pending prompt. It may have expired since its placement.
    pending: Option<PendingId>,
    /// Whether the prompt stays pending for [`AFTER_ABORT`] if the lease is dropped before the worker has computed it.
    pub(crate) stays_pending: bool,
    /// Whether any worker serves the request's model. Each name has its own keyspace, and a worker has only a few, so
    /// placements under names that clients make up would crowd out its real models.
    has_known_model: bool,
    is_placed: bool,
    /// When the driver passed the first part of the response body.
    first_read_at: Option<Instant>,
    first_token_at: Option<Instant>,
    /// Whether the lease counts as one of the worker's WebSocket sessions, however it ends.
    is_websocket: bool,
    /// Whether a worker that the router does not know generates the output.
    is_prefill_only: bool,
    /// Workers that have failed the request before. They were at fault if this one serves it.
    suspects: Vec<Suspect>,
    /// Whether a failure counts against the worker without a second opinion. It does not if the request has failed
    /// before, or if a retry will show who is at fault.
    is_only_attempt: bool,
    /// `None` until the attempt has been classified.
    end: Option<End>,
}

/// How far the exchange with the worker has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Response {
    Awaited,
    /// The request never reached the worker, so the tenant pays nothing.
    Withdrawn,
    /// The response head has arrived with this status.
    Received(u16),
}

impl Lease {
    /// Starts an attempt that the scheduler has granted, and charges its estimated work to the tenant's fair share.
    pub(crate) fn new(
        dispatcher: &Arc<Dispatcher>,
        request: &Arc<Request>,
        scheduler: SharedScheduler,
        grant: Grant,
    ) -> Self {
        let prefill = grant
            .prefill
            .map(|prefill| Self::new(dispatcher, request, scheduler.clone(), *prefill));
        let started_at = dispatcher.clock.now();
        let mut lease = Self {
            dispatcher: Arc::clone(dispatcher),
            request: Arc::clone(request),
            output: Output::for_request(request).with_refusals(*grant.worker.engine().refusals),
            scheduler,
            worker: grant.worker,
            incarnation: grant.incarnation,
            pool: grant.pool,
            decision: grant.decision,
            reservation: grant.reservation,
            pending: grant.pending,
            stays_pending: true,
            has_known_model: true,
            had_exact_events: grant.had_exact_events,
            reuse: grant.reuse,
            prefill: Unsent::new(prefill),
            started_at,
            permit: None,
            branch: None,
            is_held: false,
            work: None,
            response: Response::Awaited,
            is_placed: false,
            first_read_at: None,
            first_token_at: None,
            is_websocket: false,
            is_prefill_only: false,
            suspects: Vec::new(),
            is_only_attempt: !request.is_client_retry,
            end: None,
        };

        if let Some(reservation) = &lease.reservation {
            // Until the pool has seen a response, the output is only charged at the end.
            let output_tokens = lease.usual_output_tokens().unwrap_or(0);
            lease.charge(reservation.uncached_tokens, output_tokens);
        }
        lease
    }

    /// Starts an attempt without queueing it.
    pub(crate) fn immediate(
        dispatcher: &Arc<Dispatcher>,
        request: &Arc<Request>,
        model: Option<&str>,
        attempt: &Attempt<'_>,
        limits: Limits,
    ) -> Result<Self, Rejection> {
        loop {
            let fleet = dispatcher.fleet.peek();
            let Some(found) = fleet.models().find(model) else {
                return Err(dispatcher.unknown_model(&fleet, model));
            };

            let scheduler = dispatcher.schedulers.get(found.pool());
            let verdict = scheduler.handle(|scheduler, context| {
                scheduler.on_immediate_arrival(context, request, model, attempt, limits)
            });
            match verdict {
                Verdict::Granted(grant) => {
                    return Ok(Self::new(dispatcher, request, scheduler, grant));
                }
                Verdict::Rejected(rejection) => return Err(rejection),
                // The pools have just changed.
                Verdict::Returned => {}
            }
        }
    }

    /// Starts an attempt at a listed worker that the driver has chosen, whatever that worker's state.
    pub(crate) fn imposed(
        dispatcher: &Arc<Dispatcher>,
        request: &Arc<Request>,
        model: Option<&str>,
        worker: &WorkerId,
        attempt: &Attempt<'_>,
    ) -> Result<Self, UnknownWorker> {
        let known = dispatcher.fleet.find(worker);
        let fleet = dispatcher.fleet.peek();
        let Some(worker) = known.filter(|known| fleet.is_listed(known.no())) else {
            return Err(UnknownWorker(worker.clone()));
        };

        let has_known_model = fleet.models().find(model).is_some();
        let model = dispatcher.model_at(&fleet, model, &worker);
        let scheduler = dispatcher.schedulers.get(model.pool());
        let grant = scheduler
            .handle(|_, context| Grant::imposed(context, model, request, &worker, attempt));

        let mut lease = Self::new(dispatcher, request, scheduler, grant);
        if !has_known_model {
            lease.has_known_model = false;
            lease.remove_pending();
        }
        Ok(lease)
    }

    /// Estimates the output for the tenant's fair share, or returns `None` if the pool has seen no response yet. An
    /// overestimate would be refunded, but a tenant that joins the queue meanwhile would be lifted by all of it.
    fn usual_output_tokens(&self) -> Option<u64> {
        let pool_mean = self.pool.state.output_tokens()?;
        let usual_tokens = pool_mean.saturating_mul(self.request.sequences.into());
        Some(self.request.expected_output_tokens().min(usual_tokens))
    }

    /// Charges the tenant's fair share for this attempt, replacing any earlier estimate.
    fn charge(&mut self, uncached_tokens: u64, output_tokens: u64) {
        let work = match self.decision.role {
            Role::Both => uncached_tokens.saturating_add(output_tokens),
            Role::Prefill => uncached_tokens,
            Role::Decode => output_tokens,
            Role::Encode => 0,
        };
        let before = self.work.replace(work);
        let tenant = self.request.tenant;
        if !tenant.has_competitors() {
            return;
        }

        let reserve = Reserve {
            pool: &self.pool,
            accounts: &self.dispatcher.accounts,
        };
        let now = Now::from_clock(&self.dispatcher.clock);
        let added = work as f64 - before.unwrap_or(0) as f64;
        // A refund decays like the charge that it corrects.
        let left = (-seconds(now.instant - self.started_at) / WORK_DECAY_S).exp();
        reserve.charge(tenant, added.max(added * left), now);
        if before.is_none() {
            reserve.count(tenant, added, now);
        }
    }

    /// Charges the tenant's quota for the output so far, so that a long stream counts before it ends.
    fn charge_progress(&self) {
        if let Some(permit) = &self.permit
            && self.uses_tokens()
        {
            let counts = self.output.tokens();
            permit.record_progress(
                self.quota_prompt_tokens(counts)
                    .saturating_add(self.output_tokens(counts)),
            );
        }
    }

    /// Replaces the estimates in the tenant's quota and fair share by the final token counts.
    fn settle(&mut self, end: End) {
        let counts = self.output.tokens();
        let has_failed = (!self.has_first_token() && self.is_worker_at_fault(end))
            || self.output.has_error_message();
        if self.response == Response::Withdrawn
            || !self.uses_tokens()
            || (has_failed && counts.output() == 0)
        {
            return self.charge(0, 0);
        }

        if let Some(permit) = &self.permit {
            let output =
                self.final_output_tokens(counts, end, self.request.expected_output_tokens());
            permit.record_used(self.quota_prompt_tokens(counts).saturating_add(output));
        }

        // A tenant can lower the pool's mean, so it is final only where the elapsed time bounds the charge too.
        let is_cut_short = matches!(end, End::Aborted | End::Failed(_));
        let estimate = match self.usual_output_tokens() {
            Some(usual) if is_cut_short && self.request.api.is_some() => usual,
            Some(_) | None => self.request.expected_output_tokens(),
        };
        let output = self.final_output_tokens(counts, end, estimate);
        if end == End::Completed && counts.output() > 0 {
            self.record_output(output);
        }

        let prompt = counts.prompt_tokens(&self.request, self.estimated_prompt_tokens());
        let reported_cached = self.output.usage().and_then(|usage| usage.cached_tokens);
        let cached = reported_cached.unwrap_or(self.predicted_tokens());
        self.charge(prompt.saturating_sub(cached), output);
    }

    /// Returns whether the attempt has failed, or its client has given up on a worker that seems stuck.
    fn is_worker_at_fault(&self, end: End) -> bool {
        if end != End::Aborted {
            return end.failure().is_some();
        }

        let health = self.worker.health();
        let probes = &self.dispatcher.probes;
        health.is_down()
            || health.is_stalled()
            || probes.is_unreachable(&self.worker, self.started_at)
    }

    /// Updates the pool's mean output with a complete response. Only fair shares need it.
    fn record_output(&self, tokens: u64) {
        let generates = self.decision.role.generates() && !self.is_prefill_only;
        if generates && self.request.tenant.has_competitors() {
            let sequences = self.request.sequences.max(1);
            self.pool.state.record_output(tokens / u64::from(sequences));
        }
    }

    fn uses_tokens(&self) -> bool {
        matches!(self.request.work, Work::Generation | Work::Computation)
    }

    /// Quotas do not use the tokens per byte that the pool has learned, because other tenants can influence that number.
    fn quota_prompt_tokens(&self, counts: TokenCounts) -> u64 {
        counts.prompt_tokens(&self.request, self.request.expected_prompt_tokens())
    }

    /// Returns the best estimate of the prompt's tokens.
    #[must_use]
    #[doc(hidden)]
    pub fn estimated_prompt_tokens(&self) -> u64 {
        if self.request.prompt.is_scorable {
            self.decision.prompt_tokens
        } else {
            self.request.expected_prompt_tokens()
        }
    }

    /// Returns the output tokens so far, including hidden reasoning that no usage report covers.
    fn output_tokens(&self, counts: TokenCounts) -> u64 {
        if !self.request.hides_reasoning || counts.reported_output > 0 {
            return counts.output();
        }

        // Hidden reasoning sends no events, so only the duration of the stream shows it.
        let by_time = self.first_read_at.map_or(0, |since| {
            self.output_tokens_since(since, self.token_rate())
        });
        counts.output().max(by_time)
    }

    /// Returns the tokens per second that the worker generates for one sequence.
    fn token_rate(&self) -> f64 {
        let measured_token_s = self.worker.learned.decoding.lock().token_s();
        measured_token_s.map_or(UNSEEN_TOKENS_PER_S, f64::recip)
    }

    /// Returns the output of a request whose sequences have each generated `tokens_per_s` since a time.
    fn output_tokens_since(&self, since: Instant, tokens_per_s: f64) -> u64 {
        let elapsed = self.dispatcher.clock.since(since);
        let tokens = elapsed.as_secs_f64() * tokens_per_s * f64::from(self.request.sequences);

        (tokens as u64).min(self.request.output_tokens_max().unwrap_or(u64::MAX))
    }

    /// Returns the output tokens that a request pays for when it has ended. `estimate` stands in for an unseen output.
    fn final_output_tokens(&self, counts: TokenCounts, end: End, estimate: u64) -> u64 {
        let is_stream = self.request.is_stream || self.output.has_events();
        let has_counts = counts != TokenCounts::default();
        let is_metered = match end {
            End::Completed | End::Empty | End::Truncated => has_counts,
            End::Aborted => is_stream,
            End::Failed(_) => is_stream && has_counts,
        };
        if is_metered {
            return self.output_tokens(counts);
        }

        // The duration of a failed attempt says nothing about its output, because it may have hung.
        let expected = estimate.max(counts.output());
        if self.request.api.is_none() || end.failure().is_some() {
            return expected;
        }

        // A client must not save tokens by leaving just before a non-streaming response arrives. The time includes the
        // wait for the first token, so a fast worker's full rate would overcharge it.
        let tokens_per_s = self.token_rate().min(UNSEEN_TOKENS_PER_S);
        expected.max(self.output_tokens_since(self.started_at, tokens_per_s))
    }

    /// Returns the ID, URL and rank of the worker to send the request to.
    #[must_use]
    pub fn target(&self) -> Arc<WorkerSpec> {
        self.worker.spec()
    }

    /// Returns the tokens of the prompt that the worker is expected to have cached.
    #[must_use]
    pub fn predicted_tokens(&self) -> u64 {
        self.decision.chosen.predicted_tokens
    }

    /// Returns the state of the worker.
    #[must_use]
    #[doc(hidden)]
    pub const fn worker(&self) -> &Arc<Worker> {
        &self.worker
    }

    /// Returns the request.
    #[must_use]
    pub fn request(&self) -> &Request {
        &self.request
    }

    /// Returns why this worker was selected.
    #[must_use]
    #[doc(hidden)]
    pub const fn decision(&self) -> &Arc<Decision> {
        &self.decision
    }

    /// Returns the attempt's branch, if it belongs to a dispatch.
    #[must_use]
    #[doc(hidden)]
    pub const fn branch(&self) -> Option<&Branch> {
        self.branch.as_ref()
    }

    /// Returns whether the request is hedged, and its other attempt leads.
    #[must_use]
    #[doc(hidden)]
    pub fn is_spare(&self) -> bool {
        self.branch.as_ref().is_some_and(Branch::is_spare)
    }

    /// Returns the output that was read so far.
    #[must_use]
    #[doc(hidden)]
    pub const fn output(&self) -> &Output {
        &self.output
    }

    /// Returns whether the engine has computed the prompt.
    #[must_use]
    pub const fn has_first_token(&self) -> bool {
        self.first_token_at.is_some()
    }

    /// Returns whether the request asks for output, but the response has had none so far.
    #[must_use]
    #[doc(hidden)]
    pub fn lacks_output(&self) -> bool {
        // A single token, as monitors and scoring requests ask for, often has no text.
        self.output.is_blank()
            && self.request.work == Work::Generation
            && self.decision.role.generates()
            && !self.request.hides_reasoning
            && self.request.output_tokens_max() != Some(self.request.sequences.into())
    }

    /// Records the status of the response.
    pub fn responded(&mut self, status: u16) {
        self.response = Response::Received(status);
        self.prefill = Unsent::default();
        self.worker
            .health()
            .record_seen(self.dispatcher.clock.now());
    }

    /// Reads a part of the response body. Set `is_last` if the body certainly ends with it. Content that cannot be read
    /// has no effect.
    pub fn read(&mut self, data: &[u8], is_last: bool) {
        let had_output = self.has_first_token() && !self.lacks_output();
        if !data.is_empty() {
            self.expect_body();
            self.output.read(data, is_last);
        }
        if is_last {
            self.output.end();
        }

        if !self.is_held {
            self.place_stored_response();
        }

        let is_generating = self.output.has_begun() && self.error_status().is_none();
        if is_generating {
            self.prompt_computed();
            self.charge_progress();
            if !had_output && !self.lacks_output() {
                self.on_first_output();
            }
        }
        // At the end of the response, one placement for the prompt and the output is sufficient.
        if is_generating && self.output.output_events() > 0 && !is_last && !self.output.is_done() {
            self.place_prompt();
        }

        let health = self.worker.health();
        let now = self.dispatcher.clock.now();
        // The HTTP server of a stalled engine still answers the other APIs.
        if is_generating && self.request.api.is_some() {
            health.record_progress(now)
        } else {
            health.record_seen(now)
        }
    }

    /// Declares whether the driver is holding the response back from the client.
    #[doc(hidden)]
    pub fn set_held(&mut self, is_held: bool) {
        self.is_held = is_held;
        if !is_held {
            self.place_stored_response();
        }
    }

    /// Records the placement by which every gateway finds the worker of a stored response, once its ID has been read.
    fn place_stored_response(&mut self) {
        if let Some(id) = self.output.take_id()
            && self.request.is_stored
        {
            let key = self.dispatcher.response_key(self.request.tenant, &id);
            let chain = Arc::clone(key.chain());
            self.dispatcher.link.place(
                self.worker.id(),
                &self.incarnation,
                key.keyspace(),
                chain,
                0,
            );
        }
    }

    /// Declares that the driver passes the whole response body, so that a missing body means missing output.
    #[doc(hidden)]
    pub fn expect_body(&mut self) {
        self.first_read_at
            .get_or_insert_with(|| self.dispatcher.clock.now());
    }

    /// Excludes the response body from reading and token counting, for example because it is compressed.
    pub fn ignore_output(&mut self) {
        self.output = Output::ignored();
    }

    /// Stops reading the response body, because there is no memory for it. The output so far becomes coverage.
    #[doc(hidden)]
    pub fn give_up_output(&mut self) {
        self.output.stop_collecting();
    }

    /// Stops counting the request as load, because its engine has finished it. The response can still be read.
    #[doc(hidden)]
    pub fn release(&mut self) {
        if let Some(reservation) = self.reservation.take() {
            self.dispatcher
                .schedulers
                .complete(&self.scheduler, reservation);
        }
    }

    /// Records the first generated token, for drivers that do not have the response body. The prompt becomes coverage.
    /// Only the first call has an effect.
    pub fn first_token(&mut self) {
        self.prompt_computed();
        self.on_first_output();
        self.place_prompt();
    }

    /// Records a piece of output, for drivers that do not have an HTTP response body. Pass it in the same form as the
    /// prompt, so that the next turn of the conversation matches it.
    pub fn generated(&mut self, output: Content<'_>) {
        self.output.push(output);
        self.read(b"", false);
    }

    /// Records the engine's token counts, for drivers that do not have an HTTP response body. They replace the estimates
    /// in the tenant's quota and fair share.
    pub fn set_usage(&mut self, usage: Usage, output_tokens: u64) {
        self.output.set_usage(usage, output_tokens);
    }

    /// Declares that the worker only computes the prompt, and that the caller has picked a decode worker itself.
    ///
    /// The load then ends at the first token. The output does not become coverage, and a failure does not count against
    /// this worker, because the decode worker may have caused it.
    pub fn set_prefill_only(&mut self) {
        self.suspects.clear();
        self.is_prefill_only = true;
    }

    /// Ends the load of a [prefill-only](Self::set_prefill_only) request before its first token is visible, as it never
    /// is without streaming. The prompt becomes coverage only if the request succeeds.
    pub fn prefill_ended(&mut self) {
        if self.is_prefill_only {
            self.prompt_computed();
        }
    }

    /// Ends the attempt. The output that was read becomes coverage, because the engine has cached it.
    pub fn finish(mut self, end: End) {
        self.conclude(end);
    }

    /// Classifies the attempt from the driver's report and the response, and informs the worker's circuit breaker.
    /// Later calls return the same result. The attempt counts as load until the lease is dropped.
    #[doc(hidden)]
    pub fn conclude(&mut self, reported: End) -> End {
        if let Some(end) = self.end {
            return end;
        }

        if reported.is_delivered() {
            self.read(b"", true);
        }
        let end = self.classify(reported);
        self.end = Some(end);

        if end == End::Completed && !self.has_first_token() {
            self.on_first_output();
        }
        self.update_health(end);
        if !self.is_prefill_only {
            self.update_breaker(end);
        }
        end
    }

    fn classify(&self, reported: End) -> End {
        if let Some(status) = self.error_status()
            && reported != End::Failed(Failure::Unauthorized)
        {
            return End::Failed(Failure::Status(status));
        }

        // A driver that passes no body knows best.
        if reported != End::Completed || self.first_read_at.is_none() {
            return reported;
        }

        let has_events = self.output.has_events();
        if self.lacks_output() && self.output.lacks_finish_reason() {
            // The engine has dropped the request, which is a refusal like any other.
            End::Failed(Failure::Status(503))
        } else if has_events && !self.has_first_token() && !self.output.is_partial() {
            // The engine has failed after the events that precede the prefill.
            End::Failed(Failure::Broken)
        } else if self.output.is_unfinished_stream() {
            End::Truncated
        } else if self.lacks_output() {
            End::Empty
        } else {
            End::Completed
        }
    }

    /// Records what the attempt has shown about the connection to the worker.
    fn update_health(&self, end: End) {
        let worker = &self.worker;
        match end {
            End::Completed => worker.rejects_key.store(false, Ordering::Relaxed),
            // A proxy in front of the engine can also answer 403 because of the request's content.
            End::Failed(Failure::Unauthorized) if self.response != Response::Received(403) => {
                worker.rejects_key.store(true, Ordering::Relaxed);
            }
            // If the lease was withdrawn, the driver has not even tried to connect.
            End::Failed(Failure::Unreachable) if self.response != Response::Withdrawn => {
                self.dispatcher.probes.record_unreachable(worker);
            }
            // The queue now waits for a sign of life from this worker.
            End::Failed(Failure::Broken) if self.pool.waiting() > 0 => {
                worker.request_probe(Probe::Health)
            }
            End::Failed(Failure::Status(_)) => {
                worker.health().record_seen(self.dispatcher.clock.now())
            }
            End::Empty | End::Truncated | End::Aborted | End::Failed(_) => {}
        }
    }

    fn update_breaker(&self, end: End) {
        // The HTTP server of a broken engine still answers the requests that do not run the model.
        if !self.uses_tokens() {
            return;
        }

        let sample = self.sample(end);
        self.worker
            .breaker
            .on_end(sample, || self.alternatives(sample));
    }

    /// Counts the live workers that are eligible for the request, by the state of their circuit breakers.
    fn alternatives(&self, sample: Sample) -> Alternatives {
        let index = self.dispatcher.link.index_snapshot();
        let fleet = self.dispatcher.fleet.peek();
        let Some(model) = fleet.models().find(self.request.model.as_deref()) else {
            return Alternatives::default();
        };

        let role = self.decision.role;
        let attempt = Attempt {
            role: if role.generates() { Role::Both } else { role },
            ..Attempt::default()
        };
        let moment = Moment {
            now: sample.ended_at,
            random: sample.ended_at.as_micros(),
        };
        let needs = Needs {
            tolerance: Tolerance::Alive,
            ..Candidates::needs(model, &self.request, &attempt, moment)
        };

        let mut alternatives = Alternatives::default();
        for worker in fleet.resolve(model.workers()) {
            if eligibility(worker, index.record(worker), &needs).is_err() {
                continue;
            }

            if worker.breaker.is_open(sample.scope, sample.ended_at) {
                alternatives.failing += 1;
            } else {
                alternatives.working += 1;
            }
        }
        alternatives
    }

    fn sample(&self, end: End) -> Sample {
        Sample {
            end,
            scope: Scope::of(self.request.tenant),
            ended_at: self.dispatcher.clock.now(),
        }
    }

    /// Leaves it to the retry to show whether this attempt's worker was at fault.
    pub(super) const fn defer_blame(&mut self) {
        self.is_only_attempt = false;
    }

    /// Records that the worker has accepted a WebSocket session, which does not count as load from now on. Drop the
    /// lease when the session closes, and do not finish it: its duration is not the service time of a request.
    pub fn upgraded(&mut self) {
        if !self.is_websocket {
            self.is_websocket = true;
            self.dispatcher.link.add_websockets(&self.worker, 1);
        }

        self.ignore_output();
        self.responded(200);
        self.first_token();
        // A session can be idle for hours. As load, it would make requests wait for an engine that has free slots.
        self.release();
        self.update_health(End::Completed);
        self.update_breaker(End::Completed);
    }

    /// Returns the status of an error response, or of an error event in a stream.
    fn error_status(&self) -> Option<u16> {
        match self.response {
            Response::Received(status) if !(200..300).contains(&status) => Some(status),
            Response::Received(_) | Response::Awaited | Response::Withdrawn => {
                self.output.error_status()
            }
        }
    }

    /// Records the workers that have failed the request before.
    pub(crate) fn follows(&mut self, suspects: &[Suspect]) {
        self.suspects.extend_from_slice(suspects);
        self.is_only_attempt &= suspects.is_empty();
    }

    /// Removes the prompt from the worker's queued tokens, because it is computed, or another worker computes it.
    pub(crate) fn unqueue(&mut self) {
        if let Some(reservation) = &self.reservation {
            reservation.end_prefill();
            self.dispatcher.link.load_changed();
        }
    }

    /// Returns a stream's time to first token. Other responses reveal their first token only when they end.
    fn time_to_first_token(&self) -> Option<Duration> {
        if !self.request.is_stream {
            return None;
        }
        Some(self.first_token_at? - self.started_at)
    }

    /// Returns whether the next turn can reuse this worker's cache. A decode worker does not qualify, because the next
    /// turn starts at a prefill worker.
    fn is_holder(&self) -> bool {
        self.decision.role != Role::Decode
    }

    /// Returns the reported usage, except from a decode worker, which counts transferred blocks as cached.
    fn usage(&self) -> Option<Usage> {
        if self.is_holder() && !self.is_prefill_only {
            self.output.usage()
        } else {
            None
        }
    }

    /// Records that this worker serves the request. The workers that have failed it before were therefore at fault.
    fn on_first_output(&mut self) {
        if !self.uses_tokens() {
            return;
        }

        let scope = Scope::of(self.request.tenant);
        let now = self.dispatcher.clock.now();
        self.worker.breaker.on_output(scope, self.started_at, now);

        for suspect in std::mem::take(&mut self.suspects) {
            suspect.blame(&self.dispatcher, &self.pool);
            suspect.worker.breaker.on_served_elsewhere(suspect.sample);
        }
    }

    fn prompt_computed(&mut self) {
        if self.has_first_token() {
            return;
        }
        let now = self.dispatcher.clock.now();
        self.first_token_at = Some(now);

        let Some(reservation) = &self.reservation else {
            return;
        };
        reservation.on_first_token(now);
        let load = reservation.end_prefill();
        self.dispatcher.link.load_changed();

        let progress = &self.worker.load.progress;
        let prefill_rate = &self.pool.state.prefill_rate;
        if load.non_streaming_tokens == 0 {
            progress.done(load.queued_tokens, prefill_rate, now);
        } else {
            progress.ended(load.queued_tokens, prefill_rate, now);
        }
        self.worker.feed_lag.computed(load.queued_tokens, now);

        if self.is_prefill_only {
            let duration = now - self.started_at;
            self.pool.state.record_service(duration, reservation.excess);
            self.release();
        }
    }

    fn place_prompt(&mut self) {
        if !self.is_placed {
            self.place(self.usage(), None);
        }
    }

    fn place(&mut self, usage: Option<Usage>, output: Option<Completion>) {
        if self.is_holder() && self.has_known_model {
            self.verify_pause();

            let is_repeated = std::mem::replace(&mut self.is_placed, true);
            let computed = ComputedPrompt {
                is_repeated,
                request: Arc::clone(&self.request),
                worker: Arc::clone(&self.worker),
                incarnation: self.incarnation.clone(),
                reported_tokens: usage.unwrap_or_default().prompt_tokens,
                context_tokens: self.worker.context_tokens(),
            };
            computed.publish(&self.dispatcher.link, output);
            if !is_repeated {
                self.expire_pending(AFTER_PLACEMENT);
            }
        }
    }

    /// Corrects the pause that was recorded at admission, if the previous turn had in fact only just ended.
    ///
    /// A client that does not pause is faster than the placement of its previous turn, so that turn's duration looks
    /// like a pause. Turns are slowest while the caches thrash, which would switch off the KV budget just then (I15).
    fn verify_pause(&mut self) {
        let Some(sample) = self.reuse.take().filter(ReuseSample::has_pause) else {
            return;
        };

        let prefixes = &self.dispatcher.scorer.prefixes;
        let arrived_at = self.started_at - self.decision.waited;
        let now = self.dispatcher.clock.now();
        if prefixes.previous_turn_ended_at(&self.request, arrived_at, now) {
            self.scheduler.lock().on_immediate_return(sample);
        }
    }

    /// Records that the worker never gets the request, so that its tenant pays nothing. If Covey has selected the worker,
    /// call this before you drop an unused lease, or similar prompts are drawn to that worker for another 30 s.
    pub fn withdraw(&mut self) {
        self.remove_pending();
        self.response = Response::Withdrawn;
    }

    fn remove_pending(&mut self) {
        if let Some(id) = self.pending.take() {
            let mut pending = self.dispatcher.scorer.pending.lock();
            pending.remove(self.worker.no(), id);
        }
    }

    fn expire_pending(&self, delay: Duration) {
        if let Some(id) = self.pending {
            let deadline = self.dispatcher.clock.now() + delay;
            let mut pending = self.dispatcher.scorer.pending.lock();
            pending.end_at(self.worker.no(), id, deadline);
        }
    }

    /// Returns whether the worker's KV events are trusted, and already show the whole prompt.
    fn is_confirmed_by_events(&self) -> bool {
        let is_trusted = self.decision.prediction.events_overrule;
        let Some(key) = self.request.prompt.engine_key().filter(|_| is_trusted) else {
            return false;
        };

        let index = self.dispatcher.link.index_snapshot();
        let settings = self.pool.reuse_settings();
        let lookup = index.reuse(key.keyspace(), key.chain(), key.length().units(), settings);
        lookup.for_worker(self.worker.no()).is_whole
    }

    /// Returns whether the worker has certainly computed the prompt of a request that has ended.
    fn is_computed(&self, end: End) -> bool {
        match end {
            End::Completed | End::Empty | End::Truncated => true,
            End::Aborted => self.is_placed || self.output.output_events() > 0,
            End::Failed(_) => false,
        }
    }

    /// Tells the mesh and the estimators what the worker has cached.
    fn record_coverage(&mut self, end: End) {
        let usage = self.usage();
        if let Some(usage) = usage {
            self.record_usage(usage, end);
        }

        if self.is_computed(end) {
            let output = std::mem::take(&mut self.output).into_completion();
            // The output of a prefill worker is not part of the conversation.
            let has_output = self.decision.role == Role::Both && !self.is_prefill_only;
            self.place(usage, has_output.then_some(output));
            self.start_check(usage, self.dispatcher.clock.now());
        }

        if self.is_placed {
            // The engine can evict the prompt from now on. While it is pending, that would look like a lag of its events.
            if self.pending.is_some() && self.is_confirmed_by_events() {
                self.remove_pending();
            }
        } else if end == End::Aborted && self.stays_pending && !self.is_spare() {
            self.expire_pending(AFTER_ABORT);
        } else {
            self.remove_pending();
        }
    }

    /// Updates the pool's service time with a complete response.
    fn record_duration(&self) {
        // After a release, the duration depends on the client.
        let Some(reservation) = &self.reservation else {
            return;
        };

        let state = &self.pool.state;
        let duration = self.dispatcher.clock.since(self.started_at);
        state.record_service(duration, reservation.excess);
        if let Some(prefill) = self.time_to_first_token() {
            state.record_stream(prefill, duration);
        }
    }

    /// Passes the usage that the worker reported to the estimators and counters.
    fn record_usage(&self, usage: Usage, end: End) {
        let feedback = Feedback {
            request: &self.request,
            decision: &self.decision,
            worker: &self.worker,
            pool: &self.pool,
            had_exact_events: self.had_exact_events,
            now: self.dispatcher.clock.now(),
            usage,
        };
        feedback.record_length();

        // Some streams contain the cached tokens only at their end.
        if usage.cached_tokens.is_some() || end.is_delivered() {
            feedback.record_cached();
        }
    }

    /// Starts a self-check if the worker's KV events lacked the prompt's last full block.
    fn start_check(&self, usage: Option<Usage>, now: Instant) {
        let prompt = &self.request.prompt;
        let was_stored = self.decision.prediction.stored.is_whole;
        if let Some(key) = prompt.engine_key()
            && self.is_holder()
            && key.reusable_tokens(u32::MAX) > 0
            && !was_stored
        {
            let check = SelfCheck {
                pool: Arc::clone(&self.pool),
                worker: Arc::clone(&self.worker),
                kind: prompt.kind,
                key: key.clone(),
                reported_tokens: usage.unwrap_or_default().prompt_tokens,
                started_at: self.started_at,
                ended_at: now,
            };
            self.dispatcher
                .self_checks
                .start(check, &self.dispatcher.link);
            self.dispatcher.fleet.tick_wanted.raise();
        }
    }
}

/// A lease whose request has not been sent. Dropping it withdraws the pending prompt.
#[derive(Default)]
pub(crate) struct Unsent(Option<Box<Lease>>);

impl Unsent {
    pub(crate) fn new(lease: Option<Lease>) -> Self {
        Self(lease.map(Box::new))
    }

    pub(crate) const fn is_some(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn take(&mut self) -> Option<Lease> {
        self.0.take().map(|lease| *lease)
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        if let Some(lease) = &mut self.0 {
            lease.withdraw();
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let end = self.conclude(End::Aborted);
        // A hedge can complete before the driver has promoted it.
        let has_lost = self.is_spare() && end != End::Completed;

        // The winner of a race blames the worker that seemed stuck.
        if end.suggests_defect()
            && !has_lost
            && self.is_only_attempt
            && self.uses_tokens()
            && !self.is_prefill_only
        {
            let suspect = Suspect {
                worker: Arc::clone(&self.worker),
                sample: self.sample(end),
            };
            suspect.blame(&self.dispatcher, &self.pool);
        }

        if has_lost {
            self.charge(0, 0);
        } else {
            self.settle(end);
            self.place_stored_response();
        }
        self.record_coverage(end);
        if end.is_delivered() {
            self.record_duration();
        }

        if self.is_websocket {
            self.dispatcher.link.add_websockets(&self.worker, -1);
        }
        self.release();
    }
}
