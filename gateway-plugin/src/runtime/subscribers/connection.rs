//! [`Connection`]: a task that reads one socket of an engine and decodes its messages.
//!
//! If its queue is full, the task stops reading. The engine then queues messages up to its
//! high-water mark and drops further ones. The subscriber sees that gap in the numbers of the
//! batches. The messages are those of `ZmqEventPublisher` in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_events.py) and
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/disaggregation/kv_events.py).

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use covey_events::subscriber::{Batch, Input, ReplayEnd};
use covey_events::zmtp::ZmtpSocket;
use covey_router::{Endpoint, Source};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Maximum number of queued messages.
const MESSAGES_MAX: usize = 16;
/// Delay before the first attempt to reconnect. It doubles with each failure, up to a limit, and varies by a fifth.
const RECONNECT_MS_MIN: u64 = 100;
const RECONNECT_MS_MAX: u64 = 5_000;
/// Duration after which a connection counts as stable, so that the delay starts from its minimum again.
const STABLE: Duration = Duration::from_secs(5);

/// Message of a connection.
pub(super) enum Signal {
    Input(Input),
    /// Reason why there is no subscription; `None` if there is one.
    Trouble(Option<String>),
}

/// The task of a socket. Dropping it closes the socket and discards its messages.
pub(super) struct Connection {
    signals: mpsc::Receiver<Signal>,
    task: JoinSet<()>,
}

impl Connection {
    /// Subscribes to the events of an engine, and reconnects when the connection is lost.
    pub(super) fn subscribe(source: Source) -> Self {
        let (sender, signals) = mpsc::channel(MESSAGES_MAX);
        let mut task = JoinSet::new();
        task.spawn(subscribe(source, sender));
        Self { signals, task }
    }

    /// Requests a replay that starts with batch `from`.
    pub(super) fn replay(endpoint: Endpoint, ask: u64, from: u64) -> Self {
        let (sender, signals) = mpsc::channel(MESSAGES_MAX);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let how = if replay(&endpoint, ask, from, &sender).await.is_ok() {
                ReplayEnd::Marked
            } else {
                ReplayEnd::Cut
            };
            send(&sender, Input::ReplayEnded { ask, how }).await;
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
    // The task is aborted when the receiver is dropped.
    let _ = signals.send(Signal::Input(input)).await;
}

async fn subscribe(source: Source, signals: mpsc::Sender<Signal>) {
    let mut failures = 0;
    loop {
        let error =
            match ZmtpSocket::subscribe(source.events.authority(), source.topic.as_bytes()).await {
                Err(error) => error,
                Ok(mut socket) => {
                    let connected = Instant::now();
                    let _ = signals.send(Signal::Trouble(None)).await;
                    send(&signals, Input::Connected).await;
                    let error = loop {
                        match socket.receive().await {
                            Err(error) => break error,
                            Ok(frames) => {
                                if let Some(batch) = read(&frames) {
                                    send(&signals, Input::Message(batch)).await;
                                }
                            }
                        }
                    };
                    send(&signals, Input::Lost).await;
                    if connected.elapsed() >= STABLE {
                        failures = 0;
                    }
                    error
                }
            };
        let is_closed = error.kind() == io::ErrorKind::UnexpectedEof;
        let why = if is_closed {
            "the engine closed the connection".to_owned()
        } else {
            error.to_string()
        };
        let _ = signals
            .send(Signal::Trouble(Some(format!("{}: {why}", source.events))))
            .await;
        let delay_ms = (RECONNECT_MS_MIN << failures).min(RECONNECT_MS_MAX);
        let jitter_ms = RandomState::new().hash_one(failures) % (2 * delay_ms / 5 + 1);
        sleep(Duration::from_millis(delay_ms - delay_ms / 5 + jitter_ms)).await;
        failures = (failures + 1).min(10);
    }
}

/// Reads a replay up to its end, which is a message with an empty payload.
async fn replay(
    endpoint: &Endpoint,
    ask: u64,
    from: u64,
    signals: &mpsc::Sender<Signal>,
) -> io::Result<()> {
    // The empty frame is the delimiter that a REQ socket would add. The engine expects it.
    let mut socket = ZmtpSocket::request(endpoint.authority(), &[b"", &from.to_be_bytes()]).await?;
    loop {
        let frames = socket.receive().await?;
        if frames.last().is_some_and(Bytes::is_empty) {
            return Ok(());
        }
        if let Some(batch) = read(&frames) {
            send(signals, Input::Replayed { ask, batch }).await;
        }
    }
}

/// Returns number and payload of a message. They are its last frames. A topic, an empty frame or both can precede them.
pub(in crate::runtime) fn numbered(frames: &[Bytes]) -> Option<(u64, &[u8])> {
    let [.., seq, payload] = frames else {
        return None;
    };
    Some((u64::from_be_bytes(seq[..].try_into().ok()?), payload))
}

fn read(frames: &[Bytes]) -> Option<Box<Batch>> {
    numbered(frames).map(|(seq, payload)| Box::new(Batch::decode(seq, payload)))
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
