//! Serves the admin port within limits, so that it cannot use up the files of the process.
//!
//! Each address has a share of the connections. So silent or greedy peers cannot lock probes and scrapes out.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tower::Service as _;
use xxhash_rust::xxh3::xxh3_64;

use crate::http::budget::Budget;
use crate::http::connections::Slot;
use crate::http::listener::{accept, set_send_timeout};

/// Time for the head of the next request, and for a peer that takes no data. It exceeds usual intervals of scrapes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum size of the head of a request.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Serves connections until `stopped` is true and their requests have ended.
pub(crate) async fn serve(
    listener: TcpListener,
    budget: Budget,
    router: Router,
    stopped: watch::Receiver<bool>,
) {
    let serve = |stream, slot| connected(stream, slot, router.clone(), stopped.clone());
    accept(listener, budget, stopped.clone(), serve).await;
}

async fn connected(
    stream: TcpStream,
    slot: Arc<Slot>,
    router: Router,
    mut stopped: watch::Receiver<bool>,
) {
    set_send_timeout(&stream, IDLE_TIMEOUT);
    let peer = stream
        .peer_addr()
        .map_or(0, |peer| xxh3_64(peer.ip().to_string().as_bytes()));
    let service = service_fn(move |request: axum::http::Request<hyper::body::Incoming>| {
        slot.protect(peer);
        router.clone().call(request)
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    let stopped = async move { stopped.wait_for(|stopped| *stopped).await.is_ok() };
    tokio::select! {
        _ = connection.as_mut() => {}
        _ = stopped => {
            connection.as_mut().graceful_shutdown();
            // An error concerns only this peer.
            let _ = connection.await;
        }
    }
}
