//! The [`Scheduler`] decides when and where a pool's requests start. No other code does.
//!
//! Like the mesh's `Node`, it is a state machine with plain fields: it handles one event at a time, and does no I/O.
//! Each pool has one, behind [one lock](shared). Parsing, hashing and per-token progress stay outside that lock.
//!
//! ```text
//! arrival or retry ──▶ admission: score, check the rules, reserve ──▶ Grant ──▶ Lease ──▶ completion
//!                         │ ▲                                                                │
//!                    hold ▼ │ offer                                                          │
//!                      weighted fair queue ◀── peers' queue heads, ticks, free slots ◀───────┘
//! ```
//!
//! | Question | Module |
//! |---|---|
//! | May this request start on this worker? **Add new rules here.** | [`rules`] |
//! | Which worker does it get, or what does it wait for? | [`admission`], with [`crate::scoring`] |
//! | Whose turn is it, across all gateways? | [`queue`], with [`allowances`] |
//! | How many requests may a worker run? | [`crate::load`], fed by [`metrics`] |
//! | How many tokens may a KV cache take? | [`kv_budget`], [`horizon`], [`cheap_budget`] |
//! | How are light tenants protected? | [`reserve`] |
//! | When does a request leave its zone? | [`spillover`] |
//!
//! Upholds I18: every attempt holds a reservation, and a request that cannot start keeps its place.
//! Upholds I20: while a request has a live worker, only the configured timeout or queue size can reject it. Without
//! admission control, a single tenant's requests wait only for stated slots, or for a healthy worker.

mod admission;
mod allowances;
mod cheap_budget;
mod context;
mod entry;
mod environment;
mod grant;
mod hold;
mod horizon;
mod kv_budget;
pub(crate) mod metrics;
mod offers;
mod queue;
mod reserve;
mod rules;
mod shared;
mod spillover;
mod submission;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use covey_crdt::mutant;
use covey_crdt::table::Table;
use covey_prompt::{Request, Tenant};
use tracing::debug;

pub(crate) use self::admission::Limits;
use self::admission::{Admission, AdmissionState, NotStarted};
use self::allowances::Allowances;
use self::context::Context;
use self::entry::Entry;
pub use self::entry::OUTAGE_GRACE;
pub(crate) use self::environment::Environment;
pub(crate) use self::grant::{Grant, Reservation};
use self::hold::Hold;
pub(crate) use self::horizon::ReuseSample;
use self::kv_budget::{KvBudget, refill_time_us};
use self::offers::{Offers, STARVATION};
use self::queue::{
    HEAD_LEN, NewTicket, Opening, Publication, Queue, Round, Ticket, TicketId, WorkerSet,
};
pub(crate) use self::reserve::Reserve;
use self::rules::Position;
pub use self::shared::QueueLengths;
pub(crate) use self::shared::{QueueHandle, Schedulers, SharedScheduler};
use self::spillover::Spillover;
use self::submission::fingerprint;
pub(crate) use self::submission::{QueuePlace, Submission};
use crate::clock::Instant;
use crate::config::Role;
use crate::engine::Report;
use crate::load::{Reading, SlotClass};
use crate::registers::Topic;
use crate::rejection::Rejection;
use crate::scoring::{Attempt, Wait};
use crate::workers::{Pool, Worker, WorkerNo};

/// The most entries that one tick reviews, and the most workers that it examines for them.
const REVIEWS_MAX: usize = 1_024;
const REVIEW_STEPS_MAX: usize = 32_768;
/// A longer gap between the ticks of a busy scheduler means that the process was paused.
const TICK_GAP_MAX: Duration = Duration::from_secs(1);
/// How long no headroom is handed out after a pause.
const CATCH_UP: Duration = Duration::from_secs(1);
/// Replaces [`CATCH_UP`] if peers are silent after the pause. Their QUIC connections have backed off or timed out,
/// and take over a second to recover. I11 allows 2 s.
const RECONNECT: Duration = Duration::from_millis(1_800);

/// How a submission ends.
pub(crate) enum Verdict {
    Granted(Grant),
    Rejected(Rejection),
    /// The pool has no worker for the request any more. It must be submitted again, possibly to another pool.
    Returned,
}

/// The scheduler's answer to an arrival.
pub(crate) enum Arrival {
    Decided(Verdict),
    /// The request was queued under this ticket ID.
    Queued(TicketId),
}

/// The state of a request that was queued.
pub(crate) enum QueueStatus {
    Waiting { has_worker: bool },
    Decided(Verdict, QueuePlace),
}

/// The scheduler of one pool.
pub(crate) struct Scheduler {
    /// The latest version of the pool. It is kept after the pool's removal, so that its queue can outlast an outage.
    pool: Arc<Pool>,
    admission: AdmissionState,
    /// Whether the last request came from one of several tenants.
    is_multi_tenant: bool,

    queue: Queue,
    /// This gateway's queued requests.
    entries: Table<TicketId, Box<Entry>>,
    /// The time of each entry's next review.
    timers: BTreeSet<(Instant, TicketId)>,
    /// The verdicts that their requests have not collected yet.
    decided: Table<TicketId, (Verdict, QueuePlace)>,
    /// The tasks to wake once the lock is released.
    wakers: Vec<Waker>,

    /// Each worker's headroom at the previous tick.
    previous_headroom: Table<WorkerNo, i64>,
    ticked_at: Instant,
    was_stale: bool,
    /// When this gateway last began to catch up on missed updates.
    resumed_at: Instant,
}

// The events.
impl Scheduler {
    fn new(pool: Arc<Pool>, seed: u64) -> Self {
        Self {
            pool,
            admission: AdmissionState::default(),
            is_multi_tenant: false,
            queue: Queue::new(seed),
            entries: Table::default(),
            timers: BTreeSet::new(),
            decided: Table::default(),
            wakers: Vec::new(),
            previous_headroom: Table::default(),
            ticked_at: Instant::ZERO,
            was_stale: false,
            resumed_at: Instant::ZERO,
        }
    }

    /// Starts, queues or rejects a new request or a retry.
    pub(crate) fn on_arrival(&mut self, context: &Context<'_>, submission: Submission) -> Arrival {
        let Some(model) = context.model(submission.model()) else {
            return Arrival::Decided(Verdict::Returned);
        };
        let request = &submission.request;
        self.is_multi_tenant = request.tenant.has_competitors();
        self.detect_missed_updates(context);

        let admission = Admission {
            context,
            position: self.position_of(context, request),
            queue: &self.queue,
            state: &mut self.admission,
            request,
            model,
            affinity_waited: Duration::ZERO,
        };
        let verdict = match admission.try_start(&submission, &submission.attempt()) {
            Ok(grant) => {
                self.queue.take_abandoned(|| fingerprint(request));
                Verdict::Granted(grant)
            }
            Err(NotStarted::Rejected(rejection)) => Verdict::Rejected(rejection),
            Err(NotStarted::Held(hold)) => match self.enqueue(context, submission, hold) {
                Ok(id) => return Arrival::Queued(id),
                Err(rejection) => Verdict::Rejected(rejection),
            },
        };
        Arrival::Decided(verdict)
    }

    /// Starts or rejects an attempt that cannot wait.
    pub(crate) fn on_immediate_arrival(
        &mut self,
        context: &Context<'_>,
        request: &Request,
        model: Option<&str>,
        attempt: &Attempt<'_>,
        limits: Limits,
    ) -> Verdict {
        let Some(model) = context.model(model) else {
            return Verdict::Returned;
        };

        let admission = Admission {
            context,
            queue: &self.queue,
            state: &mut self.admission,
            request,
            model,
            position: Position::First,
            affinity_waited: Duration::MAX,
        };
        match admission.start_now(attempt, limits) {
            Ok(grant) => Verdict::Granted(grant),
            Err(NotStarted::Rejected(rejection)) => Verdict::Rejected(rejection),
            Err(NotStarted::Held(_)) => Verdict::Rejected(Rejection::QueueFull),
        }
    }

    /// Hands a queued request its verdict, or registers the task to wake when its status changes.
    fn on_poll(&mut self, id: TicketId, waker: &Waker) -> QueueStatus {
        if let Some((verdict, place)) = self.decided.remove(&id) {
            return QueueStatus::Decided(verdict, place);
        }

        let entry = self.entry_mut(id);
        entry.waker.clone_from(waker);
        QueueStatus::Waiting {
            has_worker: entry.has_worker,
        }
    }

    /// Forgets a request whose client has left before it collected its verdict.
    fn on_cancel(&mut self, context: &Context<'_>, id: TicketId) {
        match self.decided.remove(&id) {
            Some((Verdict::Granted(grant), _)) => {
                let worker = Arc::clone(&grant.worker);
                grant.revoke(context);
                self.on_free_slot(context, &worker);
            }
            Some((Verdict::Rejected(_) | Verdict::Returned, _)) => {}
            None => {
                let since = self.queue.ticket(id).since;
                let entry = self.dequeue(id);
                let request = &entry.submission.request;
                if !entry.submission.is_cross_check() {
                    self.queue.abandon(fingerprint(request), since, context.now);
                }
            }
        }
    }

    /// Records that a request followed its previous turn at once, although its `sample` shows a pause.
    pub(crate) fn on_immediate_return(&mut self, sample: ReuseSample) {
        self.admission.horizon.retract_pause(sample);
    }

    /// Records that an attempt has ended. Returns whether a queued request could use its slot right away.
    fn on_completion(&mut self) -> bool {
        if self.is_multi_tenant || self.admission.horizon.protection().is_some() {
            self.admission
                .horizon
                .set_service_time(self.pool.state.service_time());
        }
        self.queue.own().needing_only_a_slot() > 0
    }

    /// Hands out a worker's free slots without waiting for the next tick.
    fn on_free_slot(&mut self, context: &Context<'_>, worker: &Worker) {
        let mut opening = opening(context, worker, self.slot_class(context));

        // Headroom is normally left to the next tick. By then, another pool may have taken a shared worker's slot.
        let includes_headroom =
            context.fleet.models().has_overlap() && context.pool.cache_role == Role::Both;
        if includes_headroom {
            let previous = self
                .previous_headroom
                .get(&worker.no())
                .copied()
                .unwrap_or(0);
            opening.headroom = self
                .headroom(context, worker, self.kv_budget(context))
                .min(previous);
        }

        let mut offers = self.offers(context, Role::Both);
        let round = Round::new(offers.queue, [opening], &mut offers);
        let assigned = if includes_headroom {
            round.run(&[])
        } else {
            round.run_for_slots()
        };

        let results = offers.results;
        self.queue
            .record_round(&assigned, context.now_with_mesh_time());
        self.apply_offers(context, results);
    }

    /// Passes one of this gateway's scrapes to the worker's KV controller. The gateways had `sent` requests in flight.
    fn on_scrape(&self, context: &Context<'_>, worker: &Worker, report: &Report, sent: u32) {
        let pool = context.pool;
        let scale_before = worker.learned.kv_control().scale;
        let is_controlled = report.supports_feedback() && pool.tuning.budget_gain > 0.0;

        let reason = if is_controlled
            && let Some(budget) = self.kv_budget(context).filter(KvBudget::is_mesh_wide)
            && let Some(cache) = budget.cache(worker)
        {
            let service_time = self.admission.horizon.estimates().service_time();
            let pool_rate = &pool.state.prefill_rate;
            let reading = Reading {
                report,
                sent,
                now: context.now,
                fill: cache.fill,
                has_backlog: self.queue.all().needing_headroom() > 0,
                // A prompt is placed at its first token, or only at its end if it is not streamed.
                live: budget
                    .protection
                    .horizon
                    .saturating_add(service_time.unwrap_or_default().saturating_mul(2)),
                returning_share: budget.protection.returning_share,
                prefill_tokens_per_s: pool_rate.least_tokens_per_s()
                    / worker.load.progress.slowness(pool_rate),
                is_rate_rough: !pool_rate.is_precise(context.now),
            };
            worker
                .learned
                .kv_controller
                .lock()
                .on_scrape(&reading, &pool.tuning)
        } else {
            worker
                .learned
                .kv_controller
                .lock()
                .suspend(sent > 0, context.now);
            Some("the metrics cannot be compared with the placements")
        };

        let scale = worker.learned.kv_control().scale;
        if scale != scale_before {
            debug!(worker = %worker.id(), from = scale_before, to = scale, reason, "KV budget scale changed");
        }
    }

    /// Reads the peers' state, runs the timers, hands out all free capacity, and publishes the head of the queue.
    fn on_tick(&mut self, context: &Context<'_>) {
        self.detect_missed_updates(context);
        self.ticked_at = context.now;
        self.read_peers(context);

        if !context.is_stale {
            let is_holding = self.queue.all().needing_headroom() > 0;
            let before = self
                .admission
                .horizon
                .protection()
                .map(|protection| protection.horizon);
            self.admission
                .horizon
                .conclude(&context.pool.tuning, is_holding, || refill_time_us(context));

            let horizon = self
                .admission
                .horizon
                .protection()
                .map(|protection| protection.horizon);
            if horizon != before {
                let estimates = self.admission.horizon.estimates();
                debug!(pool = %context.pool.name(), from = ?before, to = ?horizon, ?estimates, "reuse horizon changed");
            }
        }

        if self.is_multi_tenant {
            // A request is charged when it collects its grant.
            let is_uncharged = |id| self.decided.contains_key(&id);
            let allowances = &mut self.admission.allowances;
            allowances.renew(&self.queue, context, is_uncharged);
        } else {
            self.admission.allowances = Allowances::default();
        }

        if !self.entries.is_empty() {
            let responsive = responsive_workers(context);
            let reviewed = self.review_entries(context, &responsive);
            self.offer_all_capacity(context, &responsive, &reviewed);
            self.recheck_front(context, &reviewed);

            // Update the order only after the round, so that the peers learn of it before the next one.
            if self.is_multi_tenant {
                self.queue.update_virtual_times(
                    |tenant| context.usage(tenant),
                    context.now_with_mesh_time(),
                );
            }
        }
        self.publish_head(context);
    }

    /// Rejects the last request of the API key with the longest queue, for a key that holds `held` places. Returns
    /// `false` if that would not make the two more equal. This is [longest queue
    /// drop](https://doi.org/10.1109/INFCOM.1998.659666).
    fn on_overflow(&mut self, held: usize) -> bool {
        match self.queue.longest_key_queue() {
            Some((len, key)) if len > held + 1 => self.push_out(key, 0),
            Some(_) | None => false,
        }
    }

    /// Applies longest queue drop among the named tenants of one API key. Returns whether a request was rejected.
    fn on_overflow_within_key(&mut self, tenant: Tenant) -> bool {
        let held = self.queue.own().tenant_len(tenant.queue_id());
        self.push_out(tenant.id, held + 2)
    }

    /// Rejects all queued requests, because there will be no more ticks.
    fn on_close(&mut self) {
        while let Some(&(_, id)) = self.timers.first() {
            self.decide(id, Verdict::Rejected(Rejection::NoWorker(BTreeMap::new())));
        }
    }
}

// The queries.
impl Scheduler {
    /// Predicts how long a request would wait if it joined the queue now. Returns `None` if that is not known yet.
    pub(crate) fn expected_wait(
        &self,
        context: &Context<'_>,
        request: &Request,
    ) -> Option<Duration> {
        let in_flight = || {
            context
                .workers()
                .map(|worker| worker.reservations() as u64)
                .sum()
        };
        let wait =
            self.queue
                .expected_wait(request.tenant, request.priority, in_flight, context.now)?;
        Some(wait.min(context.queue_timeout()))
    }

    /// Returns the concurrency limit that is enforced at a worker, or `None` if there is none.
    pub(crate) fn concurrency_limit(&self, context: &Context<'_>, worker: &Worker) -> Option<u32> {
        let class = context.slot_query(worker, self.slot_class(context)).class;
        let capacity = worker.load.capacity.lock();
        let limit = capacity.concurrency_limit();

        let is_enforced = class != SlotClass::StatedOnly || capacity.limit.is_stated();
        (is_enforced && limit < u32::MAX).then_some(limit)
    }

    /// Returns how many requests have been waiting for capacity since before `time`.
    pub(crate) fn waiting_since(&self, time: Instant) -> usize {
        self.entries
            .values()
            .filter(|entry| entry.has_worker && entry.joined_at < time)
            .count()
    }

    /// Returns the working set as a fraction of the caches, or `None` if they are not protected.
    pub(crate) fn working_set_ratio(&self, context: &Context<'_>) -> Option<f64> {
        let budget = KvBudget::new(context, &self.admission.horizon);
        budget.filter(KvBudget::is_mesh_wide)?.working_set_ratio()
    }

    /// Like [`Self::working_set_ratio`], but relative to the cache sizes as the controllers have scaled them.
    pub(crate) fn kv_budget_utilization(&self, context: &Context<'_>) -> Option<f64> {
        let budget = KvBudget::new(context, &self.admission.horizon);
        budget.filter(KvBudget::is_mesh_wide)?.utilization()
    }

    /// Like [`Self::kv_budget_utilization`], but for a single worker.
    pub(crate) fn cache_utilization(&self, context: &Context<'_>, worker: &Worker) -> Option<f64> {
        let budget = KvBudget::new(context, &self.admission.horizon);
        let cache = budget.filter(KvBudget::is_mesh_wide)?.cache(worker)?;
        Some(cache.working_set / cache.size.max(1.0))
    }

    /// Panics if the state is inconsistent. This visits every entry and reservation, so only tests call it.
    fn assert_invariants(&self, context: &Context<'_>) {
        self.queue.assert_invariants();
        assert_eq!(
            self.entries.len(),
            self.queue.own().len(),
            "every entry should have one ticket"
        );
        assert_eq!(
            self.entries.len(),
            self.timers.len(),
            "every entry should have one timer"
        );

        for (review_at, id) in &self.timers {
            let entry = &self.entries[id];
            let ticket = self.queue.ticket(*id);
            assert_eq!(entry.review_at, *review_at);
            assert_eq!(
                (ticket.tokens, ticket.target),
                (entry.hold.tokens, entry.hold.target)
            );
            assert_eq!(
                entry.submission.place.since,
                Some(ticket.since),
                "a request should keep its place (I18)"
            );
            assert!(
                !self.decided.contains_key(id),
                "a decided request should have left the queue"
            );
        }

        for worker in context.workers() {
            worker.load.capacity.lock().reservations.assert_invariants();
        }
    }
}

// The steps that events are made of.
impl Scheduler {
    fn position_of(&self, context: &Context<'_>, request: &Request) -> Position {
        let tenant = request.tenant;

        // Cross-checks are no backlog. Otherwise, a few invalid requests would make the next ones wait out a backoff.
        let is_first = self.queue.all().len() == 0
            || self.queue.all().in_order().all(Ticket::is_cross_check)
            || (tenant.has_competitors()
                && self.queue.would_lead(
                    tenant,
                    request.priority,
                    |id| context.usage(id),
                    context.now_with_mesh_time(),
                ));

        if is_first {
            Position::First
        } else {
            Position::Behind
        }
    }

    /// Notices that the process was paused or the mesh view has gone stale. The placements then look old, which must not
    /// be mistaken for headroom.
    fn detect_missed_updates(&mut self, context: &Context<'_>) {
        let was_paused = context.now > self.ticked_at + TICK_GAP_MAX;
        let went_stale = context.is_stale && !self.was_stale;
        self.was_stale = context.is_stale;

        // A gateway that keeps being paused must still hand out headroom now and then.
        let has_caught_up = self.ticked_at >= self.admission.catching_up_until;
        if (was_paused || went_stale) && has_caught_up && self.queue.own().needing_headroom() > 0 {
            self.resumed_at = context.now;
            self.admission.catching_up_until = context.now + CATCH_UP;
        } else if !has_caught_up && context.environment.link.view().is_partitioned() {
            self.admission.catching_up_until = self.resumed_at + RECONNECT;
        }
    }

    /// Queues a request, and returns its ticket ID.
    fn enqueue(
        &mut self,
        context: &Context<'_>,
        mut submission: Submission,
        hold: Hold,
    ) -> Result<TicketId, Rejection> {
        self.make_place(context, &submission)?;
        if hold.is_preempted {
            self.queue.record_move(context.now);
        }

        // Finishing started work comes first: a task that fails midway wastes all its turns. A retry has had its turn.
        let has_precedence = hold.is_warm || hold.is_started || submission.number > 1;
        let head_start = if has_precedence && !hold.is_preempted {
            STARVATION
        } else {
            Duration::ZERO
        };

        let request = &submission.request;
        let new = NewTicket {
            tenant: request.tenant,
            usage: context.usage(request.tenant.queue_id()),
            key_usage: context.usage(request.tenant.id),
            priority: request.priority,
            tokens: hold.tokens,
            target: hold.target,
            since: submission.place.since,
            head_start: head_start.max(submission.waited),
            fingerprint: fingerprint(request),
        };
        let ticket = self.queue.push(new, context.now_with_mesh_time());
        submission.place.since = Some(ticket.since);
        debug!(
            parent: &submission.span,
            pool = %context.pool.name(),
            waits_for = <&str>::from(hold.wait),
            limit_reached = <&str>::from(hold.limit),
            headroom_tokens = hold.tokens,
            prefers_worker_for = hold.affinity_wait.map(tracing::field::debug),
            is_preempted = hold.is_preempted,
            has_precedence,
            queue_length = self.queue.all().len(),
            "request queued"
        );

        let mut entry = Box::new(Entry::new(submission, hold, context.now));
        entry.head_start = head_start;
        if hold.wait != Wait::Worker {
            entry.confirm_worker(context);
        }
        self.timers.insert((entry.review_at, ticket.id));
        self.entries.insert(ticket.id, entry);

        context.environment.fleet.tick_wanted.raise();
        Ok(ticket.id)
    }

    /// Checks that a request may join the queue, and pushes another one out if necessary.
    fn make_place(
        &mut self,
        context: &Context<'_>,
        submission: &Submission,
    ) -> Result<(), Rejection> {
        if context.is_closed {
            return Err(Rejection::NoWorker(BTreeMap::new()));
        }
        // A request that returns to the queue still owns its place.
        if submission.place.since.is_some() {
            return Ok(());
        }

        let tenant = submission.request.tenant;
        let has_place = self.queue.own().len() < context.environment.config.load().waiting_max;
        let held = self.queue.own().key_len(tenant.id);
        if has_place || self.on_overflow(held) || self.on_overflow_within_key(tenant) {
            Ok(())
        } else {
            Err(Rejection::QueueFull)
        }
    }

    /// Rejects the last request of an API key's longest tenant queue, if that has at least `len_min` requests.
    fn push_out(&mut self, key: u64, len_min: usize) -> bool {
        let Some((len, victim)) = self.queue.own().longest_tenant_queue(key) else {
            return false;
        };
        if len < len_min || mutant::is_active("full-queue-rejects-newcomer") {
            return false;
        }

        self.decide(victim.id, Verdict::Rejected(Rejection::QueueFull));
        true
    }

    fn entry_mut(&mut self, id: TicketId) -> &mut Entry {
        self.entries
            .get_mut(&id)
            .expect("the request should be queued")
    }

    fn dequeue(&mut self, id: TicketId) -> Box<Entry> {
        let entry = self
            .entries
            .remove(&id)
            .expect("the request should be queued");
        self.timers.remove(&(entry.review_at, id));
        self.queue.remove(id);
        entry
    }

    /// Ends a request's wait.
    fn decide(&mut self, id: TicketId, verdict: Verdict) {
        let entry = self.dequeue(id);
        self.decided.insert(id, (verdict, entry.submission.place));
        self.wakers.push(entry.waker);
    }

    /// Changes what a queued request waits for.
    fn set_hold(&mut self, context: &Context<'_>, id: TicketId, hold: Hold) {
        let now = context.now;
        let ticket = Ticket {
            tokens: hold.tokens,
            target: hold.target,
            ..self.queue.ticket(id)
        };
        self.queue.replace(ticket, now);

        let entry = self.entry_mut(id);
        if (hold.wait, hold.target) != (entry.hold.wait, entry.hold.target) {
            debug!(
                parent: &entry.submission.span,
                waits_for = <&str>::from(hold.wait),
                headroom_tokens = hold.tokens,
                needs_one_worker = hold.target.worker.is_some(),
                "queued request waits for something else"
            );
        }
        entry.set_hold(hold, now);
        let review_at = entry.review_at.min(entry.next_review(context));
        self.set_timer(id, review_at);
    }

    fn set_timer(&mut self, id: TicketId, review_at: Instant) {
        let previous = std::mem::replace(&mut self.entry_mut(id).review_at, review_at);
        self.timers.remove(&(previous, id));
        self.timers.insert((review_at, id));
    }

    fn read_peers(&mut self, context: &Context<'_>) {
        // A stalled mesh thread may list requests that started long ago. Ignore them, so that they cannot block ours.
        // A joining gateway does receive current registers, and a wrong clock can keep it joining for long (I16).
        let is_stalled = context.environment.link.is_stalled();
        let registers = if is_stalled || mutant::is_active("queue-ignores-peers") {
            None
        } else {
            context.index.registers(&context.pool.register)
        };

        self.queue.read_peers(
            registers.unwrap_or(&BTreeMap::new()),
            &mut self.admission.horizon,
            context.now_with_mesh_time(),
        );
    }

    /// Reviews the entries whose timers are due. Returns the tickets of those that keep waiting.
    fn review_entries(&mut self, context: &Context<'_>, responsive: &[WorkerNo]) -> Vec<Ticket> {
        let now = context.now;
        let mut reviewed = Vec::new();
        let mut steps = 0;

        for _ in 0..REVIEWS_MAX {
            let id = match self.timers.first() {
                Some(&(review_at, id)) if review_at <= now && steps < REVIEW_STEPS_MAX => id,
                Some(_) | None => break,
            };

            let entry = self
                .entries
                .get_mut(&id)
                .expect("a timer should belong to an entry");
            let has_timed_out = entry
                .submission
                .place
                .deadline
                .is_some_and(|deadline| deadline <= now);
            let had_worker = entry.has_worker;
            steps += entry.look_for_worker(context, responsive);

            if !entry.has_worker && is_stranded(entry, context) {
                self.decide(id, Verdict::Returned);
                continue;
            }
            if has_timed_out {
                self.decide(id, Verdict::Rejected(Rejection::QueueTimeout));
                continue;
            }

            if entry.has_worker != had_worker {
                self.wakers.push(entry.waker.clone());
            }
            if let Some(hold) = entry.relaxed_hold(context) {
                self.set_hold(context, id, hold);
            }

            self.set_timer(id, self.entries[&id].next_review(context));
            reviewed.push(self.queue.ticket(id));
        }
        reviewed
    }

    /// Runs a round over the free slots and the headroom of all workers.
    fn offer_all_capacity(
        &mut self,
        context: &Context<'_>,
        responsive: &[WorkerNo],
        reviewed: &[Ticket],
    ) {
        let budget = self.kv_budget(context);
        let is_disaggregated = context.pool.cache_role == Role::Prefill
            && context.healthy_workers(Role::Prefill).next().is_some();
        let cache_role = if is_disaggregated {
            Role::Prefill
        } else {
            Role::Both
        };

        let class = self.slot_class(context);
        let mut openings = Vec::with_capacity(responsive.len());
        let mut can_generate = false;
        for worker in context.fleet.resolve(responsive) {
            let generates = worker.role().generates();
            let provides_headroom = if is_disaggregated {
                worker.role() == Role::Prefill
            } else {
                generates
            };

            let mut opening = opening(context, worker, class);
            if provides_headroom {
                opening.headroom = self.stable_headroom(context, worker, budget);
            }
            if generates || provides_headroom {
                openings.push(opening);
            }
            can_generate |= generates && opening.slots > 0;
        }

        // A prefill worker is of no use without a slot at a decode worker.
        if !can_generate {
            openings.clear();
        }

        let mut offers = self.offers(context, cache_role);
        let assigned = Round::new(offers.queue, openings, &mut offers).run(reviewed);

        let results = offers.results;
        self.queue
            .record_round(&assigned, context.now_with_mesh_time());
        self.queue.skip_idle_peers(&assigned, context.now);
        self.apply_offers(context, results);
    }

    /// Looks up the prompts of the `reviewed` tickets again if they are near the front and still need headroom.
    fn recheck_front(&mut self, context: &Context<'_>, reviewed: &[Ticket]) {
        if reviewed.is_empty()
            || !self
                .kv_budget(context)
                .is_some_and(|budget| budget.is_mesh_wide())
            || context.now < self.admission.catching_up_until
        {
            return;
        }

        let mut offers = self.offers(context, context.pool.cache_role);
        for ticket in offers.queue.own().in_order().take(HEAD_LEN) {
            if ticket.tokens > 0
                && reviewed.contains(ticket)
                && !offers.entries[&ticket.id].hold.is_preempted
            {
                offers.recheck(ticket);
            }
        }

        let results = offers.results;
        self.apply_offers(context, results);
    }

    /// Returns which concurrency limits apply to the pool's queued requests.
    fn slot_class(&self, context: &Context<'_>) -> SlotClass {
        if self.is_multi_tenant {
            SlotClass::MultiTenant {
                skips_queue: false,
                may_use_reserve: false,
            }
        } else if context.fleet.models().has_learned_limits(context.pool) {
            SlotClass::SingleTenant
        } else {
            SlotClass::StatedOnly
        }
    }

    /// Returns the headroom that a worker has had for two ticks. A request stops counting as load a moment before its
    /// placement appears, and that gap must not be handed out.
    fn stable_headroom(
        &mut self,
        context: &Context<'_>,
        worker: &Worker,
        budget: Option<KvBudget<'_>>,
    ) -> i64 {
        let headroom = self.headroom(context, worker, budget);
        let previous = self.previous_headroom.insert(worker.no(), headroom);
        headroom.min(previous.unwrap_or(0))
    }

    fn headroom(
        &self,
        context: &Context<'_>,
        worker: &Worker,
        budget: Option<KvBudget<'_>>,
    ) -> i64 {
        match budget.and_then(|budget| budget.cache(worker)) {
            Some(_) if context.now < self.admission.catching_up_until => 0,
            Some(cache) => cache.headroom as i64,
            None => i64::MAX,
        }
    }

    /// Returns the KV budget for queued requests, unless admission control is off or would gain nothing.
    fn kv_budget<'a>(&self, context: &'a Context<'a>) -> Option<KvBudget<'a>> {
        let budget = KvBudget::new(context, &self.admission.horizon)?;
        context
            .fleet
            .models()
            .has_admission(context.pool)
            .then_some(budget)
    }

    fn offers<'a>(&'a mut self, context: &'a Context<'a>, cache_role: Role) -> Offers<'a> {
        Offers {
            context,
            queue: &self.queue,
            entries: &self.entries,
            spillover: Spillover::new(context, &self.admission.horizon),
            state: &mut self.admission,
            cache_role,
            results: Vec::new(),
        }
    }

    fn apply_offers(
        &mut self,
        context: &Context<'_>,
        results: Vec<(TicketId, Result<Grant, NotStarted>)>,
    ) {
        for (id, result) in results {
            match result {
                Ok(grant) => self.decide(id, Verdict::Granted(grant)),
                Err(NotStarted::Rejected(rejection)) => {
                    self.decide(id, Verdict::Rejected(rejection))
                }
                Err(NotStarted::Held(hold)) => self.set_hold(context, id, hold),
            }
        }
    }

    /// Tells the peers about this gateway's first requests, and about the workers that it can use for them (I19).
    fn publish_head(&mut self, context: &Context<'_>) {
        let front = self.queue.own().in_order().take(HEAD_LEN);
        let tickets: Vec<Ticket> = front
            .filter(|ticket| self.entries[&ticket.id].has_worker)
            .copied()
            .collect();
        let workers = self.usable_workers(context, &tickets);

        let estimates = self.admission.horizon.estimates();
        let topic = Topic::Queue(context.pool.id);
        match self
            .queue
            .publish(tickets, workers, estimates, context.now_with_mesh_time())
        {
            Publication::Unchanged => {}
            Publication::Replace(register) => {
                context.environment.link.publish(topic, Some(register))
            }
            Publication::Withdraw => context.environment.link.publish(topic, None),
        }
    }

    /// Returns the workers that at least one of this gateway's `tickets` could start on.
    fn usable_workers(&self, context: &Context<'_>, tickets: &[Ticket]) -> WorkerSet {
        if tickets.is_empty() {
            return WorkerSet::default();
        }

        let spillover = Spillover::new(context, &self.admission.horizon);
        let filters: Vec<_> = tickets
            .iter()
            .map(|ticket| spillover.queued_filter(*ticket, &self.entries[&ticket.id]))
            .collect();

        WorkerSet::new(context.workers().map(|worker| {
            let is_usable = filters.iter().any(|can_use| can_use(worker));
            (worker.id_hash(), is_usable)
        }))
    }
}

/// Returns a worker's free slots for queued requests, without any headroom.
fn opening(context: &Context<'_>, worker: &Worker, class: SlotClass) -> Opening {
    Opening {
        headroom: i64::MIN,
        id_hash: worker.id_hash(),
        worker: worker.no(),
        slots: context.free_slots(worker, class),
    }
}

/// Returns the workers that might be eligible for some queued request.
fn responsive_workers(context: &Context<'_>) -> Vec<WorkerNo> {
    let responsive = context.workers().filter(|worker| {
        let health = worker.health();
        !health.is_down() && !health.is_asleep()
    });
    responsive.map(|worker| worker.no()).collect()
}

/// Returns whether an entry without a worker should stop waiting in this pool.
fn is_stranded(entry: &Entry, context: &Context<'_>) -> bool {
    let submission = &entry.submission;
    let is_cold_start = submission.place.deadline.is_none();
    if context.now >= submission.worker_deadline
        || (!is_cold_start && mutant::is_active("outage-empties-queue"))
    {
        return true;
    }

    match context.fleet.models().find(submission.model()) {
        Some(model) => model.pool().id != context.pool.id,
        // A model also disappears when discovery removes its last worker, which is an outage like any other.
        None => is_cold_start,
    }
}
