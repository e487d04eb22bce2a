//! Updates the workers when the services in the configuration have other addresses.
//!
//! ```text
//! dns, kubernetes (one task for each service) ──found──▶ Gateway::found ──use_found──▶ Covey::reconfigure
//! ```
//! If a lookup fails, the last addresses stay, and health checks determine which workers are used. The coverage of a worker that
//! disappears stays for a minute, and for as long as another gateway lists it. A worker that is not ready gets no requests, and keeps its
//! coverage.
//!
//! Not here: the services in the configuration (`config::discovery`).

mod dns;
#[cfg(feature = "kubernetes")]
mod kubernetes;
mod lookup;

pub(crate) use lookup::FailedLookups;

use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::app::gateway::Gateway;
use crate::config::{Addresses, ConfigError, Discovery, Service};

/// Time in which changes are collected. During a deployment, many workers change.
const COLLECT: Duration = Duration::from_millis(100);

/// Looks up all services until the task is aborted.
pub(crate) async fn watch(gateway: Arc<Gateway>) {
    loop {
        let mut lookups = JoinSet::new();
        for service in gateway.config().workers.services().cloned() {
            let gateway = Arc::clone(&gateway);
            match service.discovery {
                Discovery::Dns | Discovery::Srv => lookups.spawn(dns::watch(gateway, service)),
                #[cfg(feature = "kubernetes")]
                Discovery::Endpoints | Discovery::Pool => {
                    lookups.spawn(kubernetes::watch(gateway, service))
                }
                #[cfg(not(feature = "kubernetes"))]
                Discovery::Endpoints | Discovery::Pool => {
                    unreachable!("the configuration was checked")
                }
            };
        }
        // An earlier notification may have been lost with the previous round.
        gateway.found_changed.notify_one();
        tokio::select! {
            () = use_changes(&gateway) => {}
            // There can be other services.
            () = gateway.reloaded.notified() => {}
        }
    }
}

async fn use_changes(gateway: &Arc<Gateway>) {
    loop {
        gateway.found_changed.notified().await;
        sleep(COLLECT).await;
        let gateway = Arc::clone(gateway);
        // It can take seconds.
        if let Ok(Err(error)) = spawn_blocking(move || gateway.use_found()).await {
            warn!("the workers that were found cannot be used: {error}");
        }
    }
}

impl Gateway {
    /// Records the addresses of a service.
    fn found(&self, service: &Service, addresses: Addresses) {
        let mut found = self.found.lock();
        if found.get(service) != Some(&addresses) {
            found.insert(service.clone(), addresses);
            self.found_changed.notify_one();
        }
    }

    /// Uses the addresses of the services. Nothing happens if the workers are the same.
    fn use_found(&self) -> Result<(), ConfigError> {
        let _lock = self.reloading.lock();
        let config = self.config();
        let found = self.found.lock().clone();
        let workers = config.workers.replacing(&config.covey, &found)?;
        if workers != config.covey.workers {
            let (count, drained) = (
                workers.len(),
                workers.iter().filter(|worker| worker.is_drained).count(),
            );
            let covey = covey::Config {
                workers,
                ..config.covey.clone()
            };
            self.covey()
                .reconfigure(covey.clone())
                .map_err(|error| ConfigError::new("workers", error))?;
            self.config.store(Arc::new(crate::config::Config {
                covey,
                ..(*config).clone()
            }));
            info!(
                workers = count,
                not_ready = drained,
                "the workers have changed"
            );
        }
        Ok(())
    }
}
