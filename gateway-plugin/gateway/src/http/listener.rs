//! Accepts connections of clients, of Envoy or of routers, within limits, and closes them without losing a request.
//!
//! When the gateway shuts down, load balancers still send for some seconds. Until the listener closes, new connections are
//! accepted, and each response contains `Connection: close`, or is followed by a GOAWAY. Idle connections are closed last.
//!
//! Not here: handling requests (`proxy`, `picker`, `indexer`). Upholds I9: connections are bounded.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tracing::{debug, warn};

use super::client_connection::ClientConnection;
use super::port::Port;
use crate::app::gateway::Gateway;
use crate::{indexer, picker};

/// Time for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two checks whether Envoy is still there.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Pause after a failure to accept a connection, for example because there are no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Accepts connections until `stopped` is true, and returns when all requests have ended. Dropping the future
/// closes all connections.
pub(crate) async fn serve(
    listener: TcpListener,
    gateway: Arc<Gateway>,
    mut stopped: watch::Receiver<bool>,
    port: Port,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = async {
            let permit = gateway.connections.load_full().acquire_owned().await;
            (listener.accept().await, permit)
        };
        let (accepted, permit) = tokio::select! {
            accepted = accepted => accepted,
            _ = stopped.wait_for(|stopped| *stopped) => break,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                warn!("cannot accept a connection: {error}");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        // Without it, the pieces of a stream wait for acknowledgements. A failure only costs latency.
        let _ = stream.set_nodelay(true);
        while connections.try_join_next().is_some() {}
        let (gateway, stopped) = (Arc::clone(&gateway), stopped.clone());
        connections.spawn(async move {
            let _permit = permit;
            if port != Port::Clients && timeout(HANDSHAKE_TIMEOUT, stream.readable()).await.is_err()
            {
                return;
            }
            match gateway
                .config()
                .tls
                .clone()
                .filter(|_| port != Port::Health)
            {
                None => connected(gateway, stream, stopped, port).await,
                Some(tls) => {
                    match timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls).accept(stream)).await {
                        Ok(Ok(stream)) => connected(gateway, stream, stopped, port).await,
                        Ok(Err(error)) => debug!("a TLS handshake failed: {error}"),
                        Err(_) => debug!("a TLS handshake took too long"),
                    }
                }
            }
        });
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Serves the requests of a connection until it ends.
async fn connected(
    gateway: Arc<Gateway>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    mut stopped: watch::Receiver<bool>,
    port: Port,
) {
    let stopped = async move {
        let _ = stopped.wait_for(|stopped| *stopped).await;
    };
    if port == Port::Clients {
        return ClientConnection::serve(gateway, stream, stopped).await;
    }
    let service = service_fn(move |request| {
        let gateway = Arc::clone(&gateway);
        async move {
            match port {
                Port::Router => indexer::call(gateway, request).await,
                Port::Clients | Port::Envoy | Port::Health => {
                    picker::call(gateway, request, port).await
                }
            }
        }
    });
    // Envoy sends all requests over few connections.
    let connection = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        // An Envoy that has disappeared does not close its requests.
        .keep_alive_interval(KEEP_ALIVE)
        // The connection's window is larger, so that a request that waits does not stop the others.
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(i32::MAX as u32)
        .max_concurrent_streams(None)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = stopped => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        debug!("a connection ended: {error}");
    }
}
