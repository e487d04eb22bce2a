//! [`Circuit`] is the state machine of a [circuit breaker](super). Times are microseconds on the router's clock.
//!
//! ```text
//!          3 failures in a row                  score at its maximum
//! closed ──────────────────────▶ backing off ──────────────────────▶ ejected
//!    ▲                               │         (also when closed)       │
//!    └────── a trial succeeds ───────┴─────── 5 to 80 s, then a ramp ───┘
//! ```
//!
//! The backoff continues during an ejection, because an ejected worker still gets requests if no other one is healthy.

use crate::end::End;
use crate::random::mix;

/// The consecutive failures that start a backoff.
const STREAK_MIN: u32 = 3;
/// The shortest and the longest pause between two trial requests.
const PAUSE_US_MIN: u64 = 125_000;
pub(super) const PAUSE_US_MAX: u64 = 2_000_000;
/// How long a backoff may last if no other worker does better, and how long a streak outlives its last failure.
const STREAK_US: u64 = 10_000_000;

/// The score at which a worker stands out. A worker that is like its pool gets there once in e¹⁴ ≈ 10⁶ requests.
const SCORE_MAX: f64 = 14.0;
/// The most that one failure adds to the score. Like Envoy's `consecutive_5xx`, an ejection takes five or more.
const WEIGHT_MAX: f64 = 3.0;

/// The first and the longest ejection. Consecutive ejections double in length.
const EJECTION_US_MIN: u64 = 5_000_000;
const EJECTION_US_MAX: u64 = 80_000_000;
/// How long a readmitted worker takes to get its full share of requests again.
const RAMP_US: u64 = 10_000_000;

/// The failures of one worker, for one tenant or for all.
#[derive(Debug, Default)]
pub(super) struct Circuit {
    backoff: Option<Backoff>,
    /// The latest ejection, which may have ended.
    ejection: Option<Ejection>,
    /// The latest outage, which may have ended.
    outage: Option<Outage>,
    /// The failures since the last output, whatever their cause.
    streak: u32,
    first_failure_us: u64,
    last_failure_us: u64,
    last_output_us: u64,
    /// The evidence that the worker fails more than its pool, from 0 to [`SCORE_MAX`]. See [`Self::blame`].
    score: f64,
    /// How the worker fails, once that has lasted long enough to be reported.
    pub(super) symptom: Option<End>,
}

/// Queued requests reach the worker only as trials, with exponentially growing pauses.
#[derive(Clone, Copy, Debug)]
struct Backoff {
    since_us: u64,
    pause_us: u64,
    next_trial_us: u64,
    /// Whether requests that have not been queued avoid the worker too.
    diverts_arrivals: bool,
}

/// A period with streaks of server errors. It outlasts the successes between them. Otherwise, requests that fail on
/// every worker would start one short outage after another, and hold up the queue forever.
#[derive(Clone, Copy, Debug)]
struct Outage {
    since_us: u64,
    until_us: u64,
}

#[derive(Clone, Copy, Debug)]
struct Ejection {
    duration_us: u64,
    until_us: u64,
}

/// The live workers that could serve a request, including the one that has just failed it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Alternatives {
    /// Those that keep failing.
    pub(crate) failing: usize,
    pub(crate) working: usize,
}

impl Circuit {
    pub(super) fn new(now_us: u64) -> Self {
        Self {
            first_failure_us: now_us,
            last_failure_us: now_us,
            ..Self::default()
        }
    }

    pub(super) fn on_failure(&mut self, now_us: u64) {
        if !self.has_just_failed(now_us) {
            self.end_streak();
        }
        self.streak = self.streak.saturating_add(1);
        self.last_failure_us = self.last_failure_us.max(now_us);
    }

    /// Starts the next pause, after a streak whose latest attempt had this `end`.
    pub(super) fn back_off(&mut self, end: End, alternatives: Alternatives, now_us: u64) {
        let since_us = self.backoff.map_or(now_us, |backoff| backoff.since_us);
        let duration_us = now_us.saturating_sub(since_us.max(self.last_output_us));

        let failure = end.failure();
        let is_server_error = failure.is_some_and(|failure| !failure.is_client_error());
        let is_at_fault = failure.is_some_and(|failure| failure.is_refusal() || self.is_blamed());

        // If most workers fail, the requests are the likely cause, and the other workers are merely too busy to get any.
        let is_better_elsewhere = if is_at_fault {
            alternatives.working > 0
        } else {
            alternatives.working >= alternatives.failing
        };
        // Even then, the queue waits out a short outage. Afterwards, the clients should get the responses.
        let is_short_outage = is_server_error && self.extend_outage(now_us) < STREAK_US;
        let pause_us = if is_better_elsewhere || is_short_outage {
            duration_us.clamp(PAUSE_US_MIN, PAUSE_US_MAX)
        } else {
            0
        };

        // Invalid requests should get their errors at once. But a worker that fails far faster than trials would allow
        // could swallow a whole burst before any of it is queued.
        let trials_max = (now_us.saturating_sub(since_us) + PAUSE_US_MAX) / PAUSE_US_MIN;
        let is_flood = u64::from(self.streak) > trials_max;

        self.backoff = Some(Backoff {
            since_us,
            pause_us,
            next_trial_us: now_us + pause_us,
            diverts_arrivals: is_better_elsewhere && (is_server_error || is_at_fault || is_flood),
        });
    }

    /// Starts or extends an outage, and returns how long it has lasted.
    fn extend_outage(&mut self, now_us: u64) -> u64 {
        let since_us = self
            .current_outage(now_us)
            .map_or(now_us, |outage| outage.since_us);
        self.outage = Some(Outage {
            since_us,
            until_us: now_us + STREAK_US,
        });
        now_us.saturating_sub(since_us)
    }

    fn current_outage(&self, now_us: u64) -> Option<Outage> {
        self.outage.filter(|outage| now_us < outage.until_us)
    }

    /// Records the start of an attempt. Trials follow each other ever faster until one fails, because a non-streaming
    /// request can take minutes to show its success.
    pub(super) const fn on_start(&mut self, now_us: u64) {
        if let Some(backoff) = &mut self.backoff
            && now_us >= backoff.next_trial_us
        {
            backoff.next_trial_us = now_us + backoff.pause_us;
            backoff.pause_us /= 4;
        }
    }

    /// Records the output of an attempt that began at `started_us`. Only a trial ends a backoff, because a broken engine
    /// can still finish the requests that it accepted earlier. Their output merely keeps the pauses short.
    pub(super) fn on_output(&mut self, started_us: u64, now_us: u64) {
        self.last_output_us = now_us;
        if self
            .backoff
            .is_none_or(|backoff| started_us >= backoff.since_us)
        {
            self.end_streak();
        }
    }

    const fn end_streak(&mut self) {
        self.streak = 0;
        self.backoff = None;
    }

    /// Raises the score for a failure that the request has probably not caused. Returns whether the worker stands out.
    ///
    /// The score is a [CUSUM](https://en.wikipedia.org/wiki/CUSUM) test. It adds up the log-likelihood ratios of "this
    /// worker succeeds half as often as its pool" to "this worker is like its pool". A failure thus weighs much in a
    /// flawless pool, and nothing if every worker always fails.
    pub(super) fn blame(&mut self, pool_failure_rate: f64) -> bool {
        let outlier_failure_rate = 1.0 - (1.0 - pool_failure_rate) / 2.0;
        let weight = (outlier_failure_rate / pool_failure_rate).ln();

        self.score = SCORE_MAX.min(self.score + weight.min(WEIGHT_MAX));
        self.score >= SCORE_MAX
    }

    /// Lowers the score for a request that the worker has served.
    pub(super) fn on_success(&mut self) {
        self.score = (self.score - std::f64::consts::LN_2).max(0.0);
        if !self.has_high_score() {
            self.symptom = None;
        }
    }

    /// Reports how the worker fails, unless it has only had a burst of failures, as in a crash or a shutdown.
    pub(super) const fn report(&mut self, symptom: End) {
        if self.last_failure_us >= self.first_failure_us + EJECTION_US_MIN {
            self.symptom = Some(symptom);
        }
    }

    /// Ejects the worker and returns for how long, unless the previous ejection covers its last failure.
    ///
    /// The ejection is dated from that failure. A retry can take minutes, and its late success must not keep out a
    /// worker that has recovered (I19).
    pub(super) fn eject(&mut self) -> Option<u64> {
        if self.is_ejected(self.last_failure_us) {
            return None;
        }

        let previous_us = self.ejection.map_or(0, |ejection| ejection.duration_us);
        let duration_us = (2 * previous_us).clamp(EJECTION_US_MIN, EJECTION_US_MAX);
        self.ejection = Some(Ejection {
            duration_us,
            until_us: self.last_failure_us + duration_us,
        });
        Some(duration_us)
    }

    pub(super) const fn readmit(&mut self) {
        self.ejection = None;
    }

    /// Returns whether the worker is eligible. `random` is a random number for this request and worker.
    pub(super) fn admits(&self, now_us: u64, random: u64) -> bool {
        self.ejection
            .is_none_or(|ejection| now_us > ejection.until_us + mix(random) % RAMP_US)
    }

    /// Returns whether a request has to wait for the next trial.
    pub(super) fn is_paused(&self, is_queued: bool, now_us: u64) -> bool {
        self.backoff.is_some_and(|backoff| {
            now_us < backoff.next_trial_us && (is_queued || backoff.diverts_arrivals)
        })
    }

    /// Returns whether the worker's latest attempt was a recent failure.
    const fn has_just_failed(&self, now_us: u64) -> bool {
        self.streak > 0 && now_us < self.last_failure_us + STREAK_US
    }

    pub(super) const fn has_streak(&self, now_us: u64) -> bool {
        self.streak >= STREAK_MIN && self.has_just_failed(now_us)
    }

    /// Returns whether the worker has recently failed a request that was probably valid.
    pub(super) fn is_blamed(&self) -> bool {
        self.score > 0.0
    }

    /// Returns whether the worker is ejected, or well on its way there.
    pub(super) fn is_failing(&self, now_us: u64) -> bool {
        self.has_high_score() || self.is_ejected(now_us)
    }

    /// Returns whether the worker has recovered, so that the circuit can be dropped.
    pub(super) fn has_recovered(&self, now_us: u64) -> bool {
        let is_ramping_up = self.is_ejected(now_us.saturating_sub(RAMP_US));
        let still_fails = self.has_just_failed(now_us) || self.current_outage(now_us).is_some();
        !still_fails && !self.is_blamed() && !is_ramping_up
    }

    /// Returns whether the failures are too old to matter. They outlast an ejection, during which nothing is learned.
    pub(super) const fn is_outdated(&self, now_us: u64) -> bool {
        now_us >= self.last_failure_us + 2 * EJECTION_US_MAX
    }

    fn has_high_score(&self) -> bool {
        self.score >= SCORE_MAX / 3.0
    }

    pub(super) fn is_ejected(&self, now_us: u64) -> bool {
        self.ejection
            .is_some_and(|ejection| now_us < ejection.until_us)
    }
}
