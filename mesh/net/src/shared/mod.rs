//! State shared by request threads, the watchdog and the mesh thread.
//!
//! Only [`Shared::wait_stopped`] waits for the mesh thread (I11: a mesh fault never fails a request). The command queue
//! has a fixed capacity (I9: memory is bounded).
//!
//! Start at [`Shared`]. Besides the command queue, it holds one channel for each kind of exchange with the mesh thread:
//!
//! - [`on_demand`] caches the status reports that the mesh thread builds.
//! - [`inspection_queue`] carries queries about this gateway's replica.
//! - [`peer_rpc`] carries the application's questions to other gateways.
//! - [`load_sampler`] collects the load that request threads report.

pub(crate) mod inspection_queue;
pub(crate) mod load_sampler;
pub(crate) mod on_demand;
pub(crate) mod peer_rpc;

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::Duration;

use arc_swap::ArcSwap;
use covey_crdt::id::ReplicaId;
use covey_mesh::input::{Local, MonoTime};
use covey_mesh::node::Directory;
use covey_mesh::status::{Phase, Status};
use covey_mesh::summary::MeshView;
use crossbeam::queue::ArrayQueue;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, watch};

use crate::authentication::secrets::Secrets;
use crate::discovery::addresses::Addresses;
use crate::discovery::refusals::Refusals;
use crate::platform::Platform;
use crate::shared::inspection_queue::InspectionQueue;
use crate::shared::load_sampler::LoadSignal;
use crate::shared::on_demand::OnDemand;
use crate::shared::peer_rpc::PeerRpc;
use crate::statistics::counters::NetCounters;
use crate::statistics::link_snapshot::LinkSnapshot;
use crate::statistics::saved_state::SavedState;

/// Capacity of the queue from request threads to the mesh thread, enough for about one second on a busy gateway.
/// Entries are small, because they share their block hashes with the request.
pub const COMMANDS_MAX: usize = 8_192;

/// The part of a node's status that is always current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BasicStatus {
    /// The gateway's replica ID.
    pub replica_id: ReplicaId,
    /// Whether the replica is joining, in sync or catching up.
    pub phase: Phase,
}

impl BasicStatus {
    /// Returns the condition of a node that has just started.
    pub(crate) fn joining(replica_id: ReplicaId) -> Self {
        Self {
            replica_id,
            phase: Phase::Joining,
        }
    }
}

/// A request to stop the mesh, in order of urgency. A request can be escalated but not withdrawn.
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

/// The state that one mesh thread publishes. Each thread has its own copy, so a stalled thread that wakes up after
/// being replaced cannot overwrite its successor's state.
#[derive(Debug)]
pub(crate) struct ThreadState {
    pub(crate) basic_status: ArcSwap<BasicStatus>,
    pub(crate) status: OnDemand<Status>,
    pub(crate) view: OnDemand<MeshView>,
    pub(crate) links: ArcSwap<Vec<LinkSnapshot>>,
    pub(crate) addresses: ArcSwap<Addresses>,
    heartbeat_us: AtomicU64,
    is_replaced: AtomicBool,
}

impl ThreadState {
    /// Creates the state for a thread that is about to start. `now` counts as its first heartbeat.
    pub(crate) fn new(replica_id: ReplicaId, name: &str, now: MonoTime) -> Self {
        let status = Status {
            name: name.to_owned(),
            replica_id: replica_id.to_string(),
            ..Status::default()
        };
        Self {
            basic_status: ArcSwap::from_pointee(BasicStatus::joining(replica_id)),
            status: OnDemand::new(status),
            view: OnDemand::new(MeshView::default()),
            links: ArcSwap::default(),
            addresses: ArcSwap::default(),
            heartbeat_us: AtomicU64::new(now.us),
            is_replaced: AtomicBool::new(false),
        }
    }

    pub(crate) fn replica_id(&self) -> ReplicaId {
        self.basic_status.load().replica_id
    }

    /// Records a heartbeat, which tells the watchdog that the thread is making progress.
    pub(crate) fn heartbeat(&self, now: MonoTime) {
        self.heartbeat_us.store(now.us, Ordering::Release);
    }

    /// Returns the time since the last heartbeat.
    pub(crate) fn heartbeat_age(&self, now: MonoTime) -> Duration {
        let heartbeat_us = self.heartbeat_us.load(Ordering::Acquire);
        Duration::from_micros(now.us.saturating_sub(heartbeat_us))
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
    pub(crate) inspections: InspectionQueue,
    pub(crate) peer_rpc: PeerRpc,
    /// Wakes the loop for commands, queries, stops and changed load.
    pub(crate) wake: Notify,
    pub(crate) load_signal: LoadSignal,
    /// Whether the node was idle after the last loop iteration.
    pub(crate) is_idle: watch::Sender<bool>,
    /// The state of the current mesh thread.
    pub(crate) current: ArcSwap<ThreadState>,
    pub(crate) counters: Arc<NetCounters>,
    pub(crate) refusals: Refusals,
    /// A recent copy of the known gateways, which the next mesh thread starts with.
    pub(crate) directory: ArcSwap<Directory>,
    /// The latest secrets, or `None` while the initial ones still apply.
    pub(crate) secrets: watch::Sender<Option<Secrets>>,
    /// The latest seeds, or `None` while the initial ones still apply.
    pub(crate) seeds: watch::Sender<Option<Vec<String>>>,
    pub(crate) saved: ArcSwap<SavedState>,
    /// How many mesh threads have started since the last save. This detects a state file that causes a crash loop.
    pub(crate) restores: AtomicU64,
    pub(crate) watchdog: OnceLock<Thread>,
    stop: AtomicU8,
    has_stopped: Mutex<bool>,
    stopped: Condvar,
}

impl Shared {
    /// Creates the shared state, with `first` as the state of the first mesh thread.
    pub(crate) fn new(platform: Arc<dyn Platform>, first: Arc<ThreadState>) -> Self {
        Self {
            platform,
            commands: ArrayQueue::new(COMMANDS_MAX),
            inspections: InspectionQueue::default(),
            peer_rpc: PeerRpc::default(),
            wake: Notify::new(),
            load_signal: LoadSignal::default(),
            is_idle: watch::Sender::new(false),
            current: ArcSwap::new(first),
            counters: Arc::default(),
            refusals: Refusals::default(),
            directory: ArcSwap::default(),
            secrets: watch::Sender::new(None),
            seeds: watch::Sender::new(None),
            saved: ArcSwap::default(),
            restores: AtomicU64::new(0),
            watchdog: OnceLock::new(),
            stop: AtomicU8::new(Stop::No as u8),
            has_stopped: Mutex::new(false),
            stopped: Condvar::new(),
        }
    }

    /// Returns the most urgent stop request so far.
    pub(crate) fn stop(&self) -> Stop {
        match self.stop.load(Ordering::Acquire) {
            0 => Stop::No,
            1 => Stop::Graceful,
            _ => Stop::Now,
        }
    }

    /// Asks the mesh thread and the watchdog to stop, without waiting for them.
    pub(crate) fn request_stop(&self, mode: Stop) {
        self.stop.fetch_max(mode as u8, Ordering::AcqRel);
        self.wake.notify_one();
        if let Some(watchdog) = self.watchdog.get() {
            watchdog.unpark();
        }
    }

    /// Signals that shutdown is complete. Stalled threads may still exist.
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

    /// Updates the published statistics about the state files.
    pub(crate) fn update_saved(&self, change: impl Fn(&mut SavedState)) {
        self.saved.rcu(|before| {
            let mut state = SavedState::clone(before);
            change(&mut state);
            state
        });
    }
}
