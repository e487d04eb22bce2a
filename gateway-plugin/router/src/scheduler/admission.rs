//! [`Admission`] is the one step in which an attempt starts: it scores the eligible workers, picks the best one that
//! passes the [rules](super::rules), and reserves capacity there (I18).
//!
//! If the worker with a request's prefix is full while another one is free, the request may wait for a short time. This
//! is [delay scheduling](https://doi.org/10.1145/1755913.1755940). It waits at most as long as the cache miss would cost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use covey_crdt::mutant;
use covey_prompt::{Request, Work};

use super::allowances::Allowances;
use super::cheap_budget::CheapBudget;
use super::context::Context;
use super::grant::Grant;
use super::hold::Hold;
use super::horizon::{ReuseHorizon, ReuseSample};
use super::kv_budget::KvBudget;
use super::queue::Queue;
use super::rules::{Passage, Position, Rules};
use super::spillover::Spillover;
use super::submission::Submission;
use crate::clock::Instant;
use crate::config::{Policy, Role, Transfer};
use crate::load::SlotClass;
use crate::random::mix;
use crate::rejection::Rejection;
use crate::scoring::{
    Attempt, Comparison, Moment, Ranking, Reason, Scored, Selection, Wait, Workers as _, rotated,
};
use crate::workers::{Ineligible, Model, Tolerance, WorkerNo, ZoneId};

/// The longest wait for a preferred worker while another one is free.
const AFFINITY_WAIT_MAX: Duration = Duration::from_secs(5);
/// The most workers that are searched for a free slot if all compared ones are full, and the most that are scored.
const SEARCHED_MAX: usize = 2_048;
const SCORED_MAX: usize = 8;

/// The scheduler's state that admission reads and updates.
#[derive(Debug, Default)]
pub(super) struct AdmissionState {
    pub(super) horizon: ReuseHorizon,
    cheap_budget: CheapBudget,
    pub(super) allowances: Allowances,
    /// Until this time, the caches may look emptier than they are, because this gateway has missed updates.
    pub(super) catching_up_until: Instant,
    /// The number of decisions so far, which drives round robin and the random samples.
    decisions: u64,
}

/// The limits for an attempt that cannot wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limits {
    /// The attempt is rejected if every worker is at its concurrency limit.
    Enforced,
    /// The attempt starts anyway, and only counts as load.
    Ignored,
}

/// Why an attempt does not start.
pub(super) enum NotStarted {
    Held(Hold),
    Rejected(Rejection),
}

/// One request's try to start.
pub(super) struct Admission<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) queue: &'a Queue,
    pub(super) state: &'a mut AdmissionState,
    pub(super) request: &'a Request,
    pub(super) model: &'a Model,
    pub(super) position: Position,
    /// How long the request has already waited for a preferred worker.
    pub(super) affinity_waited: Duration,
}

/// Which checks a choice of worker is subject to.
#[derive(Clone, Copy)]
struct Checks {
    limits: Limits,
    /// Whether this is the worker whose cache keeps the conversation.
    uses_kv_budget: bool,
    /// Whether to wait if no worker is healthy, instead of trying unhealthy ones.
    waits_for_health: bool,
}

/// A worker that has passed the rules, but at which nothing is reserved yet.
struct Choice {
    grant: Grant,
    class: Option<SlotClass>,
    /// What the request waits for if it cannot start after all.
    fallback: Hold,
    reuse: Option<ReuseSample>,
    passage: Passage,
    /// Whether the worker has earlier turns of the request's conversation cached.
    has_conversation: bool,
}

impl Admission<'_> {
    /// Starts a submission's attempt, together with its prefill if the pool is disaggregated.
    pub(super) fn try_start(
        mut self,
        submission: &Submission,
        attempt: &Attempt<'_>,
    ) -> Result<Grant, NotStarted> {
        let runs_model = matches!(self.request.work, Work::Generation | Work::Computation);
        let is_exempt =
            !runs_model || (attempt.number > 1 && mutant::is_active("retry-skips-admission"));
        let checks = Checks {
            limits: if is_exempt {
                Limits::Ignored
            } else {
                Limits::Enforced
            },
            // A request that continues a stored response does not contain its conversation.
            uses_kv_budget: self.request.work == Work::Generation
                && attempt.only.is_none()
                && !submission.is_cross_check(),
            waits_for_health: self.context.now < submission.worker_deadline,
        };
        if submission.is_cross_check() {
            self.affinity_waited = Duration::MAX;
        }

        if self.context.pool.cache_role == Role::Prefill
            && attempt.only.is_none()
            && let Some(tried) = &submission.tried_prefill
            && let Some((prefill, decode)) = self.choose_pair(attempt, tried, checks)?
        {
            return self.start(decode, Some(prefill));
        }

        let choice = self.choose(attempt, checks)?;
        let prefill = self.choose_required_prefill(submission, attempt, &choice, checks.limits)?;
        self.start(choice, prefill)
    }

    /// Reserves the chosen workers, and starts the attempt.
    fn start(&mut self, mut choice: Choice, prefill: Option<Choice>) -> Result<Grant, NotStarted> {
        // If the second reservation fails, dropping the first one releases it.
        self.reserve(&mut choice)?;
        if let Some(mut prefill) = prefill {
            self.reserve(&mut prefill)?;
            choice.grant.prefill = Some(Box::new(self.commit(prefill)));
        }
        Ok(self.commit(choice))
    }

    /// Chooses a prefill worker that is not among the `tried` ones, and then a decode worker in its zone. Returns `None` if
    /// there is no prefill worker to wait for, because a decode worker may be able to compute the prompt itself.
    fn choose_pair(
        &mut self,
        attempt: &Attempt<'_>,
        tried: &[WorkerNo],
        checks: Checks,
    ) -> Result<Option<(Choice, Choice)>, NotStarted> {
        let prefill_checks = Checks {
            waits_for_health: false,
            ..checks
        };
        let decode_checks = Checks {
            uses_kv_budget: false,
            ..checks
        };

        let mut excluded = self.prefill_workers_without_decode(attempt);
        excluded.extend(tried);
        let prefill_in = |zone| Attempt {
            role: Role::Prefill,
            zone,
            tried: &excluded,
            ..*attempt
        };

        let prefill = match self.choose(&prefill_in(ZoneId::default()), prefill_checks) {
            Ok(prefill) => prefill,
            // Without a decode worker, waiting for a prefill is pointless.
            Err(NotStarted::Held(hold)) if self.has_worker_for(attempt) => {
                return Err(NotStarted::Held(hold));
            }
            Err(_) => return Ok(None),
        };
        let zone = prefill.grant.worker.zone_id();
        let decode = self.choose(&Attempt { zone, ..*attempt }, decode_checks);

        // If the decode workers are the bottleneck, they decide on the zone.
        let is_settled =
            decode.is_ok() && (prefill.has_conversation || prefill.grant.worker.is_remote());
        if !zone.is_unset()
            && !is_settled
            && let Ok(other_decode) = self.choose(attempt, decode_checks)
            && let other_zone = other_decode.grant.worker.zone_id()
            && !other_zone.matches(zone)
            && let Ok(other_prefill) = self.choose(&prefill_in(other_zone), prefill_checks)
        {
            return Ok(Some((other_prefill, other_decode)));
        }

        match decode {
            Ok(decode) => Ok(Some((prefill, decode))),
            Err(NotStarted::Held(hold)) if hold.wait == Wait::Slot => {
                Err(NotStarted::Held(prefill.fallback))
            }
            // This zone has no decode worker, but another one may have one that can prefill.
            Err(NotStarted::Rejected(_)) if !zone.is_unset() => Ok(None),
            Err(not_started) => Err(not_started),
        }
    }

    /// Returns the prefill workers that have no healthy decode worker in their zone, while another zone has one.
    fn prefill_workers_without_decode(&self, attempt: &Attempt<'_>) -> Vec<WorkerNo> {
        if !self.context.pool.has_zones {
            return Vec::new();
        }

        let decoders = self.context.candidates(self.model, self.request, attempt);
        let zones: BTreeSet<ZoneId> = self
            .context
            .workers()
            .filter(|worker| decoders.is_eligible(worker.no()))
            .map(|worker| worker.zone_id())
            .collect();
        if zones.is_empty() {
            return Vec::new();
        }

        self.context
            .workers()
            .filter(|worker| worker.role() == Role::Prefill)
            .filter(|worker| !zones.iter().any(|zone| zone.matches(worker.zone_id())))
            .map(|worker| worker.no())
            .collect()
    }

    /// Chooses a prefill worker if the `chosen` worker cannot compute the prompt itself. In a pool with mixed roles, or
    /// for a request that is bound to a worker, this is not known in advance. Holds the request if all are full.
    fn choose_required_prefill(
        &mut self,
        submission: &Submission,
        attempt: &Attempt<'_>,
        chosen: &Choice,
        limits: Limits,
    ) -> Result<Option<Choice>, NotStarted> {
        let Some(tried) = &submission.tried_prefill else {
            return Ok(None);
        };
        if chosen.grant.decision.role != Role::Decode
            || self.context.environment.config.load().transfer != Transfer::Sglang
        {
            return Ok(None);
        }

        let prefill_attempt = Attempt {
            role: Role::Prefill,
            zone: chosen.grant.worker.zone_id(),
            tried,
            only: None,
            ..*attempt
        };
        let checks = Checks {
            limits,
            uses_kv_budget: false,
            waits_for_health: false,
        };
        match self.choose(&prefill_attempt, checks) {
            Ok(prefill) => Ok(Some(prefill)),
            Err(NotStarted::Held(hold)) if self.has_worker_for(attempt) => {
                Err(NotStarted::Held(Hold {
                    affinity_wait: hold.affinity_wait,
                    ..chosen.fallback
                }))
            }
            // The driver gets the rejection when it asks for the prefill worker.
            Err(_) => Ok(None),
        }
    }

    /// Returns whether any live worker is eligible for an attempt, however busy it is.
    fn has_worker_for(&self, attempt: &Attempt<'_>) -> bool {
        let mut workers = self.context.candidates(self.model, self.request, attempt);
        workers.needs.tolerance = Tolerance::Alive;
        workers.any()
    }

    /// Starts an attempt that cannot wait.
    pub(super) fn start_now(
        mut self,
        attempt: &Attempt<'_>,
        limits: Limits,
    ) -> Result<Grant, NotStarted> {
        let checks = Checks {
            limits,
            uses_kv_budget: false,
            waits_for_health: false,
        };

        let choice = self.choose(attempt, checks)?;
        self.start(choice, None)
    }

    fn reserve(&self, choice: &mut Choice) -> Result<(), NotStarted> {
        if choice
            .grant
            .reserve(self.context, self.model, self.request, choice.class)
        {
            Ok(())
        } else {
            Err(NotStarted::Held(choice.fallback))
        }
    }

    /// Records and announces an attempt whose capacity is reserved.
    fn commit(&mut self, choice: Choice) -> Grant {
        if let Some(reuse) = choice.reuse {
            self.state.horizon.record_request(reuse);
        }

        if let Passage::Cheap { cost } = choice.passage {
            self.state.cheap_budget.spend(cost, self.context.now);
        }

        let mut grant = choice.grant;
        grant.reuse = choice.reuse;
        grant.announce(self.context, self.request);
        grant
    }

    /// Scores the eligible workers and applies the rules.
    fn choose(&mut self, attempt: &Attempt<'_>, checks: Checks) -> Result<Choice, NotStarted> {
        let context = self.context;
        let seed = context.environment.seed;
        let number = self.state.decisions;
        self.state.decisions += 1;

        let moment = Moment {
            now: context.now,
            random: mix(seed ^ mix(number)),
        };
        let offered = match self.position {
            Position::Offered { worker, .. } => Some(worker),
            Position::First | Position::Behind | Position::Waiting { .. } => context
                .reserve()
                .suggest(self.request.tenant, context.fleet, moment),
        };
        let comparison = Comparison {
            scorer: &context.environment.scorer,
            fleet: context.fleet,
            index: context.index,
            is_stale: context.is_stale,
            model: self.model,
            request: self.request,
            attempt,
            offered,
            moment,
            // Each gateway starts its round robin elsewhere, or gateways with equal rates would move in lockstep.
            turn: (mix(seed) >> 32) + number,
        };

        match comparison.run(|selection, ranking| self.apply_rules(selection, ranking, checks)) {
            Ok(Ok(Some(choice))) => Ok(choice),
            Ok(Ok(None)) if attempt.is_hedge => Err(NotStarted::Rejected(Rejection::QueueFull)),
            Ok(Ok(None)) => {
                let at_home = Attempt {
                    stays_home: true,
                    ..*attempt
                };
                self.choose(&at_home, checks)
            }
            Ok(Err(not_started)) => Err(not_started),
            Err(Rejection::NoWorker(reasons))
                if checks.waits_for_health && may_recover(&reasons) =>
            {
                Err(NotStarted::Held(Hold::new(Wait::Worker, self.model)))
            }
            Err(rejection) => Err(NotStarted::Rejected(rejection)),
        }
    }

    /// Returns `None` if only remote workers are healthy, and the request may not use them because they have no room.
    fn apply_rules(
        &self,
        selection: &Selection<'_>,
        mut ranking: Ranking,
        checks: Checks,
    ) -> Result<Option<Choice>, NotStarted> {
        let context = self.context;
        let needs = &selection.workers.needs;
        let is_in_panic = selection.workers.is_in_panic();
        let is_limited = checks.limits == Limits::Enforced;

        // An agent must learn at once that its prompt is too long, and a draining worker takes no new conversations.
        let fits_context =
            selection.query.sources.tokens() <= self.model.context_tokens().unwrap_or(u64::MAX);
        let uses_cache = is_limited
            && checks.uses_kv_budget
            && fits_context
            && needs.in_grace.is_none()
            && !is_in_panic;
        let budget = if uses_cache {
            KvBudget::new(context, &self.state.horizon)
        } else {
            None
        };

        let rules = Rules {
            context,
            selection,
            position: self.position,
            queue: self.queue,
            cheap_budget: &self.state.cheap_budget,
            kv_budget: budget.filter(|budget| self.is_subject_to(budget, selection)),
            is_light_tenant: is_limited
                && context.reserve().is_light(self.request.tenant, context.now),
        };

        if is_in_panic && checks.waits_for_health {
            return Err(NotStarted::Held(hold_for(
                Wait::Worker,
                &rules,
                &ranking.chosen,
            )));
        }

        let mut verdict = Ok(());
        if is_limited {
            verdict = self.pick(&rules, &mut ranking);
        }
        if selection.workers.prefers_local
            && let Some(remote) = self.spill_over(&rules, &ranking.chosen, verdict, checks.limits)
        {
            ranking.switch_to(remote, Reason::Spillover);
            verdict = Ok(());
        }

        if is_limited && !self.model.remote.is_empty() {
            let spillover = Spillover::new(context, &self.state.horizon);
            if spillover.would_overload_neighbour(selection, &ranking.chosen) {
                let passes = |remote: &Scored| rules.check(remote).is_ok();
                let Some(remote) = spillover.find_remote(selection, passes) else {
                    return Ok(None);
                };
                ranking.switch_to(remote, Reason::Spillover);
                verdict = Ok(());
            }
        }

        // A worker without a limit is avoided while it backs off, but that is no reason to wait (I20).
        if let Err(hold) = verdict
            && !rules.is_unlimited(&ranking.chosen)
        {
            // Waiting for a dead worker would only delay the error.
            if is_in_panic {
                return Err(NotStarted::Rejected(selection.workers.rejection()));
            }
            return Err(NotStarted::Held(hold));
        }

        Ok(Some(Self::choice(
            &rules,
            &ranking,
            checks.limits,
            uses_cache,
        )))
    }

    /// Describes the start on the ranking's chosen worker.
    fn choice(rules: &Rules<'_>, ranking: &Ranking, limits: Limits, uses_cache: bool) -> Choice {
        let selection = rules.selection;
        let chosen = &ranking.chosen;
        let footprint = rules.footprint(chosen);
        let grant = Grant::new(
            rules.context,
            selection.workers.worker(chosen.worker),
            selection.decision(ranking),
        );

        let mut reuse = None;
        if uses_cache && selection.has_lookup() && selection.attempt.number == 1 {
            reuse = Some(ReuseSample {
                tokens: footprint.own,
                returned_tokens: selection
                    .known_tokens()
                    .saturating_sub(selection.query.shared_tokens),
                pause: selection
                    .history
                    .pause
                    .saturating_sub(selection.attempt.waited),
            });
        }

        Choice {
            passage: rules
                .pass_kv_budget(&grant.worker, footprint)
                .unwrap_or(Passage::Fits),
            grant,
            class: (limits == Limits::Enforced).then(|| rules.slot_class(footprint)),
            fallback: hold_for(Wait::Slot, rules, chosen),
            has_conversation: selection.has_conversation(chosen),
            reuse,
        }
    }

    /// Returns whether the KV budget may hold the request.
    fn is_subject_to(&self, budget: &KvBudget<'_>, selection: &Selection<'_>) -> bool {
        if !self.model.has_admission {
            return false;
        }

        // A few cache misses cost less than a task that fails midway.
        if self.context.patience(selection.attempt.waited).is_zero() && selection.is_started() {
            return false;
        }
        if budget.is_mesh_wide() {
            return selection.has_lookup();
        }

        // Without the mesh, a running conversation can look new, and a mesh fault must not delay it (I11). So hold only
        // a request that would have waited anyway: a new conversation behind others.
        let is_history_current = self.context.now < self.state.catching_up_until;
        let is_new =
            self.request.prompt.is_first_turn || (is_history_current && !selection.is_started());
        is_new && self.position != Position::First && self.queue.own().needing_headroom() > 0
    }

    /// Makes the best worker that passes the rules the ranking's choice, or returns what the request has to wait for.
    fn pick(&self, rules: &Rules<'_>, ranking: &mut Ranking) -> Result<(), Hold> {
        if self.request.tenant.has_competitors() && !rules.footprint(&ranking.chosen).is_warm {
            ranking.prefer(|candidate| suits_reserve(rules, candidate), Reason::Reserve);
        }

        let mut verdict = rules.check(&ranking.chosen);
        if verdict == Err(Wait::Headroom) {
            if !ranking.prefer(
                |candidate| rules.check(candidate) != Err(Wait::Headroom),
                Reason::Headroom,
            ) {
                return Err(hold_for(Wait::Headroom, rules, &ranking.chosen));
            }
            verdict = rules.check(&ranking.chosen);
        }

        if self.is_preempted(rules, &ranking.chosen) {
            return Err(Hold {
                is_preempted: true,
                limit: Wait::Headroom,
                ..hold_for(Wait::Headroom, rules, &ranking.chosen)
            });
        }
        if verdict.is_ok() {
            return Ok(());
        }

        // The best worker is full.
        let best = ranking.chosen;
        let mut hold = hold_for(Wait::Slot, rules, &best);
        let affinity_wait = if divert(rules, ranking) {
            let wait = self.affinity_wait(rules, &best, &ranking.chosen);
            if wait.is_zero() {
                return Ok(());
            }
            wait
        } else if hold.is_warm && matches!(self.position, Position::Offered { .. }) {
            // The free workers have no headroom for this conversation, so there is no point in offering them again.
            AFFINITY_WAIT_MAX
        } else {
            return Err(hold);
        };

        hold.target.worker = Some(rules.selection.workers.worker(best.worker).id_hash());
        hold.affinity_wait = Some(affinity_wait);
        Err(hold)
    }

    /// Returns a remote worker to use instead of the `best` one, if the request should leave its zone. `verdict` says
    /// whether it could start on `best`.
    fn spill_over(
        &self,
        rules: &Rules<'_>,
        best: &Scored,
        verdict: Result<(), Hold>,
        limits: Limits,
    ) -> Option<Scored> {
        let selection = rules.selection;
        let spillover = Spillover::new(self.context, &self.state.horizon);
        let passes = |remote: &Scored| limits == Limits::Ignored || rules.check(remote).is_ok();

        if Spillover::would_retry_at_home(selection, best)
            && let Some(remote) = spillover.find_remote(selection, passes)
        {
            return Some(remote);
        }

        let is_attached = selection.has_conversation(best) || self.is_sticky(selection);
        match verdict {
            Err(_) if spillover.is_in_slow_start(selection.workers.worker(best.worker)) => None,
            Err(hold) if hold.affinity_wait.is_none() => {
                let remote = spillover.find_remote(selection, passes)?;
                let should_wait =
                    is_attached && !self.affinity_wait(rules, best, &remote).is_zero();
                (!should_wait).then_some(remote)
            }
            Ok(()) | Err(_) if is_attached => None,
            Ok(()) | Err(_) => spillover.find_better(selection, best, passes),
        }
    }

    /// Returns whether the policy pins the request's session to one worker.
    fn is_sticky(&self, selection: &Selection<'_>) -> bool {
        self.context.environment.scorer.policy == Policy::Sticky
            && selection.query.session.is_some()
    }

    /// Returns how much longer the request should wait for the `full` worker instead of starting on the `free` one.
    fn affinity_wait(&self, rules: &Rules<'_>, full: &Scored, free: &Scored) -> Duration {
        // The queue does not wait for workers that are down, so passing up the free one would fail the request (I11).
        if rules.selection.workers.is_in_panic() {
            return Duration::ZERO;
        }
        // A predicted cache hit is only a guess (I20).
        if rules.is_unlimited(full) || rules.is_unlimited(free) {
            return Duration::ZERO;
        }

        let pool = self.context.pool;
        let query = &rules.selection.query;
        let saved_tokens = full.cached.tokens.saturating_sub(free.cached.tokens);

        let worthwhile = if self.is_sticky(rules.selection) {
            Duration::MAX
        } else if saved_tokens as f64 > pool.tuning.useful_share * query.sources.tokens() as f64 {
            // Scores are in prefill tokens.
            let gain_tokens = free.score.saturating_sub(full.score) as f64;
            let gain_us = gain_tokens / pool.state.prefill_rate.waiting_tokens_per_us();
            Duration::from_micros(gain_us as u64)
        } else {
            return Duration::ZERO;
        };

        let remaining = worthwhile
            .min(AFFINITY_WAIT_MAX)
            .saturating_sub(self.affinity_waited);
        remaining.min(self.context.patience(rules.selection.attempt.waited))
    }

    /// Returns whether a running conversation has to give its headroom to a tenant with less usage. That happens only
    /// when the queue stands still, as it does if conversations never end.
    fn is_preempted(&self, rules: &Rules<'_>, chosen: &Scored) -> bool {
        let context = self.context;
        let tenant = self.request.tenant;
        let Some(budget) = rules.kv_budget else {
            return false;
        };
        let footprint = rules.footprint(chosen);
        if !tenant.has_competitors() || self.position != Position::Behind || !footprint.is_warm {
            return false;
        }

        // The headroom of the previous preemption becomes free only after the horizon.
        let interval = context
            .eviction_interval(footprint.own)
            .max(budget.protection.horizon);
        self.queue.standstill(context.now) >= interval
            && self
                .queue
                .is_led_by_lighter_tenant(tenant, |id| context.usage(id))
    }
}

/// Describes the wait of a request whose `best` worker lacks something.
fn hold_for(lacking: Wait, rules: &Rules<'_>, best: &Scored) -> Hold {
    let Context { pool, index, .. } = rules.context;
    let workers = rules.selection.workers;
    let worker = workers.worker(best.worker);

    let mut hold = Hold::new(lacking, workers.model);
    hold.in_grace = workers.needs.in_grace;
    hold.is_started = workers.model.has_admission && rules.selection.is_started();
    hold.target.context_tokens = pool.context_class(workers.needs.context_tokens);
    hold.holder = rules
        .selection
        .has_conversation(best)
        .then_some(best.worker);
    if workers.needs.only.is_some() {
        hold.target.worker = Some(worker.id_hash());
    }
    if rules.kv_budget.is_none() || worker.role() != pool.cache_role {
        return hold;
    }

    // A new conversation needs headroom when its turn comes, even if there is some now.
    let footprint = rules.footprint(best);
    if lacking == Wait::Headroom && rules.lacks_only_slots(worker, footprint) {
        hold.limit = Wait::Slot;
    }

    hold.is_warm = footprint.is_warm && lacking == Wait::Slot;
    let is_cheap = lacking == Wait::Slot
        && matches!(
            rules.pass_kv_budget(worker, footprint),
            Ok(Passage::Cheap { .. })
        );
    if !hold.is_warm && !is_cheap {
        // Any prompt must fit into an empty cache.
        let cache_tokens = index
            .worker(best.worker)
            .and_then(|record| record.capacity_tokens);
        let tokens = footprint.own.min(cache_tokens.unwrap_or(u64::MAX));
        hold.tokens = tokens.clamp(1, u32::MAX.into()) as u32;
        hold.wait = Wait::Headroom;
    }
    hold
}

/// Switches the ranking's choice to a worker that passes the rules. Returns `false` if it finds none.
fn divert(rules: &Rules<'_>, ranking: &mut Ranking) -> bool {
    if rules.is_behind_at_every_worker() {
        return false;
    }
    if ranking.prefer(
        |candidate| rules.check(candidate).is_ok(),
        Reason::LessLoaded,
    ) {
        return true;
    }

    // The scorer compares only a sample of the workers, so look further.
    let selection = rules.selection;
    let workers = selection.workers;
    let searched = match (rules.position, &selection.query.offered) {
        (Position::Offered { .. }, Some(offered)) => std::slice::from_ref(offered),
        _ => workers.preferred(),
    };

    let class = rules.slot_class(rules.footprint(&ranking.chosen));
    let found = rotated(searched, workers.needs.random)
        .take(SEARCHED_MAX)
        .filter(|worker| {
            workers.is_eligible(*worker)
                && rules.context.free_slots(workers.worker(*worker), class) > 0
        })
        .take(SCORED_MAX)
        .map(|worker| selection.score(worker))
        .find(|candidate| rules.check(candidate).is_ok());
    let Some(found) = found else {
        return false;
    };

    ranking.switch_to(found, Reason::LessLoaded);
    true
}

/// Steers a light tenant's new conversation to the [reserve](super::reserve), and a heavy tenant's away from a full one.
fn suits_reserve(rules: &Rules<'_>, candidate: &Scored) -> bool {
    let peers = rules.context.index.peer_load(candidate.worker);
    let capacity = rules
        .selection
        .workers
        .worker(candidate.worker)
        .load
        .capacity
        .lock();
    let requests = capacity.reservations.total().plus(peers).requests;

    match capacity.heavy_limit {
        // Light tenants may exceed the limit by half while the heavy tenants' requests drain.
        Some(limit) if rules.is_light_tenant => requests / 3 * 2 < limit,
        Some(limit) => requests < limit,
        None => !rules.is_light_tenant,
    }
}

/// Returns `false` if waiting is pointless, because the workers are healthy but have all failed the request.
fn may_recover(reasons: &BTreeMap<Ineligible, usize>) -> bool {
    !reasons.contains_key(&Ineligible::Excluded) || reasons.contains_key(&Ineligible::Down)
}
