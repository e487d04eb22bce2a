//! [`Drain`]: the state of a worker that an operator takes out of service. It is a label of the worker's record, so all
//! gateways have it, and it ends when the engine restarts.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::change::WorkerView;

use crate::clock::{Clock, micros};

/// Label of a worker that gets no new requests from any gateway. With a grace period, `=` and its end follow.
pub const DRAINED: &str = "drained";

/// A drain by an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drain {
    /// Time until which conversations can continue at the worker, in milliseconds since 1970. Each gateway compares it
    /// with its own clock, so no op has to end the grace period.
    pub(crate) grace_until_ms: Option<u64>,
}

impl Drain {
    /// Creates a drain whose grace period starts now.
    #[must_use]
    pub fn new(grace: Duration, clock: &Clock) -> Self {
        let until_ms = clock.unix_ms().saturating_add(micros(grace) / 1_000);
        Self {
            grace_until_ms: (!grace.is_zero()).then_some(until_ms),
        }
    }

    /// Returns the drain in a record.
    #[must_use]
    pub fn from_record(record: &WorkerView) -> Option<Self> {
        record
            .labels
            .iter()
            .find_map(|label| Self::from_label(label))
    }

    pub(crate) fn from_label(label: &str) -> Option<Self> {
        let grace_until_ms = match label.strip_prefix(DRAINED)? {
            "" => None,
            rest => rest.strip_prefix('=')?.parse().ok(),
        };
        Some(Self { grace_until_ms })
    }

    pub(crate) fn label(self) -> Arc<str> {
        let with_grace = |until_ms| format!("{DRAINED}={until_ms}").into();
        self.grace_until_ms
            .map_or_else(|| DRAINED.into(), with_grace)
    }

    /// Returns whether conversations can still continue at the worker.
    pub(crate) fn is_in_grace(self, clock: &Clock) -> bool {
        (self.grace_until_ms).is_some_and(|until_ms| clock.unix_ms() < until_ms)
    }
}
