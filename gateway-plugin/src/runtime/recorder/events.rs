//! [`Events`]: writes the batches of an engine in the order of their numbers, each once, and without decoding them.

use std::fmt::Write as _;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use covey_router::{Endpoint, Source};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::super::subscribers::{ZmtpSocket, numbered};
use super::{Lines, RecordError};

/// Maximum number of queued messages.
const MESSAGES_MAX: usize = 16;
/// Maximum time between two messages of a replay. An idle engine answers within 100 ms.
const SILENCE_MAX: Duration = Duration::from_secs(5);

pub(super) struct Events {
    source: Source,
    messages: mpsc::Receiver<io::Result<Vec<Bytes>>>,
    /// Reads the socket, because a read cannot be cancelled and continued.
    _reader: JoinSet<()>,
    /// Number of the next batch.
    next: u64,
    batches: usize,
    replay_problem: Option<String>,
}

impl Events {
    pub(super) async fn subscribe(source: Source) -> Result<Self, RecordError> {
        let socket =
            ZmtpSocket::subscribe(source.events.authority(), source.topic.as_bytes()).await;
        let mut socket =
            socket.map_err(|error| RecordError::Events(source.events.clone(), error))?;
        let ((sender, messages), mut reader) = (mpsc::channel(MESSAGES_MAX), JoinSet::new());
        reader.spawn(async move { while sender.send(socket.receive().await).await.is_ok() {} });
        Ok(Self {
            replay_problem: source
                .replay
                .is_none()
                .then(|| "no endpoint for replays is known".to_owned()),
            source,
            messages,
            _reader: reader,
            next: 0,
            batches: 0,
        })
    }

    /// Writes the batches that arrive until `work` has ended.
    pub(super) async fn record_during<T>(
        &mut self,
        work: impl Future<Output = T>,
        lines: &mut Lines<'_>,
    ) -> Result<T, RecordError> {
        let mut work = pin!(work);
        loop {
            let message = tokio::select! {
                output = &mut work => return Ok(output),
                Some(message) = self.messages.recv() => message,
            };
            let frames =
                message.map_err(|error| RecordError::Events(self.source.events.clone(), error))?;
            if let Some((seq, payload)) = numbered(&frames) {
                if seq > self.next {
                    self.replay(lines).await?;
                }
                self.write(seq, payload, lines)?;
            }
        }
    }

    /// Writes the further batches that the engine has kept. If that fails, the recording continues without replays.
    pub(super) async fn replay(&mut self, lines: &mut Lines<'_>) -> Result<(), RecordError> {
        while let Some(endpoint) = self.source.replay.clone() {
            let from = self.next;
            match self.replay_once(&endpoint, lines).await? {
                Ok(()) => break,
                // Up to version 0.32, vLLM drops messages of a long replay if the reader is slow.
                Err(_) if self.next > from => {}
                Err(error) => {
                    self.replay_problem = Some(format!("no replay from {endpoint}: {error}"));
                    self.source.replay = None;
                }
            }
        }
        Ok(())
    }

    /// The outer error is that of the file, and the inner one that of the engine.
    async fn replay_once(
        &mut self,
        endpoint: &Endpoint,
        lines: &mut Lines<'_>,
    ) -> Result<io::Result<()>, RecordError> {
        let from = self.next;
        let mut socket =
            match ZmtpSocket::request(endpoint.authority(), &[b"", &from.to_be_bytes()]).await {
                Ok(socket) => socket,
                Err(error) => return Ok(Err(error)),
            };
        loop {
            let received = timeout(SILENCE_MAX, socket.receive()).await;
            let frames = match received.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(frames) => frames,
                Err(error) => return Ok(Err(error)),
            };
            match numbered(&frames) {
                Some((_, [])) => return Ok(Ok(())),
                // The first batch can be a later one, because the engine keeps a limited number.
                Some((seq, _)) if seq > self.next && self.next > from => {
                    return Ok(Err(io::Error::other("a batch was dropped")));
                }
                Some((seq, payload)) if seq >= self.next => self.write(seq, payload, lines)?,
                Some(_) | None => {
                    return Ok(Err(io::Error::other(
                        "the response is not the requested batch",
                    )));
                }
            }
        }
    }

    fn write(
        &mut self,
        seq: u64,
        payload: &[u8],
        lines: &mut Lines<'_>,
    ) -> Result<(), RecordError> {
        // A replay and the subscription can both deliver a batch.
        if seq < self.next {
            return Ok(());
        }
        (self.next, self.batches) = (seq.saturating_add(1), self.batches + 1);
        let mut hex = String::with_capacity(2 * payload.len());
        for byte in payload {
            let _ = write!(hex, "{byte:02x}");
        }
        lines.write(&json!({"op": "batch", "t": lines.now(), "seq": seq, "payload_hex": hex}))
    }

    /// Returns the number of written batches, and the reason why there were no replays.
    pub(super) fn finish(self) -> (usize, Option<String>) {
        (self.batches, self.replay_problem)
    }
}
