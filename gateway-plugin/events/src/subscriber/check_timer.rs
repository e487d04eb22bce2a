//! [`CheckTimer`]: when the subscriber next checks for lost batches.
//!
//! A lost batch of KV events normally shows up as a gap in the sequence numbers. If the engine's latest batch is lost,
//! however, no gap appears until it publishes another one. To catch such tail losses, the subscriber runs a periodic
//! *check*: whenever the engine has been quiet for a while, the subscriber asks it to replay its latest batches.

use covey_crdt::time::MonoTime;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::SubscriberConfig;

/// How long the engine must be quiet before a check. Jitter adds up to half as much again.
const QUIET_PERIOD_MS: u64 = 2_000;
/// Maximum delay of an urgent check.
const URGENT_CHECK_DELAY_MS: u64 = 250;
/// Minimum time between two checks.
const CHECK_INTERVAL_MS_MIN: u64 = 4_000;

/// The time of the next check.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CheckTimer {
    due_at: MonoTime,
    /// Whether new batches must not delay the check.
    is_urgent: bool,
}

impl CheckTimer {
    pub(super) const fn due_at(self) -> MonoTime {
        self.due_at
    }

    /// Postpones the next check until the engine has been quiet for a while, unless the check is urgent. `replays` is
    /// the number of replays so far, which varies the jitter.
    pub(super) fn postpone(&mut self, now: MonoTime, config: &SubscriberConfig, replays: u64) {
        if !self.is_urgent {
            let quiet_at = now.plus_ms(QUIET_PERIOD_MS + jitter_ms(config, replays));
            self.due_at = self.due_at.max(quiet_at);
        }
    }

    /// Brings the next check forward, because a batch may have been lost.
    pub(super) fn expedite(&mut self, now: MonoTime) {
        if !self.is_urgent {
            self.is_urgent = true;
            self.due_at = self.due_at.min(now.plus_ms(URGENT_CHECK_DELAY_MS));
        }
    }

    /// Schedules the next check after a replay was requested.
    pub(super) fn restart(&mut self, now: MonoTime, config: &SubscriberConfig, replays: u64) {
        self.is_urgent = false;
        self.due_at = now.plus_ms(CHECK_INTERVAL_MS_MIN + jitter_ms(config, replays));
    }
}

/// Returns a deterministic pseudo-random delay, so that gateways do not all check at the same time.
fn jitter_ms(config: &SubscriberConfig, replays: u64) -> u64 {
    let seed = (config.replica_id.0 as u64) ^ replays;
    xxh3_64_with_seed(config.worker.name().as_bytes(), seed) % (QUIET_PERIOD_MS / 2)
}
