//! [`Sink`] receives a router's ops. A gateway passes them to its mesh thread, while tests and the simulator collect
//! them in a list.

use std::time::Duration;

use covey_mesh::input::Local;

/// Receives ops from request threads. The methods must not block. Closures implement this trait too.
pub trait Sink: Send + Sync {
    /// Submits an op. Returns `false` if it was dropped, because the queue is full.
    fn submit(&self, op: Local) -> bool;

    /// Reports that the load of this gateway has changed.
    fn load_changed(&self) {}

    /// Returns whether the replica is joining, so that the index is empty or partial.
    fn is_joining(&self) -> bool {
        false
    }

    /// Returns the time since the mesh thread last ran. The view is stale after [`VIEW_AGE_MAX`](super::VIEW_AGE_MAX).
    fn idle_for(&self) -> Duration {
        Duration::ZERO
    }

    /// Runs work that takes milliseconds to create an op, on another thread if possible. A busy sink may drop the work.
    fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

impl<F: Fn(Local) -> bool + Send + Sync> Sink for F {
    fn submit(&self, op: Local) -> bool {
        self(op)
    }
}
