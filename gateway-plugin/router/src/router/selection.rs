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

use super::Router;
use super::candidates::{Attempt, Candidates, Moment};
use super::decision::{Decision, Outcome, Shadow};
use super::lease::Lease;
use super::own_placements::through_mesh_tokens;
use super::pending::Table;
use super::rejection::Rejection;
use super::score::{Fallback, Query, Ranking, Scored, Workers, rank};
use super::sources::{Lookups, Sources};
use crate::fleet::{CheckState, Drain, Ineligible, Roster, WorkerNo};
use crate::index::{Reading, Step};
use crate::policy::{Policy, RoutingMode};

/// Time after which a worker that has never answered counts as dead, and no longer as starting.
pub const ENGINE_START_MAX: Duration = Duration::from_secs(15 * 60);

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
        &roster,
        &reading,
        model,
        request,
        attempt,
        Moment { now_us, random },
    );
    let mut pending = router.pending.lock();
    // The selection can fail, and then announces nothing.
    if pending.expire(now_us) {
        router.link.load_changed();
    }
    let mut looked_up = look_up(router, request, &workers, &pending);
    if let Ok(lookups) = &looked_up
        && router.link.view().may_have_grace(&router.clock)
    {
        workers.needs.in_grace = in_grace(router, request, lookups.deepest_placed(), &reading);
    }
    let mut workers = workers.relaxed(
        exact_tokens.max(attempt.context_tokens_min),
        attempt.context_tokens_min == 0,
    )?;
    // If all gateways are connected, additional requests result from different times of the reports.
    workers.counts_external = router.link.view().is_partitioned();
    if let Ok(lookups) = &mut looked_up {
        lookups.find_holders(|no| workers.is_eligible(no), random);
    }
    workers.keyspace = looked_up.is_ok().then(|| request.prompt.key.keyspace());
    let (chosen, mut decision) = decide(router, request, &looked_up, &workers, &pending, turn)?;
    (decision.attempt, decision.waited) = (attempt.number, attempt.waited);
    if let Some(unknown) = decision.prediction.stored.unknown {
        router.predictions.count_unknown(unknown);
    }
    let record = reading.worker(chosen);
    let incarnation = record.map_or_else(Incarnation::unknown, |record| record.incarnation.clone());
    let mut lease = Lease::new(
        router,
        request,
        workers.worker(chosen),
        incarnation,
        model.pool(),
        decision,
        reading.others(chosen),
    );
    lease.announce(
        &mut pending,
        record.and_then(|record| record.capacity_tokens),
    );
    Ok(lease)
}

/// Ranks the workers. Returns the best one, and the decision of a first attempt.
fn decide(
    router: &Router,
    request: &Request,
    looked_up: &Result<Lookups<'_>, Outcome>,
    workers: &Candidates<'_>,
    pending: &Table,
    turn: u64,
) -> Result<(WorkerNo, Decision), Rejection> {
    let query = query(router, request, looked_up.as_ref().ok(), workers, turn);
    let mode = if router.policy == Policy::CacheAware {
        workers.model.routing_mode()
    } else {
        RoutingMode::On
    };
    let (ranking, shadow) = rank_in_mode(router.policy, mode, &query, workers);
    // Health can change between two checks.
    let Ranking {
        chosen,
        reason,
        runners_up,
    } = ranking.ok_or_else(|| workers.rejection())?;
    let worker = workers.worker(chosen.worker);
    let (chain, length) = (request.prompt.key.chain(), query.sources.length());
    let through_mesh_tokens = through_mesh_tokens(
        &router.link.own,
        router.link.view(),
        pending,
        chain,
        length,
        worker,
        &chosen.cached,
    );
    let took_us = router.clock.now_us().saturating_sub(workers.needs.now_us);
    let decision = Decision {
        chosen: workers.candidate(&chosen),
        role: worker.role(),
        model: workers.model.card().name.clone(),
        runners_up: runners_up.iter().map(|it| workers.candidate(it)).collect(),
        policy: router.policy,
        reason,
        outcome: if mode == RoutingMode::On {
            outcome(router, &chosen, looked_up, workers, &query)
        } else {
            Outcome::Off
        },
        prompt_tokens: query.sources.tokens(),
        prediction: chosen.cached,
        through_mesh_tokens,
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
        attempt: 1,
        waited: Duration::ZERO,
        version: workers.reading.version(),
        view_age: router.link.view_age(),
        // Rounded up, because most decisions take about one microsecond.
        lookup_us: request.prompt.hashing_us + took_us + 1,
    };
    Ok((chosen.worker, decision))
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
fn look_up<'a>(
    router: &Router,
    request: &Request,
    workers: &Candidates<'a>,
    pending: &Table,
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
        pending,
        has_restarted,
    ))
}

/// Returns the drained worker at which the request's conversation can continue. `deepest` have most of its prompt.
pub(super) fn in_grace(
    router: &Router,
    request: &Request,
    deepest: Option<&Step>,
    reading: &Reading,
) -> Option<WorkerNo> {
    // A new conversation must start elsewhere, also if only this worker has its system prompt.
    let holders = deepest.filter(|_| !request.prompt.is_first_turn)?;
    let is_in_grace = |no| {
        let drain = reading.worker(no).and_then(Drain::of);
        drain.is_some_and(|drain| drain.is_in_grace(&router.clock))
    };
    holders
        .iter()
        .next()
        .filter(|_| holders.iter().all(is_in_grace))
}

fn query<'a>(
    router: &Router,
    request: &Request,
    lookups: Option<&'a Lookups<'a>>,
    workers: &Candidates<'_>,
    turn: u64,
) -> Query<'a> {
    let key = &request.prompt.key;
    let is_checked = workers.check == Some(CheckState::Passed);
    let sources = Sources::new(&request.prompt, lookups, workers.model.pool(), is_checked);
    // Samples of one prompt arrive together. They continue its prefix, and do not make it a shared one.
    let is_pending = sources.pending.deepest_tokens() > sources.placed.deepest_tokens();
    let deepest = sources.placed.steps.first().filter(|_| !is_pending);
    let last_cached = deepest.and_then(|step| key.chain().get(step.depth as usize - 1));
    let external_share = workers.model.pool().state.averages.external_share();
    let affinity_key = workers
        .counts_external
        .then(|| key.affinity_key(sources.placed.shared_blocks()))
        .flatten();
    Query {
        sources,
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
            keyspace: None,
            ..*workers
        };
        rank(
            policy,
            &Query {
                sources: Sources::empty(query.sources.length()),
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
