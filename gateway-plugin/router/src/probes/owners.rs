//! [`Owners`] stores what other gateways publish about the workers that they probe.
//!
//! The mesh thread stores each register and wakes the worker's probe task, which applies it in [`super::sharing`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use parking_lot::Mutex;

use crate::clock::Instant;
use crate::signal::Signal;
use crate::workers::probing::{Owner, ProbeResults};

/// After this long without a router tick, other gateways should not rely on this gateway's probes.
const STALLED_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Owners(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Registers by worker topic and writer, including those for workers that this gateway does not list yet.
    results: BTreeMap<(u64, ReplicaId), Versioned<ProbeResults>>,
    descriptions: BTreeMap<(u64, ReplicaId), Versioned<[u8]>>,
    last_version: u64,
    watchers: BTreeMap<u64, Arc<Signal>>,
    /// The topics of the workers that this gateway owns.
    owned: BTreeSet<u64>,
    was_stale: bool,
    ticks: u64,
    ticked_at: Instant,
}

#[derive(Debug)]
struct Versioned<T: ?Sized> {
    value: Arc<T>,
    version: u64,
}

impl State {
    const fn next_version(&mut self) -> u64 {
        self.last_version += 1;
        self.last_version
    }

    fn notify(&self, topic: u64) {
        if let Some(signal) = self.watchers.get(&topic) {
            signal.raise();
        }
    }
}

impl Owners {
    /// Stores a peer's results. An empty or invalid register removes them.
    pub(crate) fn receive_probe_results(&self, topic: u64, peer: ReplicaId, register: &[u8]) {
        let decoded = rmp_serde::from_slice::<ProbeResults>(register);
        let mut state = self.0.lock();
        let previous = state.results.remove(&(topic, peer));

        if let Ok(results) = decoded {
            // A change to another field must not make an old measurement look new.
            let version = match previous {
                Some(previous) if previous.value.measurement == results.measurement => {
                    previous.version
                }
                _ => state.next_version(),
            };
            let value = Arc::new(results);
            state
                .results
                .insert((topic, peer), Versioned { value, version });
        }
        state.notify(topic);
    }

    /// Stores a peer's description. An empty register removes it.
    pub(crate) fn receive_description(&self, topic: u64, peer: ReplicaId, register: &Arc<[u8]>) {
        let mut state = self.0.lock();
        if register.is_empty() {
            state.descriptions.remove(&(topic, peer));
        } else {
            let value = Arc::clone(register);
            let version = state.next_version();
            state
                .descriptions
                .insert((topic, peer), Versioned { value, version });
        }
        state.notify(topic);
    }

    /// Returns a worker's other owners, and raises `signal` whenever their registers change.
    pub(super) fn watch(&self, topic: u64, signal: &Arc<Signal>) -> Vec<Owner> {
        let mut state = self.0.lock();
        state.watchers.insert(topic, Arc::clone(signal));

        state
            .results
            .range((topic, ReplicaId(0))..=(topic, ReplicaId(u128::MAX)))
            .map(|(&(_, id), results)| {
                let description = state.descriptions.get(&(topic, id));
                Owner {
                    id,
                    results: Arc::clone(&results.value),
                    measurement_version: results.version,
                    description: description
                        .map(|register| Arc::clone(&register.value))
                        .unwrap_or_default(),
                    description_version: description.map_or(0, |register| register.version),
                }
            })
            .collect()
    }

    pub(super) fn set_owned(&self, topic: u64, is_owned: bool) {
        let owned = &mut self.0.lock().owned;
        if is_owned {
            owned.insert(topic);
        } else {
            owned.remove(&topic);
        }
    }

    /// Returns the number of workers that this gateway owns.
    pub(super) fn owned(&self) -> usize {
        self.0.lock().owned.len()
    }

    /// Forgets the workers that this gateway no longer lists.
    pub(crate) fn retain(&self, topics: &BTreeSet<u64>) {
        let mut state = self.0.lock();
        state.watchers.retain(|topic, _| topics.contains(topic));
        state.owned.retain(|topic| topics.contains(topic));
    }

    /// Wakes all probe tasks. Call this when the set of peers whose registers count has changed.
    pub(crate) fn notify_all(&self) {
        for signal in self.0.lock().watchers.values() {
            signal.raise();
        }
    }

    pub(crate) fn forget_peers(&self) {
        let mut state = self.0.lock();
        state.results.clear();
        state.descriptions.clear();
        drop(state);

        self.notify_all();
    }

    /// Records a router tick, which shows that this gateway's tasks are running.
    pub(crate) fn tick(&self, is_stale: bool, now: Instant) {
        let mut state = self.0.lock();
        state.ticks += 1;
        state.ticked_at = now;
        let was_stale = std::mem::replace(&mut state.was_stale, is_stale);
        drop(state);

        if was_stale != is_stale {
            self.notify_all();
        }
    }

    /// Returns the number of router ticks so far.
    pub(super) fn ticks(&self) -> u64 {
        self.0.lock().ticks
    }

    /// Returns whether this gateway owns workers, but its tasks are not running to probe them.
    pub(crate) fn is_stalled(&self, now: Instant) -> bool {
        let state = self.0.lock();
        !state.owned.is_empty() && now > state.ticked_at + STALLED_AFTER
    }
}
