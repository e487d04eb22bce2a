//! Tasks that read KV event batches from an engine's ZeroMQ sockets, or from the embedding gateway.
//!
//! When a task's queue is full, it stops reading. The engine then buffers messages up to its high-water mark and drops
//! the rest. The subscriber notices the gap in the sequence numbers, and can request a *replay* of the missing batches.
//!
//! The message format is defined by `ZmqEventPublisher` in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_events.py) and
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/disaggregation/kv_events.py).

use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};
use std::{fmt, io};

use bytes::Bytes;
use covey_events::subscriber::{Batch, Input, ReplayEnd};
use covey_events::zmtp::ZmtpSocket;
use covey_router::KvEventSource;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::feed::EventStream;

/// Maximum number of queued messages.
const MESSAGES_MAX: usize = 16;
/// The bounds of the exponential backoff between connection attempts.
const RECONNECT_MS_MIN: u64 = 100;
const RECONNECT_MS_MAX: u64 = 5_000;
const BACKOFF_STEPS_MAX: u32 = 10;
/// The backoff is reset once a connection has lasted this long.
const STABLE: Duration = Duration::from_secs(5);

/// Where a worker's events come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Engine(KvEventSource),
    Host(EventStream),
}

impl Source {
    pub(super) const fn has_replay(&self) -> bool {
        match self {
            Self::Engine(source) => source.replay.is_some(),
            Self::Host(_) => true,
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Engine(source) => source.events.fmt(f),
            Self::Host(_) => f.write_str("host"),
        }
    }
}

/// A message from a connection's task.
pub(super) enum Signal {
    Input(Input),
    /// Why the subscription is down, or `None` once it is connected.
    ConnectionError(Option<String>),
}

/// A handle to the task that reads a socket. Dropping it closes the socket and discards unread messages.
pub(super) struct Connection {
    signals: mpsc::Receiver<Signal>,
    task: JoinSet<()>,
}

impl Connection {
    /// Subscribes to the events of an engine, and reconnects when the connection is lost.
    pub(super) fn subscribe(source: Source) -> Self {
        let (sender, signals) = mpsc::channel(MESSAGES_MAX);
        let mut task = JoinSet::new();
        match source {
            Source::Engine(source) => task.spawn(subscribe(source, sender)),
            Source::Host(stream) => task.spawn(follow_host(stream, sender)),
        };
        Self { signals, task }
    }

    /// Requests a replay starting at sequence number `from_seq`. The results are tagged with `request_id`.
    pub(super) fn replay(source: Source, request_id: u64, from_seq: u64) -> Self {
        let (sender, signals) = mpsc::channel(MESSAGES_MAX);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let outcome = if replay(&source, request_id, from_seq, &sender).await.is_ok() {
                ReplayEnd::Complete
            } else {
                ReplayEnd::Interrupted
            };
            send(
                &sender,
                Input::ReplayEnded {
                    request_id,
                    outcome,
                },
            )
            .await;
        });
        Self { signals, task }
    }

    /// Returns the next signal. This waits forever if the task has ended.
    pub(super) async fn next(&mut self) -> Signal {
        if let Some(signal) = self.signals.recv().await {
            return signal;
        }

        // Propagate a panic to the subscription, whose supervisor restarts both tasks.
        if let Some(Err(error)) = self.task.join_next().await
            && let Ok(panic) = error.try_into_panic()
        {
            std::panic::resume_unwind(panic);
        }
        std::future::pending().await
    }
}

async fn send(signals: &mpsc::Sender<Signal>, input: Input) {
    // A send error needs no handling, because dropping the receiver also aborts this task.
    let _ = signals.send(Signal::Input(input)).await;
}

/// Forwards the batches that the host feeds.
async fn follow_host(stream: EventStream, signals: mpsc::Sender<Signal>) {
    let mut batches = stream.subscribe();
    let _ = signals.send(Signal::ConnectionError(None)).await;
    send(&signals, Input::Connected).await;

    loop {
        match batches.recv().await {
            Ok(batch) => send(&signals, Input::Message(Box::new(Batch::clone(&batch)))).await,
            // The subscriber notices the gap in the sequence numbers.
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

/// Maintains a subscription forever, reporting each failure and reconnecting with backoff.
async fn subscribe(source: KvEventSource, signals: mpsc::Sender<Signal>) {
    let mut failures = 0;
    loop {
        let socket =
            ZmtpSocket::subscribe(source.events.authority(), source.topic.as_bytes()).await;
        let error = match socket {
            Err(error) => error,
            Ok(mut socket) => {
                let connected = Instant::now();
                let _ = signals.send(Signal::ConnectionError(None)).await;
                send(&signals, Input::Connected).await;

                let error = forward_batches(&mut socket, &signals).await;
                send(&signals, Input::Disconnected).await;
                if connected.elapsed() >= STABLE {
                    failures = 0;
                }
                error
            }
        };

        let is_closed = error.kind() == io::ErrorKind::UnexpectedEof;
        let reason = if is_closed {
            "the engine closed the connection".to_owned()
        } else {
            error.to_string()
        };
        let _ = signals
            .send(Signal::ConnectionError(Some(format!(
                "{}: {reason}",
                source.events
            ))))
            .await;

        sleep(reconnect_delay(failures)).await;
        failures = (failures + 1).min(BACKOFF_STEPS_MAX);
    }
}

/// Forwards batches until the socket fails, and returns its error.
async fn forward_batches(socket: &mut ZmtpSocket, signals: &mpsc::Sender<Signal>) -> io::Error {
    loop {
        let frames = match socket.receive().await {
            Ok(frames) => frames,
            Err(error) => return error,
        };
        if let Some(batch) = read(&frames) {
            send(signals, Input::Message(batch)).await;
        }
    }
}

/// Returns an exponential backoff with ±20 % of jitter.
fn reconnect_delay(failures: u32) -> Duration {
    let delay_ms = (RECONNECT_MS_MIN << failures).min(RECONNECT_MS_MAX);
    let jitter_ms = RandomState::new().hash_one(failures) % (2 * delay_ms / 5 + 1);
    Duration::from_millis(delay_ms - delay_ms / 5 + jitter_ms)
}

/// Requests a replay and forwards its batches until the end marker, which is a message with an empty payload.
async fn replay(
    source: &Source,
    request_id: u64,
    from_seq: u64,
    signals: &mpsc::Sender<Signal>,
) -> io::Result<()> {
    let endpoint = match source {
        Source::Engine(source) => source.replay.as_ref().ok_or(io::ErrorKind::Unsupported)?,
        Source::Host(stream) => {
            for batch in stream.replay(from_seq).into_iter().map(Box::new) {
                send(signals, Input::Replayed { request_id, batch }).await;
            }
            return Ok(());
        }
    };

    // The engine expects the empty delimiter frame that a REQ socket would add.
    let mut socket =
        ZmtpSocket::request(endpoint.authority(), &[b"", &from_seq.to_be_bytes()]).await?;

    loop {
        let frames = socket.receive().await?;
        if frames.last().is_some_and(Bytes::is_empty) {
            return Ok(());
        }
        if let Some(batch) = read(&frames) {
            send(signals, Input::Replayed { request_id, batch }).await;
        }
    }
}

/// Extracts the sequence number and payload from a message's last two frames, ignoring any topic or delimiter.
pub(crate) fn split_message(frames: &[Bytes]) -> Option<(u64, &[u8])> {
    let [.., seq, payload] = frames else {
        return None;
    };
    Some((u64::from_be_bytes(seq[..].try_into().ok()?), payload))
}

fn read(frames: &[Bytes]) -> Option<Box<Batch>> {
    split_message(frames).map(|(seq, payload)| Box::new(Batch::decode(seq, payload)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "injected")]
    async fn a_panic_of_the_socket_task_reaches_the_subscription() {
        let (_, signals) = mpsc::channel(1);
        let mut task = JoinSet::new();
        task.spawn(async { panic!("injected") });

        let mut connection = Connection { signals, task };
        let _ = tokio::time::timeout(STABLE, connection.next()).await;
    }

    #[test]
    fn number_and_payload_are_the_last_frames() {
        let (seq, payload) = (
            Bytes::copy_from_slice(&7_u64.to_be_bytes()),
            Bytes::from_static(b"\x92\x00\x90"),
        );
        let number = |frames: &[Bytes]| read(frames).map(|batch| (batch.seq, batch.is_damaged));
        for topic in [vec![], vec![Bytes::new()], vec![Bytes::new(), "kv".into()]] {
            assert_eq!(
                number(&[topic, vec![seq.clone(), payload.clone()]].concat()),
                Some((7, false))
            );
        }
        assert_eq!(
            (
                number(std::slice::from_ref(&seq)),
                number(&["kv".into(), seq])
            ),
            (None, None)
        );
    }
}
