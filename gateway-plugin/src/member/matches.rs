//! Finds the workers that have a prompt's prefix cached, for hosts with their own routing policy.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use covey_crdt::change::Coverage;
use covey_crdt::id::WorkerId;
use covey_prompt::Request;
use covey_router::Router;
use covey_router::index::Step;

/// How many of the best workers a lookup finds for hybrid models and offloaded caches. The number is limited because
/// each of these workers must be evaluated separately.
const HYBRID_HOLDERS: usize = 8;

/// A worker that has a prefix of a prompt cached.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PrefixMatch {
    /// The worker, which may be unhealthy or busy.
    pub worker: WorkerId,
    /// How many tokens the worker can reuse. This counts only complete blocks, and excludes the prompt's last token. In
    /// text, four bytes count as one token.
    pub cached_tokens: u64,
}

/// Looks a prompt up in the placements of all gateways and in the engines' KV events.
pub(super) fn find(router: &Router, request: &Request) -> Vec<PrefixMatch> {
    if router.link().is_stale() {
        return Vec::new();
    }

    let fleet = router.fleet_snapshot();
    let index = router.link().index_snapshot();
    // The index refers to workers by number, and also contains workers that only other gateways use.
    let candidate = |number| {
        let worker = fleet.worker(number).filter(|_| fleet.is_listed(number))?;
        let subset = request.subset.as_ref();
        let is_allowed = subset.is_none_or(|subset| subset.allows(worker.id(), &worker.spec().url));
        is_allowed.then(|| worker.id().clone())
    };

    let key = request.prompt.key();
    let placed = index.lookup_in(Coverage::Placed, key.keyspace(), key.chain());
    let mut tokens_by_worker = BTreeMap::new();
    for number in placed.steps().iter().flat_map(Step::iter) {
        tokens_by_worker.insert(number, key.reusable_tokens(placed.depth_of(number)));
    }

    if let Some(key) = request.prompt.engine_key() {
        let settings = router.config().reuse_settings(&key.keyspace().model);
        let mut stored = index.reuse(key.keyspace(), key.chain(), key.prompt_tokens(), &settings);
        // Break ties by the prompt's hash, so that different prompts find different workers.
        let tie_breaker = key.chain().last().map_or(0, |block| block.0);
        stored.find_holders(
            HYBRID_HOLDERS,
            |number| candidate(number).is_some(),
            tie_breaker,
        );

        // Take the longer match, because the host's tokens may differ from the engine's. Letting events override
        // placements could then lose cache hits (I13: KV events never make routing worse).
        let holders: Vec<_> = stored
            .holders()
            .steps()
            .iter()
            .flat_map(Step::iter)
            .collect();
        for number in holders {
            let tokens = tokens_by_worker.entry(number).or_default();
            *tokens = stored.for_worker(number).tokens.max(*tokens);
        }
    }

    let mut matches = Vec::new();
    for (number, cached_tokens) in tokens_by_worker {
        if cached_tokens > 0
            && let Some(worker) = candidate(number)
        {
            matches.push(PrefixMatch {
                worker,
                cached_tokens,
            });
        }
    }
    matches.sort_by_key(|found| Reverse(found.cached_tokens));
    matches
}
