//! HTTP/1.1 connections to workers, and the keep-alive pool that reuses them.
//!
//! The task that handles a request also drives its connection. With a separate task for the connection, both tasks
//! would wake each other several times per request and for each event of a stream.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use axum::http::uri::{Authority, Scheme};
use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use covey::internal::{HEADERS_MAX, IDLE_CONNECTION_TIMEOUT, supervise};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::rt::{Read, Write};
use hyper_rustls::MaybeHttpsStream;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::worker_body::WorkerBody;
use crate::http::wakeup::Wakeup;

/// How often the pool is swept for expired connections.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The size of the read buffer, which also limits the response headers. A task cannot yield while it parses a chunk, so
/// hyper's default of 400 kB would let large responses delay other requests (I14: no tenant can monopolize a gateway).
const READ_BYTES_MAX: usize = 16 << 10;
/// Response chunks up to this size are copied out of the read buffer. A token event is a few hundred bytes.
const COPIED_BYTES_MAX: usize = 1 << 10;

pub(crate) type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;
/// Address of a worker.
pub(crate) type WorkerAddress = (Option<Scheme>, Option<Authority>);

/// The future that reads and writes a connection. hyper does not export its type.
type Driver = Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>;

/// A connection to a worker. It only makes progress while its driver is polled.
pub(crate) struct Connection {
    sender: SendRequest<WorkerBody>,
    /// `None` after the connection has ended.
    driver: Option<Driver>,
}

impl Connection {
    pub(crate) async fn new(stream: Stream) -> hyper::Result<Self> {
        // Unwrap the enum, which is as large as a TLS session even for a plaintext connection.
        match stream {
            Stream::Http(stream) => Self::handshake(stream).await,
            Stream::Https(stream) => Self::handshake(Box::new(stream)).await,
        }
    }

    async fn handshake(stream: impl Read + Write + Unpin + Send + 'static) -> hyper::Result<Self> {
        let (sender, driver) = http1::Builder::new()
            .max_headers(HEADERS_MAX)
            .max_buf_size(READ_BYTES_MAX)
            .handshake(stream)
            .await?;
        Ok(Self {
            sender,
            driver: Some(Box::pin(driver.with_upgrades())),
        })
    }

    /// Sends a request, and drives the connection until the response headers arrive.
    ///
    /// # Errors
    /// The error returns the request to the caller if none of it was sent.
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
            // The driver finishes by handing the socket, or any error, to the response's upgrade future.
            let _ = driver.await;
        }
        Ok(response)
    }

    /// Returns whether the connection can take another request.
    fn is_idle(&self) -> bool {
        self.driver.is_some() && self.sender.is_ready()
    }
}

/// Performs any pending I/O, and clears the driver once the connection ends. Errors surface through the response.
fn drive(driver: &mut Option<Driver>, cx: &mut Context<'_>) {
    if driver
        .as_mut()
        .is_some_and(|driver| driver.as_mut().poll(cx).is_ready())
    {
        *driver = None;
    }
}

/// Idle connections by worker, each with the time it became idle. Connections are reused in LIFO order.
///
/// A sweeper task runs exactly while the map is non-empty. To keep this true, only that task removes map entries.
#[derive(Default)]
pub(crate) struct ConnectionPool(Mutex<HashMap<WorkerAddress, Vec<(Connection, Instant)>>>);

impl ConnectionPool {
    fn lock(&self) -> MutexGuard<'_, HashMap<WorkerAddress, Vec<(Connection, Instant)>>> {
        self.0.lock()
    }

    /// Takes the most recently used connection to a worker, unless it has expired.
    pub(crate) fn take(&self, address: &WorkerAddress) -> Option<Connection> {
        let (connection, since) = self.lock().get_mut(address)?.pop()?;
        (since.elapsed() < IDLE_CONNECTION_TIMEOUT).then_some(connection)
    }

    /// Returns a connection to the pool, starting the sweeper task if necessary.
    fn keep(self: &Arc<Self>, address: WorkerAddress, connection: Connection) {
        let mut by_worker = self.lock();
        if by_worker.is_empty() {
            let pool = Arc::downgrade(self);
            tokio::spawn(supervise("idle connections", move || {
                Self::expire(Weak::clone(&pool))
            }));
        }
        by_worker
            .entry(address)
            .or_default()
            .push((connection, Instant::now()));
    }

    /// Closes expired connections until none is left.
    async fn expire(pool: Weak<Self>) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let Some(pool) = pool.upgrade() else { return };

            // Declared first, so that the connections are closed after the lock is released.
            let mut expired = Vec::new();
            let mut by_worker = pool.lock();
            by_worker.retain(|_, connections| {
                expired.extend(
                    connections
                        .extract_if(.., |(_, since)| since.elapsed() >= IDLE_CONNECTION_TIMEOUT),
                );
                // Each new pod has a new address, so empty lists would accumulate (I9: memory is bounded).
                !connections.is_empty()
            });
            if by_worker.is_empty() {
                return;
            }
        }
    }
}

/// A worker's response body. Reading it to the end returns the connection to the pool. Dropping it earlier closes the
/// connection, which makes the engine stop generating.
pub(crate) struct ResponseBody {
    incoming: Incoming,
    /// The connection and its pool key, or `None` once the body has ended.
    origin: Option<(WorkerAddress, Connection)>,
    pool: Arc<ConnectionPool>,
    /// Ensures that the connection is only polled after it has been woken.
    wakeup: Arc<Wakeup>,
}

impl ResponseBody {
    /// Wraps a body with its connection. If the body is empty, the connection is released immediately.
    pub(crate) fn new(
        incoming: Incoming,
        address: WorkerAddress,
        connection: Connection,
        pool: &Arc<ConnectionPool>,
    ) -> Self {
        let mut body = Self {
            incoming,
            origin: Some((address, connection)),
            pool: Arc::clone(pool),
            wakeup: Wakeup::new(),
        };
        if body.is_end_stream() {
            body.release();
        }
        body
    }

    /// Returns the connection to the pool if it is reusable, and closes it otherwise.
    fn release(&mut self) {
        if let Some((address, connection)) = self.origin.take()
            && connection.is_idle()
        {
            self.pool.keep(address, connection);
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    /// Drives the connection and returns the next frame that it produced.
    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let this = self.get_mut();

        // hyper passes frames through a channel whose ends wake each other. Both ends are in this task, which would run
        // twice per token and wake another thread to do so. Frames only arrive while the connection is being driven, so
        // the receiving end can use a no-op waker.
        if let Some((_, connection)) = &mut this.origin {
            this.wakeup.poll(|cx| drive(&mut connection.driver, cx));
        }
        let frame =
            Pin::new(&mut this.incoming).poll_frame(&mut Context::from_waker(Waker::noop()));
        if frame.is_pending() {
            this.wakeup.wait(cx);
        }

        if matches!(frame, Poll::Ready(None)) || this.is_end_stream() {
            this.release();
        }
        frame.map_ok(|frame| frame.map_data(copy_if_small))
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

/// Copies a small chunk out of the connection's read buffer. hyper has to allocate a new buffer whenever a slice of the
/// old one is still in use.
fn copy_if_small(data: Bytes) -> Bytes {
    if data.len() <= COPIED_BYTES_MAX {
        Bytes::copy_from_slice(&data)
    } else {
        data
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;

    async fn connected() -> (Connection, DuplexStream) {
        let (own, worker) = duplex(1 << 10);
        (
            Connection::handshake(TokioIo::new(own))
                .await
                .expect("a connection"),
            worker,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn old_addresses_are_removed_and_an_empty_pool_has_no_task() {
        let pool = Arc::new(ConnectionPool::default());
        let address = |nth| (None, format!("10.0.0.{nth}").parse().ok());
        // An expiry task holds two weak references: its own, and its supervisor's.
        let expiry_tasks = || Arc::weak_count(&pool).div_ceil(2);

        for _ in 0..2 {
            for nth in 0..10 {
                pool.keep(address(nth), connected().await.0);
            }
            sleep(IDLE_CONNECTION_TIMEOUT / 2).await;
            assert_eq!((pool.lock().len(), expiry_tasks()), (10, 1));
            assert!(pool.take(&address(0)).is_some());
            sleep(IDLE_CONNECTION_TIMEOUT).await;
            assert_eq!((pool.lock().len(), expiry_tasks()), (0, 0));
        }
    }

    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn a_token_wakes_its_task_once() {
        let (mut connection, mut worker) = connected().await;
        let respond = async {
            worker.read_u8().await.expect("a request");
            let head = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
            worker.write_all(head).await.expect("written");
        };
        let (response, ()) = tokio::join!(
            connection.send(Request::new(WorkerBody::whole([]))),
            respond
        );
        let incoming = response.map_err(drop).expect("a response").into_body();
        let mut body = ResponseBody::new(incoming, (None, None), connection, &Arc::default());
        let wakes = Arc::new(Wakes(AtomicUsize::new(0)));
        let waker = Waker::from(Arc::clone(&wakes));
        let mut poll = || Pin::new(&mut body).poll_frame(&mut Context::from_waker(&waker));
        for tokens in 1..=10 {
            assert!(poll().is_pending());
            worker.write_all(b"1\r\nx\r\n").await.expect("written");
            assert!(matches!(poll(), Poll::Ready(Some(Ok(_)))));
            assert_eq!(wakes.0.load(Ordering::Relaxed), tokens);
        }
    }
}
