//! Ranks workers by the work, in tokens, that a request would cause on each of them. With the default [`Tuning`]:
//!
//! ```text
//! score = queued + 2 × uncached + 4 × evicted + delay + busy + distance
//! ```
//!
//! [`ScoreTerms`] explains the terms. As in "the power of two choices", only a few workers are compared. Load
//! information is some milliseconds old, so gateways that compared all workers would herd on the same one. The compared
//! workers are:
//!
//! - for each source of coverage, the two *holders* that have the longest useful prefix of the prompt cached;
//! - a random sample of other workers;
//! - the session's worker, which wins ties, and the worker that the scheduler offers;
//! - during a partition, the prompt's fallback worker.
//!
//! With zones, all of these are local workers, except for the offered one and those that hold the request's own
//! conversation. Whether a request spills over to other remote workers is up to the scheduler.
//!
//! Ranking is a pure function: equal arguments give equal results.

use covey_mesh::input::Load;

use super::decision::{Prediction, Reason, ScoreTerms};
use super::sources::{HOLDERS, Source, Sources, Trust};
use crate::clock::Instant;
use crate::config::Policy;
use crate::index::Step;
use crate::random::mix;
use crate::tuning::Tuning;
use crate::workers::WorkerNo;

/// The fewest workers that are sampled in addition to the holders.
const SAMPLES_MIN: usize = 2;
/// The most workers that are sampled for a long prompt.
const SAMPLES_MAX: usize = 32;
/// The most workers that are sampled for a short prompt, unless all of them have long queues.
const SHORT_SAMPLES_MAX: usize = 4;
/// A short prompt samples one in this many workers. If gateways compared much of a pool, they would all select the same
/// worker, and never a slow one.
const WORKERS_PER_SAMPLE: usize = 4;
/// The most runners-up that a ranking keeps.
const RUNNERS_UP_MAX: usize = 5;
/// The number of workers that rendezvous hashing compares, which bounds its cost in large pools.
const RING_WORKERS: usize = 64;

/// The properties of a request that affect the ranking.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Query<'a> {
    /// The prompt's length and holders. There are no holders if coverage is ignored.
    pub(crate) sources: Sources<'a>,
    /// The length of the prefix that many conversations share, such as a system prompt.
    pub(crate) shared_tokens: u64,
    /// The number of conversations that have recently used the shared prefix.
    pub(crate) shared_uses: u32,
    /// Whether the request continues a conversation, and so may follow it to another zone.
    pub(crate) is_follow_up: bool,
    /// An eligible worker that the scheduler offers. It is always compared, because sampling would rarely find it.
    pub(crate) offered: Option<WorkerNo>,
    /// The hash of the session ID.
    pub(crate) session: Option<u64>,
    /// Identifies the worker that unreachable gateways would select. `None` unless the mesh is partitioned.
    pub(crate) fallback: Option<Fallback>,
    /// The request's position in this gateway's round robin.
    pub(crate) turn: u64,
}

impl Query<'_> {
    /// Returns whether a cache hit of this length includes earlier turns of the request's own conversation.
    pub(crate) const fn is_own_conversation(&self, cached_tokens: u64) -> bool {
        self.is_follow_up && cached_tokens > self.shared_tokens
    }
}

/// Identifies the fallback worker, on which gateways agree by rendezvous hashing when they cannot share coverage.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Fallback {
    /// The affinity key: a hash that all turns of a conversation share.
    pub(crate) key: u64,
    /// The fraction of requests that arrive at unreachable gateways, from 0 to 1.
    pub(crate) external_share: f64,
}

/// How long a request waits in a full engine, expressed as the tokens that an average worker could prefill in that time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EngineWait {
    /// The wait for a free slot.
    pub(crate) slot_tokens: u64,
    /// The wait for both a free slot and KV cache memory.
    pub(crate) total_tokens: u64,
}

/// The workers and their load at one moment.
pub(crate) trait Workers {
    /// Returns the preferred workers, eligible or not, in ascending order. These are the local workers, or all workers
    /// if no local one is eligible.
    fn preferred(&self) -> &[WorkerNo];

    /// Returns whether the worker is one of [`Self::preferred`].
    fn is_preferred(&self, worker: WorkerNo) -> bool;

    /// Returns whether the worker can be selected: healthy, not removed, not excluded.
    fn is_eligible(&self, worker: WorkerNo) -> bool;

    /// Returns how far each source of coverage can be trusted for the worker.
    fn trust(&self, worker: WorkerNo) -> Trust;

    /// Returns the load of this gateway at the worker.
    fn own_load(&self, worker: WorkerNo) -> Load;

    /// Returns the load of the other connected gateways at the worker.
    fn others_load(&self, worker: WorkerNo) -> Load;

    /// Returns the load that the worker reports but no gateway sent. The gateways have `accounted` tokens queued there.
    fn external_load(&self, worker: WorkerNo, accounted: u64) -> Load;

    /// Returns how many of the queued tokens the worker has not computed yet.
    fn uncomputed(&self, worker: WorkerNo, load: Load) -> u64;

    /// Returns how long a request that needs `pinned_tokens` of KV cache waits in the engine behind `load`.
    fn engine_wait(&self, worker: WorkerNo, load: Load, pinned_tokens: u64) -> EngineWait;

    /// Returns the fraction of recent requests whose engine had room to start them at once, from 0 to 1.
    fn room_share(&self) -> f64;

    /// Returns the round-trip time to the worker's zone, expressed like an [`EngineWait`].
    fn distance_tokens(&self, worker: WorkerNo) -> u64;

    /// Returns the cached tokens that `tokens` new ones would evict, each weighted by its probability of reuse. The
    /// `after_tokens` that were sent earlier, but have no placement yet, enter the cache first.
    fn evicted(&self, worker: WorkerNo, after_tokens: u64, tokens: u64) -> f64;

    /// Returns the fraction of requests in flight that are decoding, from 0 to 1.
    fn decoding_share(&self) -> f64;

    /// Returns when the worker last began or finished a prefill for any gateway, or [`Instant::ZERO`] if it never has.
    fn last_used_at(&self, worker: WorkerNo) -> Instant;

    /// Returns the weights of the score.
    fn tuning(&self) -> &Tuning;

    /// Returns the worker's prefill time per token relative to its pool's, or 1 if it is similar or unknown.
    fn slowness(&self, worker: WorkerNo) -> f64;

    /// Returns the hash ring: the preferred workers, sorted by the hash of their ID, which all gateways agree on.
    fn ring(&self) -> &[(u64, WorkerNo)];
}

/// A worker with its score for one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Scored {
    pub(crate) worker: WorkerNo,
    /// The predicted cache hit.
    pub(crate) cached: Prediction,
    /// The unweighted tokens that the worker has to prefill before this request.
    pub(crate) queued: u64,
    /// The unweighted wait for a slot or for memory that remains after the `queued` tokens.
    pub(crate) waiting: u64,
    pub(crate) terms: ScoreTerms,
    /// The sum of the terms. Lower is better.
    pub(crate) score: u64,
}

/// The selected worker and the alternatives that it was compared with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ranking {
    pub(crate) chosen: Scored,
    pub(crate) reason: Reason,
    /// Up to [`RUNNERS_UP_MAX`] other compared workers, in no particular order.
    pub(crate) runners_up: Vec<Scored>,
}

impl Ranking {
    pub(super) const fn uncontested(chosen: Scored, reason: Reason) -> Self {
        Self {
            chosen,
            reason,
            runners_up: Vec::new(),
        }
    }

    /// Switches to a worker that the ranking may not have compared, and records `reason`.
    pub(crate) fn switch_to(&mut self, scored: Scored, reason: Reason) {
        self.runners_up
            .retain(|other| other.worker != scored.worker);
        self.runners_up
            .push(std::mem::replace(&mut self.chosen, scored));
        self.reason = reason;
    }

    /// Keeps the chosen worker if `suits` accepts it, and otherwise switches to the best accepted runner-up and records
    /// `reason`. Returns `false` if no compared worker is accepted.
    pub(crate) fn prefer(&mut self, suits: impl Fn(&Scored) -> bool, reason: Reason) -> bool {
        if suits(&self.chosen) {
            return true;
        }

        let Some(best) = self
            .runners_up
            .iter_mut()
            .filter(|scored| suits(scored))
            .min_by_key(|scored| scored.score)
        else {
            return false;
        };

        std::mem::swap(best, &mut self.chosen);
        self.reason = reason;
        true
    }
}

/// Selects a worker, or returns `None` if none is eligible. `random` is the only source of randomness.
pub(crate) fn rank(
    policy: Policy,
    query: &Query<'_>,
    fleet: &impl Workers,
    random: u64,
) -> Option<Ranking> {
    let scorer = scorer_for(policy, query, fleet);
    let mut rng = Rng(random);
    match (policy, query.session) {
        (Policy::CacheAware, _) | (Policy::Sticky, None) => scorer.cache_aware(&mut rng),
        (Policy::LeastLoad, _) => scorer.least_loaded(&mut rng),
        (Policy::RoundRobin, _) => {
            let worker = scorer.next_eligible(query.turn, &[])?;
            Some(Ranking::uncontested(
                scorer.score(worker),
                Reason::RoundRobin,
            ))
        }
        (Policy::Sticky, Some(session)) => {
            let worker = scorer.rendezvous(session, usize::MAX)?;
            Some(Ranking::uncontested(scorer.score(worker), Reason::Session))
        }
    }
}

/// Scores one eligible worker in the same way as [`rank`].
pub(crate) fn score_worker(
    policy: Policy,
    query: &Query<'_>,
    fleet: &impl Workers,
    worker: WorkerNo,
) -> Scored {
    scorer_for(policy, query, fleet).score(worker)
}

fn scorer_for<'a, F: Workers>(policy: Policy, query: &'a Query<'a>, fleet: &'a F) -> Scorer<'a, F> {
    let mut scorer = Scorer::new(query, fleet);
    if policy == Policy::CacheAware
        && let Some(fallback) = query.fallback
    {
        scorer.assume_fallback_hit(fallback);
    }
    scorer
}

/// The cache hit that the fallback worker is assumed to have from the requests of unreachable gateways.
#[derive(Clone, Copy)]
struct AssumedHit {
    worker: WorkerNo,
    tokens: u64,
}

/// Scores workers for one request, and holds the inputs that are the same for all of them.
struct Scorer<'a, F> {
    query: &'a Query<'a>,
    fleet: &'a F,
    fallback: Option<AssumedHit>,
    /// See [`Workers::decoding_share`].
    decoding_share: f64,
    tuning: &'a Tuning,
    /// See [`amortized_share`].
    amortized_share: f64,
    /// See [`avoidable_wait_weight`].
    avoidable_wait_weight: f64,
    /// The longest prefix that any worker has according to placements, or is assumed to have.
    deepest_tokens: u64,
}

impl<'a, F: Workers> Scorer<'a, F> {
    fn new(query: &'a Query<'a>, fleet: &'a F) -> Self {
        let tuning = fleet.tuning();
        let decoding_share = if tuning.estimates_decoding {
            fleet.decoding_share()
        } else {
            1.0
        };

        Self {
            query,
            fleet,
            fallback: None,
            decoding_share,
            tuning,
            amortized_share: amortized_share(query, tuning),
            avoidable_wait_weight: avoidable_wait_weight(fleet.room_share(), tuning),
            deepest_tokens: query.sources.placed.deepest_tokens(),
        }
    }

    /// Returns whether a cache hit covers enough of the prompt to make its worker worth comparing.
    fn is_useful(&self, saved_tokens: u64) -> bool {
        saved_tokens > 0
            && saved_tokens as f64 >= self.tuning.useful_share * self.query.sources.tokens() as f64
    }

    /// Compares the holders with sampled workers, and with the fallback, session and offered workers.
    fn cache_aware(&self, rng: &mut Rng) -> Option<Ranking> {
        let mut compared: Vec<Scored> = Vec::with_capacity(HOLDERS + SHORT_SAMPLES_MAX + 2);
        for source in self.query.sources.all() {
            self.add_holders(source, &mut compared, rng);
        }
        let holders = compared.len();

        self.add_samples(&mut compared, rng);

        let fallback_worker = self.fallback.map(|hit| hit.worker);
        let session_worker = self
            .query
            .session
            .and_then(|session| self.rendezvous(session, RING_WORKERS));
        for worker in fallback_worker
            .into_iter()
            .chain(session_worker)
            .chain(self.query.offered)
        {
            if !is_compared(&compared, worker) {
                compared.push(self.score(worker));
            }
        }

        self.pick_best(compared, holders, session_worker)
    }

    /// Returns how many workers to sample. The more the request costs at the best holder, the more a search can gain.
    fn sample_count(&self, holders: &[Scored]) -> usize {
        // The prompt length caps the stake. Otherwise, long queues would make all gateways find the same idle worker.
        let tokens_at_stake = holders
            .iter()
            .map(|holder| holder.score)
            .fold(self.query.sources.tokens(), u64::min);
        let tokens_per_sample = self.tuning.tokens_per_sample;

        let workers = self.fleet.preferred().len();
        let has_good_holder = !holders.is_empty() && tokens_at_stake < tokens_per_sample;
        let samples_min = if has_good_holder {
            SAMPLES_MIN
        } else {
            (workers / WORKERS_PER_SAMPLE).clamp(SAMPLES_MIN, SHORT_SAMPLES_MAX)
        };

        usize::try_from(tokens_at_stake / tokens_per_sample.max(1))
            .unwrap_or(SAMPLES_MAX)
            .clamp(samples_min, SAMPLES_MAX)
            .min(workers)
    }

    /// Adds randomly sampled workers to the holders in `compared`.
    fn add_samples(&self, compared: &mut Vec<Scored>, rng: &mut Rng) {
        let workers = self.fleet.preferred().len();
        let samples = self.sample_count(compared);
        let samples_max = samples.max(self.tuning.short_samples_max).min(workers);
        compared.reserve(samples + 2);

        let offset = rng.below(workers);
        for taken in 0..samples_max {
            if taken >= samples && !self.needs_extra_sample(compared, taken) {
                return;
            }

            // Stratified sampling: each sample comes from a different part of the pool, so they rarely collide.
            let start = offset + (taken * workers + rng.below(workers)) / samples;
            let Some(worker) = self.next_eligible(start as u64, compared) else {
                return;
            };
            compared.push(self.score(worker));
        }
    }

    /// Returns whether the workers compared so far leave a reason to look further.
    fn needs_extra_sample(&self, compared: &[Scored], samples_taken: usize) -> bool {
        let Some(best) = compared.iter().min_by_key(|scored| scored.score) else {
            return true;
        };

        // A short prompt should not wait behind a long one.
        let wait_tokens = best.terms.queued.saturating_add(best.terms.busy);
        if wait_tokens >= samples_taken as u64 * self.tuning.tokens_per_sample {
            return true;
        }

        // In a small pool, a tie should go to the least recently used of all workers.
        self.fleet.preferred().len() <= self.tuning.short_samples_max && is_tied(compared, best)
    }

    /// Adds the workers with the longest useful prefix according to `source`, until [`HOLDERS`] of them are compared.
    /// Holders that an earlier source added count towards that number.
    fn add_holders(&self, source: Source<'_>, compared: &mut Vec<Scored>, rng: &mut Rng) {
        let mut count = 0;
        for (position, step) in source.steps.iter().enumerate() {
            let saved = source.length.reusable_tokens(step.depth);
            if count >= HOLDERS || !self.is_useful(saved) {
                break;
            }

            // A system prompt that is cached in another zone must not pull requests there.
            let may_leave_zone = position == 0 && self.query.is_own_conversation(saved);

            // The workers of one step have the same prefix, so random ones are picked and their load decides.
            count += count_compared(compared, step);
            while count < HOLDERS {
                let random = rng.next();
                let mut holder = self.random_holder(step, random, compared);
                if !may_leave_zone && holder.is_some_and(|worker| !self.fleet.is_preferred(worker))
                {
                    holder = self.preferred_holder(step, mix(random), compared);
                }

                let Some(worker) = holder else {
                    break;
                };
                compared.push(self.score(worker));
                count += 1;
            }
        }
    }

    /// Selects the worker with the lowest score. The first `holders` entries of `compared` are the holders.
    fn pick_best(
        &self,
        mut compared: Vec<Scored>,
        holders: usize,
        session_worker: Option<WorkerNo>,
    ) -> Option<Ranking> {
        // The session's worker wins ties, followed by the holders. But if a shared prefix is free to copy, its holders
        // lose ties, so that they do not attract every request. Remaining ties go to the least recently used worker,
        // because an engine that caches one conversation per slot would otherwise lose a live one.
        let is_copy_free = self.amortized_share == 1.0;
        let (position, best) = compared
            .iter()
            .enumerate()
            .min_by_key(|(position, scored)| {
                let is_session_worker = Some(scored.worker) == session_worker;
                let is_holder = *position < holders;
                let loses_ties = is_holder == is_copy_free;
                let is_only_pending = scored.cached.settled_tokens < scored.cached.claimed_tokens;
                let last_used_at = self.fleet.last_used_at(scored.worker);
                (
                    scored.score,
                    !is_session_worker,
                    loses_ties,
                    is_only_pending,
                    last_used_at,
                )
            })?;

        let reason = if Some(best.worker) == session_worker && is_tied(&compared, best) {
            Reason::Session
        } else if position < holders {
            Reason::CacheHit
        } else if self.assumed_tokens(best.worker) > best.cached.scored_tokens {
            Reason::Fallback
        } else if holders == 0 {
            Reason::Load
        } else {
            Reason::LessLoaded
        };

        let chosen = compared.swap_remove(position);
        self.trim_runners_up(&mut compared);
        Some(Ranking {
            chosen,
            reason,
            runners_up: compared,
        })
    }

    /// Keeps [`RUNNERS_UP_MAX`] workers. The offered worker has priority, because the scheduler may still need it.
    /// Holders come next, because operators ask why they were not selected.
    fn trim_runners_up(&self, runners_up: &mut Vec<Scored>) {
        if runners_up.len() <= RUNNERS_UP_MAX {
            return;
        }

        runners_up.select_nth_unstable_by_key(RUNNERS_UP_MAX, |scored| {
            let is_offered = Some(scored.worker) == self.query.offered;
            let is_holder = self.is_useful(scored.cached.tokens);
            (!is_offered, !is_holder, scored.score)
        });
        runners_up.truncate(RUNNERS_UP_MAX);
    }

    /// Compares all eligible workers. The scan starts at a random worker, which spreads out ties.
    fn least_loaded(&self, rng: &mut Rng) -> Option<Ranking> {
        let workers = self.fleet.preferred();
        let start = rng.below(workers.len());

        let chosen = workers[start..]
            .iter()
            .chain(&workers[..start])
            .filter(|worker| self.fleet.is_eligible(**worker))
            .map(|worker| self.score(*worker))
            .min_by_key(|scored| scored.score)?;
        Some(Ranking::uncontested(chosen, Reason::Load))
    }

    /// Maps `key` to an eligible worker by rendezvous hashing, so the result is stable while that worker is eligible.
    ///
    /// To bound the cost, only the `window` workers that follow the key on the ring are compared. If none of them is
    /// eligible, the next eligible worker on the ring is returned.
    fn rendezvous(&self, key: u64, window: usize) -> Option<WorkerNo> {
        let ring = self.fleet.ring();
        let (before, after) = ring.split_at(ring.partition_point(|(hash, _)| *hash < mix(key)));

        // Fast path: the overall winner is nearly always eligible, so the other workers' state need not be read.
        let ahead = &after[..after.len().min(window)];
        let wrapped = &before[..before.len().min(window - ahead.len())];
        let (_, winner) = highest_weight(key, ahead).max(highest_weight(key, wrapped))?;
        if self.fleet.is_eligible(winner) {
            return Some(winner);
        }

        let mut best = None;
        for (visited, (hash, worker)) in after.iter().chain(before).enumerate() {
            if visited >= window && best.is_some() {
                break;
            }

            let weighted = (mix(key ^ hash), *worker);
            if best.is_none_or(|best| weighted > best) && self.fleet.is_eligible(*worker) {
                best = Some(weighted);
            }
        }
        best.map(|(_, worker)| worker)
    }

    /// Credits the fallback worker with part of the prompt, because unreachable gateways may have sent it earlier
    /// turns. Does nothing if that part is too small to be useful.
    fn assume_fallback_hit(&mut self, fallback: Fallback) {
        let share = (fallback.external_share * self.tuning.fallback_factor).clamp(0.0, 1.0);
        if share < self.tuning.useful_share {
            return;
        }
        let Some(worker) = self.rendezvous(fallback.key, RING_WORKERS) else {
            return;
        };

        let reusable_tokens = self.query.sources.length().reusable_tokens(u32::MAX);
        let tokens = (reusable_tokens as f64 * share) as u64;
        self.fallback = Some(AssumedHit { worker, tokens });
        self.deepest_tokens = self.deepest_tokens.max(tokens);
    }

    /// Returns the assumed cache hit if `worker` is the fallback worker, and otherwise 0.
    fn assumed_tokens(&self, worker: WorkerNo) -> u64 {
        match self.fallback {
            Some(hit) if hit.worker == worker => hit.tokens,
            Some(_) | None => 0,
        }
    }

    /// Computes the cost of sending the request to `worker`.
    fn score(&self, worker: WorkerNo) -> Scored {
        let tuning = self.tuning;
        let prompt_tokens = self.query.sources.tokens();
        let cached = self.query.sources.at(worker, self.fleet.trust(worker));
        let uncached = self.charged_tokens(worker, &cached);
        let sent = self
            .fleet
            .own_load(worker)
            .plus(self.fleet.others_load(worker));
        let load = self.remaining_load(worker, sent);
        let queued = load.queued_tokens;

        // An idle worker gets no bonus for speed. It would win every request, and the others could not be measured.
        let slowness_min = if load.requests == 0 { 1.0 } else { 0.0 };
        let slowness = self.fleet.slowness(worker).max(slowness_min);

        // A pending prefix is computed once for all requests that share it, so waiting for it adds no work.
        let pending_prefix = cached
            .scored_tokens
            .min(cached.claimed_tokens)
            .saturating_sub(cached.settled_tokens);
        let queued_cost = queued.saturating_sub(pending_prefix) as f64 * slowness;
        let uncached_cost = uncached as f64 * (slowness + tuning.uncached_weight - 1.0);

        // Tokens in host memory take time to load, but they are not a new copy and evict nothing from that tier.
        let added = uncached.min(prompt_tokens.saturating_sub(cached.known_tokens));

        // Prompts take up cache space as they are computed, but appear in the coverage only when their responses start.
        let unplaced = queued.max(sent.queued_tokens);
        let evicted = self.fleet.evicted(worker, unplaced, added);

        // Recomputing tokens that another worker has cached wastes capacity, so they weigh extra in the delay.
        let moved = self.deepest_tokens.saturating_sub(prompt_tokens - added);
        let prefill_cost =
            queued_cost + uncached as f64 * slowness + tuning.moved_weight * moved as f64;

        let pinned = prompt_tokens.saturating_sub(self.query.shared_tokens.max(pending_prefix));
        let wait = self.fleet.engine_wait(worker, load, pinned);

        let terms = ScoreTerms {
            queued: queued_cost as u64,
            uncached: uncached_cost as u64,
            evicted: (tuning.evicted_weight * evicted) as u64,
            delay: self.delay_cost(load, prefill_cost) as u64,
            busy: self.busy_cost(wait, queued) as u64,
            distance: self.fleet.distance_tokens(worker),
        };
        Scored {
            worker,
            cached,
            queued,
            waiting: wait.total_tokens.saturating_sub(queued),
            terms,
            score: terms.sum(),
        }
    }

    /// Returns the cost of waiting in a full engine. The `queued` tokens are prefilled meanwhile, so only the rest of
    /// the wait counts.
    ///
    /// In a full pool, a wait for memory costs nothing. A request that moved would need its memory elsewhere, where its
    /// prompt would evict what other conversations still need.
    fn busy_cost(&self, wait: EngineWait, queued: u64) -> f64 {
        let for_slot = wait.slot_tokens.saturating_sub(queued) as f64;
        let total = wait.total_tokens.saturating_sub(queued) as f64;

        self.tuning.busy_weight * (for_slot + self.avoidable_wait_weight * total)
    }

    /// Returns the uncached tokens that this request pays for, which excludes the amortized part of a shared
    /// prefix.
    fn charged_tokens(&self, worker: WorkerNo, cached: &Prediction) -> u64 {
        let cached_tokens = cached.scored_tokens.max(self.assumed_tokens(worker));
        let copied_tokens = self.query.shared_tokens.saturating_sub(cached_tokens);
        let amortized_tokens = (copied_tokens as f64 * self.amortized_share) as u64;

        self.query
            .sources
            .tokens()
            .saturating_sub(cached_tokens + amortized_tokens)
    }

    /// Returns the delay, in tokens, that this request and the worker's running requests cause each other.
    fn delay_cost(&self, load: Load, prefill_cost: f64) -> f64 {
        let requests = f64::from(load.requests);

        // Prefills slow down every stream on the worker. Queued prefills count too, because they have already made
        // those streams late. The LMetric policy likewise multiplies prefill tokens by the number of requests.
        let streams = self.tuning.stream_weight * requests * self.decoding_share;

        // Every decode step reads this request's context. Counting the requests that this slows down, rather than their
        // contexts, keeps the batches equally large, so that no worker runs out of slots before the others.
        let context_cost =
            self.tuning.context_weight * self.decoding_share * self.query.sources.tokens() as f64;

        streams * prefill_cost + requests * (self.tuning.request_tokens + context_cost)
    }

    /// Returns a worker's total load, given the gateways' `load`. It excludes the tokens that are probably prefilled by now.
    fn remaining_load(&self, worker: WorkerNo, mut load: Load) -> Load {
        let external = self.fleet.external_load(worker, load.queued_tokens);

        if load.queued_tokens > 0 && self.tuning.estimates_progress {
            load.queued_tokens = self.fleet.uncomputed(worker, load);
        }

        if self.tuning.counts_external_load {
            load.plus(external)
        } else {
            load
        }
    }

    /// Returns a random eligible worker from `step` that has not been compared yet.
    fn random_holder(&self, step: &Step, random: u64, compared: &[Scored]) -> Option<WorkerNo> {
        let holders = step.len();
        if count_compared(compared, step) >= holders as usize {
            return None;
        }

        // Fast path: the first pick nearly always works, and `nth` finds it without visiting the workers before it.
        let start = (random % u64::from(holders)) as u32;
        if let Some(worker) = step.nth(start)
            && self.can_add(worker, compared)
        {
            return Some(worker);
        }

        let later = step.iter().skip(start as usize + 1);
        let earlier = step.iter().take(start as usize);
        later
            .chain(earlier)
            .find(|worker| self.can_add(*worker, compared))
    }

    /// Like [`Self::random_holder`], but returns only a preferred worker.
    fn preferred_holder(&self, step: &Step, random: u64, compared: &[Scored]) -> Option<WorkerNo> {
        rotated(self.fleet.preferred(), random)
            .find(|worker| step.contains(*worker) && self.can_add(*worker, compared))
    }

    /// Returns the first eligible worker that has not been compared yet, searching from `start` and wrapping around.
    fn next_eligible(&self, start: u64, compared: &[Scored]) -> Option<WorkerNo> {
        rotated(self.fleet.preferred(), start).find(|worker| self.can_add(*worker, compared))
    }

    fn can_add(&self, worker: WorkerNo, compared: &[Scored]) -> bool {
        self.fleet.is_eligible(worker) && !is_compared(compared, worker)
    }
}

/// Visits all `workers`, beginning at position `start` and wrapping around. `start` may be any number.
pub(crate) fn rotated(workers: &[WorkerNo], start: u64) -> impl Iterator<Item = WorkerNo> {
    let start = (start % (workers.len().max(1) as u64)) as usize;
    workers[start..].iter().chain(&workers[..start]).copied()
}

/// Returns the fraction of a shared prefix's prefill cost that this request does not pay, from 0 to 1. The cost of
/// copying the prefix to another worker is amortized over the requests that are expected to reuse it there.
fn amortized_share(query: &Query<'_>, tuning: &Tuning) -> f64 {
    if query.shared_uses == 0 {
        return 0.0;
    }

    // A new holder splits future requests with the existing ones, so a rare prefix is not copied to every worker.
    let holders = query.sources.placed.holders_of(query.shared_tokens);
    let expected_uses =
        tuning.repaying_factor * f64::from(query.shared_uses) / f64::from(holders + 1);
    let own_share = expected_uses.max(1.0).recip();

    // A tiny cost is waived. Otherwise, a new worker would get no requests for as long as any holder is idle.
    let is_negligible = own_share * (query.shared_tokens as f64) < tuning.request_tokens;
    if is_negligible { 1.0 } else { 1.0 - own_share }
}

/// Returns the part of a wait's weight that depends on the room in the pool.
///
/// While the pool has room, the wait is avoidable, and worth a cache miss. In a full pool, a request that moves only takes
/// another one's turn, and its prefill lengthens all queues. The weight therefore fades quickly as the pool fills:
/// it is halved once a sixth of the requests wait.
fn avoidable_wait_weight(room_share: f64, tuning: &Tuning) -> f64 {
    tuning.avoidable_wait_weight * room_share.powi(4)
}

/// Returns the highest rendezvous weight for `key` in a part of the ring, and the worker that has it.
fn highest_weight(key: u64, ring: &[(u64, WorkerNo)]) -> Option<(u64, WorkerNo)> {
    ring.iter()
        .map(|(hash, worker)| (mix(key ^ hash), *worker))
        .max_by_key(|(weight, _)| *weight)
}

/// Returns whether another compared worker has the same score as `best`.
fn is_tied(compared: &[Scored], best: &Scored) -> bool {
    compared
        .iter()
        .any(|other| other.worker != best.worker && other.score == best.score)
}

fn is_compared(compared: &[Scored], worker: WorkerNo) -> bool {
    compared.iter().any(|scored| scored.worker == worker)
}

/// Returns how many of the workers in `step` have been compared.
fn count_compared(compared: &[Scored], step: &Step) -> usize {
    compared
        .iter()
        .filter(|scored| step.contains(scored.worker))
        .count()
}

/// The SplitMix64 random number generator.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// Returns a number in `0..bound`, or 0 if that range is empty.
    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }
}

#[cfg(test)]
mod tests;
