//! The handle through which request threads talk to the mesh thread.
//!
//! Only [`Mesh::leave`] and [`Mesh::shutdown`] block on that thread (I11: a mesh fault never fails a request).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::id::{GatewayName, ReplicaId};
use covey_mesh::input::Local;
use covey_mesh::inspection::{Page, Query};
use covey_mesh::net_config::Seed;
use covey_mesh::node::Node;
use covey_mesh::status::Status;
use covey_mesh::summary::MeshView;
use tokio::time::timeout;

use crate::authentication::secrets::Secrets;
use crate::discovery::addresses::Addresses;
use crate::discovery::own_address::OwnAddress;
use crate::discovery::refusals::RefusalCause;
use crate::shared::inspection_queue::{QUERY_TIMEOUT, QueryError};
use crate::shared::on_demand::OnDemand;
use crate::shared::peer_rpc::Question;
use crate::shared::{BasicStatus, Shared, Stop, ThreadState};
use crate::statistics::counters::NetCounters;
use crate::statistics::link_snapshot::LinkSnapshot;
use crate::statistics::saved_state::SavedState;

/// Reading a cached status that is older than this triggers a refresh.
const STATUS_AGE_MAX: Duration = Duration::from_millis(250);
/// The mesh-wide view costs more to build than the status, so it is cached for longer.
const VIEW_AGE_MAX: Duration = Duration::from_secs(1);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// Stops the mesh when the last handle is dropped.
struct Owner {
    shared: Arc<Shared>,
    address: Option<Arc<OwnAddress>>,
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.shared.request_stop(Stop::Now);
    }
}

/// A cheaply cloneable handle to a running mesh member. Dropping the last clone stops it without a graceful shutdown.
#[derive(Clone)]
pub struct Mesh {
    owner: Arc<Owner>,
}

impl Mesh {
    pub(crate) fn new(shared: Arc<Shared>, address: Option<Arc<OwnAddress>>) -> Self {
        Self {
            owner: Arc::new(Owner { shared, address }),
        }
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.owner.shared
    }

    /// Queues an event for the mesh thread. Returns `false` if the queue is full; the event is then dropped and
    /// counted.
    #[must_use]
    pub fn submit(&self, local: Local) -> bool {
        let shared = self.shared();
        if shared.commands.push(local).is_err() {
            shared.counters.commands_dropped.add(1);
            return false;
        }
        shared.wake.notify_one();
        true
    }

    /// Returns the number of events queued for the mesh thread, at most [`COMMANDS_MAX`](crate::COMMANDS_MAX).
    #[must_use]
    pub fn queued(&self) -> usize {
        self.shared().commands.len()
    }

    /// Returns the node's replica ID and phase, as of the mesh thread's last loop iteration.
    #[must_use]
    pub fn basic_status(&self) -> BasicStatus {
        **self.shared().current.load().basic_status.load()
    }

    /// Returns the gateway's replica ID, which can change while the gateway runs.
    #[must_use]
    pub fn replica_id(&self) -> ReplicaId {
        self.basic_status().replica_id
    }

    /// Returns the cached status, and triggers a background refresh if it is more than 250 ms old.
    #[must_use]
    pub fn status(&self) -> Arc<Status> {
        self.cached(STATUS_AGE_MAX, |thread| &thread.status)
    }

    /// Returns the cached view of the whole mesh, and triggers a background refresh if it is more than 1 s old. The
    /// view is empty until the first refresh completes.
    #[must_use]
    pub fn view(&self) -> Arc<MeshView> {
        self.cached(VIEW_AGE_MAX, |thread| &thread.view)
    }

    /// Waits for an up-to-date status. Falls back to the cached status after [`QUERY_TIMEOUT`].
    pub async fn fresh_status(&self) -> Arc<Status> {
        self.fresh(|thread| &thread.status).await
    }

    /// Waits for an up-to-date view of the whole mesh. Falls back to the cached view after [`QUERY_TIMEOUT`].
    pub async fn fresh_view(&self) -> Arc<MeshView> {
        self.fresh(|thread| &thread.view).await
    }

    /// Asks the mesh thread to rebuild a value, and waits for the result.
    async fn fresh<T>(&self, field: impl Fn(&ThreadState) -> &OnDemand<T>) -> Arc<T> {
        let shared = self.shared();
        let thread = shared.current.load_full();
        let built = field(&thread).newer_than(shared.platform.mono(), || shared.wake.notify_one());
        let _ = timeout(QUERY_TIMEOUT, built).await;

        // Load the state again, because the mesh thread may have been replaced while we waited.
        field(&shared.current.load()).last()
    }

    /// Waits until the node is no longer [idle](Node::is_idle), so that a task can avoid polling an idle mesh.
    /// Requests, new connections and silent peers all end the wait.
    pub async fn active(&self) {
        let mut is_idle = self.shared().is_idle.subscribe();
        // The wait cannot fail, because `self` keeps the sender alive.
        drop(is_idle.wait_for(|is_idle| !is_idle).await);
    }

    /// Returns a cached value immediately, and asks the mesh thread to rebuild it if it is stale.
    fn cached<T>(&self, age_max: Duration, field: impl Fn(&ThreadState) -> &OnDemand<T>) -> Arc<T> {
        let shared = self.shared();
        let thread = shared.current.load();
        let value = field(&thread);

        if value.is_stale(age_max, shared.platform.mono()) && value.request() {
            shared.wake.notify_one();
        }
        value.last()
    }

    /// Returns one page of the replica's state.
    ///
    /// # Errors
    /// [`QueryError`] if too many queries are waiting or the mesh thread does not reply in time.
    pub async fn inspect(&self, query: Query) -> Result<Page, QueryError> {
        let page = self.shared().inspections.submit(query)?;
        self.shared().wake.notify_one();
        match timeout(QUERY_TIMEOUT, page).await {
            Ok(Ok(page)) => Ok(page),
            Ok(Err(_)) | Err(_) => Err(QueryError::TimedOut),
        }
    }

    /// Sends an application-defined question, which must be smaller than 128 KiB, to all connected peers. Returns each
    /// peer's name and response, with `None` for peers that do not respond within a second.
    pub async fn ask_peers(&self, question: &[u8]) -> Vec<(GatewayName, Option<Bytes>)> {
        self.shared().peer_rpc.broadcast(question).await
    }

    /// Waits for the next question that a peer sends with [`Self::ask_peers`].
    pub async fn question(&self) -> Question {
        self.shared().peer_rpc.next().await
    }

    /// Runs `hook` on the mesh thread. Tests use this to inject panics and stalls.
    ///
    /// # Errors
    /// [`QueryError::Busy`] if the queue is full.
    #[doc(hidden)]
    pub fn run_on_thread(
        &self,
        hook: impl FnOnce(&mut Node) + Send + 'static,
    ) -> Result<(), QueryError> {
        self.shared().inspections.submit_hook(Box::new(hook))?;
        self.shared().wake.notify_one();
        Ok(())
    }

    /// Reports that this gateway's load has changed, so that peers learn about it promptly.
    ///
    /// The call is cheap, and only wakes the mesh thread after a quiet period. Without it, a change can go unnoticed
    /// for up to a second.
    pub fn load_changed(&self) {
        if self.shared().load_signal.raise() {
            self.shared().wake.notify_one();
        }
    }

    /// Returns the time since the mesh thread's last heartbeat.
    #[must_use]
    pub fn heartbeat_age(&self) -> Duration {
        let shared = self.shared();
        shared.current.load().heartbeat_age(shared.platform.mono())
    }

    /// Returns the driver's live counters.
    #[must_use]
    pub fn counters(&self) -> &NetCounters {
        &self.shared().counters
    }

    /// Returns the statistics of each link, as of the mesh thread's last round of link maintenance.
    #[must_use]
    pub fn links(&self) -> Arc<Vec<LinkSnapshot>> {
        self.shared().current.load().links.load_full()
    }

    /// Returns the peers that recently refused this gateway or were refused by it, each with the cause.
    #[must_use]
    pub fn refusals(&self) -> Vec<(SocketAddr, RefusalCause)> {
        let shared = self.shared();
        shared
            .refusals
            .current(&self.links(), shared.platform.mono())
    }

    /// Replaces the secrets. New connections use them within 250 ms. An existing connection stays open only if its peer
    /// presents one of the new secrets. The hash key does not change.
    pub fn set_secrets(&self, secrets: Secrets) {
        self.shared().secrets.send_replace(Some(secrets));
        self.shared().wake.notify_one();
    }

    /// Replaces the seeds. Existing links stay open, and a silent gateway that only a removed seed listed is no longer
    /// missed.
    pub fn set_seeds(&self, seeds: &[Seed]) {
        let seeds = seeds.iter().map(Seed::to_string).collect();
        self.shared().seeds.send_replace(Some(seeds));
    }

    /// Returns the results of reading and writing the saved replica.
    #[must_use]
    pub fn saved_state(&self) -> Arc<SavedState> {
        self.shared().saved.load_full()
    }

    /// Returns the bound UDP address, or `None` if the mesh is off.
    #[must_use]
    pub fn bound_address(&self) -> Option<SocketAddr> {
        Some(self.owner.address.as_ref()?.bound)
    }

    /// Returns the address that peers dial. Returns `None` if the mesh is off, or if the gateway listens on a wildcard
    /// and has found neither a seed nor a peer yet.
    #[must_use]
    pub fn advertised_address(&self) -> Option<SocketAddr> {
        self.owner.address.as_ref()?.advertised()
    }

    /// Returns the addresses that the peers advertise, and the seeds that do not answer.
    #[must_use]
    pub fn addresses(&self) -> Arc<Addresses> {
        self.shared().current.load().addresses.load_full()
    }

    /// Announces the shutdown to the peers, sends queued frames, closes all links, saves the replica and stops the
    /// threads. Blocks for at most `timeout` plus half a second. Returns `false` if the shutdown was not complete
    /// within `timeout`.
    #[must_use]
    pub fn leave(&self, timeout: Duration) -> bool {
        self.shared().request_stop(Stop::Graceful);
        let has_stopped = self.shared().wait_stopped(timeout);
        if !has_stopped {
            self.shutdown();
        }
        has_stopped
    }

    /// Closes all connections and stops the threads without flushing or saving. Blocks for at most half a second.
    pub fn shutdown(&self) {
        self.shared().request_stop(Stop::Now);
        self.shared().wait_stopped(SHUTDOWN_TIMEOUT);
    }
}
