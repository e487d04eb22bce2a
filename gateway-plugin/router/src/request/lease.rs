//! [`Lease`]: a request at its worker, from the selection to the end of the response.
//!
//! Upholds I6 and I14: a placement is recorded at the first generated token or with a complete successful response, and
//! is extended only by output that was read. Until then, the prompt is pending. Decode workers are never holders.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use covey_crdt::id::Incarnation;
use covey_prompt::{Completion, Content, Output, Request, TokenCounts, TokenMeter, Usage, Work};

use super::computed_prompt::ComputedPrompt;
use super::feedback::Feedback;
use super::rejection::Rejection;
use super::retry::{Failure, Suspect};
use crate::Router;
use crate::clock::{Now, micros};
use crate::prediction::SelfCheck;
use crate::probes::Probe;
use crate::quarantine::{self, AttemptEnd, Watch};
use crate::scheduler::{
    Grant, Limits, Reservation, ReuseSample, SharedScheduler, Verdict, WorkerFault,
};
use crate::scoring::{
    AFTER_ABORT_US, AFTER_PLACEMENT_US, Attempt, Decision, PendingId, unknown_model,
};
use crate::tenants::{Permit, WORK_DECAY_S};
use crate::workers::{ALL_CLIENTS, Defect, Pool, Role, Worker, WorkerSpec};

/// The assumed output rate of one sequence whose tokens the gateway cannot see.
const UNSEEN_TOKENS_PER_S: u64 = 20;

/// End of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum End {
    /// The response is complete.
    Completed,
    /// The client disconnected. The worker has cached the output until then.
    Aborted,
    /// The worker rejected the request, or the connection broke. Nothing is added to the coverage.
    Failed,
}

/// Counts a request as load of its worker until it ends. The driver reports the progress of the request to it.
///
/// If the client disconnects, drop it: the output that was read becomes coverage.
#[must_use = "the request counts as load of its worker only as long as the lease exists"]
pub struct Lease {
    router: Arc<Router>,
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
    /// The work charged to the tenant for this attempt, in tokens.
    work: Option<u64>,
    started_us: u64,
    /// Whether the prompt was looked up in events that showed the worker's whole cache.
    had_exact_events: bool,
    /// The pause that the scheduler has recorded for this request, until it has been verified.
    reuse: Option<ReuseSample>,
    response: Response,
    /// The pending prompt, until its removal has been scheduled.
    pending: Option<PendingId>,
    is_placed: bool,
    /// When the driver passed the first part of the response body.
    first_read_us: Option<u64>,
    first_token_us: Option<u64>,
    /// Whether the lease counts as one of the worker's WebSocket sessions, however it ends.
    is_websocket: bool,
    /// Whether a worker that the router does not know generates the output.
    is_prefill_only: bool,
    /// Workers that have failed the request before. They were at fault if this one serves it.
    suspects: Vec<Suspect>,
    /// Whether the driver has reported [`Failure::Empty`].
    is_reported_empty: bool,
    /// Whether the answer is in doubt and tried elsewhere, so that it proves nothing about the cache.
    pub(super) is_cross_checked: bool,
    /// `None` if the quarantine ignores this attempt, or already knows how it ended.
    watch: Option<Watch>,
    /// How the request ends when the lease is dropped.
    end: End,
}

/// How far the exchange with the worker has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Response {
    Awaited,
    /// The request never reached the worker, so the tenant pays nothing.
    Withdrawn,
    /// The response head has arrived with this status.
    Received(u16),
    /// The worker has rejected the gateway's own API key with this status.
    KeyRejected(u16),
}

impl Response {
    const fn status(self) -> Option<u16> {
        match self {
            Self::Received(status) | Self::KeyRejected(status) => Some(status),
            Self::Awaited | Self::Withdrawn => None,
        }
    }

    const fn rejects_key(self) -> bool {
        matches!(self, Self::KeyRejected(_))
    }
}

impl Lease {
    /// Starts an attempt that the scheduler has granted, and charges its estimated work to the tenant's fair share.
    pub(crate) fn new(
        router: &Arc<Router>,
        request: &Arc<Request>,
        scheduler: SharedScheduler,
        grant: Grant,
    ) -> Self {
        let prefill = grant
            .prefill
            .map(|prefill| Self::new(router, request, scheduler.clone(), *prefill));
        let started_us = router.clock.now_us();
        let mut lease = Self {
            watch: router.quarantine.watch(request, &grant.worker, started_us),
            router: Arc::clone(router),
            request: Arc::clone(request),
            output: Output::for_request(request).with_refusals(grant.worker.engine().refusals),
            scheduler,
            worker: grant.worker,
            incarnation: grant.incarnation,
            pool: grant.pool,
            decision: grant.decision,
            reservation: grant.reservation,
            pending: grant.pending,
            had_exact_events: grant.had_exact_events,
            reuse: grant.reuse,
            prefill: Unsent::new(prefill),
            started_us,
            permit: None,
            work: None,
            response: Response::Awaited,
            is_placed: false,
            first_read_us: None,
            first_token_us: None,
            is_websocket: false,
            is_prefill_only: false,
            suspects: Vec::new(),
            is_reported_empty: false,
            is_cross_checked: false,
            end: End::Aborted,
        };

        if let Some(reservation) = &lease.reservation {
            lease.charge(
                reservation.uncached_tokens,
                request.expected_output_tokens(),
            );
        }
        lease
    }

    /// Starts an attempt without queueing it.
    pub(crate) fn immediate(
        router: &Arc<Router>,
        request: &Arc<Request>,
        model: Option<&str>,
        attempt: &Attempt<'_>,
        limits: Limits,
    ) -> Result<Self, Rejection> {
        loop {
            let fleet = router.fleet.peek();
            let Some(found) = fleet.models().find(model) else {
                return Err(unknown_model(router, &fleet, model));
            };

            let scheduler = router.schedulers.get(found.pool());
            let verdict = scheduler.handle(router, |scheduler, context| {
                scheduler.on_immediate_arrival(context, request, model, attempt, limits)
            });
            match verdict {
                Verdict::Granted(grant) => return Ok(Self::new(router, request, scheduler, grant)),
                Verdict::Rejected(rejection) => return Err(rejection),
                // The pools have just changed.
                Verdict::Returned => {}
            }
        }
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

        let reserve = self.router.reserve(&self.pool);
        let now = Now::from_clock(&self.router.clock);
        let added = work as f64 - before.unwrap_or(0) as f64;
        // A refund decays like the charge that it corrects.
        let left = (now.us.saturating_sub(self.started_us) as f64 / -1e6 / WORK_DECAY_S).exp();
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
        let has_failed = (end == End::Failed && !self.has_first_token())
            || self.output.meter().is_some_and(TokenMeter::has_error);
        if self.response == Response::Withdrawn
            || !self.uses_tokens()
            || (has_failed && counts.output() == 0)
        {
            return self.charge(0, 0);
        }

        let output = self.final_output_tokens(counts, end);
        if let Some(permit) = &self.permit {
            permit.record_used(self.quota_prompt_tokens(counts).saturating_add(output));
        }

        let prompt = counts.prompt_tokens(&self.request, self.estimated_prompt_tokens());
        let reported_cached = self.output.usage().and_then(|usage| usage.cached_tokens);
        let cached = reported_cached.unwrap_or(self.predicted_tokens());
        self.charge(prompt.saturating_sub(cached), output);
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
        counts.output().max(self.output_tokens_by_time())
    }

    /// Estimates the tokens generated since the first event, from the worker's measured time per output token.
    fn output_tokens_by_time(&self) -> u64 {
        let Some(first_read_us) = self.first_read_us else {
            return 0;
        };

        let seconds = self.router.clock.since(first_read_us).as_secs_f64();
        let measured_token_s = self.worker.load.decoding.lock().token_s();
        let tokens_per_s = measured_token_s.map_or(UNSEEN_TOKENS_PER_S as f64, f64::recip);
        let tokens = seconds * tokens_per_s * f64::from(self.request.sequences);

        (tokens as u64).min(self.request.output_tokens_max().unwrap_or(u64::MAX))
    }

    /// Returns the output tokens that a request pays for when it has ended.
    fn final_output_tokens(&self, counts: TokenCounts, end: End) -> u64 {
        let is_stream =
            self.request.is_stream || self.output.meter().is_some_and(TokenMeter::has_events);
        let has_counts = counts != TokenCounts::default();
        let is_metered = match end {
            End::Completed => has_counts,
            End::Aborted => is_stream,
            End::Failed => is_stream && has_counts,
        };
        if is_metered {
            return self.output_tokens(counts);
        }

        let expected = self.request.expected_output_tokens().max(counts.output());
        if self.request.api.is_none() {
            return expected;
        }

        // A client must not save tokens by leaving just before a non-streaming response arrives.
        let elapsed = self.router.clock.since(self.started_us);
        expected.max(UNSEEN_TOKENS_PER_S * elapsed.as_secs() * u64::from(self.request.sequences))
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

    /// Returns the output that was read so far.
    #[must_use]
    #[doc(hidden)]
    pub const fn output(&self) -> &Output {
        &self.output
    }

    /// Returns whether the engine has computed the prompt.
    #[must_use]
    pub const fn has_first_token(&self) -> bool {
        self.first_token_us.is_some()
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

    /// Returns whether the body so far has no output. A driver that passes no body never has an empty answer.
    #[must_use]
    #[doc(hidden)]
    pub fn has_blank_body(&self) -> bool {
        self.first_read_us.is_some() && self.lacks_output()
    }

    /// Returns whether the driver should hold back a response that has begun but has no output yet, because the worker
    /// has recently given empty answers. The request could then still be tried elsewhere.
    #[must_use]
    #[doc(hidden)]
    pub fn may_stay_empty(&self) -> bool {
        self.lacks_output()
            && self.request.is_repeatable
            && self
                .worker
                .success_rate
                .expects_empty_answers(self.started_us)
    }

    /// Returns the time since the worker was selected.
    pub(super) fn age(&self) -> std::time::Duration {
        self.router.clock.since(self.started_us)
    }

    /// Records the status of the response.
    pub fn responded(&mut self, status: u16) {
        self.response = Response::Received(status);
        self.prefill = Unsent::default();
        self.worker.health().record_seen(self.router.clock.now_us());
    }

    /// Reads a part of the response body. Set `is_last` if the body certainly ends with it. Content that cannot be read
    /// has no effect.
    pub fn read(&mut self, data: &[u8], is_last: bool) {
        if !data.is_empty() {
            self.first_read_us
                .get_or_insert_with(|| self.router.clock.now_us());
            self.output.read(data, is_last);
        }
        if is_last {
            self.output.end();
        }

        if let Some(id) = self.output.take_id()
            && self.request.is_stored
        {
            // Every gateway finds the worker of a stored response by this placement.
            let key = self.router.response_key(self.request.tenant, &id);
            let chain = Arc::clone(key.chain());
            self.router.link.place(
                self.worker.id(),
                &self.incarnation,
                key.keyspace(),
                chain,
                0,
            );
        }

        let is_generating =
            self.output.has_begun() && !self.output.has_error() && !self.is_rejected();
        if is_generating {
            self.prompt_computed();
            self.charge_progress();
            if !self.suspects.is_empty() && !self.lacks_output() {
                self.confirm_suspects();
            }
        }
        // At the end of the response, one placement for the prompt and the output is sufficient.
        if is_generating && self.output.output_events() > 0 && !is_last && !self.output.is_done() {
            self.place_prompt();
        }

        let health = self.worker.health();
        let now_us = self.router.clock.now_us();
        // The HTTP server of a stalled engine still answers the other APIs.
        if is_generating && self.request.api.is_some() {
            health.record_progress(now_us)
        } else {
            health.record_seen(now_us)
        }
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
        let Some(reservation) = self.reservation.take() else {
            return;
        };

        if let Some(fault) = self.worker_fault() {
            self.scheduler.handle(&self.router, |scheduler, context| {
                scheduler.on_failure(context, &self.request, self.worker.no(), fault)
            });

            // The queue now waits for a sign of life from this worker.
            if fault == WorkerFault::Disconnect && self.pool.waiting() > 0 {
                self.worker.request_probe(Probe::Health);
            }
        }
        self.scheduler.complete(&self.router, reservation);
    }

    /// Returns how the attempt has failed, unless the client was at fault.
    fn worker_fault(&self) -> Option<WorkerFault> {
        match self.error_status() {
            _ if self.is_prefill_only => None,
            Some(429 | 500..) => Some(WorkerFault::Error),
            Some(_) => self.response.rejects_key().then_some(WorkerFault::Error),
            None => (self.end == End::Failed).then_some(WorkerFault::Disconnect),
        }
    }

    /// Records the first generated token, for drivers that do not have the response body. The prompt becomes coverage.
    /// Only the first call has an effect.
    pub fn first_token(&mut self) {
        self.prompt_computed();
        self.confirm_suspects();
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

    /// Records the end of the request. The output that was read becomes coverage, because the engine has cached it. A
    /// worker that fails several requests in a row is ejected for some seconds.
    pub fn finish(mut self, end: End) {
        if end == End::Completed {
            self.read(b"", true);
        }
        self.end = end;
    }

    /// Records that the worker has accepted a WebSocket session, which does not count as load from now on. Drop the
    /// lease when the session closes, and do not finish it: its duration is not the service time of a request.
    pub fn upgraded(&mut self) {
        if !self.is_websocket {
            self.is_websocket = true;
            self.router.link.add_websockets(&self.worker, 1);
        }

        self.ignore_output();
        self.responded(200);
        self.first_token();
        // A session can be idle for hours. As load, it would make requests wait for an engine that has free slots.
        self.release();
        self.worker.ejection.succeeded(self.router.clock.now_us());
    }

    /// Ends an attempt that has failed before any output, for a driver that does not use [`super::Dispatch::retry`].
    pub fn fail(mut self, failure: Failure) {
        match failure {
            Failure::Unreachable => {
                // If the lease was withdrawn, the driver has not even tried to connect.
                if self.response != Response::Withdrawn {
                    self.router.probes().record_unreachable(&self.worker);
                }
                self.withdraw();
            }
            Failure::Status(status) => {
                self.responded(status);
                self.blame_worker();
            }
            Failure::Unauthorized => {
                let status = self.response.status().unwrap_or(401);
                self.responded(status);
                self.response = Response::KeyRejected(status);
                // A proxy in front of the engine can also answer 403 because of the request's content.
                let rejects_key = &self.worker.ejection.rejects_key;
                rejects_key.fetch_or(status == 401, Ordering::Relaxed);
            }
            Failure::Broken => self.blame_worker(),
            Failure::Empty => {
                self.is_reported_empty = true;
                self.end = End::Completed;
            }
            // The decode worker's own error status already makes the attempt free, and must still count against it.
            Failure::Transfer { .. } if self.is_rejected() => {}
            // The decode worker never received the prompt's KV blocks, so it is not blamed and the tenant pays nothing.
            Failure::Transfer { .. } => self.withdraw(),
        }
    }

    /// Makes the attempt count as a failure of its worker when the lease ends.
    #[doc(hidden)]
    pub const fn blame_worker(&mut self) {
        self.end = End::Failed;
    }

    /// Records that the engine may have crashed, without counting the attempt against the worker.
    #[doc(hidden)]
    pub fn suspect_crash(&mut self) {
        self.end_watch(AttemptEnd::PossibleCrash);
    }

    /// Asks the quarantine whether the request may be sent now.
    pub(super) fn screen(&mut self) -> quarantine::Verdict {
        let quarantine = &self.router.quarantine;
        match &mut self.watch {
            Some(watch) => quarantine.screen_attempt(watch, &self.worker, &self.router.link),
            None => quarantine.screen_request(&self.request),
        }
    }

    fn end_watch(&mut self, end: AttemptEnd) {
        if let Some(watch) = self.watch.take() {
            self.router
                .quarantine
                .end_attempt(watch, &self.worker, end, &self.router.link);
        }
    }

    /// Returns what the end of this attempt tells the quarantine.
    fn attempt_end(&self, end: End) -> AttemptEnd {
        // A crash can end a stream cleanly, but without its final event.
        let is_cut_short = self.request.is_stream
            && self.output.meter().is_some_and(TokenMeter::has_events)
            && !self.output.is_done();
        let failure = self.error_status().map_or(Failure::Broken, Failure::Status);

        match end {
            End::Failed if failure.may_be_crash() => AttemptEnd::PossibleCrash,
            End::Completed if !self.is_computed(end) => AttemptEnd::PossibleCrash,
            End::Completed if self.decision.role.generates() && !is_cut_short => AttemptEnd::Served,
            End::Completed | End::Aborted | End::Failed => AttemptEnd::Inconclusive,
        }
    }

    /// Returns the status of an error response, or of an error event in a stream.
    fn error_status(&self) -> Option<u16> {
        if self.is_rejected() {
            self.response.status()
        } else {
            self.output.error_status()
        }
    }

    /// Records the workers that have failed the request before.
    pub(crate) fn follows(&mut self, suspects: &[Suspect]) {
        self.suspects.extend_from_slice(suspects);
    }

    /// Removes the prompt from the worker's queued tokens, because it is computed, or another worker computes it.
    pub(crate) fn unqueue(&mut self) {
        if let Some(reservation) = &self.reservation {
            reservation.end_prefill();
            self.router.link.load_changed();
        }
    }

    /// Returns a stream's time to first token. Other responses reveal their first token only when they end.
    fn time_to_first_token_us(&self) -> Option<u64> {
        if !self.request.is_stream {
            return None;
        }
        Some(self.first_token_us?.saturating_sub(self.started_us))
    }

    fn is_accepted(&self) -> bool {
        self.response
            .status()
            .is_some_and(|status| (200..300).contains(&status))
    }

    fn is_rejected(&self) -> bool {
        self.response.status().is_some() && !self.is_accepted()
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

    /// Counts the earlier attempts against their workers, because this worker serves the same request.
    fn confirm_suspects(&mut self) {
        let now_us = self.router.clock.now_us();

        for Suspect {
            worker,
            failure,
            failed_us,
        } in std::mem::take(&mut self.suspects)
        {
            if !failure.is_doubtful()
                && let Some(scope) = worker.ejection.confirm(self.ejection_scope(), now_us)
            {
                let why = "fails requests that other workers serve";
                self.router.probes().eject(&worker, &self.pool, scope, why);
            }
            self.lower_success_rate(&worker, failure.defect(), failed_us);
        }
    }

    /// Counts a failure that the request has not caused, and ejects the worker if it has become an outlier.
    ///
    /// The ejection is dated from the failure. A retry can be queued for long, and its late success must not keep out a
    /// worker that has recovered (I19).
    fn lower_success_rate(&self, worker: &Worker, defect: Defect, failed_us: u64) {
        let now_us = self.router.clock.now_us();
        let scope = worker
            .success_rate
            .record_failure(defect, self.ejection_scope(), now_us);
        if worker.ejection.is_ejected(scope, failed_us) {
            return;
        }

        let fleet = self.router.fleet.peek();
        let pool = fleet
            .resolve(self.pool.workers())
            .map(|member| &member.success_rate);
        if worker.success_rate.is_outlier(pool) {
            let why = format!("fails far more requests than its pool ({defect})");
            self.router
                .probes()
                .eject_from(failed_us, worker, &self.pool, scope, &why);
        }
    }

    /// Records an empty answer. From a healthy worker, it excuses the workers that gave the same answer.
    fn record_empty_answer(&self, now_us: u64) {
        self.worker.success_rate.record_empty_answer(now_us);

        if self.worker.success_rate.score() == 0 {
            for suspect in &self.suspects {
                suspect.worker.success_rate.excuse_empty_answers();
            }
        }
    }

    fn prompt_computed(&mut self) {
        if self.has_first_token() {
            return;
        }
        let now_us = self.router.clock.now_us();
        self.first_token_us = Some(now_us);

        let Some(reservation) = &self.reservation else {
            return;
        };
        self.scheduler
            .lock()
            .on_first_token(reservation, self.request.tenant, now_us);
        let load = reservation.end_prefill();
        self.router.link.load_changed();

        let progress = &self.worker.load.progress;
        let prefill_rate = &self.pool.state.prefill_rate;
        if load.non_streaming_tokens == 0 {
            progress.done(load.queued_tokens, prefill_rate, now_us);
        } else {
            progress.ended(load.queued_tokens, prefill_rate, now_us);
        }
        self.worker.feed_lag.computed(load.queued_tokens, now_us);

        if self.is_prefill_only {
            let duration_us = now_us.saturating_sub(self.started_us);
            self.pool
                .state
                .record_service(duration_us, reservation.excess);
            self.release();
        }
    }

    fn place_prompt(&mut self) {
        if !self.is_placed {
            self.place(self.usage(), None);
        }
    }

    fn place(&mut self, usage: Option<Usage>, output: Option<Completion>) {
        if self.is_holder() {
            self.verify_pause();

            let computed = ComputedPrompt {
                is_repeated: std::mem::replace(&mut self.is_placed, true),
                request: Arc::clone(&self.request),
                worker: Arc::clone(&self.worker),
                incarnation: self.incarnation.clone(),
                reported_tokens: usage.unwrap_or_default().prompt_tokens,
                context_tokens: self.worker.context_tokens(),
            };
            computed.publish(&self.router.link, output);
            self.end_pending(AFTER_PLACEMENT_US);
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

        let prefixes = &self.router.prefixes;
        let arrived_us = self.started_us.saturating_sub(micros(self.decision.waited));
        let now_us = self.router.clock.now_us();
        if prefixes.previous_turn_ended_at(&self.request, arrived_us, now_us) {
            self.scheduler.lock().on_immediate_return(sample);
        }
    }

    /// Records that the worker never gets the request. Call this before you drop an unused lease, or similar prompts
    /// are drawn to its worker for another 30 s.
    pub fn withdraw(&mut self) {
        self.end_pending(0);
        self.response = Response::Withdrawn;
    }

    fn end_pending(&mut self, after_us: u64) {
        let Some(id) = self.pending.take() else {
            return;
        };

        let worker = self.worker.no();
        let mut pending = self.router.pending.lock();
        match after_us {
            0 => pending.remove(worker, id),
            _ => pending.end_at(worker, id, self.router.clock.now_us() + after_us),
        }
    }

    /// Returns whether the worker has certainly computed the prompt of a request that has ended.
    fn is_computed(&self, end: End) -> bool {
        // A stream can end without an error and without a token, if the engine fails after its first events.
        let is_empty_stream = self.request.is_stream
            && self.first_read_us.is_some()
            && !self.has_first_token()
            && !self.output.is_partial();
        match end {
            End::Completed => !is_empty_stream,
            End::Aborted => self.is_placed || self.output.output_events() > 0,
            End::Failed => false,
        }
    }

    /// Returns the tenants for which the failures of this request can eject a worker.
    fn ejection_scope(&self) -> u64 {
        let tenant = self.request.tenant;
        if tenant.is_single_tenant {
            ALL_CLIENTS
        } else {
            tenant.id
        }
    }

    /// Counts the request for or against its worker. This waits for the end, because a stream can fail after its head.
    fn record_result(&self, end: End, now_us: u64) {
        if self.is_reported_empty || (end == End::Completed && self.has_blank_body()) {
            return self.record_empty_answer(now_us);
        }

        let failure = match (self.error_status(), end) {
            _ if self.response.rejects_key() => Some(Failure::Unauthorized),
            (Some(status @ 500..), _) => Some(Failure::Status(status)),
            // A client error shows neither that the worker works nor that it fails.
            (Some(_), _) | (None, End::Aborted) => return,
            (None, End::Completed) if self.output.is_unfinished_stream() => {
                return self.lower_success_rate(&self.worker, Defect::Broken, now_us);
            }
            (None, End::Completed) => None,
            (None, End::Failed) => Some(Failure::Broken),
        };
        // Clients send a request again that breaks every worker. That says nothing new about this one.
        let is_suspect = failure.is_some_and(Failure::may_have_started) && !self.has_first_token();
        let tip = self.request.prompt.key.chain().last();
        if is_suspect && tip.is_some_and(|tip| self.worker.ejection.is_blamed(tip.0)) {
            return;
        }
        if failure.is_none() {
            self.worker.ejection.succeeded(now_us);
            self.worker.success_rate.record_success();
        } else if let Some(scope) = self.worker.ejection.failed(self.ejection_scope(), now_us) {
            let why = "failed several requests in a row";
            self.router
                .probes()
                .eject(&self.worker, &self.pool, scope, why);
        }

        // A stream that breaks cannot be tried elsewhere, but its output shows that the request was valid.
        if failure == Some(Failure::Broken) && self.has_first_token() {
            self.lower_success_rate(&self.worker, Defect::Broken, now_us);
        }
    }

    /// Tells the scheduler if the client has left without any output, after spending much of its time in the queue.
    fn report_abandonment(&self) {
        let queued = self.decision.waited;
        let total = queued + self.router.clock.since(self.started_us);
        let was_waiting = !self.has_first_token()
            && (self.response == Response::Awaited || self.is_accepted())
            && self.decision.role.generates();

        if was_waiting && queued * 4 > total {
            self.scheduler.handle(&self.router, |scheduler, context| {
                scheduler.on_abort(context, &self.request, total)
            });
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
            now_us: self.router.clock.now_us(),
            usage,
        };
        feedback.record_length();

        // Some streams contain the cached tokens only at their end.
        if usage.cached_tokens.is_some() || end == End::Completed {
            feedback.record_cached(&self.router.predictions);
        }
    }

    /// Starts a self-check if the worker's KV events lacked the prompt's last full block.
    fn start_check(&self, usage: Option<Usage>, now_us: u64) {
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
                started_us: self.started_us,
                ended_us: now_us,
            };
            self.router.self_checks.start(check, &self.router.link);
            self.router.want_tick();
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

    pub(super) fn get(&self) -> Option<&Lease> {
        self.0.as_deref()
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
        let end = if self.is_rejected() || self.output.has_error() {
            End::Failed
        } else {
            self.end
        };
        let now_us = self.router.clock.now_us();
        self.end_watch(self.attempt_end(end));
        if !self.is_prefill_only {
            self.record_result(end, now_us);
        }
        self.settle(end);

        let usage = self.usage();
        if let Some(usage) = usage {
            self.record_usage(usage, end);
        }
        if self.is_computed(end) && !self.is_cross_checked {
            let output = std::mem::take(&mut self.output).into_completion();
            // The output of a prefill worker is not part of the conversation.
            let has_output = self.decision.role == Role::Both && !self.is_prefill_only;
            self.place(usage, has_output.then_some(output));
            self.start_check(usage, now_us);
        }

        let may_return = end == End::Aborted;
        if may_return {
            self.report_abandonment();
        }
        self.end_pending(if may_return { AFTER_ABORT_US } else { 0 });

        // After a release, the duration depends on the client.
        if end == End::Completed
            && let Some(reservation) = &self.reservation
        {
            let state = &self.pool.state;
            let duration_us = now_us.saturating_sub(self.started_us);
            state.record_service(duration_us, reservation.excess);
            if let Some(prefill_us) = self.time_to_first_token_us() {
                state.record_stream(prefill_us, duration_us);
            }
        }

        if self.is_websocket {
            self.router.link.add_websockets(&self.worker, -1);
        }
        self.release();
    }
}
