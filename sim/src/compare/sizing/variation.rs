//! [`Variation`]: a change to every engine in a scenario, which tests how much a result depends on the engine model.

use crate::scenario::EnginePlan;
use crate::scenario::file::{EngineProfile, Scenario};

/// How much smaller the GPU caches are in the cache sensitivity test, in percent.
pub const CACHE_REDUCTION_PERCENT: u64 = 10;

/// A way in which real engines may differ from the simulated ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Variation {
    /// Step times are at the optimistic end of each engine's measured error.
    Fastest,
    /// Step times are at the pessimistic end of each engine's measured error.
    Slowest,
    /// GPU caches are smaller by [`CACHE_REDUCTION_PERCENT`].
    SmallerCache,
}

impl Variation {
    /// Changes the scenario's engines. An engine without a measured error keeps its speeds.
    pub(super) fn apply(self, scenario: &mut Scenario) {
        let plan = &mut scenario.plan;
        let Some(serving) = &mut plan.serving else {
            return;
        };

        // A scenario without explicit groups uses the plan's default engine.
        self.apply_to_engine(
            &scenario.engines[0],
            &mut serving.engine,
            &mut plan.capacity_tokens,
        );
        for (group, profile) in serving.groups.iter_mut().zip(&scenario.engines) {
            self.apply_to_engine(profile, &mut group.engine, &mut group.cache_tokens);
        }
    }

    fn apply_to_engine(
        self,
        profile: &EngineProfile,
        engine: &mut EnginePlan,
        cache_tokens: &mut u64,
    ) {
        match (self, profile.step_time_range) {
            (Self::Fastest, Some(range)) => scale_step_times(engine, range.fastest),
            (Self::Slowest, Some(range)) => scale_step_times(engine, range.slowest),
            (Self::Fastest | Self::Slowest, None) => {}
            (Self::SmallerCache, _) => {
                *cache_tokens -= *cache_tokens * CACHE_REDUCTION_PERCENT / 100
            }
        }
    }
}

/// Makes every step take `factor` times as long. Request overhead and network transfers are not part of a step.
fn scale_step_times(engine: &mut EnginePlan, factor: f64) {
    for duration_us in [
        &mut engine.decode_step_us,
        &mut engine.costs.step_overhead_us,
        &mut engine.costs.decode_per_request_us,
        &mut engine.costs.expert_read_us,
    ] {
        *duration_us = (*duration_us as f64 * factor).round() as u64;
    }

    // Round up, because a rate of zero means that the work takes no time.
    let scale_rate = |tokens_per_s: u64| (tokens_per_s as f64 / factor).ceil() as u64;
    let prefill_rate = scale_rate(engine.prefill_tokens_per_s.into());
    engine.prefill_tokens_per_s = u32::try_from(prefill_rate).unwrap_or(u32::MAX);
    engine.decode_read_tokens_per_s = scale_rate(engine.decode_read_tokens_per_s);
    engine.host_tokens_per_s = engine.host_tokens_per_s.map(scale_rate);
    engine.external_store_tokens_per_s = engine.external_store_tokens_per_s.map(scale_rate);
}
