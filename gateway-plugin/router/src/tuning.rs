//! [`Tuning`]: the values of the score and of admission that result from simulations.
//!
//! Gateways always use the defaults. A scenario can change them in its table `[tuning]`, to measure what each rule
//! gains (`docs/policy.md`). A weight of 0 switches its rule off.

use serde::{Deserialize, Serialize};

/// The tuned values. Weights are relative to one queued token.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Tuning {
    /// Weight of an uncached token. Computing it also delays later requests, while waiting does not.
    pub uncached_weight: f64,
    /// Weight of an evicted token that was just used. It becomes an uncached token, and then evicts another one.
    pub evicted_weight: f64,
    /// Weight of the delay of one stream by a prefill.
    pub stream_weight: f64,
    /// Weight of the delay that decoding requests cause each other by reading their contexts.
    pub context_weight: f64,
    /// Cost of a running request: small compared with a prompt, but enough to distribute requests that are cached.
    pub request_tokens: f64,
    /// Further weight, in the delay of streams, of a token that another worker has. In a busy pool, queues even out
    /// within a step, while computing a conversation again takes capacity for good.
    pub moved_weight: f64,
    /// Weight of the wait for a slot of the engine.
    pub busy_weight: f64,
    /// Requests that are expected to pay for the copy of a shared prefix, for each one in about the last 25 s.
    pub repaying_factor: f64,
    /// Tokens at stake for each sampled worker. Long prompts gain most from a good worker. They are also too rare to
    /// meet at one worker before the load has reached the other gateways.
    pub tokens_per_sample: u64,
    /// Most workers that are sampled for a short prompt while all compared ones have queues.
    pub short_samples_max: usize,
    /// Smallest share of the prompt for which a holder is compared.
    pub useful_share: f64,
    /// Part of a contradicted placement that still counts. The contradiction can be the gateway's error, and among
    /// workers without the prompt, its former holder is as good as any other.
    pub doubted_share: f64,
    /// Part of the prompt that its fallback worker is expected to have, divided by the share of the requests that
    /// arrive at unreachable gateways.
    pub fallback_factor: f64,
    /// Largest effect of a worker's speed, so that each gets some requests from which its speed is measured.
    pub slowness_max: f64,
    /// Whether a queue shrinks at the speed of its worker, and not only at first tokens.
    pub estimates_progress: bool,
    /// Whether only the requests that are probably decoding count as streams.
    pub estimates_decoding: bool,
    /// Whether the requests count that a worker reports beyond those of the connected gateways.
    pub counts_external_load: bool,
    /// Share of a cache up to which new conversations are admitted. The rest is for the growth of the live ones.
    pub admitted_share: f64,
    /// Further share that they can take while no request waits.
    pub peak_share: f64,
    /// With host memory: share of the device up to which running requests leave room for new conversations.
    pub device_share: f64,
    /// Share of a cache that running requests can occupy before even warm requests wait.
    pub pinned_share: f64,
    /// Value of occupying a whole cache, compared with computing prompts for the same time.
    pub cache_price: f64,
    /// The price at which requests that already wait for room keep waiting. Releasing them all would start a collapse.
    pub held_cache_price: f64,
    /// Share of the prompt tokens that protecting the caches must save, after that price.
    pub gain_min: f64,
    /// Share of a pool's time that can be spent on letting conversations take turns.
    pub turn_share: f64,
    /// With several keys: time that requests should wait inside an engine, in milliseconds. There, no key can overtake.
    pub engine_wait_ms: f64,
    /// Time per output token at the workers that are reserved for light keys, in milliseconds. The usual SLO is 50.
    pub reserve_token_ms: f64,
    /// Share of a pool's throughput that this can cost.
    pub reserve_cost: f64,
    /// Step by which an unexpected miss lowers the usable share of the caches.
    pub miss_step: f64,
    /// Unexpected misses for each hit at which that share stays the same.
    pub misses_per_hit: f64,
    /// Working set, as a share of the usable size, above which a miss is expected.
    pub overfull: f64,
    /// Hits in a row after which a larger share is tried.
    pub hits_before_probe: u32,
    /// Step by which the usable share of the devices falls if as many tokens are loaded from host memory as they hold.
    pub load_step: f64,
    /// Loaded tokens for each one on the device at which that share stays the same.
    pub loads_per_hit: f64,
}

impl Tuning {
    /// The values that gateways use.
    pub const DEFAULT: Self = Self {
        uncached_weight: 2.0,
        evicted_weight: 4.0,
        stream_weight: 0.25,
        context_weight: 1.0,
        request_tokens: 128.0,
        moved_weight: 6.0,
        busy_weight: 1.0,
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
        peak_share: 0.15,
        device_share: 0.75,
        pinned_share: 0.95,
        cache_price: 1.0,
        held_cache_price: 0.75,
        gain_min: 0.1,
        turn_share: 0.04,
        engine_wait_ms: 100.0,
        reserve_token_ms: 32.0,
        reserve_cost: 0.09,
        miss_step: 0.03,
        misses_per_hit: 0.004,
        overfull: 1.2,
        hits_before_probe: 5_000,
        load_step: 0.03,
        loads_per_hit: 0.03,
    };
}

impl Default for Tuning {
    fn default() -> Self {
        Self::DEFAULT
    }
}
