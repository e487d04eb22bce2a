//! [`WorkerIds`]: the IDs under which gateways know the workers of a plan, and the boot IDs of their engines.

use std::collections::BTreeMap;

use covey_crdt::id::{BootId, WorkerId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maps the numbers of workers to their present IDs, and back.
#[derive(Debug)]
pub(super) struct WorkerIds {
    seed: u64,
    ids: Vec<WorkerId>,
    numbers: BTreeMap<WorkerId, usize>,
    replaced: u64,
}

impl WorkerIds {
    pub(super) fn new(workers: usize, seed: u64) -> Self {
        let ids: Vec<WorkerId> = (0..workers)
            .map(|nth| worker_id(&format!("worker-{nth}")))
            .collect();
        Self {
            seed,
            numbers: ids.iter().cloned().zip(0..).collect(),
            ids,
            replaced: 0,
        }
    }

    /// Returns the present ID of a worker.
    pub(super) fn get(&self, nth: usize) -> WorkerId {
        self.ids[nth].clone()
    }

    /// Returns the number of a worker, or `None` if it was replaced.
    pub(super) fn number(&self, worker: &WorkerId) -> Option<usize> {
        self.numbers.get(worker).copied()
    }

    /// Replaces a worker by one with a new address. Returns the ID of the old one.
    pub(super) fn replace(&mut self, nth: usize) -> WorkerId {
        self.replaced += 1;
        let new = worker_id(&format!("worker-{nth}-{}", self.replaced));
        let old = std::mem::replace(&mut self.ids[nth], new.clone());
        self.numbers.remove(&old);
        self.numbers.insert(new, nth);
        old
    }

    /// Returns the boot ID of an engine process. The order of boot IDs has no meaning.
    pub(super) fn boot_id(&self, worker: usize, process: u64) -> BootId {
        let hash = xxh3_64_with_seed(&(worker as u64).to_le_bytes(), self.seed ^ process);
        BootId::new(&format!("{hash:x}")).expect("a valid boot ID")
    }
}

fn worker_id(name: &str) -> WorkerId {
    WorkerId::new(name, 0).expect("a valid name")
}
