//! [`Clock`] is the router's only source of time, so that the simulator can substitute virtual time.
//!
//! The two kinds of time have distinct types. An [`Instant`] is monotonic, and means nothing to another gateway. A
//! [`MeshMs`] is mesh time, on which connected gateways agree. It steps only when a gateway adopts its peers' time.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use covey_crdt::timestamp::MeshMs;

/// Shortest time between two calls of [`Router::tick`](crate::Router::tick).
pub const TICK: Duration = Duration::from_millis(20);
/// Longest time between two calls of [`Router::tick`](crate::Router::tick).
pub const IDLE_TICK: Duration = Duration::from_millis(500);

/// A monotonic clock, and mesh time. Clones share both.
#[derive(Clone)]
pub struct Clock {
    monotonic: Arc<dyn Fn() -> Instant + Send + Sync>,
    /// Mesh time minus monotonic time. It is 0 until the mesh node has reported its time.
    mesh_offset_us: Arc<AtomicI64>,
}

impl Clock {
    /// Creates a virtual clock from a function that returns the monotonic time.
    pub fn new(monotonic: impl Fn() -> Instant + Send + Sync + 'static) -> Self {
        Self {
            monotonic: Arc::new(monotonic),
            mesh_offset_us: Arc::default(),
        }
    }

    /// Returns the monotonic time.
    #[must_use]
    pub fn now(&self) -> Instant {
        (self.monotonic)()
    }

    /// Returns the mesh time, for the ages of placements and for deadlines that gateways exchange.
    #[must_use]
    pub fn mesh_time(&self) -> MeshMs {
        self.mesh_time_at(self.now())
    }

    /// Returns the mesh time at `instant`.
    pub(crate) fn mesh_time_at(&self, instant: Instant) -> MeshMs {
        let offset_us = self.mesh_offset_us.load(Ordering::Relaxed);
        MeshMs(instant.0.saturating_add_signed(offset_us) / 1_000)
    }

    /// Sets the mesh time to the mesh node's.
    pub(crate) fn set_mesh_time(&self, time: MeshMs) {
        let time_us = i64::try_from(time.0.saturating_mul(1_000)).unwrap_or(i64::MAX);
        let offset_us = time_us.saturating_sub_unsigned(self.now().0);
        self.mesh_offset_us.store(offset_us, Ordering::Relaxed);
    }

    /// Returns the time since `start`, or zero if `start` is in the future.
    #[must_use]
    pub fn since(&self, start: Instant) -> Duration {
        self.now() - start
    }
}

impl Default for Clock {
    /// Returns the system clock. Its monotonic time starts at zero.
    fn default() -> Self {
        let start = std::time::Instant::now();
        Self::new(move || Instant::ZERO + start.elapsed())
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Clock").field(&self.now()).finish()
    }
}

/// A reading of one [`Clock`]'s monotonic time, with a resolution of one microsecond. All arithmetic saturates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(u64);

impl Instant {
    /// The time at which the clock started.
    pub const ZERO: Self = Self(0);
    /// A time that the clock never reaches.
    pub const NEVER: Self = Self(u64::MAX);

    /// Returns the instant that lies `micros` microseconds after the clock's start.
    #[must_use]
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Returns the microseconds since the clock's start.
    #[must_use]
    pub const fn as_micros(self) -> u64 {
        self.0
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(micros(duration)))
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(micros(duration)))
    }
}

impl Sub for Instant {
    type Output = Duration;

    /// Returns the time since `earlier`, or zero if that is in fact later.
    fn sub(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

/// An [`Instant`] that threads share. It orders no other memory accesses.
#[derive(Debug, Default)]
pub(crate) struct AtomicInstant(AtomicU64);

impl AtomicInstant {
    pub(crate) const fn new(instant: Instant) -> Self {
        Self(AtomicU64::new(instant.0))
    }

    pub(crate) fn get(&self) -> Instant {
        Instant(self.0.load(Ordering::Relaxed))
    }

    pub(crate) fn set(&self, instant: Instant) {
        self.0.store(instant.0, Ordering::Relaxed);
    }

    /// Sets a new value, and returns the previous one.
    pub(crate) fn replace(&self, instant: Instant) -> Instant {
        Instant(self.0.swap(instant.0, Ordering::Relaxed))
    }

    /// Moves the value to `instant`, unless it is later already. Returns the previous value.
    pub(crate) fn advance_to(&self, instant: Instant) -> Instant {
        Instant(self.0.fetch_max(instant.0, Ordering::Relaxed))
    }

    /// Treats the value as a due time. If `now` has reached it, moves it to `next` and returns `true`. Of several
    /// concurrent callers, only one succeeds.
    pub(crate) fn claim(&self, now: Instant, next: Instant) -> bool {
        let update = |due| (now.0 >= due).then_some(next.0);
        self.0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, update)
            .is_ok()
    }
}

/// One moment, as both monotonic time and mesh time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) instant: Instant,
    pub(crate) mesh_time: MeshMs,
}

impl Now {
    pub(crate) fn from_clock(clock: &Clock) -> Self {
        let instant = clock.now();
        Self {
            instant,
            mesh_time: clock.mesh_time_at(instant),
        }
    }
}

/// Converts a duration to whole microseconds, saturating at `u64::MAX`.
#[must_use]
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Converts a duration to seconds, at the clock's resolution.
pub(crate) fn seconds(duration: Duration) -> f64 {
    micros(duration) as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlimited_timeouts_and_reordered_readings_do_not_overflow() {
        let early = Instant::from_micros(1);
        let late = early + Duration::from_secs(1);

        assert_eq!(late + Duration::MAX, Instant::NEVER);
        assert_eq!(late - Duration::MAX, Instant::ZERO);
        assert_eq!(late - early, Duration::from_secs(1));
        assert_eq!(early - late, Duration::ZERO);
    }
}
