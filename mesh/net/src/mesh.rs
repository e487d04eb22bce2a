//! Handle of a running mesh member, used by request threads.
//!
//! Upholds I11: no method blocks on the mesh thread, except [`Mesh::leave`] and [`Mesh::shutdown`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::id::{GatewayName, ReplicaId};
use covey_mesh::input::{Local, MonoTime};
use covey_mesh::inspection::{Page, Query};
use covey_mesh::node::Node;
use covey_mesh::status::Status;
use covey_mesh::summary::MeshView;
use tokio::time::timeout;

use crate::metrics::{NetSnapshot, SavedState};
use crate::on_request::OnRequest;
use crate::queries::{QUERY_TIMEOUT, QueryError};
use crate::questions::Question;
use crate::refusals::RefusalCause;
use crate::secrets::Secrets;
use crate::shared::{Condition, RunState, Shared, Stop};

/// A status of this age is still returned without requesting a new one.
const STATUS_AGE_MS: u64 = 250;
/// The same for the view of the mesh, which costs more.
const VIEW_AGE_MS: u64 = 1_000;

/// Stops the mesh when the last handle is dropped.
struct Owner {
    shared: Arc<Shared>,
    bound: Option<SocketAddr>,
    advertised: Option<SocketAddr>,
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.shared.request_stop(Stop::Now);
    }
}

/// A running mesh member. Clones are cheap. Dropping the last clone stops the mesh without announcing it to the peers.
#[derive(Clone)]
pub struct Mesh {
    owner: Arc<Owner>,
}

impl Mesh {
    pub(crate) fn new(
        shared: Arc<Shared>,
        bound: Option<SocketAddr>,
        advertised: Option<SocketAddr>,
    ) -> Self {
        Self {
            owner: Arc::new(Owner {
                shared,
                bound,
                advertised,
            }),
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

    /// Returns the number of events that wait for the mesh thread, at most
    /// [`COMMANDS_MAX`](super::COMMANDS_MAX).
    #[must_use]
    pub fn queued(&self) -> usize {
        self.shared().commands.len()
    }

    /// Returns replica ID, phase and clock state of the node, as of the last turn of the mesh thread.
    #[must_use]
    pub fn condition(&self) -> Condition {
        **self.shared().current.load().condition.load()
    }

    /// Returns the replica ID of the gateway. It can change while the gateway runs.
    #[must_use]
    pub fn replica_id(&self) -> ReplicaId {
        self.condition().replica_id
    }

    /// Returns the last status that was built. If it is older than 250 ms, this call requests a new one for later
    /// calls.
    #[must_use]
    pub fn status(&self) -> Arc<Status> {
        self.last(STATUS_AGE_MS, |run| &run.status)
    }

    /// Returns the last view of the mesh that was built. If it is older than 1 s, this call requests a new one for
    /// later calls. The view is empty until the first one is built.
    #[must_use]
    pub fn view(&self) -> Arc<MeshView> {
        self.last(VIEW_AGE_MS, |run| &run.view)
    }

    /// Builds and returns the current status. If the mesh thread does not reply within [`QUERY_TIMEOUT`], this method
    /// returns the last status.
    pub async fn fresh_status(&self) -> Arc<Status> {
        let shared = self.shared();
        let run = shared.current.load_full();
        let built = run
            .status
            .newer_than(shared.platform.mono(), || shared.wake.notify_one());
        let _ = timeout(QUERY_TIMEOUT, built).await;
        // Another thread may have replaced this one in the meantime.
        shared.current.load().status.last()
    }

    /// Waits while the node [is idle](Node::is_idle). A task that polls the status can pause for this time: requests, new
    /// links and silent peers all end it.
    pub async fn active(&self) {
        let mut is_idle = self.shared().is_idle.subscribe();
        // This handle keeps the sender alive.
        drop(is_idle.wait_for(|is_idle| !is_idle).await);
    }

    fn last<T>(&self, age_ms_max: u64, field: impl Fn(&RunState) -> &OnRequest<T>) -> Arc<T> {
        let shared = self.shared();
        let run = shared.current.load();
        let value = field(&run);
        let oldest = MonoTime {
            us: shared.platform.mono().us.saturating_sub(age_ms_max * 1_000),
        };
        if value.is_older_than(oldest) && value.request() {
            shared.wake.notify_one();
        }
        value.last()
    }

    /// Returns one page of the replica's state.
    ///
    /// # Errors
    /// [`QueryError`] if too many queries are waiting or the mesh thread does not reply in time.
    pub async fn inspect(&self, query: Query) -> Result<Page, QueryError> {
        let page = self.shared().queries.submit(query)?;
        self.shared().wake.notify_one();
        timeout(QUERY_TIMEOUT, page)
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or(QueryError::TimedOut)
    }

    /// Sends a question of less than 128 KiB to the hosts of all connected peers. Returns each peer with its answer, or with
    /// `None` if that does not arrive within a second.
    pub async fn ask(&self, question: &[u8]) -> Vec<(GatewayName, Option<Bytes>)> {
        self.shared().questions.ask(question).await
    }

    /// Waits for the next question of a peer.
    pub async fn question(&self) -> Question {
        self.shared().questions.next().await
    }

    /// Calls a function on the mesh thread, at the end of a turn. Tests use it to make this thread panic or stall.
    ///
    /// # Errors
    /// [`QueryError::Busy`] if the queue is full.
    #[doc(hidden)]
    pub fn run_on_thread(
        &self,
        hook: impl FnOnce(&mut Node) + Send + 'static,
    ) -> Result<(), QueryError> {
        self.shared().queries.submit_hook(Box::new(hook))?;
        self.shared().wake.notify_one();
        Ok(())
    }

    /// Reports that this gateway's load has changed. The call takes one atomic load, or wakes the mesh thread if the
    /// load had not changed for a while. It is optional: without it, the load is sampled ten times per second.
    pub fn load_changed(&self) {
        if self.shared().load_signal.raise() {
            self.shared().wake.notify_one();
        }
    }

    /// Returns the time since the mesh thread finished its last turn.
    #[must_use]
    pub fn silent_for(&self) -> Duration {
        let shared = self.shared();
        shared.current.load().silent_for(shared.platform.mono())
    }

    /// Returns the counters of the driver and the current links.
    #[must_use]
    pub fn metrics(&self) -> NetSnapshot {
        let shared = self.shared();
        shared
            .counters
            .snapshot(shared.current.load().links.load().to_vec())
    }

    /// Returns the addresses of the gateways that keep refusing this one, or that it keeps refusing, each with the
    /// cause.
    #[must_use]
    pub fn refusals(&self) -> Vec<(SocketAddr, RefusalCause)> {
        let shared = self.shared();
        let links = shared.current.load().links.load_full();
        shared.refusals.current(&links, shared.platform.mono())
    }

    /// Replaces the secrets. New connections use them within 250 ms. A link stays up if its peer presents one of them,
    /// and ends otherwise. The hash key does not change.
    pub fn set_secrets(&self, secrets: Secrets) {
        self.shared().secrets.send_replace(Some(secrets));
        self.shared().wake.notify_one();
    }

    /// Returns the results of reading and writing the saved replica.
    #[must_use]
    pub fn saved_state(&self) -> Arc<SavedState> {
        self.shared().saved.load_full()
    }

    /// Returns the bound UDP address, or `None` if the mesh is off.
    #[must_use]
    pub fn bound_address(&self) -> Option<SocketAddr> {
        self.owner.bound
    }

    /// Returns the address that peers dial, or `None` if the mesh is off.
    #[must_use]
    pub fn advertised_address(&self) -> Option<SocketAddr> {
        self.owner.advertised
    }

    /// Announces the shutdown to the peers, sends queued frames, closes all links, saves the replica and stops the
    /// threads. Blocks for at most `timeout` plus half a second. Returns `false` if the shutdown was not complete
    /// within `timeout`.
    #[must_use]
    pub fn leave(&self, timeout: Duration) -> bool {
        self.shared().request_stop(Stop::Graceful);
        self.shared().wait_stopped(timeout) || {
            self.shutdown();
            false
        }
    }

    /// Closes all links and stops the threads without announcing it to the peers. Blocks for at most half a second.
    pub fn shutdown(&self) {
        self.shared().request_stop(Stop::Now);
        self.shared().wait_stopped(Duration::from_millis(500));
    }
}
