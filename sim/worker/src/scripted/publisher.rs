//! [`Publisher`]: a ZeroMQ socket that sends scripted KV events.
//!
//! ZeroMQ drops messages that are sent before a subscription arrives. The publisher counts subscriptions, so that a
//! test can wait for its gateways first.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use zeromq::{Socket as _, SocketRecv as _, SocketSend as _, XPubSocket, ZmqMessage};

/// Publishes scripted KV events.
pub struct Publisher {
    /// The socket's address, as `tcp://host:port`.
    pub endpoint: String,
    /// The next batch's sequence number. A test can change it to simulate a gap.
    pub seq: u64,
    messages: mpsc::UnboundedSender<Outgoing>,
    subscriptions: Arc<AtomicUsize>,
}

struct Outgoing {
    message: ZmqMessage,
    /// Signalled once the message was handed to the socket.
    sent: oneshot::Sender<()>,
}

impl Publisher {
    /// Starts a publisher on a free loopback port.
    pub async fn start() -> Self {
        let mut socket = XPubSocket::new();
        let endpoint = socket
            .bind("tcp://127.0.0.1:0")
            .await
            .expect("a loopback port should be free");

        let (messages, queue) = mpsc::unbounded_channel();
        let subscriptions = Arc::default();
        tokio::spawn(run_socket(socket, queue, Arc::clone(&subscriptions)));

        Self {
            endpoint: endpoint.to_string(),
            seq: 0,
            messages,
            subscriptions,
        }
    }

    /// Returns the number of subscriptions that have arrived.
    pub fn subscriptions(&self) -> usize {
        self.subscriptions.load(Ordering::SeqCst)
    }

    /// Returns the socket's port.
    pub fn port(&self) -> Option<u16> {
        self.endpoint.rsplit(':').next()?.parse().ok()
    }

    /// Publishes a raw payload with the next sequence number, and waits until it is sent.
    pub async fn send(&mut self, payload: Vec<u8>) {
        let mut message = ZmqMessage::from("kv");
        message.push_back(self.seq.to_be_bytes().to_vec().into());
        message.push_back(payload.into());
        self.seq += 1;

        let (sent, confirmation) = oneshot::channel();
        let _ = self.messages.send(Outgoing { message, sent });
        confirmation
            .await
            .expect("the publisher socket should be open");
    }

    /// Publishes `events` as one batch, with the current time and data-parallel rank 0.
    pub async fn publish(&mut self, events: &[Value]) {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        let payload = rmp_serde::to_vec(&(now.as_secs_f64(), events, 0));
        self.send(payload.expect("the event batch should be serializable"))
            .await;
    }

    /// Publishes a `BlockStored` event in vLLM's array format, for a prompt of `blocks` four-token blocks. Token IDs
    /// and block hashes both count up from `first`.
    pub async fn stored(&mut self, first: u32, blocks: u32) {
        const BLOCK_TOKENS: u32 = 4;

        let hashes = Vec::from_iter(first..first + blocks);
        let tokens = Vec::from_iter(first..first + blocks * BLOCK_TOKENS);
        let event = json!([
            "BlockStored",
            hashes,
            null,
            tokens,
            BLOCK_TOKENS,
            null,
            "GPU"
        ]);
        self.publish(&[event]).await;
    }
}

/// Sends queued messages and counts subscriptions, until the [`Publisher`] is dropped.
async fn run_socket(
    mut socket: XPubSocket,
    mut queue: mpsc::UnboundedReceiver<Outgoing>,
    subscriptions: Arc<AtomicUsize>,
) {
    loop {
        tokio::select! {
            next = queue.recv() => {
                let Some(Outgoing { message, sent }) = next else { return };
                // Sending fails if the test killed a subscriber, which is expected.
                let _ = socket.send(message).await;
                let _ = sent.send(());
            }
            // An XPUB socket delivers subscriptions as incoming messages.
            received = socket.recv() => {
                if received.is_ok() {
                    subscriptions.fetch_add(1, Ordering::SeqCst);
                }
            }
        }
    }
}
