//! [`ControlPlane`] is everything in a running gateway except its client port: the admin server and background tasks.

use std::sync::Arc;
use std::time::Duration;

use covey::internal::supervise;
use covey_dashboard::History;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;
use tracing::warn;

use crate::gateway::Gateway;
use crate::{admin, discovery};

/// How long the admin server gets to finish its requests at the end of a shutdown.
const ADMIN_STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The sockets that operators and their monitoring use.
pub(crate) struct OperatorPorts {
    pub(crate) admin: TcpListener,
    /// Serves only the metrics and health checks.
    pub(crate) metrics: Option<TcpListener>,
}

pub(crate) struct ControlPlane {
    gateway: Arc<Gateway>,
    history: Arc<History>,
    /// Stops the admin and health ports, which stay open while client requests drain.
    pub(super) stop_admin: watch::Sender<bool>,
    admin_server: JoinHandle<()>,
    pub(super) tasks: JoinSet<()>,
}

impl ControlPlane {
    pub(crate) fn start(gateway: &Arc<Gateway>, ports: OperatorPorts) -> Self {
        for warning in gateway.config().warnings() {
            warn!("{warning}");
        }

        let history = Arc::new(History::default());
        let mut tasks = spawn_background_tasks(gateway, &history);
        let stop_admin = watch::Sender::new(false);
        if let Some(socket) = ports.metrics {
            tasks.spawn(admin::server::serve(
                socket,
                gateway.frontend.budgets.operator_connections(),
                admin::monitoring_router(gateway, &history),
                stop_admin.subscribe(),
            ));
        }
        let admin_server = tokio::spawn(admin::server::serve(
            ports.admin,
            gateway.frontend.budgets.operator_connections(),
            admin::router(Arc::clone(gateway), &history, crate::cli::status::render),
            stop_admin.subscribe(),
        ));

        Self {
            gateway: Arc::clone(gateway),
            history,
            stop_admin,
            admin_server,
            tasks,
        }
    }

    /// Leaves the mesh, and closes the admin port.
    pub(crate) async fn stop(mut self) {
        self.gateway.telemetry.recorders.stop_all();
        self.tasks.shutdown().await;
        if !self.gateway.covey().leave().await {
            warn!(
                "leaving the mesh took too long: the other gateways will detect the shutdown after a timeout"
            );
        }

        self.history.close();
        self.stop_admin.send_replace(true);
        if timeout(ADMIN_STOP_TIMEOUT, &mut self.admin_server)
            .await
            .is_err()
        {
            self.admin_server.abort();
        }
    }
}

/// Spawns the tasks that poll the credential files, discover workers, compare API keys with the peers, answer their
/// queries about routing decisions, and record dashboard snapshots. `supervise` restarts a task if it panics.
fn spawn_background_tasks(gateway: &Arc<Gateway>, history: &Arc<History>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(Arc::clone(&gateway.reloader).watch_credentials());

    tasks.spawn(supervise("discovery", {
        let services = Arc::clone(&gateway.services);
        let reloader = Arc::clone(&gateway.reloader);
        let apply_discovered = move || reloader.apply_discovered();
        move || discovery::watch(Arc::clone(&services), apply_discovered.clone())
    }));

    tasks.spawn(supervise("key check", {
        let gate = Arc::clone(&gateway.lifecycle.gate);
        move || Arc::clone(&gate).watch_peers()
    }));

    tasks.spawn(supervise("peer questions", {
        let gateway = Arc::clone(gateway);
        move || admin::peer_queries::serve_peer_queries(Arc::clone(&gateway))
    }));

    if gateway.mesh().bound_address().is_some() {
        tasks.spawn(admin::peer_queries::fetch_handovers(Arc::clone(gateway)));
    }

    tasks.spawn(admin::snapshots::record(
        Arc::clone(gateway),
        Arc::clone(history),
    ));
    tasks
}
