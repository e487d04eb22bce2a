//! Tracks which service discovery tasks are failing. A failure is shown as an incident until the task next succeeds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::config::Service;

/// The errors of all running lookups.
#[derive(Debug, Default)]
pub(crate) struct FailedLookups {
    errors: Mutex<BTreeMap<u64, (Service, String)>>,
    next_id: AtomicU64,
}

impl FailedLookups {
    /// Returns one error for each service that is currently failing.
    pub(crate) fn current(&self) -> BTreeMap<Service, String> {
        self.errors.lock().values().cloned().collect()
    }

    /// Registers a lookup. A service can have several, such as one for an InferencePool and one for its pods.
    pub(super) fn start(self: &Arc<Self>, service: &Service) -> Lookup {
        Lookup {
            all: Arc::clone(self),
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            service: service.clone(),
        }
    }
}

/// The handle through which a discovery task reports its status. Dropping it clears any failure.
pub(super) struct Lookup {
    all: Arc<FailedLookups>,
    id: u64,
    service: Service,
}

impl Lookup {
    /// Records a failure.
    pub(super) fn fail(&self, error: String) {
        let failure = (self.service.clone(), error);
        self.all.errors.lock().insert(self.id, failure);
    }

    /// Clears any recorded failure.
    pub(super) fn succeed(&self) {
        self.all.errors.lock().remove(&self.id);
    }
}

impl Drop for Lookup {
    fn drop(&mut self) {
        self.succeed();
    }
}
