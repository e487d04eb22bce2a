//! [`Lookup`]: the result of the last attempt of a task that looks up a service. A failure is an incident until the next success.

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
    /// Returns one error for each service whose lookup fails.
    pub(crate) fn current(&self) -> BTreeMap<Service, String> {
        self.errors.lock().values().cloned().collect()
    }

    /// Starts a lookup. A service can have several, such as those of an InferencePool and of its pods.
    pub(super) fn start(self: &Arc<Self>, service: &Service) -> Lookup {
        Lookup {
            all: Arc::clone(self),
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            service: service.clone(),
        }
    }
}

/// A repeated lookup. Dropping it ends its failure.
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

    /// Ends a failure.
    pub(super) fn succeed(&self) {
        self.all.errors.lock().remove(&self.id);
    }
}

impl Drop for Lookup {
    fn drop(&mut self) {
        self.succeed();
    }
}
