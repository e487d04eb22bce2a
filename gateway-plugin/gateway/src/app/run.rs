//! Starts a gateway, reloads its configuration on SIGHUP, and stops it without losing a request.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use covey::internal::supervise;
use covey::{Covey, StartError};
use covey_mesh_net::StartError as MeshError;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::admin;
use crate::config::{ClientProtocol, Config, ConfigSource, flag_of};
use crate::dashboard::History;
use crate::discovery;
use crate::gateway::Gateway;
use crate::http::listener::Listener;
use crate::picker;

/// Reason why a gateway could not be started. Nothing runs.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// An address cannot be bound.
    #[error("{setting} (--{}): cannot listen on {address}: {error}{}", flag_of(.setting), advice(.error))]
    Listen {
        /// The setting.
        setting: &'static str,
        /// The address.
        address: SocketAddr,
        /// Error of the system.
        error: io::Error,
    },
    /// The library could not be started.
    #[error("{}", with_setting(.0))]
    Covey(StartError),
    /// The system did not provide a signal handler or a runtime.
    #[error("error of the operating system: {0}")]
    System(io::Error),
}

fn advice(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::AddrInUse {
        "; stop that process, or choose another port"
    } else {
        ""
    }
}

/// Describes an error of the library with the setting that causes it.
fn with_setting(error: &StartError) -> String {
    if let StartError::Mesh(error @ MeshError::Listen { .. }) = error {
        format!("mesh.listen (--mesh-listen): {error}")
    } else if let StartError::Mesh(error @ MeshError::AdvertiseWildcard { .. }) = error {
        format!("mesh.advertise (--mesh-advertise): {error}")
    } else {
        error.to_string()
    }
}

/// A gateway that is running.
pub struct Running {
    gateway: Arc<Gateway>,
    history: Arc<History>,
    listen: SocketAddr,
    admin_listen: SocketAddr,
    health_listen: Option<SocketAddr>,
    stop: watch::Sender<bool>,
    stop_admin: watch::Sender<bool>,
    clients: JoinHandle<()>,
    admin: JoinHandle<()>,
    watchers: JoinSet<()>,
}

/// Starts a gateway on the current runtime. `source` reads the configuration again when it is reloaded.
///
/// # Errors
/// [`RunError`] if an address is in use or the mesh cannot be started.
pub async fn start(config: Config, source: ConfigSource) -> Result<Running, RunError> {
    let clients = bind("listen", config.listen).await?;
    let health = match config.protocol {
        ClientProtocol::Picker { health_listen } => {
            Some(bind("grpc_health_port", health_listen).await?)
        }
        ClientProtocol::Gateway => None,
    };
    let admin_listener = bind("admin_listen", config.admin_listen).await?;
    let covey = Covey::start(config.covey.clone()).map_err(RunError::Covey)?;
    let listen = clients.local_addr().map_err(RunError::System)?;
    let admin_listen = admin_listener.local_addr().map_err(RunError::System)?;
    let health_listen = health
        .as_ref()
        .map(TcpListener::local_addr)
        .transpose()
        .map_err(RunError::System)?;
    for warning in config.warnings() {
        warn!("{warning}");
    }
    let gateway = Arc::new(Gateway::new(config, source, Arc::new(covey)));
    let history = Arc::new(History::default());
    let mut watchers = spawn_watchers(&gateway, &history);
    let (stop, stop_admin) = (watch::Sender::new(false), watch::Sender::new(false));
    let clients = serve_clients(&gateway, clients, &stop);
    if let Some(health) = health {
        let listener = Listener {
            uses_tls: false,
            connections: gateway.frontend.budgets.operator_connections(),
            ..listener(&gateway, &stop_admin)
        };
        let server =
            picker::health_server(Arc::clone(&listener.config), Arc::clone(&gateway.lifecycle));
        watchers.spawn(listener.serve(health, server));
    }
    let admin = tokio::spawn(admin::server::serve(
        admin_listener,
        gateway.frontend.budgets.operator_connections(),
        admin::router(Arc::clone(&gateway), &history),
        stop_admin.subscribe(),
    ));
    Ok(Running {
        gateway,
        history,
        listen,
        admin_listen,
        health_listen,
        stop,
        stop_admin,
        clients,
        admin,
        watchers,
    })
}

fn spawn_watchers(gateway: &Arc<Gateway>, history: &Arc<History>) -> JoinSet<()> {
    let mut watchers = JoinSet::new();
    watchers.spawn(Arc::clone(&gateway.reloader).watch_secrets());
    watchers.spawn(supervise("discovery", {
        let services = Arc::clone(&gateway.services);
        let reloader = Arc::clone(&gateway.reloader);
        let use_found = move || reloader.use_found();
        move || discovery::watch(Arc::clone(&services), use_found.clone())
    }));
    watchers.spawn(supervise("peer questions", {
        let gateway = Arc::clone(gateway);
        move || admin::decisions::answer_peers(Arc::clone(&gateway))
    }));
    watchers.spawn(admin::snapshots::record(
        Arc::clone(gateway),
        Arc::clone(history),
    ));
    watchers
}

fn serve_clients(
    gateway: &Gateway,
    socket: TcpListener,
    stop: &watch::Sender<bool>,
) -> JoinHandle<()> {
    let (listener, frontend) = (listener(gateway, stop), Arc::clone(&gateway.frontend));
    let server = match gateway.config().protocol {
        ClientProtocol::Gateway => return tokio::spawn(listener.serve(socket, frontend)),
        ClientProtocol::Picker { .. } => picker::server(frontend),
    };
    tokio::spawn(listener.serve(socket, server))
}

fn listener(gateway: &Gateway, stop: &watch::Sender<bool>) -> Listener {
    Listener {
        config: Arc::clone(&gateway.frontend.config),
        uses_tls: true,
        connections: gateway.frontend.budgets.connections.clone(),
        own_responses: gateway.frontend.budgets.own_responses.clone(),
        counters: Arc::clone(&gateway.telemetry.counters),
        stopped: stop.subscribe(),
    }
}

async fn bind(setting: &'static str, address: SocketAddr) -> Result<TcpListener, RunError> {
    TcpListener::bind(address)
        .await
        .map_err(|error| RunError::Listen {
            setting,
            address,
            error,
        })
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

    /// Returns the address for operators.
    #[must_use]
    pub const fn admin_listen(&self) -> SocketAddr {
        self.admin_listen
    }

    /// Returns the address for health checks over gRPC. Only a picker has one.
    #[must_use]
    pub const fn health_listen(&self) -> Option<SocketAddr> {
        self.health_listen
    }

    /// Returns one line with the addresses and the most important settings.
    #[must_use]
    pub fn banner(&self) -> String {
        let config = self.gateway.router().config();
        let mesh = match self.gateway.mesh().bound_address() {
            None => "mesh off".to_owned(),
            Some(bound) => {
                let advertised = self.gateway.mesh().advertised_address().unwrap_or(bound);
                format!(
                    "mesh {} as {} on udp {bound} (peers dial {advertised})",
                    config.mesh.cluster, config.mesh.name
                )
            }
        };
        let models: Vec<_> = config.models.iter().map(|model| model.as_str()).collect();
        let models = match &models[..] {
            [] => "as the workers report them".to_owned(),
            models => models.join(" "),
        };
        let own = self.gateway.config();
        let scheme = if own.tls.is_some() { "https" } else { "http" };
        let (name, clients) = match own.protocol {
            ClientProtocol::Gateway => ("gateway", "clients"),
            ClientProtocol::Picker { .. } => ("picker", "Envoy"),
        };
        let hint = if config.workers.is_empty() && own.workers.services().next().is_none() {
            " (name them with --worker URL, or add them with `covey workers add`)"
        } else {
            ""
        };
        format!(
            "covey {name}: {clients} {scheme}://{}, admin http://{}, {mesh}, policy {}, {} workers{hint}, models {models}",
            self.listen,
            self.admin_listen,
            config.policy,
            config.workers.len()
        )
    }

    /// Stops the gateway without losing a request. `/readyz` reports the shutdown, and for `delay` the gateway still
    /// accepts connections, because load balancers need some seconds to stop sending. Then the listener closes,
    /// requests in flight end, and the gateway leaves the mesh. Returns whether all requests ended within the drain
    /// timeout.
    pub async fn stop(mut self, delay: Duration) -> bool {
        self.gateway.lifecycle.drain();
        sleep(delay).await;
        self.stop.send_replace(true);
        let drained = timeout(
            self.gateway.config().limits.drain_timeout,
            &mut self.clients,
        )
        .await
        .is_ok();
        if !drained {
            let left = self.gateway.counters().in_flight();
            warn!(
                requests = left,
                "the drain timeout has passed: closing the remaining connections"
            );
            self.gateway.lifecycle.end_sessions().await;
            self.clients.abort();
            let _ = (&mut self.clients).await;
        }
        self.gateway.telemetry.recorders.stop_all();
        self.watchers.shutdown().await;
        if !self.gateway.covey().leave().await {
            warn!("leaving the mesh took too long: the other gateways detect it by a timeout");
        }
        self.history.close();
        self.stop_admin.send_replace(true);
        if timeout(Duration::from_secs(1), &mut self.admin)
            .await
            .is_err()
        {
            self.admin.abort();
        }
        drained
    }
}

/// Runs a gateway until SIGTERM or SIGINT, then stops it. `started` is called with the banner.
///
/// # Errors
/// [`RunError`] if it could not be started.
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
    // A person at a terminal sends SIGINT, and no load balancer is involved.
    let (name, delay) = loop {
        tokio::select! {
            _ = terminate.recv() => break ("SIGTERM", running.gateway().config().limits.drain_delay),
            _ = interrupt.recv() => break ("SIGINT", Duration::ZERO),
            _ = hangup.recv() => {
                // The result is logged.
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
        "stopping: requests in flight are completed"
    );
    tokio::select! {
        drained = running.stop(delay) => info!(drained, "stopped"),
        _ = terminate.recv() => warn!("stopping at once: a second signal"),
        _ = interrupt.recv() => warn!("stopping at once: a second signal"),
    }
    Ok(())
}
