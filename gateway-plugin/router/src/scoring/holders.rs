//! Lists every [`Holder`] of a prompt's prefix, for an embedding gateway that has its own routing policy.

use std::cmp::Reverse;

use covey_crdt::change::Coverage;
use covey_crdt::id::WorkerId;
use covey_prompt::{Request, RequestKey};

use super::scorer::Scorer;
use crate::config::Config;
use crate::index::{Overlap, Step};
use crate::workers::WorkerNo;

/// How many of the best workers a lookup finds for hybrid models and offloaded caches. The number is limited because
/// each of these workers must be evaluated separately.
const HYBRID_HOLDERS: usize = 8;

/// A worker that has a prefix of a prompt cached, or is about to compute one.
///
/// The token counts include only complete blocks, and exclude the prompt's last token. In text, four bytes count as one
/// token.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The worker, which may be unhealthy, drained or busy.
    pub worker: WorkerId,
    /// The length of the prefix that the worker has cached.
    pub cached_tokens: u64,
    /// The further tokens that the worker is about to compute, for requests in flight at any gateway.
    ///
    /// Gateways announce only a few hashes near the end of each prompt. This number can therefore be too low. It
    /// is 0 if only the first half of a long prompt in flight matches.
    pub pending_tokens: u64,
    pub(super) number: WorkerNo,
}

impl Holder {
    /// Returns the tokens that a request could reuse at this worker: the cached and the pending ones together.
    #[must_use]
    pub const fn tokens(&self) -> u64 {
        self.cached_tokens + self.pending_tokens
    }
}

/// The length of a worker's prefix in tokens, without and with its pending prompts.
#[derive(Clone, Copy, Default)]
struct Prefix {
    cached: u64,
    announced: u64,
}

/// The prefixes of all workers. Worker numbers are dense, so they serve as indices.
#[derive(Default)]
struct Prefixes(Vec<Prefix>);

impl Prefixes {
    fn of(&mut self, number: WorkerNo) -> &mut Prefix {
        let index = number.0 as usize;
        if index >= self.0.len() {
            self.0.resize(index + 1, Prefix::default());
        }
        &mut self.0[index]
    }
}

/// Looks a prompt up in the placements and pending prompts of all gateways, and in the engines' KV events. Returns the
/// listed workers in the request's subset, longest prefix first.
pub(crate) fn find_holders(scorer: &Scorer, config: &Config, request: &Request) -> Vec<Holder> {
    if scorer.link.is_stale() {
        return Vec::new();
    }

    // Load the index before the fleet, so that the worker numbers in the index have not been reused.
    let index = scorer.link.index_snapshot();
    let fleet = scorer.fleet.snapshot();
    let candidate = |number| {
        // The index also contains workers that only other gateways use.
        if !fleet.is_listed(number) {
            return None;
        }

        let worker = fleet.worker(number)?;
        let subset = request.subset.as_ref();
        let is_allowed = subset.is_none_or(|subset| subset.allows(worker.id(), &worker.spec().url));
        is_allowed.then_some(worker)
    };

    let key = request.prompt.key();
    let mut prefixes = Prefixes::default();
    let placed = index.lookup_in(Coverage::Placed, key.keyspace(), key.chain());
    for (number, tokens) in tokens_by_worker(&placed, key) {
        prefixes.of(number).cached = tokens;
    }

    let has_lost_cache = |number| scorer.has_lost_cache(number);
    let pending = scorer
        .pending
        .lock()
        .lookup(key.chain(), &index, has_lost_cache);
    for (number, tokens) in tokens_by_worker(&pending, key) {
        prefixes.of(number).announced = tokens;
    }

    if let Some(key) = request.prompt.engine_key() {
        let settings = config.reuse_settings(&key.keyspace().model);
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
        for number in stored.holders().steps().iter().flat_map(Step::iter) {
            let prefix = prefixes.of(number);
            prefix.cached = prefix.cached.max(stored.for_worker(number).tokens);
        }
    }

    let mut holders = Vec::with_capacity(prefixes.0.len());
    for (number, prefix) in (0..).map(WorkerNo).zip(prefixes.0) {
        if prefix.cached.max(prefix.announced) > 0
            && let Some(worker) = candidate(number)
        {
            holders.push(Holder {
                worker: worker.id().clone(),
                cached_tokens: prefix.cached,
                pending_tokens: prefix.announced.saturating_sub(prefix.cached),
                number,
            });
        }
    }

    holders.sort_by_key(|holder| Reverse((holder.tokens(), holder.cached_tokens)));
    holders
}

/// Returns each worker in `overlap` with the tokens of the prompt that it can reuse.
fn tokens_by_worker(overlap: &Overlap, key: &RequestKey) -> impl Iterator<Item = (WorkerNo, u64)> {
    overlap.steps().iter().flat_map(|step| {
        let tokens = key.reusable_tokens(step.depth);
        step.iter().map(move |number| (number, tokens))
    })
}
