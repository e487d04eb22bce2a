//! One selection of a worker: a lookup in the index, the scores of eligible workers, and the resulting [`Decision`].
//!
//! Upholds I8: coverage, records and the load of other gateways are from the same version of the index. The cost
//! depends on the workers of the request's model, not on the fleet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_crdt::id::Incarnation;
use covey_prompt::Request;
use tracing::debug_span;

use super::candidates::{Attempt, Candidates, Moment};
use super::decision::{Decision, Outcome, Reason, Shadow};
use super::policy::{Policy, RoutingMode};
use super::prefixes::History;
use super::score::{Fallback, Query, Ranking, Scored, Workers, rank};
use super::sources::{Lookups, Sources};
use crate::Router;
use crate::clock::micros;
use crate::index::{IndexSnapshot, Step};
use crate::prediction::{CheckState, MissEvidence};
use crate::request::{ExpectedHit, Lease, Rejection};
use crate::scheduler::{Caches, Footprint, Gate, Standing, Waiters};
use crate::workers::{Drain, FleetSnapshot, Ineligible, WorkerNo};

/// Time after which a worker that has never answered counts as dead, and no longer as starting.
pub const ENGINE_START_MAX: Duration = Duration::from_secs(15 * 60);

/// Reason why a selection gives no lease.
pub(crate) enum Unselected {
    /// The request has to wait. It needs room for these tokens in a cache, or with 0 only a slot.
    Held {
        tokens: u64,
        is_warm: bool,
    },
    Rejected(Rejection),
}

impl From<Rejection> for Unselected {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// Selects a worker of the model that the request names, and counts the request as its load. It passes no gate.
pub(crate) fn select(
    router: &Arc<Router>,
    request: &Arc<Request>,
    model: Option<&str>,
    attempt: &Attempt<'_>,
) -> Result<Lease, Rejection> {
    let attempt = Attempt {
        gate: Gate::Open,
        ..*attempt
    };
    select_or_hold(router, request, model, &attempt).map_err(|unselected| match unselected {
        Unselected::Rejected(rejection) => rejection,
        Unselected::Held { .. } => unreachable!("an open gate holds no request"),
    })
}

/// Does the same, unless the gate of the attempt holds the request.
pub(crate) fn select_or_hold(
    router: &Arc<Router>,
    request: &Arc<Request>,
    model: Option<&str>,
    attempt: &Attempt<'_>,
) -> Result<Lease, Unselected> {
    let now_us = router.clock.now_us();
    // The index is loaded before the roster, so that the numbers of its workers are not reused.
    let (reading, roster) = (router.link.index_snapshot(), router.fleet.peek());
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
        }
        .into());
    }
    let (turn, random) = router.next_turn(model.pool());
    let mut workers = Candidates::new(
        &roster,
        &reading,
        model,
        request,
        attempt,
        Moment { now_us, random },
    );
    let _selecting = model.pool().state.selecting.lock();
    // The selection can fail, and then announces nothing.
    if router.pending.lock().expire(now_us) {
        router.link.load_changed();
    }
    let mut looked_up = look_up(router, request, &workers);
    if let Ok(lookups) = &looked_up
        && router.link.view().may_have_grace(&router.clock)
    {
        workers.needs.in_grace = in_grace(router, request, lookups.deepest_placed(), &reading);
    }
    let mut workers = workers.relaxed(
        exact_tokens.max(attempt.context_tokens_min),
        attempt.context_tokens_min == 0,
    )?;
    if let Ok(lookups) = &mut looked_up {
        lookups.find_holders(|no| workers.is_eligible(no), random);
    }
    workers.keyspace = looked_up.is_ok().then(|| request.prompt.key.keyspace());
    let selection = Selection::new(router, request, attempt, &looked_up, &workers, turn);
    let (mut ranking, shadow) = selection.rank()?;
    let expected_hit = selection.pass_gate(&mut ranking)?;
    let (worker, pool) = (workers.worker(ranking.chosen.worker), model.pool());
    let decision = selection.decision(&ranking, shadow);
    let record = reading.record(worker);
    let incarnation = record.map_or_else(Incarnation::unknown, |record| record.incarnation.clone());
    let mut lease = Lease::new(
        router,
        request,
        worker,
        incarnation,
        pool,
        decision,
        reading.peer_load(worker.no()),
    );
    lease.expected_hit = expected_hit;
    if model.card().is_adapter {
        lease.count_for_adapter(&model.card().name);
    }

    lease.announce(
        &mut router.pending.lock(),
        record.and_then(|record| record.capacity_tokens),
    );
    Ok(lease)
}

/// A request with the results of its lookups.
struct Selection<'a> {
    router: &'a Router,
    request: &'a Request,
    attempt: &'a Attempt<'a>,
    looked_up: &'a Result<Lookups<'a>, Outcome>,
    workers: &'a Candidates<'a>,
    mode: RoutingMode,
    history: History,
    query: Query<'a>,
}

impl<'a> Selection<'a> {
    fn new(
        router: &'a Router,
        request: &'a Request,
        attempt: &'a Attempt<'a>,
        looked_up: &'a Result<Lookups<'a>, Outcome>,
        workers: &'a Candidates<'a>,
        turn: u64,
    ) -> Self {
        let (pool, is_checked) = (
            workers.model.pool(),
            workers.check == Some(CheckState::Passed),
        );
        let sources = Sources::new(&request.prompt, looked_up.as_ref().ok(), pool, is_checked);
        let held_blocks = sources.placed.steps.first().map_or(0, |step| step.depth);
        let history = router.prefixes.lookup(
            request.prompt.key.chain(),
            held_blocks,
            workers.needs.now_us,
        );
        let mut selection = Self {
            router,
            request,
            attempt,
            looked_up,
            workers,
            history,
            mode: if router.policy == Policy::CacheAware {
                workers.model.routing_mode()
            } else {
                RoutingMode::On
            },
            query: Query {
                sources,
                shared_tokens: sources.length().reusable_tokens(history.shared_blocks),
                shared_uses: history.shared_uses,
                // `user` can be the same for all requests of an application, so it counts only if the operator asks
                // for it.
                session: request
                    .session
                    .or(request.user.filter(|_| router.policy == Policy::Sticky)),
                offered: attempt
                    .gate
                    .admitted()
                    .or_else(|| reserved_worker(router, request, workers))
                    .filter(|no| workers.is_eligible(*no)),
                fallback: None,
                turn,
            },
        };
        if router.link.view().is_partitioned() {
            selection.query.fallback = selection.fallback(pool.state.averages.external_share());
        }
        selection
    }

    /// Returns how gateways without a mesh agree on the worker of this conversation.
    fn fallback(&self, external_share: f64) -> Option<Fallback> {
        let of_prompt = || {
            self.request.prompt.key.affinity_key(
                self.query
                    .sources
                    .placed
                    .shared_blocks()
                    .max(self.history.shared_blocks as usize),
            )
        };
        let key = self.request.session.or_else(of_prompt)?;
        Some(Fallback {
            key,
            external_share,
        })
    }

    /// Returns the ranking that applies, and in the mode `shadow` the worker that the mesh would select.
    fn rank(&self) -> Result<(Ranking, Option<Scored>), Rejection> {
        let _span = debug_span!(target: "covey::decision", "policy").entered();
        let (policy, random) = (self.router.policy, self.workers.needs.random);
        let by_mesh = || rank(policy, &self.query, self.workers, random);
        let by_fallback = || {
            // Requests of other gateways count only if the workers report them.
            let alone = Candidates {
                counts_others: false,
                keyspace: None,
                ..*self.workers
            };
            let query = Query {
                sources: Sources::empty(self.query.sources.length()),
                shared_uses: 0,
                fallback: self.fallback(1.0),
                ..self.query
            };
            rank(policy, &query, &alone, random)
        };
        let (ranking, shadow) = match self.mode {
            RoutingMode::On => (by_mesh(), None),
            RoutingMode::Off => (by_fallback(), None),
            RoutingMode::Shadow => (by_fallback(), by_mesh().map(|ranking| ranking.chosen)),
        };
        // Health can change between two checks.
        Ok((ranking.ok_or_else(|| self.workers.rejection())?, shadow))
    }

    fn footprint(&self, cached_tokens: u64) -> Footprint {
        let tokens = self.query.sources.tokens();
        Footprint {
            is_first_turn: self.request.prompt.is_first_turn,
            own: tokens - self.query.shared_tokens,
            uncached: tokens.saturating_sub(cached_tokens),
        }
    }

    /// Holds the request, or lets it go to the best worker that can take it.
    fn pass_gate(&self, ranking: &mut Ranking) -> Result<Option<ExpectedHit>, Unselected> {
        let (workers, gate, pool) = (self.workers, self.attempt.gate, self.workers.model.pool());
        // The prompt of a request that continues a stored response lacks its conversation.
        let is_whole = self.attempt.only.is_none();
        // An agent must learn at once that its prompt is too long.
        let is_valid =
            self.query.sources.tokens() <= workers.model.context_tokens().unwrap_or(u64::MAX);
        let is_measured = gate != Gate::Open && self.looked_up.is_ok() && is_whole && is_valid;
        let (view, now_us) = (self.router.link.view(), workers.needs.now_us);
        let caches = is_measured
            .then(|| Caches::new(pool, workers.reading, view, now_us))
            .flatten();
        let protected = caches.filter(|_| workers.model.has_admission);
        if gate != Gate::Open && !self.request.tenant.is_single_tenant {
            self.respect_reserve(ranking);
        }
        let fits = protected.is_none_or(|caches| self.prefer_room(ranking, &caches));
        let footprint = self.footprint(ranking.chosen.cached.claimed_tokens);
        let is_displaced = |caches: Caches<'_>| {
            let admission = self.router.admission(pool, workers.roster);
            matches!(
                gate,
                Gate::Arrival {
                    standing: Standing::Behind,
                    ..
                }
            ) && footprint.is_warm()
                && admission.preempts(
                    self.request.tenant,
                    footprint.own,
                    caches.protection.horizon_us,
                    &self.router.clock,
                )
        };
        let fits = fits && !protected.is_some_and(is_displaced);
        if let Gate::Arrival { has_slot, .. } = gate
            && !(has_slot && fits)
        {
            let is_warm = protected.is_some() && fits && footprint.is_warm();
            let has_cache = workers.worker(ranking.chosen.worker).role() == pool.cache_role;
            let needs_room = protected.is_some() && has_cache && !is_warm;
            // Any prompt must fit into an empty cache.
            let size = workers
                .reading
                .worker(ranking.chosen.worker)
                .and_then(|it| it.capacity_tokens);
            let tokens = if needs_room {
                footprint.own.min(size.unwrap_or(u64::MAX))
            } else {
                0
            };
            return Err(Unselected::Held { tokens, is_warm });
        }
        if is_measured {
            let returned = self.known_tokens().saturating_sub(self.query.shared_tokens);
            let pause_us = self
                .history
                .pause_us
                .saturating_sub(micros(self.attempt.waited));
            pool.state
                .working_set
                .record_request(footprint.own, returned, pause_us);
        }
        Ok(caches.and_then(|caches| self.expected_hit(&ranking.chosen, &caches)))
    }

    /// Returns the tokens that an earlier turn of its conversation had.
    fn known_tokens(&self) -> u64 {
        if self.request.prompt.is_first_turn {
            return 0;
        }
        self.query
            .sources
            .length()
            .reusable_tokens(self.history.known_blocks)
    }

    /// Returns what the worker should report, if the request continues a live conversation there.
    fn expected_hit(&self, chosen: &Scored, caches: &Caches<'_>) -> Option<ExpectedHit> {
        // KV events hide an evicted conversation, so its placement decides.
        let (shared, placed, known) = (
            self.query.shared_tokens,
            chosen.cached.placed_tokens,
            self.known_tokens(),
        );
        let is_holder = placed > shared && placed == self.query.sources.placed.deepest_tokens();
        if !is_holder || known <= shared || self.history.pause_us > caches.protection.horizon_us {
            return None;
        }
        let cache = caches.at(self.workers.worker(chosen.worker))?;
        // If the end of the placement was cut, only that end shows whether the cache is larger than stated.
        let tokens = placed.midpoint(if placed < known { known } else { shared });
        Some(ExpectedHit {
            prompt_share: tokens as f64 / self.query.sources.tokens() as f64,
            fill: cache.working_set / cache.size * caches.protection.usable,
        })
    }

    /// Sends a new conversation of a light key to the reserve, and keeps one of a heavy key from filling it.
    fn respect_reserve(&self, ranking: &mut Ranking) {
        let is_light = self
            .router
            .reserve(self.workers.model.pool())
            .is_light(self.request.tenant, self.workers.needs.now_us);
        let suits = |it: &Scored| {
            let load = &self.workers.worker(it.worker).load;
            let requests = load
                .own()
                .plus(self.workers.reading.peer_load(it.worker))
                .requests;
            // Light keys can exceed the limit by a half, while heavy ones drain.
            if is_light {
                load.is_reserved() && load.unreserved(requests / 3 * 2) > 0
            } else {
                load.unreserved(requests) > 0
            }
        };
        if !self
            .footprint(ranking.chosen.cached.claimed_tokens)
            .is_warm()
        {
            ranking.prefer(suits, Reason::Reserve);
        }
    }

    /// Selects the best compared worker whose cache can take the request. Returns `false` if there is none.
    fn prefer_room(&self, ranking: &mut Ranking, caches: &Caches<'_>) -> bool {
        let (workers, pool) = (self.workers, self.workers.model.pool());
        let admitted = self.attempt.gate.admitted();
        let waiters = match admitted {
            Some(_) => Waiters::Behind,
            None if self.attempt.gate.standing() > Standing::Behind => Waiters::None,
            None if pool
                .state
                .queue
                .has_rival(|scope, _| workers.roster.models().covers(scope, workers.model)) =>
            {
                Waiters::Ahead
            }
            None => Waiters::None,
        };
        let fits = |it: &Scored| {
            let footprint = self.footprint(it.cached.claimed_tokens);
            Some(it.worker) == admitted
                || caches
                    .at(workers.worker(it.worker))
                    .is_none_or(|cache| footprint.fits(cache, pool, waiters))
        };
        ranking.prefer(fits, Reason::Headroom)
    }

    /// Returns where the prompt was computed before.
    fn origin(&self, chosen: &Scored) -> MissEvidence {
        let (workers, sources) = (self.workers, &self.query.sources);
        let tokens = |blocks| sources.length().reusable_tokens(blocks);
        let mut origin = MissEvidence {
            elsewhere_tokens: self.elsewhere_tokens(chosen),
            is_first_turn: self.request.prompt.is_first_turn,
            ..MissEvidence::default()
        };
        let held = origin.elsewhere_tokens.max(chosen.cached.claimed_tokens);
        origin.known_tokens = held
            .max(sources.placed.deepest_tokens())
            .max(tokens(self.history.known_blocks));
        let chain = self.request.prompt.key.chain();
        let held_blocks = (chain.len() as u64 * held).div_ceil(sources.tokens()) as u32;
        if let Some((depth, holder)) = self.router.prefixes.holders.deepest(chain, held_blocks) {
            let worker = workers.roster.worker(holder.worker());
            origin.known_tokens = origin.known_tokens.max(tokens(depth));
            origin.is_lost = worker
                .is_none_or(|it| !holder.is(it, workers.reading) || !workers.is_eligible(it.no()));
            origin.unused_for = holder.age(workers.needs.now_us);
        }
        origin
    }

    /// Returns the most tokens of the prompt that an eligible worker has, if these are more than the selected one has.
    fn elsewhere_tokens(&self, chosen: &Scored) -> u64 {
        let (workers, sources) = (self.workers, &self.query.sources);
        let holders = [sources.placed, sources.stored]
            .into_iter()
            .filter_map(|source| {
                let is_deeper = |step: &&Step| {
                    source.length.reusable_tokens(step.depth) > chosen.cached.claimed_tokens
                };
                let mut holders = source
                    .steps
                    .iter()
                    .take_while(is_deeper)
                    .flat_map(Step::iter);
                holders.find(|no| *no != chosen.worker && workers.is_eligible(*no))
            });
        holders
            .map(|no| sources.at(no, workers.trust(no)).tokens)
            .max()
            .unwrap_or(0)
    }

    fn decision(&self, ranking: &Ranking, shadow: Option<Scored>) -> Decision {
        let Self {
            router,
            request,
            workers,
            query,
            ..
        } = self;
        let (chosen, worker) = (&ranking.chosen, workers.worker(ranking.chosen.worker));
        if let Some(unknown) = chosen.cached.stored.unknown {
            router.predictions.count_unknown(unknown);
        }
        let took_us = router.clock.now_us().saturating_sub(workers.needs.now_us);
        Decision {
            chosen: workers.candidate(chosen),
            role: worker.role(),
            model: workers.model.card().name.clone(),
            runners_up: ranking
                .runners_up
                .iter()
                .map(|it| workers.candidate(it))
                .collect(),
            policy: router.policy,
            reason: ranking.reason,
            outcome: if self.mode == RoutingMode::On {
                outcome(router, chosen, self.looked_up, workers, query)
            } else {
                Outcome::Off
            },
            prompt_tokens: query.sources.tokens(),
            shared_tokens: query.shared_tokens,
            prediction: chosen.cached,
            miss_evidence: self.looked_up.is_ok().then(|| self.origin(chosen)),
            kind: request.prompt.kind,
            check: workers.check,
            shadow: shadow.map(|shadow| Shadow {
                worker: workers.worker(shadow.worker).id().clone(),
                predicted_tokens: shadow.cached.tokens,
                selected_tokens: query
                    .sources
                    .at(chosen.worker, workers.trust(chosen.worker))
                    .tokens,
            }),
            attempt: self.attempt.number,
            waited: self.attempt.waited,
            waited_for: self.attempt.waited_for,
            version: workers.reading.version(),
            index_age: router.link.index_age(),
            // Rounded up, because most decisions take about one microsecond.
            lookup_us: request.prompt.hashing_us + took_us + 1,
        }
    }
}

/// Returns a worker on the request's side of the reserve, if its pool has one. Samples can miss that side.
fn reserved_worker(
    router: &Router,
    request: &Request,
    workers: &Candidates<'_>,
) -> Option<WorkerNo> {
    let pool = workers.model.pool();
    workers
        .roster
        .worker(*pool.ring.first()?)
        .filter(|it| it.load.is_reserved())?;
    let reserved = router.reserve(pool).workers(workers.needs.now_us);
    let side = if router
        .reserve(pool)
        .is_light(request.tenant, workers.needs.now_us)
    {
        reserved
    } else {
        &pool.ring[reserved.len()..]
    };
    Some(side[(workers.needs.random as usize).checked_rem(side.len())?])
}

/// Returns the rejection of a request whose model has no pool.
pub(crate) fn unknown_model(
    router: &Router,
    roster: &FleetSnapshot,
    name: Option<&str>,
) -> Rejection {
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
fn look_up<'a>(
    router: &Router,
    request: &Request,
    workers: &Candidates<'a>,
) -> Result<Lookups<'a>, Outcome> {
    let prompt = &request.prompt;
    if !router.policy.uses_coverage() {
        return Err(Outcome::Off);
    }
    // Blocks of tokens can be shorter than those of text.
    if prompt.key.chain().is_empty() && prompt.engine_key().is_none_or(|key| key.chain().is_empty())
    {
        return Err(if prompt.is_scorable {
            Outcome::TooShort
        } else {
            Outcome::Unscorable
        });
    }
    if router.link.is_stale() {
        return Err(Outcome::Stale);
    }
    let _span = debug_span!(target: "covey::decision", "lookup").entered();
    let has_restarted = |no| {
        let (roster, now_us) = (router.fleet.peek(), router.clock.now_us());
        roster
            .worker(no)
            .is_some_and(|worker| worker.has_just_restarted(now_us))
    };
    let settings = workers.model.pool().reuse_settings();
    Ok(Lookups::new(
        prompt,
        workers.reading,
        settings,
        &router.pending,
        has_restarted,
    ))
}

/// Returns the drained worker at which the request's conversation can continue. `deepest` have most of its prompt.
pub(crate) fn in_grace(
    router: &Router,
    request: &Request,
    deepest: Option<&Step>,
    reading: &IndexSnapshot,
) -> Option<WorkerNo> {
    // A new conversation must start elsewhere, also if only this worker has its system prompt.
    let holders = deepest.filter(|_| !request.prompt.is_first_turn)?;
    let is_in_grace = |no| {
        let drain = reading.worker(no).and_then(Drain::from_record);
        drain.is_some_and(|drain| drain.is_in_grace(&router.clock))
    };
    holders
        .iter()
        .next()
        .filter(|_| holders.iter().all(is_in_grace))
}

/// Returns the result of the lookup for the selected worker.
fn outcome(
    router: &Router,
    chosen: &Scored,
    looked_up: &Result<Lookups<'_>, Outcome>,
    workers: &Candidates<'_>,
    query: &Query<'_>,
) -> Outcome {
    let lookups = match looked_up {
        Err(Outcome::Off) if router.policy == Policy::Sticky && query.session.is_some() => {
            return Outcome::Sticky;
        }
        Err(outcome) => return *outcome,
        Ok(_) if router.link.view().is_clock_off() => return Outcome::Clock,
        Ok(lookups) => lookups,
    };
    let sources = query.sources.all();
    let holders = || {
        sources
            .iter()
            .flat_map(|source| source.steps)
            .flat_map(Step::iter)
    };
    let has_blocks = |holder| query.sources.at(holder, workers.trust(holder)).tokens > 0;
    if chosen.cached.tokens > 0 {
        Outcome::Hit
    } else if holders().any(|holder| workers.is_eligible(holder) && has_blocks(holder)) {
        Outcome::Miss
    } else if lookups.is_partly_hidden() || holders().any(|holder| !workers.is_eligible(holder)) {
        Outcome::Unscorable
    } else {
        Outcome::None
    }
}
