//! [`Drain`] marks a worker that an operator is taking out of service.
//!
//! An ordinary drain is a label in the worker's replicated record, and ends when the engine restarts. A *disabled* worker
//! has its drain in a [maintenance record](covey_crdt::worker::maintenance_id), where only an operator can end it (I25).

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::change::WorkerView;
use covey_crdt::timestamp::MeshMs;
pub use covey_crdt::worker::DRAINED;
use covey_crdt::worker::{DISABLED, TIME_MARKER};

use crate::clock::{Clock, micros};

/// An operator's request to stop routing to a worker, with an optional grace period for its conversations. The
/// stricter of two drains is the smaller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
        Self::parse(label, DRAINED)
    }

    /// Returns the drain in a maintenance record, or `None` if its worker is enabled.
    pub(crate) fn from_maintenance(record: &WorkerView) -> Option<Self> {
        let mut labels = record.labels.iter();
        labels.find_map(|label| Self::parse(label, DISABLED))
    }

    fn parse(label: &str, key: &str) -> Option<Self> {
        let grace_until = match label.strip_prefix(key)? {
            "" => None,
            rest => rest.strip_prefix(TIME_MARKER)?.parse().ok().map(MeshMs),
        };
        Some(Self { grace_until })
    }

    /// Encodes the drain as a label whose `key` is [`DRAINED`] or [`DISABLED`].
    pub(crate) fn label(self, key: &str) -> Arc<str> {
        match self.grace_until {
            Some(until) => format!("{key}{TIME_MARKER}{}", until.0).into(),
            None => key.into(),
        }
    }

    /// Returns whether conversations can still continue at the worker.
    pub(crate) fn is_in_grace(self, clock: &Clock) -> bool {
        self.grace_until
            .is_some_and(|until| clock.mesh_time() < until)
    }
}
