//! [`Owners`]: the registers of the other gateways about the workers that they probe.
//!
//! The mesh thread stores them, and wakes the task of the worker. That task applies them in [`super::probes`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use parking_lot::Mutex;

use super::results::ProbeResults;
use crate::signal::Signal;

/// Time without a tick after which the others should not rely on the probes of this gateway, in microseconds.
const STALLED_US: u64 = 2_000_000;

/// The registers of one gateway about one worker. Versions grow with each change that arrives from any gateway.
#[derive(Clone, Debug, Default)]
pub(crate) struct Owner {
    pub(crate) findings: Option<Arc<ProbeResults>>,
    pub(crate) measurement_version: u64,
    pub(crate) description: Arc<[u8]>,
    pub(crate) description_version: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Owners(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// By the topic of the worker. They include workers that this gateway does not list yet.
    peers: BTreeMap<(u64, ReplicaId), Owner>,
    version: u64,
    watchers: BTreeMap<u64, Arc<Signal>>,
    /// The topics that this gateway owns.
    owned: BTreeSet<u64>,
    was_stale: bool,
    ticked_us: u64,
}

impl Owners {
    pub(crate) fn receive_probe_results(&self, topic: u64, peer: ReplicaId, register: &[u8]) {
        let new = rmp_serde::from_slice::<ProbeResults>(register)
            .ok()
            .map(Arc::new);
        self.change(topic, peer, |owner, version| {
            if owner.findings.as_ref().map(|it| &it.measurement)
                != new.as_ref().map(|it| &it.measurement)
            {
                owner.measurement_version = version;
            }
            owner.findings = new;
        });
    }

    pub(crate) fn receive_description(&self, topic: u64, peer: ReplicaId, register: &Arc<[u8]>) {
        self.change(topic, peer, |owner, version| {
            (owner.description, owner.description_version) = (Arc::clone(register), version)
        });
    }

    fn change(&self, topic: u64, peer: ReplicaId, change: impl FnOnce(&mut Owner, u64)) {
        let state = &mut *self.0.lock();
        state.version += 1;
        let owner = state.peers.entry((topic, peer)).or_default();
        change(owner, state.version);
        if owner.findings.is_none() && owner.description.is_empty() {
            state.peers.remove(&(topic, peer));
        }
        state.watchers.get(&topic).inspect(|signal| signal.raise());
    }

    /// Returns the registers about a worker. Their changes raise the signal from now on.
    pub(crate) fn watch(&self, topic: u64, signal: &Arc<Signal>) -> Vec<(ReplicaId, Owner)> {
        let state = &mut *self.0.lock();
        state.watchers.insert(topic, Arc::clone(signal));
        let of_topic = state
            .peers
            .range((topic, ReplicaId(0))..=(topic, ReplicaId(u128::MAX)));
        of_topic
            .map(|((_, peer), owner)| (*peer, owner.clone()))
            .collect()
    }

    pub(crate) fn set_owned(&self, topic: u64, is_owned: bool) {
        let owned = &mut self.0.lock().owned;
        if is_owned {
            owned.insert(topic)
        } else {
            owned.remove(&topic)
        };
    }

    /// Returns the number of workers that this gateway owns.
    pub(crate) fn owned(&self) -> usize {
        self.0.lock().owned.len()
    }

    /// Forgets the workers that this gateway no longer lists.
    pub(crate) fn retain(&self, topics: &BTreeSet<u64>) {
        let state = &mut *self.0.lock();
        state.watchers.retain(|topic, _| topics.contains(topic));
        state.owned.retain(|topic| topics.contains(topic));
    }

    /// Wakes the tasks of all workers, because the peers that count have changed.
    pub(crate) fn notify_all(&self) {
        self.0
            .lock()
            .watchers
            .values()
            .for_each(|signal| signal.raise());
    }

    pub(crate) fn forget_peers(&self) {
        self.0.lock().peers.clear();
        self.notify_all();
    }

    /// Records that the tasks of this gateway run.
    pub(crate) fn tick(&self, is_stale: bool, now_us: u64) {
        let mut state = self.0.lock();
        state.ticked_us = now_us;
        if std::mem::replace(&mut state.was_stale, is_stale) != is_stale {
            drop(state);
            self.notify_all();
        }
    }

    /// Returns whether this gateway owns workers, and does not probe them.
    pub(crate) fn is_stalled(&self, now_us: u64) -> bool {
        let state = self.0.lock();
        !state.owned.is_empty() && now_us > state.ticked_us + STALLED_US
    }
}
