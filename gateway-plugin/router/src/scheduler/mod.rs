//! Decides when a request may start.

pub(crate) mod admission;
mod caches;
mod queue;
mod reserve;
mod slots;
mod working_set;

pub(crate) use self::admission::{Admission, Footprint, Gate, Standing, Waiters};
pub(crate) use self::caches::Caches;
pub(crate) use self::queue::{Queue, QueueEntry, QueueHandle};
pub(crate) use self::reserve::Reserve;
pub(crate) use self::slots::Slots;
pub(crate) use self::working_set::{LiveReuse, WorkingSet};
