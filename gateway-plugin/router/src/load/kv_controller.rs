//! [`KvController`] is the feedback loop of admission control. It scales one worker's KV budget by what the engine
//! measures (I17).
//!
//! A KV cache has two uses. It can keep conversations between their turns, which saves prefill time. Or it can hold
//! running requests, and a larger batch saves decode time. The controller looks for the best split, much as TCP's
//! congestion control looks for the best window, with cache misses in the role of packet loss:
//!
//! | The engine's metrics show | The budget |
//! |---|---|
//! | that almost every live conversation misses | falls well below the working set at once |
//! | a full cache, with a queue or preemptions | falls to what really fits |
//! | a batch so small that it costs more than cache misses would | rises quickly, and the misses are accepted |
//! | that too much time goes into recomputing live conversations | falls in proportion to that time |
//! | none of these, and the budget is used up | rises: quickly up to the stated size, slowly beyond, and hardly at all near the last collapse |
//! | none of these, and the budget is not needed or the engine is fully loaded | returns to the stated cache size |
//!
//! The gateway that scrapes a worker runs the controller, and shares the [`Control`] along with the metrics (I16).

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::kv_meter::{Interval, KvMeter, PlacedPrompt, Reading};
use crate::clock::{Instant, seconds};
use crate::tuning::Tuning;

/// The bounds for [`Control::scale`].
const SCALES: RangeInclusive<f64> = 0.08..=16.0;
/// The largest relative change in one interval, unless the engine is congested.
const STEP_MAX: f64 = 0.25;
/// After this many good intervals in a row, the increase has doubled. It grows quadratically, as in CUBIC.
const INTERVALS_TO_DOUBLE: f64 = 6.0;
/// The fraction of the budget that must be in use before it can be the reason why requests wait.
const BINDING_SHARE: f64 = 0.5;
/// If the waste falls below this fraction of its previous value, the last decrease was enough.
const FADING_RATIO: f64 = 0.8;
/// The [`Control::reuse_time`] at which [`Tuning::usage_margin`] applies, and the largest multiple of that margin.
const HIGH_STAKE: f64 = 1.8;
const STAKE_MAX: f64 = 1.35;
/// While cache hits matter, one increase takes at most this fraction of the spare capacity.
const APPROACH: f64 = 0.1;
/// The miss rate from which a cache counts as collapsed, and the good intervals that separate two collapses.
const COLLAPSE_MISS_RATE: f64 = 0.25;
const COLLAPSE_GAP_INTERVALS: u32 = 4;
/// A collapse is total at this miss rate and this multiple of the tolerated waste.
const TOTAL_MISS_RATE: f64 = 0.9;
const TOTAL_WASTE_FACTOR: f64 = 6.0;
/// The fraction of the working set to which a total collapse cuts the scale.
const TOTAL_MISS_SHARE: f64 = 0.7;
/// A collapse sets [`Control::ceiling`] to this fraction of the scale.
const CEILING_SHARE: f64 = 0.89;
/// The ceiling's initial growth per interval, and the intervals after which that growth has doubled.
const CEILING_GROWTH: f64 = 0.0003;
const CEILING_INTERVALS_TO_DOUBLE: f64 = 80.0;
/// The time between two steps back to the stated size while nothing can be measured.
const SUSPENDED_STEP: Duration = Duration::from_secs(30);
/// The time constant with which an unused budget returns to the stated size, in seconds.
const RETURN_S: f64 = 300.0;
/// The time constant with which accepted misses are questioned again, in seconds.
const ACCEPTED_MEMORY_S: f64 = 1_200.0;
/// The fraction of a busy engine's time by which cache hits must beat a larger batch.
const DOUBT_MAX: f64 = 0.33;
/// The highest demand that enters its average, so that one long queue is soon forgotten.
const DEMAND_MAX: f64 = 1.25;
/// The weight of one interval in the moving averages.
const WEIGHT: f64 = 0.3;

/// The controller's output and memory. All gateways adopt the one with the highest epoch.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd, Serialize, Deserialize)]
pub(crate) struct Control {
    /// The counter of the worker's incarnation that was measured, or 0 while the mesh has none.
    incarnation: u64,
    /// The number of intervals so far.
    epoch: u64,
    /// The factor by which admission control multiplies the stated cache size.
    pub(crate) scale: f64,
    /// The moving average of the time that recomputing all live conversations would take, as a fraction of the engine's
    /// time.
    reuse_time: f64,
    /// The moving average of the fraction of the engine's time that goes into prefills.
    prefill_time: f64,
    /// The moving average of the fraction of the cache that requests in flight need.
    demand: f64,
    /// The miss rate that remained even with a small batch. A lower budget would not prevent these misses, or not at
    /// a reasonable price: the cause may be a chat template, large blocks, or a tenant that bypasses the cache (I14).
    accepted_miss_rate: f64,
    /// The fraction of the previous interval that went into avoidable misses.
    wasted_time: f64,
    /// The limit for probing. Recovery from a collapse is slow, so the budget keeps its distance from the last one.
    ceiling: f64,
    intervals_since_collapse: u32,
    /// The scale in the last interval that was free of waste.
    healthy_scale: f64,
    /// The consecutive increases that have caused no waste.
    increases: u32,
}

impl Default for Control {
    fn default() -> Self {
        Self {
            incarnation: 0,
            epoch: 0,
            scale: 1.0,
            reuse_time: 1.0,
            prefill_time: 0.5,
            demand: 0.5,
            accepted_miss_rate: 0.0,
            wasted_time: 0.0,
            ceiling: *SCALES.end(),
            intervals_since_collapse: 0,
            healthy_scale: 1.0,
            increases: 0,
        }
    }
}

/// The controller of one worker.
#[derive(Debug, Default)]
pub(crate) struct KvController {
    control: Control,
    meter: KvMeter,
    /// The start of the current step back to the stated size.
    suspended_at: Option<Instant>,
}

impl KvController {
    pub(crate) const fn control(&self) -> Control {
        self.control
    }

    /// Returns to the stated cache size, and discards all measurements.
    pub(crate) fn reset(&mut self, incarnation: u64) {
        *self = Self::default();
        self.set_incarnation(incarnation);
    }

    /// Sets the incarnation whose controls may be adopted, so that a slow peer cannot undo a reset.
    pub(crate) const fn set_incarnation(&mut self, counter: u64) {
        self.control.incarnation = counter;
    }

    /// Records a prompt that the worker has computed for any gateway.
    pub(crate) fn on_placement(&mut self, placement: PlacedPrompt) {
        self.meter.on_placement(placement);
    }

    /// Records that another worker has recomputed a conversation that was last served here `pause` ago.
    pub(crate) fn on_move(&mut self, tokens: f64, pause: Duration) {
        self.meter.on_move(tokens, pause, self.control.scale);
    }

    /// Records one of this gateway's scrapes, and adjusts the budget if that completes an interval. Returns the reason
    /// for an adjustment.
    pub(crate) fn on_scrape(
        &mut self,
        reading: &Reading<'_>,
        tuning: &Tuning,
    ) -> Option<&'static str> {
        self.suspended_at = None;
        let interval = self.meter.on_scrape(reading)?;
        self.control.update(&interval, tuning)
    }

    /// Records a scrape whose metrics cannot be compared with the placements. A busy worker's budget then returns to the
    /// stated size, so that a correction cannot outlive its evidence. An idle one's stays, or it would cause gossip.
    pub(crate) fn suspend(&mut self, is_busy: bool, now: Instant) {
        self.meter.restart();

        let elapsed = now - *self.suspended_at.get_or_insert(now);
        if is_busy && elapsed >= SUSPENDED_STEP && self.control.epoch > 0 {
            self.suspended_at = Some(now);
            self.control.epoch = self.control.epoch.saturating_add(1);
            self.control.return_to_stated_size(seconds(elapsed));
        }
    }

    /// Continues from another gateway's control, if it is valid and newer.
    pub(crate) fn adopt(&mut self, other: Control) {
        let is_valid = SCALES.contains(&other.scale)
            && SCALES.contains(&other.ceiling)
            && (0.0..=1.0).contains(&other.accepted_miss_rate)
            && (other.healthy_scale
                + other.reuse_time
                + other.prefill_time
                + other.demand
                + other.wasted_time)
                .is_finite();

        // A joining gateway can receive a control before the worker's record.
        let is_current = [0, other.incarnation].contains(&self.control.incarnation);
        if is_valid && is_current && other > self.control {
            self.control = other;
            self.suspended_at = None;
            self.meter.restart();
        }
    }
}

impl Control {
    /// Returns the time to recompute a conversation, relative to the engine time that its turn takes otherwise. It counts
    /// for more if the running requests leave memory in which conversations can be kept.
    pub(crate) fn relative_miss_cost(&self) -> f64 {
        self.reuse_time / ((1.0 - self.prefill_time) * self.demand.min(1.0)).max(0.1)
    }

    fn update(&mut self, interval: &Interval, tuning: &Tuning) -> Option<&'static str> {
        self.epoch = self.epoch.saturating_add(1);
        self.reuse_time += WEIGHT * (interval.reuse_time - self.reuse_time);
        self.prefill_time += WEIGHT * (interval.prefill_time - self.prefill_time);
        self.demand += WEIGHT * (interval.demand.min(DEMAND_MAX) - self.demand);

        // All times are fractions of the engine's time. Of a working set that exceeds the cache, only a part can hit.
        let miss_cost = 1.0 - interval.loaded_share * (1.0 - tuning.load_cost);
        let reuse_time = self.reuse_time.max(interval.reuse_time);
        let saved_time =
            reuse_time * miss_cost * (1.0 - self.accepted_miss_rate) / self.scale.max(1.0);
        let batch_gain = batch_gain(interval, tuning);

        // Admission control never saves all hits, and it shrinks the batch further. If in doubt, requests should not wait.
        let doubt = tuning.batch_weight * (interval.usage / 2.0).min(DOUBT_MAX);
        let is_batch_too_small = saved_time < batch_gain || reuse_time < batch_gain + doubt;

        self.update_accepted_misses(interval, is_batch_too_small);
        self.update_ceiling(interval, is_batch_too_small);

        let wasted_time =
            interval.reuse_time * miss_cost * (interval.miss_rate - self.accepted_miss_rate);
        let reason = self.adjust_scale(interval, wasted_time, is_batch_too_small, tuning);

        if wasted_time <= tuning.waste_target {
            self.healthy_scale = self.scale;
        }
        self.wasted_time = wasted_time;
        reason
    }

    /// Applies the first matching rule from the table at the top of this file, and returns its condition.
    fn adjust_scale(
        &mut self,
        interval: &Interval,
        wasted_time: f64,
        is_batch_too_small: bool,
        tuning: &Tuning,
    ) -> Option<&'static str> {
        let usage_target = self.usage_target(tuning);
        let spare = self.spare_capacity(usage_target);
        let is_congested = interval.has_preemptions || interval.demand > tuning.pinned_share;

        // Even without a queue, a budget that is used up diverts requests to worse workers.
        let binding_share = if interval.has_backlog || is_batch_too_small {
            BINDING_SHARE
        } else {
            tuning.admitted_share
        };
        let is_binding = interval.fill >= binding_share * self.scale;
        let may_increase = is_binding && spare > 0.0 && !is_congested;
        let increases = std::mem::take(&mut self.increases);

        // With this scale, a working set that fills the budget would bring the KV usage to its target.
        let fitting = interval.fill / interval.demand * usage_target / tuning.admitted_share;
        let is_total_collapse = interval.miss_rate - self.accepted_miss_rate > TOTAL_MISS_RATE
            && wasted_time > TOTAL_WASTE_FACTOR * tuning.waste_target;

        let reason = if is_total_collapse && !is_batch_too_small {
            self.scale = self.scale.min(interval.fill * TOTAL_MISS_SHARE);
            Some("almost every live conversation misses")
        } else if is_congested && self.demand > usage_target && fitting < self.scale {
            self.scale = (self.scale * fitting).sqrt();
            Some("the cache is full, with a queue or preemptions")
        } else if is_batch_too_small && may_increase {
            self.scale *= 1.0 + (spare / 2.0).min(STEP_MAX);
            Some("the small batch costs more than cache misses would")
        } else if wasted_time > tuning.waste_target && !is_batch_too_small {
            self.decrease(interval.fill, wasted_time, tuning);
            Some("too much time goes into recomputing live conversations")
        } else if may_increase {
            if wasted_time < tuning.waste_target / 2.0 {
                self.increases = increases.saturating_add(1);
            }
            self.increase(spare, wasted_time, tuning);
            Some("the budget is used up, and the engine has spare capacity")
        } else if spare < 0.0 && self.scale > 1.0 {
            // Without this, random dips in the load would ratchet the budget upwards.
            self.scale = (self.scale * (1.0 + spare * APPROACH)).max(1.0);
            Some("the engine is fully loaded")
        } else if !is_binding {
            self.return_to_stated_size(interval.seconds);
            Some("the budget is not needed")
        } else {
            None
        };

        self.scale = self.scale.clamp(*SCALES.start(), *SCALES.end());
        reason
    }

    /// Returns the KV usage to aim for. The more there is to lose, the more is kept free for conversations to grow.
    fn usage_target(&self, tuning: &Tuning) -> f64 {
        let stake = self.reuse_time / HIGH_STAKE;
        let margins = stake.powi(2).min(stake.sqrt()).min(STAKE_MAX);
        1.0 - tuning.usage_margin * margins
    }

    /// Returns the unused fraction of the engine's memory or prefill time, whichever is less. It can be negative.
    fn spare_capacity(&self, usage_target: f64) -> f64 {
        /// Below this scale, a high prefill time comes from refilling the cache after a decrease.
        const RECOVERED_SCALE: f64 = 0.95;

        let prefill_time_max = if self.scale < RECOVERED_SCALE {
            1.0
        } else {
            usage_target
        };
        (usage_target - self.demand).min(prefill_time_max - self.prefill_time)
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

    fn update_ceiling(&mut self, interval: &Interval, is_batch_too_small: bool) {
        /// A working set that exceeds the budget by more than this ratio says nothing about the budget.
        const OVERFILL_MAX: f64 = 1.1;

        if is_batch_too_small {
            self.ceiling = *SCALES.end();
        } else if interval.miss_rate - self.accepted_miss_rate > COLLAPSE_MISS_RATE {
            let is_new =
                std::mem::take(&mut self.intervals_since_collapse) >= COLLAPSE_GAP_INTERVALS;
            if is_new && interval.fill < OVERFILL_MAX * self.healthy_scale {
                self.ceiling = CEILING_SHARE * self.healthy_scale;
            }
        } else {
            self.intervals_since_collapse = self.intervals_since_collapse.saturating_add(1);
            let age = f64::from(self.intervals_since_collapse) / CEILING_INTERVALS_TO_DOUBLE;
            self.ceiling *= 1.0 + CEILING_GROWTH * (1.0 + age * age);
        }

        self.ceiling = self.ceiling.clamp(*SCALES.start(), *SCALES.end());
    }

    fn decrease(&mut self, fill: f64, wasted_time: f64, tuning: &Tuning) {
        // A lower budget takes effect only as conversations end. Until then, lowering it further would be integral windup.
        // The stated size is always a safe place to return to.
        let is_fading = wasted_time < FADING_RATIO * self.wasted_time;
        let floor = if is_fading { 1.0 } else { fill.min(1.0) };
        if self.scale <= floor {
            return;
        }

        let step = tuning.budget_gain * (wasted_time - tuning.waste_target);
        self.scale = (self.scale * (1.0 - step.min(STEP_MAX))).max(floor);
    }

    fn increase(&mut self, spare: f64, wasted_time: f64, tuning: &Tuning) {
        let acceleration = 1.0 + (f64::from(self.increases) / INTERVALS_TO_DOUBLE).powi(2);
        let mut step =
            tuning.budget_gain * (tuning.waste_target - wasted_time.max(0.0)) * acceleration;
        if self.increases > 0 {
            step = step.max(WEIGHT * (self.ceiling.min(1.0) / self.scale - 1.0));
        }

        let raised = self.scale * (1.0 + step.min(spare * APPROACH));
        self.scale = raised.min(self.ceiling).max(self.scale);
    }
}

/// Returns the fraction of its time that the engine would save if running requests filled its cache. A decode step takes
/// almost as long for a small batch as for a large one, so the time per token falls with the batch size.
fn batch_gain(interval: &Interval, tuning: &Tuning) -> f64 {
    let decode_or_idle_time = (1.0 - interval.prefill_time).max(0.0);
    tuning.batch_weight * decode_or_idle_time * (1.0 - interval.usage)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A worker with a backlog, at which cache hits are essential and none are lost.
    const HEALTHY: Interval = Interval {
        seconds: 3.0,
        fill: 0.8,
        usage: 0.4,
        demand: 0.4,
        has_preemptions: false,
        has_backlog: true,
        prefill_time: 0.3,
        reuse_time: 2.5,
        miss_rate: 0.0,
        loaded_share: 0.0,
    };

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    /// Runs the loop against an `engine`, which maps the working set to what is measured. The working set follows the
    /// budget with a delay. Returns its mean in the steady state, as a fraction of the stated cache size.
    fn steady_fill(control: &mut Control, engine: impl Fn(f64) -> Interval) -> f64 {
        let tuning = Tuning::DEFAULT;
        let mut fill = 0.8;
        let mut fills = Vec::new();

        for _ in 0..400 {
            fill += 0.3 * (tuning.admitted_share * control.scale - fill);
            control.update(
                &Interval {
                    fill,
                    ..engine(fill)
                },
                &tuning,
            );
            fills.push(fill);
        }
        fills[200..].iter().sum::<f64>() / 200.0
    }

    /// Returns an engine whose cache has `real_size` times the stated size.
    fn cache_of(real_size: f64) -> impl Fn(f64) -> Interval {
        move |fill| Interval {
            miss_rate: (2.0 * (fill / real_size - 1.0)).clamp(0.0, 1.0),
            ..HEALTHY
        }
    }

    #[test]
    fn the_working_set_settles_near_the_real_cache_size() {
        for real_size in [0.25, 0.5, 1.0, 2.0] {
            let share = steady_fill(&mut Control::default(), cache_of(real_size)) / real_size;

            assert!((0.85..1.05).contains(&share), "{real_size}: {share}");
        }
    }

    #[test]
    fn the_budget_recovers_once_the_misses_end() {
        let mut control = Control::default();
        steady_fill(&mut control, cache_of(0.25));

        assert!(steady_fill(&mut control, cache_of(1.0)) > 0.85);
    }

    #[test]
    fn cheap_misses_are_accepted_for_a_larger_batch() {
        let fill = steady_fill(&mut Control::default(), |fill| Interval {
            usage: fill / 4.0,
            demand: fill / 4.0,
            reuse_time: 0.1,
            ..cache_of(1.0)(fill)
        });

        assert!((3.0..4.2).contains(&fill), "{fill}");
    }

    #[test]
    fn preemptions_lower_the_budget_even_without_misses() {
        let fill = steady_fill(&mut Control::default(), |fill| Interval {
            usage: (2.0 * fill).min(1.0),
            demand: 2.0 * fill,
            has_preemptions: fill > 0.5,
            ..HEALTHY
        });

        assert!((0.3..0.5).contains(&fill), "{fill}");
    }

    #[test]
    fn a_correction_expires_without_measurements_but_not_while_the_worker_is_idle() {
        let mut controller = KvController::default();
        steady_fill(&mut controller.control, cache_of(0.25));
        let corrected = controller.control();

        controller.suspend(false, at(0));
        controller.suspend(false, at(3_600));
        assert_eq!(controller.control(), corrected);

        controller.suspend(true, at(3_601));
        assert!(controller.control().scale > 0.99);
    }

    #[test]
    fn only_a_newer_and_valid_control_is_adopted() {
        let control = |epoch, scale| Control {
            epoch,
            scale,
            ..Control::default()
        };
        let mut controller = KvController::default();

        for other in [
            control(5, 0.5),
            control(4, 2.0),
            control(6, f64::NAN),
            control(7, 0.0),
        ] {
            controller.adopt(other);
        }
        assert_eq!(controller.control(), control(5, 0.5));
    }
}
