//! [`Connection`]: whether the engine is connected, and when it was last heard from.

use covey_crdt::time::MonoTime;

/// The state becomes stale after being disconnected for this long.
const DISCONNECTED_MS_MAX: u64 = 1_000;
/// The state becomes stale if an engine that supports replays sends nothing for this long.
const SILENT_MS_MAX: u64 = 10_000;
/// The largest plausible event lag. Anything larger is attributed to clock skew.
const LAG_MS_MAX: f64 = 60_000.0;

/// A time that is never reached.
pub(super) const NEVER: MonoTime = MonoTime { us: u64::MAX };

/// The subscription to an engine.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Connection {
    is_up: bool,
    disconnected_at: Option<MonoTime>,
    /// When the engine last showed a sign of life.
    last_seen_at: MonoTime,
    /// The latest live batch's creation time in Unix seconds, and its local arrival time.
    last_batch_times: Option<(f64, MonoTime)>,
}

impl Connection {
    pub(super) const fn is_up(&self) -> bool {
        self.is_up
    }

    /// Records a new connection. Returns whether it follows a disconnection.
    pub(super) const fn on_connected(&mut self, now: MonoTime) -> bool {
        self.is_up = true;
        self.last_seen_at = now;
        self.disconnected_at.take().is_some()
    }

    /// Records that the connection is down. If it was down already, the earlier time still counts.
    pub(super) fn on_disconnected(&mut self, now: MonoTime) {
        self.is_up = false;
        self.disconnected_at.get_or_insert(now);
    }

    /// Records that the subscriber has given up the connection in order to open a new one.
    pub(super) const fn abandon(&mut self, now: MonoTime) {
        self.is_up = false;
        self.disconnected_at = Some(now);
    }

    /// Records a live batch that the engine created at the Unix time `created_secs`.
    pub(super) const fn on_batch(&mut self, now: MonoTime, created_secs: f64) {
        self.last_seen_at = now;
        self.last_batch_times = Some((created_secs, now));
    }

    /// Records a response to a replay request.
    pub(super) const fn on_response(&mut self, now: MonoTime) {
        self.last_seen_at = now;
    }

    /// Returns when the state becomes stale, unless the engine is heard from before then.
    pub(super) fn stale_at(&self, supports_replay: bool) -> MonoTime {
        if !self.is_up {
            self.disconnected_at
                .map_or(MonoTime::default(), |disconnected_at| {
                    disconnected_at.plus_ms(DISCONNECTED_MS_MAX)
                })
        } else if supports_replay {
            self.last_seen_at.plus_ms(SILENT_MS_MAX)
        } else {
            // Without replays, a stalled engine cannot be distinguished from an idle one.
            NEVER
        }
    }

    pub(super) const fn silence_ms(&self, now: MonoTime) -> u64 {
        now.since_ms(self.last_seen_at)
    }

    /// Returns how long the latest live batch took to arrive, if that is known and plausible.
    pub(super) fn lag_ms(&self, now: MonoTime, wall_ms: u64) -> Option<u64> {
        let (created_secs, arrived_at) = self.last_batch_times?;
        let arrived_ms = wall_ms.checked_sub(now.since_ms(arrived_at))? as f64;
        let lag_ms = arrived_ms - created_secs * 1_000.0;
        (0.0..LAG_MS_MAX).contains(&lag_ms).then_some(lag_ms as u64)
    }
}
