//! [`KvMeter`] is the sensor of the [KV budget's controller](super::kv_controller). It compares the cache hits that an
//! engine counts with those that its prompts should have had.
//!
//! The placements show the prompts of all gateways, so responses need not report their usage. Scrapes are combined into
//! [`Interval`]s in which each running conversation has about one turn, so the loop adapts to the engine's speed.

use std::time::Duration;

use crate::clock::{Instant, seconds};
use crate::engine::Report;

/// The bounds for the length of an interval.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The fewest prompts that complete an interval early.
const PROMPTS_MIN: u32 = 8;
/// The weight that the token counts keep from one interval to the next. Engines and placements count a prompt at
/// different times, and the resulting errors cancel out over a few intervals.
const DECAY: f64 = 0.6;
/// A decode step reads all weights from memory. In that time, a data center GPU could prefill about this many tokens,
/// whatever the model: it is the ridge point of the [roofline model](https://doi.org/10.1145/1498765.1498785).
const TOKENS_PER_STEP: f64 = 250.0;
/// An engine that never has a queue spends at most this fraction of its time on prefills.
const UNQUEUED_PREFILL_TIME_MAX: f64 = 0.7;

/// A prompt that a worker has computed, in tokens as the gateways estimate them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlacedPrompt {
    pub(crate) tokens: f64,
    /// The cached part of a prefix that many conversations share.
    pub(crate) shared_tokens: f64,
    /// The rest of what earlier requests contained, even if it has been evicted since.
    pub(crate) repeated_tokens: f64,
    /// The time since the repeated tokens were last used.
    pub(crate) pause: Duration,
}

/// A scrape, with what the scheduler knew at that time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading<'a> {
    pub(crate) report: &'a Report,
    pub(crate) now: Instant,
    /// The requests that all gateways had in flight at the worker.
    pub(crate) sent: u32,
    /// The predicted working set as a fraction of the stated cache size.
    pub(crate) fill: f64,
    /// Whether requests are waiting for headroom at any gateway.
    pub(crate) has_backlog: bool,
    /// The longest time between two placements of a live conversation.
    pub(crate) live: Duration,
    /// The fraction of the pool's prompt tokens that return within the reuse horizon, apart from shared prefixes.
    pub(crate) returning_share: f64,
    pub(crate) prefill_tokens_per_s: f64,
    /// Whether that rate may be far off, because no long prompt has been streamed.
    pub(crate) is_rate_rough: bool,
}

/// What was measured during one interval. Times are fractions of the engine's time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Interval {
    pub(super) seconds: f64,
    /// The mean of [`Reading::fill`].
    pub(super) fill: f64,
    /// The mean KV usage gauge.
    pub(super) usage: f64,
    /// The mean fraction of the cache that the gateways' requests need, including those that are queued for memory.
    pub(super) demand: f64,
    pub(super) has_preemptions: bool,
    pub(super) has_backlog: bool,
    pub(super) prefill_time: f64,
    /// The time that recomputing all live conversations would take. It exceeds 1 if cache hits are essential.
    pub(super) reuse_time: f64,
    /// The fraction of live conversations' tokens that were not on the GPU. Negative if older ones hit too.
    pub(super) miss_rate: f64,
    /// The fraction of the misses that were loaded from host memory or an external store instead of being recomputed.
    pub(super) loaded_share: f64,
}

/// The measurements of one worker.
#[derive(Debug, Default)]
pub(super) struct KvMeter {
    /// `None` unless this gateway is measuring the worker.
    current: Option<Current>,
    /// Decaying sums over the completed intervals.
    totals: Totals,
    loaded_share: f64,
}

/// The interval that is being measured.
#[derive(Debug, Default)]
struct Current {
    first_report: Report,
    started_at: Instant,
    live: Duration,
    last_fill: f64,
    prompts: u32,
    placed: PlacedTokens,
    /// The number of scrapes, and the sums of their gauges.
    scrapes: u32,
    running: f64,
    waiting: f64,
    scrapes_with_queue: u32,
    fill: f64,
    usage: f64,
    demand: f64,
    has_backlog: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct PlacedTokens {
    all: f64,
    shared: f64,
    live: f64,
    /// The live tokens that other workers had to recompute.
    moved: f64,
}

#[derive(Debug, Default)]
struct Totals {
    seconds: f64,
    seconds_with_queue: f64,
    placements: f64,
    placed: PlacedTokens,
    /// The engine's counters, in real tokens.
    prompts: f64,
    queried: f64,
    on_device: f64,
    loaded: f64,
    outputs: f64,
    /// The decode steps, extrapolated to an engine that is never idle.
    steps: f64,
    /// The tokens that may miss in a cache of any size.
    uncertain: f64,
}

impl KvMeter {
    pub(super) fn on_placement(&mut self, placement: PlacedPrompt) {
        let Some(current) = &mut self.current else {
            return;
        };

        current.prompts = current.prompts.saturating_add(1);
        current.placed.all += placement.tokens;
        current.placed.shared += placement.shared_tokens;
        if placement.pause <= current.live {
            current.placed.live += placement.repeated_tokens;
        }
    }

    pub(super) fn on_move(&mut self, tokens: f64, pause: Duration, scale: f64) {
        /// Conversations leave an emptier cache because of the load, and not because they were evicted.
        const EVICTING_FILL: f64 = 0.9;
        /// Above this scale, they also leave because the coverage is cut to the stated size.
        const SCALE_MAX: f64 = 1.25;

        if let Some(current) = &mut self.current
            && pause <= current.live
            && current.last_fill > EVICTING_FILL
            && scale < SCALE_MAX
        {
            current.placed.moved += tokens;
        }
    }

    /// Forgets the token counts. The next scrape starts a new interval.
    pub(super) fn restart(&mut self) {
        self.current = None;
        self.totals = Totals::default();
    }

    /// Records a scrape, and returns the interval that it completes.
    pub(super) fn on_scrape(&mut self, reading: &Reading<'_>) -> Option<Interval> {
        let report = reading.report;
        let Some(current) = self
            .current
            .as_mut()
            .filter(|current| current.is_continued_by(report))
        else {
            self.restart();
            self.current = Some(Current::new(reading));
            return None;
        };
        current.add(reading);

        let elapsed = reading.now - current.started_at;
        let running = report.requests?.running;
        let has_enough_prompts = current.prompts >= running.max(PROMPTS_MIN);
        if elapsed < INTERVAL_MIN || (elapsed < INTERVAL_MAX && !has_enough_prompts) {
            return None;
        }

        // An idle worker's control must not change, or it would cause gossip.
        let ended = std::mem::replace(current, Current::new(reading));
        if ended.prompts == 0 && reading.sent == 0 {
            return None;
        }

        // A conversation that is evicted while it waits in the engine was live too. Little's law gives that wait.
        let seconds = seconds(elapsed);
        let queue_s =
            ended.waiting / f64::from(ended.scrapes) * seconds / f64::from(ended.prompts.max(1));
        let allowance = Duration::from_micros((2e6 * queue_s) as u64);
        current.live = current.live.saturating_add(allowance);

        self.totals.add(&ended, report, seconds);
        Some(self.summarize(&ended, reading, seconds))
    }

    fn summarize(&mut self, ended: &Current, reading: &Reading<'_>, seconds: f64) -> Interval {
        /// A lower miss rate says nothing about where missing tokens come from.
        const SIGNIFICANT_MISS_RATE: f64 = 0.03;

        let totals = &self.totals;
        let placed = totals.placed;

        // Convert the engine's tokens to estimated ones, so that a wrong size for images or text cancels out.
        let prompts = totals.prompts.max(totals.queried).max(1.0);
        let estimated_per_token = placed.all / prompts;
        let not_on_device = (totals.queried - totals.on_device) * estimated_per_token;
        let loaded = totals.loaded * estimated_per_token;

        // Prompts that bypass the prefix cache take time, but are neither hits nor misses.
        let queried_share = totals.queried / prompts;
        let computed = (not_on_device - loaded).max(0.0) + placed.all * (1.0 - queried_share);

        let own = placed.all - placed.shared;
        let expected = (own - placed.live) * queried_share + totals.uncertain * estimated_per_token;
        let missed = not_on_device - expected + placed.moved;
        let reusable = (own * queried_share * reading.returning_share).max(1.0);
        let miss_rate = (missed / reusable).clamp(-1.0, 1.0);
        if miss_rate > SIGNIFICANT_MISS_RATE {
            self.loaded_share = (loaded / missed).min(1.0);
        }

        let computable = totals.computable_tokens(computed, reading);
        let scrapes = f64::from(ended.scrapes);
        Interval {
            seconds,
            fill: ended.fill / scrapes,
            usage: ended.usage / scrapes,
            demand: ended.demand / scrapes,
            has_preemptions: reading.report.preemptions > ended.first_report.preemptions,
            has_backlog: ended.has_backlog,
            prefill_time: computed / computable,
            reuse_time: reusable / computable,
            miss_rate,
            loaded_share: self.loaded_share,
        }
    }
}

impl Current {
    fn new(reading: &Reading<'_>) -> Self {
        Self {
            first_report: reading.report.clone(),
            started_at: reading.now,
            live: reading.live,
            last_fill: reading.fill,
            ..Self::default()
        }
    }

    /// Returns `false` if the engine has restarted, which resets its counters.
    fn is_continued_by(&self, report: &Report) -> bool {
        report.boot_id == self.first_report.boot_id
            && report.queried_tokens >= self.first_report.queried_tokens
    }

    fn add(&mut self, reading: &Reading<'_>) {
        /// With a lower KV usage, requests are queued for compute or slots rather than for memory.
        const FULL_USAGE: f64 = 0.8;

        let usage = f64::from(reading.report.kv_usage_ppm.unwrap_or(0)) / 1e6;
        let requests = reading.report.requests.unwrap_or_default();
        let needing_memory = if usage >= FULL_USAGE {
            requests.all()
        } else {
            requests.running
        };

        // Other clients' requests do not count, or the gateways would give up the whole cache to them.
        let own_share =
            f64::from(reading.sent.min(requests.all())) / f64::from(requests.all().max(1));
        let usage_per_request = usage / f64::from(requests.running.max(1));

        self.last_fill = reading.fill;
        self.scrapes += 1;
        self.running += f64::from(requests.running);
        self.waiting += f64::from(requests.waiting);
        self.scrapes_with_queue += u32::from(requests.waiting > 0);
        self.fill += reading.fill;
        self.usage += usage;
        self.demand += usage_per_request * f64::from(needing_memory) * own_share;
        self.has_backlog |= reading.has_backlog;
    }
}

impl Totals {
    /// Returns the tokens that the engine could have prefilled in all its time, given that it has prefilled `computed`.
    fn computable_tokens(&self, computed: f64, reading: &Reading<'_>) -> f64 {
        /// With shorter outputs, a request's duration shows the prefill rate well enough.
        const DECODING_TOKENS_MIN: f64 = 4.0;

        let is_decoding = self.outputs > DECODING_TOKENS_MIN * self.placements;
        let estimate = if reading.is_rate_rough && is_decoding {
            computed + self.steps * TOKENS_PER_STEP
        } else {
            reading.prefill_tokens_per_s * self.seconds
        };

        let queue_share = self.seconds_with_queue / self.seconds;
        estimate.max(computed / queue_share.max(UNQUEUED_PREFILL_TIME_MAX))
    }

    fn add(&mut self, ended: &Current, last: &Report, seconds: f64) {
        let first = &ended.first_report;
        let hits = last.hits.since(first.hits);
        let prompts = last.prompt_tokens.saturating_sub(first.prompt_tokens);
        let queried = last.queried_tokens.unwrap_or(0) - first.queried_tokens.unwrap_or(0);

        // Chat templates and recurrent layers often prevent the reuse of outputs, and a prompt's last block is incomplete.
        let outputs = last.generated_tokens.saturating_sub(first.generated_tokens) as f64;
        let remainders = f64::from(ended.prompts) * f64::from(last.block_tokens.unwrap_or(0)) / 2.0;

        let queue_share = f64::from(ended.scrapes_with_queue) / f64::from(ended.scrapes);
        let batch_size = ended.running.max(1.0) / f64::from(ended.scrapes);

        for (total, new) in [
            (&mut self.placements, f64::from(ended.prompts)),
            (&mut self.outputs, outputs),
            (&mut self.steps, outputs / batch_size),
            (&mut self.uncertain, outputs + remainders),
            (&mut self.seconds, seconds),
            (&mut self.seconds_with_queue, seconds * queue_share),
            (&mut self.placed.all, ended.placed.all),
            (&mut self.placed.shared, ended.placed.shared),
            (&mut self.placed.live, ended.placed.live),
            (&mut self.placed.moved, ended.placed.moved),
            (&mut self.prompts, prompts as f64),
            (&mut self.queried, queried as f64),
            (&mut self.on_device, hits.device_tokens as f64),
            (&mut self.loaded, hits.loaded_tokens as f64),
        ] {
            *total = *total * DECAY + new;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Requests;

    /// Ten seconds in which ten conversations repeat 900 of their 1,000 estimated tokens.
    #[derive(Clone, Copy)]
    struct Traffic {
        pause: Duration,
        /// What the engine counts for all prompts together.
        prompt_tokens: u64,
        queried_tokens: u64,
        hit_tokens: u64,
        waiting: u32,
    }

    const ALL_HIT: Traffic = Traffic {
        pause: Duration::from_secs(1),
        prompt_tokens: 10_000,
        queried_tokens: 10_000,
        hit_tokens: 9_000,
        waiting: 0,
    };

    fn reading(report: &Report, now: Instant) -> Reading<'_> {
        Reading {
            report,
            now,
            sent: 4,
            fill: 0.8,
            has_backlog: true,
            live: Duration::from_secs(5),
            returning_share: 0.9,
            prefill_tokens_per_s: 2_000.0,
            is_rate_rough: false,
        }
    }

    /// Returns the last of twenty equal intervals.
    fn measure(meter: &mut KvMeter, traffic: Traffic) -> Interval {
        let mut report = Report {
            requests: Some(Requests {
                running: 4,
                waiting: traffic.waiting,
                ..Requests::default()
            }),
            ..Report::default()
        };

        let mut last = None;
        for count in 0..20 {
            for _ in 0..10 {
                meter.on_placement(PlacedPrompt {
                    tokens: 1_000.0,
                    shared_tokens: 0.0,
                    repeated_tokens: 900.0,
                    pause: traffic.pause,
                });
            }

            report.prompt_tokens = count * traffic.prompt_tokens;
            report.queried_tokens = Some(count * traffic.queried_tokens);
            report.hits.device_tokens = count * traffic.hit_tokens;
            let now = Instant::ZERO + Duration::from_secs(10 * count);
            last = meter.on_scrape(&reading(&report, now));
        }
        last.expect("the interval should be complete")
    }

    fn miss_percent(traffic: Traffic) -> i32 {
        (100.0 * measure(&mut KvMeter::default(), traffic).miss_rate).round() as i32
    }

    #[test]
    fn only_live_conversations_count_as_misses() {
        let all_miss = Traffic {
            hit_tokens: 0,
            ..ALL_HIT
        };
        let late = Traffic {
            pause: Duration::from_secs(20),
            ..all_miss
        };

        assert_eq!(miss_percent(ALL_HIT), 0);
        assert_eq!(miss_percent(all_miss), 100);
        assert_eq!(miss_percent(late), 0);
        assert_eq!(
            miss_percent(Traffic {
                waiting: 20,
                ..late
            }),
            100,
            "waiting in the engine is not a pause"
        );
    }

    #[test]
    fn a_wrong_token_estimate_cancels_out() {
        let overestimated = Traffic {
            prompt_tokens: 2_000,
            queried_tokens: 2_000,
            hit_tokens: 900,
            ..ALL_HIT
        };

        assert_eq!(miss_percent(overestimated), 50);
    }

    #[test]
    fn prompts_that_bypass_the_cache_take_time_but_do_not_miss() {
        let bypassing = Traffic {
            queried_tokens: 0,
            hit_tokens: 0,
            ..ALL_HIT
        };
        let interval = measure(&mut KvMeter::default(), bypassing);

        assert_eq!(miss_percent(bypassing), 0);
        assert!(
            interval.prefill_time > 0.49 && interval.reuse_time < 0.01,
            "{interval:?}"
        );
    }

    #[test]
    fn reset_counters_start_a_new_measurement() {
        let mut meter = KvMeter::default();
        measure(
            &mut meter,
            Traffic {
                hit_tokens: 0,
                ..ALL_HIT
            },
        );

        assert!(measure(&mut meter, ALL_HIT).miss_rate.abs() < 1e-9);
    }
}
