//! [`Host`]: the interface between a node's driver and the program that uses the mesh.
//!
//! The driver runs the node on a dedicated *mesh thread*. It passes the node's outputs to the host, and periodically
//! samples the host's load so that it can be sent to peers.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::{ReplicaId, WorkerId};

use crate::input::{Load, PendingHashes, Register};
use crate::output::Output;

/// The parts of a gateway that run on the mesh thread: the routing index writer, load sampling and metrics.
///
/// Implementations must not block. A method that stalls or panics takes the mesh thread with it, although the gateway
/// keeps serving requests (I11).
pub trait Host {
    /// Handles an output from the node.
    ///
    /// The driver carries out [`Output::Send`], [`Output::Close`] and [`Output::NewReplicaId`], so hosts should ignore
    /// them.
    fn on(&mut self, output: Output);

    /// Makes the changes received so far visible to readers.
    ///
    /// Returns a delay if the driver should call this method again even when there are no further changes.
    fn publish(&mut self) -> Option<Duration> {
        None
    }

    /// Appends this gateway's load on each worker. Workers with no load may be omitted.
    fn sample_load(&self, _out: &mut Vec<(WorkerId, Load)>) {}

    /// Returns the prompts of this gateway's in-flight requests, grouped by worker. Called after [`Self::sample_load`].
    fn sample_pending(&self) -> Vec<(WorkerId, PendingHashes)> {
        Vec::new()
    }

    /// Returns the named registers that changed since the last call, or all of them on the first call. Called after
    /// [`Self::sample_load`].
    fn sample_registers(&self) -> Vec<Register> {
        Vec::new()
    }

    /// Notifies the host that the node switched to a new replica ID.
    fn replica_id_changed(&mut self, _replica_id: ReplicaId) {}
}

/// Creates the host for a new mesh thread, given the node's initial replica ID.
///
/// Runs on the new thread. Once it has been called, the previous thread's host must stop publishing.
pub type MakeHost = Arc<dyn Fn(ReplicaId) -> Box<dyn Host> + Send + Sync>;

/// A host that ignores all outputs and reports no load. Useful when nothing reads the replica.
#[derive(Clone, Copy, Debug)]
pub struct NoHost;

impl Host for NoHost {
    fn on(&mut self, _: Output) {}
}
