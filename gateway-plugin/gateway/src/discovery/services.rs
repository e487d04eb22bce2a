//! [`Services`]: the state that service discovery tasks share with the rest of the gateway.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::lookup::FailedLookups;
use crate::config::{Addresses, Found, Service, SharedConfig};

/// The latest addresses and lookup errors of all configured services.
pub(crate) struct Services {
    pub(super) config: SharedConfig,
    pub(crate) found: Mutex<Found>,
    /// The URLs of the discovered engines that are unused, because the gateway has reached the limit of workers.
    pub(crate) excess: Mutex<Vec<String>>,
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
            excess: Mutex::default(),
            found_changed: Notify::new(),
            failed_lookups: Arc::default(),
            reloaded: Notify::new(),
        }
    }

    /// Stores a service's addresses, and signals `found_changed` if they differ from the previous ones.
    pub(super) fn record(&self, service: &Service, addresses: Addresses) {
        let mut found = self.found.lock();
        if found.get(service) != Some(&addresses) {
            found.insert(service.clone(), addresses);
            self.found_changed.notify_one();
        }
    }
}
