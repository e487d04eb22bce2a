//! Estimates how much of a worker's queue is computed. The tokens of a prompt count as queued until its response
//! starts.
//!
//! The speed of a worker is the sum of the tokens that left its queue, divided by the sum of the times between these
//! events. It therefore includes prompts that are computed at the same time. The estimate never exceeds the queue, so a
//! wrong speed has a limited effect.
//!
//! Times are microseconds of the router's clock.

use std::sync::atomic::{AtomicU64, Ordering};

use covey_mesh::input::Load;

/// Speed of a worker before any is measured, in tokens per second. It is lower than that of all common engines.
const PRIOR_TOKENS_PER_S: f64 = 4_000.0;
/// Number of computed tokens after which the sums are halved.
const MEMORY_TOKENS: f64 = 200_000.0;
/// Minimum number of tokens for a measurement. For fewer, the time depends on latency.
const TOKENS_MIN: u64 = 1_024;

/// Number of computed tokens after which a worker is compared with the others.
const EVIDENCE_TOKENS: f64 = 20_000.0;
/// Ratio of speeds that count as equal, so that random differences do not concentrate requests on one worker.
const EQUAL: f64 = 1.25;
/// Time for which first tokens of streams make other measurements unnecessary, in microseconds.
const STREAMS_US: u64 = 60_000_000;

/// Sums of computed tokens and of their seconds, as the bits of `f64`. If two threads add at the same time, one update may
/// be lost.
#[derive(Debug, Default)]
struct Sums {
    work: AtomicU64,
    time: AtomicU64,
}

impl Sums {
    fn add(&self, tokens: f64, seconds: f64) {
        let keep = 0.5_f64.powf(tokens / MEMORY_TOKENS);
        let sum = |old: &AtomicU64, new: f64| {
            let kept = f64::from_bits(old.load(Ordering::Relaxed)) * keep;
            old.store((kept + new).to_bits(), Ordering::Relaxed);
        };
        sum(&self.work, tokens);
        sum(&self.time, seconds);
    }

    fn has_evidence(&self) -> bool {
        f64::from_bits(self.work.load(Ordering::Relaxed)) >= EVIDENCE_TOKENS
    }

    fn tokens_per_s(&self) -> Option<f64> {
        let time = f64::from_bits(self.time.load(Ordering::Relaxed));
        (time > 0.0).then(|| f64::from_bits(self.work.load(Ordering::Relaxed)) / time)
    }
}

/// The speed of a worker, or of the workers of a pool.
#[derive(Debug, Default)]
pub(crate) struct PrefillRate {
    /// Of prompts with at least [`TOKENS_MIN`], and of the others.
    long: Sums,
    short: Sums,
    /// Time until which only first tokens count.
    has_streams_until_us: AtomicU64,
}

impl PrefillRate {
    /// Returns the number of tokens that are computed in this time.
    pub(crate) fn tokens_in(&self, us: u64) -> u64 {
        (self.tokens_per_us() * us as f64) as u64
    }

    pub(crate) fn tokens_per_us(&self) -> f64 {
        self.tokens_per_s().unwrap_or(PRIOR_TOKENS_PER_S) / 1e6
    }

    /// Returns `None` until a long prompt was computed.
    pub(crate) fn tokens_per_s(&self) -> Option<f64> {
        self.long.tokens_per_s()
    }

    /// Returns the speed, or else the lower bound that short prompts show. A lower guess would overstate the cost of a miss.
    pub(crate) fn least_tokens_per_s(&self) -> f64 {
        let short = self
            .short
            .tokens_per_s()
            .filter(|_| self.short.has_evidence());
        self.tokens_per_s()
            .unwrap_or(short.unwrap_or(0.0).max(PRIOR_TOKENS_PER_S))
    }
}

/// Progress of one worker.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// Time at which the queue last became shorter, or was no longer empty. [`Self::grew`] advances it.
    moved_us: AtomicU64,
    /// Time at which the prompts of non-streaming requests should be computed.
    non_streaming_until_us: AtomicU64,
    own: PrefillRate,
}

impl Progress {
    /// Records that a gateway has added queued tokens to the load `before`.
    pub(crate) fn added(&self, before: Load, added: Load, pool: &PrefillRate, now_us: u64) {
        if before.queued_tokens == 0
            || (before.streaming_tokens() == 0 && added.streaming_tokens() > 0)
        {
            self.began(now_us);
        } else {
            self.grew(
                before.streaming_tokens(),
                added.streaming_tokens(),
                pool,
                now_us,
            );
        }
        if added.non_streaming_tokens > 0 {
            let tokens = self
                .non_streaming_left(before, pool, now_us)
                .saturating_add(added.non_streaming_tokens);
            // The worker's own speed can rest on one rough measurement. If it were too high, the worker would get
            // all requests.
            let us = tokens as f64 / pool.tokens_per_us();
            self.non_streaming_until_us
                .store(now_us.saturating_add(us as u64), Ordering::Relaxed);
        }
    }

    /// Returns the queued tokens of a load that are not computed yet.
    pub(crate) fn left(&self, load: Load, pool: &PrefillRate, now_us: u64) -> u64 {
        let streaming = load.streaming_tokens();
        streaming.saturating_sub(self.computed_of(streaming, pool, now_us))
            + self.non_streaming_left(load, pool, now_us)
    }

    fn non_streaming_left(&self, load: Load, pool: &PrefillRate, now_us: u64) -> u64 {
        let us = self
            .non_streaming_until_us
            .load(Ordering::Relaxed)
            .saturating_sub(now_us);
        pool.tokens_in(us).min(load.non_streaming_tokens)
    }

    /// Records that the worker starts to compute after it was idle.
    fn began(&self, now_us: u64) {
        self.moved_us.store(now_us, Ordering::Relaxed);
    }

    /// Records that tokens were added to a queue of `before_tokens`.
    ///
    /// A prompt can stay in the queue much longer than expected. That time must not count
    /// for the new tokens. So if the queue is overdue, its start advances until the part that is not computed has grown
    /// by exactly these tokens.
    fn grew(&self, before_tokens: u64, added_tokens: u64, pool: &PrefillRate, now_us: u64) {
        let since_us = now_us.saturating_sub(self.moved_us());
        let possible = self.tokens_in(since_us, pool);
        if possible <= before_tokens || added_tokens == 0 {
            return;
        }
        let (before, added) = (before_tokens as f64, added_tokens as f64);
        // By `computed_of`, this share of a queue is left. The next line solves that formula for the time.
        let left = before / (before + possible as f64);
        let kept_us = since_us as f64 * left * (before + added) / (left * before + added);
        let moved_us = now_us.saturating_sub(kept_us as u64);
        self.moved_us.fetch_max(moved_us, Ordering::Relaxed);
    }

    /// Returns the time at which the worker last began or finished a prompt; 0 if it never has.
    pub(crate) fn moved_us(&self) -> u64 {
        self.moved_us.load(Ordering::Relaxed)
    }

    /// Records the first token of a stream, whose queued tokens were computed.
    pub(crate) fn done(&self, tokens: u64, pool: &PrefillRate, now_us: u64) {
        if tokens >= TOKENS_MIN {
            pool.has_streams_until_us
                .store(now_us + STREAMS_US, Ordering::Relaxed);
        }
        self.measure(tokens, pool, now_us);
    }

    /// Records that tokens have left the queue with the end of their request. It has also decoded in this time, or it
    /// was aborted. So this shows the speed only roughly, and counts only in a pool without streams.
    pub(crate) fn ended(&self, tokens: u64, pool: &PrefillRate, now_us: u64) {
        if now_us >= pool.has_streams_until_us.load(Ordering::Relaxed) {
            self.measure(tokens, pool, now_us);
        }
    }

    fn measure(&self, tokens: u64, pool: &PrefillRate, now_us: u64) {
        let before_us = self.moved_us.swap(now_us, Ordering::Relaxed);
        let seconds = now_us.saturating_sub(before_us) as f64 / 1e6;
        if tokens >= TOKENS_MIN {
            self.own.long.add(tokens as f64, seconds);
            pool.long.add(tokens as f64, seconds);
        } else if tokens > 0 && pool.tokens_per_s().is_none() {
            pool.short.add(tokens as f64, seconds);
        }
    }

    /// Returns the part of `queued_tokens` that is computed by now.
    fn computed_of(&self, queued_tokens: u64, pool: &PrefillRate, now_us: u64) -> u64 {
        let since_us = now_us.saturating_sub(self.moved_us.load(Ordering::Relaxed));
        let (queued, possible) = (queued_tokens as f64, self.tokens_in(since_us, pool) as f64);
        // A prompt that takes longer than expected is not complete: it has missed the cache, or its context is long. So
        // the result starts at the worker's speed, and only approaches the whole queue.
        (possible / (1.0 + possible / queued.max(1.0))).min(queued) as u64
    }

    /// Returns the number of tokens that the worker computes in this time.
    pub(crate) fn tokens_in(&self, us: u64, pool: &PrefillRate) -> u64 {
        self.prefill_rate(pool).tokens_in(us)
    }

    fn prefill_rate<'a>(&'a self, pool: &'a PrefillRate) -> &'a PrefillRate {
        if self.own.tokens_per_s().is_some() {
            &self.own
        } else {
            pool
        }
    }

    /// Returns the time for a token relative to the average of its pool; 1 if it is similar or unknown.
    pub(crate) fn slowness(&self, pool: &PrefillRate) -> f64 {
        let own = self
            .own
            .tokens_per_s()
            .filter(|_| self.own.long.has_evidence());
        let (Some(own), Some(pool)) = (own, pool.tokens_per_s()) else {
            return 1.0;
        };
        let slowness = pool / own;
        if (EQUAL.recip()..=EQUAL).contains(&slowness) {
            return 1.0;
        }
        slowness
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_computed_part_of_a_queue_is_estimated_from_measured_speeds() {
        let (progress, pool) = (Progress::default(), PrefillRate::default());
        progress.began(1_000_000);
        assert_eq!(
            progress.computed_of(50_000, &pool, 2_000_000),
            3_703,
            "nearly the assumed speed"
        );
        progress.done(20_000, &pool, 3_000_000);
        assert_eq!(progress.computed_of(50_000, &pool, 5_000_000), 14_285);
        assert_eq!(progress.computed_of(5_000, &pool, 5_000_000), 4_000);
        assert_eq!(
            progress.computed_of(50_000, &pool, 0),
            0,
            "the clock went back"
        );
    }

    #[test]
    fn prompts_computed_at_the_same_time_count_together() {
        let (progress, pool) = (Progress::default(), PrefillRate::default());
        progress.began(0);
        progress.done(10_000, &pool, 2_000_000);
        progress.done(10_000, &pool, 2_010_000);
        for nth in 0..100 {
            progress.done(16, &pool, 2_010_000 + nth * 50_000);
        }
        progress.began(10_000_000);
        assert!(
            (9_500..10_500).contains(&progress.computed_of(u64::MAX, &pool, 11_000_000)),
            "{}",
            progress.computed_of(u64::MAX, &pool, 11_000_000)
        );
    }

    #[test]
    fn a_new_worker_has_the_average_speed() {
        let pool = PrefillRate::default();
        let (known, new) = (Progress::default(), Progress::default());
        known.began(0);
        known.done(30_000, &pool, 1_000_000);
        new.began(0);
        assert_eq!(new.tokens_in(1_000_000, &pool), 30_000);
        new.done(5_000, &pool, 1_000_000);
        assert_eq!(
            new.tokens_in(1_000_000, &pool),
            5_000,
            "its own speed is used after its first response"
        );
    }

    #[test]
    fn slowness_is_relative_to_all_workers_and_bounded() {
        let pool = PrefillRate::default();
        let workers: Vec<Progress> = (0..4).map(|_| Progress::default()).collect();
        let work = |worker: &Progress, rounds: u64, tokens_per_s: u64| {
            worker.began(0);
            (1..=rounds).for_each(|round| worker.done(tokens_per_s, &pool, round * 1_000_000));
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
