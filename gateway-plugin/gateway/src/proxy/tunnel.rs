//! [`Tunnel`]: a WebSocket session between a client and a worker, after the
//! [handshake](super::websocket).
//!
//! Bytes are copied unchanged and frames are not parsed. A session can be silent for any time
//! while its worker answers probes. It counts as a request in flight until it closes, but takes no slot of
//! its worker. It ends when its API key is revoked.

use std::io;
use std::pin::pin;
use std::time::Duration;

use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy, split};
use tokio::time::timeout;

use super::observer::Observer;
use super::silence::SilenceTimeout;
use crate::http::fault::Fault;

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
    pub(super) silence: SilenceTimeout,
}

impl Tunnel {
    /// Copies bytes in both directions until the session ends.
    pub(crate) async fn run(mut self) {
        let Ok(client) = self.client.await else {
            return;
        };
        let (mut from_client, mut to_client) = split(TokioIo::new(client));
        let (mut from_worker, mut to_worker) = split(TokioIo::new(self.worker));
        {
            let revoked = self.observer.revoked();
            // An error in one direction ends the session as the end of its bytes does.
            let mut upstream = pin!(async {
                let _ = copy(&mut from_client, &mut to_worker).await;
                let _ = to_worker.shutdown().await;
            });
            let mut downstream = pin!(async {
                let _ = copy_observed(
                    &mut from_worker,
                    &mut to_client,
                    &mut self.observer,
                    &mut self.silence,
                )
                .await;
                let _ = to_client.shutdown().await;
            });
            let _ = tokio::select! {
                () = &mut upstream => timeout(CLOSE_TIMEOUT, downstream).await,
                () = &mut downstream => timeout(CLOSE_TIMEOUT, upstream).await,
                () = revoked => Ok(()),
            };
        }
        self.observer.tunnel_closed();
    }
}

/// Copies the bytes of the worker until it closes the connection or counts as dead.
async fn copy_observed(
    worker: &mut (impl AsyncRead + Unpin),
    client: &mut (impl AsyncWrite + Unpin),
    observer: &mut Observer,
    silence: &mut SilenceTimeout,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let len = tokio::select! {
            biased;
            len = worker.read(&mut buffer) => len?,
            () = silence.expired() => {
                observer.failed(Fault::Silent, &"it sent nothing and answered no probe");
                0
            }
        };
        if len == 0 {
            return Ok(());
        }
        observer.tunnel_data(&buffer[..len]);
        client.write_all(&buffer[..len]).await?;
        // TLS buffers what the socket does not take at once.
        client.flush().await?;
    }
}
