//! [`GrpcServer`]: serves the connections of Envoy and of health checks.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response};
use covey::Client;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::Status;
use tonic::body::Body;
use tracing::debug;

use super::connections::Slot;
use super::listener::Protocol;
use super::outbox::{Delivery, Kind, Outbox};
use super::streams::Streams;
use crate::config::SharedConfig;

/// Interval of the checks whether the caller is still there.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Concurrent calls on a connection besides the requests in flight, such as health checks and rejected calls.
const SPARE_STREAMS: u32 = 256;
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The window of a connection on which no call waits. A larger one would only take memory.
pub(crate) const SMALL_WINDOW_BYTES: u32 = 2 * STREAM_WINDOW_BYTES;

type Handler = dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response<Body>> + Send + Sync;

/// A gRPC service and the limits of its connections.
pub(crate) struct GrpcServer {
    pub(crate) config: SharedConfig,
    /// Bytes that a caller can send on a connection before they are read.
    pub(crate) window_bytes: u32,
    /// Whether calls count against `limits.requests`. All of them can then share a connection.
    pub(crate) has_requests: bool,
    pub(crate) handler: Box<Handler>,
}

impl GrpcServer {
    async fn respond(
        self: Arc<Self>,
        outbox: Arc<Outbox>,
        request: Request<Incoming>,
    ) -> Result<Response<Delivery<Body>>, Infallible> {
        let response = (self.handler)(request).await;
        // The head of a short error must end its stream. Flow control cannot stop it.
        if response.headers().contains_key(Status::GRPC_STATUS) {
            return Ok(response.map(Delivery::direct));
        }
        let kind = response.extensions().get().copied().unwrap_or(Kind::Own);
        Ok(outbox.send(response, kind, self.config.load().limits.send_timeout))
    }
}

impl Protocol for GrpcServer {
    const HAS_IDLE_TIMEOUT: bool = false;

    async fn serve(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        slot: Arc<Slot>,
        outbox: Arc<Outbox>,
        stopped: impl Future<Output = ()> + Send,
    ) {
        let requests = if self.has_requests {
            u32::try_from(self.config.load().limits.requests).unwrap_or(u32::MAX)
        } else {
            0
        };
        let window_bytes = self.window_bytes;
        let service = service_fn(move |request| {
            // These ports have no keys, so any call is valid.
            slot.protect(Client::ANONYMOUS.id);
            Arc::clone(&self).respond(Arc::clone(&outbox), request)
        });
        let connection = http2::Builder::new(Streams::default())
            .timer(TokioTimer::new())
            // An Envoy that has disappeared does not close its requests.
            .keep_alive_interval(KEEP_ALIVE)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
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
}
