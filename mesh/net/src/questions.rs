//! Questions of one host to the hosts of all its peers, such as for the decisions about a request.
//!
//! They have their own stream, and never reach the node. Upholds I9: if a queue is full, a question has no answer.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use covey_crdt::id::GatewayName;
use parking_lot::Mutex;
use quinn::{Connection, RecvStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout_at};

use crate::framing::{FrameError, prefix, read_bounded};

/// First byte of the stream.
pub(crate) const QUESTION_STREAM: u8 = 0x40;
/// Largest size of a frame: its kind, its ID and its content.
const BYTES_MAX: usize = 128 * 1024;
/// Frames that wait for one link, and questions that wait for the host.
const WAITING_MAX: usize = 16;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The kinds of frames.
const QUESTION: u8 = 0;
const ANSWER: u8 = 1;

/// The question of a peer's host.
#[derive(Debug)]
pub struct Question {
    /// Its content, in the format of the host.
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

/// The frames for one link.
#[derive(Clone, Debug)]
pub(crate) struct Outbox(mpsc::Sender<Bytes>);

impl Outbox {
    fn send(&self, kind: u8, id: u64, content: &[u8]) {
        let frame = [&[kind][..], &id.to_le_bytes(), content].concat();
        if frame.len() <= BYTES_MAX {
            let _ = self.0.try_send(frame.into());
        }
    }
}

/// The open questions in both directions.
#[derive(Debug)]
pub(crate) struct Questions {
    asked: Mutex<Asked>,
    to_host: mpsc::Sender<Question>,
    received: tokio::sync::Mutex<mpsc::Receiver<Question>>,
}

#[derive(Debug, Default)]
struct Asked {
    links: Vec<(GatewayName, Outbox)>,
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
    /// Adds a link until the receiver of its frames is dropped.
    pub(crate) fn add_link(&self, peer: GatewayName) -> (Outbox, mpsc::Receiver<Bytes>) {
        let (sender, frames) = mpsc::channel(WAITING_MAX);
        let links = &mut self.asked.lock().links;
        links.retain(|(_, link)| !link.0.is_closed());
        links.push((peer, Outbox(sender.clone())));
        (Outbox(sender), frames)
    }

    pub(crate) async fn ask(&self, question: &[u8]) -> Vec<(GatewayName, Option<Bytes>)> {
        let (deadline, mut answers) = (sleep(ANSWER_TIMEOUT).deadline(), Vec::new());
        for (peer, answer) in self.send_to_all(question) {
            answers.push((
                peer,
                timeout_at(deadline, answer).await.ok().and_then(Result::ok),
            ));
        }
        answers
    }

    fn send_to_all(&self, question: &[u8]) -> Vec<(GatewayName, oneshot::Receiver<Bytes>)> {
        let Asked {
            links,
            open,
            last_id,
        } = &mut *self.asked.lock();
        open.retain(|_, answer| !answer.is_closed());
        let send = |(peer, link): &(GatewayName, Outbox)| {
            let (sender, answer) = oneshot::channel();
            *last_id += 1;
            open.insert(*last_id, sender);
            link.send(QUESTION, *last_id, question);
            (peer.clone(), answer)
        };
        links
            .iter()
            .filter(|(_, link)| !link.0.is_closed())
            .map(send)
            .collect()
    }

    pub(crate) async fn next(&self) -> Question {
        self.received
            .lock()
            .await
            .recv()
            .await
            .expect("it has the sender")
    }

    /// Reads the questions and answers of a peer.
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

/// Writes the frames for a peer. The first one opens the stream.
pub(crate) async fn write(
    connection: Connection,
    mut frames: mpsc::Receiver<Bytes>,
) -> Result<(), FrameError> {
    let mut frame = frames.recv().await.ok_or(FrameError::Ended)?;
    let mut stream = connection.open_uni().await?;
    stream.write_all(&[QUESTION_STREAM]).await?;
    loop {
        stream
            .write_all_chunks(&mut [prefix(&frame), frame])
            .await?;
        frame = frames.recv().await.ok_or(FrameError::Ended)?;
    }
}
