//! State shared by the network tasks, and the events that those tasks send to the driver loop.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_mesh::input::MonoTime;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};

use crate::discovery::dial_plan::{DialPlan, LinkEnd};
use crate::discovery::local_peer::LocalPeer;
use crate::discovery::membership::Membership;
use crate::links::link::{Link, LinkId};
use crate::shared::Shared;
use crate::statistics::counters::NetCounters;
use crate::statistics::link_failure::LinkFailure;
use crate::statistics::log_limiter::{LogDecision, LogLimiter, LogLimiterConfig};

/// Logs each connection problem once a minute per address. The number of keys is capped, because an unauthenticated
/// sender can use any number of addresses.
const FAILURE_LOG_RATE: LogLimiterConfig = LogLimiterConfig {
    window: Duration::from_secs(60),
    lines_max: 1,
    keys_max: 64,
};

/// Capacity of the event channel. When it is full, stream readers wait, and QUIC flow control applies backpressure to
/// the peers.
pub(crate) const EVENTS_MAX: usize = 64;

/// A notification from a connection's tasks. Events from the same connection arrive in order.
#[derive(Debug)]
pub(crate) enum Event {
    /// Both sides have accepted each other.
    Established {
        /// The connection.
        link: Box<Link>,
        /// Tells the connection's task that the driver keeps the connection. Dropping the sender rejects it.
        accept_sender: oneshot::Sender<()>,
    },
    /// A frame was received.
    Frame {
        /// The connection.
        link: LinkId,
        /// The sender.
        from: ReplicaId,
        /// The frame.
        bytes: Bytes,
    },
    /// The push queue has drained enough for the node to resume sending.
    Writable {
        /// The connection.
        link: LinkId,
        /// The peer.
        to: ReplicaId,
    },
    /// The connection has ended.
    Closed {
        /// The connection.
        link: LinkId,
        /// The peer.
        replica_id: ReplicaId,
        /// The reason.
        reason: LinkFailure,
        /// Whether the peer is worth dialling again.
        end: LinkEnd,
    },
}

/// State shared by the network tasks. A new context is created whenever switching to a new replica ID.
#[derive(Debug)]
pub(crate) struct NetContext {
    pub(crate) local: Arc<LocalPeer>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) membership: Arc<dyn Membership>,
    pub(crate) events: mpsc::Sender<Event>,
    log_limiter: Mutex<LogLimiter<(SocketAddr, LinkFailure)>>,
    /// Settings for outgoing connections, replaced whenever the certificate is reissued.
    pub(crate) client: ArcSwap<quinn::ClientConfig>,
    /// Wakes the dialling task when the dial plan changes.
    pub(crate) plan_changed: Notify,
    plan: Mutex<DialPlan>,
    tasks: Mutex<JoinSet<()>>,
    next_number: AtomicU64,
}

impl NetContext {
    pub(crate) fn new(
        local: Arc<LocalPeer>,
        shared: Arc<Shared>,
        membership: Arc<dyn Membership>,
        events: mpsc::Sender<Event>,
        client: quinn::ClientConfig,
        plan: DialPlan,
    ) -> Self {
        Self {
            local,
            shared,
            membership,
            events,
            log_limiter: Mutex::new(LogLimiter::new(FAILURE_LOG_RATE)),
            client: ArcSwap::from_pointee(client),
            plan_changed: Notify::new(),
            plan: Mutex::new(plan),
            tasks: Mutex::default(),
            next_number: AtomicU64::new(1),
        }
    }

    pub(crate) fn now(&self) -> MonoTime {
        self.shared.platform.mono()
    }

    pub(crate) fn counters(&self) -> &NetCounters {
        &self.shared.counters
    }

    /// Locks the plan. The lock must not be held across an await.
    pub(crate) fn plan(&self) -> MutexGuard<'_, DialPlan> {
        self.plan.lock()
    }

    /// Applies the log rate limit to a connection problem, and returns whether to log it.
    pub(crate) fn may_log(&self, address: SocketAddr, failure: LinkFailure) -> bool {
        let now = Duration::from_micros(self.now().us);
        self.log_limiter.lock().check((address, failure), now) == LogDecision::Write
    }

    /// Spawns a task that is aborted when the network closes.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let mut tasks = self.tasks.lock();
        // A `JoinSet` keeps the results of finished tasks until they are collected.
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task)
    }

    /// Aborts all tasks that were started with [`Self::spawn`].
    pub(crate) fn end_tasks(&self) {
        self.tasks.lock().abort_all();
    }

    /// Returns the next sequence number for a dial or a link.
    pub(crate) fn next_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }
}
