//! [`Drain`] marks a worker that an operator is taking out of service.
//!
//! A drain is stored as a label in the worker's replicated record, so all gateways see it. It ends when the engine
//! restarts.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::change::WorkerView;
use covey_crdt::timestamp::MeshMs;
pub use covey_crdt::worker::DRAINED;
use covey_crdt::worker::TIME_MARKER;

use crate::clock::{Clock, micros};

/// An operator's request to stop routing to a worker, with an optional grace period for its conversations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drain {
    /// The mesh time until which existing conversations can continue at the worker. Each gateway compares it with its
    /// own clock, so ending the grace period needs no message.
    pub(crate) grace_until: Option<MeshMs>,
}

impl Drain {
    /// Creates a drain whose grace period starts now.
    #[must_use]
    pub fn new(grace: Duration, clock: &Clock) -> Self {
        let until = MeshMs(clock.mesh_time().0.saturating_add(micros(grace) / 1_000));
        Self {
            grace_until: (!grace.is_zero()).then_some(until),
        }
    }

    /// Returns the drain in a worker's record, if there is one.
    #[must_use]
    pub fn from_record(record: &WorkerView) -> Option<Self> {
        record
            .labels
            .iter()
            .find_map(|label| Self::from_label(label))
    }

    /// Parses a [`DRAINED`] label, or returns `None` for any other label. An invalid time means no grace period.
    #[must_use]
    pub fn from_label(label: &str) -> Option<Self> {
        let grace_until = match label.strip_prefix(DRAINED)? {
            "" => None,
            rest => rest.strip_prefix(TIME_MARKER)?.parse().ok().map(MeshMs),
        };
        Some(Self { grace_until })
    }

    /// Encodes the drain as a [`DRAINED`] label.
    pub(crate) fn label(self) -> Arc<str> {
        match self.grace_until {
            Some(until) => format!("{DRAINED}{TIME_MARKER}{}", until.0).into(),
            None => DRAINED.into(),
        }
    }

    /// Returns whether conversations can still continue at the worker.
    pub(crate) fn is_in_grace(self, clock: &Clock) -> bool {
        self.grace_until
            .is_some_and(|until| clock.mesh_time() < until)
    }
}
