//! Receives one gateway's recorded requests from its admin port.
//!
//! The response to `POST /trace` has one JSON message per line: `Start`, then any number of `Request` and `Progress`
//! messages, and finally `End`.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use bytes::{Buf as _, BytesMut};
use covey_crdt::limits::CHAIN_BLOCKS_MAX;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::super::client::ToolError;
use super::file::TraceFile;
use super::gateways::Gateway;
use crate::admin::printable::printable;
use crate::traffic::recorders::{Message, Progress};

/// A gateway that is silent for this long is considered lost. Gateways normally report progress every second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum line length. Each of a prompt's block hashes takes 19 bytes of JSON.
const LINE_BYTES_MAX: usize = 20 * CHAIN_BLOCKS_MAX as usize;

/// One gateway's stream of recorded requests.
pub(super) struct Stream {
    pub(super) name: String,
    /// The admin address, which distinguishes standalone gateways that have the same name.
    pub(super) admin: String,
    /// The gateway's latest counts of dropped and in-flight requests.
    pub(super) progress: Progress,
    /// Set if the stream ended unexpectedly.
    pub(super) lost: Option<Disconnect>,
    /// The gateway's position in the trace header.
    index: usize,
    /// The gateway's ID for this recording, which is needed to stop it.
    id: u64,
    /// When the overall recording started.
    started: Instant,
    /// How long after `started` this stream opened. Gateways send times relative to their stream's start, so adding
    /// this offset aligns them without synchronized clocks.
    offset_us: u64,
    messages: MessageReader,
}

/// When and why a stream ended unexpectedly.
pub(super) struct Disconnect {
    /// Time since the recording started.
    pub(super) after: Duration,
    pub(super) reason: String,
}

impl Stream {
    /// Asks a gateway to start recording, and waits for its `Start` message. `token` is the admin token.
    pub(super) async fn open(
        index: usize,
        gateway: &Gateway,
        token: Option<&str>,
        started: Instant,
    ) -> Result<Self, ToolError> {
        let client = &gateway.client;
        let mut messages = MessageReader {
            response: client.stream("/trace", token, &Value::Null).await?,
            buffer: BytesMut::new(),
        };
        let Ok(Message::Start(id)) = messages.next().await else {
            return Err(client.not_a_gateway("the response to /trace is not a recording"));
        };

        Ok(Self {
            name: gateway.name.clone(),
            admin: client.admin.clone(),
            progress: Progress::default(),
            lost: None,
            index,
            id,
            started,
            offset_us: started.elapsed().as_micros() as u64,
            messages,
        })
    }

    pub(super) const fn id(&self) -> u64 {
        self.id
    }

    /// Asks a gateway to stop recording new requests.
    pub(super) async fn stop(gateway: &Gateway, id: u64, token: Option<&str>) {
        // Errors can be ignored: the stream will either fail as well, or close when this process exits.
        let _ = gateway.client.post("/trace/stop", token, &json!(id)).await;
    }

    /// Copies requests to the file until the stream ends. `stopped_after` is set once the gateways are asked to stop.
    ///
    /// Fails only if the file cannot be written. A broken stream is noted in `self.lost` instead, so that the other
    /// gateways can keep recording.
    pub(super) async fn copy(
        &mut self,
        file: &RefCell<TraceFile>,
        stopped_after: &Cell<Option<Duration>>,
    ) -> Result<(), ToolError> {
        let reason = loop {
            match self.messages.next().await {
                Ok(Message::Request(mut request)) => {
                    request.gateway = self.index;
                    request.at_us = request.at_us.saturating_add(self.offset_us);
                    file.borrow_mut().write(request)?;
                }
                Ok(Message::Progress(progress)) => {
                    self.progress = progress;
                    file.borrow_mut().flush()?;
                }
                Ok(Message::End(progress)) => {
                    self.progress = progress;
                    if stopped_after.get().is_some() {
                        return Ok(());
                    }
                    break "the gateway has shut down".to_owned();
                }
                Ok(Message::Start(_)) => {
                    break "the gateway sent a second start message".to_owned();
                }
                Err(reason) => break reason,
            }
        };

        super::print_notice(&format!(
            "warning: lost the connection to gateway {} at {}: {reason}",
            self.name, self.admin
        ));
        self.lost = Some(Disconnect {
            after: self.started.elapsed(),
            reason,
        });
        Ok(())
    }
}

/// Parses a streaming response as newline-delimited JSON.
struct MessageReader {
    response: reqwest::Response,
    buffer: BytesMut,
}

impl MessageReader {
    /// Reads the next message. Fails with a printable reason if the stream closes, stalls or is malformed.
    async fn next(&mut self) -> Result<Message, String> {
        // The number of buffered bytes that are known to contain no newline.
        let mut searched = 0;
        loop {
            if let Some(offset) = memchr::memchr(b'\n', &self.buffer[searched..]) {
                let line_end = searched + offset;
                let message = serde_json::from_slice(&self.buffer[..line_end]);
                self.buffer.advance(line_end + 1);
                return message.map_err(|error| printable(&format!("invalid line: {error}")));
            }

            searched = self.buffer.len();
            if searched > LINE_BYTES_MAX {
                return Err("the gateway sent a line that is too long".to_owned());
            }

            match timeout(IDLE_TIMEOUT, self.response.chunk()).await {
                Ok(Ok(Some(chunk))) => self.buffer.extend_from_slice(&chunk),
                Ok(Ok(None) | Err(_)) => return Err("the connection was closed".to_owned()),
                Err(_) => return Err(format!("the gateway sent nothing for {IDLE_TIMEOUT:?}")),
            }
        }
    }
}
