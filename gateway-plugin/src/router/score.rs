//! Selects a worker: compares the two deepest useful holders of each source with two to four sampled other workers.
//!
//! Not all workers are compared, because load is some milliseconds old and many gateways would select the same worker. The session's worker
//! is compared, too, and wins ties. While some gateways are unreachable, so is the prompt's fallback worker.
//!
//! Not here: the sources of the numbers. The selection is pure: equal arguments give equal choices.

use covey_mesh::input::Load;

use super::decision::{Prediction, Reason, Terms};
use super::sources::{Source, Sources, Trust};
use crate::fleet::WorkerNo;
use crate::index::Step;
use crate::policy::Policy;
use crate::random::mix;

// The following values result from simulations (`docs/policy-sweeps.md`). To try another one, change it here and run `covey-sim eval`.
/// Number of compared workers that have the most of the prompt.
const HOLDERS: usize = 2;
/// Bounds of the number of compared workers that are sampled.
const SAMPLES_MIN: usize = 2;
const SAMPLES_MAX: usize = 4;
/// Workers for each sample. If a large part of a pool is compared, gateways select the same worker, and never a slow one.
const WORKERS_PER_SAMPLE: usize = 8;
/// Smallest share of the prompt that makes a holder useful.
const USEFUL_SHARE: f64 = 0.1;
/// Weight of an uncached token compared with a queued one, if only few workers have the prompt. Computing tokens again delays all later
/// requests, while a queue does not.
const UNCACHED_WEIGHT: f64 = 1.5;
/// Weight of an evicted token that was just used, compared with a queued one.
const EVICTED_WEIGHT: f64 = 2.0;
/// Weight of a running request in tokens: small compared with a prompt, but enough to distribute decoding.
const REQUEST_TOKENS: u64 = 128;
/// Part of the prompt that its fallback worker is expected to have, divided by the share of requests that arrive at unreachable gateways.
const FALLBACK_FACTOR: f64 = 2.0;

/// Recent requests with the same prefix above which the prefix counts as shared, such as a system prompt.
const SHARING: u32 = 3;
/// Size of a shared prefix up to which it is ignored, in tokens: another worker has it after one request.
const SHORT_TOKENS: u64 = 512;
/// Maximum number of holders of a prompt that counts as part of a single conversation.
pub(super) const HOLDERS_FEW: usize = 2;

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
    /// Number of requests that this gateway has routed before.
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
    /// Returns the number of tokens that an average worker could compute while one of `requests` requests waits for a slot.
    fn waiting_tokens(&self, worker: WorkerNo, requests: u32) -> u64;
    /// Returns the sum of `exp(−age / τ)` over the cached tokens that `tokens` new ones evict, if `after_tokens` other new ones arrive first.
    fn evicted(&self, worker: WorkerNo, after_tokens: u64, tokens: u64) -> f64;
    /// Returns the worker's time for a token divided by the fleet's; 1 if it is similar or unknown.
    fn slowness(&self, worker: WorkerNo) -> f64;
    /// Returns the time at which the worker last computed a prompt of any gateway, in microseconds.
    fn last_used_us(&self, worker: WorkerNo) -> u64;
    /// Returns a hash of the worker's ID that is the same on every gateway.
    fn id_hash(&self, worker: WorkerNo) -> u64;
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
    /// The other compared workers.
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
        uncached_weight: uncached_weight(query),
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
        (Policy::Sticky, Some(session)) => scorer.alone(scorer.highest(session)?, Reason::Session),
    }
}

/// Returns the weight of uncached tokens. It is higher if only few workers have the prompt: moving a conversation computes it twice,
/// while another copy of a shared prefix is useful.
fn uncached_weight(query: &Query<'_>) -> f64 {
    let (tokens, holders) = query.sources.deepest();
    let is_rare = is_useful(query, tokens) && holders as usize <= HOLDERS_FEW;
    let is_rare = is_rare && short_shared_prefix(query).is_none();
    if is_rare { UNCACHED_WEIGHT } else { 1.0 }
}

/// Returns the tokens that workers have of the prompt, if they are only a short prefix that many requests share.
fn short_shared_prefix(query: &Query<'_>) -> Option<u64> {
    let shared = (query.uses > SHARING).then(|| query.sources.deepest().0);
    shared.filter(|tokens| *tokens <= SHORT_TOKENS)
}

fn is_useful(query: &Query<'_>, saved_tokens: u64) -> bool {
    saved_tokens > 0 && saved_tokens as f64 >= USEFUL_SHARE * query.sources.length().tokens() as f64
}

struct Scorer<'a, F> {
    query: &'a Query<'a>,
    fleet: &'a F,
    /// The prompt's fallback worker, and the number of tokens that it is expected to have.
    fallback: Option<(WorkerNo, u64)>,
    /// Weight of an uncached token compared with a queued one.
    uncached_weight: f64,
    /// Result of [`short_shared_prefix`].
    shared_tokens: Option<u64>,
}

impl<F: Workers> Scorer<'_, F> {
    fn deepest_or_lighter(&self, rng: &mut Rng) -> Option<Ranking> {
        let mut compared: Vec<Scored> = Vec::with_capacity(HOLDERS + SAMPLES_MAX + 2);
        for source in self.query.sources.all() {
            self.add_holders(source, &mut compared, rng);
        }
        let holders = compared.len();
        let samples = self.fleet.all().len() / WORKERS_PER_SAMPLE;
        for _ in 0..samples.clamp(SAMPLES_MIN, SAMPLES_MAX) {
            let start = rng.next();
            let new = |worker: &WorkerNo| compared.iter().all(|other| other.worker != *worker);
            let Some(worker) = self.eligible_where(start, new) else {
                break;
            };
            compared.push(self.scored(worker));
        }
        let of_session = self.query.session.and_then(|key| self.highest(key));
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
        self.best(compared, holders, of_session, rng)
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

    /// Returns the worker with the lowest score. The session's worker wins ties, then holders, then the worker that
    /// was used least recently.
    fn best(
        &self,
        mut compared: Vec<Scored>,
        holders: usize,
        fallback: Option<WorkerNo>,
        rng: &mut Rng,
    ) -> Option<Ranking> {
        let lowest = compared.iter().map(|scored| scored.score).min()?;
        let equals = compared
            .iter()
            .filter(|scored| scored.score == lowest)
            .count();
        // Workers that have a shared prefix must not get every request because of it.
        let nth = if equals > 1 && self.shared_tokens.is_some() {
            rng.below(equals)
        } else {
            0
        };
        let tied = (0..compared.len()).filter(|at| compared[*at].score == lowest);
        let any = match tied.clone().nth(nth)? {
            // The prompt evicts blocks. Those of a worker that has long been idle are the least likely to be used again.
            first if first >= holders && self.shared_tokens.is_none() => {
                tied.min_by_key(|at| self.fleet.last_used_us(compared[*at].worker))?
            }
            first => first,
        };
        let is_fallback =
            |scored: &Scored| scored.score == lowest && Some(scored.worker) == fallback;
        let tied_fallback = compared.iter().position(is_fallback).filter(|_| equals > 1);
        let at = tied_fallback.unwrap_or(any);
        let reason = match holders {
            _ if tied_fallback.is_some() => Reason::Session,
            _ if at >= holders && self.is_chosen_as_fallback(&compared[at]) => Reason::Fallback,
            0 => Reason::Load,
            _ if at < holders => Reason::Holder,
            _ => Reason::Lighter,
        };
        Some(Ranking {
            chosen: compared.swap_remove(at),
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

    /// Returns the eligible worker whose ID has the highest hash together with `key` (rendezvous hashing). The result changes only if this
    /// worker cannot be used.
    fn highest(&self, key: u64) -> Option<WorkerNo> {
        let eligible = self
            .fleet
            .all()
            .iter()
            .filter(|worker| self.fleet.is_eligible(**worker));
        eligible
            .max_by_key(|worker| mix(key ^ self.fleet.id_hash(**worker)))
            .copied()
    }

    fn alone(&self, worker: WorkerNo, reason: Reason) -> Option<Ranking> {
        Some(Ranking {
            chosen: self.scored(worker),
            reason,
            runners_up: Vec::new(),
        })
    }

    /// Returns the fallback worker and the number of tokens that it is expected to have; `None` if the number is too low to matter.
    fn expected_at(&self, fallback: Fallback) -> Option<(WorkerNo, u64)> {
        let share = (fallback.external_share * FALLBACK_FACTOR).clamp(0.0, 1.0);
        if share < USEFUL_SHARE {
            return None;
        }
        let all = self.query.sources.length().reusable_tokens(u32::MAX);
        self.highest(fallback.key)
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
        let own = self.fleet.own_load(worker);
        let others = self.fleet.others_load(worker);
        let expected = self
            .fallback
            .filter(|(fallback, _)| *fallback == worker)
            .map_or(0, |(_, tokens)| tokens);
        let uncached = self.uncached_tokens(cached.scored_tokens.max(expected));
        let queued = own.queued_tokens.saturating_add(others.queued_tokens);
        let external_load = self.fleet.external_load(worker, queued);
        let requests = u64::from(own.requests)
            + u64::from(others.requests)
            + u64::from(external_load.requests);
        let queued = queued - self.fleet.computed_of(worker, queued).min(queued);
        let queued = queued.saturating_add(external_load.queued_tokens);
        let waiting = self
            .fleet
            .waiting_tokens(worker, u32::try_from(requests + 1).unwrap_or(u32::MAX));
        // A pending prefix is computed once for all requests that share it, so waiting for it adds no work.
        let shared = cached
            .scored_tokens
            .min(cached.claimed_tokens)
            .saturating_sub(cached.settled_tokens);
        let (ahead, slowness) = (queued.saturating_sub(shared), self.fleet.slowness(worker));
        let terms = Terms {
            queued: (ahead as f64 * slowness) as u64,
            uncached: (uncached as f64 * (slowness + self.uncached_weight - 1.0)) as u64,
            evicted: (EVICTED_WEIGHT * self.fleet.evicted(worker, queued, uncached)) as u64,
            delay: requests * REQUEST_TOKENS,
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

    /// Returns the tokens of the prompt that a worker has to compute, without a short shared prefix.
    fn uncached_tokens(&self, cached_tokens: u64) -> u64 {
        let free = cached_tokens.max(self.shared_tokens.unwrap_or_default());
        self.query.sources.length().tokens().saturating_sub(free)
    }

    /// Returns a random eligible worker of the step that was not compared yet.
    fn eligible_of(&self, step: &Step, start: u64, taken: &[Scored]) -> Option<WorkerNo> {
        let free = |worker: &WorkerNo| {
            self.fleet.is_eligible(*worker) && taken.iter().all(|other| other.worker != *worker)
        };
        let start = (start % u64::from(step.len().max(1))) as usize;
        step.iter()
            .skip(start)
            .find(free)
            .or_else(|| step.iter().take(start).find(free))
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
