//! Deadlines, checks for lost batches, and the accuracy.
//!
//! The loss of the last batch of an engine is visible only in a replay. Therefore, replays are requested from silent
//! engines, too.

use covey_mesh::input::MonoTime;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{FeedHealth, Output, Subscriber, SubscriberState};

/// Time without batches before a check, in milliseconds. A random part of up to one half is added, so that gateways do
/// not send their requests at the same time.
const QUIET_MS: u64 = 2_000;
/// Maximum delay of an urgent check.
const URGENT_MS: u64 = 250;
/// Minimum time between two checks.
const CHECK_MS_MIN: u64 = 4_000;
/// Time without a connection after which the state is stale.
const LOST_MS_MAX: u64 = 1_000;
/// Time without messages of the engine after which the state is stale.
const SILENT_MS_MAX: u64 = 10_000;
/// Maximum lag. A larger one means that the clocks differ.
const LAG_MS_MAX: f64 = 60_000.0;

impl Subscriber {
    fn jitter_ms(&self) -> u64 {
        let seed = (self.config.replica_id.0 as u64) ^ self.counters.replays;
        xxh3_64_with_seed(self.config.worker.name().as_bytes(), seed) % (QUIET_MS / 2)
    }

    /// Delays the next check after a batch has arrived.
    pub(super) fn delay_check(&mut self, now: MonoTime) {
        if !self.is_check_urgent {
            self.check_at = self.check_at.max(now.plus_ms(QUIET_MS + self.jitter_ms()));
        }
    }

    /// Advances the next check, because a batch may have been lost.
    pub(super) fn hurry_check(&mut self, now: MonoTime) {
        if !self.is_check_urgent {
            self.is_check_urgent = true;
            self.check_at = self.check_at.min(now.plus_ms(URGENT_MS));
        }
    }

    /// Schedules the next check after a replay was requested.
    pub(super) fn schedule_check(&mut self, now: MonoTime) {
        self.is_check_urgent = false;
        self.check_at = now.plus_ms(CHECK_MS_MIN + self.jitter_ms());
    }

    /// Returns the time of the next check; `None` while a request is in flight, or if the engine cannot replay.
    fn next_check(&self) -> Option<MonoTime> {
        let is_idle = self.replay.is_none() && self.hand_off.is_none();
        (is_idle && self.has_engine() && self.has_replay()).then_some(self.check_at)
    }

    pub(super) fn on_time(&mut self, now: MonoTime) {
        self.on_hand_off_deadline(now);
        self.on_replay_deadline(now);
        if self.next_check().is_some_and(|at| at <= now) {
            self.has_given_up = false;
            self.request_replay(now, 0);
        }
    }

    fn stale_at(&self) -> MonoTime {
        if !self.is_connected {
            self.lost_at
                .map_or(MonoTime::default(), |at| at.plus_ms(LOST_MS_MAX))
        } else if self.has_replay() {
            self.proven_at.plus_ms(SILENT_MS_MAX)
        } else {
            // Without replays, a silent engine cannot be distinguished from an idle one.
            MonoTime { us: u64::MAX }
        }
    }

    /// Returns whether batches are missing, or the state may belong to an earlier process of the engine.
    pub(super) fn has_gap(&self) -> bool {
        !self.is_verified
            || self.hand_off.is_some()
            || self.buffer.first().is_some()
            || self.buffer.has_overflowed
    }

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

    /// Returns the time at which [`Input::Elapsed`](super::Input::Elapsed) is due.
    #[must_use]
    pub fn next_deadline(&self) -> Option<MonoTime> {
        let replay = self.replay.as_ref().map(|replay| replay.deadline);
        let hand_off = self.hand_off.map(|hand_off| hand_off.next());
        let stale_at = Some(self.stale_at())
            .filter(|at| self.state.health != FeedHealth::Stale && at.us < u64::MAX);
        [replay, hand_off, self.next_check(), stale_at]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the time since the last message of the engine in milliseconds.
    #[must_use]
    pub const fn proven_ms(&self, now: MonoTime) -> u64 {
        now.since_ms(self.proven_at)
    }

    /// Returns the time between the creation and the arrival of the last batch in milliseconds; `None` if the clocks of
    /// the two hosts differ too much. `wall_ms` is the wall clock of the gateway.
    #[must_use]
    pub fn lag_ms(&self, now: MonoTime, wall_ms: u64) -> Option<u64> {
        let (ts, arrived_at) = self.batch_ts?;
        let arrived_ms = wall_ms.checked_sub(now.since_ms(arrived_at))? as f64;
        let lag = arrived_ms - ts * 1_000.0;
        (0.0..LAG_MS_MAX).contains(&lag).then_some(lag as u64)
    }
}
