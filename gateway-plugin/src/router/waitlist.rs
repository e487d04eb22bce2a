//! [`Waitlist`]: the requests that cannot be routed yet, and try again at a later time.
//!
//! They wait for a cold start, for the workers' descriptions, or for the placement of a stored response. Requests for
//! full engines wait in their pool instead (`admission`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use covey_crdt::id::ModelName;
use parking_lot::Mutex;

/// Number of unknown models for which requests can wait. Clients choose these names, and they become metric labels.
const UNKNOWN_MODELS_MAX: usize = 64;

/// Time of the next try, and order of arrival.
type Position = (u64, u64);

/// The waiting requests of a router.
#[derive(Debug, Default)]
pub(super) struct Waitlist(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    timers: BTreeMap<Position, Waker>,
    arrivals: u64,
    /// Requests that wait for a cold start. Entries are never 0.
    demand: BTreeMap<ModelName, usize>,
}

/// A request that waits until a time. It leaves the list when this is dropped.
#[derive(Debug)]
pub(super) struct Timer {
    list: Arc<Waitlist>,
    position: Position,
}

/// Counts a request as demand for a model without workers, until it is dropped.
#[derive(Debug)]
pub(super) struct Demand {
    list: Arc<Waitlist>,
    model: ModelName,
}

impl Waitlist {
    /// Starts a timer, unless `len_max` requests wait.
    pub(super) fn timer(self: &Arc<Self>, until_us: u64, len_max: usize) -> Option<Timer> {
        let mut entries = self.0.lock();
        if entries.timers.len() >= len_max {
            return None;
        }
        entries.arrivals += 1;
        let position = (until_us, entries.arrivals);
        entries.timers.insert(position, Waker::noop().clone());
        Some(Timer {
            list: Arc::clone(self),
            position,
        })
    }

    /// Counts a request for a model, unless the model is unknown and requests wait for too many others.
    pub(super) fn demand(self: &Arc<Self>, model: ModelName, is_known: bool) -> Option<Demand> {
        let demand = &mut self.0.lock().demand;
        if !is_known && demand.len() >= UNKNOWN_MODELS_MAX && !demand.contains_key(&model) {
            return None;
        }
        *demand.entry(model.clone()).or_default() += 1;
        Some(Demand {
            list: Arc::clone(self),
            model,
        })
    }

    /// Returns the number of requests that wait for a cold start, by model.
    pub(super) fn demands(&self) -> BTreeMap<ModelName, usize> {
        self.0.lock().demand.clone()
    }

    /// Wakes the requests whose time has come.
    pub(super) fn wake_due(&self, now_us: u64) {
        let mut entries = self.0.lock();
        let later = entries.timers.split_off(&(now_us, u64::MAX));
        let due = std::mem::replace(&mut entries.timers, later);
        drop(entries);
        due.into_values().for_each(Waker::wake);
    }
}

impl Timer {
    /// Completes when its time has come.
    pub(super) fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
        match self.list.0.lock().timers.get_mut(&self.position) {
            Some(waker) => waker.clone_from(cx.waker()),
            None => return Poll::Ready(()),
        }
        Poll::Pending
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.list.0.lock().timers.remove(&self.position);
    }
}

impl Drop for Demand {
    fn drop(&mut self) {
        let demand = &mut self.list.0.lock().demand;
        match demand.get_mut(&self.model) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(demand.remove(&self.model)),
        }
    }
}
