//! [`Health`] tracks whether a worker is up, asleep or stalled, based on health checks, metrics and responses.
//!
//! Health is local: if this gateway cannot reach a worker, only this gateway stops using it. Failed requests are
//! counted in [`super::breaker`], and [`super::eligibility()`] decides how both affect routing.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{AtomicInstant, Instant, micros};
use crate::engine::Report;

/// A worker is down after this many consecutive failed checks.
const FAILURES_MAX: u32 = 2;
/// Timeouts that are further apart than this belong to separate series.
const SERIES_GAP_MAX: Duration = Duration::from_secs(10);

/// Result of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// The engine responded, and reported no failure.
    Passed,
    /// The connection failed, or the engine reported a failure.
    Failed,
    /// The engine did not respond in time.
    TimedOut {
        /// When the check started.
        started: Instant,
    },
}

/// A change of health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transition {
    Up,
    Down,
    Asleep,
    Awake,
    Stalled,
    Resumed,
}

/// Health of one worker. Requests read only the atomic fields.
#[derive(Debug, Default)]
pub struct Health {
    is_down: AtomicBool,
    is_asleep: AtomicBool,
    is_stalled: AtomicBool,
    /// When this gateway last received an answer from the worker.
    last_seen: AtomicInstant,
    /// When this gateway last saw the worker make progress.
    progressed_at: AtomicInstant,
    history: Mutex<History>,
}

#[derive(Debug, Default)]
struct History {
    is_checked: bool,
    was_up: bool,
    /// Consecutive failed checks.
    failures: u32,
    /// When the current series of timed-out checks started.
    slow_since: Option<Instant>,
    /// The progress value in the last report, and when that report arrived.
    progress: Option<u64>,
    reported_at: Instant,
    /// Time under load since the last progress.
    stalled_for: Duration,
    lacks_progress: bool,
}

impl Health {
    /// Returns whether the worker is up, or `None` until checks have decided it.
    #[must_use]
    pub fn is_up(&self) -> Option<bool> {
        if self.is_down() {
            Some(false)
        } else {
            self.history.lock().was_up.then_some(true)
        }
    }

    /// Returns whether a health check has ever passed. Until then, a worker that is down can still be starting.
    #[must_use]
    pub fn was_up(&self) -> bool {
        self.history.lock().was_up
    }

    /// Returns whether a health check has ended.
    #[must_use]
    pub fn is_checked(&self) -> bool {
        self.history.lock().is_checked
    }

    /// Returns whether health checks or connections fail.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    /// Returns whether the worker is down, or has failed its last check and made no progress since.
    pub(crate) fn is_failing(&self) -> bool {
        let history = self.history.lock();
        self.is_down() || (history.failures > 0 && !self.has_progress_since(history.slow_since))
    }

    fn has_progress_since(&self, since: Option<Instant>) -> bool {
        since.is_some_and(|since| self.progressed_at.get() > since)
    }

    /// Returns whether the engine is in sleep mode.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        self.is_asleep.load(Ordering::Relaxed)
    }

    /// Returns whether the engine has requests, but is making no progress.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed)
    }

    /// Returns whether the engine has requests and makes no progress, or has made none since a stall. Unlike
    /// [`Self::is_stalled`], this holds from the first such report, and still holds once a stall's requests have left.
    pub(crate) fn lacks_progress(&self) -> bool {
        self.history.lock().lacks_progress
    }

    /// Returns for how long the engine has had requests since its last progress.
    pub(crate) fn stalled_for(&self) -> Duration {
        self.history.lock().stalled_for
    }

    /// Returns when this gateway last received an answer from the worker. Other gateways' results, failed probes and
    /// pings do not count.
    pub fn last_seen(&self) -> Instant {
        self.last_seen.get()
    }

    /// Records that the worker has sent something.
    pub(crate) fn record_seen(&self, now: Instant) {
        self.last_seen.set(now);
    }

    /// Records that the worker has computed something.
    pub(crate) fn record_progress(&self, now: Instant) {
        self.record_seen(now);
        self.progressed_at.set(now);
    }

    pub(crate) fn record_check(&self, check: Check, now: Instant) -> Option<Transition> {
        let mut history = self.history.lock();
        history.is_checked = true;

        match check {
            Check::Passed => {
                self.record_seen(now);
                return self.mark_up(&mut history);
            }
            Check::Failed => history.slow_since = None,
            Check::TimedOut { started } => {
                // Progress after a timeout long ago excuses that timeout, but says nothing about this one.
                let is_series_old = history
                    .slow_since
                    .is_some_and(|since| since + SERIES_GAP_MAX < started);
                if is_series_old && self.has_progress_since(history.slow_since) && !self.is_down() {
                    history.failures = 0;
                    history.slow_since = None;
                }

                // SGLang's `/health` generates a token, so it is slow exactly when the engine is busy.
                history.slow_since.get_or_insert(started);
                if self.has_progress_since(history.slow_since) {
                    return self.mark_up(&mut history);
                }
            }
        }

        history.failures = history.failures.saturating_add(1);
        if history.failures < FAILURES_MAX {
            return None;
        }
        self.record_unreachable()
    }

    /// Marks the worker as up because another gateway's check passed.
    pub(crate) fn assume_up(&self) -> Option<Transition> {
        let mut history = self.history.lock();
        history.is_checked = true;
        self.mark_up(&mut history)
    }

    fn mark_up(&self, history: &mut History) -> Option<Transition> {
        history.failures = 0;
        history.slow_since = None;

        let was_ever_up = std::mem::replace(&mut history.was_up, true);
        let was_down = self.is_down.swap(false, Ordering::Relaxed);
        (was_down || !was_ever_up).then_some(Transition::Up)
    }

    /// Records that no connection can be established, without waiting for the next health check.
    pub(crate) fn record_unreachable(&self) -> Option<Transition> {
        let was_down = self.is_down.swap(true, Ordering::Relaxed);
        (!was_down).then_some(Transition::Down)
    }

    pub(crate) fn record_sleep(&self, is_asleep: bool) -> Option<Transition> {
        let transition = if is_asleep {
            Transition::Asleep
        } else {
            Transition::Awake
        };
        let was_asleep = self.is_asleep.swap(is_asleep, Ordering::Relaxed);
        (was_asleep != is_asleep).then_some(transition)
    }

    /// Compares the engine's counters with those in its previous report. A loaded engine is stalled once it has spent
    /// `timeout` under load without progress. `is_own` says whether this gateway read the report itself.
    pub(crate) fn record_counters(
        &self,
        report: &Report,
        is_own: bool,
        is_loaded: bool,
        timeout: Duration,
        now: Instant,
    ) -> Option<Transition> {
        let mut history = self.history.lock();
        let previous = std::mem::replace(&mut history.progress, report.progress);
        let previous_at = std::mem::replace(&mut history.reported_at, now);

        let has_counters = previous.is_some() && report.progress.is_some();
        let has_advanced = has_counters && previous != report.progress;
        // Another gateway's report does not show that this gateway can reach the worker.
        if has_advanced && is_own {
            self.record_progress(now);
        }

        if !has_counters
            || has_advanced
            || report.is_asleep
            || self.has_progress_since(Some(previous_at))
        {
            history.stalled_for = Duration::ZERO;
        } else if is_loaded {
            // Idle periods do not reset the sum, because a stalled engine's clients give up and retry. One interval
            // counts for at most a third of the timeout, because the load may have arrived at its end.
            let interval_max = Duration::from_micros(micros(timeout) / 3);
            history.stalled_for += (now - previous_at).min(interval_max);
        }

        let has_timed_out = history.stalled_for >= timeout;
        history.lacks_progress = has_timed_out || (is_loaded && !history.stalled_for.is_zero());

        let is_stalled = is_loaded && has_timed_out;
        let transition = if is_stalled {
            Transition::Stalled
        } else {
            Transition::Resumed
        };
        let was_stalled = self.is_stalled.swap(is_stalled, Ordering::Relaxed);
        (was_stalled != is_stalled).then_some(transition)
    }

    /// Forgets everything, because another engine has the worker's ID now.
    pub(super) fn reset(&self) {
        *self.history.lock() = History::default();
        for flag in [&self.is_down, &self.is_asleep, &self.is_stalled] {
            flag.store(false, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn two_failed_checks_mark_a_worker_down_and_a_passed_one_up() {
        let health = Health::default();
        let check = |check| health.record_check(check, Instant::from_micros(1));
        assert_eq!(check(Check::Passed), Some(Transition::Up));
        assert_eq!(check(Check::Failed), None);
        assert_eq!(check(Check::Passed), None, "failures must be in a row");
        assert_eq!(check(Check::Failed), None);
        assert_eq!(check(Check::Failed), Some(Transition::Down));
        assert_eq!(check(Check::Failed), None);
        assert_eq!(check(Check::Passed), Some(Transition::Up));
    }

    #[test]
    fn a_failed_connection_marks_a_worker_down_immediately() {
        let health = Health::default();
        health.record_check(Check::Passed, Instant::from_micros(1));
        assert_eq!(health.record_unreachable(), Some(Transition::Down));
        assert_eq!(health.record_unreachable(), None);
        assert_eq!(
            health.record_check(Check::Passed, Instant::from_micros(2)),
            Some(Transition::Up)
        );
    }

    #[test]
    fn slow_checks_count_only_without_progress() {
        let health = Health::default();
        health.record_check(Check::Passed, Instant::from_micros(1));
        let slow = |s: u64| health.record_check(Check::TimedOut { started: at(s) }, at(s + 2));
        for round in 0..5 {
            assert_eq!(slow(6 * round + 1), None);
            // Between two checks.
            health.record_progress(at(6 * round + 3) + Duration::from_micros(1));
            assert_eq!(slow(6 * round + 4), None);
        }
        assert_eq!((slow(40), slow(43)), (None, Some(Transition::Down)));
    }

    #[test]
    fn counters_that_stand_still_are_a_stall_only_under_load() {
        let health = Health::default();
        let report = |progress, is_loaded, s: u64| {
            let report = Report {
                progress,
                ..Report::default()
            };
            health.record_counters(&report, true, is_loaded, Duration::from_secs(10), at(s))
        };
        assert!(
            (0..100).all(|s| report(None, true, s).is_none()),
            "no counters"
        );
        assert!(
            (100..200).all(|s| report(Some(7), false, s).is_none()),
            "idle"
        );
        assert!(
            (200..300).all(|s| report(Some(s), true, s).is_none()),
            "busy"
        );
        // The client gives up for one second in six.
        let stalled =
            (300..400).find(|s| report(Some(299), s % 6 != 0, *s) == Some(Transition::Stalled));
        assert_eq!(stalled, Some(311));
        assert_eq!(report(Some(300), true, 312), Some(Transition::Resumed));
    }
}
