//! [`Tunnel`]: a WebSocket session between a client and a worker, after the
//! [handshake](super::websocket).
//!
//! Bytes are copied unchanged, and messages are not inspected. A session may be idle indefinitely as long as its worker
//! responds to probes. It counts as an in-flight request, but not against the worker's concurrency limit. The client
//! receives a Close frame if its API key is revoked or the drain timeout expires.

use std::io;
use std::pin::pin;
use std::time::Duration;

use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy, sink, split};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::frames::{CloseStatus, Frames};
use super::observer::Observer;
use crate::lifecycle::SESSION_END_TIMEOUT;

/// Time for the closing handshake after one side has closed its connection. WebSocket has no
/// half-closed state, so the session does not wait longer for the other side.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const BUFFER_BYTES: usize = 8 << 10;

/// A session that the worker has accepted. Dropping it closes both connections.
pub(crate) struct Tunnel {
    /// Completes when the client has been sent the response to its handshake.
    pub(super) client: OnUpgrade,
    pub(super) worker: Upgraded,
    pub(super) observer: Observer,
}

impl Tunnel {
    /// Copies bytes in both directions until the session ends.
    pub(crate) async fn run(mut self) {
        let Ok(client) = self.client.await else {
            return;
        };
        let (mut from_client, mut to_client) = split(TokioIo::new(client));
        let (mut from_worker, mut to_worker) = split(TokioIo::new(self.worker));
        let revoked = self.observer.revoked();
        let mut shutdown = self.observer.shutdown();
        let (close, closing) = oneshot::channel();

        {
            // An I/O error in either direction is treated like EOF.
            let mut downstream = pin!(async {
                let observer = &mut self.observer;
                let _ = copy_observed(&mut from_worker, &mut to_client, observer, closing).await;
                let _ = to_client.shutdown().await;
            });

            // Run until one side closes, or until the gateway ends the session with a close status.
            let close_status = {
                let mut upstream = pin!(async {
                    let _ = copy(&mut from_client, &mut to_worker).await;
                    let _ = to_worker.shutdown().await;
                });
                tokio::select! {
                    () = &mut upstream => {
                        let _ = timeout(CLOSE_TIMEOUT, &mut downstream).await;
                        None
                    }
                    () = &mut downstream => {
                        let _ = timeout(CLOSE_TIMEOUT, upstream).await;
                        None
                    }
                    () = revoked => Some(CloseStatus::PolicyViolation),
                    _ = shutdown.changed() => Some(CloseStatus::GoingAway),
                }
            };

            if let Some(close_status) = close_status {
                let _ = close.send(close_status);
                // Keep draining the client. Closing with unread data would send a TCP reset, which could discard the
                // Close frame.
                let discarded = async { copy(&mut from_client, &mut sink()).await };
                let closed = async { tokio::join!(downstream, discarded) };
                let _ = timeout(SESSION_END_TIMEOUT, closed).await;
            }
        }
        self.observer.tunnel_closed();
    }
}

/// Copies from the worker to the client until the worker closes. When `closing` delivers a status,
/// finishes the current frame and then sends a Close frame.
async fn copy_observed(
    worker: &mut (impl AsyncRead + Unpin),
    client: &mut (impl AsyncWrite + Unpin),
    observer: &mut Observer,
    mut closing: oneshot::Receiver<CloseStatus>,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut frames = Frames::default();
    let mut close_status = None;

    loop {
        // While closing, never read past the end of the current frame.
        let read_limit = match (close_status, frames.missing()) {
            (None, _) => BUFFER_BYTES,
            (Some(close_status), 0) => {
                let frame = frames.close(close_status);
                return client.write_all(frame.as_slice().as_flattened()).await;
            }
            (Some(_), missing) => missing.min(BUFFER_BYTES as u64) as usize,
        };

        let len = tokio::select! {
            biased;
            sent = &mut closing, if close_status.is_none() => {
                close_status = Some(sent.map_err(io::Error::other)?);
                continue;
            }
            len = worker.read(&mut buffer[..read_limit]) => len?,
        };
        if len == 0 {
            return Ok(());
        }

        frames.advance(&buffer[..len]);
        observer.tunnel_data(&buffer[..len]);
        client.write_all(&buffer[..len]).await?;
        // Flush, because TLS buffers whatever the socket does not accept immediately.
        client.flush().await?;
    }
}
