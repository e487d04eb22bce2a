//! [`Gateway`]: all parts of a running gateway, for the admin port and its reports.
//!
//! No part imports this module. Each one gets the other parts that it needs.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use covey::Covey;
use covey_mesh::status::Status;
use covey_mesh_net::Mesh;
use covey_router::Router;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::config::{Config, ConfigError, ConfigSource};
use crate::discovery::Services;
use crate::http::budgets::Budgets;
use crate::http::keys::Keys;
use crate::lifecycle::{Lifecycle, Readiness};
use crate::proxy::frontend::Frontend;
use crate::proxy::readers::Readers;
use crate::proxy::upstream::Upstream;
use crate::reload::{Reloader, Rotation};
use crate::telemetry::record::Telemetry;
use crate::telemetry::{Counters, Decisions};

/// Timeout for requesting the current status from the mesh thread.
const STATUS_TIMEOUT: Duration = Duration::from_millis(100);

/// A running gateway.
pub struct Gateway {
    covey: Arc<Covey>,
    pub(crate) frontend: Arc<Frontend>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) reloader: Arc<Reloader>,
    pub(crate) services: Arc<Services>,
    pub(crate) telemetry: Arc<Telemetry>,
}

impl Gateway {
    pub(crate) fn new(first: Config, source: ConfigSource, covey: Arc<Covey>) -> Self {
        let first = Arc::new(first);
        let config = Arc::new(ArcSwap::new(Arc::clone(&first)));
        let (keys, budgets) = (Arc::new(Keys::default()), Arc::new(Budgets::new(&first)));
        keys.replace(&first.keys);
        let lifecycle = Arc::new(Lifecycle::new(Arc::clone(&covey)));
        let services = Arc::new(Services::new(Arc::clone(&config)));
        let telemetry = Arc::new(Telemetry::new(&first));
        let frontend = Arc::new(Frontend {
            config: Arc::clone(&config),
            router: Arc::clone(covey.router()),
            lifecycle: Arc::clone(&lifecycle),
            keys: Arc::clone(&keys),
            budgets: Arc::clone(&budgets),
            telemetry: Arc::clone(&telemetry),
            upstream: Arc::new(Upstream::new(first.covey.connect_timeout)),
            readers: Readers::default(),
        });
        let reloader = Arc::new(Reloader {
            source: Mutex::new(source),
            config,
            covey: Arc::clone(&covey),
            keys,
            budgets,
            services: Arc::clone(&services),
            rotation: Mutex::new(Rotation::new(&first)),
        });
        Self {
            covey,
            frontend,
            lifecycle,
            reloader,
            services,
            telemetry,
        }
    }

    /// Returns the current configuration.
    #[must_use]
    pub fn config(&self) -> Arc<Config> {
        self.frontend.config.load_full()
    }

    /// Reads the configuration again and applies it. Returns the settings that differ and need a restart.
    ///
    /// # Errors
    /// [`ConfigError`] if the configuration is invalid. Nothing has changed then.
    pub fn reload(&self) -> Result<Vec<&'static str>, ConfigError> {
        self.reloader.reload()
    }

    /// Returns the routing library.
    #[must_use]
    pub const fn covey(&self) -> &Arc<Covey> {
        &self.covey
    }

    /// Returns the router.
    #[must_use]
    pub fn router(&self) -> &Arc<Router> {
        self.covey.router()
    }

    /// Returns the member of the mesh.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        self.covey.mesh()
    }

    /// Returns the current status of the mesh member, or the last one if the mesh thread is slow.
    pub(crate) async fn status(&self) -> Arc<Status> {
        timeout(STATUS_TIMEOUT, self.mesh().fresh_status())
            .await
            .unwrap_or_else(|_| self.mesh().status())
    }

    /// Returns the counters of all requests.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.telemetry.counters
    }

    /// Returns the last decisions.
    #[must_use]
    pub fn decisions(&self) -> &Decisions {
        &self.telemetry.decisions
    }

    /// Returns whether clients can use this gateway.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        self.lifecycle.readiness()
    }
}
