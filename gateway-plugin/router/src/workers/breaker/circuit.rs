//! [`Circuit`] is the state machine of a [circuit breaker](super).
//!
//! ```text
//!          3 failures in a row                  score at its maximum
//! closed ──────────────────────▶ backing off ──────────────────────▶ ejected
//!    ▲                               │         (also when closed)       │
//!    └────── a trial succeeds ───────┴─────── 5 to 80 s, then a ramp ───┘
//! ```
//!
//! The backoff continues during an ejection, because an ejected worker still gets requests if no other one is healthy.

use std::time::Duration;

use crate::clock::{Instant, micros};
use crate::end::End;
use crate::random::mix;

/// The consecutive failures that start a backoff.
const STREAK_MIN: u32 = 3;
/// The shortest and the longest pause between two trial requests.
const PAUSE_MIN: Duration = Duration::from_millis(125);
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long a backoff may last if no other worker does better, and how long a streak outlives its last failure.
const STREAK_WINDOW: Duration = Duration::from_secs(10);

/// The score at which a worker stands out. A worker that is like its pool gets there once in e¹⁴ ≈ 10⁶ requests.
const SCORE_MAX: f64 = 14.0;
/// The most that one failure adds to the score. Like Envoy's `consecutive_5xx`, an ejection takes five or more.
const WEIGHT_MAX: f64 = 3.0;

/// The first and the longest ejection. Consecutive ejections double in length.
const EJECTION_MIN: Duration = Duration::from_secs(5);
const EJECTION_MAX: Duration = Duration::from_secs(80);
/// How long a readmitted worker takes to get its full share of requests again.
const RAMP: Duration = Duration::from_secs(10);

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
    first_failure_at: Instant,
    last_failure_at: Instant,
    last_output_at: Instant,
    /// The evidence that the worker fails more than its pool, from 0 to [`SCORE_MAX`]. See [`Self::blame`].
    score: f64,
    /// How the worker fails, once that has lasted long enough to be reported.
    pub(super) symptom: Option<End>,
}

/// Queued requests reach the worker only as trials, with exponentially growing pauses.
#[derive(Clone, Copy, Debug)]
struct Backoff {
    since: Instant,
    pause: Duration,
    next_trial_at: Instant,
    /// Whether requests that have not been queued avoid the worker too.
    diverts_arrivals: bool,
}

/// A period with streaks of server errors. It outlasts the successes between them. Otherwise, requests that fail on
/// every worker would start one short outage after another, and hold up the queue forever.
#[derive(Clone, Copy, Debug)]
struct Outage {
    since: Instant,
    until: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Ejection {
    duration: Duration,
    until: Instant,
}

/// The live workers that could serve a request, including the one that has just failed it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Alternatives {
    /// Those that keep failing.
    pub(crate) failing: usize,
    pub(crate) working: usize,
}

impl Circuit {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            first_failure_at: now,
            last_failure_at: now,
            ..Self::default()
        }
    }

    pub(super) fn on_failure(&mut self, now: Instant) {
        if !self.has_just_failed(now) {
            self.end_streak();
        }
        self.streak = self.streak.saturating_add(1);
        self.last_failure_at = self.last_failure_at.max(now);
    }

    /// Starts the next pause, after a streak whose latest attempt had this `end`.
    pub(super) fn back_off(&mut self, end: End, alternatives: Alternatives, now: Instant) {
        let since = self.backoff.map_or(now, |backoff| backoff.since);
        let duration = now - since.max(self.last_output_at);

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
        let is_short_outage = is_server_error && self.extend_outage(now) < STREAK_WINDOW;
        let pause = if is_better_elsewhere || is_short_outage {
            duration.clamp(PAUSE_MIN, PAUSE_MAX)
        } else {
            Duration::ZERO
        };

        // Invalid requests should get their errors at once. But a worker that fails far faster than trials would allow
        // could swallow a whole burst before any of it is queued.
        let trials_max = micros(now - since + PAUSE_MAX) / micros(PAUSE_MIN);
        let is_flood = u64::from(self.streak) > trials_max;

        self.backoff = Some(Backoff {
            since,
            pause,
            next_trial_at: now + pause,
            diverts_arrivals: is_better_elsewhere && (is_server_error || is_at_fault || is_flood),
        });
    }

    /// Starts or extends an outage, and returns how long it has lasted.
    fn extend_outage(&mut self, now: Instant) -> Duration {
        let since = self.current_outage(now).map_or(now, |outage| outage.since);
        self.outage = Some(Outage {
            since,
            until: now + STREAK_WINDOW,
        });
        now - since
    }

    fn current_outage(&self, now: Instant) -> Option<Outage> {
        self.outage.filter(|outage| now < outage.until)
    }

    /// Records the start of an attempt. Trials follow each other ever faster until one fails, because a non-streaming
    /// request can take minutes to show its success.
    pub(super) fn on_start(&mut self, now: Instant) {
        if let Some(backoff) = &mut self.backoff
            && now >= backoff.next_trial_at
        {
            backoff.next_trial_at = now + backoff.pause;
            backoff.pause /= 4;
        }
    }

    /// Records the output of an attempt that began at `started_at`. Only a trial ends a backoff, because a broken engine
    /// can still finish the requests that it accepted earlier. Their output merely keeps the pauses short.
    pub(super) fn on_output(&mut self, started_at: Instant, now: Instant) {
        self.last_output_at = now;
        if self
            .backoff
            .is_none_or(|backoff| started_at >= backoff.since)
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
    pub(super) fn report(&mut self, symptom: End) {
        if self.last_failure_at >= self.first_failure_at + EJECTION_MIN {
            self.symptom = Some(symptom);
        }
    }

    /// Returns whether the worker stands out from its pool, or has failed all of its trials for a while. Only the latter
    /// shows quickly if most of the pool is failing too.
    pub(super) fn keeps_failing(&self) -> bool {
        let fails_all_trials = self
            .backoff
            .is_some_and(|backoff| self.last_failure_at >= backoff.since + EJECTION_MIN);
        fails_all_trials || self.score >= SCORE_MAX
    }

    /// Ejects the worker and returns for how long, unless the previous ejection covers its last failure.
    ///
    /// The ejection is dated from that failure. A retry can take minutes, and its late success must not keep out a
    /// worker that has recovered (I19).
    pub(super) fn eject(&mut self) -> Option<Duration> {
        if self.is_ejected(self.last_failure_at) {
            return None;
        }

        let previous = self
            .ejection
            .map_or(Duration::ZERO, |ejection| ejection.duration);
        let duration = (2 * previous).clamp(EJECTION_MIN, EJECTION_MAX);
        self.ejection = Some(Ejection {
            duration,
            until: self.last_failure_at + duration,
        });
        Some(duration)
    }

    pub(super) const fn readmit(&mut self) {
        self.ejection = None;
    }

    /// Returns whether the worker is eligible. `random` is a random number for this request and worker.
    pub(super) fn admits(&self, now: Instant, random: u64) -> bool {
        self.ejection.is_none_or(|ejection| {
            let delay = Duration::from_micros(mix(random) % micros(RAMP));
            now > ejection.until + delay
        })
    }

    /// Returns whether a request has to wait for the next trial.
    pub(super) fn is_paused(&self, is_queued: bool, now: Instant) -> bool {
        self.backoff.is_some_and(|backoff| {
            now < backoff.next_trial_at && (is_queued || backoff.diverts_arrivals)
        })
    }

    /// Returns whether the worker's latest attempt was a recent failure.
    fn has_just_failed(&self, now: Instant) -> bool {
        self.streak > 0 && now < self.last_failure_at + STREAK_WINDOW
    }

    pub(super) fn has_streak(&self, now: Instant) -> bool {
        self.streak >= STREAK_MIN && self.has_just_failed(now)
    }

    /// Returns whether the worker has recently failed a request that was probably valid.
    pub(super) fn is_blamed(&self) -> bool {
        self.score > 0.0
    }

    /// Returns whether the worker is ejected, or well on its way there.
    pub(super) fn is_failing(&self, now: Instant) -> bool {
        self.has_high_score() || self.is_ejected(now)
    }

    /// Returns whether the worker has recovered, so that the circuit can be dropped.
    pub(super) fn has_recovered(&self, now: Instant) -> bool {
        let is_ramping_up = self.is_ejected(now - RAMP);
        let still_fails = self.has_just_failed(now) || self.current_outage(now).is_some();
        !still_fails && !self.is_blamed() && !is_ramping_up
    }

    /// Returns whether the failures are too old to matter. They outlast an ejection, during which nothing is learned.
    pub(super) fn is_outdated(&self, now: Instant) -> bool {
        now >= self.last_failure_at + 2 * EJECTION_MAX
    }

    fn has_high_score(&self) -> bool {
        self.score >= SCORE_MAX / 3.0
    }

    pub(super) fn is_ejected(&self, now: Instant) -> bool {
        self.ejection.is_some_and(|ejection| now < ejection.until)
    }
}
