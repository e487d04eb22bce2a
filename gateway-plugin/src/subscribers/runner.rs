//! Drives the sans-IO [`Subscriber`] state machine with real sockets and a real clock.
//!
//! KV event batches arrive on a long-lived subscription. When the subscriber detects a gap, it asks for a *replay* of
//! the missing batches, which uses a second connection.

use std::future::pending;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use covey_crdt::stored::StoredKey;
use covey_events::subscriber::{
    Counters, Input, Output, Subscriber, SubscriberConfig, SubscriberState,
};
use covey_mesh::input::MonoTime;
use covey_router::micros;
use tokio::time::sleep_until;

use super::connection::{Connection, Signal, Source};

/// Time between two reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Reports are aligned to multiples of this wall-clock interval, so that many subscribers share one wakeup.
const REPORT_GRID_MS: u64 = 250;

/// A subscriber's state, for status pages and metrics.
#[derive(Clone, Debug)]
pub(super) struct RunnerReport {
    pub(super) state: SubscriberState,
    /// Time since the subscriber's health last changed.
    pub(super) state_ms: u64,
    /// The subscriber's position in the event stream, if it has one.
    pub(super) key: Option<StoredKey>,
    /// The engine's block size, or `None` until the first event.
    pub(super) block_tokens: Option<u32>,
    /// Time between the creation and the arrival of the last batch, if the clocks agree.
    pub(super) lag_ms: Option<u64>,
    /// Time since the engine's last message.
    pub(super) silence_ms: u64,
    pub(super) counters: Counters,
    /// Why the subscriber is disconnected, if it is.
    pub(super) connection_error: Option<String>,
}

/// A subscriber and its connections. Dropping it closes them.
pub(super) struct Runner {
    subscriber: Subscriber,
    source: Source,
    started: Instant,
    subscription: Connection,
    replay: Option<Connection>,
    connection_error: Option<String>,
    report_at: Instant,
}

impl Runner {
    /// Starts connecting immediately. Events are only applied after the first [`Input::Incarnation`].
    pub(super) fn start(config: SubscriberConfig, source: Source) -> Self {
        let started = Instant::now();
        Self {
            subscriber: Subscriber::new(config),
            subscription: Connection::subscribe(source.clone()),
            source,
            started,
            replay: None,
            connection_error: Some("connecting".to_owned()),
            report_at: started,
        }
    }

    /// Waits for one message or deadline, and handles it. This method is cancel-safe. Drain [`Self::poll_output`]
    /// between calls, so that outputs do not accumulate.
    pub(super) async fn step(&mut self) {
        let deadline = self.subscriber.next_deadline();
        let deadline = deadline.map(|at| self.started + Duration::from_micros(at.us));
        let wake_at = deadline.map_or(self.report_at, |at| at.min(self.report_at));

        let replayed = async {
            match &mut self.replay {
                Some(replay) => replay.next().await,
                None => pending().await,
            }
        };
        let signal = tokio::select! {
            // Prefer the replay, because live batches pile up in a buffer until the gap is filled.
            biased;
            signal = replayed => signal,
            signal = self.subscription.next() => signal,
            () = sleep_until(wake_at.into()) => Signal::Input(Input::Elapsed),
        };

        match signal {
            Signal::Input(input) => self.handle(input),
            Signal::ConnectionError(connection_error) => self.connection_error = connection_error,
        }
    }

    /// Passes an input to the subscriber.
    pub(super) fn handle(&mut self, input: Input) {
        self.subscriber.handle(self.now(), input);
    }

    /// Returns the subscriber's next output. Replay and reconnect requests are carried out here, and a state change
    /// makes a report due immediately.
    pub(super) fn poll_output(&mut self) -> Option<Output> {
        let output = self.subscriber.poll_output()?;
        match output {
            Output::RequestReplay { request_id, from } => {
                self.replay = Some(Connection::replay(self.source.clone(), request_id, from));
            }
            Output::Reconnect => {
                self.subscription = Connection::subscribe(self.source.clone());
                self.replay = None;
            }
            Output::State(_) => self.report_at = Instant::now(),
            Output::RequestHandOff
            | Output::Publish(_)
            | Output::Reset
            | Output::Probe
            | Output::SubscriberEvent(_) => {}
        }
        Some(output)
    }

    /// Returns a report if one is due, which is about once a second and after every state change.
    pub(super) fn poll_report(&mut self) -> Option<RunnerReport> {
        if Instant::now() < self.report_at {
            return None;
        }

        let now = self.now();
        let state = self.subscriber.state();
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        let wall_ms = since_epoch.map_or(0, |since| since.as_millis() as u64);
        self.report_at =
            Instant::now() + REPORT_INTERVAL - Duration::from_millis(wall_ms % REPORT_GRID_MS);

        Some(RunnerReport {
            state,
            state_ms: now.since_ms(state.since),
            key: self.subscriber.key(),
            block_tokens: self.subscriber.cache().block_tokens(),
            lag_ms: self.subscriber.lag_ms(now, wall_ms),
            silence_ms: self.subscriber.silence_ms(now),
            counters: self.subscriber.counters().clone(),
            connection_error: self.connection_error.clone(),
        })
    }

    /// Exports the subscriber's state so that another gateway can take over. Returns `None` if it has no usable state.
    pub(super) fn export(&self) -> Option<Bytes> {
        self.subscriber.export().map(Bytes::from)
    }

    fn now(&self) -> MonoTime {
        MonoTime {
            us: micros(self.started.elapsed()),
        }
    }
}

#[cfg(test)]
mod tests;
