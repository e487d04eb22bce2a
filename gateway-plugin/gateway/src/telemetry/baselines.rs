//! [`BaselineExchange`] passes baselines between the task that builds snapshots and the tasks that talk to peers.

use covey_status::{Baseline, Scope, SnapshotBuilder};
use parking_lot::Mutex;

/// How many baselines are offered to peers.
const BASELINES_MAX: usize = 128;

/// The usual failure rates according to this gateway, and those that have arrived from peers.
#[derive(Debug, Default)]
pub(crate) struct BaselineExchange {
    pub(crate) current: Mutex<Vec<(Scope, Baseline)>>,
    pub(crate) received: Mutex<Vec<(Scope, Baseline)>>,
}

impl BaselineExchange {
    /// Gives the builder the baselines that have arrived from peers, and takes a copy of its own.
    pub(crate) fn synchronize(&self, builder: &mut SnapshotBuilder) {
        builder.import_baselines(std::mem::take(&mut self.received.lock()));
        *self.current.lock() = builder.export_baselines(BASELINES_MAX);
    }
}
