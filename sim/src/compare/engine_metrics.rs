//! [`EngineMetrics`]: a summary of the KV cache metrics that a worker group's engines expose.

use serde::Serialize;

use super::statistics::{mean, ratio};
use crate::world::GroupGauges;

/// vLLM's KV cache metrics over the measurement window. A metric is `None` if nothing contributes to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct EngineMetrics {
    /// Mean fraction of the GPU cache that running requests occupy (`vllm:kv_cache_usage_perc`).
    pub kv_cache_usage: Option<f64>,
    /// Fraction of prompt tokens that were found in the GPU cache.
    pub prefix_cache_hit_rate: Option<f64>,
    /// Fraction of the remaining prompt tokens that were loaded from host memory or an external KV store.
    pub external_prefix_cache_hit_rate: Option<f64>,
    /// Number of preemptions in the whole group.
    pub preemptions: f64,
}

impl EngineMetrics {
    /// Summarizes evenly spaced samples of one worker group.
    pub(super) fn new(samples: &[GroupGauges]) -> Self {
        let [first, .., last] = samples else {
            return Self::default();
        };
        let increase = |counter: fn(&GroupGauges) -> u64| (counter(last) - counter(first)) as f64;

        Self {
            kv_cache_usage: ratio(
                samples.iter().map(|sample| sample.kv_usage_sum).sum(),
                samples.iter().map(|sample| sample.running as f64).sum(),
            ),
            prefix_cache_hit_rate: ratio(
                increase(|sample| sample.hit_tokens),
                increase(|sample| sample.queried_tokens),
            ),
            external_prefix_cache_hit_rate: ratio(
                increase(|sample| sample.external_hit_tokens),
                increase(|sample| sample.external_queried_tokens),
            ),
            preemptions: increase(|sample| sample.preemptions),
        }
    }

    /// Averages each metric over the runs that have a value for it.
    pub(super) fn mean(runs: &[Self]) -> Self {
        let mean = |field: fn(&Self) -> Option<f64>| mean(runs.iter().filter_map(field));

        Self {
            kv_cache_usage: mean(|run| run.kv_cache_usage),
            prefix_cache_hit_rate: mean(|run| run.prefix_cache_hit_rate),
            external_prefix_cache_hit_rate: mean(|run| run.external_prefix_cache_hit_rate),
            preemptions: mean(|run| Some(run.preemptions)).unwrap_or_default(),
        }
    }
}
