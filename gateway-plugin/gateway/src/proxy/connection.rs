//! Connections to workers, and the idle ones that are kept for the next requests.
//!
//! The task that handles a request also drives its connection. With a separate task for the connection, both tasks
//! would wake each other several times per request and for each event of a stream.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::http::uri::{Authority, Scheme};
use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use covey::internal::POOL_IDLE;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_rustls::MaybeHttpsStream;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::worker_body::WorkerBody;

/// Pause between two searches for expired connections.
const EXPIRE_PAUSE: Duration = Duration::from_secs(1);

pub(crate) type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;
/// Address of a worker.
pub(crate) type WorkerAddress = (Option<Scheme>, Option<Authority>);

/// The future that reads and writes a connection. hyper does not export its type.
type Driver = Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>;

/// A connection. It makes progress only while it is driven.
pub(crate) struct Connection {
    sender: SendRequest<WorkerBody>,
    /// `None` after the connection has ended.
    driver: Option<Driver>,
}

impl Connection {
    pub(crate) async fn new(stream: Stream) -> hyper::Result<Self> {
        let (sender, driver) = http1::handshake(stream).await?;
        Ok(Self {
            sender,
            driver: Some(Box::pin(driver.with_upgrades())),
        })
    }

    /// Sends a request and returns the response.
    ///
    /// # Errors
    /// Contains the request if nothing of it was sent.
    pub(crate) async fn send(
        &mut self,
        request: Request<WorkerBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<WorkerBody>>> {
        let mut response = pin!(self.sender.try_send_request(request));
        let response = poll_fn(|cx| {
            drive(&mut self.driver, cx);
            response.as_mut().poll(cx)
        })
        .await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            && let Some(driver) = self.driver.take()
        {
            // The driver ends by handing the socket to the response, which also gets its error.
            let _ = driver.await;
        }
        Ok(response)
    }

    /// Returns whether the connection can take another request.
    fn is_idle(&self) -> bool {
        self.driver.is_some() && self.sender.is_ready()
    }
}

/// Reads and writes as much as is possible now. Errors also reach the receiver of the response.
fn drive(driver: &mut Option<Driver>, cx: &mut Context<'_>) {
    if driver
        .as_mut()
        .is_some_and(|driver| driver.as_mut().poll(cx).is_ready())
    {
        *driver = None;
    }
}

/// Idle connections by worker. The last one in each list was used last.
#[derive(Default)]
pub(crate) struct Idle(Mutex<HashMap<WorkerAddress, Vec<(Connection, Instant)>>>);

impl Idle {
    fn lock(&self) -> MutexGuard<'_, HashMap<WorkerAddress, Vec<(Connection, Instant)>>> {
        self.0.lock()
    }

    /// Removes and returns the connection to a worker that was used last, unless it has expired.
    pub(crate) fn take(&self, address: &WorkerAddress) -> Option<Connection> {
        let (connection, since) = self.lock().get_mut(address)?.pop()?;
        (since.elapsed() < POOL_IDLE).then_some(connection)
    }

    fn keep(&self, address: WorkerAddress, connection: Connection) {
        self.lock()
            .entry(address)
            .or_default()
            .push((connection, Instant::now()));
    }

    /// Closes expired connections until all other references to `idle` are dropped.
    pub(crate) async fn expire(idle: Weak<Self>) {
        loop {
            sleep(EXPIRE_PAUSE).await;
            let Some(idle) = idle.upgrade() else { return };
            let is_old = |(_, since): &mut (Connection, Instant)| since.elapsed() >= POOL_IDLE;
            let old: Vec<_> = idle
                .lock()
                .values_mut()
                .flat_map(|all| all.extract_if(.., is_old))
                .collect();
            drop(old);
        }
    }
}

/// The body of a response. At its end, its connection is kept for another request. If it is dropped before, the
/// connection is closed, and the engine stops generating.
pub(crate) struct ResponseBody {
    incoming: Incoming,
    /// `None` after the end.
    origin: Option<(WorkerAddress, Connection)>,
    idle: Arc<Idle>,
}

impl ResponseBody {
    pub(crate) fn new(
        incoming: Incoming,
        address: WorkerAddress,
        connection: Connection,
        idle: &Arc<Idle>,
    ) -> Self {
        let mut received = Self {
            incoming,
            origin: Some((address, connection)),
            idle: Arc::clone(idle),
        };
        if received.is_end_stream() {
            received.release();
        }
        received
    }

    fn release(&mut self) {
        if let Some((address, connection)) = self
            .origin
            .take()
            .filter(|(_, connection)| connection.is_idle())
        {
            self.idle.keep(address, connection);
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let this = self.get_mut();
        let mut frame = Pin::new(&mut this.incoming).poll_frame(cx);
        if let (Poll::Pending, Some((_, connection))) = (&frame, &mut this.origin) {
            drive(&mut connection.driver, cx);
            frame = Pin::new(&mut this.incoming).poll_frame(cx);
        }
        if matches!(frame, Poll::Ready(None)) || this.is_end_stream() {
            this.release();
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}
