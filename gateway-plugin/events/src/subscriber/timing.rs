//! The subscriber's timers and health reporting.
//!
//! A lost batch of KV events normally shows up as a gap in the sequence numbers. If the engine's latest batch is lost,
//! however, no gap appears until it publishes another one. To catch such tail losses, the subscriber runs a periodic
//! *check*: whenever the engine has been quiet for a while, the subscriber asks it to replay its latest batches.

use covey_crdt::time::MonoTime;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{FeedHealth, Output, Subscriber, SubscriberState};

/// How long the engine must be quiet before a check. Jitter adds up to half as much again.
const QUIET_PERIOD_MS: u64 = 2_000;
/// Maximum delay of an urgent check.
const URGENT_CHECK_DELAY_MS: u64 = 250;
/// Minimum time between two checks.
const CHECK_INTERVAL_MS_MIN: u64 = 4_000;
/// The state becomes stale after being disconnected for this long.
const DISCONNECTED_MS_MAX: u64 = 1_000;
/// The state becomes stale if an engine that supports replays sends nothing for this long.
const SILENT_MS_MAX: u64 = 10_000;
/// The largest plausible event lag. Anything larger is attributed to clock skew.
const LAG_MS_MAX: f64 = 60_000.0;

/// A time that is never reached.
const NEVER: MonoTime = MonoTime { us: u64::MAX };

impl Subscriber {
    /// Returns a deterministic pseudo-random delay, so that gateways do not all check at the same time.
    fn jitter_ms(&self) -> u64 {
        let seed = (self.config.replica_id.0 as u64) ^ self.counters.replays;
        xxh3_64_with_seed(self.config.worker.name().as_bytes(), seed) % (QUIET_PERIOD_MS / 2)
    }

    /// Postpones the next check until the engine has been quiet for a while, unless the check is urgent.
    pub(super) fn postpone_check(&mut self, now: MonoTime) {
        if !self.is_check_urgent {
            self.check_at = self
                .check_at
                .max(now.plus_ms(QUIET_PERIOD_MS + self.jitter_ms()));
        }
    }

    /// Brings the next check forward, because a batch may have been lost.
    pub(super) fn expedite_check(&mut self, now: MonoTime) {
        if !self.is_check_urgent {
            self.is_check_urgent = true;
            self.check_at = self.check_at.min(now.plus_ms(URGENT_CHECK_DELAY_MS));
        }
    }

    /// Schedules the next check after a replay was requested.
    pub(super) fn schedule_check(&mut self, now: MonoTime) {
        self.is_check_urgent = false;
        self.check_at = now.plus_ms(CHECK_INTERVAL_MS_MIN + self.jitter_ms());
    }

    /// Returns when the next check is due, or `None` while a request is outstanding or the engine cannot replay.
    fn next_check(&self) -> Option<MonoTime> {
        let is_idle = self.replay.is_none() && self.hand_off.is_none();
        (is_idle && self.has_engine() && self.supports_replay()).then_some(self.check_at)
    }

    /// Runs all timers that are due.
    pub(super) fn run_timers(&mut self, now: MonoTime) {
        self.on_hand_off_deadline(now);
        self.on_replay_deadline(now);

        if self.next_check().is_some_and(|check_at| check_at <= now) {
            self.is_replay_suspended = false;
            self.request_replay(now);
        }
    }

    /// Returns when the state becomes stale, unless the engine is heard from before then.
    fn stale_at(&self) -> MonoTime {
        if !self.is_connected {
            self.disconnected_at
                .map_or(MonoTime::default(), |disconnected_at| {
                    disconnected_at.plus_ms(DISCONNECTED_MS_MAX)
                })
        } else if self.supports_replay() {
            self.last_seen_at.plus_ms(SILENT_MS_MAX)
        } else {
            // Without replays, a stalled engine cannot be distinguished from an idle one.
            NEVER
        }
    }

    /// Returns whether batches are missing, or the state may describe an engine process that has since restarted.
    pub(super) fn has_gap(&self) -> bool {
        !self.is_verified
            || self.hand_off.is_some()
            || self.buffer.first_seq().is_some()
            || self.buffer.has_overflowed
    }

    /// Recomputes how far the state can be trusted, and emits an output if the result has changed.
    ///
    /// The state is exact only if the engine is responsive, no batch is missing, and the whole cache is known. If only
    /// the last condition fails, or there is no state yet, the subscriber is still bootstrapping.
    pub(super) fn update_health(&mut self, now: MonoTime) {
        let health = if self.stale_at() <= now {
            FeedHealth::Stale
        } else if self.has_state && self.has_gap() {
            FeedHealth::Gap
        } else if self.has_state && self.cache.is_complete() {
            FeedHealth::Exact
        } else {
            FeedHealth::Bootstrapping
        };

        if health != self.state.health {
            self.state = SubscriberState { health, since: now };
            self.outputs.push_back(Output::State(self.state));
        }
    }

    /// Returns when the caller must next send [`Input::Elapsed`](super::Input::Elapsed), or `None` if no timer is
    /// running.
    #[must_use]
    pub fn next_deadline(&self) -> Option<MonoTime> {
        let replay = self.replay.as_ref().map(|replay| replay.deadline);
        let hand_off = self.hand_off.map(|hand_off| hand_off.next_deadline());

        let stale_at = self.stale_at();
        let can_become_stale = self.state.health != FeedHealth::Stale && stale_at != NEVER;
        let staleness = can_become_stale.then_some(stale_at);

        [replay, hand_off, self.next_check(), staleness]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the milliseconds since the engine last showed a sign of life.
    #[must_use]
    pub const fn silence_ms(&self, now: MonoTime) -> u64 {
        now.since_ms(self.last_seen_at)
    }

    /// Returns the milliseconds between the latest live batch's creation and its arrival. `wall_ms` is the gateway's
    /// current Unix time.
    ///
    /// Returns `None` if no batch has arrived, or if clock skew makes the result implausible.
    #[must_use]
    pub fn lag_ms(&self, now: MonoTime, wall_ms: u64) -> Option<u64> {
        let (created_secs, arrived_at) = self.last_batch_times?;
        let arrived_ms = wall_ms.checked_sub(now.since_ms(arrived_at))? as f64;
        let lag_ms = arrived_ms - created_secs * 1_000.0;
        (0.0..LAG_MS_MAX).contains(&lag_ms).then_some(lag_ms as u64)
    }
}
