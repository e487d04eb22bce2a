//! Compares a model's workers for one request: looks up its prompt, scores the eligible workers, and describes the
//! resulting [`Decision`]. Whether the request may start is up to the scheduler.
//!
//! Upholds I8: coverage, records and the load of other gateways are from the same version of the index. The cost
//! depends on the workers of the request's model, not on the fleet.

use std::time::Duration;

use covey_prompt::{Api, Request};
use tracing::debug_span;

use super::candidates::{Attempt, Candidates, Moment};
use super::decision::{Decision, Outcome, Reason, Shadow};
use super::prefixes::History;
use super::score::{Fallback, Query, Ranking, Scored, Workers, rank, score_worker};
use super::scorer::Scorer;
use super::sources::{Lookups, Sources};
use crate::accuracy::MissEvidence;
use crate::clock::Clock;
use crate::config::{Policy, RoutingMode};
use crate::index::{IndexSnapshot, Step};
use crate::prediction::CheckState;
use crate::rejection::Rejection;
use crate::workers::{FleetSnapshot, Model, WorkerNo};

/// The inputs for comparing workers.
pub(crate) struct Comparison<'a> {
    pub(crate) scorer: &'a Scorer,
    pub(crate) fleet: &'a FleetSnapshot,
    pub(crate) index: &'a IndexSnapshot,
    /// Whether `index` is too old for lookups.
    pub(crate) is_stale: bool,
    pub(crate) model: &'a Model,
    pub(crate) request: &'a Request,
    pub(crate) attempt: &'a Attempt<'a>,
    /// A worker to compare in addition to the sampled ones.
    pub(crate) offered: Option<WorkerNo>,
    pub(crate) moment: Moment,
    /// The request's position in the pool's round robin.
    pub(crate) turn: u64,
}

impl Comparison<'_> {
    /// Ranks the workers and passes the result to `decide`. A callback is needed because the result borrows the lookups.
    ///
    /// # Errors
    /// [`Rejection`] if the prompt is too long, or no worker is eligible.
    pub(crate) fn run<T>(
        &self,
        decide: impl FnOnce(&Selection<'_>, Ranking) -> T,
    ) -> Result<T, Rejection> {
        let Self {
            scorer,
            request,
            attempt,
            ..
        } = *self;

        let prompt_tokens = request.exact_tokens().unwrap_or_default();
        if let Some(context_tokens) = self.model.context_tokens()
            && prompt_tokens > context_tokens
        {
            return Err(Rejection::TooLong {
                prompt_tokens,
                context_tokens,
            });
        }

        if scorer.pending.lock().expire(self.moment.now) {
            scorer.link.load_changed();
        }
        let mut workers = Candidates::new(
            self.fleet,
            self.index,
            self.model,
            request,
            attempt,
            self.moment,
        );
        let mut looked_up = look_up(self, &workers);
        if let Ok(lookups) = &looked_up
            && scorer.link.view().may_have_grace(&scorer.clock)
        {
            workers.needs.in_grace =
                in_grace(&scorer.clock, request, lookups.deepest_placed(), self.index);
        }

        let mut workers =
            workers.relaxed(prompt_tokens.max(attempt.context_tokens_min), attempt)?;
        if let Ok(lookups) = &mut looked_up {
            lookups.find_holders(|worker| workers.is_eligible(worker), self.moment.random);
            workers.keyspace = Some(request.prompt.key.keyspace());
        }

        let selection = Selection::new(self, &looked_up, &workers);
        // A worker's health can change during the comparison.
        let ranking = selection.rank().ok_or_else(|| workers.rejection())?;
        Ok(decide(&selection, ranking))
    }

    /// Predicts the request's cache hit and cost at a worker that the driver has chosen, eligible or not.
    pub(crate) fn assess(&self, worker: WorkerNo) -> Decision {
        let mut workers = Candidates::new(
            self.fleet,
            self.index,
            self.model,
            self.request,
            self.attempt,
            self.moment,
        );
        let mut looked_up = look_up(self, &workers);
        if let Ok(lookups) = &mut looked_up {
            lookups.find_holders(|holder| holder == worker, self.moment.random);
            workers.keyspace = Some(self.request.prompt.key.keyspace());
        }

        let selection = Selection::new(self, &looked_up, &workers);
        let ranking = Ranking::uncontested(selection.score(worker), Reason::Imposed);
        Decision {
            // A remote worker would otherwise count as spillover.
            reason: Reason::Imposed,
            ..selection.decision(&ranking)
        }
    }
}

/// A request with the results of its lookups.
pub(crate) struct Selection<'a> {
    scorer: &'a Scorer,
    pub(crate) request: &'a Request,
    pub(crate) attempt: &'a Attempt<'a>,
    looked_up: &'a Result<Lookups<'a>, Outcome>,
    pub(crate) workers: &'a Candidates<'a>,
    mode: RoutingMode,
    pub(crate) history: History,
    pub(crate) query: Query<'a>,
}

impl<'a> Selection<'a> {
    fn new(
        comparison: &Comparison<'a>,
        looked_up: &'a Result<Lookups<'a>, Outcome>,
        workers: &'a Candidates<'a>,
    ) -> Self {
        let Comparison {
            scorer,
            request,
            attempt,
            offered,
            turn,
            ..
        } = *comparison;
        let pool = workers.model.pool();
        let is_checked = workers.check == Some(CheckState::Passed);
        let sources = Sources::new(&request.prompt, looked_up.as_ref().ok(), pool, is_checked);
        let held_blocks = sources.placed.steps.first().map_or(0, |step| step.depth);
        let history =
            scorer
                .prefixes
                .lookup(request.prompt.key.chain(), held_blocks, workers.needs.now);

        // All of an application's requests can have the same `user`, so only the sticky policy uses that field.
        let session = if scorer.policy == Policy::Sticky {
            request.session.or(request.user)
        } else {
            request.session
        };

        let mut selection = Self {
            scorer,
            request,
            attempt,
            looked_up,
            workers,
            history,
            mode: if scorer.policy == Policy::CacheAware {
                workers.model.routing_mode()
            } else {
                RoutingMode::On
            },
            query: Query {
                sources,
                shared_tokens: sources.length().reusable_tokens(history.shared_blocks),
                shared_uses: history.shared_uses,
                is_follow_up: false,
                session,
                offered: offered.filter(|worker| workers.is_eligible(*worker)),
                fallback: None,
                turn,
            },
        };
        selection.query.is_follow_up = selection.is_follow_up();

        // Without a usable replica, even this gateway's own earlier requests are unknown.
        if matches!(selection.looked_up, Err(Outcome::Stale)) {
            selection.query.fallback = selection.fallback(1.0);
        } else if scorer.link.view().is_partitioned() {
            selection.query.fallback = selection.fallback(pool.state.averages.external_share());
        }
        selection
    }

    /// Returns how gateways without a mesh agree on the worker of this conversation.
    fn fallback(&self, external_share: f64) -> Option<Fallback> {
        let key = self.request.session.or_else(|| {
            let placed_blocks = self.query.sources.placed.shared_blocks();
            let shared_blocks = placed_blocks.max(self.history.shared_blocks as usize);
            self.request.prompt.key.affinity_key(shared_blocks)
        })?;
        Some(Fallback {
            key,
            external_share,
        })
    }

    /// Returns whether the prompt was looked up in the index.
    pub(crate) const fn has_lookup(&self) -> bool {
        self.looked_up.is_ok()
    }

    fn rank(&self) -> Option<Ranking> {
        let _span = debug_span!(target: "covey::decision", "policy").entered();
        self.in_routing_mode(|query, workers| {
            rank(self.scorer.policy, query, workers, workers.needs.random)
        })
    }

    /// Scores an eligible worker that the ranking does not include.
    pub(crate) fn score(&self, worker: WorkerNo) -> Scored {
        self.in_routing_mode(|query, workers| {
            score_worker(self.scorer.policy, query, workers, worker)
        })
    }

    /// Calls `score` with the information that the routing mode permits. Unless the mode is `on`, that excludes the
    /// coverage and the load from the mesh.
    fn in_routing_mode<T>(&self, score: impl FnOnce(&Query<'_>, &Candidates<'_>) -> T) -> T {
        if self.mode == RoutingMode::On {
            return score(&self.query, self.workers);
        }

        let workers = Candidates {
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
        score(&query, &workers)
    }

    /// Returns the worker that the mesh would select, if the routing mode is `shadow`.
    fn shadow_choice(&self) -> Option<Scored> {
        if self.mode != RoutingMode::Shadow {
            return None;
        }

        let ranking = rank(
            self.scorer.policy,
            &self.query,
            self.workers,
            self.workers.needs.random,
        )?;
        Some(ranking.chosen)
    }

    /// Returns how many prompt tokens repeat an earlier turn of the conversation.
    pub(crate) fn known_tokens(&self) -> u64 {
        if self.request.prompt.is_first_turn {
            return 0;
        }
        self.query
            .sources
            .length()
            .reusable_tokens(self.history.known_blocks)
    }

    /// Returns whether the request continues a conversation that the mesh has recently served.
    pub(crate) fn is_started(&self) -> bool {
        let is_known = self.known_tokens() > self.query.shared_tokens;
        (is_known && !self.request.prompt.is_first_turn) || self.attempt.only.is_some()
    }

    /// Returns whether the request continues a conversation. A chat shows that even if the mesh has forgotten it.
    fn is_follow_up(&self) -> bool {
        let is_chat = matches!(
            self.request.api,
            Some(Api::Chat | Api::Responses | Api::Messages)
        );
        (is_chat && !self.request.prompt.is_first_turn) || self.is_started()
    }

    /// Returns whether a worker has earlier turns of the request's conversation cached.
    pub(crate) const fn has_conversation(&self, scored: &Scored) -> bool {
        self.query.is_own_conversation(scored.cached.claimed_tokens)
    }

    /// Returns whether a worker is remote, and is not where the request's conversation lives.
    fn is_spillover(&self, scored: &Scored) -> bool {
        // A decode worker is in the zone of the prefill worker, which is the one that has the conversation.
        let follows_prefill = self.query.is_follow_up && !self.attempt.zone.is_unset();

        self.workers.worker(scored.worker).is_remote()
            && self.attempt.only.is_none()
            && !follows_prefill
            && !self.has_conversation(scored)
    }

    /// Returns where the prompt was computed before.
    fn origin(&self, chosen: &Scored) -> MissEvidence {
        let workers = self.workers;
        let sources = &self.query.sources;
        let tokens = |blocks| sources.length().reusable_tokens(blocks);
        let mut origin = MissEvidence {
            claimed_tokens: chosen.cached.claimed_tokens,
            is_cache_full: self.is_cache_full(chosen.worker),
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
        if let Some((depth, holder)) = self.scorer.prefixes.holders.deepest(chain, held_blocks) {
            let worker = workers.fleet.worker(holder.worker());
            origin.known_tokens = origin.known_tokens.max(tokens(depth));
            origin.is_lost = worker.is_none_or(|worker| {
                !holder.is(worker, workers.index) || !workers.is_eligible(worker.no())
            });
            origin.unused_for = holder.age(workers.needs.now);
        }
        origin
    }

    /// Returns whether the worker's cache is too small for its requests in flight together with this one.
    fn is_cache_full(&self, worker: WorkerNo) -> bool {
        let workers = self.workers;
        let load = workers.own_load(worker).plus(workers.others_load(worker));
        let needed_tokens = load
            .pinned_tokens
            .saturating_add(self.query.sources.tokens());

        let record = workers.index.worker(worker);
        let capacity_tokens = record.and_then(|record| record.capacity_tokens);
        capacity_tokens.is_some_and(|capacity_tokens| needed_tokens > capacity_tokens)
    }

    /// Returns the longest prefix, in tokens, at an eligible worker that has more of the prompt than the chosen one.
    fn elsewhere_tokens(&self, chosen: &Scored) -> u64 {
        let workers = self.workers;
        let sources = &self.query.sources;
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

    /// Describes the final ranking, for the lease and for logs.
    pub(crate) fn decision(&self, ranking: &Ranking) -> Decision {
        let Self {
            scorer,
            request,
            workers,
            query,
            ..
        } = self;
        let chosen = &ranking.chosen;
        let worker = workers.worker(chosen.worker);
        if let Some(unknown) = chosen.cached.stored.unknown {
            scorer.count_unknown_rule(unknown);
        }

        let hashing_time = Duration::from_micros(request.prompt.hashing_us);
        let selection_time = scorer.clock.since(workers.needs.now);
        Decision {
            chosen: workers.candidate(chosen),
            zone: worker.zone(),
            is_remote: worker.is_remote(),
            role: worker.role(),
            model: workers.model.card().name.clone(),
            runners_up: ranking
                .runners_up
                .iter()
                .map(|scored| workers.candidate(scored))
                .collect(),
            policy: scorer.policy,
            reason: if self.is_spillover(chosen) {
                Reason::Spillover
            } else {
                ranking.reason
            },
            outcome: if self.mode == RoutingMode::On {
                outcome(scorer, chosen, self.looked_up, workers, query)
            } else {
                Outcome::Off
            },
            prompt_tokens: query.sources.tokens(),
            shared_tokens: query.shared_tokens,
            prediction: chosen.cached,
            miss_evidence: self.looked_up.is_ok().then(|| self.origin(chosen)),
            kind: request.prompt.kind,
            check: workers.check,
            shadow: self.shadow_choice().map(|shadow| Shadow {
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
            version: workers.index.version(),
            index_age: scorer.link.index_age(),
            // Rounded up, because most decisions take about one microsecond.
            lookup_time: hashing_time + selection_time + Duration::from_micros(1),
        }
    }
}

/// Returns the holders of the prompt, or the reason why the request is routed by load.
fn look_up<'a>(
    comparison: &Comparison<'_>,
    workers: &Candidates<'a>,
) -> Result<Lookups<'a>, Outcome> {
    let Comparison {
        scorer, request, ..
    } = *comparison;
    let prompt = &request.prompt;
    if !scorer.policy.uses_coverage() {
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
    if comparison.is_stale {
        return Err(Outcome::Stale);
    }

    let _span = debug_span!(target: "covey::decision", "lookup").entered();
    let settings = workers.model.pool().reuse_settings();
    Ok(Lookups::new(
        prompt,
        workers.index,
        settings,
        &scorer.pending,
        |no| scorer.has_lost_cache(no),
    ))
}

/// Returns the drained worker at which the request's conversation can continue. `deepest` have most of its prompt.
pub(crate) fn in_grace(
    clock: &Clock,
    request: &Request,
    deepest: Option<&Step>,
    index: &IndexSnapshot,
) -> Option<WorkerNo> {
    first_in_grace(clock, request, deepest?.iter(), index)
}

/// Returns the first of the workers that have most of a request's prompt, if they are all in their grace period.
pub(super) fn first_in_grace(
    clock: &Clock,
    request: &Request,
    deepest: impl Iterator<Item = WorkerNo>,
    index: &IndexSnapshot,
) -> Option<WorkerNo> {
    // A new conversation must start elsewhere, even if only this worker has its system prompt.
    if request.prompt.is_first_turn {
        return None;
    }

    let mut first = None;
    for worker in deepest {
        index
            .drain(worker)
            .filter(|drain| drain.is_in_grace(clock))?;
        first.get_or_insert(worker);
    }
    first
}

/// Returns the result of the lookup for the selected worker.
fn outcome(
    scorer: &Scorer,
    chosen: &Scored,
    looked_up: &Result<Lookups<'_>, Outcome>,
    workers: &Candidates<'_>,
    query: &Query<'_>,
) -> Outcome {
    let lookups = match looked_up {
        Err(Outcome::Off) if scorer.policy == Policy::Sticky && query.session.is_some() => {
            return Outcome::Sticky;
        }
        Err(outcome) => return *outcome,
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
