//! [`Host`]: the interface between the driver of a node and the program that uses the mesh.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::{ReplicaId, WorkerId};

use crate::input::{Load, PendingHashes, Register};
use crate::output::Output;

/// The gateway's components on the mesh thread: writer of the read index, load registers, metrics.
///
/// Calls must not block. A call that stalls or panics stalls or panics the mesh thread (I11).
pub trait Host {
    /// Handles an output of the node. A host ignores [`Output::Send`], [`Output::Close`] and [`Output::NewReplicaId`],
    /// which the driver carries out.
    fn on(&mut self, output: Output);

    /// Publishes the changes of this turn to readers. Returns the delay after which it must be called again even if
    /// nothing changes, or `None`.
    fn publish(&mut self) -> Option<Duration> {
        None
    }

    /// Appends this gateway's load per worker: at least all workers with a load that is not zero.
    fn sample_load(&self, _out: &mut Vec<(WorkerId, Load)>) {}

    /// Returns this gateway's pending prompts at all workers that have any. It is called after [`Self::sample_load`].
    fn sample_pending(&self) -> Vec<(WorkerId, PendingHashes)> {
        Vec::new()
    }

    /// Returns the named registers of this gateway that have changed since the last call; at first, all of them.
    /// It is called after [`Self::sample_load`].
    fn sample_registers(&self) -> Vec<Register> {
        Vec::new()
    }

    /// Sets the replica ID of the gateway. It is called when the node takes a new replica ID and keeps the host.
    fn replica_id_changed(&mut self, _replica_id: ReplicaId) {}
}

/// Creates the host for a mesh thread. The node starts with the given replica ID. It is called on that thread. The host
/// of the previous thread must not publish after this call.
pub type MakeHost = Arc<dyn Fn(ReplicaId) -> Box<dyn Host> + Send + Sync>;

/// A host that ignores all outputs and has no load, for a replica that nothing reads.
#[derive(Clone, Copy, Debug)]
pub struct NoHost;

impl Host for NoHost {
    fn on(&mut self, _: Output) {}
}
