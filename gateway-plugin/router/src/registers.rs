//! [`Registers`]: the soft state that this gateway publishes besides its load, and the peers whose state counts.
//!
//! A register has one writer and a [`Topic`]. The mesh sends only changes, and withdraws the registers of a gateway
//! that is not live. Values are MessagePack. One that cannot be decoded counts as absent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use covey_mesh::input::Register;
use covey_mesh::limits::REGISTER_BYTES_MAX;
use parking_lot::Mutex;
use serde::Serialize;

/// Largest value of a register, in bytes. The rest is for its name.
pub(crate) const VALUE_BYTES_MAX: usize = REGISTER_BYTES_MAX - 32;

/// What a register is about. The numbers are hashes that all gateways compute alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    /// The first requests that wait for a pool.
    Queue(u64),
    /// The use by an API key.
    Account(u64),
    /// The health and the metrics of a worker, from one of its owners.
    Probe(u64),
    /// What that worker serves.
    Description(u64),
    /// The number of open WebSocket sessions at a worker. They are no load, but engines report them as requests.
    WebSockets(u64),
    /// It exists while the gateway's mesh thread runs, but its other tasks do not.
    Stalled,
}

impl Topic {
    pub(crate) fn name(self) -> String {
        match self {
            Self::Queue(id) => format!("queue/{id:x}"),
            Self::Account(id) => format!("key/{id:x}"),
            Self::Probe(id) => format!("probe/{id:x}"),
            Self::Description(id) => format!("models/{id:x}"),
            Self::WebSockets(id) => format!("websockets/{id:x}"),
            Self::Stalled => "stalled/0".to_owned(),
        }
    }

    /// Returns `None` for a name of a later version.
    pub(crate) fn of(name: &str) -> Option<Self> {
        let (kind, id) = name.split_once('/')?;
        let id = u64::from_str_radix(id, 16).ok()?;
        match kind {
            "queue" => Some(Self::Queue(id)),
            "key" => Some(Self::Account(id)),
            "probe" => Some(Self::Probe(id)),
            "models" => Some(Self::Description(id)),
            "websockets" => Some(Self::WebSockets(id)),
            "stalled" => Some(Self::Stalled),
            _ => None,
        }
    }
}

/// The registers of this gateway. The locks are held only for a change of a map, because the mesh thread takes them.
#[derive(Debug, Default)]
pub(crate) struct Registers {
    own: Mutex<Own>,
    /// Peers whose registers are not withdrawn yet, but out of date: they send nothing, or have [`Topic::Stalled`].
    silent: Mutex<BTreeSet<ReplicaId>>,
    stalled: Mutex<BTreeSet<ReplicaId>>,
}

#[derive(Debug, Default)]
struct Own {
    values: BTreeMap<Topic, Arc<[u8]>>,
    changed: BTreeSet<Topic>,
}

/// Returns the value of a register.
pub(crate) fn encode(value: &impl Serialize) -> Arc<[u8]> {
    rmp_serde::to_vec(value).expect("plain data").into()
}

impl Registers {
    /// Replaces or removes a register. Returns whether it has changed, so that the mesh thread should be woken.
    pub(crate) fn set(&self, topic: Topic, value: Option<Arc<[u8]>>) -> bool {
        let own = &mut *self.own.lock();
        let old = match &value {
            Some(value) => own.values.insert(topic, Arc::clone(value)),
            None => own.values.remove(&topic),
        };
        own.changed.extend((old != value).then_some(topic));
        old != value
    }

    /// Removes the registers whose topic no longer exists.
    pub(crate) fn retain(&self, exists: impl Fn(Topic) -> bool) {
        let own = &mut *self.own.lock();
        own.changed.extend(
            own.values
                .extract_if(.., |topic, _| !exists(*topic))
                .map(|(topic, _)| topic),
        );
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.own.lock().changed.is_empty()
    }

    /// Returns the registers that have changed since the last call.
    pub(crate) fn take_changes(&self) -> Vec<Register> {
        let own = &mut *self.own.lock();
        let register = |topic: Topic| Register {
            name: topic.name().into(),
            value: own.values.get(&topic).cloned().unwrap_or_default(),
        };
        std::mem::take(&mut own.changed)
            .into_iter()
            .map(register)
            .collect()
    }

    /// Prepares for a new node, which has neither registers nor peers.
    pub(crate) fn restart(&self) {
        self.stalled.lock().clear();
        let own = &mut *self.own.lock();
        own.changed.extend(own.values.keys());
    }

    /// Returns whether the registers of a peer describe the present.
    pub(crate) fn is_current(&self, peer: ReplicaId) -> bool {
        !self.silent.lock().contains(&peer) && !self.stalled.lock().contains(&peer)
    }

    /// Replaces the silent peers. Returns whether they have changed.
    pub(crate) fn set_silent(&self, peers: BTreeSet<ReplicaId>) -> bool {
        let silent = &mut *self.silent.lock();
        std::mem::replace(silent, peers) != *silent
    }

    pub(crate) fn set_stalled(&self, peer: ReplicaId, is_stalled: bool) {
        let mut stalled = self.stalled.lock();
        stalled.remove(&peer);
        stalled.extend(is_stalled.then_some(peer));
    }
}
