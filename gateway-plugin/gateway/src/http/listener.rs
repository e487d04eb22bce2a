//! Accepts connections of clients, of Envoy or of routers, within limits, and closes them without losing a request.
//!
//! When the gateway shuts down, load balancers still send for some seconds. Until the listener closes, new connections
//! are accepted, and each response contains `Connection: close`, or is followed by a GOAWAY. Idle connections are
//! closed last.
//!
//! Upholds I9: connections are bounded.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tracing::{debug, warn};

use super::budget::Budget;
use super::connections::{Connections, Slot};
use super::outbox::Outbox;
use crate::config::SharedConfig;
use crate::telemetry::counters::Counters;
use crate::telemetry::log_limit::LogLimit;

/// Time for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a failure to accept a connection, for example because there are no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The protocol of a port.
pub(crate) trait Protocol: Send + Sync + 'static {
    /// Whether it closes a connection on which nothing ever arrives. Otherwise, the listener does.
    const HAS_IDLE_TIMEOUT: bool;

    /// Serves a connection until it ends. After `stopped` has completed, it ends with its last request.
    fn serve(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        slot: Arc<Slot>,
        outbox: Arc<Outbox>,
        stopped: impl Future<Output = ()> + Send,
    ) -> impl Future<Output = ()> + Send;
}

/// The settings and limits of a port.
#[derive(Clone)]
pub(crate) struct Listener {
    pub(crate) config: SharedConfig,
    /// Whether the port uses the certificate of the configuration, if there is one.
    pub(crate) uses_tls: bool,
    pub(crate) connections: Budget,
    pub(crate) own_responses: Budget,
    pub(crate) counters: Arc<Counters>,
    pub(crate) stopped: watch::Receiver<bool>,
}

impl Listener {
    /// Accepts connections until `stopped` is true, and returns when all requests have ended. Dropping the future
    /// closes all connections.
    pub(crate) async fn serve(self, socket: TcpListener, protocol: Arc<impl Protocol>) {
        let serve = |stream, slot| self.clone().connected(stream, slot, Arc::clone(&protocol));
        accept(
            socket,
            self.connections.clone(),
            self.stopped.clone(),
            serve,
        )
        .await;
    }

    /// Completes the TLS handshake, if the port has one, and serves the connection.
    async fn connected<P: Protocol>(
        mut self,
        stream: TcpStream,
        slot: Arc<Slot>,
        protocol: Arc<P>,
    ) {
        // Later than the timeout of a response, which is counted.
        set_send_timeout(
            &stream,
            self.config.load().limits.send_timeout.saturating_mul(2),
        );
        if !P::HAS_IDLE_TIMEOUT && timeout(HANDSHAKE_TIMEOUT, stream.readable()).await.is_err() {
            return;
        }
        let tls = self.config.load().tls.clone().filter(|_| self.uses_tls);
        let outbox = Outbox::new(self.own_responses, slot.number(), self.counters);
        let stopped = async { drop(self.stopped.wait_for(|stopped| *stopped).await) };
        let Some(tls) = tls else {
            return protocol.serve(stream, slot, outbox, stopped).await;
        };
        // A TLS session has over 1 KiB. Without the boxes, each level of futures would have room for it, also for plain
        // connections.
        let accepted = async { TlsAcceptor::from(tls).accept(stream).await.map(Box::new) };
        match timeout(HANDSHAKE_TIMEOUT, Box::pin(accepted)).await {
            Ok(Ok(stream)) => protocol.serve(stream, slot, outbox, stopped).await,
            Ok(Err(error)) => debug!("a TLS handshake failed: {error}"),
            Err(_) => debug!("a TLS handshake took too long"),
        }
    }
}

/// Runs `serve` for each connection within the limit of `budget`. It ends as [`Listener::serve`] does.
pub(crate) async fn accept<F: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    budget: Budget,
    mut stopped: watch::Receiver<bool>,
    serve: impl Fn(TcpStream, Arc<Slot>) -> F,
) {
    let (connections, mut tasks) = (Connections::new(budget), JoinSet::new());
    loop {
        let admitted = async {
            let (stream, _) = listener.accept().await?;
            io::Result::Ok((stream, Arc::new(connections.admit().await)))
        };
        let admitted = tokio::select! {
            admitted = admitted => admitted,
            _ = stopped.wait_for(|stopped| *stopped) => break,
        };
        let (stream, slot) = match admitted {
            Ok(admitted) => admitted,
            Err(error) => {
                static LINES: LogLimit = LogLimit::new();
                if LINES.allows() {
                    warn!("cannot accept a connection: {error}");
                }
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        // Without it, the pieces of a stream wait for acknowledgements. A failure only costs latency.
        let _ = stream.set_nodelay(true);
        while tasks.try_join_next().is_some() {}
        // Boxed, because each level of futures that takes it as an argument would have a copy.
        let connection = Box::pin(serve(stream, Arc::clone(&slot)));
        tasks.spawn(async move { slot.run(connection).await });
    }
    drop(listener);
    while tasks.join_next().await.is_some() {}
}

/// Makes the system close a connection whose peer takes no data for this time. That also ends WebSocket sessions, and
/// responses that the gateway has written completely.
pub(crate) fn set_send_timeout(stream: &TcpStream, timeout: Duration) {
    // A failure leaves the timeout of responses in `relay`.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_user_timeout(Some(timeout));
    #[cfg(not(target_os = "linux"))]
    let _ = (stream, timeout);
}
