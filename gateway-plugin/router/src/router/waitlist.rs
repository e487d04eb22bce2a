//! [`Waitlist`]: the requests that cannot be routed yet, and try again at a later time.
//!
//! They wait for a cold start, for the workers' descriptions, or for the placement of a stored response. Requests for
//! full engines wait in their pool instead (`admission`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use covey_crdt::id::ModelName;
use covey_prompt::Client;
use parking_lot::Mutex;

use crate::shares::{Limit, Shares};

/// Number of unknown models for which requests can wait. Clients choose these names, and they become metric labels.
const UNKNOWN_MODELS_MAX: u64 = 64;

/// Time of the next try, and order of arrival.
type Position = (u64, u64);

/// The waiting requests of a router.
#[derive(Debug, Default)]
pub(super) struct Waitlist(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    timers: BTreeMap<Position, Waker>,
    arrivals: u64,
    shares: Shares,
    /// Requests that wait for a cold start. Entries are never 0.
    demand: BTreeMap<ModelName, usize>,
    /// The unknown models among them, each with the client that has asked for it first.
    unknown: BTreeMap<ModelName, u64>,
    unknown_shares: Shares,
}

/// A request that waits until a time. It leaves the list when this is dropped.
#[derive(Debug)]
pub(super) struct Timer {
    list: Arc<Waitlist>,
    position: Position,
    client: u64,
}

/// Counts a request as demand for a model without workers, until it is dropped.
#[derive(Debug)]
pub(super) struct Demand {
    list: Arc<Waitlist>,
    model: ModelName,
}

impl Waitlist {
    /// Starts a timer, unless the client has used its share of the places.
    pub(super) fn timer(
        self: &Arc<Self>,
        client: Client,
        until_us: u64,
        places: Limit,
    ) -> Option<Timer> {
        let mut entries = self.0.lock();
        if !entries.shares.take(client.id, 1, places) {
            return None;
        }
        entries.arrivals += 1;
        let position = (until_us, entries.arrivals);
        entries.timers.insert(position, Waker::noop().clone());
        Some(Timer {
            list: Arc::clone(self),
            position,
            client: client.id,
        })
    }

    /// Counts a request for a model, unless the model is unknown and its client waits for too many others.
    pub(super) fn demand(
        self: &Arc<Self>,
        model: ModelName,
        is_known: bool,
        client: Client,
    ) -> Option<Demand> {
        let entries = &mut *self.0.lock();
        if !is_known && !entries.demand.contains_key(&model) {
            let (amount, is_shared) = (UNKNOWN_MODELS_MAX, !client.is_alone);
            if !entries
                .unknown_shares
                .take(client.id, 1, Limit { amount, is_shared })
            {
                return None;
            }
            entries.unknown.insert(model.clone(), client.id);
        }
        *entries.demand.entry(model.clone()).or_default() += 1;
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
    /// Waits again, until `until_us`.
    pub(super) fn restarted(mut self, until_us: u64) -> Self {
        let mut entries = self.list.0.lock();
        entries.timers.remove(&self.position);
        self.position.0 = until_us;
        entries.timers.insert(self.position, Waker::noop().clone());
        drop(entries);
        self
    }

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
        let mut entries = self.list.0.lock();
        entries.timers.remove(&self.position);
        entries.shares.release(self.client, 1);
    }
}

impl Drop for Demand {
    fn drop(&mut self) {
        let entries = &mut *self.list.0.lock();
        match entries.demand.get_mut(&self.model) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => {
                entries.demand.remove(&self.model);
                if let Some(client) = entries.unknown.remove(&self.model) {
                    entries.unknown_shares.release(client, 1);
                }
            }
        }
    }
}
