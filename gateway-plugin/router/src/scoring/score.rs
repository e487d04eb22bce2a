//! Selects a worker: compares the two deepest useful holders of each source with sampled other workers, by the work
//! that each choice causes.
//!
//! ```text
//! score = queued + 2 × uncached + 4 × evicted + delay + busy
//! ```
//!
//! [`ScoreTerms`] explains the terms. Not all workers are compared, because load is some milliseconds old and many gateways
//! would select the same worker. The session's worker is compared, too, and wins ties. While some gateways are
//! unreachable, so is the prompt's fallback worker.
//!
//! The selection is pure: equal arguments give equal choices.

use covey_mesh::input::Load;

use super::decision::{Prediction, Reason, ScoreTerms};
use super::policy::Policy;
use super::sources::{HOLDERS, Source, Sources, Trust};
use crate::index::Step;
use crate::random::mix;
use crate::tuning::Tuning;
use crate::workers::WorkerNo;

/// Bounds of the number of compared workers that are sampled.
const SAMPLES_MIN: usize = 2;
const SAMPLES_MAX: usize = 32;
/// Samples for a short prompt, and workers for each of them. If a large part of a pool is compared, gateways select the
/// same worker, and never a slow one.
const SHORT_SAMPLES_MAX: usize = 4;
const WORKERS_PER_SAMPLE: usize = 4;
/// Number of other compared workers that a decision keeps.
const RUNNERS_UP_MAX: usize = 5;
/// Workers among which a key selects one in a large pool.
const RING_WORKERS: usize = 64;

/// Properties of a request that affect the choice.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Query<'a> {
    /// Length and holders of the prompt. There are no holders if coverage is ignored.
    pub(crate) sources: Sources<'a>,
    /// Length of the prefix that many conversations share, and the number of recent ones.
    pub(crate) shared_tokens: u64,
    pub(crate) shared_uses: u32,
    /// The eligible worker that the queue or the reserve offers to the request. Samples would rarely find it.
    pub(crate) offered: Option<WorkerNo>,
    /// Hash of the session.
    pub(crate) session: Option<u64>,
    /// Worker that unreachable gateways would select; `None` if no gateway is unreachable.
    pub(crate) fallback: Option<Fallback>,
    /// Position of the request in the round robin of this gateway.
    pub(crate) turn: u64,
}

/// The worker that every gateway selects for a prompt without coverage, by rendezvous hashing.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Fallback {
    /// Hash that all turns of a conversation share.
    pub(crate) key: u64,
    /// Share of the requests that arrive at unreachable gateways, 0 to 1.
    pub(crate) external_share: f64,
}

/// The workers and their load at one moment.
pub(crate) trait Workers {
    /// Returns all workers of this gateway in ascending order.
    fn all(&self) -> &[WorkerNo];
    /// Returns whether the worker can be selected: healthy, not removed, not excluded.
    fn is_eligible(&self, worker: WorkerNo) -> bool;
    /// Returns how far the sources of coverage are believed at the worker.
    fn trust(&self, worker: WorkerNo) -> Trust;
    /// Returns the load of this gateway at the worker.
    fn own_load(&self, worker: WorkerNo) -> Load;
    /// Returns the load of the other connected gateways at the worker.
    fn others_load(&self, worker: WorkerNo) -> Load;
    /// Returns the load that the worker reports beyond `accounted` queued tokens of all gateways.
    fn external_load(&self, worker: WorkerNo, accounted: u64) -> Load;
    /// Returns how many of the queued tokens the worker has not computed yet.
    fn uncomputed(&self, worker: WorkerNo, load: Load) -> u64;
    /// Returns the number of tokens that an average worker could compute while one of `requests` requests waits for a
    /// slot.
    fn waiting_tokens(&self, worker: WorkerNo, requests: u32) -> u64;
    /// Returns the sum of `exp(−age / τ)` over the cached tokens that `tokens` new ones evict, if `after_tokens` other
    /// new ones arrive first.
    fn evicted(&self, worker: WorkerNo, after_tokens: u64, tokens: u64) -> f64;
    /// Returns the share of the requests in flight that have their first token, 0 to 1.
    fn decoding_share(&self) -> f64;
    /// Returns the time for reading one token of context in all steps of a response, in computed prompt tokens.
    fn context_cost(&self) -> f64;
    fn tuning(&self) -> &Tuning;
    /// Returns the worker's time for a token divided by the fleet's; 1 if it is similar or unknown.
    fn slowness(&self, worker: WorkerNo) -> f64;
    /// Returns all workers with the hashes of their IDs, in ascending order of these. They are the same on every
    /// gateway.
    fn ring(&self) -> &[(u64, WorkerNo)];
}

/// A compared worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Scored {
    /// The worker.
    pub(crate) worker: WorkerNo,
    /// Tokens of the prompt in its cache.
    pub(crate) cached: Prediction,
    /// Queued tokens that are not computed yet, without a weight.
    pub(crate) queued: u64,
    /// The terms of the score.
    pub(crate) terms: ScoreTerms,
    /// Sum of the terms. Lower is better.
    pub(crate) score: u64,
}

/// A choice and the other compared workers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ranking {
    /// The worker.
    pub(crate) chosen: Scored,
    /// Reason for the choice.
    pub(crate) reason: Reason,
    /// The best of the other compared workers.
    pub(crate) runners_up: Vec<Scored>,
}

impl Ranking {
    /// Selects the best compared worker that `suits`, for this reason. Returns `false` if there is none.
    pub(crate) fn prefer(&mut self, suits: impl Fn(&Scored) -> bool, reason: Reason) -> bool {
        if suits(&self.chosen) {
            return true;
        }
        let Some(best) = self
            .runners_up
            .iter_mut()
            .filter(|it| suits(it))
            .min_by_key(|it| it.score)
        else {
            return false;
        };
        std::mem::swap(best, &mut self.chosen);
        self.reason = reason;
        true
    }
}

/// Selects a worker. Returns `None` if none can be used. `random` is the only source of randomness.
pub(crate) fn rank(
    policy: Policy,
    query: &Query<'_>,
    fleet: &impl Workers,
    random: u64,
) -> Option<Ranking> {
    let scorer = scorer_for(policy, query, fleet);
    let mut rng = Rng(random);
    match (policy, query.session) {
        (Policy::CacheAware, _) | (Policy::Sticky, None) => scorer.deepest_or_lighter(&mut rng),
        (Policy::LeastLoad, _) => scorer.least_loaded(&mut rng),
        (Policy::RoundRobin, _) => scorer.alone(
            scorer.eligible_where(query.turn, |_| true)?,
            Reason::RoundRobin,
        ),
        (Policy::Sticky, Some(session)) => {
            scorer.alone(scorer.highest(session, usize::MAX)?, Reason::Session)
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
    scorer_for(policy, query, fleet).scored(worker)
}

fn scorer_for<'a, F: Workers>(policy: Policy, query: &'a Query<'a>, fleet: &'a F) -> Scorer<'a, F> {
    let mut scorer = Scorer::new(query, fleet);
    if policy == Policy::CacheAware
        && let Some(fallback) = query.fallback
        && let Some((worker, tokens)) = scorer.expected_at(fallback)
    {
        scorer.fallback = Some((worker, tokens));
        scorer.deepest_tokens = scorer.deepest_tokens.max(tokens);
    }
    scorer
}

/// Returns the worker of a part of the ring whose hash together with `key` is the highest, with this hash.
fn highest_of(key: u64, ring: &[(u64, WorkerNo)]) -> Option<(u64, WorkerNo)> {
    let ranked = ring.iter().map(|(hash, worker)| (mix(key ^ hash), *worker));
    ranked.max_by_key(|(hash, _)| *hash)
}

struct Scorer<'a, F> {
    query: &'a Query<'a>,
    fleet: &'a F,
    /// The prompt's fallback worker, and the number of tokens that it is expected to have.
    fallback: Option<(WorkerNo, u64)>,
    decoding_share: f64,
    context_cost: f64,
    tuning: &'a Tuning,
    /// The part of a copy of the shared prefix for which later requests pay.
    repaid_share: f64,
    /// The most tokens that a worker has by its placements, or is expected to have.
    deepest_tokens: u64,
}

impl<'a, F: Workers> Scorer<'a, F> {
    fn new(query: &'a Query<'a>, fleet: &'a F) -> Self {
        let tuning = fleet.tuning();
        let mut repaid_share = 0.0;
        if query.shared_uses > 0 {
            // A new holder gets an equal part of the requests. So a rare prefix is not copied to every worker.
            let holders = query.sources.placed.holders_of(query.shared_tokens);
            let later =
                tuning.repaying_factor * f64::from(query.shared_uses) / f64::from(holders + 1);
            let own_share = later.max(1.0).recip();
            // Otherwise, a new worker would get no request as long as a holder is idle.
            let is_free = own_share * (query.shared_tokens as f64) < tuning.request_tokens;
            repaid_share = if is_free { 1.0 } else { 1.0 - own_share };
        }
        Self {
            query,
            fleet,
            fallback: None,
            decoding_share: if tuning.estimates_decoding {
                fleet.decoding_share()
            } else {
                1.0
            },
            context_cost: tuning.context_weight * fleet.context_cost(),
            tuning,
            repaid_share,
            deepest_tokens: query.sources.placed.deepest_tokens(),
        }
    }

    fn is_useful(&self, saved_tokens: u64) -> bool {
        saved_tokens > 0
            && saved_tokens as f64 >= self.tuning.useful_share * self.query.sources.tokens() as f64
    }

    fn deepest_or_lighter(&self, rng: &mut Rng) -> Option<Ranking> {
        let mut compared: Vec<Scored> = Vec::with_capacity(HOLDERS + SHORT_SAMPLES_MAX + 2);
        for source in self.query.sources.all() {
            self.add_holders(source, &mut compared, rng);
        }
        let holders = compared.len();
        self.add_samples(&mut compared, rng);
        let of_session = self
            .query
            .session
            .and_then(|key| self.highest(key, RING_WORKERS));
        for worker in self
            .fallback
            .map(|(worker, _)| worker)
            .into_iter()
            .chain(of_session)
            .chain(self.query.offered)
        {
            if compared.iter().all(|other| other.worker != worker) {
                compared.push(self.scored(worker));
            }
        }
        self.best(compared, holders, of_session)
    }

    /// Adds random workers to the holders: the more, the higher the cost at the best holder is.
    fn add_samples(&self, compared: &mut Vec<Scored>, rng: &mut Rng) {
        // A long queue does not raise the number beyond that of the prompt. Otherwise, all gateways would find the same
        // idle worker.
        let scores = compared.iter().map(|holder| holder.score);
        let at_stake = scores.fold(self.query.sources.tokens(), u64::min);
        let workers = self.fleet.all().len();
        let has_good_holder = !compared.is_empty() && at_stake < self.tuning.tokens_per_sample;
        let least = if has_good_holder {
            SAMPLES_MIN
        } else {
            (workers / WORKERS_PER_SAMPLE).clamp(SAMPLES_MIN, SHORT_SAMPLES_MAX)
        };
        let samples =
            usize::try_from(at_stake / self.tuning.tokens_per_sample.max(1)).unwrap_or(SAMPLES_MAX);
        let samples = samples.clamp(least, SAMPLES_MAX).min(workers);
        compared.reserve(samples + 2);
        let first = rng.below(workers);
        for nth in 0..samples.max(self.tuning.short_samples_max).min(workers) {
            // A short prompt looks further rather than wait behind a long one.
            let is_short_wait = |best: &Scored| {
                best.terms.queued.saturating_add(best.terms.busy)
                    < nth as u64 * self.tuning.tokens_per_sample
            };
            if nth >= samples
                && compared
                    .iter()
                    .min_by_key(|it| it.score)
                    .is_some_and(is_short_wait)
            {
                return;
            }
            // Each sample is from another part of the pool, so that they are rarely equal.
            let start = first + (nth * workers + rng.below(workers)) / samples;
            let is_new = |worker: &WorkerNo| compared.iter().all(|other| other.worker != *worker);
            let Some(worker) = self.eligible_where(start as u64, is_new) else {
                return;
            };
            compared.push(self.scored(worker));
        }
    }

    /// Adds the deepest useful holders of one source. Those that an earlier source has added count, too.
    fn add_holders(&self, source: Source<'_>, compared: &mut Vec<Scored>, rng: &mut Rng) {
        let mut count = 0;
        for step in source.steps {
            let saved = source.length.reusable_tokens(step.depth);
            if count >= HOLDERS || !self.is_useful(saved) {
                break;
            }
            count += compared
                .iter()
                .filter(|it| step.contains(it.worker))
                .count();
            // All holders of a prefix are equal, so any two of them are compared by load.
            while count < HOLDERS {
                let Some(worker) = self.eligible_of(step, rng.next(), compared) else {
                    break;
                };
                compared.push(self.scored(worker));
                count += 1;
            }
        }
    }

    /// Returns the worker with the lowest score. The session's worker wins ties, then holders.
    fn best(
        &self,
        mut compared: Vec<Scored>,
        holders: usize,
        of_session: Option<WorkerNo>,
    ) -> Option<Ranking> {
        let order = |at: &usize| {
            // The holders of a shared prefix must not get every request because of it.
            let yields = self.repaid_share == 1.0 && *at < holders;
            (
                compared[*at].score,
                Some(compared[*at].worker) != of_session,
                yields,
            )
        };
        let at = (0..compared.len()).min_by_key(order)?;
        let is_tied = compared
            .iter()
            .filter(|it| it.score == compared[at].score)
            .count()
            > 1;
        let reason = match holders {
            _ if is_tied && Some(compared[at].worker) == of_session => Reason::Session,
            _ if at >= holders && self.is_chosen_as_fallback(&compared[at]) => Reason::Fallback,
            0 => Reason::Load,
            _ if at < holders => Reason::CacheHit,
            _ => Reason::LessLoaded,
        };
        let chosen = compared.swap_remove(at);
        if compared.len() > RUNNERS_UP_MAX {
            // Holders stay in the decision, because operators ask why they were not selected.
            let order = |it: &Scored| {
                (
                    Some(it.worker) != self.query.offered,
                    !self.is_useful(it.cached.tokens),
                    it.score,
                )
            };
            compared.select_nth_unstable_by_key(RUNNERS_UP_MAX, order);
            compared.truncate(RUNNERS_UP_MAX);
        }
        Some(Ranking {
            chosen,
            reason,
            runners_up: compared,
        })
    }

    fn least_loaded(&self, rng: &mut Rng) -> Option<Ranking> {
        let workers = self.fleet.all();
        let start = rng.below(workers.len());
        let from_start = workers[start..].iter().chain(&workers[..start]);
        let eligible = from_start.filter(|worker| self.fleet.is_eligible(**worker));
        let chosen = eligible
            .map(|worker| self.scored(*worker))
            .min_by_key(|scored| scored.score)?;
        Some(Ranking {
            chosen,
            reason: Reason::Load,
            runners_up: Vec::new(),
        })
    }

    /// Returns the eligible worker whose ID has the highest hash together with `key` (rendezvous hashing). The result
    /// changes only if this worker cannot be used. Only the `workers` that follow the key on the ring are compared, so
    /// that the cost does not grow with the pool.
    fn highest(&self, key: u64, workers: usize) -> Option<WorkerNo> {
        let ring = self.fleet.ring();
        let (before, after) = ring.split_at(ring.partition_point(|(hash, _)| *hash < mix(key)));
        // The highest worker is nearly always eligible. Checking only it saves reading the state of several others.
        let after_len = after.len().min(workers);
        let wrapped = &before[..before.len().min(workers - after_len)];
        let (_, first) = highest_of(key, &after[..after_len]).max(highest_of(key, wrapped))?;
        if self.fleet.is_eligible(first) {
            return Some(first);
        }
        let mut best = None;
        for (nth, (hash, worker)) in after.iter().chain(before).enumerate() {
            if nth >= workers && best.is_some() {
                break;
            }
            let ranked = Some((mix(key ^ hash), *worker));
            if ranked > best && self.fleet.is_eligible(*worker) {
                best = ranked;
            }
        }
        best.map(|(_, worker)| worker)
    }

    fn alone(&self, worker: WorkerNo, reason: Reason) -> Option<Ranking> {
        Some(Ranking {
            chosen: self.scored(worker),
            reason,
            runners_up: Vec::new(),
        })
    }

    /// Returns the fallback worker and the number of tokens that it is expected to have; `None` if the number is too
    /// low to matter.
    fn expected_at(&self, fallback: Fallback) -> Option<(WorkerNo, u64)> {
        let share = (fallback.external_share * self.tuning.fallback_factor).clamp(0.0, 1.0);
        if share < self.tuning.useful_share {
            return None;
        }
        let all = self.query.sources.length().reusable_tokens(u32::MAX);
        self.highest(fallback.key, RING_WORKERS)
            .map(|worker| (worker, (all as f64 * share) as u64))
    }

    /// Returns whether the worker was selected because it is the fallback worker, and not because of its coverage.
    fn is_chosen_as_fallback(&self, chosen: &Scored) -> bool {
        let cached = chosen.cached.scored_tokens;
        self.fallback
            .is_some_and(|(worker, expected)| worker == chosen.worker && expected > cached)
    }

    fn scored(&self, worker: WorkerNo) -> Scored {
        let cached = self.query.sources.at(worker, self.fleet.trust(worker));
        let fallback = self.fallback.filter(|(fallback, _)| *fallback == worker);
        let present = cached
            .scored_tokens
            .max(fallback.map_or(0, |(_, tokens)| tokens));
        let (prompt_tokens, tuning) = (self.query.sources.tokens(), self.tuning);
        let repaid = self.query.shared_tokens.saturating_sub(present) as f64 * self.repaid_share;
        let uncached = prompt_tokens.saturating_sub(present + repaid as u64);
        let Load {
            requests,
            queued_tokens: queued,
            context_tokens,
            ..
        } = self.load(worker);
        // An idle worker that seems fast must not get every request, or the others could not show their speed.
        let slowness = self
            .fleet
            .slowness(worker)
            .max(if requests == 0 { 1.0 } else { 0.0 });
        // A pending prefix is computed once for all requests that share it, so waiting for it adds no work.
        let shared = cached.scored_tokens.min(cached.claimed_tokens);
        let shared = shared.saturating_sub(cached.settled_tokens);
        let queued_cost = queued.saturating_sub(shared) as f64 * slowness;
        let uncached_cost = uncached as f64 * (slowness + tuning.uncached_weight - 1.0);
        // Each step of a prefill is also a step of all streams of its worker. The queue counts because these streams
        // are late already. LMetric multiplies the same tokens by the number of requests.
        let streams = tuning.stream_weight * f64::from(requests) * self.decoding_share;
        // Tokens in host memory take time, but they are no second copy, and evict nothing from that tier.
        let added = uncached.min(prompt_tokens.saturating_sub(cached.known_tokens));
        let moved = self.deepest_tokens.saturating_sub(prompt_tokens - added);
        // Each step reads all contexts: this request waits for those of the others, and each of them for its own.
        let contexts = context_tokens as f64 + f64::from(requests) * prompt_tokens as f64;
        let delay = streams
            * (queued_cost + uncached as f64 * slowness + tuning.moved_weight * moved as f64)
            + self.context_cost * contexts
            + f64::from(requests) * tuning.request_tokens;
        let waiting = self
            .fleet
            .waiting_tokens(worker, requests.saturating_add(1));
        let terms = ScoreTerms {
            queued: queued_cost as u64,
            uncached: uncached_cost as u64,
            evicted: (tuning.evicted_weight * self.fleet.evicted(worker, queued, added)) as u64,
            delay: delay as u64,
            // The worker computes the queue while requests wait for a slot.
            busy: (tuning.busy_weight * waiting.saturating_sub(queued) as f64) as u64,
        };
        Scored {
            worker,
            cached,
            queued,
            terms,
            score: terms.sum(),
        }
    }

    /// Returns the whole load of a worker, without the queued tokens that it has computed by now.
    fn load(&self, worker: WorkerNo) -> Load {
        let mut load = self
            .fleet
            .own_load(worker)
            .plus(self.fleet.others_load(worker));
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

    /// Returns a random eligible worker of the step that was not compared yet.
    fn eligible_of(&self, step: &Step, start: u64, taken: &[Scored]) -> Option<WorkerNo> {
        let free = |worker: &WorkerNo| {
            self.fleet.is_eligible(*worker) && taken.iter().all(|other| other.worker != *worker)
        };
        let len = step.len();
        if taken.iter().filter(|it| step.contains(it.worker)).count() >= len as usize {
            return None;
        }
        let start = (start % u64::from(len)) as u32;
        // The first choice is nearly always free, and `nth` finds it without visiting the workers before it.
        step.nth(start).filter(free).or_else(|| {
            let later = step.iter().skip(start as usize + 1);
            later.chain(step.iter().take(start as usize)).find(free)
        })
    }

    /// Returns the first eligible worker for which `also` holds, from a position on, with wraparound.
    fn eligible_where(&self, start: u64, also: impl Fn(&WorkerNo) -> bool) -> Option<WorkerNo> {
        let workers = self.fleet.all();
        let start = (start % (workers.len().max(1) as u64)) as usize;
        let mut from_start = workers[start..].iter().chain(&workers[..start]);
        from_start
            .find(|worker| self.fleet.is_eligible(**worker) && also(worker))
            .copied()
    }
}

/// Random number generator (SplitMix64).
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }
}

#[cfg(test)]
mod tests;
