//! [`Services`]: the results of all lookups.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::lookup::FailedLookups;
use crate::config::{Addresses, Found, Service, SharedConfig};

/// The services of the configuration, as they were last found.
pub(crate) struct Services {
    pub(super) config: SharedConfig,
    pub(crate) found: Mutex<Found>,
    pub(super) found_changed: Notify,
    pub(crate) failed_lookups: Arc<FailedLookups>,
    /// Notified after a reload, so that the new services are looked up.
    pub(crate) reloaded: Notify,
}

impl Services {
    pub(crate) fn new(config: SharedConfig) -> Self {
        Self {
            config,
            found: Mutex::default(),
            found_changed: Notify::new(),
            failed_lookups: Arc::default(),
            reloaded: Notify::new(),
        }
    }

    /// Records the addresses of a service.
    pub(super) fn record(&self, service: &Service, addresses: Addresses) {
        let mut found = self.found.lock();
        if found.get(service) != Some(&addresses) {
            found.insert(service.clone(), addresses);
            self.found_changed.notify_one();
        }
    }
}
