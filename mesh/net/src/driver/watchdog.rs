//! The watchdog thread, which starts the mesh thread and replaces it after a panic or a stall.
//!
//! A replacement gets a new replica ID, and keeps only the known gateways and the state on disk. A stalled thread
//! cannot be killed, so it is marked as replaced and abandoned. If it ever resumes, it exits without publishing
//! anything. Nothing waits for it (I11: a mesh fault never fails a request).
//!
//! A pause of the whole process, as in a frozen container or a VM migration, is not a stall. The watchdog therefore
//! counts only the time that it meant to sleep, and never more than half of the limit at once.

use std::any::Any;
use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle, Thread};
use std::time::Duration;

use covey_crdt::timestamp::WallMs;
use covey_mesh::input::MonoTime;
use tracing::{error, warn};

use crate::config::MeshConfig;
use crate::driver::{Setup, run};
use crate::links::network::NetResources;
use crate::persistence::claim::Claim;
use crate::platform::new_replica_id;
use crate::shared::{Shared, Stop, ThreadState};

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// The restart backoff is reset once a thread has run for this long.
const STABLE_THREAD_AGE: Duration = Duration::from_secs(10);
/// The limit on abandoned threads. Once it is reached, no replacement starts until one of them exits.
const STALLED_MAX: usize = 4;
/// How long an immediate stop waits for an unresponsive mesh thread.
const STOP_WAIT: Duration = Duration::from_millis(400);

/// Supervises the mesh thread.
pub(crate) struct Watchdog {
    pub(crate) config: Arc<MeshConfig>,
    pub(crate) resources: Option<Arc<NetResources>>,
    pub(crate) shared: Arc<Shared>,
    /// Keeps other meshes out of the state directory until the last save has ended.
    pub(crate) _claim: Option<Claim>,
}

type MeshThread = JoinHandle<Result<(), String>>;

/// The current mesh thread.
struct Running {
    state: Arc<ThreadState>,
    thread: MeshThread,
    since: MonoTime,
    /// How long the watchdog has seen no heartbeat.
    silence: Duration,
}

impl Running {
    /// Updates the silence after a sleep of the watchdog that was meant to last `pause`, and has lasted `slept`.
    fn record_sleep(&mut self, pause: Duration, slept: Duration, now: MonoTime) {
        let heartbeat_age = self.state.heartbeat_age(now);
        self.silence = if heartbeat_age < slept {
            heartbeat_age.min(pause)
        } else {
            self.silence + slept.min(pause)
        };
    }
}

/// Wakes the watchdog when a mesh thread returns or panics.
struct WakeOnDrop(Thread);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.unpark();
    }
}

impl Watchdog {
    /// Starts the watchdog thread.
    pub(crate) fn start(self) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let thread = thread::Builder::new()
            .name("covey-watchdog".into())
            .spawn(move || self.watch())?;
        shared.watchdog.get_or_init(|| thread.thread().clone());
        Ok(())
    }

    /// Supervises the mesh thread until a stop is requested, restarting it with exponential backoff.
    fn watch(self) {
        let mut running = self.start_thread(self.shared.current.load_full());
        let mut stalled_threads: Vec<MeshThread> = Vec::new();
        let mut backoff = BACKOFF_MIN;
        let mut start_at = MonoTime::default();
        let mut stop_by = None;
        let mut was_woken = false;

        loop {
            let parked_at = self.shared.platform.mono();
            let pause = self.next_pause(running.as_ref(), was_woken);
            thread::park_timeout(pause);
            let now = self.shared.platform.mono();
            let slept = Duration::from_micros(now.us.saturating_sub(parked_at.us));
            was_woken = slept < pause;
            if let Some(run) = &mut running {
                run.record_sleep(pause, slept, now);
            }

            stalled_threads.retain(|thread| !thread.is_finished());
            if let Some(ended) = running.take_if(|mesh_thread| {
                mesh_thread.thread.is_finished() || mesh_thread.silence >= self.config.stall_after
            }) {
                if now.since(ended.since) >= STABLE_THREAD_AGE {
                    backoff = BACKOFF_MIN;
                }
                self.replace(ended, &mut stalled_threads);
                start_at = now + backoff;
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }

            if self.shared.stop() == Stop::Now {
                let stop_by = *stop_by.get_or_insert(now + STOP_WAIT);
                if now >= stop_by
                    && let Some(mesh_thread) = running.take()
                {
                    warn!("the mesh thread is not responding; stopping without it");
                    mesh_thread.state.replace();
                }
            }
            if running.is_none() && self.shared.stop() != Stop::No {
                // Release the UDP port and the state directory before signalling, so that the caller can reuse them.
                let shared = Arc::clone(&self.shared);
                drop(self);
                shared.set_stopped();
                return;
            }

            if running.is_none() && now >= start_at && stalled_threads.len() < STALLED_MAX {
                running = self.start_next_thread();
                start_at = now + backoff;
            }
        }
    }

    /// Returns how long to sleep. Normally, that is half of the time after which the mesh thread counts as stalled.
    ///
    /// The watchdog polls instead during a restart or a stop. It also polls after being woken, because an exiting
    /// thread wakes it slightly before `is_finished` becomes true.
    fn next_pause(&self, running: Option<&Running>, was_woken: bool) -> Duration {
        let stall_after = self.config.stall_after;
        if let Some(run) = running
            && !was_woken
            && self.shared.stop() == Stop::No
        {
            return stall_after.saturating_sub(run.silence).min(stall_after / 2);
        }
        (stall_after / 8).clamp(Duration::from_millis(5), Duration::from_millis(100))
    }

    /// Starts a replacement thread under a newer replica ID, and points readers at its state.
    fn start_next_thread(&self) -> Option<Running> {
        let platform = &*self.shared.platform;
        let after = WallMs(self.shared.current.load().replica_id().started_ms());
        let state = ThreadState::new(
            new_replica_id(platform, after),
            self.config.node.name.as_str(),
            platform.mono(),
        );
        let state = Arc::new(state);
        self.shared.current.store(Arc::clone(&state));
        self.start_thread(state)
    }

    /// Spawns a mesh thread. On failure, logs the error and returns `None`.
    fn start_thread(&self, state: Arc<ThreadState>) -> Option<Running> {
        let setup = Setup {
            config: Arc::clone(&self.config),
            resources: self.resources.clone(),
            shared: Arc::clone(&self.shared),
            state: Arc::clone(&state),
        };

        let wake = WakeOnDrop(thread::current());
        let thread = thread::Builder::new()
            .name("covey-mesh".into())
            .spawn(move || {
                let _wake = wake;
                run(&setup)
            });

        match thread {
            Ok(thread) => Some(Running {
                state,
                thread,
                since: self.shared.platform.mono(),
                silence: Duration::ZERO,
            }),
            Err(error) => {
                self.shared.counters.restarts_failed.add(1);
                error!(%error, "cannot start the mesh thread; retrying");
                None
            }
        }
    }

    /// Marks a thread that has ended or stalled as replaced, and reports the reason.
    fn replace(&self, mesh_thread: Running, stalled_threads: &mut Vec<MeshThread>) {
        mesh_thread.state.replace();
        let counters = &self.shared.counters;
        let replica_id = mesh_thread.state.replica_id();

        if !mesh_thread.thread.is_finished() {
            counters.restarts_stalled.add(1);
            let stall_ms = self.config.stall_after.as_millis();
            error!(%replica_id, stall_ms, "the mesh thread stalled; starting a new mesh thread");
            stalled_threads.push(mesh_thread.thread);
            return;
        }

        match mesh_thread.thread.join() {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                counters.restarts_failed.add(1);
                error!(%replica_id, error, "the mesh thread failed; starting a new mesh thread");
            }
            Err(panic) => {
                counters.restarts_panicked.add(1);
                error!(%replica_id, panic = panic_message(&*panic), "the mesh thread panicked; starting a new mesh thread");
            }
        }
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("non-string panic payload")
}
