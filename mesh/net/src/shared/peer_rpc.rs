//! A scatter-gather RPC between gateways. For example, `covey explain` uses it to find out how a request was routed.
//!
//! A *question* goes to every connected peer, and each peer's application may send back a *response*. Both are opaque
//! bytes on a dedicated stream, separate from replication. Delivery is best effort: frames are dropped when a queue is
//! full (I9: memory is bounded).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use covey_crdt::id::GatewayName;
use parking_lot::Mutex;
use quinn::{Connection, RecvStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout_at};

use crate::transport::framing::{FrameError, length_prefix, read_bounded};

/// The first byte of a question stream.
pub(crate) const QUESTION_STREAM: u8 = 0x40;
/// The maximum frame size, including the kind and ID.
const BYTES_MAX: usize = 128 * 1024;
/// Capacity of each peer's outbox, and of the queue of incoming questions.
const WAITING_MAX: usize = 16;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

// Frame kinds.
const QUESTION: u8 = 0;
const RESPONSE: u8 = 1;

/// A question received from a peer.
#[derive(Debug)]
pub struct Question {
    /// The payload, in an application-defined format.
    pub bytes: Bytes,
    id: u64,
    link: Outbox,
}

impl Question {
    /// Sends the response, unless it exceeds 128 KiB.
    pub fn respond(self, bytes: &[u8]) {
        self.link.send(RESPONSE, self.id, bytes);
    }
}

/// The queue of outgoing frames for one peer.
#[derive(Clone, Debug)]
pub(crate) struct Outbox(mpsc::Sender<Bytes>);

impl Outbox {
    /// Queues a frame, or drops it if it is too large or the queue is full.
    fn send(&self, kind: u8, id: u64, content: &[u8]) {
        let frame = [&[kind][..], &id.to_le_bytes(), content].concat();
        if frame.len() <= BYTES_MAX {
            let _ = self.0.try_send(frame.into());
        }
    }
}

/// Tracks incoming and outgoing questions.
#[derive(Debug)]
pub(crate) struct PeerRpc {
    outgoing: Mutex<Outgoing>,
    incoming_sender: mpsc::Sender<Question>,
    received: tokio::sync::Mutex<mpsc::Receiver<Question>>,
}

/// The state needed to send questions and match up their responses.
#[derive(Debug, Default)]
struct Outgoing {
    links: Vec<(GatewayName, Outbox)>,
    /// The callers that are waiting for a response, by question ID.
    pending: BTreeMap<u64, oneshot::Sender<Bytes>>,
    last_id: u64,
}

impl Default for PeerRpc {
    fn default() -> Self {
        let (incoming_sender, received) = mpsc::channel(WAITING_MAX);
        Self {
            outgoing: Mutex::default(),
            incoming_sender,
            received: received.into(),
        }
    }
}

impl PeerRpc {
    /// Registers a connected peer. The peer stays registered until the returned receiver is dropped.
    pub(crate) fn add_link(&self, peer: GatewayName) -> (Outbox, mpsc::Receiver<Bytes>) {
        let (sender, frames) = mpsc::channel(WAITING_MAX);
        let links = &mut self.outgoing.lock().links;
        links.retain(|(_, link)| !link.0.is_closed());
        links.push((peer, Outbox(sender.clone())));
        (Outbox(sender), frames)
    }

    /// Sends a question to all peers, and collects the responses that arrive before a shared deadline.
    pub(crate) async fn broadcast(&self, question: &[u8]) -> Vec<(GatewayName, Option<Bytes>)> {
        let deadline = sleep(RESPONSE_TIMEOUT).deadline();
        let mut responses = Vec::new();
        for (peer, receiver) in self.send_to_all(question) {
            let response = timeout_at(deadline, receiver)
                .await
                .ok()
                .and_then(Result::ok);
            responses.push((peer, response));
        }
        responses
    }

    /// Queues a question for each connected peer under a fresh ID, and returns the receivers for the responses.
    fn send_to_all(&self, question: &[u8]) -> Vec<(GatewayName, oneshot::Receiver<Bytes>)> {
        let Outgoing {
            links,
            pending,
            last_id,
        } = &mut *self.outgoing.lock();
        // Forget earlier questions whose callers have timed out.
        pending.retain(|_, response| !response.is_closed());

        let mut receivers = Vec::new();
        for (peer, link) in links.iter().filter(|(_, link)| !link.0.is_closed()) {
            let (sender, receiver) = oneshot::channel();
            *last_id += 1;
            pending.insert(*last_id, sender);
            link.send(QUESTION, *last_id, question);
            receivers.push((peer.clone(), receiver));
        }
        receivers
    }

    /// Waits for the next incoming question.
    pub(crate) async fn next(&self) -> Question {
        self.received
            .lock()
            .await
            .recv()
            .await
            .expect("the channel should be open, because `self` holds a sender")
    }

    /// Reads a peer's stream, passing questions to the application and responses to the callers waiting for them.
    pub(crate) async fn read(
        &self,
        mut stream: RecvStream,
        link: &Outbox,
    ) -> Result<(), FrameError> {
        loop {
            let mut bytes = read_bounded(&mut stream, BYTES_MAX as u32).await?;
            match (bytes.try_get_u8(), bytes.try_get_u64_le()) {
                (Ok(QUESTION), Ok(id)) => {
                    let _ = self.incoming_sender.try_send(Question {
                        bytes,
                        id,
                        link: link.clone(),
                    });
                }
                (Ok(RESPONSE), Ok(id)) => {
                    if let Some(response) = self.outgoing.lock().pending.remove(&id) {
                        let _ = response.send(bytes);
                    }
                }
                _ => return Err(FrameError::Truncated),
            }
        }
    }
}

/// Writes a peer's outgoing frames. The stream is not opened until there is a frame to send.
pub(crate) async fn write(
    connection: Connection,
    mut frames: mpsc::Receiver<Bytes>,
) -> Result<(), FrameError> {
    let mut frame = frames.recv().await.ok_or(FrameError::ConnectionLost)?;
    let mut stream = connection.open_uni().await?;
    stream.write_all(&[QUESTION_STREAM]).await?;

    loop {
        stream
            .write_all_chunks(&mut [length_prefix(&frame), frame])
            .await?;
        frame = frames.recv().await.ok_or(FrameError::ConnectionLost)?;
    }
}
