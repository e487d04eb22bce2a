//! [`Registers`] holds the soft state that this gateway publishes to its peers, and tracks whose state is current.
//!
//! A *register* is a small value with a [`Topic`] and a single writer. The mesh sends only changes, and withdraws a
//! gateway's registers when that gateway is no longer live. Values are encoded as MessagePack, and a value that cannot
//! be decoded is treated as absent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use covey_mesh::input::Register;
use covey_mesh::limits::REGISTER_BYTES_MAX;
use parking_lot::Mutex;
use serde::Serialize;

/// The largest register value in bytes, which leaves space for the register's name.
pub(crate) const VALUE_BYTES_MAX: usize = REGISTER_BYTES_MAX - 32;

/// What a register describes. The IDs are hashes that are the same on all gateways.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    /// The requests at the head of a pool's queue.
    Queue(u64),
    /// A tenant's usage report.
    Account(u64),
    /// A tenant's usage at gateways that have left, or that some peers cannot reach.
    RelayedUsage(u64),
    /// Asks all peers to repeat their usage reports. Present for a few seconds after a peer becomes reachable.
    UsageRequest,
    /// A worker's health and metrics, from one of the gateways that probe it.
    Probe(u64),
    /// The models that a worker serves.
    Description(u64),
    /// The number of open WebSocket sessions at a worker. They do not count as load, but engines report them as
    /// requests.
    WebSockets(u64),
    /// Present while the gateway's mesh thread is running but its other tasks are stalled.
    Stalled,
    /// The gateway's settings, which its peers compare with their own.
    Settings,
}

impl Topic {
    /// Returns the register name that is sent to peers.
    pub(crate) fn name(self) -> String {
        match self {
            Self::Queue(id) => format!("queue/{id:x}"),
            Self::Account(id) => format!("key/{id:x}"),
            Self::RelayedUsage(id) => format!("relayed-usage/{id:x}"),
            Self::UsageRequest => "usage-request/0".to_owned(),
            Self::Probe(id) => format!("probe/{id:x}"),
            Self::Description(id) => format!("models/{id:x}"),
            Self::WebSockets(id) => format!("websockets/{id:x}"),
            Self::Stalled => "stalled/0".to_owned(),
            Self::Settings => "settings/0".to_owned(),
        }
    }

    /// Parses a register name. Returns `None` for unknown names, which may come from a newer version.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (kind, id) = name.split_once('/')?;
        let id = u64::from_str_radix(id, 16).ok()?;

        match kind {
            "queue" => Some(Self::Queue(id)),
            "key" => Some(Self::Account(id)),
            "relayed-usage" => Some(Self::RelayedUsage(id)),
            "usage-request" => Some(Self::UsageRequest),
            "probe" => Some(Self::Probe(id)),
            "models" => Some(Self::Description(id)),
            "websockets" => Some(Self::WebSockets(id)),
            "stalled" => Some(Self::Stalled),
            "settings" => Some(Self::Settings),
            _ => None,
        }
    }
}

/// This gateway's registers. The mesh thread takes these locks too, so they are held only briefly.
#[derive(Debug, Default)]
pub(crate) struct Registers {
    local: Mutex<LocalRegisters>,
    /// Peers that stopped sending. Their registers are out of date, but not withdrawn yet.
    silent: Mutex<BTreeSet<ReplicaId>>,
    /// Peers that publish [`Topic::Stalled`]. Their registers are out of date too.
    stalled: Mutex<BTreeSet<ReplicaId>>,
}

#[derive(Debug, Default)]
struct LocalRegisters {
    values: BTreeMap<Topic, Arc<[u8]>>,
    /// The topics that still have to be handed to the mesh.
    changed: BTreeSet<Topic>,
}

/// Encodes a register value.
pub(crate) fn encode(value: &impl Serialize) -> Arc<[u8]> {
    rmp_serde::to_vec(value)
        .expect("a register value should serialize to MessagePack")
        .into()
}

impl Registers {
    /// Replaces or removes a register. Returns whether it changed, in which case the mesh thread should be woken.
    pub(crate) fn set(&self, topic: Topic, value: Option<Arc<[u8]>>) -> bool {
        let local = &mut *self.local.lock();
        let old = match &value {
            Some(value) => local.values.insert(topic, Arc::clone(value)),
            None => local.values.remove(&topic),
        };

        let is_changed = old != value;
        if is_changed {
            local.changed.insert(topic);
        }
        is_changed
    }

    /// Removes the registers whose topic no longer exists.
    pub(crate) fn retain(&self, exists: impl Fn(Topic) -> bool) {
        let local = &mut *self.local.lock();
        for (topic, _) in local.values.extract_if(.., |topic, _| !exists(*topic)) {
            local.changed.insert(topic);
        }
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.local.lock().changed.is_empty()
    }

    /// Returns the registers that changed since the last call. A removed register has an empty value.
    pub(crate) fn take_changes(&self) -> Vec<Register> {
        let local = &mut *self.local.lock();

        std::mem::take(&mut local.changed)
            .into_iter()
            .map(|topic| Register {
                name: topic.name().into(),
                value: local.values.get(&topic).cloned().unwrap_or_default(),
            })
            .collect()
    }

    /// Marks all registers for republishing, because a restarted mesh node has neither registers nor peers.
    pub(crate) fn restart(&self) {
        self.stalled.lock().clear();
        let local = &mut *self.local.lock();
        local.changed.extend(local.values.keys());
    }

    /// Returns whether a peer's registers are up to date.
    pub(crate) fn is_current(&self, peer: ReplicaId) -> bool {
        !self.silent.lock().contains(&peer) && !self.stalled.lock().contains(&peer)
    }

    /// Replaces the set of silent peers, and returns whether it changed.
    pub(crate) fn set_silent(&self, peers: BTreeSet<ReplicaId>) -> bool {
        let silent = &mut *self.silent.lock();
        let is_changed = *silent != peers;
        *silent = peers;
        is_changed
    }

    pub(crate) fn set_stalled(&self, peer: ReplicaId, is_stalled: bool) {
        let mut stalled = self.stalled.lock();
        if is_stalled {
            stalled.insert(peer);
        } else {
            stalled.remove(&peer);
        }
    }
}
