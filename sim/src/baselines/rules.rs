//! Other projects' routing algorithms, reimplemented from their papers and source code with their best documented
//! settings.
//!
//! Each algorithm is a pure function of the request and the workers' state. Where the source leaves a tie unresolved,
//! the less loaded worker wins.

use std::cmp::Reverse;

use covey_engine::Backlog;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::scenario::Method;

/// A baseline's routing algorithm. Returns the selected worker, or `None` if there are no workers.
pub(super) type Rule = for<'a> fn(&Query, &'a [WorkerState]) -> Option<&'a WorkerState>;

/// What the algorithms know about a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Query {
    pub(super) prompt_tokens: u64,
    /// Whether the request continues a session, or `None` if the workload has no sessions.
    pub(super) is_followup: Option<bool>,
    /// DualMap's hash key: the ID of a prefix that few requests share.
    pub(super) prefix_key: u64,
    /// The worker that served the session's previous request.
    pub(super) pinned: Option<usize>,
}

/// A worker's load, and how much of the request's prompt it has cached.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WorkerState {
    pub(super) worker: usize,
    /// Prompt tokens cached in GPU memory.
    pub(super) device_tokens: u64,
    /// Additional prompt tokens cached in host memory.
    pub(super) host_tokens: u64,
    /// Tokens in the distinct blocks of all in-flight prompts, including this one. Only tracked for Dynamo.
    pub(super) active_tokens: u64,
    pub(super) backlog: Backlog,
    /// Requests in the engine's queue.
    pub(super) waiting: usize,
    /// Fraction of the KV cache that running requests occupy.
    pub(super) kv_usage: f64,
    /// Prefill time per token of this prompt, in seconds.
    pub(super) prefill_s_per_token: f64,
}

impl WorkerState {
    const fn cached_tokens(&self) -> u64 {
        self.device_tokens + self.host_tokens
    }

    /// Returns how many tokens the worker must prefill before this request produces its first token.
    const fn pending_tokens(&self, query: &Query) -> u64 {
        self.backlog.queued_tokens + query.prompt_tokens.saturating_sub(self.cached_tokens())
    }

    /// Returns a sort key that orders workers by request count, then by queued tokens.
    const fn load(&self) -> (u32, u64) {
        (self.backlog.requests, self.backlog.queued_tokens)
    }

    fn prefill_s(&self, tokens: u64) -> f64 {
        tokens as f64 * self.prefill_s_per_token
    }
}

/// Returns a baseline method's algorithm, or `None` if the method uses Covey's router.
pub(super) const fn for_method(method: Method) -> Option<Rule> {
    match method {
        Method::Random => Some(random),
        Method::StickTable => Some(stick_table),
        Method::LeastConnections => Some(least_connections),
        Method::Lmetric => Some(lmetric),
        Method::Smetric => Some(smetric),
        Method::LlmD | Method::LlmDSyncer => Some(llm_d),
        Method::Dynamo => Some(dynamo),
        Method::Smg => Some(smg),
        Method::Dualmap => Some(dual_map),
        Method::Covey
        | Method::CoveyEvents
        | Method::NoAdmission
        | Method::NoMesh
        | Method::Hash
        | Method::Sticky
        | Method::LeastLoad
        | Method::RoundRobin => None,
    }
}

/// Picks a worker uniformly at random, because the caller has shuffled them.
const fn random<'a>(_: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    workers.first()
}

fn pinned_worker<'a>(query: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    workers
        .iter()
        .find(|state| Some(state.worker) == query.pinned)
}

/// Applies session affinity, with least connections for new sessions.
fn stick_table<'a>(query: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    pinned_worker(query, workers).or_else(|| least_connections(query, workers))
}

/// Picks the worker with the fewest requests.
fn least_connections<'a>(_: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    workers.iter().min_by_key(|worker| worker.backlog.requests)
}

/// Minimizes the product of pending prefill tokens and request count.
fn lmetric<'a>(query: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    workers.iter().min_by_key(|worker| {
        worker.pending_tokens(query) * (u64::from(worker.backlog.requests) + 1)
    })
}

/// Routes first turns by load, and follow-ups to the longest prefix match if that worker can meet the TTFT limit.
fn smetric<'a>(query: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    const TTFT_BASE_S: f64 = 1.0;
    const TTFT_PER_1000_TOKENS_S: f64 = 0.0625;

    let best_match = workers
        .iter()
        .min_by_key(|worker| (Reverse(worker.cached_tokens()), worker.load()))?;

    // SMetric reads the turn number from the messages. If the workload has no sessions, treat a request as a follow-up
    // when only a minority of the workers has its prefix.
    let is_followup = query.is_followup.unwrap_or_else(|| {
        let equal_matches = workers
            .iter()
            .filter(|worker| worker.cached_tokens() == best_match.cached_tokens());
        2 * equal_matches.count() < workers.len()
    });
    if !is_followup {
        return workers
            .iter()
            .min_by_key(|worker| worker.backlog.queued_tokens + worker.backlog.context_tokens);
    }

    let ttft_limit_s = TTFT_BASE_S + TTFT_PER_1000_TOKENS_S * query.prompt_tokens as f64 / 1_000.0;
    if best_match.prefill_s(best_match.pending_tokens(query)) <= ttft_limit_s {
        return Some(best_match);
    }

    // Fall back to the earliest first token. The least loaded worker could be even slower than the best match.
    workers
        .iter()
        .min_by_key(|worker| worker.pending_tokens(query))
}

/// Prefers workers that have at least 80 % of the prompt cached, unless their queue is much longer than the shortest.
/// Among the preferred workers, minimizes the in-flight tokens.
fn llm_d<'a>(query: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    const EXTRA_WAIT_S_MAX: f64 = 18.0;

    // llm-d's in-flight tokens are the uncached tokens of all waiting prompts, including this one.
    let in_flight = |worker: &&WorkerState| (worker.pending_tokens(query), worker.backlog.requests);
    let shortest_queue = workers
        .iter()
        .map(|worker| worker.backlog.queued_tokens)
        .min()?;

    let best_match = workers
        .iter()
        .filter(|worker| 5 * worker.cached_tokens() >= 4 * query.prompt_tokens)
        .min_by_key(in_flight);
    if let Some(worker) = best_match
        && worker.prefill_s(worker.backlog.queued_tokens - shortest_queue) <= EXTRA_WAIT_S_MAX
    {
        return Some(worker);
    }

    workers.iter().min_by_key(in_flight)
}

/// Applies soft session affinity: a session stays on its worker until that worker's KV cache is nearly full. Otherwise,
/// minimizes the sum of pending prefill tokens and active blocks.
fn dynamo<'a>(query: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    /// Dynamo's `--active-decode-blocks-threshold`.
    const KV_USAGE_MAX: f64 = 0.9;

    if let Some(pinned) = pinned_worker(query, workers)
        && pinned.kv_usage <= KV_USAGE_MAX
    {
        return Some(pinned);
    }

    workers.iter().min_by_key(|worker| {
        let is_busy = worker.kv_usage > KV_USAGE_MAX;
        // A hit in host memory is worth three quarters of a GPU hit, so a quarter is added back as cost.
        let cost = worker.pending_tokens(query) + worker.host_tokens / 4 + worker.active_tokens;
        (is_busy, cost)
    })
}

/// Picks the longest prefix match if it covers over 30 % of the prompt and that worker's load is not far above the
/// mean. Otherwise, picks the least loaded worker. Overloaded workers are only used as a last resort.
///
/// Follows `policies/cache_aware.rs` and `worker/overload.rs` in SMG 1.13.
fn smg<'a>(query: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    const OVERLOAD_WAITING: usize = 8;
    const OVERLOAD_KV_USAGE: f64 = 0.8;

    let usable = workers
        .iter()
        .filter(|worker| worker.waiting < OVERLOAD_WAITING && worker.kv_usage < OVERLOAD_KV_USAGE);
    let Some(longest_match) = usable.clone().map(WorkerState::cached_tokens).max() else {
        return workers.iter().min_by_key(|worker| worker.load());
    };

    // A worker loses its cache affinity when it exceeds the mean by both a relative and an absolute margin.
    let total_requests: f64 = usable
        .clone()
        .map(|worker| f64::from(worker.backlog.requests))
        .sum();
    let mean_requests = total_requests / usable.clone().count() as f64;
    let absolute_margin = (2.0 * mean_requests.sqrt()).ceil().clamp(4.0, 64.0);
    let requests_max = (1.5 * mean_requests).max(mean_requests + absolute_margin);

    let is_hit = 10 * longest_match > 3 * query.prompt_tokens;
    usable.min_by_key(|worker| {
        let is_preferred = is_hit
            && worker.cached_tokens() == longest_match
            && f64::from(worker.backlog.requests) <= requests_max;
        (!is_preferred, worker.load())
    })
}

/// Applies the power of two choices, where hashing the prefix determines the two workers. Picks the better cache match,
/// or the faster worker if that match is too slow.
fn dual_map<'a>(query: &Query, workers: &'a [WorkerState]) -> Option<&'a WorkerState> {
    const TTFT_LIMIT_S: f64 = 5.0;

    // Rendezvous hashing replaces DualMap's two hash rings. Both keep a prefix on its workers when other workers stop.
    let mut by_hash: Vec<_> = workers.iter().collect();
    by_hash.sort_by_cached_key(|state| {
        xxh3_64_with_seed(&(state.worker as u64).to_le_bytes(), query.prefix_key)
    });
    let pair = by_hash.iter().take(2).copied();

    let best_match = pair.clone().min_by_key(|worker| {
        (
            Reverse(worker.cached_tokens()),
            worker.backlog.queued_tokens,
            worker.backlog.requests,
        )
    })?;
    if best_match.prefill_s(best_match.pending_tokens(query)) <= TTFT_LIMIT_S {
        return Some(best_match);
    }

    pair.min_by_key(|worker| worker.pending_tokens(query))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Selects among workers with cached tokens, queued tokens and requests, for a later turn with 10,000 tokens. An
    /// engine computes 1,000 tokens per second, and each request has a context of 1,000 tokens.
    fn selected(method: Method, workers: &[(u64, u64, u32)]) -> usize {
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
            kv_usage: 0.0,
            prefill_s_per_token: 0.001,
            active_tokens: 10_000 + 1_000 * u64::from(requests),
            backlog: Backlog {
                queued_tokens,
                context_tokens: 1_000 * u64::from(requests),
                requests,
            },
        };
        let workers: Vec<_> = workers.iter().enumerate().map(state).collect();
        let rule = for_method(method).expect("a baseline");
        rule(&query, &workers).expect("there are workers").worker
    }

    #[test]
    fn sessions_stay_at_a_busy_worker_unless_a_rule_protects_it() {
        let stays = |method: Method, pinned, waiting, kv_usage| {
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
                kv_usage,
                ..idle
            };
            let rule = for_method(method).expect("a baseline");
            rule(&query, &[holder, idle]).is_some_and(|state| state.worker == 1)
        };
        assert!(
            stays(Method::StickTable, Some(1), 99, 1.0) && !stays(Method::StickTable, None, 0, 0.0)
        );
        assert!(stays(Method::Dynamo, Some(1), 99, 0.9) && !stays(Method::Dynamo, None, 0, 0.0));
        assert!(!stays(Method::Dynamo, Some(1), 0, 0.91));
        assert!(stays(Method::Smg, None, 7, 0.79));
        assert!(!stays(Method::Smg, None, 8, 0.0) && !stays(Method::Smg, None, 0, 0.8));
    }

    #[test]
    fn each_rule_leaves_a_holder_at_its_published_threshold() {
        let idle = (0, 0, 0);
        let cases = [
            (Method::Lmetric, (9_000, 0, 8), (9_000, 0, 10)),
            (Method::Smetric, (9_000, 8_900, 1), (9_000, 9_100, 1)),
            (Method::LlmD, (8_000, 18_000, 1), (8_000, 18_100, 1)),
            (Method::LlmD, (8_000, 9_000, 1), (7_900, 9_000, 1)),
            (Method::Dynamo, (9_000, 0, 8), (9_000, 0, 10)),
            (Method::Smg, (3_100, 0, 5), (3_000, 0, 5)),
            (Method::Smg, (9_000, 0, 10), (9_000, 0, 11)),
        ];
        for (method, stays, leaves) in cases {
            assert_eq!(selected(method, &[stays, idle]), 0, "{method} {stays:?}");
            assert_eq!(selected(method, &[leaves, idle]), 1, "{method} {leaves:?}");
        }
        let other = (8_000, 0, 0);
        assert_eq!(selected(Method::Dualmap, &[(9_000, 4_000, 1), other]), 0);
        assert_eq!(selected(Method::Dualmap, &[(9_000, 4_100, 1), other]), 1);
    }
}
