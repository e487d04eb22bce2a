//! Updates the workers when the services in the configuration have other addresses.
//!
//! ```text
//! dns, kubernetes (one task for each service) ──record──▶ Services ──use_found──▶ Covey::reconfigure
//! ```
//! If a lookup fails, the last addresses stay, and health checks determine which workers are used. The coverage of a
//! worker that disappears stays for a minute, and for as long as another gateway lists it. A worker that is not ready
//! gets no requests, and keeps its coverage.

mod dns;
#[cfg(feature = "kubernetes")]
mod kubernetes;
mod lookup;
mod services;

pub(crate) use services::Services;

use std::sync::Arc;
use std::time::Duration;

use covey::internal::supervise;
use tokio::sync::Notify;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;
use tracing::warn;

use crate::config::{ConfigError, Discovery, Service};

/// Time in which changes are collected. During a deployment, many workers change.
const COLLECT: Duration = Duration::from_millis(100);

/// Looks up all services until the task is aborted. It calls `use_found` after their addresses have changed.
pub(crate) async fn watch(
    services: Arc<Services>,
    use_found: impl Fn() -> Result<(), ConfigError> + Clone + Send + 'static,
) {
    loop {
        let mut lookups = JoinSet::new();
        for service in services.config.load_full().workers.services() {
            let service = service.clone();
            let services = Arc::clone(&services);
            lookups.spawn(supervise("service lookup", move || {
                watch_service(Arc::clone(&services), service.clone())
            }));
        }
        // An earlier notification may have been lost with the previous round.
        services.found_changed.notify_one();
        tokio::select! {
            () = use_changes(&services.found_changed, use_found.clone()) => {}
            // There can be other services.
            () = services.reloaded.notified() => {}
        }
    }
}

async fn watch_service(services: Arc<Services>, service: Service) {
    match service.discovery {
        Discovery::Dns | Discovery::Srv => dns::watch(services, service).await,
        #[cfg(feature = "kubernetes")]
        Discovery::Endpoints | Discovery::Pool => kubernetes::watch(services, service).await,
        #[cfg(not(feature = "kubernetes"))]
        Discovery::Endpoints | Discovery::Pool => unreachable!("the configuration was checked"),
    }
}

async fn use_changes(
    changed: &Notify,
    use_found: impl Fn() -> Result<(), ConfigError> + Clone + Send + 'static,
) {
    loop {
        changed.notified().await;
        sleep(COLLECT).await;
        // It can take seconds.
        match spawn_blocking(use_found.clone()).await {
            Ok(Err(error)) => warn!("the workers that were found cannot be used: {error}"),
            // The supervisor restarts discovery, which applies the addresses again.
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Ok(Ok(())) | Err(_) => {}
        }
    }
}
