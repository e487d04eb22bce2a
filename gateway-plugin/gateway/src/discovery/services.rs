//! [`Services`]: the state that service discovery tasks share with the rest of the gateway.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use covey_router::Router;
use covey_router::workers::Ineligible;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::lookup::FailedLookups;
use crate::config::{Addresses, Found, Service, SharedConfig, endpoint};

/// The latest addresses and lookup errors of all configured services.
pub(crate) struct Services {
    pub(super) config: SharedConfig,
    router: Arc<Router>,
    pub(crate) found: Mutex<Found>,
    /// The URLs of the discovered engines that are unused, because the gateway has reached the limit of workers.
    pub(crate) excess: Mutex<Vec<String>>,
    pub(super) found_changed: Notify,
    pub(crate) failed_lookups: Arc<FailedLookups>,
    /// Notified after a reload, so that the new services are looked up.
    pub(crate) reloaded: Notify,
}

impl Services {
    pub(crate) fn new(config: SharedConfig, router: Arc<Router>) -> Self {
        Self {
            config,
            router,
            found: Mutex::default(),
            excess: Mutex::default(),
            found_changed: Notify::new(),
            failed_lookups: Arc::default(),
            reloaded: Notify::new(),
        }
    }

    /// Returns the addresses of the workers that are down, or that an operator has taken out of service.
    pub(super) fn unavailable_addresses(&self) -> BTreeSet<SocketAddr> {
        let fleet = self.router.fleet_snapshot();
        let unavailable = fleet.workers().filter(|worker| {
            // Discovery itself drains a backup through its settings.
            let is_withdrawn = !worker.spec().is_drained
                && matches!(
                    self.router.eligibility(worker),
                    Err(Ineligible::Drained | Ineligible::Disabled)
                );
            is_withdrawn || worker.health().is_down()
        });
        unavailable
            .filter_map(|worker| endpoint(&worker.spec().url))
            .collect()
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
