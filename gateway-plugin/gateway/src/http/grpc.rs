//! [`GrpcServer`]: the HTTP/2 server behind a picker's two gRPC ports, one for Envoy and one for health checks.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response};
use covey::Tenant;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::Status;
use tonic::body::Body;
use tracing::debug;

use super::connections::ConnectionPermit;
use super::listener::Protocol;
use super::outbox::{Delivery, Outbox, ResponseKind};
use super::streams::Streams;
use crate::config::SharedConfig;

/// Interval between HTTP/2 keep-alive pings.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Streams allowed per connection on top of `limits.requests`, for health checks and calls that will be rejected.
const SPARE_STREAMS: u32 = 256;
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The flow control window for connections whose calls never queue. A larger one would only waste memory.
pub(crate) const SMALL_WINDOW_BYTES: u32 = 2 * STREAM_WINDOW_BYTES;

type Handler = dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response<Body>> + Send + Sync;

/// A gRPC service and its per-connection limits.
pub(crate) struct GrpcServer {
    pub(crate) config: SharedConfig,
    /// The connection-level flow control window.
    pub(crate) window_bytes: u32,
    /// Whether calls count against `limits.requests`. If so, a single connection may carry all of them.
    pub(crate) has_requests: bool,
    pub(crate) handler: Box<Handler>,
}

impl GrpcServer {
    /// Handles one call. The response goes through the outbox, which resets the stream if the caller stops reading.
    async fn respond(
        self: Arc<Self>,
        outbox: Arc<Outbox>,
        request: Request<Incoming>,
    ) -> Result<Response<Delivery<Body>>, Infallible> {
        let response = (self.handler)(request).await;

        // A trailers-only error must end the stream with its headers. Flow control cannot stall it, so it bypasses the
        // outbox.
        if response.headers().contains_key(Status::GRPC_STATUS) {
            return Ok(response.map(Delivery::direct));
        }

        let kind = response
            .extensions()
            .get()
            .copied()
            .unwrap_or(ResponseKind::Local);
        Ok(outbox.send(response, kind, self.config.load().limits.send_timeout))
    }
}

impl Protocol for GrpcServer {
    const HAS_IDLE_TIMEOUT: bool = false;

    /// Serves one HTTP/2 connection, and shuts it down gracefully once `stopped` completes.
    async fn serve(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        permit: Arc<ConnectionPermit>,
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
            // These ports have no API keys, so any call protects its connection from being evicted as idle.
            permit.protect(Tenant::ANONYMOUS.id);
            Arc::clone(&self).respond(Arc::clone(&outbox), request)
        });

        let connection = http2::Builder::new(Streams::default())
            .timer(TokioTimer::new())
            // Pings detect an Envoy that vanished without closing its streams.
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
