//! Interface to the receiver of local ops: the mesh, or a list in tests and in the simulator.
//!
//! Not here: their effects (`covey-mesh`).

use std::time::Duration;

use covey_mesh::input::Local;

/// Receives local ops from request threads. The methods must not block. A function is a sink.
pub trait Sink: Send + Sync {
    /// Submits an op. Returns `false` if it was dropped, because the queue is full.
    fn submit(&self, local: Local) -> bool;

    /// The load of this gateway has changed.
    fn load_changed(&self) {}

    /// Returns whether the replica is joining, so that the index is empty or partial.
    fn is_joining(&self) -> bool {
        false
    }

    /// Returns the time since the last turn of the mesh thread. The view is stale after
    /// [`VIEW_AGE_MAX`](super::view::VIEW_AGE_MAX).
    fn silent_for(&self) -> Duration {
        Duration::ZERO
    }
}

impl<F: Fn(Local) -> bool + Send + Sync> Sink for F {
    fn submit(&self, local: Local) -> bool {
        self(local)
    }
}

#[cfg(feature = "net")]
impl Sink for covey_mesh::net::Mesh {
    fn submit(&self, local: Local) -> bool {
        Self::submit(self, local)
    }

    fn load_changed(&self) {
        Self::load_changed(self);
    }

    fn is_joining(&self) -> bool {
        self.condition().phase == covey_mesh::status::Phase::Joining
    }

    fn silent_for(&self) -> Duration {
        Self::silent_for(self)
    }
}
