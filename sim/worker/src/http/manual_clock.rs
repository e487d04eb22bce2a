//! [`ManualClock`]: lets a test advance the time of an engine, so that its results do not depend on the speed of the machine.

use std::sync::Arc;

use super::host::Host;
use covey_engine::Stats;

/// The clock of an engine that computes only in calls of [`Self::step`].
pub struct ManualClock(Arc<Host>);

impl ManualClock {
    /// Stops the time of an engine that does not run yet.
    pub(super) fn new(host: &Arc<Host>) -> Self {
        host.advance(0);
        Self(Arc::clone(host))
    }

    /// Advances the time by one step of the engine.
    pub fn step(&self) {
        self.0.advance(self.0.config().decode_step_us);
    }

    /// Returns the counters and gauges of the engine.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.0.stats()
    }
}
