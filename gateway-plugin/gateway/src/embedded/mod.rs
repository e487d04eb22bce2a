//! [`Embedded`] gives a gateway that embeds Covey the same settings file, metrics and dashboard as `covey gateway`.
//!
//! It installs no process-wide state: no logger, allocator, signal handler, metrics registry or crypto provider.

mod tracked;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use axum::http::{HeaderMap, Method};
use covey::{Api, Covey, Member, Request};
use parking_lot::Mutex;

pub use self::tracked::TrackedRequest;
use crate::app::control_plane::ControlPlane;
use crate::app::{RunError, bind_operator_ports};
use crate::config::{Config, ConfigError, Settings};
use crate::gateway::Gateway;
use crate::http::keys::Identity;
use crate::http::routes::Route;
use crate::telemetry::arrival::Arrival;
use crate::telemetry::record::RequestRecord;

/// A [`Member`] with an admin port.
pub struct Embedded {
    gateway: Arc<Gateway>,
    admin_address: SocketAddr,
    /// `None` once the member has stopped.
    control_plane: Mutex<Option<ControlPlane>>,
}

impl Embedded {
    /// Reads a `covey.toml`, starts joining the mesh and opens the admin port. The member has no workers yet.
    ///
    /// # Errors
    /// [`RunError`] if the file is invalid or an address is in use.
    pub async fn start(settings_file: &Path) -> Result<Self, RunError> {
        let path = settings_file.to_owned();
        let load = move || Config::new(&Settings::read(&path)?)?.into_embedded();
        let config = load()?;

        let ports = bind_operator_ports(&config)?;
        let admin_address = ports.admin.local_addr().map_err(RunError::System)?;
        let covey = Covey::start(config.covey.clone()).map_err(RunError::Covey)?;
        let covey = Arc::new(covey);
        let gateway = Arc::new(Gateway::new(config, Box::new(load), covey));

        Ok(Self {
            control_plane: Mutex::new(Some(ControlPlane::start(&gateway, ports))),
            gateway,
            admin_address,
        })
    }

    /// Returns the member, to which the host reports its workers.
    #[must_use]
    pub fn member(&self) -> &Member {
        self.gateway.covey()
    }

    /// Returns the address of the dashboard and of `/metrics`.
    #[must_use]
    pub const fn admin_address(&self) -> SocketAddr {
        self.admin_address
    }

    /// Like [`Member::dispatch`], but the request also appears in the metrics, on the dashboard and in `covey explain`.
    ///
    /// `headers` supply the request ID and the retry count, and may be empty. `tenant_name` selects a named tenant within
    /// [`Request::tenant`], subject to `named_tenants_max`. If some requests have a name, pass an empty one for the others.
    pub fn dispatch(
        &self,
        mut request: Request,
        headers: &HeaderMap,
        tenant_name: Option<&str>,
    ) -> TrackedRequest {
        let frontend = &self.gateway.frontend;
        let mut identity = Identity {
            tenant: request.tenant,
            ..Identity::ANONYMOUS
        };
        if let Some(name) = tenant_name {
            identity = frontend.name_tenant(identity, name.as_bytes());
            request.tenant = identity.tenant;
        }

        request.is_client_retry |= covey_router::is_client_retry(headers);

        let arrival = Arrival {
            method: &Method::POST,
            path: request.api.map_or("", Api::path),
            route: Route::Forward(request.api),
            headers,
            peer: None,
            failed_authentication: false,
        };
        let record = RequestRecord::start(&frontend.telemetry, &arrival, identity);
        record.on_parsed(&frontend.router, &request);
        TrackedRequest::new(frontend, record, request)
    }

    /// Reads the settings file again. Returns the changed settings that only take effect after a restart.
    ///
    /// # Errors
    /// [`ConfigError`] if the file is invalid. The old settings stay in effect.
    pub fn reload(&self) -> Result<Vec<&'static str>, ConfigError> {
        self.gateway.reload()
    }

    /// Leaves the mesh gracefully and closes the admin port. Call this after the last request.
    pub async fn stop(&self) {
        self.gateway.lifecycle.drain();
        let control_plane = self.control_plane.lock().take();
        if let Some(control_plane) = control_plane {
            control_plane.stop().await;
        }
    }
}
