//! Maps the plan's worker indexes to the worker IDs that gateways use, and derives engine boot IDs.
//!
//! When a deployment replaces a worker, the new worker keeps the index but gets a new ID.

use std::collections::BTreeMap;

use covey_crdt::id::{BootId, WorkerId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A two-way mapping between worker indexes and current worker IDs.
#[derive(Debug)]
pub(crate) struct WorkerIds {
    seed: u64,
    ids: Vec<WorkerId>,
    numbers: BTreeMap<WorkerId, usize>,
    replaced: u64,
}

impl WorkerIds {
    pub(crate) fn new(workers: usize, seed: u64) -> Self {
        let ids: Vec<WorkerId> = (0..workers)
            .map(|index| worker_id(&format!("worker-{index}")))
            .collect();
        Self {
            seed,
            numbers: ids.iter().cloned().zip(0..).collect(),
            ids,
            replaced: 0,
        }
    }

    /// Returns a worker's current ID.
    pub(crate) fn get(&self, index: usize) -> WorkerId {
        self.ids[index].clone()
    }

    /// Returns a worker's index, or `None` if the worker was replaced.
    pub(crate) fn number(&self, worker: &WorkerId) -> Option<usize> {
        self.numbers.get(worker).copied()
    }

    /// Assigns a new ID to the worker at `index`, and returns the old ID.
    pub(crate) fn replace(&mut self, index: usize) -> WorkerId {
        self.replaced += 1;
        let new = worker_id(&format!("worker-{index}-{}", self.replaced));
        let old = std::mem::replace(&mut self.ids[index], new.clone());
        self.numbers.remove(&old);
        self.numbers.insert(new, index);
        old
    }

    /// Returns the boot ID of an engine process. Boot IDs are hashed so that gateways cannot rely on their order.
    pub(crate) fn boot_id(&self, worker: usize, process: u64) -> BootId {
        let hash = xxh3_64_with_seed(&(worker as u64).to_le_bytes(), self.seed ^ process);
        BootId::new(&format!("{hash:x}")).expect("the boot ID should be valid")
    }
}

fn worker_id(name: &str) -> WorkerId {
    WorkerId::new(name, 0).expect("the worker name should be valid")
}
