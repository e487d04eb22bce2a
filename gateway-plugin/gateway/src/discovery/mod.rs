//! Service discovery: keeps the worker list in sync with DNS and Kubernetes.
//!
//! ```text
//! dns, kubernetes (one task per service) ──record──▶ Services ──apply_discovered──▶ Covey::reconfigure
//! ```
//! If a lookup fails, the last known addresses are kept, and health checks decide which workers are used. When a worker
//! disappears from its own zone, the record of what it has cached is kept for a minute, and for as long as another gateway lists the
//! worker. A worker that is not ready also keeps this record, but receives no requests.

mod dns;
#[cfg(feature = "kubernetes")]
mod kubernetes;
mod lookup;
mod services;
mod targets;

pub(crate) use services::Services;

use std::sync::Arc;
use std::time::Duration;

use covey::internal::supervise;
use tokio::sync::Notify;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;
use tracing::warn;

use crate::config::{ConfigError, Discovery, Service};

/// How long changes are batched before they are applied. A rollout changes many workers in quick succession.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// Runs one lookup task per service until aborted, and calls `apply_discovered` whenever addresses change.
pub(crate) async fn watch(
    services: Arc<Services>,
    apply_discovered: impl Fn() -> Result<(), ConfigError> + Clone + Send + 'static,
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

        // A reload may have interrupted the previous iteration before it applied a change.
        services.found_changed.notify_one();
        tokio::select! {
            () = apply_changes(&services.found_changed, apply_discovered.clone()) => {}
            // A reload may have changed the services, so restart all lookups.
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
        Discovery::Endpoints | Discovery::Pool => {
            unreachable!("validation rejects Kubernetes discovery without the `kubernetes` feature")
        }
    }
}

/// Calls `apply_discovered` after each batch of changes. Never returns.
async fn apply_changes(
    changed: &Notify,
    apply_discovered: impl Fn() -> Result<(), ConfigError> + Clone + Send + 'static,
) {
    loop {
        changed.notified().await;
        sleep(BATCH_DELAY).await;

        // Applying the changes can take seconds, so keep it off the async threads.
        match spawn_blocking(apply_discovered.clone()).await {
            Ok(Err(error)) => warn!("the discovered workers cannot be used: {error}"),
            // The supervisor restarts discovery, which applies the addresses again.
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Ok(Ok(())) | Err(_) => {}
        }
    }
}
