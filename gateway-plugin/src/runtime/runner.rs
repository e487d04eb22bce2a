//! Runs an [`Subscriber`] for one engine, with real connections and a real clock.
//!
//! Not here: the connections (`connection`), all decisions (`subscriber`). Each feed has its own tasks, so a slow engine does
//! not affect others.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_crdt::stored::{StoredKey, StoredOp};
use covey_mesh::feed::Role;
use covey_mesh::input::MonoTime;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::sleep_until;

use super::connection::{Connection, Signal};
use super::zmtp::Endpoint;
use crate::kv_events::subscriber::{
    Counters, FeedView, Input, Output, Subscriber, SubscriberConfig, SubscriberEvent,
    SubscriberState,
};

/// Maximum number of queued commands. The host waits if there are more.
const COMMANDS_MAX: usize = 64;
/// Time between two reports.
const REPORT: Duration = Duration::from_secs(1);

/// Endpoints of an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// Endpoint that publishes events.
    pub events: Endpoint,
    /// Endpoint that replays events, if there is one.
    pub replay: Option<Endpoint>,
    /// Prefix of the topics that are read; empty for all.
    pub topic: String,
}

/// State of a feed, for status and metrics.
#[derive(Clone, Debug)]
pub struct FeedReport {
    /// The accuracy.
    pub state: SubscriberState,
    /// Time since the accuracy changed, in milliseconds.
    pub state_ms: u64,
    /// Key of the state; `None` if there is no state.
    pub key: Option<StoredKey>,
    /// Number of tokens in a block; `None` until the first event.
    pub block_tokens: Option<u32>,
    /// Time between the creation and the arrival of the last batch in milliseconds, if the clocks agree.
    pub lag_ms: Option<u64>,
    /// Time since the last message of the engine, in milliseconds.
    pub proven_ms: u64,
    /// Counters.
    pub counters: Counters,
    /// Reason why there is no connection; `None` if there is one.
    pub trouble: Option<String>,
}

/// Receives the outputs of a feed. The methods must not block.
pub trait Sink: Send + Sync + 'static {
    /// Publishes an op.
    fn ingested(&self, op: StoredOp);
    /// Removes the placements of the worker, because its engine restarted.
    fn reset(&self, worker: &WorkerId);
    /// Requests the boot ID of the worker.
    fn probe(&self, worker: &WorkerId);
    /// Requests the state of another gateway. [`RunnerHandle::handed_off`] is the response.
    fn ask_hand_off(&self, worker: &WorkerId);
    /// Reports an observation for operators.
    fn record_event(&self, worker: &WorkerId, event: SubscriberEvent);
    /// Reports the state of the feed: once a second, and when the accuracy changes.
    fn report(&self, worker: &WorkerId, report: FeedReport);
}

/// A running feed. Dropping the handle stops it.
#[derive(Debug)]
pub struct RunnerHandle {
    commands: mpsc::Sender<Signal>,
    task: JoinHandle<()>,
}

impl RunnerHandle {
    /// Starts a feed on the current runtime. It connects at once, and reads events after the first [`Self::incarnation`].
    #[must_use]
    pub fn start(config: SubscriberConfig, source: Source, sink: Arc<dyn Sink>) -> Self {
        let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
        Self {
            commands,
            task: tokio::spawn(Runner::new(config, source, sink).run(inbox)),
        }
    }

    async fn send(&self, input: Input) {
        // The task runs as long as the handle exists.
        let _ = self.commands.send(Signal::Input(input)).await;
    }

    /// Sets the incarnation of the worker in the replica.
    pub async fn incarnation(&self, incarnation: Incarnation) {
        self.send(Input::Incarnation(incarnation)).await;
    }

    /// Sets the feed of the worker in the replica.
    pub async fn feed(&self, feed: Option<FeedView>) {
        self.send(Input::Feed(feed)).await;
    }

    /// Starts a new generation, because the ops of the current one cannot be published.
    pub async fn open_generation(&self) {
        self.send(Input::Restart).await;
    }

    /// Sets the role of the gateway for the feed.
    pub async fn role(&self, role: Role) {
        self.send(Input::Role(role)).await;
    }

    /// Sets the replica ID of the gateway after it took a new one.
    pub async fn replica_id(&self, replica_id: ReplicaId) {
        self.send(Input::ReplicaId(replica_id)).await;
    }

    /// Passes the state of another gateway; `None` if no gateway has one.
    pub async fn handed_off(&self, state: Option<Bytes>) {
        self.send(Input::HandedOff(state)).await;
    }

    /// Exports the state for another gateway; `None` if it cannot be used.
    pub async fn export(&self) -> Option<Bytes> {
        let (sender, receiver) = oneshot::channel();
        self.commands.send(Signal::Export(sender)).await.ok()?;
        receiver.await.ok().flatten()
    }
}

impl Drop for RunnerHandle {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Runner {
    worker: WorkerId,
    subscriber: Subscriber,
    source: Source,
    sink: Arc<dyn Sink>,
    started: Instant,
    subscription: Connection,
    replay: Option<Connection>,
    trouble: Option<String>,
    report_at: Instant,
}

impl Runner {
    fn new(config: SubscriberConfig, source: Source, sink: Arc<dyn Sink>) -> Self {
        let started = Instant::now();
        Self {
            worker: config.worker.clone(),
            subscriber: Subscriber::new(config),
            subscription: Connection::subscribe(source.clone()),
            source,
            sink,
            started,
            replay: None,
            trouble: Some("connecting".to_owned()),
            report_at: started,
        }
    }

    async fn run(mut self, mut commands: mpsc::Receiver<Signal>) {
        loop {
            let deadline = self
                .subscriber
                .next_deadline()
                .map(|at| self.started + Duration::from_micros(at.us));
            let until = deadline.map_or(self.report_at, |at| at.min(self.report_at));
            let (subscription, replay) = (&mut self.subscription, &mut self.replay);
            let replayed = async {
                match replay {
                    Some(replay) => replay.next().await,
                    None => std::future::pending().await,
                }
            };
            let signal = tokio::select! {
                biased;
                command = commands.recv() => match command {
                    Some(command) => command,
                    None => return,
                },
                signal = replayed => signal,
                signal = subscription.next() => signal,
                () = sleep_until(until.into()) => Signal::Input(Input::Elapsed),
            };
            match signal {
                Signal::Input(input) => self.handle(input),
                Signal::Trouble(trouble) => self.trouble = trouble,
                Signal::Export(sender) => {
                    // The host may have stopped waiting.
                    let _ = sender.send(self.subscriber.export().map(Bytes::from));
                }
            }
            if self.report_at <= Instant::now() {
                self.report_at = Instant::now() + REPORT;
                self.report();
            }
        }
    }

    fn now(&self) -> MonoTime {
        MonoTime {
            us: u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX),
        }
    }

    fn handle(&mut self, input: Input) {
        self.subscriber.handle(self.now(), input);
        while let Some(output) = self.subscriber.poll_output() {
            match output {
                Output::Ask { ask, from } => {
                    self.replay = self
                        .source
                        .replay
                        .clone()
                        .map(|endpoint| Connection::replay(endpoint, ask, from));
                }
                Output::AskHandOff => self.sink.ask_hand_off(&self.worker),
                Output::Reconnect => {
                    self.subscription = Connection::subscribe(self.source.clone());
                    self.replay = None;
                }
                Output::Publish(op) => self.sink.ingested(op),
                Output::Reset => self.sink.reset(&self.worker),
                Output::Probe => self.sink.probe(&self.worker),
                Output::SubscriberEvent(event) => self.sink.record_event(&self.worker, event),
                Output::State(_) => self.report_at = Instant::now(),
            }
        }
    }

    fn report(&self) {
        let (now, state) = (self.now(), self.subscriber.state());
        let wall_ms = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_millis() as u64);
        let report = FeedReport {
            state,
            state_ms: now.since_ms(state.since),
            key: self.subscriber.key(),
            block_tokens: self.subscriber.cache().block_tokens(),
            lag_ms: self.subscriber.lag_ms(now, wall_ms),
            proven_ms: self.subscriber.proven_ms(now),
            counters: self.subscriber.counters().clone(),
            trouble: self.trouble.clone(),
        };
        self.sink.report(&self.worker, report);
    }
}

#[cfg(test)]
mod tests;
