//! One selection of a worker: a lookup in the index, the scores of eligible workers, and the resulting [`Decision`].
//!
//! Upholds I8: coverage, records and the load of other gateways are from the same version of the index. The cost
//! depends on the workers of the request's model, not on the fleet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_crdt::id::Incarnation;
use covey_mesh::input::Load;
use tracing::debug_span;

use super::Router;
use super::decision::{Candidate, Decision, Outcome, Shadow};
use super::lease::Lease;
use super::rejection::Rejection;
use super::score::{Fallback, Query, Ranking, Scored, Workers, rank};
use crate::fleet::{Ineligible, Model, Needs, Roster, Worker, WorkerNo, eligibility};
use crate::index::{Overlap, Reading};
use crate::policy::{Policy, RoutingMode};
use crate::request::{Request, RequestKey};
use crate::worker_spec::Role;

/// Time after which a worker that has never answered counts as dead, and no longer as starting.
const ENGINE_START_MAX: Duration = Duration::from_secs(15 * 60);

/// What earlier attempts of a request demand of the next worker.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Attempt<'a> {
    pub(super) number: u32,
    pub(super) role: Role,
    pub(super) only: Option<WorkerNo>,
    pub(super) tried: &'a [WorkerNo],
    /// Shortest context that has not rejected the request.
    pub(super) context_tokens_min: u64,
    pub(super) waited: Duration,
}

/// The workers of one model as a decision sees them.
#[derive(Clone, Copy)]
pub(super) struct Candidates<'a> {
    roster: &'a Roster,
    reading: &'a Reading,
    model: &'a Model,
    needs: Needs<'a>,
    /// Whether requests count that only the workers report.
    counts_external: bool,
    /// Whether the load of other gateways counts.
    counts_others: bool,
}

impl<'a> Candidates<'a> {
    /// Returns the candidates of an attempt, with the strictest needs that the model's workers could meet.
    pub(super) fn new(
        (roster, reading): (&'a Roster, &'a Reading),
        model: &'a Model,
        request: &'a Request,
        attempt: &Attempt<'a>,
        (now_us, random): (u64, u64),
    ) -> Self {
        // The length can be an estimate, so a request that seems to fit nowhere goes to the longest context.
        let wanted = request.context_tokens(model.pool().state.density());
        let wanted = wanted.min(model.context_tokens().unwrap_or(u64::MAX));
        let needs = Needs {
            serving: Some(&model.serving),
            role: Some(attempt.role),
            context_tokens: if attempt.only.is_some() {
                0
            } else {
                wanted.max(attempt.context_tokens_min)
            },
            only: attempt.only,
            subset: request.subset.as_ref(),
            tried: attempt.tried,
            is_administrative: request.is_administrative,
            ignores_health: false,
            now_us,
            random,
        };
        Self {
            roster,
            reading,
            model,
            needs,
            counts_external: false,
            counts_others: true,
        }
    }

    fn check(&self, worker: &Worker) -> Result<(), Ineligible> {
        eligibility(worker, self.reading.worker(worker.no()), &self.needs)
    }

    fn checks(&self) -> impl Iterator<Item = Result<(), Ineligible>> {
        self.roster
            .of(self.model.workers())
            .map(|worker| self.check(worker))
    }

    /// Returns whether any worker is eligible.
    pub(super) fn any(&self) -> bool {
        self.checks().any(|check| check.is_ok())
    }

    /// Relaxes the needs until a worker is eligible: first its health, then an estimated length down to
    /// `context_tokens_min`. After status 400, health is not relaxed: the request may be invalid, and
    /// that response is better than a request that hangs.
    fn relaxed(
        mut self,
        context_tokens_min: u64,
        may_ignore_health: bool,
    ) -> Result<Self, Rejection> {
        loop {
            self.needs.ignores_health = false;
            if self.any() {
                return Ok(self);
            }
            // A healthy worker that has failed this request shows that the health checks work.
            let has_healthy = self
                .checks()
                .any(|check| check == Err(Ineligible::Excluded));
            self.needs.ignores_health = may_ignore_health && !has_healthy;
            if self.needs.ignores_health && self.any() {
                return Ok(self);
            }
            let workers = self.roster.of(self.model.workers());
            let too_short =
                workers.filter(|worker| self.check(worker) == Err(Ineligible::ContextTooShort));
            match too_short.map(|worker| worker.context_tokens()).max() {
                Some(longest) if longest >= context_tokens_min => {
                    self.needs.context_tokens = longest
                }
                Some(_) | None => return Err(self.rejection()),
            }
        }
    }

    fn rejection(mut self) -> Rejection {
        self.needs.ignores_health = false;
        let mut reasons = BTreeMap::new();
        self.checks()
            .filter_map(Result::err)
            .for_each(|reason| *reasons.entry(reason).or_default() += 1);
        Rejection::NoWorker(reasons)
    }

    fn worker(&self, no: WorkerNo) -> &'a Arc<Worker> {
        self.roster
            .worker(no)
            .expect("only eligible workers are scored")
    }

    fn candidate(&self, scored: &Scored, key: &RequestKey) -> Candidate {
        Candidate {
            worker: self.worker(scored.worker).id().clone(),
            predicted_tokens: key.reusable_tokens(scored.depth),
            queued_tokens: scored.queued,
            busy_tokens: scored.busy,
            score: scored.score,
        }
    }
}

impl Workers for Candidates<'_> {
    fn all(&self) -> &[WorkerNo] {
        self.model.workers()
    }

    fn is_eligible(&self, worker: WorkerNo) -> bool {
        self.roster
            .worker(worker)
            .is_some_and(|worker| self.check(worker).is_ok())
    }

    fn own_load(&self, worker: WorkerNo) -> Load {
        self.worker(worker).own_load()
    }

    fn others_load(&self, worker: WorkerNo) -> Load {
        if self.counts_others {
            self.reading.others(worker)
        } else {
            Load::default()
        }
    }

    fn external_load(&self, worker: WorkerNo, accounted: u64) -> Load {
        if !self.counts_external {
            return Load::default();
        }
        self.worker(worker).load.external(
            accounted,
            &self.model.pool().state.pace,
            self.needs.now_us,
        )
    }

    fn computed_of(&self, worker: WorkerNo, queued_tokens: u64) -> u64 {
        self.worker(worker).load.progress.computed_of(
            queued_tokens,
            &self.model.pool().state.pace,
            self.needs.now_us,
        )
    }

    fn waiting_tokens(&self, worker: WorkerNo, requests: u32) -> u64 {
        let (load, pool) = (&self.worker(worker).load, &self.model.pool().state);
        let waiting_us = load.slots.excess(requests) * pool.service_us() as f64;
        load.progress.tokens_in(waiting_us as u64, &pool.pace)
    }

    fn slowness(&self, worker: WorkerNo) -> f64 {
        self.worker(worker)
            .load
            .progress
            .slowness(&self.model.pool().state.pace)
    }

    fn id_hash(&self, worker: WorkerNo) -> u64 {
        self.worker(worker).id_hash()
    }
}

/// Selects a worker of the model that the request names, and counts the request as its load.
pub(super) fn select(
    router: &Arc<Router>,
    request: &Arc<Request>,
    model: Option<&str>,
    attempt: &Attempt<'_>,
) -> Result<Lease, Rejection> {
    let now_us = router.clock.now_us();
    // The index is loaded before the roster, so that the numbers of its workers are not reused.
    let (reading, roster) = (router.link.reading(), router.fleet.peek());
    let model = roster
        .models()
        .find(model)
        .ok_or_else(|| unknown_model(router, &roster, model))?;
    let exact_tokens = request.exact_tokens().unwrap_or_default();
    if let Some(context_tokens) = model
        .context_tokens()
        .filter(|longest| exact_tokens > *longest)
    {
        return Err(Rejection::TooLong {
            prompt_tokens: exact_tokens,
            context_tokens,
        });
    }
    let (turn, random) = router.next_turn(model.pool());
    let mut workers = Candidates::new(
        (&roster, &reading),
        model,
        request,
        attempt,
        (now_us, random),
    )
    .relaxed(
        exact_tokens.max(attempt.context_tokens_min),
        attempt.context_tokens_min == 0,
    )?;
    // If all gateways are connected, additional requests result from different times of the reports.
    workers.counts_external = router.link.view().is_partitioned();

    let key = &request.prompt.key;
    let looked_up = look_up(router, request, &reading);
    let query = query(router, request, looked_up.as_ref().ok(), &workers, turn);
    let mode = if router.policy == Policy::CacheAware {
        model.routing_mode()
    } else {
        RoutingMode::On
    };
    let (ranking, shadow) = rank_in_mode(router.policy, mode, &query, &workers);
    // Health can change between two checks.
    let Ranking {
        chosen,
        reason,
        runners_up,
    } = ranking.ok_or_else(|| workers.rejection())?;
    let worker = workers.worker(chosen.worker);
    let decision = Decision {
        chosen: workers.candidate(&chosen, key),
        role: worker.peek_spec().role,
        model: model.card().name.clone(),
        runners_up: runners_up
            .iter()
            .map(|scored| workers.candidate(scored, key))
            .collect(),
        policy: router.policy,
        reason,
        outcome: if mode == RoutingMode::On {
            outcome(router, &chosen, &looked_up, &workers, &query)
        } else {
            Outcome::Off
        },
        prompt_tokens: key.prompt_tokens(),
        by_tokens: request.prompt.token_count().is_some(),
        shadow: shadow.map(|shadow| Shadow {
            worker: workers.worker(shadow.worker).id().clone(),
            predicted_tokens: key.reusable_tokens(shadow.depth),
            selected_tokens: key.reusable_tokens(
                query
                    .overlap
                    .map_or(0, |overlap| overlap.depth_of(chosen.worker)),
            ),
        }),
        attempt: attempt.number,
        waited: attempt.waited,
        version: reading.version(),
        view_age: router.link.view_age(),
        // Rounded up, because most decisions take about one microsecond.
        lookup_us: request.prompt.hashing_us + router.clock.now_us().saturating_sub(now_us) + 1,
    };
    let record = reading.worker(chosen.worker);
    let incarnation = record.map_or_else(Incarnation::unknown, |record| record.incarnation.clone());
    let others = reading.others(chosen.worker).requests;
    Ok(Lease::new(
        router,
        request,
        (worker, incarnation),
        model.pool(),
        decision,
        others,
    ))
}

/// Returns the rejection of a request whose model has no pool.
pub(super) fn unknown_model(router: &Router, roster: &Roster, name: Option<&str>) -> Rejection {
    // The model may be that of an engine that is still loading its weights.
    let is_new = router.clock.since(router.listed_us.load(Ordering::Relaxed)) < ENGINE_START_MAX;
    let starting = roster
        .workers()
        .filter(|worker| worker.description().base().is_none())
        .count();
    if is_new && starting > 0 {
        return Rejection::NoWorker(BTreeMap::from([(Ineligible::Down, starting)]));
    }
    let known: Vec<_> = roster
        .models()
        .iter()
        .map(|model| model.card().id())
        .collect();
    match name {
        // Without any model, the workers are at fault and not the name. Clients do not retry after 404.
        Some(name) if !known.is_empty() => Rejection::UnknownModel {
            name: name.chars().take(256).collect(),
            known,
        },
        Some(_) | None => Rejection::NoWorker(BTreeMap::new()),
    }
}

/// Returns the holders of the prompt, or the reason why the request is routed by load.
fn look_up(router: &Router, request: &Request, reading: &Reading) -> Result<Overlap, Outcome> {
    let key = &request.prompt.key;
    if !router.policy.uses_coverage() {
        return Err(Outcome::Off);
    }
    if key.chain().is_empty() {
        return Err(if request.prompt.is_scorable {
            Outcome::TooShort
        } else {
            Outcome::Unscorable
        });
    }
    if router.link.is_stale() {
        return Err(Outcome::Stale);
    }
    let _span = debug_span!(target: "covey::decision", "lookup").entered();
    Ok(reading.lookup(key.keyspace(), key.chain()))
}

fn query<'a>(
    router: &Router,
    request: &Request,
    overlap: Option<&'a Overlap>,
    workers: &Candidates<'_>,
    turn: u64,
) -> Query<'a> {
    let key = &request.prompt.key;
    let depth = overlap
        .and_then(|overlap| overlap.steps().first())
        .map_or(0, |step| step.depth as usize);
    let last_cached = depth.checked_sub(1).and_then(|at| key.chain().get(at));
    let external_share = workers.model.pool().state.averages.external_share();
    let affinity_key = key.affinity_key().filter(|_| workers.counts_external);
    Query {
        overlap,
        length: key.length(),
        uses: last_cached.map_or(1, |block| {
            router.shared_prefixes.count(*block, workers.needs.now_us)
        }),
        // `user` can be the same for all requests of an application, so it counts only if the operator asks for it.
        session: request
            .session
            .or(request.user.filter(|_| router.policy == Policy::Sticky)),
        fallback: affinity_key.map(|key| Fallback {
            key,
            external_share,
        }),
        turn,
    }
}

/// Returns the ranking that applies, and in the mode `shadow` the worker that the mesh would select.
fn rank_in_mode(
    policy: Policy,
    mode: RoutingMode,
    query: &Query<'_>,
    workers: &Candidates<'_>,
) -> (Option<Ranking>, Option<Scored>) {
    let _span = debug_span!(target: "covey::decision", "policy").entered();
    let random = workers.needs.random;
    let by_mesh = || rank(policy, query, workers, random);
    let by_load = || {
        // Requests of other gateways count only if the workers report them.
        let alone = Candidates {
            counts_external: true,
            counts_others: false,
            ..*workers
        };
        rank(
            policy,
            &Query {
                overlap: None,
                uses: 1,
                fallback: None,
                ..*query
            },
            &alone,
            random,
        )
    };
    match mode {
        RoutingMode::On => (by_mesh(), None),
        RoutingMode::Off => (by_load(), None),
        RoutingMode::Shadow => (by_load(), by_mesh().map(|ranking| ranking.chosen)),
    }
}

/// Returns the result of the lookup for the selected worker.
fn outcome(
    router: &Router,
    chosen: &Scored,
    looked_up: &Result<Overlap, Outcome>,
    workers: &Candidates<'_>,
    query: &Query<'_>,
) -> Outcome {
    let overlap = match looked_up {
        Err(Outcome::Off) if router.policy == Policy::Sticky && query.session.is_some() => {
            return Outcome::Sticky;
        }
        Err(outcome) => return *outcome,
        Ok(_) if router.link.view().is_clock_off() => return Outcome::Clock,
        Ok(overlap) => overlap,
    };
    let mut holders = overlap.steps().iter().flat_map(|step| step.iter());
    if chosen.depth > 0 {
        Outcome::Hit
    } else if holders.any(|holder| workers.is_eligible(holder)) {
        Outcome::Miss
    } else if overlap.is_partly_hidden() || !overlap.steps().is_empty() {
        Outcome::Unscorable
    } else {
        Outcome::None
    }
}
