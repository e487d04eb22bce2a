//! Starts a gateway, reloads its configuration on SIGHUP, and shuts it down gracefully.
//!
//! The same code runs `covey picker`, whose client port serves Envoy over gRPC instead of proxying HTTP.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use covey::{Covey, StartError};
use covey_mesh_net::StartError as MeshError;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::control_plane::{ControlPlane, OperatorPorts};
use crate::config::{ClientProtocol, Config, ConfigError, ConfigSource, flag_for_setting};
use crate::gateway::Gateway;
use crate::http::listener::Listener;
use crate::picker;

/// How many connections may wait to be accepted. The kernel drops any others, and their clients retry only after a
/// second. Tokio's default of 128 is too small for a batch of agents that start together.
const LISTEN_BACKLOG: u32 = 4096;

/// Why a gateway failed to start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The settings file cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// An address cannot be bound.
    #[error("{setting} (--{}): cannot listen on {address}: {error}{}", flag_for_setting(.setting), advice(.error))]
    Listen {
        /// The setting that contains the address.
        setting: &'static str,
        /// The address.
        address: SocketAddr,
        /// The operating system's error.
        error: io::Error,
    },
    /// The routing library failed to start.
    #[error("{}", with_setting(.0))]
    Covey(StartError),
    /// The operating system failed to provide a resource, such as a signal handler or runtime threads.
    #[error("operating system error: {0}")]
    System(io::Error),
}

fn advice(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::AddrInUse {
        "; stop that process, or choose another port"
    } else {
        ""
    }
}

/// Formats a startup error, prefixed with the setting that caused it if that is known.
fn with_setting(error: &StartError) -> String {
    if let StartError::Mesh(error @ MeshError::Listen { .. }) = error {
        format!("mesh.listen (--mesh-listen): {error}")
    } else {
        error.to_string()
    }
}

/// A handle to a running gateway.
pub struct Running {
    gateway: Arc<Gateway>,
    listen: SocketAddr,
    admin_listen: SocketAddr,
    metrics_listen: Option<SocketAddr>,
    health_listen: Option<SocketAddr>,
    stop_clients: watch::Sender<bool>,
    client_server: JoinHandle<()>,
    control_plane: ControlPlane,
}

/// Starts a gateway on the current runtime. `source` provides the configuration for later reloads.
///
/// # Errors
/// [`RunError`] if an address is in use or the mesh cannot be started.
pub async fn start(config: Config, source: ConfigSource) -> Result<Running, RunError> {
    let client_socket = bind("listen", config.listen)?;
    let health_socket = match config.protocol {
        ClientProtocol::Picker { health_listen } => Some(bind("grpc_health_port", health_listen)?),
        ClientProtocol::Gateway | ClientProtocol::Embedded => None,
    };
    let operator_ports = bind_operator_ports(&config)?;
    let covey = Covey::start(config.covey.clone()).map_err(RunError::Covey)?;

    // The bound addresses differ from the configured ones if a port is 0.
    let listen = client_socket.local_addr().map_err(RunError::System)?;
    let admin_listen = operator_ports
        .admin
        .local_addr()
        .map_err(RunError::System)?;
    let metrics_listen = operator_ports.metrics.as_ref().map(TcpListener::local_addr);
    let metrics_listen = metrics_listen.transpose().map_err(RunError::System)?;
    let health_listen = health_socket
        .as_ref()
        .map(TcpListener::local_addr)
        .transpose()
        .map_err(RunError::System)?;

    let gateway = Arc::new(Gateway::new(config, source, Arc::new(covey)));
    let mut control_plane = ControlPlane::start(&gateway, operator_ports);

    let stop_clients = watch::Sender::new(false);
    let client_server = serve_clients(&gateway, client_socket, &stop_clients);

    if let Some(socket) = health_socket {
        let listener = Listener {
            uses_tls: false,
            connections: gateway.frontend.budgets.operator_connections(),
            ..listener(&gateway, &control_plane.stop_admin)
        };
        let server =
            picker::health_server(Arc::clone(&listener.config), Arc::clone(&gateway.lifecycle));
        control_plane.tasks.spawn(listener.serve(socket, server));
    }

    Ok(Running {
        gateway,
        listen,
        admin_listen,
        metrics_listen,
        health_listen,
        stop_clients,
        client_server,
        control_plane,
    })
}

/// Spawns the server for the client port: the HTTP proxy, or the picker's gRPC service.
fn serve_clients(
    gateway: &Gateway,
    socket: TcpListener,
    stop: &watch::Sender<bool>,
) -> JoinHandle<()> {
    let listener = listener(gateway, stop);
    let frontend = Arc::clone(&gateway.frontend);

    match gateway.config().protocol {
        ClientProtocol::Gateway | ClientProtocol::Embedded => {
            tokio::spawn(listener.serve(socket, frontend))
        }
        ClientProtocol::Picker { .. } => {
            tokio::spawn(listener.serve(socket, picker::server(frontend)))
        }
    }
}

fn listener(gateway: &Gateway, stop: &watch::Sender<bool>) -> Listener {
    Listener {
        config: Arc::clone(&gateway.frontend.config),
        uses_tls: true,
        connections: gateway.frontend.budgets.connections.clone(),
        local_responses: gateway.frontend.budgets.local_responses.clone(),
        counters: Arc::clone(&gateway.telemetry.counters),
        stopped: stop.subscribe(),
    }
}

/// Opens the admin port, and the metrics port if there is one.
pub(crate) fn bind_operator_ports(config: &Config) -> Result<OperatorPorts, RunError> {
    let metrics = config
        .metrics_listen
        .map(|address| bind("metrics_listen", address));
    Ok(OperatorPorts {
        admin: bind("admin_listen", config.admin_listen)?,
        metrics: metrics.transpose()?,
    })
}

/// Listens on the address that `setting` contains.
fn bind(setting: &'static str, address: SocketAddr) -> Result<TcpListener, RunError> {
    open_socket(address).map_err(|error| RunError::Listen {
        setting,
        address,
        error,
    })
}

fn open_socket(address: SocketAddr) -> io::Result<TcpListener> {
    bound_socket(address)?.listen(LISTEN_BACKLOG)
}

/// Binds a socket that does not listen yet, and so keeps no other process from the address.
pub(super) fn bound_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };

    // A restarted gateway must not have to wait for the previous process's connections to time out.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

impl Running {
    /// Returns the gateway.
    #[must_use]
    pub const fn gateway(&self) -> &Arc<Gateway> {
        &self.gateway
    }

    /// Returns the address for clients.
    #[must_use]
    pub const fn listen(&self) -> SocketAddr {
        self.listen
    }

    /// Returns the address of the admin port.
    #[must_use]
    pub const fn admin_listen(&self) -> SocketAddr {
        self.admin_listen
    }

    /// Returns the address for health checks over gRPC. Only a picker has one.
    #[must_use]
    pub const fn health_listen(&self) -> Option<SocketAddr> {
        self.health_listen
    }

    /// Returns the startup banner: one line with the addresses and the most important settings.
    #[must_use]
    pub fn banner(&self) -> String {
        let config = self.gateway.router().config();
        let mesh = match self.gateway.mesh().bound_address() {
            None => "mesh off".to_owned(),
            Some(bound) => {
                // With a wildcard or a host name, the advertised address may take a DNS lookup to find.
                let advertised = self.gateway.mesh().advertised_address();
                let advertised =
                    advertised.map_or(String::new(), |address| format!(" (peers dial {address})"));
                format!(
                    "mesh {} as {} on udp {bound}{advertised}",
                    config.mesh.cluster, config.mesh.name
                )
            }
        };

        let models: Vec<_> = config.models.iter().map(|model| model.as_str()).collect();
        let models = match &models[..] {
            [] => "as reported by the workers".to_owned(),
            models => models.join(" "),
        };

        let gateway_config = self.gateway.config();
        let scheme = if gateway_config.tls.is_some() {
            "https"
        } else {
            "http"
        };
        let (name, clients) = match gateway_config.protocol {
            ClientProtocol::Gateway | ClientProtocol::Embedded => ("gateway", "clients"),
            ClientProtocol::Picker { .. } => ("picker", "Envoy"),
        };
        let metrics = self
            .metrics_listen
            .map(|address| format!(", metrics http://{address}"));
        let metrics = metrics.unwrap_or_default();
        let hint =
            if config.workers.is_empty() && gateway_config.workers.services().next().is_none() {
                " (specify them with --worker URL, or add them with `covey workers add`)"
            } else {
                ""
            };

        format!(
            "covey {name}: {clients} {scheme}://{}, admin http://{}{metrics}, authentication {}, {mesh}, policy {}, {} workers{hint}, models {models}",
            self.listen,
            self.admin_listen,
            gateway_config.authentication(),
            config.policy,
            config.workers.len()
        )
    }

    /// Shuts down gracefully, and returns whether all requests finished within `limits.drain_timeout`.
    ///
    /// `/readyz` fails immediately, but the gateway keeps accepting connections for `delay`, because load balancers
    /// need a few seconds to react. It then closes the listener, drains in-flight requests and leaves the mesh.
    pub async fn stop(mut self, delay: Duration) -> bool {
        self.gateway.lifecycle.drain();
        sleep(delay).await;

        self.stop_clients.send_replace(true);
        let drain_timeout = self.gateway.config().limits.drain_timeout;
        let drained = timeout(drain_timeout, &mut self.client_server)
            .await
            .is_ok();
        if !drained {
            let remaining = self.gateway.counters().in_flight();
            warn!(
                requests = remaining,
                "the drain timeout has passed: closing the remaining connections"
            );
            self.gateway.lifecycle.end_sessions().await;
            self.client_server.abort();
            let _ = (&mut self.client_server).await;
        }

        self.control_plane.stop().await;
        drained
    }
}

/// Runs a gateway until SIGTERM or SIGINT, then shuts it down. Calls `started` with the startup banner.
///
/// # Errors
/// [`RunError`] if the gateway fails to start.
pub async fn run(
    config: Config,
    source: ConfigSource,
    started: impl FnOnce(&str),
) -> Result<(), RunError> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut terminate = signal(SignalKind::terminate()).map_err(RunError::System)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(RunError::System)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(RunError::System)?;

    let running = start(config, source).await?;
    started(&running.banner());

    // SIGINT comes from a person at a terminal, so there is no load balancer to wait for.
    let (name, delay) = loop {
        tokio::select! {
            _ = terminate.recv() => break ("SIGTERM", running.gateway().config().limits.drain_delay),
            _ = interrupt.recv() => break ("SIGINT", Duration::ZERO),
            _ = hangup.recv() => {
                // `reload` logs its result.
                let gateway = Arc::clone(running.gateway());
                let _ = spawn_blocking(move || gateway.reload()).await;
            }
        }
    };

    let requests = running.gateway().counters().in_flight();
    info!(
        signal = name,
        requests,
        ?delay,
        "stopping: draining in-flight requests"
    );
    tokio::select! {
        drained = running.stop(delay) => info!(drained, "stopped"),
        _ = terminate.recv() => warn!("received a second signal: stopping immediately"),
        _ = interrupt.recv() => warn!("received a second signal: stopping immediately"),
    }
    Ok(())
}

// Other systems cap the backlog at 128 by default.
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_burst_of_clients_can_connect_while_the_gateway_is_busy() -> io::Result<()> {
        let listener = open_socket(([127, 0, 0, 1], 0).into())?;
        let address = listener.local_addr()?;
        let kernel_limit = std::fs::read_to_string("/proc/sys/net/core/somaxconn")?;
        let kernel_limit: usize = kernel_limit.trim().parse().map_err(io::Error::other)?;

        // Nothing is accepted, so every connection stays in the backlog, even after its client has closed it.
        for _ in 0..kernel_limit.min(500) {
            std::net::TcpStream::connect_timeout(&address, Duration::from_secs(30))?;
        }
        Ok(())
    }
}
