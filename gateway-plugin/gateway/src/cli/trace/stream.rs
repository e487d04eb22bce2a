//! [`Stream`]: the requests of one gateway, as they arrive from its admin port.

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

/// Longest time without data. A gateway sends its progress each second.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Longest line. A block takes 19 bytes.
const LINE_BYTES_MAX: usize = 20 * CHAIN_BLOCKS_MAX as usize;

/// The recording of one gateway.
pub(super) struct Stream {
    pub(super) name: String,
    /// Gateways without a mesh can have equal names.
    pub(super) admin: String,
    /// The last numbers that the gateway has sent.
    pub(super) progress: Progress,
    /// When and why the stream has ended early.
    pub(super) lost: Option<(Duration, String)>,
    /// Index of the gateway in the header.
    index: usize,
    id: u64,
    /// Start of the whole recording.
    started: Instant,
    /// Time from there to the start of this stream. With it, the clocks of the gateways need not agree.
    offset_us: u64,
    lines: Lines,
}

impl Stream {
    /// Starts the recording at a gateway.
    pub(super) async fn open(
        index: usize,
        gateway: &Gateway,
        token: Option<&str>,
        started: Instant,
    ) -> Result<Self, ToolError> {
        let client = &gateway.client;
        let mut lines = Lines {
            response: client.stream("/trace", token, &Value::Null).await?,
            buffer: BytesMut::new(),
        };
        let Ok(Message::Start(id)) = lines.next().await else {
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
            lines,
        })
    }

    pub(super) const fn id(&self) -> u64 {
        self.id
    }

    /// Tells a gateway to record no further requests.
    pub(super) async fn stop(gateway: &Gateway, id: u64, token: Option<&str>) {
        // If this fails, the stream fails too, or ends with the process.
        let _ = gateway.client.post("/trace/stop", token, &json!(id)).await;
    }

    /// Writes the requests to the file until the stream ends. Only a problem of the file is an error.
    pub(super) async fn copy(
        &mut self,
        file: &RefCell<TraceFile>,
        stopped_after: &Cell<Option<Duration>>,
    ) -> Result<(), ToolError> {
        let reason = loop {
            match self.lines.next().await {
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
                    break "it has shut down".to_owned();
                }
                Ok(Message::Start(_)) => break "it sent a second start".to_owned(),
                Err(reason) => break reason,
            }
        };
        let (name, admin) = (&self.name, &self.admin);
        super::hint(&format!(
            "warning: lost the gateway {name} at {admin}: {reason}"
        ));
        self.lost = Some((self.started.elapsed(), reason));
        Ok(())
    }
}

struct Lines {
    response: reqwest::Response,
    buffer: BytesMut,
}

impl Lines {
    /// Returns the next message, or the reason why there is none.
    async fn next(&mut self) -> Result<Message, String> {
        let mut searched = 0;
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.buffer[searched..]) {
                let message = serde_json::from_slice(&self.buffer[..searched + end]);
                self.buffer.advance(searched + end + 1);
                return message.map_err(|error| printable(&format!("invalid line: {error}")));
            }
            searched = self.buffer.len();
            if searched > LINE_BYTES_MAX {
                return Err("it sent a line that is too long".to_owned());
            }
            match timeout(SILENCE_MAX, self.response.chunk()).await {
                Ok(Ok(Some(chunk))) => self.buffer.extend_from_slice(&chunk),
                Ok(Ok(None) | Err(_)) => return Err("the connection was closed".to_owned()),
                Err(_) => return Err(format!("it sent nothing for {SILENCE_MAX:?}")),
            }
        }
    }
}
