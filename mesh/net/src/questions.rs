//! A scatter-gather RPC between gateways. For example, `covey explain` uses it to find out how a request was routed.
//!
//! A *question* goes to every connected peer, and each peer's application may send back an *answer*. Both are opaque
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

use crate::framing::{FrameError, length_prefix, read_bounded};

/// The first byte of a question stream.
pub(crate) const QUESTION_STREAM: u8 = 0x40;
/// The maximum frame size, including the kind and ID.
const BYTES_MAX: usize = 128 * 1024;
/// Capacity of each peer's outbox, and of the queue of incoming questions.
const WAITING_MAX: usize = 16;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

// Frame kinds.
const QUESTION: u8 = 0;
const ANSWER: u8 = 1;

/// A question received from a peer.
#[derive(Debug)]
pub struct Question {
    /// The payload, in an application-defined format.
    pub bytes: Bytes,
    id: u64,
    link: Outbox,
}

impl Question {
    /// Sends the answer, unless it exceeds 128 KiB.
    pub fn answer(self, bytes: &[u8]) {
        self.link.send(ANSWER, self.id, bytes);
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
pub(crate) struct Questions {
    asked: Mutex<Asked>,
    to_host: mpsc::Sender<Question>,
    received: tokio::sync::Mutex<mpsc::Receiver<Question>>,
}

/// The state needed to send questions and match up their answers.
#[derive(Debug, Default)]
struct Asked {
    links: Vec<(GatewayName, Outbox)>,
    /// The callers that are waiting for an answer, by question ID.
    open: BTreeMap<u64, oneshot::Sender<Bytes>>,
    last_id: u64,
}

impl Default for Questions {
    fn default() -> Self {
        let (to_host, received) = mpsc::channel(WAITING_MAX);
        Self {
            asked: Mutex::default(),
            to_host,
            received: received.into(),
        }
    }
}

impl Questions {
    /// Registers a connected peer. The peer stays registered until the returned receiver is dropped.
    pub(crate) fn add_link(&self, peer: GatewayName) -> (Outbox, mpsc::Receiver<Bytes>) {
        let (sender, frames) = mpsc::channel(WAITING_MAX);
        let links = &mut self.asked.lock().links;
        links.retain(|(_, link)| !link.0.is_closed());
        links.push((peer, Outbox(sender.clone())));
        (Outbox(sender), frames)
    }

    /// Sends a question to all peers, and collects the answers that arrive before a shared deadline.
    pub(crate) async fn ask(&self, question: &[u8]) -> Vec<(GatewayName, Option<Bytes>)> {
        let deadline = sleep(ANSWER_TIMEOUT).deadline();
        let mut answers = Vec::new();
        for (peer, receiver) in self.send_to_all(question) {
            let answer = timeout_at(deadline, receiver)
                .await
                .ok()
                .and_then(Result::ok);
            answers.push((peer, answer));
        }
        answers
    }

    /// Queues a question for each connected peer under a fresh ID, and returns the receivers for the answers.
    fn send_to_all(&self, question: &[u8]) -> Vec<(GatewayName, oneshot::Receiver<Bytes>)> {
        let Asked {
            links,
            open,
            last_id,
        } = &mut *self.asked.lock();
        // Forget earlier questions whose callers have timed out.
        open.retain(|_, answer| !answer.is_closed());

        let mut receivers = Vec::new();
        for (peer, link) in links.iter().filter(|(_, link)| !link.0.is_closed()) {
            let (sender, receiver) = oneshot::channel();
            *last_id += 1;
            open.insert(*last_id, sender);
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

    /// Reads a peer's stream, passing questions to the application and answers to the callers waiting for them.
    pub(crate) async fn read(
        &self,
        mut stream: RecvStream,
        link: &Outbox,
    ) -> Result<(), FrameError> {
        loop {
            let mut bytes = read_bounded(&mut stream, BYTES_MAX as u32).await?;
            match (bytes.try_get_u8(), bytes.try_get_u64_le()) {
                (Ok(QUESTION), Ok(id)) => {
                    let _ = self.to_host.try_send(Question {
                        bytes,
                        id,
                        link: link.clone(),
                    });
                }
                (Ok(ANSWER), Ok(id)) => {
                    if let Some(answer) = self.asked.lock().open.remove(&id) {
                        let _ = answer.send(bytes);
                    }
                }
                _ => return Err(FrameError::Cut),
            }
        }
    }
}

/// Writes a peer's outgoing frames. The stream is not opened until there is a frame to send.
pub(crate) async fn write(
    connection: Connection,
    mut frames: mpsc::Receiver<Bytes>,
) -> Result<(), FrameError> {
    let mut frame = frames.recv().await.ok_or(FrameError::Ended)?;
    let mut stream = connection.open_uni().await?;
    stream.write_all(&[QUESTION_STREAM]).await?;

    loop {
        stream
            .write_all_chunks(&mut [length_prefix(&frame), frame])
            .await?;
        frame = frames.recv().await.ok_or(FrameError::Ended)?;
    }
}
