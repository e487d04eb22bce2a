//! The routing rules of other projects, restated from their publications and sources with their best documented settings.
//!
//! A rule is a pure function of the request and the state of all workers. Where a source leaves a choice between equal
//! workers, the one with the lower load is selected.

use std::cmp::Reverse;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Method;
use covey_engine::Backlog;

/// A rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// The worker of the session, or else the fewest requests.
    StickTable,
    /// The lowest product of the tokens to compute and the requests.
    LMetric,
    /// The least load for a first turn. Later turns go to the deepest holder, unless it would miss the limit for the
    /// first token.
    SMetric,
    /// The fewest tokens in flight among the workers that have most of the prompt.
    LlmD,
    /// The worker of the session, or else the lowest sum of the tokens to compute and the distinct blocks of all
    /// requests.
    Dynamo,
    /// The deepest holder if it has enough of the prompt and is not overloaded.
    Smg,
    /// One of the two workers that the prefix names.
    DualMap,
}

/// A request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Query {
    pub(super) prompt_tokens: u64,
    /// `None` if the workload has no sessions.
    pub(super) is_followup: Option<bool>,
    /// Identifies a prefix that few requests share.
    pub(super) prefix_key: u64,
    /// The worker that had the previous request of its session.
    pub(super) pinned: Option<usize>,
}

/// What a worker has of a prompt, and its load.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WorkerState {
    pub(super) worker: usize,
    pub(super) device_tokens: u64,
    pub(super) host_tokens: u64,
    /// Tokens in the distinct blocks of its prompts and of this one. Only Dynamo counts them.
    pub(super) active_tokens: u64,
    pub(super) backlog: Backlog,
    /// Requests in its queue.
    pub(super) waiting: usize,
    /// Share of its cache that running requests hold.
    pub(super) kv_use: f64,
    /// Time in which it computes a token of this prompt.
    pub(super) token_s: f64,
}

impl WorkerState {
    const fn cached_tokens(&self) -> u64 {
        self.device_tokens + self.host_tokens
    }

    /// Returns the tokens that the worker computes until the first token of a request.
    const fn tokens_until(&self, query: &Query) -> u64 {
        self.backlog.queued_tokens + query.prompt_tokens.saturating_sub(self.cached_tokens())
    }

    const fn load(&self) -> (u32, u64) {
        (self.backlog.requests, self.backlog.queued_tokens)
    }

    fn seconds(&self, tokens: u64) -> f64 {
        tokens as f64 * self.token_s
    }
}

impl Rule {
    /// Returns the rule of a rival.
    pub(super) const fn of(method: Method) -> Option<Self> {
        match method {
            Method::StickTable => Some(Self::StickTable),
            Method::Lmetric => Some(Self::LMetric),
            Method::Smetric => Some(Self::SMetric),
            Method::LlmD | Method::LlmDSyncer => Some(Self::LlmD),
            Method::Dynamo => Some(Self::Dynamo),
            Method::Smg => Some(Self::Smg),
            Method::Dualmap => Some(Self::DualMap),
            Method::Mesh
            | Method::MeshEvents
            | Method::NoAdmission
            | Method::NoMesh
            | Method::Hash
            | Method::Sticky
            | Method::LeastLoad
            | Method::RoundRobin => None,
        }
    }

    /// Returns the number of the selected worker; `None` if there is none.
    pub(super) fn select(self, query: &Query, workers: &[WorkerState]) -> Option<usize> {
        let pinned = workers.iter().find(|it| Some(it.worker) == query.pinned);
        let selected = match self {
            Self::StickTable => {
                pinned.or_else(|| workers.iter().min_by_key(|it| it.backlog.requests))
            }
            Self::LMetric => workers
                .iter()
                .min_by_key(|it| it.tokens_until(query) * (u64::from(it.backlog.requests) + 1)),
            Self::SMetric => smetric(query, workers),
            Self::LlmD => llm_d(query, workers),
            // This is the soft session affinity, with `--active-decode-blocks-threshold 0.9`.
            Self::Dynamo if pinned.is_some_and(|it| it.kv_use <= 0.9) => pinned,
            Self::Dynamo => workers.iter().min_by_key(|it| {
                // A token in host memory counts as three quarters of a cached one.
                (
                    it.kv_use > 0.9,
                    it.tokens_until(query) + it.host_tokens / 4 + it.active_tokens,
                )
            }),
            Self::Smg => smg(query, workers),
            Self::DualMap => dual_map(query, workers),
        };
        selected.map(|state| state.worker)
    }
}

fn deepest(workers: &[WorkerState]) -> Option<&WorkerState> {
    workers
        .iter()
        .min_by_key(|it| (Reverse(it.cached_tokens()), it.load()))
}

fn smetric<'a>(query: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    let holder = deepest(workers)?;
    // SMetric reads the turn from the messages. Without sessions, a prefix that most workers lack stands for a later
    // turn.
    let is_followup = query.is_followup.unwrap_or_else(|| {
        let equal = workers
            .iter()
            .filter(|it| it.cached_tokens() == holder.cached_tokens());
        2 * equal.count() < workers.len()
    });
    let limit_s = 1.0 + 0.0625 * query.prompt_tokens as f64 / 1_000.0;
    if is_followup {
        let is_in_time = holder.seconds(holder.tokens_until(query)) <= limit_s;
        // A late turn goes to the worker that is fastest. The least load could be slower than the holder.
        let fastest = workers.iter().min_by_key(|it| it.tokens_until(query));
        return if is_in_time { Some(holder) } else { fastest };
    }
    workers
        .iter()
        .min_by_key(|it| it.backlog.queued_tokens + it.backlog.context_tokens)
}

fn llm_d<'a>(query: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    // The tokens in flight are the uncached ones of waiting prompts, with those of this request.
    let in_flight = |it: &&WorkerState| (it.tokens_until(query), it.backlog.requests);
    let shortest_queue = workers.iter().map(|it| it.backlog.queued_tokens).min()?;
    let holders = workers
        .iter()
        .filter(|it| 5 * it.cached_tokens() >= 4 * query.prompt_tokens);
    holders
        .min_by_key(in_flight)
        .filter(|holder| holder.seconds(holder.backlog.queued_tokens - shortest_queue) <= 18.0)
        .or_else(|| workers.iter().min_by_key(in_flight))
}

/// Follows `policies/cache_aware.rs` and `worker/overload.rs` of SMG 1.13.
fn smg<'a>(query: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    let usable = || {
        workers
            .iter()
            .filter(|it| it.waiting < 8 && it.kv_use < 0.8)
    };
    let Some(longest) = usable().map(WorkerState::cached_tokens).max() else {
        return workers.iter().min_by_key(|it| it.load());
    };
    let mean = usable()
        .map(|it| f64::from(it.backlog.requests))
        .sum::<f64>()
        / usable().count() as f64;
    let requests_max = (1.5 * mean).max(mean + (2.0 * mean.sqrt()).ceil().clamp(4.0, 64.0));
    let is_hit = 10 * longest > 3 * query.prompt_tokens;
    usable().min_by_key(|it| {
        let is_holder = is_hit
            && it.cached_tokens() == longest
            && f64::from(it.backlog.requests) <= requests_max;
        (!is_holder, it.load())
    })
}

fn dual_map<'a>(query: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    // Rendezvous hashing stands for DualMap's two rings. With both, a prefix keeps its workers when others stop.
    let mut by_hash: Vec<_> = workers.iter().collect();
    by_hash.sort_by_cached_key(|it| {
        xxh3_64_with_seed(&(it.worker as u64).to_le_bytes(), query.prefix_key)
    });
    let pair = by_hash.iter().take(2).copied();
    let holder = pair.clone().min_by_key(|it| {
        (
            Reverse(it.cached_tokens()),
            it.backlog.queued_tokens,
            it.backlog.requests,
        )
    })?;
    if holder.seconds(holder.tokens_until(query)) <= 5.0 {
        return Some(holder);
    }
    pair.min_by_key(|it| it.tokens_until(query))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Selects among workers with cached tokens, queued tokens and requests, for a later turn with 10,000 tokens. An
    /// engine computes 1,000 tokens per second, and each request has a context of 1,000 tokens.
    fn selected(rule: Rule, workers: &[(u64, u64, u32)]) -> usize {
        let query = Query {
            prompt_tokens: 10_000,
            is_followup: Some(true),
            prefix_key: 1,
            pinned: None,
        };
        let state = |(worker, &(device_tokens, queued_tokens, requests))| WorkerState {
            worker,
            device_tokens,
            host_tokens: 0,
            waiting: 0,
            kv_use: 0.0,
            token_s: 0.001,
            active_tokens: 10_000 + 1_000 * u64::from(requests),
            backlog: Backlog {
                queued_tokens,
                context_tokens: 1_000 * u64::from(requests),
                requests,
            },
        };
        let workers: Vec<_> = workers.iter().enumerate().map(state).collect();
        rule.select(&query, &workers).expect("there are workers")
    }

    #[test]
    fn sessions_stay_at_a_busy_worker_unless_a_rule_protects_it() {
        let stays = |rule: Rule, pinned, waiting, kv_use| {
            let query = Query {
                prompt_tokens: 100,
                is_followup: Some(true),
                prefix_key: 0,
                pinned,
            };
            let backlog = Backlog {
                requests: 3,
                queued_tokens: 9_000,
                context_tokens: 0,
            };
            let idle = WorkerState::default();
            let holder = WorkerState {
                worker: 1,
                device_tokens: 90,
                backlog,
                waiting,
                kv_use,
                ..idle
            };
            rule.select(&query, &[holder, idle]) == Some(1)
        };
        assert!(
            stays(Rule::StickTable, Some(1), 99, 1.0) && !stays(Rule::StickTable, None, 0, 0.0)
        );
        assert!(stays(Rule::Dynamo, Some(1), 99, 0.9) && !stays(Rule::Dynamo, None, 0, 0.0));
        assert!(!stays(Rule::Dynamo, Some(1), 0, 0.91));
        assert!(stays(Rule::Smg, None, 7, 0.79));
        assert!(!stays(Rule::Smg, None, 8, 0.0) && !stays(Rule::Smg, None, 0, 0.8));
    }

    #[test]
    fn each_rule_leaves_a_holder_at_its_published_threshold() {
        let idle = (0, 0, 0);
        let cases = [
            (Rule::LMetric, (9_000, 0, 8), (9_000, 0, 10)),
            (Rule::SMetric, (9_000, 8_900, 1), (9_000, 9_100, 1)),
            (Rule::LlmD, (8_000, 18_000, 1), (8_000, 18_100, 1)),
            (Rule::LlmD, (8_000, 9_000, 1), (7_900, 9_000, 1)),
            (Rule::Dynamo, (9_000, 0, 8), (9_000, 0, 10)),
            (Rule::Smg, (3_100, 0, 5), (3_000, 0, 5)),
            (Rule::Smg, (9_000, 0, 10), (9_000, 0, 11)),
        ];
        for (rule, stays, leaves) in cases {
            assert_eq!(selected(rule, &[stays, idle]), 0, "{rule:?} {stays:?}");
            assert_eq!(selected(rule, &[leaves, idle]), 1, "{rule:?} {leaves:?}");
        }
        let other = (8_000, 0, 0);
        assert_eq!(selected(Rule::DualMap, &[(9_000, 4_000, 1), other]), 0);
        assert_eq!(selected(Rule::DualMap, &[(9_000, 4_100, 1), other]), 1);
    }
}
