//! A socket for KV events that counts subscriptions. Events that are sent before a subscription has arrived are lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{mpsc, oneshot};
use zeromq::{Socket as _, SocketRecv as _, SocketSend as _, XPubSocket, ZmqMessage};

use crate::fake::until;

pub(crate) struct Publisher {
    messages: mpsc::UnboundedSender<(ZmqMessage, oneshot::Sender<()>)>,
    subscriptions: Arc<AtomicUsize>,
}

impl Publisher {
    /// Binds a free port. Returns the publisher and its endpoint.
    pub(crate) async fn bind() -> (Self, String) {
        let mut socket = XPubSocket::new();
        let endpoint = socket
            .bind("tcp://127.0.0.1:0")
            .await
            .expect("it binds")
            .to_string();
        let (messages, mut queue) = mpsc::unbounded_channel();
        let publisher = Self {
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
        (publisher, endpoint)
    }

    /// Waits until this many subscriptions have arrived.
    pub(crate) async fn subscribed(&self, count: usize) {
        until("the gateways have subscribed", || {
            self.subscriptions.load(Ordering::SeqCst) >= count
        })
        .await;
    }

    pub(crate) async fn send(&self, message: ZmqMessage) -> Result<(), oneshot::error::RecvError> {
        let (sent, is_sent) = oneshot::channel();
        let _ = self.messages.send((message, sent));
        is_sent.await
    }
}
