//! A socket for KV events that counts subscriptions. Events that are sent before a subscription has arrived are lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use zeromq::{Socket as _, SocketRecv as _, SocketSend as _, XPubSocket, ZmqMessage};

/// Publishes scripted KV events.
pub struct Publisher {
    /// `tcp://host:port`.
    pub endpoint: String,
    /// Number of the next batch.
    pub seq: u64,
    messages: mpsc::UnboundedSender<(ZmqMessage, oneshot::Sender<()>)>,
    subscriptions: Arc<AtomicUsize>,
}

impl Publisher {
    /// Binds a free port.
    pub async fn start() -> Self {
        let mut socket = XPubSocket::new();
        let endpoint = socket
            .bind("tcp://127.0.0.1:0")
            .await
            .expect("it binds")
            .to_string();
        let (messages, mut queue) = mpsc::unbounded_channel();
        let publisher = Self {
            endpoint,
            seq: 0,
            messages,
            subscriptions: Arc::default(),
        };
        let subscriptions = Arc::clone(&publisher.subscriptions);
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    next = queue.recv() => {
                        let Some((message, sent)) = next else { return };
                        // Fails if a test has killed a subscriber.
                        let _ = socket.send(message).await;
                        let _ = sent.send(());
                    }
                    received = socket.recv() => {
                        subscriptions.fetch_add(usize::from(received.is_ok()), Ordering::SeqCst);
                    }
                }
            }
        });
        publisher
    }

    /// Returns the number of subscriptions that have arrived.
    pub fn subscriptions(&self) -> usize {
        self.subscriptions.load(Ordering::SeqCst)
    }

    /// Returns the port of its endpoint.
    pub fn port(&self) -> Option<u16> {
        self.endpoint.rsplit(':').next()?.parse().ok()
    }

    /// Publishes the next batch.
    pub async fn send(&mut self, payload: Vec<u8>) {
        let mut message = ZmqMessage::from("kv");
        message.push_back(self.seq.to_be_bytes().to_vec().into());
        message.push_back(payload.into());
        self.seq += 1;
        let (sent, is_sent) = oneshot::channel();
        let _ = self.messages.send((message, sent));
        is_sent.await.expect("the socket is open");
    }

    /// Publishes a batch of events of rank 0, with the present time.
    pub async fn publish(&mut self, events: &[Value]) {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        let payload = rmp_serde::to_vec(&(now.as_secs_f64(), events, 0));
        self.send(payload.expect("JSON can be encoded")).await;
    }

    /// Publishes a prompt in the array format of vLLM. Its blocks have four tokens. Tokens and hashes count from
    /// `first`.
    pub async fn stored(&mut self, first: u32, blocks: u32) {
        let [hashes, tokens] =
            [blocks, 4 * blocks].map(|count| Vec::from_iter(first..first + count));
        let event = json!(["BlockStored", hashes, null, tokens, 4, null, "GPU"]);
        self.publish(&[event]).await;
    }
}
