//! Accepts admin connections within a budget, so that they cannot exhaust the process's file descriptors.
//!
//! The budget is shared fairly between client IP addresses, so idle or greedy clients cannot lock out health checks and
//! metrics scrapes.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use covey::internal::HEADERS_MAX;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tower::Service as _;
use xxhash_rust::xxh3::xxh3_64;

use crate::http::budget::Budget;
use crate::http::connections::ConnectionPermit;
use crate::http::listener::{accept, set_send_timeout};

/// How long a client may take to send its next request headers or to accept data. Longer than typical scrape intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// The maximum size of the request line and headers.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Serves connections until `stopped` is true and their requests have ended.
pub(crate) async fn serve(
    listener: TcpListener,
    budget: Budget,
    router: Router,
    stopped: watch::Receiver<bool>,
) {
    let serve = |stream, permit| serve_connection(stream, permit, router.clone(), stopped.clone());
    accept(listener, budget, stopped.clone(), serve).await;
}

/// Serves HTTP/1 on one connection until it closes. On shutdown, the current request is allowed to finish.
///
/// `permit` is the connection's entry in the budget.
async fn serve_connection(
    stream: TcpStream,
    permit: Arc<ConnectionPermit>,
    router: Router,
    mut stopped: watch::Receiver<bool>,
) {
    set_send_timeout(&stream, IDLE_TIMEOUT);

    let peer = stream
        .peer_addr()
        .map_or(0, |peer| xxh3_64(peer.ip().to_string().as_bytes()));
    let service = service_fn(move |request: axum::http::Request<hyper::body::Incoming>| {
        // After a valid request, the connection counts toward its IP address's part of the budget.
        permit.protect(peer);
        router.clone().call(request)
    });

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);

    let stopped = async move { stopped.wait_for(|stopped| *stopped).await.is_ok() };
    tokio::select! {
        _ = connection.as_mut() => {}
        _ = stopped => {
            connection.as_mut().graceful_shutdown();
            // A connection error affects only this client, so ignore it.
            let _ = connection.await;
        }
    }
}
