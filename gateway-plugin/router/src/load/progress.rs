//! [`Progress`] estimates how much of a worker's prefill queue has been computed, based on its [`PrefillRate`].
//!
//! A prompt's tokens count as queued until its response starts, because the gateway sees nothing before that. Without
//! an estimate, a worker that has almost finished a long prefill would look as busy as one that has just begun.
//!
//! The rate is the total of the tokens that left the queue, divided by the total time between those events, so it
//! accounts for prompts that are batched together. The estimated progress never exceeds the queue, which limits the
//! effect of a wrong rate.
//!
//! A non-streaming request shows no first token, so the rate that is measured from such requests is much too low. The
//! engine's metrics therefore overrule the estimate of their queue (I17).

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use covey_mesh::input::Load;
use parking_lot::Mutex;

use crate::clock::{AtomicInstant, Instant, micros, seconds};

/// The assumed prefill rate before the first measurement. It is lower than that of all common engines.
const PRIOR_TOKENS_PER_S: f64 = 4_000.0;
/// The prefill rate of a fast engine.
const FAST_TOKENS_PER_S: f64 = 100_000.0;
/// A measurement loses half its weight once this many more tokens have been prefilled.
const MEMORY_TOKENS: f64 = 200_000.0;
/// The shortest prefill that shows the rate. The duration of shorter ones is dominated by latency.
const TOKENS_MIN: u64 = 1_024;
/// Prefills count as one engine step if they are reported within this fraction of the first one's duration.
const SAME_STEP_SHARE: f64 = 0.25;
/// The upper bound for that period, which only has to cover the delay of a peer's report.
const SAME_STEP_PERIOD_MAX: Duration = Duration::from_millis(250);
/// A plausible sample is at most this many times faster than its pool, apart from the tokens of one engine step.
const SPEEDUP_MAX: f64 = 8.0;
const STEP_TOKENS_MAX: f64 = 32_768.0;

/// The tokens that must be measured before a rate is reliable enough for comparisons.
const EVIDENCE_TOKENS: f64 = 20_000.0;
/// Rates within this ratio count as equal, so that noise does not concentrate requests on one worker.
const EQUAL_RATIO: f64 = 1.25;
/// How long rough measurements are ignored after a stream's first token has provided a precise one.
const PRECISE_PERIOD: Duration = Duration::from_secs(60);

/// Exponentially decaying totals of prefilled tokens and the time that they took, stored as `f64` bits. Concurrent
/// updates may overwrite each other, which only loses a sample.
#[derive(Debug, Default)]
struct Sums {
    tokens: AtomicU64,
    seconds: AtomicU64,
}

impl Sums {
    fn add(&self, tokens: f64, seconds: f64) {
        let decay = 0.5_f64.powf(tokens / MEMORY_TOKENS);
        let total_tokens = load_f64(&self.tokens) * decay + tokens;
        let total_seconds = load_f64(&self.seconds) * decay + seconds;

        self.tokens.store(total_tokens.to_bits(), Ordering::Relaxed);
        self.seconds
            .store(total_seconds.to_bits(), Ordering::Relaxed);
    }

    /// Returns the rate if it is based on at least [`EVIDENCE_TOKENS`].
    fn reliable_tokens_per_s(&self) -> Option<f64> {
        if load_f64(&self.tokens) >= EVIDENCE_TOKENS {
            self.tokens_per_s()
        } else {
            None
        }
    }

    fn tokens_per_s(&self) -> Option<f64> {
        let tokens = load_f64(&self.tokens);
        let seconds = load_f64(&self.seconds);
        (tokens > 0.0 && seconds > 0.0).then(|| tokens / seconds)
    }
}

fn load_f64(bits: &AtomicU64) -> f64 {
    f64::from_bits(bits.load(Ordering::Relaxed))
}

/// The prefill rate of one worker, or of an average worker in a pool.
#[derive(Debug, Default)]
pub(crate) struct PrefillRate {
    /// The prefills of at least [`TOKENS_MIN`] tokens.
    long: Sums,
    /// The shorter prefills, which give only a lower bound.
    short: Sums,
    /// Until this time, only the first tokens of streams count as measurements.
    has_streams_until: AtomicInstant,
    is_from_stream: AtomicBool,
}

impl PrefillRate {
    /// Returns the number of tokens that are prefilled in `duration`.
    pub(crate) fn tokens_in(&self, duration: Duration) -> u64 {
        (self.tokens_per_us() * micros(duration) as f64) as u64
    }

    /// Returns the time that a prefill of `tokens` takes.
    fn time_for(&self, tokens: u64) -> Duration {
        Duration::from_micros((tokens as f64 / self.tokens_per_us()) as u64)
    }

    /// Returns how long a prefill of `tokens` can plausibly take. A long prompt is slower per token than the average
    /// one, so this assumes half of the measured or the default rate, whichever is lower.
    pub(crate) fn time_max_for(&self, tokens: u64) -> Duration {
        let tokens_per_us = self.tokens_per_us().min(PRIOR_TOKENS_PER_S / 1e6) / 2.0;
        Duration::from_micros((tokens as f64 / tokens_per_us) as u64)
    }

    /// Returns the measured rate, or a conservative default.
    pub(crate) fn tokens_per_us(&self) -> f64 {
        self.tokens_per_s().unwrap_or(PRIOR_TOKENS_PER_S) / 1e6
    }

    /// Returns the rate at which a wait for a slot is weighed against a cache miss.
    ///
    /// Without streams, a measurement includes the decode time, and can be far too low. Requests would then queue for a
    /// cache hit that saves little, while other workers idle (I20). So the engine is assumed to be fast.
    pub(crate) fn waiting_tokens_per_us(&self) -> f64 {
        if self.is_from_stream() {
            return self.tokens_per_us();
        }
        self.tokens_per_us().max(FAST_TOKENS_PER_S / 1e6)
    }

    /// Returns whether the latest long prefill was measured by a stream's first token, however long ago.
    pub(crate) fn is_from_stream(&self) -> bool {
        self.is_from_stream.load(Ordering::Relaxed)
    }

    /// Returns the measured rate, or `None` until a long prompt has been prefilled.
    pub(crate) fn tokens_per_s(&self) -> Option<f64> {
        self.long.tokens_per_s()
    }

    /// Returns whether a recent stream has given a precise measurement. Otherwise, the rate includes decode time.
    pub(crate) fn is_precise(&self, now: Instant) -> bool {
        now < self.has_streams_until.get()
    }

    /// Returns the measured rate, or else the best known lower bound. A lower guess would overstate the cost of a miss.
    pub(crate) fn least_tokens_per_s(&self) -> f64 {
        self.tokens_per_s().unwrap_or_else(|| {
            let short_rate = self.short.reliable_tokens_per_s().unwrap_or(0.0);
            short_rate.max(PRIOR_TOKENS_PER_S)
        })
    }
}

/// Prefills that one engine step has completed together.
///
/// They are reported one by one, so the first seems to take all the time, and the others none. If the first were
/// ignored for being short, the others would overstate the rate without bound, and cache misses would look free.
#[derive(Clone, Copy, Debug, Default)]
struct Batch {
    tokens: u64,
    seconds: f64,
    /// Prefills that are reported before this time belong to the batch.
    open_until: Instant,
}

impl Batch {
    fn add(&mut self, tokens: u64, seconds: f64, now: Instant) {
        self.tokens = self.tokens.saturating_add(tokens);
        self.seconds += seconds;

        let period = Duration::from_micros((SAME_STEP_SHARE * seconds * 1e6) as u64);
        self.open_until = self.open_until.max(now + period.min(SAME_STEP_PERIOD_MAX));
    }
}

/// The non-streaming prompts from all gateways that may not have been prefilled yet.
#[derive(Debug, Default)]
struct NonStreamingQueue {
    /// The prompts, oldest first.
    prompts: VecDeque<QueuedPrompt>,
    /// Whether the last scrape showed that nothing waits in the engine.
    is_empty_at_engine: bool,
}

#[derive(Clone, Copy, Debug)]
struct QueuedPrompt {
    tokens: u64,
    sent_at: Instant,
    /// When its prefill should be done, as estimated when it was sent.
    due_at: Instant,
}

/// The prefill progress of one worker. The methods take the pool's rate, which applies until the worker has its own.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The time from which progress is extrapolated: when the queue last shrank or stopped being empty. [`Self::grew`]
    /// can move it forward.
    moved_at: AtomicInstant,
    /// When the prefills of non-streaming requests should be done. Such requests have no first token that would show
    /// it.
    non_streaming_until: AtomicInstant,
    non_streaming: Mutex<NonStreamingQueue>,
    own: PrefillRate,
    /// The latest batch, if it has had only short prefills so far.
    short_batch: Mutex<Option<Batch>>,
}

impl Progress {
    /// Discards the worker's measured prefill rate, so that the pool's applies again.
    pub(crate) fn forget_rate(&self) {
        for sums in [&self.own.long, &self.own.short] {
            sums.tokens.store(0, Ordering::Relaxed);
            sums.seconds.store(0, Ordering::Relaxed);
        }
    }

    /// Records that a gateway has queued the `added` load on top of the load `before`.
    pub(crate) fn added(&self, before: Load, added: Load, pool: &PrefillRate, now: Instant) {
        let is_first_stream = before.streaming_tokens() == 0 && added.streaming_tokens() > 0;
        if before.queued_tokens == 0 || is_first_stream {
            self.began(now);
        } else {
            self.grew(
                before.streaming_tokens(),
                added.streaming_tokens(),
                pool,
                now,
            );
        }

        if added.non_streaming_tokens > 0 {
            let left = self.non_streaming_left(before, pool, now);
            self.add_non_streaming(left, added.non_streaming_tokens, pool, now);
        }
    }

    /// Queues a non-streaming prompt of `tokens` behind the `left` tokens of earlier ones.
    fn add_non_streaming(&self, left: u64, tokens: u64, pool: &PrefillRate, now: Instant) {
        let mut queue = self.non_streaming.lock();

        // Without streams, the measured rate equals the arrival rate, so the estimate would build up a queue that the
        // engine does not have.
        let queued_tokens = if queue.is_empty_at_engine && !pool.is_from_stream() {
            left.max(tokens)
        } else {
            left.saturating_add(tokens)
        };

        // Use the pool's rate. The worker's own may come from one rough measurement, and an overestimate would
        // attract all requests.
        let due_at = now + pool.time_for(queued_tokens);
        self.non_streaming_until.set(due_at);

        let prompts = &mut queue.prompts;
        while prompts.pop_front_if(|first| first.due_at <= now).is_some() {}
        prompts.push_back(QueuedPrompt {
            tokens,
            sent_at: now,
            due_at,
        });
    }

    /// Bounds the queue of non-streaming prompts by a scrape that found `waiting` requests in the engine's queue. The
    /// scrape may have overtaken the prompts that were sent after `as_of`.
    pub(crate) fn on_scrape(&self, waiting: u32, as_of: Instant, pool: &PrefillRate, now: Instant) {
        let mut queue = self.non_streaming.lock();
        queue.is_empty_at_engine = waiting == 0;

        // Engines start requests in arrival order, and the one that is being prefilled already counts as running.
        let unfinished = waiting as usize + 1;
        let prompts = &mut queue.prompts;
        let arrived = prompts.partition_point(|prompt| prompt.sent_at <= as_of);
        prompts.drain(..arrived.saturating_sub(unfinished));

        let tokens = prompts
            .iter()
            .map(|prompt| prompt.tokens)
            .fold(0, u64::saturating_add);
        let due_at = now + pool.time_for(tokens);
        self.non_streaming_until
            .set(due_at.min(self.non_streaming_until.get()));
    }

    /// Returns how many of the queued tokens in `load` have probably not been prefilled yet.
    pub(crate) fn left(&self, load: Load, pool: &PrefillRate, now: Instant) -> u64 {
        let streaming = load.streaming_tokens();
        streaming.saturating_sub(self.computed_of(streaming, pool, now))
            + self.non_streaming_left(load, pool, now)
    }

    /// Returns the part of [`Self::left`] that belongs to non-streaming requests.
    fn non_streaming_left(&self, load: Load, pool: &PrefillRate, now: Instant) -> u64 {
        let remaining = self.non_streaming_until.get() - now;
        pool.tokens_in(remaining).min(load.non_streaming_tokens)
    }

    /// Records that the worker starts to compute after it was idle.
    fn began(&self, now: Instant) {
        self.moved_at.set(now);
        *self.short_batch.lock() = None;
    }

    /// Records that tokens were added to a queue of `before_tokens`.
    ///
    /// A prompt can stay queued much longer than expected, and that time must not count as progress on the new tokens.
    /// If the queue is overdue, its start time is therefore moved forward until the estimated remainder has grown by
    /// exactly `added_tokens`.
    fn grew(&self, before_tokens: u64, added_tokens: u64, pool: &PrefillRate, now: Instant) {
        let elapsed = now - self.moved_at();
        let possible = self.tokens_in(elapsed, pool);
        if possible <= before_tokens || added_tokens == 0 {
            return;
        }

        // According to `computed_of`, the fraction `left` of the queue remains. `kept_us` solves the same formula for
        // the elapsed time at which the longer queue has the desired remainder.
        let before = before_tokens as f64;
        let added = added_tokens as f64;
        let left = before / (before + possible as f64);
        let kept_us = micros(elapsed) as f64 * left * (before + added) / (left * before + added);

        self.moved_at
            .advance_to(now - Duration::from_micros(kept_us as u64));
    }

    /// Returns when the worker last began or finished a prefill, or [`Instant::ZERO`] if it never has.
    pub(crate) fn moved_at(&self) -> Instant {
        self.moved_at.get()
    }

    /// Records a stream's first token, which proves that its queued `tokens` have been prefilled.
    pub(crate) fn done(&self, tokens: u64, pool: &PrefillRate, now: Instant) {
        if tokens >= TOKENS_MIN {
            pool.has_streams_until.set(now + PRECISE_PERIOD);
            pool.is_from_stream.store(true, Ordering::Relaxed);
        }
        self.measure(tokens, pool, now);
    }

    /// Records that `tokens` left the queue because their request ended. The request was aborted or has also spent time
    /// decoding, so this is a rough measurement, which is used only in pools without recent streams.
    pub(crate) fn ended(&self, tokens: u64, pool: &PrefillRate, now: Instant) {
        if pool.is_precise(now) {
            return;
        }

        if tokens >= TOKENS_MIN {
            pool.is_from_stream.store(false, Ordering::Relaxed);
        }
        self.measure(tokens, pool, now);
    }

    /// Updates the rates with `tokens` that were prefilled since the queue last moved.
    fn measure(&self, tokens: u64, pool: &PrefillRate, now: Instant) {
        let started_at = self.moved_at.replace(now);
        let seconds = seconds(now - started_at);

        // A huge prompt that is done in no time was overestimated, for example because the engine ignores most of its
        // text. Counting it would make cache misses look free, and so switch off the KV budget.
        if let Some(tokens_per_s) = pool.tokens_per_s()
            && tokens as f64 > STEP_TOKENS_MAX + SPEEDUP_MAX * tokens_per_s * seconds
        {
            return;
        }

        let mut short_batch = self.short_batch.lock();
        let open_batch = short_batch.take().filter(|batch| now < batch.open_until);
        let mut batch = open_batch.unwrap_or_default();
        batch.add(tokens, seconds, now);

        if tokens >= TOKENS_MIN {
            self.own.long.add(batch.tokens as f64, batch.seconds);
            pool.long.add(batch.tokens as f64, batch.seconds);
            return;
        }

        *short_batch = Some(batch);
        if tokens > 0 && pool.tokens_per_s().is_none() {
            pool.short.add(tokens as f64, seconds);
        }
    }

    /// Returns how many of `queued_tokens` have probably been prefilled by now.
    fn computed_of(&self, queued_tokens: u64, pool: &PrefillRate, now: Instant) -> u64 {
        let elapsed = now - self.moved_at();
        let possible = self.tokens_in(elapsed, pool) as f64;
        let queued = queued_tokens as f64;

        // An overdue prompt is evidently not done: it missed the cache, or has a long context. The estimate therefore
        // starts out at the worker's rate, but approaches the whole queue only asymptotically.
        (possible / (1.0 + possible / queued.max(1.0))).min(queued) as u64
    }

    /// Returns the number of tokens that the worker prefills in `duration`.
    pub(crate) fn tokens_in(&self, duration: Duration, pool: &PrefillRate) -> u64 {
        self.prefill_rate(pool).tokens_in(duration)
    }

    /// Returns the worker's own rate once it has been measured, and the pool's until then.
    fn prefill_rate<'a>(&'a self, pool: &'a PrefillRate) -> &'a PrefillRate {
        if self.own.tokens_per_s().is_some() {
            &self.own
        } else {
            pool
        }
    }

    /// Returns the worker's prefill time per token relative to its pool's, or 1 if it is similar or unknown.
    pub(crate) fn slowness(&self, pool: &PrefillRate) -> f64 {
        let Some(own_rate) = self.own.long.reliable_tokens_per_s() else {
            return 1.0;
        };
        let Some(pool_rate) = pool.tokens_per_s() else {
            return 1.0;
        };

        let slowness = pool_rate / own_rate;
        if (EQUAL_RATIO.recip()..=EQUAL_RATIO).contains(&slowness) {
            return 1.0;
        }
        slowness
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn the_computed_part_of_a_queue_is_estimated_from_measured_speeds() {
        let progress = Progress::default();
        let pool = PrefillRate::default();
        progress.began(at(1_000));
        assert_eq!(
            progress.computed_of(50_000, &pool, at(2_000)),
            3_703,
            "nearly the assumed speed"
        );

        progress.done(20_000, &pool, at(3_000));
        assert_eq!(progress.computed_of(50_000, &pool, at(5_000)), 14_285);
        assert_eq!(progress.computed_of(5_000, &pool, at(5_000)), 4_000);
        assert_eq!(
            progress.computed_of(50_000, &pool, at(0)),
            0,
            "the clock went back"
        );
    }

    #[test]
    fn a_scrape_bounds_the_queue_of_the_non_streaming_prompts_that_were_sent_before_it() {
        let progress = Progress::default();
        let pool = PrefillRate::default();
        let mut load = Load::default();
        for (sent_ms, tokens) in [(0, 40_000), (100, 20_000), (200, 8_000), (300, 4_000)] {
            let prompt = Load {
                requests: 1,
                queued_tokens: tokens,
                non_streaming_tokens: tokens,
                pinned_tokens: tokens,
            };
            progress.added(load, prompt, &pool, at(sent_ms));
            load = load.plus(prompt);
        }

        let left_after_scrape = |waiting| {
            progress.on_scrape(waiting, at(250), &pool, at(300));
            progress.left(load, &pool, at(300))
        };
        assert_eq!([9, 1, 0].map(left_after_scrape), [70_800, 32_000, 12_000]);
    }

    #[test]
    fn non_streaming_prompts_pile_up_only_while_the_engine_has_a_queue() {
        for (waiting, expected_tokens) in [(0, 8_000), (1, 80_000)] {
            let progress = Progress::default();
            let pool = PrefillRate::default();
            progress.on_scrape(waiting, at(0), &pool, at(0));

            let prompt = Load {
                requests: 1,
                queued_tokens: 8_000,
                non_streaming_tokens: 8_000,
                pinned_tokens: 8_000,
            };
            let mut load = Load::default();
            for _ in 0..10 {
                progress.added(load, prompt, &pool, at(100));
                load = load.plus(prompt);
            }
            assert_eq!(progress.left(load, &pool, at(100)), expected_tokens);
        }
    }

    #[test]
    fn prompts_computed_at_the_same_time_count_together() {
        let progress = Progress::default();
        let pool = PrefillRate::default();
        progress.began(at(0));
        progress.done(10_000, &pool, at(2_000));
        progress.done(10_000, &pool, at(2_010));
        for nth in 0..100 {
            progress.done(16, &pool, at(2_010 + nth * 50));
        }

        progress.began(at(10_000));
        assert!(
            (9_500..10_500).contains(&progress.computed_of(u64::MAX, &pool, at(11_000))),
            "{}",
            progress.computed_of(u64::MAX, &pool, at(11_000))
        );
    }

    #[test]
    fn a_short_prompt_does_not_hide_the_duration_of_its_step() {
        for delay in [0, 4, 249].map(Duration::from_millis) {
            let progress = Progress::default();
            let pool = PrefillRate::default();

            // This gateway sees its own first tokens before those of a peer.
            progress.began(at(0));
            progress.done(400, &pool, at(1_000));
            progress.done(100, &pool, at(1_000) + delay);
            progress.done(1_500, &pool, at(1_002) + delay);

            let rate = pool.tokens_in(SECOND);
            assert!((1_500..=2_000).contains(&rate), "{delay:?}: {rate}");
        }
    }

    #[test]
    fn the_latency_of_an_earlier_short_prompt_does_not_lower_the_rate() {
        let progress = Progress::default();
        let pool = PrefillRate::default();

        progress.began(at(0));
        progress.ended(16, &pool, at(8_000));
        progress.done(30_000, &pool, at(9_000));
        assert_eq!(pool.tokens_in(SECOND), 30_000);

        // The worker is idle between these two.
        progress.done(16, &pool, at(10_000));
        progress.began(at(10_000));
        progress.done(30_000, &pool, at(11_000));
        assert!((29_999..=30_000).contains(&pool.tokens_in(SECOND)));
    }

    #[test]
    fn a_new_worker_has_the_average_speed() {
        let pool = PrefillRate::default();
        let known = Progress::default();
        let new = Progress::default();
        known.began(at(0));
        known.done(30_000, &pool, at(1_000));

        new.began(at(0));
        assert_eq!(new.tokens_in(SECOND, &pool), 30_000);
        new.done(5_000, &pool, at(1_000));
        assert_eq!(
            new.tokens_in(SECOND, &pool),
            5_000,
            "its own speed is used after its first response"
        );
    }

    #[test]
    fn slowness_is_relative_to_all_workers_and_bounded() {
        let pool = PrefillRate::default();
        let workers: Vec<Progress> = (0..4).map(|_| Progress::default()).collect();
        let work = |worker: &Progress, rounds: u64, tokens_per_s: u64| {
            worker.began(at(0));
            (1..=rounds).for_each(|round| worker.done(tokens_per_s, &pool, at(round * 1_000)));
        };

        work(&workers[3], 1, 2_000);
        for _ in 0..10 {
            workers[..2]
                .iter()
                .for_each(|worker| work(worker, 1, 10_000));
            work(&workers[2], 1, 5_000);
        }
        assert_eq!(
            workers[3].slowness(&pool),
            1.0,
            "it has computed too few tokens"
        );
        assert_eq!(
            (workers[0].slowness(&pool), workers[1].slowness(&pool)),
            (1.0, 1.0),
            "the average is 8,300 tokens per second"
        );
        assert!(
            (1.5..1.8).contains(&workers[2].slowness(&pool)),
            "{}",
            workers[2].slowness(&pool)
        );

        work(&workers[3], 100, 1_100);
        (0..10).for_each(|_| work(&workers[0], 10, 40_000));
        assert!(workers[3].slowness(&pool) > 4.0);
    }
}
