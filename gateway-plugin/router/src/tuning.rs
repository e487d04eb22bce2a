//! [`Tuning`] holds the scoring and admission control parameters, whose values were chosen by simulation.
//!
//! Gateways always use the defaults. A scenario can override them in its `[tuning]` table to measure what each rule
//! contributes. A weight of 0 disables its rule. Users keep such files, so a field's `serde(rename)` never changes.
//!
//! For an ablation study, run a scenario with and without one rule, as in `covey-sim run FILE --set
//! tuning.moved_weight=6,0`. These files in `sim/scenarios` show why the rules exist:
//!
//! | Scenario | Values that each disable one rule |
//! |---|---|
//! | `rules/busy.toml` | `stream_weight=0`, `moved_weight=0`, `estimates_progress=false` |
//! | `rules/few-slots.toml` | `busy_weight=0`, `short_samples_max=0` |
//! | `rules/unstated-slots.toml` | `avoidable_wait_weight=0` |
//! | `rules/added-worker.toml` | `repaying_factor=0` |
//! | `rules/slow-worker.toml` | `slowness_max=1` |
//! | `rules/mixed-lengths.toml` | `evicted_weight=0`, `uncached_weight=1` |
//! | `rules/partition.toml` | `fallback_factor=0`, `counts_external_load=false` |
//! | `rules/overload.toml` | `admitted_share=1`, `pinned_share=99` |
//! | `rules/overload.toml` with 80 clients | `cache_price=0.01` |
//! | `rules/overload.toml` with 400 clients and 11 s pauses | `held_cache_price=1`, `gain_min=0` |
//! | `benchmarks/overload/prefill.toml` | `estimates_decoding=false`, `peak_share=0` |
//! | `benchmarks/overload/hybrid.toml` | `budget_gain=0` |
//! | `admission/external-kv-store.toml` | `batch_weight=0` |
//! | `admission/side-calls.toml` | `cheap_share=0` |
//!
//! `reserve_cost` and `engine_wait_ms` matter only with several tenants, as in `benchmarks/keys/flood.toml`.
//! `doubted_share` is a safeguard that upholds I13: enabling a tokenizer or KV events never costs cache hits.

use serde::{Deserialize, Serialize};

/// The tuned parameters. Weights are relative to the cost of one queued token.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Tuning {
    /// The weight of an uncached token. It exceeds that of a queued token, because a prefill also delays later
    /// requests.
    #[serde(rename = "uncached_weight")]
    pub uncached_weight: f64,
    /// The weight of evicting a recently used token. That token must be recomputed later, which evicts another one.
    #[serde(rename = "evicted_weight")]
    pub evicted_weight: f64,
    /// The weight of the delay that a prefill causes for each running stream.
    #[serde(rename = "stream_weight")]
    pub stream_weight: f64,
    /// The weight of the delay that one token of a request's context causes for each running stream.
    #[serde(rename = "context_weight")]
    pub context_weight: f64,
    /// The fixed cost of a running request, in tokens. It is small next to a prompt, but spreads out fully cached
    /// requests.
    #[serde(rename = "request_tokens")]
    pub request_tokens: f64,
    /// The extra weight, in the stream delay, of recomputing a token that another worker has cached. In a busy pool,
    /// queues even out quickly, whereas capacity spent on recomputation is lost.
    #[serde(rename = "moved_weight")]
    pub moved_weight: f64,
    /// The weight of a wait for a slot. It also scales `avoidable_wait_weight`, so 0 disables both rules.
    #[serde(rename = "busy_weight")]
    pub busy_weight: f64,
    /// The weight of a wait for KV cache memory, and the extra weight of a wait for a slot, while nearly all other
    /// requests start at once.
    #[serde(rename = "avoidable_wait_weight")]
    pub avoidable_wait_weight: f64,
    /// The expected future uses of a shared prefix per use in about the last 25 s. The cost of prefilling the prefix on
    /// another worker is amortized over these uses.
    #[serde(rename = "repaying_factor")]
    pub repaying_factor: f64,
    /// One worker is sampled for this many tokens at stake. Long prompts gain most from a good choice, and are rare
    /// enough that gateways do not herd on one worker before its load is replicated.
    #[serde(rename = "tokens_per_sample")]
    pub tokens_per_sample: u64,
    /// The most workers that are sampled for a short prompt while all candidates have queues.
    #[serde(rename = "short_samples_max")]
    pub short_samples_max: usize,
    /// The fraction of the prompt that a worker must have cached to become a candidate.
    #[serde(rename = "useful_share")]
    pub useful_share: f64,
    /// The fraction of a predicted cache hit that still counts after it was contradicted. The contradiction may be the
    /// gateway's error, and otherwise that worker is no worse than any other without the prompt.
    #[serde(rename = "doubted_share")]
    pub doubted_share: f64,
    /// During a partition, this factor times the fraction of requests at unreachable gateways gives the fraction of a
    /// prompt that its fallback worker is assumed to have cached.
    #[serde(rename = "fallback_factor")]
    pub fallback_factor: f64,
    /// The largest factor by which worker speed affects the score. The cap lets slow workers get enough requests for
    /// their speed to be measured.
    #[serde(rename = "slowness_max")]
    pub slowness_max: f64,
    /// Whether a worker's queue is assumed to drain at its prefill rate, instead of only when first tokens arrive.
    #[serde(rename = "estimates_progress")]
    pub estimates_progress: bool,
    /// Whether only the requests that are probably decoding count as streams.
    #[serde(rename = "estimates_decoding")]
    pub estimates_decoding: bool,
    /// Whether to count external load: requests that a worker reports but no connected gateway sent.
    #[serde(rename = "counts_external_load")]
    pub counts_external_load: bool,
    /// The KV cache utilization up to which new conversations are admitted. The rest is headroom for active ones to
    /// grow.
    #[serde(rename = "admitted_share")]
    pub admitted_share: f64,
    /// The additional fraction of the cache that new conversations may use while no request is queued.
    #[serde(rename = "peak_share")]
    pub peak_share: f64,
    /// With offloading, new conversations are admitted only while running requests use less than this fraction of the
    /// GPU cache.
    #[serde(rename = "device_share")]
    pub device_share: f64,
    /// The fraction of the cache that running requests may occupy before even requests with a cache hit are queued.
    #[serde(rename = "pinned_share")]
    pub pinned_share: f64,
    /// The cost of occupying a whole cache, relative to running prefills for the same time.
    #[serde(rename = "cache_price")]
    pub cache_price: f64,
    /// The cache price while requests are already waiting for headroom. Releasing them all together would make the
    /// caches thrash.
    #[serde(rename = "held_cache_price")]
    pub held_cache_price: f64,
    /// The fraction of prompt tokens that admission control must save, net of the cache price, to hold requests back.
    #[serde(rename = "gain_min")]
    pub gain_min: f64,
    /// The fraction of a pool's time that may be spent on admitting conversations without headroom, to prevent
    /// starvation.
    #[serde(rename = "turn_share")]
    pub turn_share: f64,
    /// The target queueing delay inside an engine when there are several tenants, in milliseconds. Fair queueing cannot
    /// reorder requests there. One engine step is tolerated even if it takes longer.
    #[serde(rename = "engine_wait_ms")]
    pub engine_wait_ms: f64,
    /// The target TPOT at the workers reserved for low-usage tenants, in milliseconds. A typical SLO is 50.
    #[serde(rename = "reserve_token_ms")]
    pub reserve_token_ms: f64,
    /// The fraction of a pool's throughput that reserving workers may cost.
    #[serde(rename = "reserve_cost")]
    pub reserve_cost: f64,
    /// The fraction of an engine's time that recomputing live conversations may take before its KV budget is lowered.
    #[serde(rename = "waste_target")]
    pub waste_target: f64,
    /// The relative change of a KV budget per control interval, for each unit of difference from `waste_target`. With 0,
    /// the budgets follow the prediction alone.
    #[serde(rename = "budget_gain")]
    pub budget_gain: f64,
    /// The fraction of a KV cache that running requests should leave free on average, if cache misses are expensive.
    #[serde(rename = "usage_margin")]
    pub usage_margin: f64,
    /// The weight of the time that a larger batch would save, against the time that cache hits save.
    #[serde(rename = "batch_weight")]
    pub batch_weight: f64,
    /// The time to load a token from host memory or an external store, relative to computing it.
    #[serde(rename = "load_cost")]
    pub load_cost: f64,
    /// The fraction of a GPU's cache up to which a request is cheap, and need not wait for headroom.
    #[serde(rename = "cheap_size")]
    pub cheap_size: f64,
    /// The fraction of a pool's memory and prefill time that cheap requests may use without waiting for headroom.
    #[serde(rename = "cheap_share")]
    pub cheap_share: f64,
    /// The fraction of the SLO's latency limits at which a worker counts as saturated, so that new conversations spill
    /// over to other zones.
    #[serde(rename = "spillover_slo_share")]
    pub spillover_slo_share: f64,
    /// A remote worker has room for spillover below this fraction of a saturated worker's utilization or latency.
    #[serde(rename = "spillover_utilization")]
    pub spillover_utilization: f64,
}

impl Tuning {
    /// The values that gateways use.
    pub const DEFAULT: Self = Self {
        uncached_weight: 2.0,
        evicted_weight: 4.0,
        stream_weight: 0.25,
        context_weight: 0.1,
        request_tokens: 128.0,
        moved_weight: 6.0,
        busy_weight: 1.0,
        avoidable_wait_weight: 4.0,
        repaying_factor: 1.0,
        tokens_per_sample: 1_024,
        short_samples_max: 8,
        useful_share: 0.1,
        doubted_share: 0.25,
        fallback_factor: 2.0,
        slowness_max: 4.0,
        estimates_progress: true,
        estimates_decoding: true,
        counts_external_load: true,
        admitted_share: 0.8,
        peak_share: 0.3,
        device_share: 0.75,
        pinned_share: 0.95,
        cache_price: 1.0,
        held_cache_price: 0.75,
        gain_min: 0.1,
        turn_share: 0.04,
        engine_wait_ms: 100.0,
        reserve_token_ms: 32.0,
        reserve_cost: 0.09,
        waste_target: 0.03,
        budget_gain: 0.25,
        usage_margin: 0.25,
        batch_weight: 1.0,
        load_cost: 0.25,
        cheap_size: 0.01,
        cheap_share: 0.1,
        spillover_slo_share: 0.85,
        spillover_utilization: 0.8,
    };
}

impl Default for Tuning {
    fn default() -> Self {
        Self::DEFAULT
    }
}
