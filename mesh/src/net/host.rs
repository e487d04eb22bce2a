//! Interface between the driver and the gateway, on the mesh thread.
//!
//! Not here: the loop that calls it (`driver`).

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::change::Change;
use covey_crdt::id::{ReplicaId, WorkerId};

use crate::input::{Load, PendingHashes};
use crate::observe::mesh_event::MeshEvent;
use crate::output::FeedCommand;

/// The gateway's components on the mesh thread: writer of the read index, load registers, metrics.
///
/// Calls must not block. A call that stalls or panics stalls or panics the mesh thread (I11).
pub trait Host {
    /// Applies a change of the replica.
    fn changed(&mut self, change: Change);
    /// Sets the load of a gateway on a worker; `None` if the gateway is not live.
    fn load(&mut self, replica_id: ReplicaId, worker: &WorkerId, load: Option<Load>);
    /// Sets the pending prompts of a gateway at a worker. They are sorted, and empty if the gateway is not live.
    fn pending(&mut self, replica_id: ReplicaId, worker: &WorkerId, hashes: PendingHashes);
    /// Records an observation of the node.
    fn record_event(&mut self, event: &MeshEvent);
    /// Carries out a command for the component that reads engine events.
    fn feed(&mut self, command: FeedCommand);
    /// Publishes the changes of this turn to readers. Returns the delay after which it must be called again even if
    /// nothing changes, or `None`.
    fn publish(&mut self) -> Option<Duration>;
    /// Appends this gateway's load per worker to `out`: at least all workers with a load that is not zero.
    fn sample_load(&mut self, out: &mut Vec<(WorkerId, Load)>);
    /// Returns this gateway's pending prompts at all workers that have any. It is called together with [`Self::sample_load`].
    fn sample_pending(&mut self) -> Vec<(WorkerId, PendingHashes)>;
    /// Sets the replica ID of the gateway. It is called when the node takes a new replica ID and keeps the host.
    fn replica_id_changed(&mut self, replica_id: ReplicaId);
}

/// Creates the host for a mesh thread. The node starts with the given replica ID. It is called on that thread. The host of
/// the previous thread must not publish after this call.
pub type MakeHost = Arc<dyn Fn(ReplicaId) -> Box<dyn Host> + Send + Sync>;

/// A host that ignores all outputs and has no load, for a replica that nothing reads.
#[derive(Clone, Copy, Debug)]
pub struct NoHost;

impl Host for NoHost {
    fn changed(&mut self, _: Change) {}

    fn load(&mut self, _: ReplicaId, _: &WorkerId, _: Option<Load>) {}

    fn pending(&mut self, _: ReplicaId, _: &WorkerId, _: PendingHashes) {}

    fn record_event(&mut self, _: &MeshEvent) {}

    fn feed(&mut self, _: FeedCommand) {}

    fn publish(&mut self) -> Option<Duration> {
        None
    }

    fn sample_load(&mut self, _: &mut Vec<(WorkerId, Load)>) {}

    fn sample_pending(&mut self) -> Vec<(WorkerId, PendingHashes)> {
        Vec::new()
    }

    fn replica_id_changed(&mut self, _: ReplicaId) {}
}
