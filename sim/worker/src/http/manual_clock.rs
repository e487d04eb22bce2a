//! [`ManualClock`]: lets a test advance an engine's time, so that results do not depend on the machine's speed.

use std::sync::Arc;
use std::time::Duration;

use covey_engine::Stats;

use super::driver::Driver;

/// A clock whose engine only makes progress when [`Self::step`] is called.
pub struct ManualClock(Arc<Driver>);

impl ManualClock {
    /// Freezes the clock of an engine that is not running yet.
    pub(super) fn new(driver: &Arc<Driver>) -> Self {
        driver.advance(Duration::ZERO);
        Self(Arc::clone(driver))
    }

    /// Advances the clock by the engine's minimum step time.
    pub fn step(&self) {
        let step_time = Duration::from_micros(self.0.config().decode_step_us);
        self.0.advance(step_time);
    }

    /// Returns the engine's counters and gauges.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.0.stats()
    }
}
