//! Owns the QUIC endpoint, its certificate and its background tasks.
//!
//! The certificate contains the gateway's replica ID, so the driver starts a new [`Network`] whenever that ID changes.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_mesh::node::NodeConfig;
use quinn::Endpoint;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, info, warn};
use xxhash_rust::xxh3::xxh3_64;

use crate::authentication::identity::Identity;
use crate::authentication::secrets::Secrets;
use crate::authentication::tls::Tls;
use crate::authentication::wire_versions::WireVersions;
use crate::config::NetConfig;
use crate::discovery::dial_plan::DialPlan;
use crate::discovery::local_peer::LocalPeer;
use crate::discovery::membership::{CHANGES_MAX, MakeMembership, MemberChange, MembershipConfig};
use crate::discovery::own_address::OwnAddress;
use crate::links::context::{EVENTS_MAX, Event, NetContext};
use crate::links::dial;
use crate::platform::udp_port::Port;
use crate::platform::{Platform, random_seed};
use crate::shared::Shared;
use crate::transport::close_code::CloseCode;
use crate::transport::quic::{client_config, endpoint, server_config};

/// The port and settings, which outlive any single [`Network`].
pub(crate) struct NetResources {
    pub(crate) config: NetConfig,
    pub(crate) port: Box<dyn Port>,
    /// The initial secrets, which apply until the first rotation.
    pub(crate) secrets: Secrets,
    pub(crate) address: Arc<OwnAddress>,
    pub(crate) make_membership: MakeMembership,
}

/// A running QUIC endpoint, with the channels on which its tasks report to the driver loop.
pub(crate) struct Network {
    pub(crate) context: Arc<NetContext>,
    pub(crate) events: mpsc::Receiver<Event>,
    pub(crate) members: mpsc::Receiver<MemberChange>,
    resources: Arc<NetResources>,
    endpoint: Endpoint,
    /// Tasks that should run forever. If one returns, its result is its name for the error message.
    tasks: JoinSet<&'static str>,
    secrets: watch::Receiver<Option<Secrets>>,
    seeds: watch::Receiver<Option<Vec<String>>>,
}

impl Network {
    /// Opens an endpoint and spawns the tasks that dial, accept and discover peers.
    ///
    /// Must be called on the mesh thread's runtime. On failure, returns a message to log.
    pub(crate) fn start(
        resources: &Arc<NetResources>,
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
            address: Arc::clone(&resources.address),
            cluster: xxh3_64(node.cluster.as_bytes()),
            key_id: node.key_id,
        });

        let mut secrets = shared.secrets.subscribe();
        let tls = issue_tls(resources, &shared.platform, &mut secrets, &local)?;
        let socket = resources.port.open().map_err(|error| error.to_string())?;
        let endpoint = endpoint(
            socket,
            platform,
            &resources.config.secret,
            &local.identity.name,
            &tls,
        )
        .map_err(|error| error.to_string())?;

        let (event_sender, events) = mpsc::channel(EVENTS_MAX);
        let (change_sender, members) = mpsc::channel(CHANGES_MAX);
        let membership = (resources.make_membership)(MembershipConfig {
            local: Arc::clone(&local),
            cluster: node.cluster.clone(),
            platform: Arc::clone(&shared.platform),
            counters: Arc::clone(&shared.counters),
        });
        let mut seeds = shared.seeds.subscribe();
        let replaced_seeds = seeds.borrow_and_update().clone();
        let current_seeds = replaced_seeds.as_ref().unwrap_or(&resources.config.seeds);
        let plan = DialPlan::new(replica_id, current_seeds, random_seed(platform));
        let context = Arc::new(NetContext::new(
            local,
            Arc::clone(shared),
            Arc::clone(&membership),
            event_sender,
            client_config(&tls),
            plan,
        ));

        context.spawn(dial::resolve_own_name(Arc::clone(&context)));
        let mut tasks = dial_and_accept(&context, &endpoint);
        tasks.spawn(async move {
            membership.run(change_sender).await;
            "membership"
        });

        debug!(%replica_id, bound = %resources.address.bound, seeds = ?current_seeds, "network opened");
        Ok(Self {
            context,
            events,
            members,
            resources: Arc::clone(resources),
            endpoint,
            tasks,
            secrets,
            seeds,
        })
    }

    pub(crate) fn has_new_secrets(&self) -> bool {
        self.secrets.has_changed().unwrap_or(false)
    }

    /// Applies new seeds, and renews the certificate if the secrets have changed.
    ///
    /// Returns an error if a background task has exited, in which case the network must be restarted.
    pub(crate) fn tick(&mut self) -> Result<(), String> {
        if let Some(ended) = self.tasks.try_join_next() {
            return Err(match ended {
                Ok(task) => format!("the {task} task exited unexpectedly"),
                Err(error) => format!("a background task failed: {error}"),
            });
        }

        if self.seeds.has_changed().unwrap_or(false)
            && let Some(seeds) = &*self.seeds.borrow_and_update()
        {
            self.context.plan().set_seeds(seeds, self.context.now());
            self.context.plan_changed.notify_one();
        }

        if self.has_new_secrets() {
            self.renew_certificate();
        }
        Ok(())
    }

    /// Issues a certificate for future connections. Existing connections are unaffected.
    fn renew_certificate(&mut self) {
        let issued = issue_tls(
            &self.resources,
            &self.context.shared.platform,
            &mut self.secrets,
            &self.context.local,
        );

        match issued {
            Ok(tls) => {
                info!("issued a new certificate for new connections");
                self.endpoint.set_server_config(Some(server_config(&tls)));
                self.context.client.store(Arc::new(client_config(&tls)));
            }
            Err(error) => warn!(
                error,
                "cannot issue a new certificate; keeping the old certificate"
            ),
        }
    }

    /// Closes all connections, and waits up to `wait` for the peers to be notified.
    pub(crate) async fn close(mut self, code: CloseCode, wait: Duration) {
        debug!(?code, "closing the network");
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

/// Spawns the tasks that handle outgoing and incoming connections.
fn dial_and_accept(context: &Arc<NetContext>, endpoint: &Endpoint) -> JoinSet<&'static str> {
    let mut tasks = JoinSet::new();
    let dialling = dial::dial_all(Arc::clone(context), endpoint.clone());
    let accepting = dial::accept_all(Arc::clone(context), endpoint.clone());

    tasks.spawn(async move {
        dialling.await;
        "dialling"
    });
    tasks.spawn(async move {
        accepting.await;
        "accepting"
    });
    tasks
}

/// Builds TLS settings with a fresh certificate from the latest secrets, and marks those secrets as seen.
fn issue_tls(
    resources: &NetResources,
    platform: &Arc<dyn Platform>,
    secrets: &mut watch::Receiver<Option<Secrets>>,
    local: &LocalPeer,
) -> Result<Tls, String> {
    let replaced = secrets.borrow_and_update().clone();
    let secrets = replaced.as_ref().unwrap_or(&resources.secrets);
    let fingerprints = Vec::from_iter(secrets.fingerprints());
    debug!(presented = fingerprints[0], accepted = ?fingerprints, "issuing a certificate from the secrets");

    Tls::new(secrets, &local.identity, local.key_id, platform)
}
