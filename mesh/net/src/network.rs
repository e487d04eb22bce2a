//! The network of one replica ID: endpoint, background tasks and certificate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_crdt::timestamp::WallMs;
use covey_mesh::input::MonoTime;
use covey_mesh::node::NodeConfig;
use quinn::Endpoint;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::config::NetConfig;
use crate::context::{EVENTS_MAX, Event, NetContext};
use crate::dial;
use crate::dial_plan::Plan;
use crate::identity::{Identity, LocalPeer, REISSUE_AFTER};
use crate::membership::{CHANGES_MAX, MakeMembership, MemberChange, MembershipConfig};
use crate::platform::{Platform, random_seed};
use crate::secrets::Secrets;
use crate::shared::Shared;
use crate::tls::Tls;
use crate::transport::{CloseCode, client_config, endpoint, server_config};
use crate::udp_port::Port;
use crate::wire_versions::WireVersions;

/// If the wall clock moves by this much against the monotonic clock, a new certificate is issued.
const CLOCK_STEP_MS: u64 = 600_000;

/// Resources shared by all replica IDs of a process.
pub(crate) struct Base {
    pub(crate) config: NetConfig,
    pub(crate) port: Box<dyn Port>,
    /// The secrets at the start of the process.
    pub(crate) secrets: Secrets,
    pub(crate) bound: SocketAddr,
    pub(crate) advertised: SocketAddr,
    pub(crate) make_membership: MakeMembership,
}

/// The network of one replica ID.
pub(crate) struct Network {
    pub(crate) context: Arc<NetContext>,
    pub(crate) events: mpsc::Receiver<Event>,
    pub(crate) members: mpsc::Receiver<MemberChange>,
    base: Arc<Base>,
    endpoint: Endpoint,
    tasks: JoinSet<&'static str>,
    issued_at: (MonoTime, WallMs),
    secrets: watch::Receiver<Option<Secrets>>,
}

impl Network {
    /// Opens an endpoint and starts to dial and accept peers. Must be called on the mesh runtime. The error is for the
    /// log.
    pub(crate) fn start(
        base: &Arc<Base>,
        shared: &Arc<Shared>,
        node: &NodeConfig,
        replica_id: ReplicaId,
    ) -> Result<Self, String> {
        let platform = &*shared.platform;
        let local = Arc::new(LocalPeer {
            identity: Identity {
                name: node.name.clone(),
                replica_id,
                versions: WireVersions::local(),
            },
            bound: base.bound,
            advertised: base.advertised,
            key_id: node.key_id,
        });
        let issued_at = (platform.mono(), platform.wall());
        let mut secrets = shared.secrets.subscribe();
        let tls = issue_tls(base, &shared.platform, &mut secrets, &local, issued_at.1)?;
        let socket = base.port.open().map_err(|error| error.to_string())?;
        let endpoint = endpoint(
            socket,
            platform,
            &base.config.secret,
            &local.identity.name,
            &tls,
        )
        .map_err(|error| error.to_string())?;
        let (event_sender, events) = mpsc::channel(EVENTS_MAX);
        let (change_sender, members) = mpsc::channel(CHANGES_MAX);
        let membership = (base.make_membership)(MembershipConfig {
            local: Arc::clone(&local),
            cluster: node.cluster.clone(),
            shared: Arc::clone(shared),
        });
        let plan = Plan::new(
            replica_id,
            &[base.bound, base.advertised],
            &base.config.seeds,
            random_seed(platform),
        );
        let context = Arc::new(NetContext::new(
            local,
            Arc::clone(shared),
            Arc::clone(&membership),
            event_sender,
            client_config(&tls),
            plan,
        ));
        let mut tasks = dial_and_accept(&context, &endpoint);
        tasks.spawn(async move {
            membership.run(change_sender).await;
            "membership"
        });
        Ok(Self {
            context,
            events,
            members,
            base: Arc::clone(base),
            endpoint,
            tasks,
            issued_at,
            secrets,
        })
    }

    pub(crate) fn has_new_secrets(&self) -> bool {
        self.secrets.has_changed().unwrap_or(false)
    }

    /// Replaces the certificate if necessary. Returns an error if a background task has ended.
    pub(crate) fn tick(&mut self, now: MonoTime, wall: WallMs) -> Result<(), String> {
        if let Some(ended) = self.tasks.try_join_next() {
            return Err(match ended {
                Ok(task) => format!("the task for {task} has ended"),
                Err(error) => format!("a background task failed: {error}"),
            });
        }
        let (issued_mono, issued_wall) = self.issued_at;
        let elapsed_ms = now.since_ms(issued_mono);
        let stepped_ms = wall.0.abs_diff(issued_wall.0.saturating_add(elapsed_ms));
        let is_stale =
            Duration::from_millis(elapsed_ms) >= REISSUE_AFTER || stepped_ms > CLOCK_STEP_MS;
        if is_stale || self.has_new_secrets() {
            self.issued_at = (now, wall);
            match issue_tls(
                &self.base,
                &self.context.shared.platform,
                &mut self.secrets,
                &self.context.local,
                wall,
            ) {
                Ok(tls) => {
                    info!("issued a new certificate for new connections");
                    self.endpoint.set_server_config(Some(server_config(&tls)));
                    self.context.client.store(Arc::new(client_config(&tls)));
                }
                Err(error) => warn!(error, "cannot issue a new certificate; keeping the old one"),
            }
        }
        Ok(())
    }

    /// Closes all connections and waits until the peers have been notified, or for `wait`.
    pub(crate) async fn close(mut self, code: CloseCode, wait: Duration) {
        self.tasks.abort_all();
        self.endpoint.close(code.code(), b"");
        let _ = timeout(wait, self.endpoint.wait_idle()).await;
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.context.end_tasks();
    }
}

fn dial_and_accept(context: &Arc<NetContext>, endpoint: &Endpoint) -> JoinSet<&'static str> {
    let mut tasks = JoinSet::new();
    let (dialler, acceptor) = (Arc::clone(context), Arc::clone(context));
    let (dialling, accepting) = (endpoint.clone(), endpoint.clone());
    tasks.spawn(async move {
        dial::dial_all(dialler, dialling).await;
        "dialling"
    });
    tasks.spawn(async move {
        dial::accept_all(acceptor, accepting).await;
        "accepting"
    });
    tasks
}

fn issue_tls(
    base: &Base,
    platform: &Arc<dyn Platform>,
    secrets: &mut watch::Receiver<Option<Secrets>>,
    local: &LocalPeer,
    wall: WallMs,
) -> Result<Tls, String> {
    let replaced = secrets.borrow_and_update().clone();
    let secrets = replaced.as_ref().unwrap_or(&base.secrets);
    Tls::new(secrets, &local.identity, local.key_id, wall, platform)
}
