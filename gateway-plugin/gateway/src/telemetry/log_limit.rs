//! [`LogLimit`]: bounds the log lines that clients can cause. The metrics still count each event.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::warn;

const INTERVAL: Duration = Duration::from_secs(60);
const LINES_MAX: u32 = 20;

/// The start of the current interval, and the number of events in it, for one kind of line.
pub(crate) struct LogLimit(Mutex<Option<(Instant, u32)>>);

impl LogLimit {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Counts an event. Returns whether it gets a line.
    pub(crate) fn allows(&self) -> bool {
        let mut interval = self.0.lock();
        interval.take_if(|(start, _)| start.elapsed() >= INTERVAL);
        let (_, events) = interval.get_or_insert_with(|| (Instant::now(), 0));
        *events = events.saturating_add(1);
        if *events == LINES_MAX + 1 {
            warn!(
                "{LINES_MAX} similar lines were written within a minute: further ones are only counted in the metrics"
            );
        }
        *events <= LINES_MAX
    }
}
