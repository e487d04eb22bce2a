//! Selects a worker: compares the two deepest useful holders of each source with sampled other workers, by the work
//! that each choice causes.
//!
//! ```text
//! score = queued + 2 × uncached + 4 × evicted + delay + busy
//! ```
//!
//! [`Terms`] explains the terms. Not all workers are compared, because load is some milliseconds old and many gateways
//! would select the same worker. The session's worker is compared, too, and wins ties. While some gateways are
//! unreachable, so is the prompt's fallback worker.
//!
//! The selection is pure: equal arguments give equal choices.

use covey_mesh::input::Load;

use super::decision::{Prediction, Reason, Terms};
use super::sources::{HOLDERS, Source, Sources, Trust};
use crate::fleet::{WorkerNo, sum};
use crate::index::Step;
use crate::policy::Policy;
use crate::random::mix;

// The following values result from simulations (`docs/policy.md`).
/// Bounds of the number of compared workers that are sampled.
const SAMPLES_MIN: usize = 2;
const SAMPLES_MAX: usize = 32;
/// Samples for a short prompt, and workers for each of them. If a large part of a pool is compared, gateways select the
/// same worker, and never a slow one.
const SHORT_SAMPLES_MAX: usize = 4;
const WORKERS_PER_SAMPLE: usize = 4;
/// Tokens at stake for each sample. Long prompts gain most from a good worker. They are also too rare to meet at one
/// worker before the load has reached the other gateways: an engine computes only a few hundred tokens in that time.
const TOKENS_PER_SAMPLE: u64 = 1_024;
/// Number of other compared workers that a decision keeps.
const RUNNERS_UP_MAX: usize = 5;
/// Smallest share of the prompt that makes a holder useful.
const USEFUL_SHARE: f64 = 0.1;
/// Weight of an uncached token compared with a queued one. Computing it also delays later requests, while waiting does
/// not.
const UNCACHED_WEIGHT: f64 = 2.0;
/// Weight of an evicted token that was just used. It becomes an uncached token, and then evicts another one.
const EVICTED_WEIGHT: f64 = 4.0;
/// Weight of the delay of one stream, compared with that of the request itself. With 1, conversations leave lightly
/// loaded holders.
const STREAM_WEIGHT: f64 = 0.5;
/// Weight of a running request in tokens: small compared with a prompt, but enough to distribute requests whose prompts
/// are cached.
const REQUEST_TOKENS: u64 = 128;
/// Part of the prompt that its fallback worker is expected to have, divided by the share of requests that arrive at
/// unreachable gateways.
const FALLBACK_FACTOR: f64 = 2.0;

/// Recent requests with the same prefix above which the prefix counts as shared, such as a system prompt.
const SHARING: u32 = 3;
/// A shared prefix with fewer tokens is ignored: another worker has it after one request.
const SHORT_TOKENS: u64 = 512;
/// Workers among which a key selects one in a large pool.
const RING_WORKERS: usize = 64;

/// Properties of a request that affect the choice.
#[derive(Clone, Copy, Debug)]
pub(super) struct Query<'a> {
    /// Length and holders of the prompt. There are no holders if coverage is ignored.
    pub(super) sources: Sources<'a>,
    /// Number of recent requests with the same cached prefix, including this one.
    pub(super) uses: u32,
    /// Hash of the session.
    pub(super) session: Option<u64>,
    /// Worker that unreachable gateways would select; `None` if no gateway is unreachable.
    pub(super) fallback: Option<Fallback>,
    /// Position of the request in the round robin of this gateway.
    pub(super) turn: u64,
}

/// The worker that every gateway selects for a prompt without coverage, by rendezvous hashing.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Fallback {
    /// Hash that all turns of a conversation share.
    pub(super) key: u64,
    /// Share of the requests that arrive at unreachable gateways, 0 to 1.
    pub(super) external_share: f64,
}

/// The workers and their load at one moment.
pub(super) trait Workers {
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
    /// Returns how many of the queued tokens the worker has computed by now.
    fn computed_of(&self, worker: WorkerNo, queued_tokens: u64) -> u64;
    /// Returns the number of tokens that an average worker could compute while one of `requests` requests waits for a
    /// slot.
    fn waiting_tokens(&self, worker: WorkerNo, requests: u32) -> u64;
    /// Returns the sum of `exp(−age / τ)` over the cached tokens that `tokens` new ones evict, if `after_tokens` other
    /// new ones arrive first.
    fn evicted(&self, worker: WorkerNo, after_tokens: u64, tokens: u64) -> f64;
    /// Returns the share of the requests in flight that have their first token, 0 to 1.
    fn decoding_share(&self) -> f64;
    /// Returns the worker's time for a token divided by the fleet's; 1 if it is similar or unknown.
    fn slowness(&self, worker: WorkerNo) -> f64;
    /// Returns all workers with the hashes of their IDs, in ascending order of these. They are the same on every
    /// gateway.
    fn ring(&self) -> &[(u64, WorkerNo)];
}

/// A compared worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Scored {
    /// The worker.
    pub(super) worker: WorkerNo,
    /// Tokens of the prompt in its cache.
    pub(super) cached: Prediction,
    /// Queued tokens that are not computed yet, without a weight.
    pub(super) queued: u64,
    /// The terms of the score.
    pub(super) terms: Terms,
    /// Sum of the terms. Lower is better.
    pub(super) score: u64,
}

/// A choice and the other compared workers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ranking {
    /// The worker.
    pub(super) chosen: Scored,
    /// Reason for the choice.
    pub(super) reason: Reason,
    /// The best of the other compared workers.
    pub(super) runners_up: Vec<Scored>,
}

/// Selects a worker. Returns `None` if none can be used. `random` is the only source of randomness.
pub(super) fn rank(
    policy: Policy,
    query: &Query<'_>,
    fleet: &impl Workers,
    random: u64,
) -> Option<Ranking> {
    let mut scorer = Scorer {
        query,
        fleet,
        fallback: None,
        decoding_share: fleet.decoding_share(),
        shared_tokens: short_shared_prefix(query),
    };
    scorer.fallback = query
        .fallback
        .filter(|_| policy == Policy::CacheAware)
        .and_then(|fallback| scorer.expected_at(fallback));
    let mut rng = Rng(random);
    match (policy, query.session) {
        (Policy::CacheAware, _) | (Policy::Sticky, None) => scorer.deepest_or_lighter(&mut rng),
        (Policy::LeastLoad, _) => scorer.least_loaded(&mut rng),
        (Policy::RoundRobin, _) => {
            scorer.alone(scorer.eligible_where(query.turn, |_| true)?, Reason::Turn)
        }
        (Policy::Sticky, Some(session)) => {
            scorer.alone(scorer.highest(session, usize::MAX)?, Reason::Session)
        }
    }
}

/// Returns the tokens that workers have of the prompt, if they are only a short prefix that many requests share;
/// otherwise 0.
fn short_shared_prefix(query: &Query<'_>) -> u64 {
    let deepest = || query.sources.all().iter().map(Source::deepest_tokens).max();
    let shared = (query.uses > SHARING).then(deepest).flatten();
    shared.filter(|tokens| *tokens < SHORT_TOKENS).unwrap_or(0)
}

fn is_useful(query: &Query<'_>, saved_tokens: u64) -> bool {
    saved_tokens > 0 && saved_tokens as f64 >= USEFUL_SHARE * query.sources.tokens() as f64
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
    /// Result of [`short_shared_prefix`].
    shared_tokens: u64,
}

impl<F: Workers> Scorer<'_, F> {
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
        let least = (workers / WORKERS_PER_SAMPLE).clamp(SAMPLES_MIN, SHORT_SAMPLES_MAX);
        let samples = usize::try_from(at_stake / TOKENS_PER_SAMPLE).unwrap_or(SAMPLES_MAX);
        let samples = samples.clamp(least, SAMPLES_MAX).min(workers);
        compared.reserve(samples + 2);
        let first = rng.below(workers);
        for nth in 0..samples {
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
            if count >= HOLDERS || !is_useful(self.query, saved) {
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
            let yields = self.shared_tokens > 0 && *at < holders;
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
            _ if at < holders => Reason::Holder,
            _ => Reason::Lighter,
        };
        let chosen = compared.swap_remove(at);
        if compared.len() > RUNNERS_UP_MAX {
            // Holders stay in the decision, because operators ask why they were not selected.
            let order = |it: &Scored| (!is_useful(self.query, it.cached.tokens), it.score);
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
        let share = (fallback.external_share * FALLBACK_FACTOR).clamp(0.0, 1.0);
        if share < USEFUL_SHARE {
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
        let expected = fallback
            .map_or(0, |(_, tokens)| tokens)
            .max(self.shared_tokens);
        let prompt_tokens = self.query.sources.tokens();
        let uncached = prompt_tokens.saturating_sub(cached.scored_tokens.max(expected));
        let (requests, queued) = self.load(worker);
        let slowness = self.fleet.slowness(worker);
        // A pending prefix is computed once for all requests that share it, so waiting for it adds no work.
        let shared = cached.scored_tokens.min(cached.claimed_tokens);
        let shared = shared.saturating_sub(cached.settled_tokens);
        let queued_cost = queued.saturating_sub(shared) as f64 * slowness;
        let uncached_cost = uncached as f64 * (slowness + UNCACHED_WEIGHT - 1.0);
        // Each step of a prefill is also a step of all streams of its worker. The queue counts because these streams
        // are late already. LMetric multiplies the same tokens by the number of requests.
        let streams = STREAM_WEIGHT * f64::from(requests) * self.decoding_share;
        let delay = (streams * (queued_cost + uncached_cost)) as u64;
        let waiting = self
            .fleet
            .waiting_tokens(worker, requests.saturating_add(1));
        let terms = Terms {
            queued: queued_cost as u64,
            uncached: uncached_cost as u64,
            evicted: (EVICTED_WEIGHT * self.fleet.evicted(worker, queued, uncached)) as u64,
            delay: delay.saturating_add(u64::from(requests) * REQUEST_TOKENS),
            // The worker computes the queue while requests wait for a slot.
            busy: waiting.saturating_sub(queued),
        };
        Scored {
            worker,
            cached,
            queued,
            terms,
            score: terms.sum(),
        }
    }

    /// Returns the requests of all gateways at a worker, and the queued tokens that it has not computed yet.
    fn load(&self, worker: WorkerNo) -> (u32, u64) {
        let accounted = sum(self.fleet.own_load(worker), self.fleet.others_load(worker));
        let external = self.fleet.external_load(worker, accounted.queued_tokens);
        let computed = self.fleet.computed_of(worker, accounted.queued_tokens);
        let queued = accounted.queued_tokens.saturating_sub(computed);
        (
            accounted.requests.saturating_add(external.requests),
            queued.saturating_add(external.queued_tokens),
        )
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
