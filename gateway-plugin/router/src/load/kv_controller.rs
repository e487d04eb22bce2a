//! [`KvController`] is the feedback loop of admission control. It scales one worker's KV budget by what the engine
//! measures (I17).
//!
//! A KV cache has two uses. It can keep conversations between their turns, which saves prefill time. Or it can hold
//! running requests, and a larger batch saves decode time. The controller looks for the best split, much as TCP's
//! congestion control looks for the best window, with cache misses in the role of packet loss:
//!
//! | The engine's metrics show | The budget |
//! |---|---|
//! | a full cache, with a queue or preemptions | falls to what really fits |
//! | a batch so small that it costs more than cache misses would | rises quickly, and the misses are accepted |
//! | that too much time goes into recomputing live conversations | falls in proportion to that time |
//! | none of these, and the budget is used up | recovers quickly to just below where it last fell, and then probes slowly |
//! | none of these, and the budget is not needed | returns to the stated cache size |
//!
//! The gateway that scrapes a worker runs the controller, and shares the [`Control`] along with the metrics (I16).

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::kv_meter::{Interval, KvMeter, Placement, Reading};
use crate::tuning::Tuning;

/// The bounds for [`Control::scale`].
const SCALES: RangeInclusive<f64> = 0.08..=16.0;
/// The largest relative change in one interval, unless the engine is congested.
const STEP_MAX: f64 = 0.25;
/// After this many good intervals in a row, the increase has doubled. It grows quadratically, as in CUBIC.
const INTERVALS_TO_DOUBLE: f64 = 6.0;
/// The fraction of the budget that must be in use before it can be the reason why requests wait.
const BINDING_SHARE: f64 = 0.5;
/// This multiple of the tolerated waste cannot be explained by noise.
const THRASHING_FACTOR: f64 = 4.0;
/// The [`Control::reuse_time`] from which the whole [`Tuning::usage_margin`] is kept free.
const HIGH_STAKE: f64 = 1.8;
/// While cache hits matter, one increase takes at most this fraction of the spare capacity.
const APPROACH: f64 = 0.15;
/// The budget recovers quickly up to this fraction of the scale at which the waste began.
const SAFE_SHARE: f64 = 0.92;
/// The time between two steps back to the stated size while nothing can be measured, in microseconds.
const SUSPENDED_STEP_US: u64 = 30_000_000;
/// The time constant with which an unused budget returns to the stated size, in seconds.
const RETURN_S: f64 = 300.0;
/// The time constant with which accepted misses are questioned again, in seconds.
const ACCEPTED_MEMORY_S: f64 = 1_200.0;
/// The weight of one interval in the moving averages.
const WEIGHT: f64 = 0.3;

/// The controller's output and memory. All gateways adopt the one with the highest epoch.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd, Serialize, Deserialize)]
pub(crate) struct Control {
    /// The number of intervals so far.
    epoch: u64,
    /// The factor by which admission control multiplies the stated cache size.
    pub(crate) scale: f64,
    /// The moving average of the time that recomputing all live conversations would take, as a fraction of the engine's
    /// time.
    pub(crate) reuse_time: f64,
    /// The moving average of the fraction of the cache that requests in flight need.
    demand: f64,
    /// The miss rate that remained even with a small batch. A lower budget would not prevent these misses, or not at
    /// a reasonable price: the cause may be a chat template, large blocks, or a tenant that bypasses the cache (I14).
    accepted_miss_rate: f64,
    /// The scale that is probably free of waste, like TCP's slow start threshold.
    safe_scale: f64,
    /// The consecutive increases that have caused no waste.
    increases: u32,
    /// Whether there has been such an increase since the last decrease.
    has_risen: bool,
}

impl Default for Control {
    fn default() -> Self {
        Self {
            epoch: 0,
            scale: 1.0,
            reuse_time: 1.0,
            demand: 0.5,
            accepted_miss_rate: 0.0,
            safe_scale: SAFE_SHARE,
            increases: 0,
            has_risen: false,
        }
    }
}

/// The controller of one worker.
#[derive(Debug, Default)]
pub(crate) struct KvController {
    control: Control,
    meter: KvMeter,
    /// The start of the current step back to the stated size.
    suspended_us: Option<u64>,
}

impl KvController {
    pub(crate) const fn control(&self) -> Control {
        self.control
    }

    /// Records a prompt that the worker has computed for any gateway.
    pub(crate) fn on_placement(&mut self, placement: Placement) {
        self.meter.on_placement(placement);
    }

    /// Records that another worker has recomputed a conversation that was last served here `pause_us` ago.
    pub(crate) fn on_move(&mut self, tokens: f64, pause_us: u64) {
        self.meter.on_move(tokens, pause_us);
    }

    /// Records one of this gateway's scrapes, and adjusts the budget if that completes an interval.
    pub(crate) fn on_scrape(&mut self, reading: &Reading<'_>, tuning: &Tuning) {
        self.suspended_us = None;
        if let Some(interval) = self.meter.on_scrape(reading) {
            self.control.update(&interval, tuning);
            if std::env::var_os("KVDEBUG").is_some() {
                eprintln!(
                    "{:x} t={} {:.2?} {:.2?}",
                    (self as *const Self as usize >> 6) & 0xfff,
                    reading.now_us / 1_000_000,
                    interval,
                    self.control
                );
            }
        }
    }

    /// Records a scrape whose metrics cannot be compared with the placements. A busy worker's budget then returns to the
    /// stated size, so that a correction cannot outlive its evidence. An idle one's stays, or it would cause gossip.
    pub(crate) fn suspend(&mut self, is_busy: bool, now_us: u64) {
        self.meter.restart();

        let elapsed_us = now_us.saturating_sub(*self.suspended_us.get_or_insert(now_us));
        if is_busy && elapsed_us >= SUSPENDED_STEP_US && self.control.epoch > 0 {
            self.suspended_us = Some(now_us);
            self.control.epoch = self.control.epoch.saturating_add(1);
            self.control.return_to_stated_size(elapsed_us as f64 / 1e6);
        }
    }

    /// Continues from another gateway's control, if it is valid and newer.
    pub(crate) fn adopt(&mut self, other: Control) {
        let is_valid = SCALES.contains(&other.scale)
            && (0.0..=1.0).contains(&other.accepted_miss_rate)
            && (other.reuse_time + other.demand + other.safe_scale).is_finite();

        if is_valid && other > self.control {
            self.control = other;
            self.suspended_us = None;
            self.meter.restart();
        }
    }
}

impl Control {
    fn update(&mut self, interval: &Interval, tuning: &Tuning) {
        self.epoch = self.epoch.saturating_add(1);
        self.reuse_time += WEIGHT * (interval.reuse_time - self.reuse_time);
        self.demand += WEIGHT * (interval.demand.min(1.25) - self.demand);

        // All times are fractions of the engine's time.
        let miss_cost = 1.0 - interval.loaded_share * (1.0 - tuning.load_cost);
        let time_at_stake = interval.reuse_time * miss_cost;
        // Of a working set that exceeds the cache, only a part can hit.
        let saved_time = time_at_stake * (1.0 - self.accepted_miss_rate) / self.scale.max(1.0);
        let is_batch_too_small = saved_time < batch_gain(interval, tuning);

        self.update_accepted_misses(interval, is_batch_too_small);
        let wasted_time = time_at_stake * (interval.miss_rate - self.accepted_miss_rate);

        // The more there is to lose, the more of the cache is kept free for conversations to grow.
        let stake = (self.reuse_time / HIGH_STAKE).min(1.0).powi(2);
        let usage_target = 1.0 - tuning.usage_margin * stake;
        let free_memory = usage_target - self.demand;
        let is_congested = interval.has_preemptions || interval.demand > tuning.pinned_share;

        // Even without a queue, a budget that is used up diverts requests to worse workers.
        let binding_share = if interval.has_backlog || is_batch_too_small {
            BINDING_SHARE
        } else {
            tuning.admitted_share
        };
        let is_binding = interval.fill >= binding_share * self.scale;
        // An engine that is busy with prefills gains nothing from more requests, however much memory it has.
        let spare = free_memory.min(usage_target - interval.prefill_time);
        let may_increase = is_binding && spare > 0.0 && !is_congested;
        let increases = std::mem::take(&mut self.increases);

        // With this scale, a working set that fills the budget would bring the KV usage to its target.
        let fitting = interval.fill / interval.demand * usage_target / tuning.admitted_share;

        if is_congested && free_memory < 0.0 && fitting < self.scale {
            self.scale = (self.scale * fitting).sqrt();
            self.safe_scale = self.safe_scale.min(self.scale);
        } else if is_batch_too_small && may_increase {
            self.scale *= 1.0 + (spare / 2.0).min(STEP_MAX);
        } else if wasted_time > tuning.waste_target && !is_batch_too_small {
            if self.has_risen {
                self.safe_scale = self.safe_scale.midpoint(self.scale * SAFE_SHARE);
            }
            self.has_risen = false;
            self.decrease(interval.fill, wasted_time, tuning);
        } else if may_increase {
            if wasted_time < tuning.waste_target / 2.0 {
                self.increases = increases.saturating_add(1);
                self.has_risen = true;
            }
            self.increase(spare, wasted_time, tuning);
        } else if !is_binding {
            self.return_to_stated_size(interval.seconds);
        }

        self.scale = self.scale.clamp(*SCALES.start(), *SCALES.end());
    }

    fn return_to_stated_size(&mut self, seconds: f64) {
        self.scale = self.scale.powf((-seconds / RETURN_S).exp());
    }

    fn update_accepted_misses(&mut self, interval: &Interval, is_batch_too_small: bool) {
        self.accepted_miss_rate *= (-interval.seconds / ACCEPTED_MEMORY_S).exp();

        let excess = interval.miss_rate.max(0.0) - self.accepted_miss_rate;
        if is_batch_too_small || excess < 0.0 {
            self.accepted_miss_rate += WEIGHT * excess;
        }
    }

    fn decrease(&mut self, fill: f64, wasted_time: f64, tuning: &Tuning) {
        // A lower budget takes effect only as conversations end. Until then, lowering it further would be integral windup.
        if fill >= self.scale {
            return;
        }

        // Skip the part of the budget that is not even in use.
        if wasted_time > THRASHING_FACTOR * tuning.waste_target {
            self.scale = self.scale.min(fill / tuning.admitted_share);
        }

        let step = tuning.budget_gain * (wasted_time - tuning.waste_target);
        self.scale = (self.scale * (1.0 - step.min(STEP_MAX))).max(fill);
    }

    fn increase(&mut self, spare: f64, wasted_time: f64, tuning: &Tuning) {
        let acceleration = 1.0 + (f64::from(self.increases) / INTERVALS_TO_DOUBLE).powi(2);
        let step = tuning.budget_gain * (tuning.waste_target - wasted_time.max(0.0));
        let recovery = if self.increases > 0 {
            WEIGHT * (self.safe_scale / self.scale - 1.0)
        } else {
            0.0
        };

        self.scale *= 1.0 + (step * acceleration).max(recovery).min(spare * APPROACH);
    }
}

/// Returns the fraction of its time that the engine would save if running requests filled its cache. A decode step takes
/// almost as long for a small batch as for a large one, so the time per token falls with the batch size.
fn batch_gain(interval: &Interval, tuning: &Tuning) -> f64 {
    let decode_or_idle_time = (1.0 - interval.prefill_time).max(0.0);
    tuning.batch_weight * decode_or_idle_time * (1.0 - interval.usage)
}
