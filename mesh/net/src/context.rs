//! State shared by the tasks of one replica ID, and the events that they send to the loop.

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

use crate::counters::NetCounters;
use crate::dial_plan::Plan;
use crate::identity::LocalPeer;
use crate::link::{Link, LinkId};
use crate::log_limiter::{LogDecision, LogLimiter, LogLimiterConfig};
use crate::membership::Membership;
use crate::metrics::LinkFailure;
use crate::shared::Shared;

/// Logs each connection problem once a minute per address. The number of keys is capped, because an unauthenticated
/// sender can use any number of addresses.
const FAILURE_LOG_RATE: LogLimiterConfig = LogLimiterConfig {
    window: Duration::from_secs(60),
    lines_max: 1,
    keys_max: 64,
};

/// Events that wait for the loop. If the queue is full, readers wait, and QUIC's flow control stops the peers.
pub(crate) const EVENTS_MAX: usize = 64;

/// An event of a connection. The events of one connection are in order.
#[derive(Debug)]
pub(crate) enum Event {
    /// Both sides have accepted each other.
    Established {
        /// The connection.
        link: Box<Link>,
        /// Receives whether the connection is kept. If the sender is dropped, it is not.
        is_kept: oneshot::Sender<bool>,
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
    /// The push queue has room again.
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
        why: LinkFailure,
        /// The peer refused this gateway or shuts down.
        is_refused: bool,
    },
}

/// State shared by the tasks of one replica ID.
#[derive(Debug)]
pub(crate) struct NetContext {
    pub(crate) local: Arc<LocalPeer>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) membership: Arc<dyn Membership>,
    pub(crate) events: mpsc::Sender<Event>,
    log_limiter: Mutex<LogLimiter<(SocketAddr, LinkFailure)>>,
    /// Configuration of the next dial. It changes with each certificate.
    pub(crate) client: ArcSwap<quinn::ClientConfig>,
    /// Wakes the dialling task after a change of the plan.
    pub(crate) plan_changed: Notify,
    plan: Mutex<Plan>,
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
        plan: Plan,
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
    pub(crate) fn plan(&self) -> MutexGuard<'_, Plan> {
        self.plan.lock()
    }

    /// Returns whether to write a log line about a connection problem now.
    pub(crate) fn may_log(&self, address: SocketAddr, why: LinkFailure) -> bool {
        let now = Duration::from_micros(self.now().us);
        self.log_limiter.lock().check((address, why), now) == LogDecision::Write
    }

    /// Starts a task that ends with this replica ID at the latest.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task)
    }

    /// Ends all tasks.
    pub(crate) fn end_tasks(&self) {
        self.tasks.lock().abort_all();
    }

    /// Returns a number for a dial or link, larger than all previous ones.
    pub(crate) fn next_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }
}
