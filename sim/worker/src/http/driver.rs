//! [`Driver`]: runs the virtual-time engine model against the system clock.
//!
//! The driver forwards request events to each request's [`RequestHandle`], and KV events to the publisher, in order.
//! Dropping a handle cancels its request, so a disconnected client releases its blocks.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use covey_engine::{Engine, EngineConfig, Event, Job, KvBatch, KvTruth, Reject, RequestId, Stats};
use covey_mesh::input::MonoTime;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::kv::{Command, Commands};

/// A fault to inject. This is the body of `POST /covey/fault`.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Fault {
    /// Restart the engine. Running requests fail, the cache is emptied, block hashes change, and KV event batches are
    /// numbered from 0 again.
    Restart {
        /// How far the engine's wall clock lags behind the system clock after the restart.
        #[serde(default)]
        clock_back_s: f64,
    },
    /// Clear the cache, like `reset_prefix_cache`. Fails while a block is in use.
    Reset,
}

/// Recorded KV event batches. Each is paired with the engine's start time in Unix seconds, which changes on restart.
pub type History = Arc<Mutex<Vec<(f64, KvBatch)>>>;

/// Owns an engine and advances it in real time.
pub(super) struct Driver {
    config: EngineConfig,
    started: Instant,
    /// The current time, if a test controls the clock. Unset when the system clock is used.
    manual_us: OnceLock<AtomicU64>,
    state: Mutex<DriverState>,
    /// Wakes [`Self::run`] when a request is submitted.
    submitted: Notify,
}

struct DriverState {
    engine: Engine,
    /// The engine's start time according to its possibly skewed clock, in Unix seconds.
    started_unix_s: f64,
    clock_back_s: f64,
    next_id: u64,
    publisher: mpsc::UnboundedSender<Command>,
    history: Option<History>,
    /// Pending calls to [`Driver::truth`].
    truth_waiters: Vec<oneshot::Sender<(KvTruth, f64)>>,
    /// The event channel of each unfinished request. The response length limits how far a channel can grow.
    event_senders: HashMap<RequestId, mpsc::UnboundedSender<Event>>,
    /// After the first token, a request gets one event per this many tokens.
    stream_interval: u32,
}

impl Driver {
    /// Creates an idle engine. Also returns the channel from which its KV event publisher should read.
    pub(super) fn new(config: EngineConfig) -> (Arc<Self>, Commands) {
        let (publisher, commands) = mpsc::unbounded_channel();
        let state = DriverState {
            engine: new_engine(&config),
            started_unix_s: unix_s(),
            clock_back_s: 0.0,
            next_id: 0,
            publisher,
            history: None,
            truth_waiters: Vec::new(),
            event_senders: HashMap::new(),
            stream_interval: 1,
        };

        let driver = Self {
            config,
            started: Instant::now(),
            manual_us: OnceLock::new(),
            state: Mutex::new(state),
            submitted: Notify::new(),
        };
        (Arc::new(driver), commands)
    }

    pub(super) const fn config(&self) -> &EngineConfig {
        &self.config
    }

    /// Sets the number of tokens per token event.
    pub(super) fn set_stream_interval(&self, tokens: u32) {
        self.lock().stream_interval = tokens;
    }

    pub(super) fn has_manual_clock(&self) -> bool {
        self.manual_us.get().is_some()
    }

    /// Starts recording KV event batches.
    pub(super) fn keep_history(&self) -> History {
        Arc::clone(self.lock().history.get_or_insert_default())
    }

    /// Returns the engine's start time according to its possibly skewed clock, in Unix seconds.
    pub(super) fn started_unix_s(&self) -> f64 {
        self.lock().started_unix_s
    }

    /// Returns the cache contents as of the latest KV event batch, and the engine's start time. Waits for the current
    /// step to end if that step is changing the cache.
    pub(super) async fn truth(&self) -> (KvTruth, f64) {
        loop {
            let (sender, receiver) = oneshot::channel();
            {
                let mut state = self.lock();
                state.truth_waiters.push(sender);
                state.engine.request_truth();
                state.forward_events();
            }

            // A restart drops the sender. In that case, ask the new engine.
            if let Ok(truth) = receiver.await {
                return truth;
            }
        }
    }

    /// Injects a fault. Returns `false` if the engine was too busy to clear its cache.
    pub(super) fn apply(&self, fault: Fault) -> bool {
        let mut state = self.lock();
        match fault {
            Fault::Reset => {
                let is_cleared = state.engine.reset_cache(self.now());
                state.forward_events();
                is_cleared
            }
            Fault::Restart { clock_back_s } => {
                state.restart(&self.config, clock_back_s);
                true
            }
        }
    }

    pub(super) fn stats(&self) -> Stats {
        self.lock().engine.stats()
    }

    /// Queues a job in the engine, and returns a handle that receives its events.
    pub(super) fn submit(self: &Arc<Self>, job: Job) -> Result<RequestHandle, Reject> {
        let mut state = self.lock();
        let id = RequestId(state.next_id);
        state.next_id += 1;
        state.engine.submit(self.now(), id, job)?;

        let (sender, events) = mpsc::unbounded_channel();
        state.event_senders.insert(id, sender);
        state.forward_events();
        drop(state);

        self.submitted.notify_one();
        Ok(RequestHandle {
            id,
            events,
            driver: Arc::clone(self),
        })
    }

    /// Completes each engine step when its deadline passes, until the future is dropped. Does nothing if a test
    /// controls the clock.
    pub(super) async fn run(&self) {
        if self.has_manual_clock() {
            return std::future::pending().await;
        }

        loop {
            let deadline = {
                let mut state = self.lock();
                state.engine.step(self.now());
                state.forward_events();
                state.engine.next_deadline()
            };

            match deadline {
                Some(deadline) => tokio::select! {
                    () = sleep_until(self.started + Duration::from_micros(deadline.us)) => {}
                    () = self.submitted.notified() => {}
                },
                None => self.submitted.notified().await,
            }
        }
    }

    /// Advances the manual clock. The first call switches from the system clock, and must precede [`Self::run`].
    pub(super) fn advance(&self, duration: Duration) {
        let mut state = self.lock();
        let manual_us = self.manual_us.get_or_init(AtomicU64::default);
        manual_us.fetch_add(duration.as_micros() as u64, Ordering::Relaxed);

        state.engine.step(self.now());
        state.forward_events();
    }

    fn cancel(&self, id: RequestId) {
        let mut state = self.lock();
        state.event_senders.remove(&id);
        state.engine.cancel(self.now(), id);
        state.forward_events();
    }

    fn now(&self) -> MonoTime {
        let us = match self.manual_us.get() {
            Some(us) => us.load(Ordering::Relaxed),
            None => u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX),
        };
        MonoTime { us }
    }

    fn lock(&self) -> MutexGuard<'_, DriverState> {
        self.state.lock()
    }
}

impl DriverState {
    /// Replaces the engine with a fresh one. Requests in flight fail, because their event channels close.
    fn restart(&mut self, config: &EngineConfig, clock_back_s: f64) {
        self.engine = new_engine(config);
        self.clock_back_s = clock_back_s;
        self.started_unix_s = unix_s() - clock_back_s;

        self.event_senders.clear();
        self.truth_waiters.clear();
        let _ = self.publisher.send(Command::Restart);
    }

    /// Drains the engine's outputs to their receivers. Send errors are ignored, because a receiver may be dropped at
    /// any time.
    fn forward_events(&mut self) {
        while let Some(batch) = self.engine.poll_kv() {
            if let Some(history) = &self.history {
                history.lock().push((self.started_unix_s, batch.clone()));
            }
            let _ = self.publisher.send(Command::Batch {
                unix_s: unix_s() - self.clock_back_s,
                batch,
            });
        }

        if let Some(truth) = self.engine.poll_truth() {
            for sender in self.truth_waiters.drain(..) {
                let _ = sender.send((truth.clone(), self.started_unix_s));
            }
        }

        while let Some(event) = self.engine.poll_event() {
            if let Event::Token { emitted, .. } = event
                && emitted > 1
                && !emitted.is_multiple_of(self.stream_interval)
            {
                continue;
            }

            let (Event::Finished { id }
            | Event::Admitted { id, .. }
            | Event::Token { id, .. }
            | Event::Preempted { id }) = event;
            if let Some(sender) = self.event_senders.get(&id) {
                let _ = sender.send(event);
            }
            if matches!(event, Event::Finished { .. }) {
                self.event_senders.remove(&id);
            }
        }
    }
}

/// Creates an engine with a random hash seed, so that block hashes differ between engines and across restarts.
fn new_engine(config: &EngineConfig) -> Engine {
    Engine::new(EngineConfig {
        hash_seed: RandomState::new().hash_one(0),
        ..config.clone()
    })
}

fn unix_s() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO)
        .as_secs_f64()
}

/// Receives the events of a request. Dropping it cancels the request.
pub(super) struct RequestHandle {
    id: RequestId,
    events: mpsc::UnboundedReceiver<Event>,
    driver: Arc<Driver>,
}

impl RequestHandle {
    /// Returns the next event, or `None` once the request has finished or the engine has restarted.
    pub(super) async fn next(&mut self) -> Option<Event> {
        self.events.recv().await
    }

    /// Returns a request ID that stays unique across restarts, because it includes the engine's start time.
    pub(super) fn unique_id(&self) -> String {
        format!("{:.3}-{}", self.driver.started_unix_s(), self.id.0)
    }
}

impl Drop for RequestHandle {
    fn drop(&mut self) {
        self.driver.cancel(self.id);
    }
}
