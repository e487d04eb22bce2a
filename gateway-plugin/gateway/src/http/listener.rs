//! Accepts connections of clients, of Envoy or of routers, within limits, and closes them without losing a request.
//!
//! When the gateway shuts down, load balancers still send for some seconds. Until the listener closes, new connections are
//! accepted, and each response contains `Connection: close`, or is followed by a GOAWAY. Idle connections are closed last.
//!
//! Not here: handling requests (`proxy`, `picker`, `indexer`). Upholds I9: connections are bounded.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use covey::Client;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tracing::{debug, warn};

use super::budget::Budget;
use super::client_connection::ClientConnection;
use super::connections::{Connections, Slot};
use super::fault::Fault;
use super::outbox::{Delivery, Kind, Outbox};
use super::port::Port;
use super::streams::Streams;
use crate::app::gateway::Gateway;
use crate::telemetry::log_limit::LogLimit;
use crate::{indexer, picker};

/// Time for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two checks whether Envoy is still there.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Bytes that a router can send before the indexer reads them. No call waits, so a larger window would only take memory.
const ROUTER_WINDOW_BYTES: u32 = 2 << 20;
/// Concurrent calls on a connection besides the requests in flight, such as health checks and rejected calls.
const SPARE_STREAMS: u32 = 256;
/// Pause after a failure to accept a connection, for example because there are no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Accepts connections until `stopped` is true, and returns when all requests have ended. Dropping the future
/// closes all connections.
pub(crate) async fn serve(
    listener: TcpListener,
    gateway: Arc<Gateway>,
    stopped: watch::Receiver<bool>,
    port: Port,
) {
    let budget = match port {
        Port::Clients | Port::Envoy | Port::Router => gateway.budgets.connections.clone(),
        Port::Health => gateway.budgets.operator_connections(),
    };
    let serve = |stream, slot| secure(Arc::clone(&gateway), (stream, slot), stopped.clone(), port);
    accept(listener, budget, stopped.clone(), serve).await;
}

/// Runs `serve` for each connection within the limit of `budget`. It ends as [`serve`] does.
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

/// Completes the TLS handshake, if the port has one, and serves the connection.
async fn secure(
    gateway: Arc<Gateway>,
    (stream, slot): (TcpStream, Arc<Slot>),
    stopped: watch::Receiver<bool>,
    port: Port,
) {
    // Later than the timeout of a response, which is counted.
    set_send_timeout(
        &stream,
        gateway.config().limits.send_timeout.saturating_mul(2),
    );
    if port != Port::Clients && timeout(HANDSHAKE_TIMEOUT, stream.readable()).await.is_err() {
        return;
    }
    let Some(tls) = gateway
        .config()
        .tls
        .clone()
        .filter(|_| port != Port::Health)
    else {
        return connected(gateway, slot, stream, stopped, port).await;
    };
    match timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls).accept(stream)).await {
        Ok(Ok(stream)) => connected(gateway, slot, stream, stopped, port).await,
        Ok(Err(error)) => debug!("a TLS handshake failed: {error}"),
        Err(_) => debug!("a TLS handshake took too long"),
    }
}

/// Serves the requests of a connection until it ends.
async fn connected(
    gateway: Arc<Gateway>,
    slot: Arc<Slot>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    mut stopped: watch::Receiver<bool>,
    port: Port,
) {
    let stopped = async move {
        let _ = stopped.wait_for(|stopped| *stopped).await;
    };
    let (budget, counters) = (
        gateway.budgets.own_responses.clone(),
        Arc::clone(gateway.counters()),
    );
    let outbox = Outbox::new(budget, slot.number(), move || {
        counters.fault(Fault::SlowClient)
    });
    let requests = match port {
        Port::Clients => {
            return ClientConnection::serve(gateway, slot, outbox, stream, stopped).await;
        }
        Port::Envoy | Port::Router => {
            u32::try_from(gateway.config().limits.requests).unwrap_or(u32::MAX)
        }
        Port::Health => 0,
    };
    let service = service_fn(move |request| {
        // These ports have no keys, so any call is valid.
        slot.protect(Client::ANONYMOUS.id);
        let (gateway, outbox) = (Arc::clone(&gateway), Arc::clone(&outbox));
        async move {
            let timeout = gateway.config.load().limits.send_timeout;
            let response = match port {
                Port::Router => Box::pin(indexer::call(gateway, request)).await,
                Port::Clients | Port::Envoy | Port::Health => {
                    Box::pin(picker::call(gateway, request, port)).await
                }
            };
            response.map(|response| {
                // The head of a short error must end its stream. Flow control cannot stop it.
                if response.headers().contains_key(tonic::Status::GRPC_STATUS) {
                    return response.map(Delivery::direct);
                }
                let kind = response.extensions().get().copied().unwrap_or(Kind::Own);
                outbox.send(response, kind, timeout)
            })
        }
    });
    let window_bytes = match port {
        Port::Router => ROUTER_WINDOW_BYTES,
        Port::Clients | Port::Envoy | Port::Health => i32::MAX as u32,
    };
    // Envoy sends all requests over few connections.
    let connection = http2::Builder::new(Streams::default())
        .timer(TokioTimer::new())
        // An Envoy that has disappeared does not close its requests.
        .keep_alive_interval(KEEP_ALIVE)
        // The connection's window is larger, so that a request that waits does not stop the others.
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(window_bytes)
        .max_concurrent_streams(requests.saturating_add(SPARE_STREAMS))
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
