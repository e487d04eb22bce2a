//! [`Sink`]: the receiver of a router's ops. It is the mesh thread, or a list in tests and in the simulator.

use std::time::Duration;

use covey_mesh::input::Local;

/// Receives ops from request threads. The methods must not block. A function is a sink.
pub trait Sink: Send + Sync {
    /// Submits an op. Returns `false` if it was dropped, because the queue is full.
    fn submit(&self, op: Local) -> bool;

    /// Reports that the load of this gateway has changed.
    fn load_changed(&self) {}

    /// Returns whether the replica is joining, so that the index is empty or partial.
    fn is_joining(&self) -> bool {
        false
    }

    /// Returns the time since the last turn of the mesh thread. The view is stale after
    /// [`VIEW_AGE_MAX`](super::VIEW_AGE_MAX).
    fn idle_for(&self) -> Duration {
        Duration::ZERO
    }

    /// Runs work that creates an op and takes milliseconds, if possible on another thread. It can be dropped.
    fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

impl<F: Fn(Local) -> bool + Send + Sync> Sink for F {
    fn submit(&self, op: Local) -> bool {
        self(op)
    }
}
