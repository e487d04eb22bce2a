//! Records an engine's KV event batches in sequence, without duplicates and without decoding them.
//!
//! Batches normally arrive through a ZeroMQ subscription. Gaps are filled with a *replay*, which asks the engine to
//! resend batches from its buffer.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use covey_events::zmtp::ZmtpSocket;
use covey_router::{Endpoint, KvEventSource};
use data_encoding::HEXLOWER;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{LineWriter, RecordError};
use crate::subscribers::split_message;

/// Maximum number of queued messages.
const MESSAGES_MAX: usize = 16;
/// Timeout for each message of a replay. An idle engine responds within 100 ms.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// A subscription whose batches are written to a capture.
pub(super) struct Events {
    source: KvEventSource,
    messages: mpsc::Receiver<io::Result<Vec<Bytes>>>,
    /// The socket is read in a separate task, because reads are not cancel-safe.
    _reader: JoinSet<()>,
    /// The sequence number of the next batch to write.
    next_seq: u64,
    batches: usize,
    replay_problem: Option<String>,
}

impl Events {
    /// Connects to the event endpoint and starts buffering its messages.
    pub(super) async fn subscribe(source: KvEventSource) -> Result<Self, RecordError> {
        let socket =
            ZmtpSocket::subscribe(source.events.authority(), source.topic.as_bytes()).await;
        let mut socket =
            socket.map_err(|error| RecordError::Events(source.events.clone(), error))?;

        let (sender, messages) = mpsc::channel(MESSAGES_MAX);
        let mut reader = JoinSet::new();
        reader.spawn(async move { while sender.send(socket.receive().await).await.is_ok() {} });

        Ok(Self {
            replay_problem: source
                .replay
                .is_none()
                .then(|| "no replay endpoint is known".to_owned()),
            source,
            messages,
            _reader: reader,
            next_seq: 0,
            batches: 0,
        })
    }

    /// Runs `work` to completion, and meanwhile writes incoming batches and fills any gaps between them.
    pub(super) async fn record_during<T>(
        &mut self,
        work: impl Future<Output = T>,
        lines: &mut LineWriter<'_>,
    ) -> Result<T, RecordError> {
        let mut work = pin!(work);
        loop {
            let message = tokio::select! {
                output = &mut work => return Ok(output),
                Some(message) = self.messages.recv() => message,
            };
            let frames =
                message.map_err(|error| RecordError::Events(self.source.events.clone(), error))?;

            if let Some((seq, payload)) = split_message(&frames) {
                if seq > self.next_seq {
                    self.replay(lines).await?;
                }
                self.write(seq, payload, lines)?;
            }
        }
    }

    /// Fetches and writes any batches that we have missed. If that fails, the recording continues without replays.
    pub(super) async fn replay(&mut self, lines: &mut LineWriter<'_>) -> Result<(), RecordError> {
        while let Some(endpoint) = self.source.replay.clone() {
            let from = self.next_seq;
            match self.replay_once(&endpoint, lines).await? {
                Ok(()) => break,
                // Retry as long as there is progress. Up to version 0.32, vLLM drops parts of a long replay if the
                // reader is slow.
                Err(_) if self.next_seq > from => {}
                Err(error) => {
                    self.replay_problem = Some(format!("no replay from {endpoint}: {error}"));
                    self.source.replay = None;
                }
            }
        }
        Ok(())
    }

    /// Requests one replay, and writes its batches until it ends or skips one.
    ///
    /// The outer error means that the file could not be written. The inner error means that the replay failed.
    async fn replay_once(
        &mut self,
        endpoint: &Endpoint,
        lines: &mut LineWriter<'_>,
    ) -> Result<io::Result<()>, RecordError> {
        let from = self.next_seq;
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

            match split_message(&frames) {
                // An empty payload marks the end of the replay.
                Some((_, [])) => return Ok(Ok(())),
                // A gap is only acceptable before the first batch, because the engine's buffer is limited.
                Some((seq, _)) if seq > self.next_seq && self.next_seq > from => {
                    return Ok(Err(io::Error::other("a batch was dropped")));
                }
                Some((seq, payload)) if seq >= self.next_seq => self.write(seq, payload, lines)?,
                Some(_) | None => {
                    return Ok(Err(io::Error::other(
                        "the response is not the requested batch",
                    )));
                }
            }
        }
    }

    /// Writes a batch as a line with a hex payload, unless it was already written.
    fn write(
        &mut self,
        seq: u64,
        payload: &[u8],
        lines: &mut LineWriter<'_>,
    ) -> Result<(), RecordError> {
        // A replay and the subscription can both deliver a batch.
        if seq < self.next_seq {
            return Ok(());
        }

        self.next_seq = seq.saturating_add(1);
        self.batches += 1;

        let hex = HEXLOWER.encode(payload);
        lines.write(&json!({"op": "batch", "t": lines.now(), "seq": seq, "payload_hex": hex}))
    }

    /// Returns the number of batches written and, if replays were unavailable, the reason.
    pub(super) fn finish(self) -> (usize, Option<String>) {
        (self.batches, self.replay_problem)
    }
}
