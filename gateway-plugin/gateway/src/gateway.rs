//! [`Gateway`] owns all components of a running gateway, so that the admin server can report on them.
//!
//! The components never import this module. Each one is handed only the other components that it needs.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use covey::Covey;
use covey_mesh::status::Status;
use covey_mesh_net::Mesh;
use covey_router::Router;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::client_gate::ClientGate;
use crate::config::{Config, ConfigError, ConfigSource};
use crate::discovery::Services;
use crate::http::budgets::Budgets;
use crate::http::keys::Keys;
use crate::lifecycle::{Lifecycle, Readiness};
use crate::proxy::frontend::Frontend;
use crate::proxy::readers::ParserPool;
use crate::proxy::upstream::Upstream;
use crate::reload::{Reloader, Rotation};
use crate::telemetry::baselines::BaselineExchange;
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
    pub(crate) baselines: BaselineExchange,
}

impl Gateway {
    /// Wires up the components for the `initial` configuration. `source` provides the configuration for later reloads.
    pub(crate) fn new(initial: Config, source: ConfigSource, covey: Arc<Covey>) -> Self {
        let initial = Arc::new(initial);
        let config = Arc::new(ArcSwap::new(Arc::clone(&initial)));
        let keys = Arc::new(Keys::default());
        keys.replace(&initial.keys);
        let budgets = Arc::new(Budgets::new(&initial));
        let gate = Arc::new(ClientGate::new(
            &initial,
            Arc::clone(&covey),
            Arc::clone(&keys),
        ));
        let lifecycle = Arc::new(Lifecycle::new(Arc::clone(&covey), Arc::clone(&gate)));
        let services = Arc::new(Services::new(
            Arc::clone(&config),
            Arc::clone(covey.router()),
        ));
        let telemetry = Arc::new(Telemetry::new(&initial));

        let frontend = Arc::new(Frontend {
            config: Arc::clone(&config),
            router: Arc::clone(covey.router()),
            lifecycle: Arc::clone(&lifecycle),
            keys: Arc::clone(&keys),
            named_tenants: Default::default(),
            budgets: Arc::clone(&budgets),
            telemetry: Arc::clone(&telemetry),
            upstream: Arc::new(Upstream::new(initial.covey.connect_timeout)),
            parsers: ParserPool::default(),
        });
        let reloader = Arc::new(Reloader {
            source: Mutex::new(source),
            config,
            covey: Arc::clone(&covey),
            keys,
            gate,
            budgets,
            services: Arc::clone(&services),
            rotation: Mutex::new(Rotation::new(&initial)),
            credential_errors: Mutex::default(),
            telemetry: Arc::clone(&telemetry),
            upstream: Arc::clone(&frontend.upstream),
        });

        Self {
            covey,
            frontend,
            lifecycle,
            reloader,
            services,
            telemetry,
            baselines: BaselineExchange::default(),
        }
    }

    /// Returns the current configuration.
    #[must_use]
    pub fn config(&self) -> Arc<Config> {
        self.frontend.config.load_full()
    }

    /// Reloads the configuration. Returns the changed settings that only take effect after a restart.
    ///
    /// # Errors
    /// [`ConfigError`] if the new configuration is invalid. The old one stays in effect.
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

    /// Returns this gateway's handle to the mesh.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        self.covey.mesh()
    }

    /// Returns the current mesh status, or the last published one if the mesh thread is slow to reply.
    pub(crate) async fn status(&self) -> Arc<Status> {
        timeout(STATUS_TIMEOUT, self.mesh().fresh_status())
            .await
            .unwrap_or_else(|_| self.mesh().status())
    }

    /// Returns the request counters.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.telemetry.counters
    }

    /// Returns the recent routing decisions.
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
