//! [`CheapBudget`] is a token bucket that lets small requests skip the wait for KV headroom.
//!
//! A one-line question or an agent's side call evicts next to nothing, so holding it protects nothing. A flood of them
//! does, above all if they grow into long conversations. The bucket therefore limits them to a share of the pool's
//! memory and prefill time, and their price rises steeply once a cache is overfull (I15). Requests beyond the budget
//! queue like any others.
//!
//! The bucket is stored as a single time, as in the [generic cell rate
//! algorithm](https://en.wikipedia.org/wiki/Generic_cell_rate_algorithm). Each gateway has an equal part of the rate.

use std::time::Duration;

use covey_prompt::Request;

use super::context::Context;
use super::kv_budget::Cache;
use crate::clock::{Instant, micros};

/// A prompt of this many uncached tokens is cheap even for a small cache, up to [`CACHE_SHARE_MAX`] of it.
const SMALL_PROMPT_TOKENS: f64 = 512.0;
const CACHE_SHARE_MAX: f64 = 0.04;
/// The size of the bucket, as the time in which it refills.
const BURST: Duration = Duration::from_secs(10);
/// The price doubles whenever a working set exceeds its cache by this fraction more, up to [`PRICE_MAX`].
const DOUBLING_OVERFILL: f64 = 0.05;
const PRICE_MAX: f64 = 8.0;

/// One pool's bucket at this gateway.
#[derive(Debug, Default)]
pub(super) struct CheapBudget {
    /// When the bucket will be full again.
    full_at: Instant,
}

impl CheapBudget {
    pub(super) fn is_exhausted(&self, now: Instant) -> bool {
        self.full_at > now + BURST
    }

    /// Takes a request's [`cost`] out of the bucket.
    pub(super) fn spend(&mut self, cost: Duration, now: Instant) {
        self.full_at = self.full_at.max(now) + cost;
    }
}

/// Returns the time in which the bucket earns what a request costs. Returns `None` if the request is not cheap.
pub(super) fn cost(
    context: &Context<'_>,
    request: &Request,
    uncached_tokens: u64,
    cache: &Cache,
    horizon: Duration,
) -> Option<Duration> {
    let pool = context.pool;
    let tuning = &pool.tuning;

    // Only one sequence's output is free, so that a small prompt with a large `n` is not cheap.
    let output_tokens = request.expected_output_tokens() as f64;
    let tokens = uncached_tokens as f64 + output_tokens;
    let size = tokens - output_tokens / f64::from(request.sequences.max(1));
    let size_max = (tuning.cheap_size * cache.device_size)
        .max(SMALL_PROMPT_TOKENS.min(CACHE_SHARE_MAX * cache.device_size));
    if size > size_max || tuning.cheap_share <= 0.0 {
        return None;
    }

    // The request costs whichever takes more of one worker: its prefill, or the memory that it keeps busy.
    let prefill_us = 1e6 * uncached_tokens as f64 / pool.state.prefill_rate.least_tokens_per_s();
    let memory_us = tokens / cache.device_size * micros(pool.state.service_time()) as f64
        + tokens / cache.size * micros(horizon) as f64;

    let overfill = cache.fill / cache.scale - tuning.admitted_share - tuning.peak_share;
    let price = (overfill / DOUBLING_OVERFILL).exp2().clamp(1.0, PRICE_MAX);

    let gateways = f64::from(context.environment.link.view().gateways());
    let workers = tuning.cheap_share * pool.cache_count.max(1) as f64 / gateways;
    let earning_us = price * prefill_us.max(memory_us) / workers;
    Some(Duration::from_micros(earning_us as u64))
}
