//! The only file of the mesh that reads clocks and the random numbers of the operating system.

#![expect(
    clippy::disallowed_methods,
    reason = "the only file of the mesh that reads clocks and draws randomness"
)]

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use covey_crdt::timestamp::WallMs;
use covey_mesh::input::MonoTime;
use ring::rand::{SecureRandom, SystemRandom};

/// Monotonic clock that starts at its creation, and the wall clock. All threads of a process share one.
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

    /// Returns the time since the start.
    pub(crate) fn mono(self) -> MonoTime {
        MonoTime {
            us: u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX),
        }
    }

    /// Returns the wall clock of the host; 0 before 1970.
    pub(crate) fn wall(self) -> WallMs {
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or(Duration::ZERO);
        WallMs(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    /// Converts a time for the runtime's timers.
    pub(crate) fn instant(self, at: MonoTime) -> tokio::time::Instant {
        tokio::time::Instant::from_std(self.start + Duration::from_micros(at.us))
    }
}

/// Fills `bytes` with random numbers of the operating system.
pub(crate) fn fill_random(bytes: &mut [u8]) {
    SystemRandom::new()
        .fill(bytes)
        .expect("the operating system provides randomness");
}
