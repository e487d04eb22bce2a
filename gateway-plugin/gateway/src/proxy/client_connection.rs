//! Serves one client connection over HTTP/1.1 or HTTP/2.
//!
//! The protocol is detected from the first bytes, so HTTP/2 works both over TLS and with prior knowledge ([RFC 9113,
//! 3.3](https://www.rfc-editor.org/rfc/rfc9113#section-3.3)). The gateway sends no pings, because synchronous clients
//! only acknowledge them while reading a response.
//!
//! Upholds I9: a connection's streams, headers and buffers are bounded.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Method, Request, Response, Version};
use covey::internal::HEADERS_MAX;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tracing::debug;

use super::body::ClientBody;
use super::forward;
use super::frontend::Frontend;
use super::tunnel::Tunnel;
use crate::http::connections::ConnectionPermit;
use crate::http::listener::Protocol;
use crate::http::outbox::{Delivery, Outbox, ResponseKind};
use crate::http::streams::Streams;
use crate::http::supervisor::supervised;
use crate::http::wakeup::when_woken;

/// How long a client without open streams gets to acknowledge a GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the request headers. HTTP/2 adds 32 bytes per field, so this fits the 32 KiB that nginx accepts even
/// in 1,000 fields.
const HEAD_BYTES_MAX: u32 = 64 << 10;
/// Maximum number of concurrent requests on an HTTP/2 connection.
const STREAMS_MAX: u32 = 256;
/// The per-stream flow control window. A 400 kB request from an agent fits without an extra round trip.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// The per-connection flow control window, large enough that a body waiting for a worker does not block other streams.
const CONNECTION_WINDOW_BYTES: u32 = 16 * STREAM_WINDOW_BYTES;
/// Response bytes that hyper buffers per stream before it applies backpressure.
const SEND_BUFFER_BYTES: usize = 64 << 10;

/// State that the requests of one connection share.
struct ClientConnection {
    frontend: Arc<Frontend>,
    permit: Arc<ConnectionPermit>,
    outbox: Arc<Outbox>,
    streams: Streams,
    /// Notified if an HTTP/2 client should open its next connection to another gateway.
    go_away: Notify,
    /// The WebSocket session that continues on this connection.
    tunnel: Mutex<Option<Box<Tunnel>>>,
}

impl Protocol for Frontend {
    const HAS_IDLE_TIMEOUT: bool = true;

    fn on_failed_handshake(&self, permit: &ConnectionPermit) {
        self.telemetry
            .count_protocol_error(permit.peer, "failed TLS handshake");
    }

    /// Serves HTTP requests, followed by the WebSocket session if the connection is upgraded.
    async fn serve(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        permit: Arc<ConnectionPermit>,
        outbox: Arc<Outbox>,
        stopped: impl Future<Output = ()> + Send,
    ) {
        let this = Arc::new(ClientConnection {
            frontend: self,
            permit,
            outbox,
            streams: Streams::default(),
            go_away: Notify::new(),
            tunnel: Mutex::new(None),
        });

        // `supervised` enforces the send timeout. Pinning here keeps it from storing a second copy of the future.
        supervised(pin!(this.serve_requests(stream, stopped))).await;

        // Running the session in this task makes it count against `limits.connections`, and lets a shutdown drain it.
        let tunnel = this.tunnel.lock().take();
        if let Some(tunnel) = tunnel {
            // Box the future, so that ordinary connections do not pay for its size.
            Box::pin(tunnel.run()).await;
        }
    }
}

impl ClientConnection {
    /// Serves requests until the client disconnects. Closes gracefully if the connection is idle or the gateway shuts
    /// down.
    async fn serve_requests(
        self: &Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        stopped: impl Future<Output = ()>,
    ) {
        let this = Arc::clone(self);
        let service = service_fn(move |request| Arc::clone(&this).respond(request));
        let idle_timeout = self.frontend.config.load().limits.idle_timeout;
        let builder = builder(self.streams.clone(), idle_timeout);
        let mut connection =
            pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));

        let closing = pin!(async {
            tokio::select! {
                () = stopped => {}
                () = self.go_away.notified() => {}
                () = self.streams.idle_for(idle_timeout) => {}
            }
        });
        let mut result = tokio::select! {
            biased;
            result = connection.as_mut() => Some(result),
            () = when_woken(closing) => None,
        };

        if result.is_none() {
            // HTTP/2 requests that race with the GOAWAY are still served (RFC 9113, 6.8).
            connection.as_mut().graceful_shutdown();
            result = tokio::select! {
                biased;
                result = connection => Some(result),
                () = self.streams.idle_for(GOAWAY_TIMEOUT) => None,
            };
        }

        if let Some(Err(error)) = result {
            debug!("a client's connection ended: {error}");
            if error.downcast_ref().is_some_and(hyper::Error::is_parse) {
                self.frontend
                    .telemetry
                    .count_protocol_error(self.permit.peer, "400 invalid HTTP");
            }
        }
    }

    /// Handles one request, and applies the connection-level concerns to its response: slow-client protection,
    /// WebSocket upgrades and draining.
    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<Delivery<ClientBody>>, Infallible> {
        let is_http2 = request.version() == Version::HTTP_2;
        let is_head = request.method() == Method::HEAD;
        if !is_http2 {
            self.streams.disable_timeout();
        }

        // Box the future, so that its memory is freed while the response is still being sent.
        let mut response = Box::pin(forward::handle(&self.frontend, &self.permit, request)).await;
        if is_http2 && is_head {
            // hyper omits the body only with HTTP/1.1.
            *response.body_mut() = ClientBody::Whole(None);
        }

        // Relayed bodies enforce the send timeout themselves. For other HTTP/2 responses, the outbox does.
        let kind = match response.body() {
            ClientBody::Relay(relay) => {
                relay.start_sending();
                ResponseKind::Relayed
            }
            ClientBody::Waiting(waiting) => {
                waiting.start_sending();
                ResponseKind::Relayed
            }
            ClientBody::Whole(_) | ClientBody::Tunnel(_) => ResponseKind::Local,
        };

        if let Some(tunnel) = response.body_mut().take_tunnel() {
            *self.tunnel.lock() = Some(tunnel);
        } else if self.frontend.lifecycle.is_draining() {
            // Ask the client to reconnect, which moves it to another gateway.
            if is_http2 {
                self.go_away.notify_one();
            } else {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
        }

        if !is_http2 {
            return Ok(response.map(Delivery::direct));
        }
        let timeout = self.frontend.config.load().limits.send_timeout;
        Ok(self.outbox.send(response, kind, timeout))
    }
}

/// Configures hyper's limits for both HTTP versions.
fn builder(streams: Streams, idle_timeout: Duration) -> Builder<Streams> {
    let mut builder = Builder::new(streams);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(idle_timeout)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEAD_BYTES_MAX as usize);
    builder
        .http2()
        .max_concurrent_streams(STREAMS_MAX)
        // A client may cancel all its streams together. The default limit of 20 would then close the connection.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_header_list_size(HEAD_BYTES_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES);
    builder
}
