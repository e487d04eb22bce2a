//! State shared by request threads, the watchdog and the mesh thread.
//!
//! Upholds I11: nothing here waits for the mesh thread, except [`Shared::wait_stopped`], and I9: the command queue is
//! bounded.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::Duration;

use arc_swap::ArcSwap;
use covey_crdt::id::ReplicaId;
use covey_mesh::input::{Local, MonoTime};
use covey_mesh::mesh_event::ClockState;
use covey_mesh::status::Phase;
use covey_mesh::status::Status;
use covey_mesh::summary::MeshView;
use crossbeam::queue::ArrayQueue;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, watch};

use crate::counters::NetCounters;
use crate::metrics::{LinkSnapshot, SavedState};
use crate::on_request::OnRequest;
use crate::platform::Platform;
use crate::queries::Queries;
use crate::questions::Questions;
use crate::refusals::Refusals;
use crate::sampling::LoadSignal;
use crate::secrets::Secrets;

/// Capacity of the queue from request threads to the mesh thread. A placement takes a few dozen bytes and shares its
/// chain with the request, so a full queue holds about one second of work of a busy gateway.
pub const COMMANDS_MAX: usize = 8_192;

/// The part of a node's status that is always current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Condition {
    /// Replica ID of the gateway.
    pub replica_id: ReplicaId,
    /// Phase of the replica.
    pub phase: Phase,
    /// State of the local clock.
    pub clock: ClockState,
}

impl Condition {
    /// Returns the condition of a node that has just started.
    pub(crate) fn joining(replica_id: ReplicaId) -> Self {
        Self {
            replica_id,
            phase: Phase::Joining,
            clock: ClockState::Good,
        }
    }
}

/// How the mesh must stop. A later request takes effect only if it is stronger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Stop {
    /// No stop is requested.
    No,
    /// Announce the shutdown to the peers and send queued frames first.
    Graceful,
    /// Stop immediately.
    Now,
}

/// Published state of one mesh thread. A thread that was replaced continues to write here, where it has no readers.
#[derive(Debug)]
pub(crate) struct RunState {
    pub(crate) condition: ArcSwap<Condition>,
    pub(crate) status: OnRequest<Status>,
    pub(crate) view: OnRequest<MeshView>,
    pub(crate) links: ArcSwap<Vec<LinkSnapshot>>,
    heartbeat_us: AtomicU64,
    is_replaced: AtomicBool,
}

impl RunState {
    pub(crate) fn new(replica_id: ReplicaId, name: &str, now: MonoTime) -> Self {
        let status = Status {
            name: name.to_owned(),
            replica_id: replica_id.to_string(),
            ..Status::default()
        };
        Self {
            condition: ArcSwap::from_pointee(Condition::joining(replica_id)),
            status: OnRequest::new(status),
            view: OnRequest::new(MeshView::default()),
            links: ArcSwap::default(),
            heartbeat_us: AtomicU64::new(now.us),
            is_replaced: AtomicBool::new(false),
        }
    }

    pub(crate) fn replica_id(&self) -> ReplicaId {
        self.condition.load().replica_id
    }

    /// Records that the thread has finished a turn.
    pub(crate) fn beat(&self, now: MonoTime) {
        self.heartbeat_us.store(now.us, Ordering::Release);
    }

    /// Returns the time since the last finished turn.
    pub(crate) fn silent_for(&self, now: MonoTime) -> Duration {
        Duration::from_micros(
            now.us
                .saturating_sub(self.heartbeat_us.load(Ordering::Acquire)),
        )
    }

    /// Marks the thread as replaced. It must not change shared state from now on.
    pub(crate) fn replace(&self) {
        self.is_replaced.store(true, Ordering::Release);
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Acquire)
    }
}

/// State shared by the handle, the watchdog and all mesh threads.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) platform: Arc<dyn Platform>,
    pub(crate) commands: ArrayQueue<Local>,
    pub(crate) queries: Queries,
    pub(crate) questions: Questions,
    /// Wakes the loop for commands, queries, stops and changed load.
    pub(crate) wake: Notify,
    pub(crate) load_signal: LoadSignal,
    /// Whether the node was idle at its last turn.
    pub(crate) is_idle: watch::Sender<bool>,
    pub(crate) current: ArcSwap<RunState>,
    pub(crate) counters: NetCounters,
    pub(crate) refusals: Refusals,
    /// The secrets that have replaced those of the start, if any.
    pub(crate) secrets: watch::Sender<Option<Secrets>>,
    pub(crate) saved: ArcSwap<SavedState>,
    /// Number of mesh threads that have started since the last save.
    pub(crate) restores: AtomicU64,
    pub(crate) watchdog: OnceLock<Thread>,
    stop: AtomicU8,
    has_stopped: Mutex<bool>,
    stopped: Condvar,
}

impl Shared {
    pub(crate) fn new(platform: Arc<dyn Platform>, first: Arc<RunState>) -> Self {
        Self {
            platform,
            commands: ArrayQueue::new(COMMANDS_MAX),
            queries: Queries::default(),
            questions: Questions::default(),
            wake: Notify::new(),
            load_signal: LoadSignal::default(),
            is_idle: watch::Sender::new(false),
            current: ArcSwap::new(first),
            counters: NetCounters::default(),
            refusals: Refusals::default(),
            secrets: watch::Sender::new(None),
            saved: ArcSwap::default(),
            restores: AtomicU64::new(0),
            watchdog: OnceLock::new(),
            stop: AtomicU8::new(Stop::No as u8),
            has_stopped: Mutex::new(false),
            stopped: Condvar::new(),
        }
    }

    /// Returns the requested stop.
    pub(crate) fn stop(&self) -> Stop {
        match self.stop.load(Ordering::Acquire) {
            0 => Stop::No,
            1 => Stop::Graceful,
            _ => Stop::Now,
        }
    }

    /// Requests a stop.
    pub(crate) fn request_stop(&self, how: Stop) {
        self.stop.fetch_max(how as u8, Ordering::AcqRel);
        self.wake.notify_one();
        if let Some(watchdog) = self.watchdog.get() {
            watchdog.unpark();
        }
    }

    /// Records that all threads that can stop have stopped.
    pub(crate) fn set_stopped(&self) {
        *self.has_stopped.lock() = true;
        self.stopped.notify_all();
    }

    /// Waits for [`Self::set_stopped`]. Returns `false` if it was not called within `timeout`.
    pub(crate) fn wait_stopped(&self, timeout: Duration) -> bool {
        let mut has_stopped = self.has_stopped.lock();
        self.stopped
            .wait_while_for(&mut has_stopped, |has_stopped| !*has_stopped, timeout);
        *has_stopped
    }
}
