//! The operating system's clocks and random number generator.
//!
//! No other module in this crate accesses them directly, which lets tests run the driver deterministically.

#![expect(
    clippy::disallowed_methods,
    reason = "the only file of the mesh that reads clocks and draws randomness"
)]

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use covey_crdt::timestamp::WallMs;
use covey_mesh::input::MonoTime;
use ring::rand::{SecureRandom, SystemRandom};

/// Reads monotonic and wall-clock time. All threads share one instance, so their monotonic times are comparable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SystemClock {
    start: Instant,
}

impl SystemClock {
    /// Creates a clock that starts now.
    pub(crate) fn start() -> Self {
        Self {
            start: Instant::now(),
        }
    }

    /// Returns the time elapsed since the clock was created.
    pub(crate) fn mono(self) -> MonoTime {
        MonoTime {
            us: u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX),
        }
    }

    /// Returns the Unix time, or 0 if the system clock is set before 1970.
    pub(crate) fn wall(self) -> WallMs {
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or(Duration::ZERO);
        WallMs(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    /// Converts a monotonic time to a tokio deadline.
    pub(crate) fn instant(self, at: MonoTime) -> tokio::time::Instant {
        tokio::time::Instant::from_std(self.start + Duration::from_micros(at.us))
    }
}

/// Fills `bytes` from the operating system's secure random number generator.
pub(crate) fn fill_random(bytes: &mut [u8]) {
    SystemRandom::new()
        .fill(bytes)
        .expect("the operating system should provide randomness");
}
