//! The accept loop, with TLS termination, a connection limit (I9: resources are bounded) and graceful shutdown.
//!
//! Load balancers keep sending traffic for a few seconds after a shutdown begins. Until the listener closes, it still
//! accepts connections, but each response carries `Connection: close` or is followed by a GOAWAY. Idle connections are
//! closed last.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use covey::internal::supervise;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tracing::{debug, warn};

use super::budget::Budget;
use super::connections::{ConnectionPermit, Connections};
use super::outbox::Outbox;
use crate::config::SharedConfig;
use crate::telemetry::counters::Counters;
use crate::telemetry::log_limit::LogLimit;

/// Timeout for the TLS handshake, and for the first byte if the protocol has no idle timeout.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a failure to accept a connection, for example because there are no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The application protocol served on a port.
pub(crate) trait Protocol: Send + Sync + 'static {
    /// Whether the protocol closes connections that never send anything. If not, the listener closes them.
    const HAS_IDLE_TIMEOUT: bool;

    /// Serves a connection until it ends. Once `stopped` completes, closes it after its last request.
    fn serve(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        permit: Arc<ConnectionPermit>,
        outbox: Arc<Outbox>,
        stopped: impl Future<Output = ()> + Send,
    ) -> impl Future<Output = ()> + Send;

    /// Reports that a client has rejected the certificate, or does not speak TLS.
    fn on_failed_handshake(&self, _permit: &ConnectionPermit) {}
}

/// The settings and limits of a port.
#[derive(Clone)]
pub(crate) struct Listener {
    pub(crate) config: SharedConfig,
    /// Whether the port uses TLS when a certificate is configured.
    pub(crate) uses_tls: bool,
    pub(crate) connections: Budget,
    pub(crate) local_responses: Budget,
    pub(crate) counters: Arc<Counters>,
    pub(crate) stopped: watch::Receiver<bool>,
}

impl Listener {
    /// Accepts connections until `stopped` is true, and returns when all requests have ended. Dropping the future
    /// closes all connections.
    pub(crate) async fn serve(self, socket: TcpListener, protocol: Arc<impl Protocol>) {
        let serve = |stream, permit| {
            self.clone()
                .serve_connection(stream, permit, Arc::clone(&protocol))
        };
        accept(
            socket,
            self.connections.clone(),
            self.stopped.clone(),
            serve,
        )
        .await;
    }

    /// Completes the TLS handshake, if the port has one, and serves the connection.
    async fn serve_connection<P: Protocol>(
        mut self,
        stream: TcpStream,
        permit: Arc<ConnectionPermit>,
        protocol: Arc<P>,
    ) {
        // Use twice the send timeout, so that the application-level timeout fires first and shows up in the metrics.
        let socket_timeout = self.config.load().limits.send_timeout.saturating_mul(2);
        set_send_timeout(&stream, socket_timeout);
        if !P::HAS_IDLE_TIMEOUT && timeout(HANDSHAKE_TIMEOUT, stream.readable()).await.is_err() {
            return;
        }

        let tls = if self.uses_tls {
            self.config.load().tls.clone()
        } else {
            None
        };
        let outbox = Outbox::new(self.local_responses, permit.number(), self.counters);
        let stopped = async { drop(self.stopped.wait_for(|stopped| *stopped).await) };
        let Some(tls) = tls else {
            return protocol.serve(stream, permit, outbox, stopped).await;
        };

        // A TLS session takes over 1 KiB. Boxing keeps it out of every enclosing future, which plaintext connections
        // would pay for, too.
        let accepted = async { TlsAcceptor::from(tls).accept(stream).await.map(Box::new) };
        match timeout(HANDSHAKE_TIMEOUT, Box::pin(accepted)).await {
            Ok(Ok(stream)) => protocol.serve(stream, permit, outbox, stopped).await,
            Ok(Err(error)) => {
                debug!("a TLS handshake failed: {error}");
                // A TCP health check closes the connection without a handshake, which gives another kind of error.
                if error.kind() == io::ErrorKind::InvalidData {
                    protocol.on_failed_handshake(&permit);
                }
            }
            Err(_) => debug!("a TLS handshake took too long"),
        }
    }
}

/// Runs `serve` for each connection, within the limit of `budget`. Once `stopped` is true, closes the socket and waits
/// for the open connections to finish.
pub(crate) async fn accept<F: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    budget: Budget,
    stopped: watch::Receiver<bool>,
    serve: impl Fn(TcpStream, Arc<ConnectionPermit>) -> F,
) {
    // The socket and the open connections survive a restart of the accept loop.
    let connections = Connections::new(budget);
    let tasks = Mutex::new(JoinSet::new());
    supervise("listener", || {
        accept_until_stopped(&listener, &connections, &tasks, stopped.clone(), &serve)
    })
    .await;

    drop(listener);
    let mut tasks = tasks.into_inner();
    while tasks.join_next().await.is_some() {}
}

/// Accepts connections and spawns a task for each one into `tasks`, until `stopped` is true.
async fn accept_until_stopped<F: Future<Output = ()> + Send + 'static>(
    listener: &TcpListener,
    connections: &Arc<Connections>,
    tasks: &Mutex<JoinSet<()>>,
    mut stopped: watch::Receiver<bool>,
    serve: &impl Fn(TcpStream, Arc<ConnectionPermit>) -> F,
) {
    loop {
        let admitted = async {
            let (stream, peer) = listener.accept().await?;
            let mut permit = connections.admit().await;
            permit.peer = Some(peer.ip());
            io::Result::Ok((stream, Arc::new(permit)))
        };
        let admitted = tokio::select! {
            admitted = admitted => admitted,
            _ = stopped.wait_for(|stopped| *stopped) => break,
        };
        let (stream, permit) = match admitted {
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

        // Disable Nagle's algorithm, which would delay streamed tokens. A failure only costs latency.
        let _ = stream.set_nodelay(true);

        // Reap finished tasks, so that the set does not grow without bound.
        let mut tasks = tasks.lock();
        while tasks.try_join_next().is_some() {}

        // Box the future, because each async function that takes it by value would store another copy.
        let connection = Box::pin(serve(stream, Arc::clone(&permit)));
        tasks.spawn(async move { permit.run(connection).await });
    }
}

/// Sets `TCP_USER_TIMEOUT` on Linux, so that the kernel closes a connection whose peer stops accepting data. This also
/// covers WebSocket sessions, and responses that are already entirely in the socket buffer.
pub(crate) fn set_send_timeout(stream: &TcpStream, timeout: Duration) {
    // If this fails, the application-level send timeout still applies to responses.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_user_timeout(Some(timeout));
    #[cfg(not(target_os = "linux"))]
    let _ = (stream, timeout);
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use covey_router::Limit;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn a_panic_of_the_accept_loop_closes_neither_the_port_nor_other_connections()
    -> io::Result<()> {
        let accepted = AtomicUsize::new(0);
        let echo = move |mut stream: TcpStream, _| {
            assert_ne!(accepted.fetch_add(1, Ordering::Relaxed), 1, "injected");
            async move {
                let (mut reader, mut writer) = stream.split();
                let _ = tokio::io::copy(&mut reader, &mut writer).await;
            }
        };
        let socket = TcpListener::bind("127.0.0.1:0").await?;
        let address = socket.local_addr()?;
        let budget = Budget::new(Limit {
            amount: 4,
            is_multi_tenant: false,
        });
        let (_stop, stopped) = watch::channel(false);
        tokio::spawn(accept(socket, budget, stopped, echo));

        let earlier = TcpStream::connect(address).await?;
        let _trigger = TcpStream::connect(address).await?;
        let later = TcpStream::connect(address).await?;

        for mut stream in [later, earlier] {
            stream.write_u8(7).await?;
            assert_eq!(stream.read_u8().await?, 7);
        }
        Ok(())
    }
}
