//! Runs an engine in real time, with one ticket for each request.
//!
//! After a restart, the engine has an empty cache and new hashes. Its KV events are sent to the publisher in their
//! order. Upholds: dropping a ticket cancels the request, so a disconnected client releases its blocks.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use covey_mesh::input::MonoTime;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::kv::{Order, Orders};
use covey_engine::{Engine, EngineConfig, Event, Job, KvBatch, KvTruth, Reject, RequestId, Stats};

/// A fault: the body of `POST /covey/fault`.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Fault {
    /// Restart the engine with an empty cache, new hashes and batches from number 0. Running requests fail.
    Restart {
        /// Number of seconds by which the new clock is behind.
        #[serde(default)]
        clock_back_s: f64,
    },
    /// Clear the cache, like `reset_prefix_cache`. Fails while a block is in use.
    Reset,
}

/// All batches of KV events that an engine has created, each with the start of the engine in seconds of Unix time.
pub type History = Arc<Mutex<Vec<(f64, KvBatch)>>>;

/// An engine in real time.
pub(super) struct Host {
    config: EngineConfig,
    started: Instant,
    /// The engine's time in microseconds, if a test advances it instead of the system's clock.
    manual_us: OnceLock<AtomicU64>,
    state: Mutex<HostState>,
    /// Notified when an idle engine receives a request.
    submitted: Notify,
}

struct HostState {
    engine: Engine,
    /// Start of the engine by its own clock, in seconds of Unix time.
    started_unix_s: f64,
    clock_back_s: f64,
    next_id: u64,
    orders: mpsc::UnboundedSender<Order>,
    history: Option<History>,
    /// Receivers of the content of the cache.
    truths: Vec<oneshot::Sender<(KvTruth, f64)>>,
    /// Receivers of the events of each request. A request has two more events than tokens.
    tickets: HashMap<RequestId, mpsc::UnboundedSender<Event>>,
}

impl Host {
    /// Creates an engine. The orders are for its publisher.
    pub(super) fn new(config: EngineConfig) -> (Arc<Self>, Orders) {
        let (sender, orders) = mpsc::unbounded_channel();
        let state = HostState {
            engine: new_engine(&config),
            started_unix_s: unix_s(),
            clock_back_s: 0.0,
            next_id: 0,
            orders: sender,
            history: None,
            truths: Vec::new(),
            tickets: HashMap::new(),
        };
        (
            Arc::new(Self {
                config,
                started: Instant::now(),
                manual_us: OnceLock::new(),
                state: Mutex::new(state),
                submitted: Notify::new(),
            }),
            orders,
        )
    }

    pub(super) const fn config(&self) -> &EngineConfig {
        &self.config
    }

    pub(super) fn has_manual_clock(&self) -> bool {
        self.manual_us.get().is_some()
    }

    /// Keeps all batches from now on.
    pub(super) fn keep_history(&self) -> History {
        Arc::clone(self.lock().history.get_or_insert_default())
    }

    /// Returns the start of the engine by its own clock, in seconds of Unix time.
    pub(super) fn started_unix_s(&self) -> f64 {
        self.lock().started_unix_s
    }

    /// Returns the content of the cache after the last batch, and the start of the engine. Waits for the end of the
    /// current step.
    pub(super) async fn truth(&self) -> (KvTruth, f64) {
        loop {
            let (sender, truth) = oneshot::channel();
            {
                let mut state = self.lock();
                state.truths.push(sender);
                state.engine.want_truth();
                state.deliver();
            }
            // A restart drops the sender. Then the new engine receives the request.
            if let Ok(truth) = truth.await {
                return truth;
            }
        }
    }

    /// Applies a fault. Returns `false` if the cache cannot be cleared, because the engine is busy.
    pub(super) fn apply(&self, fault: Fault) -> bool {
        let mut state = self.lock();
        match fault {
            Fault::Reset => {
                let is_cleared = state.engine.reset_cache(self.now());
                state.deliver();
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

    /// Submits a job. The ticket receives its events.
    pub(super) fn submit(self: &Arc<Self>, job: Job) -> Result<Ticket, Reject> {
        let mut state = self.lock();
        let id = RequestId(state.next_id);
        state.next_id += 1;
        state.engine.submit(self.now(), id, job)?;
        let (sender, events) = mpsc::unbounded_channel();
        state.tickets.insert(id, sender);
        state.deliver();
        drop(state);
        self.submitted.notify_one();
        Ok(Ticket {
            id,
            events,
            host: Arc::clone(self),
        })
    }

    /// Runs the engine until the future is dropped.
    pub(super) async fn run(&self) {
        if self.has_manual_clock() {
            return std::future::pending().await;
        }
        loop {
            let deadline = {
                let mut state = self.lock();
                state.engine.step(self.now());
                state.deliver();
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

    /// Advances the engine's time. If this is called before [`Self::run`], the system's clock has no effect.
    pub(super) fn advance(&self, us: u64) {
        let mut state = self.lock();
        let manual_us = self.manual_us.get_or_init(AtomicU64::default);
        manual_us.fetch_add(us, Ordering::Relaxed);
        state.engine.step(self.now());
        state.deliver();
    }

    fn cancel(&self, id: RequestId) {
        let mut state = self.lock();
        state.tickets.remove(&id);
        state.engine.cancel(self.now(), id);
        state.deliver();
    }

    fn now(&self) -> MonoTime {
        let us = match self.manual_us.get() {
            Some(us) => us.load(Ordering::Relaxed),
            None => u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX),
        };
        MonoTime { us }
    }

    fn lock(&self) -> MutexGuard<'_, HostState> {
        self.state.lock()
    }
}

impl HostState {
    fn restart(&mut self, config: &EngineConfig, clock_back_s: f64) {
        self.engine = new_engine(config);
        self.clock_back_s = clock_back_s;
        self.started_unix_s = unix_s() - clock_back_s;
        self.tickets.clear();
        self.truths.clear();
        let _ = self.orders.send(Order::Restart);
    }

    /// Sends all events to their receivers. Errors are ignored, because a receiver can be dropped at any time.
    fn deliver(&mut self) {
        while let Some(batch) = self.engine.poll_kv() {
            if let Some(history) = &self.history {
                history.lock().push((self.started_unix_s, batch.clone()));
            }
            let _ = self.orders.send(Order::Batch {
                unix_s: unix_s() - self.clock_back_s,
                batch,
            });
        }
        if let Some(truth) = self.engine.poll_truth() {
            for sender in self.truths.drain(..) {
                let _ = sender.send((truth.clone(), self.started_unix_s));
            }
        }
        while let Some(event) = self.engine.poll_event() {
            let (Event::Finished { id }
            | Event::Admitted { id, .. }
            | Event::Token { id, .. }
            | Event::Preempted { id }) = event;
            if let Some(ticket) = self.tickets.get(&id) {
                let _ = ticket.send(event);
            }
            if matches!(event, Event::Finished { .. }) {
                self.tickets.remove(&id);
            }
        }
    }
}

/// Creates an engine with a random seed for its hashes.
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
pub(super) struct Ticket {
    id: RequestId,
    events: mpsc::UnboundedReceiver<Event>,
    host: Arc<Host>,
}

impl Ticket {
    /// Returns the next event; `None` after the last one.
    pub(super) async fn next(&mut self) -> Option<Event> {
        self.events.recv().await
    }

    /// Returns an ID that is unique across restarts: the start of the engine and the number of the request.
    pub(super) fn unique_id(&self) -> String {
        format!("{:.3}-{}", self.host.started_unix_s(), self.id.0)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.host.cancel(self.id);
    }
}
