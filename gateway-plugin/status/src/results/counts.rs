//! The request counters that gateways exchange. The same [`Counts`] are kept for pools, tenants and workers.
//!
//! These types are encoded as MessagePack, so their field order and variant names are part of the wire format.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use smol_str::SmolStr;

use super::errors::{Errors, FailureClass};
use super::worker_lists::ListPage;

/// Counters saturate at this value, so that adding several cannot overflow whatever a worker or a peer reports.
const COUNT_MAX: u64 = 1 << 56;
/// The histogram resolution. Every value is within 4.5 % of its bucket's midpoint.
const BUCKETS_PER_DOUBLING: f64 = 8.0;

/// What a set of counters belongs to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Subject {
    /// A pool, identified by its base model.
    Pool(SmolStr),
    /// One tenant's use of a pool, identified by the base model and the tenant's name.
    #[serde(rename = "Key")]
    Tenant(SmolStr, SmolStr),
    /// A worker, identified by its ID.
    Worker(SmolStr),
    /// The requests that belong to no pool, such as those of scanners.
    Unrouted,
}

/// One entry in a batch. A batch is a plain concatenation of encoded rows.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Row {
    /// The requests that finished since the subject's previous row.
    Ended(Subject, Box<Counts>),
    /// A pool's queue at the sending gateway. Empty queues have no row.
    Queue(SmolStr, QueueView),
    /// The sending gateway has reloaded its settings.
    Reloaded,
    /// A part of the sending gateway's worker list. Only a mesh with zones has such rows.
    Workers(ListPage),
}

/// How many requests are currently queued for a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct QueueView {
    /// Requests queued in gateways.
    #[serde(rename = "gateways")]
    pub queued_at_gateways: u32,
    /// Requests in gateway queues that are waiting for KV cache headroom.
    #[serde(rename = "for_kv_cache")]
    pub waiting_for_kv_cache: u32,
    /// Requests in gateway queues that have already waited longer than the SLO's `ttft`.
    pub overdue: u32,
    /// Requests queued inside engines, according to their latest metrics.
    #[serde(rename = "engines")]
    pub queued_at_engines: u32,
}

impl QueueView {
    /// Returns the number of requests queued in gateways and engines together.
    #[must_use]
    pub const fn total(self) -> u32 {
        self.queued_at_gateways
            .saturating_add(self.queued_at_engines)
    }

    pub(crate) const fn saturating_add(self, other: Self) -> Self {
        Self {
            queued_at_gateways: self
                .queued_at_gateways
                .saturating_add(other.queued_at_gateways),
            waiting_for_kv_cache: self
                .waiting_for_kv_cache
                .saturating_add(other.waiting_for_kv_cache),
            overdue: self.overdue.saturating_add(other.overdue),
            queued_at_engines: self
                .queued_at_engines
                .saturating_add(other.queued_at_engines),
        }
    }
}

/// Declares [`Counts`] and its `add` method from one list, so that `add` cannot miss a counter.
macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Totals over a set of finished requests.
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(default)]
        pub(crate) struct Counts {
            /// The most common errors.
            pub(crate) errors: Errors,
            /// The time to first token of streaming requests. An abandoned request contributes the time that it waited.
            pub(crate) ttft: Histogram,
            /// The durations of the requests that are [`FailureClass::Cancelled`].
            pub(crate) cut_off: Histogram,
            $($(#[$doc])* pub(crate) $name: u64,)*
        }

        impl Counts {
            /// Adds the counts of more recent requests.
            pub(crate) fn add(&mut self, later: &Self) {
                $(self.$name = self.$name.saturating_add(later.$name).min(COUNT_MAX);)*
                self.ttft.merge(&later.ttft);
                self.cut_off.merge(&later.cut_off);
                self.errors.merge(&later.errors);
            }
        }
    };
}

counts! {
    /// All requests, whatever their outcome.
    requests,
    /// Requests that completed within the SLO.
    good,
    /// Requests that completed, but missed the SLO.
    slow,
    /// Requests that failed because of a worker or gateway error.
    broken,
    /// Requests rejected by load shedding.
    shed,
    /// Requests whose client gave up waiting for the first token.
    abandoned,
    /// Requests rejected by their tenant's rate limit or quota.
    rate_limited,
    /// Requests that completed without any output.
    empty,
    /// Requests that got a 3xx or 4xx status, other than for overload or rate limits.
    client_errors,
    /// Requests whose client disconnected, apart from the `abandoned` ones.
    cancelled,
    /// Those of `empty` and `client_errors` that are [`FailureClass::Refused`].
    refused,
    /// Those of `empty` and `client_errors` that are [`FailureClass::Unfamiliar`].
    unfamiliar,
    /// Those of `slow` that would have missed the TTFT limit even on an idle worker.
    unavoidable_misses,
    /// Those of `client_errors` that are [`FailureClass::ContextOverflow`].
    overflowed,
    /// Requests that generated output without streaming it, so that their first token was not observed.
    unstreamed,
    /// Requests that started a conversation, or recomputed most of one.
    conversations,

    /// Time spent in the gateway's queue.
    queue_us,
    /// Time from leaving the gateway's queue to the first token, including any wait inside the engine.
    prefill_us,
    /// Time after the first token. For non-streaming requests, this includes the prefill time.
    decode_us,
    /// Tokens generated during `decode_us`.
    output_tokens,

    /// Prompt tokens of the requests for which the worker reported a cached token count.
    prompt_tokens,
    /// Prompt tokens that workers reported as cached.
    cached_tokens,
    /// Prompt tokens that missed the cache, as reported by the worker or else as predicted by the router.
    computed_tokens,

    /// Prompt tokens of the requests that the router looked up, and whose misses therefore have a known cause.
    looked_up_tokens,
    /// The cache hits that the router predicted for the `looked_up_tokens`, before any correction.
    predicted_tokens,
    /// Tokens that missed because no earlier request contained them.
    new_tokens,
    /// Tokens that missed because they had been evicted.
    evicted_tokens,
    /// Tokens that missed because they were cached on a different worker.
    elsewhere_tokens,
    /// Tokens that missed because the worker that cached them stopped, restarted or left.
    lost_tokens,
    /// Tokens that missed although they were predicted to be cached, and the requests in flight fitted into the cache.
    unexpected_tokens,
    /// The `predicted_tokens` at workers whose requests in flight exceeded their cache.
    crowded_tokens,
    /// Evicted tokens from conversations that had paused only briefly.
    thrashed_tokens,

    /// Tokens of the prompts that were sampled to detect unstable prefixes.
    sampled_tokens,
    /// Sampled tokens that repeat earlier prompts, but missed the cache because of a difference before them.
    repeated_tokens,
    /// Prompts in which more than a quarter of the tokens are `repeated_tokens`.
    unstable_prompts,
    /// The sum of the token positions at which the `unstable_prompts` first differ.
    unstable_position_sum,

    /// Prompt tokens of the requests routed in shadow mode.
    shadow_prompt_tokens,
    /// In shadow mode, the predicted cached tokens on the workers that were actually selected.
    shadow_selected_tokens,
    /// In shadow mode, the predicted cached tokens on the workers that Covey would have selected.
    shadow_covey_tokens,

    /// Valid requests that a worker in another zone than the gateway's served.
    // Omitting this counter keeps rows small in a mesh without zones. That works only for the last field.
    #[serde(skip_serializing_if = "is_zero")]
    remote,
}

impl Counts {
    pub(crate) fn sum<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        for counts in all {
            sum.add(counts);
        }
        sum
    }

    /// Returns the `unexpected_tokens`, or 0 if at least as many tokens were evicted. The caches are then too small, and
    /// the router merely failed to foresee some of their evictions.
    pub(crate) const fn unexplained_tokens(&self) -> u64 {
        if self.unexpected_tokens > self.evicted_tokens {
            self.unexpected_tokens
        } else {
            0
        }
    }

    /// Returns the number of requests that were valid and passed the rate limits.
    pub(crate) const fn offered(&self) -> u64 {
        self.requests
            .saturating_sub(self.rate_limited + self.client_errors)
    }

    pub(crate) const fn completed(&self) -> u64 {
        self.good + self.slow
    }

    /// Returns the number of requests that failed in any of these ways.
    pub(crate) fn failures(&self, classes: &[FailureClass]) -> u64 {
        let count = |class: &FailureClass| match class {
            FailureClass::Broken => self.broken,
            FailureClass::Shed => self.shed,
            FailureClass::Abandoned => self.abandoned,
            FailureClass::Refused => self.refused,
            FailureClass::Unfamiliar => self.unfamiliar,
            FailureClass::ContextOverflow => self.overflowed,
            FailureClass::Cancelled => self.cut_off.count(),
            FailureClass::RateLimited => self.rate_limited,
        };
        classes.iter().map(count).sum()
    }

    /// Returns the number of requests that either succeeded or failed in one of these ways. Other requests are left out,
    /// so that a scanner cannot dilute a failure rate.
    pub(crate) fn judged_requests(&self, classes: &[FailureClass]) -> u64 {
        // Some clients always disconnect as soon as they have seen enough.
        let mut satisfied = self.cancelled;
        if classes.contains(&FailureClass::Cancelled) {
            satisfied = satisfied.saturating_sub(self.cut_off.count());
        }
        self.completed() + satisfied + self.failures(classes)
    }

    /// Returns whether first tokens were observed for at least half of the responses.
    pub(crate) const fn is_mostly_streamed(&self) -> bool {
        2 * self.unstreamed <= self.offered()
    }

    /// Returns the best estimate of all prompt tokens. Each of these counters may miss some.
    pub(crate) fn all_prompt_tokens(&self) -> u64 {
        self.looked_up_tokens
            .max(self.prompt_tokens)
            .max(self.computed_tokens)
    }

    /// Returns the mean context length during decoding: the prompt plus half of the output.
    pub(crate) fn context_tokens(&self) -> Option<f64> {
        ratio(
            self.all_prompt_tokens() + self.output_tokens / 2,
            self.completed(),
        )
    }

    /// Returns the number of requests that failed for lack of capacity.
    pub(crate) const fn unserved(&self) -> u64 {
        self.shed + self.abandoned
    }

    /// Returns the number of failed requests. Cancellations, rate limits, context overflows and the errors of strangers
    /// are excluded.
    pub(crate) const fn failed(&self) -> u64 {
        self.broken + self.unserved() + self.refused + self.unfamiliar
    }

    /// Returns the number of requests that the SLO applies to. Invalid, cancelled and rate-limited ones are excluded.
    pub(crate) const fn slo_requests(&self) -> u64 {
        self.completed() + self.broken + self.unserved()
    }

    /// Returns the combined end-to-end duration of all requests.
    pub(crate) const fn duration_us(&self) -> u64 {
        self.queue_us + self.prefill_us + self.decode_us
    }

    /// Returns all output tokens, including the first one of each stream, which `output_tokens` leaves out.
    pub(crate) fn generated_tokens(&self) -> u64 {
        self.output_tokens + self.ttft.count().saturating_sub(self.abandoned)
    }

    /// Returns the mean time per output token, or `None` if there was no output.
    pub(crate) fn tpot_ms(&self) -> Option<f64> {
        ratio(self.decode_us, self.output_tokens).map(|us| us / 1e3)
    }
}

/// A sparse latency histogram with logarithmic buckets, stored as sorted `(bucket, count)` pairs. Most rows cover only
/// a few requests, for which an HDR histogram would be hundreds of times larger.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Histogram(SmallVec<[(u8, u32); 2]>);

impl Histogram {
    pub(crate) fn record(&mut self, us: u64) {
        let bucket = ((us as f64).log2() * BUCKETS_PER_DOUBLING).round() as u8;
        self.increment(bucket, 1);
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.iter().map(|(_, count)| u64::from(*count)).sum()
    }

    /// Returns whether the middle half of the values lies within two adjacent buckets.
    pub(crate) fn is_concentrated(&self) -> bool {
        let quartiles = self.quantile_ms(0.25).zip(self.quantile_ms(0.75));
        quartiles.is_some_and(|(lower, upper)| (upper / lower).log2() * BUCKETS_PER_DOUBLING < 1.5)
    }

    fn merge(&mut self, other: &Self) {
        for &(bucket, count) in &other.0 {
            self.increment(bucket, count);
        }
    }

    fn increment(&mut self, bucket: u8, count: u32) {
        match self.0.binary_search_by_key(&bucket, |(bucket, _)| *bucket) {
            Ok(index) => {
                let (_, total) = &mut self.0[index];
                *total = total.saturating_add(count);
            }
            Err(index) => self.0.insert(index, (bucket, count)),
        }
    }

    /// Returns the midpoint of the bucket that contains a quantile (0 to 1), or `None` if the histogram is empty.
    pub(crate) fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        let mut remaining = quantile * self.count() as f64;
        for &(bucket, count) in &self.0 {
            remaining -= f64::from(count);
            if remaining <= 0.0 {
                return Some((f64::from(bucket) / BUCKETS_PER_DOUBLING).exp2() / 1e3);
            }
        }
        None
    }
}

const fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// Divides two counters. Returns `None` if the denominator is 0.
pub(crate) fn ratio(numerator: u64, denominator: u64) -> Option<f64> {
    (denominator > 0).then(|| numerator as f64 / denominator as f64)
}

/// Returns `part / whole`, capped at 1, or `None` if `whole` is 0.
pub(crate) fn fraction(part: u64, whole: u64) -> Option<f64> {
    ratio(part.min(whole), whole)
}
