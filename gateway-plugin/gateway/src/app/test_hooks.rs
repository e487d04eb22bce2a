//! Faults of the mesh thread for tests with real processes, which show that requests are not affected (I11).
//!
//! Only a gateway with the hidden flag `--test-hooks` has them. This flag requires a loopback address for the admin port. The faults occur
//! in the host: it runs on the mesh thread, so for the watchdog they are faults of the node.
//!
//! Not here: the routes (`admin`), the detection and the restart (the driver's watchdog).

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use covey_crdt::change::Change;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::input::{Load, PendingHashes};
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::net::{Host, MakeHost};
use covey_mesh::output::FeedCommand;
use tracing::warn;

/// Duration of a stall. It is longer than the watchdog waits, so that the stalled thread still exists when the new replica ID runs.
const STALL: Duration = Duration::from_secs(6);

/// A fault of the mesh thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum MeshFault {
    /// The next turn panics.
    Panic = 1,
    /// The next turn takes six seconds.
    Stall = 2,
}

/// The test hooks of a gateway.
#[derive(Clone, Debug, Default)]
pub(crate) struct TestHooks(Arc<AtomicU8>);

impl TestHooks {
    /// Causes a fault in the next turn of the mesh thread, once.
    pub(crate) fn inject(&self, fault: MeshFault) {
        self.0.store(fault as u8, Ordering::Release);
    }

    /// Wraps the hosts so that they execute injected faults.
    pub(crate) fn wrap(&self, inner: MakeHost) -> MakeHost {
        let hooks = self.clone();
        Arc::new(move |replica_id| {
            Box::new(FaultyHost {
                inner: inner(replica_id),
                hooks: hooks.clone(),
            })
        })
    }

    fn take(&self) -> Option<MeshFault> {
        match self.0.swap(0, Ordering::AcqRel) {
            1 => Some(MeshFault::Panic),
            2 => Some(MeshFault::Stall),
            _ => None,
        }
    }
}

struct FaultyHost {
    inner: Box<dyn Host>,
    hooks: TestHooks,
}

impl Host for FaultyHost {
    fn changed(&mut self, change: Change) {
        self.inner.changed(change);
    }

    fn load(&mut self, replica_id: ReplicaId, worker: &WorkerId, load: Option<Load>) {
        self.inner.load(replica_id, worker, load);
    }

    fn pending(&mut self, replica_id: ReplicaId, worker: &WorkerId, hashes: PendingHashes) {
        self.inner.pending(replica_id, worker, hashes);
    }

    fn record_event(&mut self, event: &MeshEvent) {
        self.inner.record_event(event);
    }

    fn feed(&mut self, command: FeedCommand) {
        self.inner.feed(command);
    }

    fn publish(&mut self) -> Option<Duration> {
        match self.hooks.take() {
            Some(MeshFault::Panic) => panic!("requested by a test hook"),
            Some(MeshFault::Stall) => {
                warn!("a test hook stalls the mesh thread");
                std::thread::sleep(STALL);
            }
            None => {}
        }
        self.inner.publish()
    }

    fn sample_load(&mut self, out: &mut Vec<(WorkerId, Load)>) {
        self.inner.sample_load(out);
    }

    fn sample_pending(&mut self) -> Vec<(WorkerId, PendingHashes)> {
        self.inner.sample_pending()
    }

    fn replica_id_changed(&mut self, replica_id: ReplicaId) {
        self.inner.replica_id_changed(replica_id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_occurs_in_one_turn_only() {
        let hooks = TestHooks::default();
        assert_eq!(hooks.take(), None);
        hooks.inject(MeshFault::Stall);
        hooks.inject(MeshFault::Panic);
        assert_eq!((hooks.take(), hooks.take()), (Some(MeshFault::Panic), None));
    }
}
