//! Connections to workers, and the idle ones that are kept for the next requests.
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
use covey::internal::POOL_IDLE;
use covey::internal::supervise;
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

/// Pause between two searches for expired connections.
const EXPIRE_PAUSE: Duration = Duration::from_secs(1);
/// Size up to which a part of a response is copied. The event of a token has a few hundred bytes.
const COPIED_BYTES_MAX: usize = 1 << 10;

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
        // The enum has the size of a TLS session, which a plain connection would keep, too.
        match stream {
            Stream::Http(stream) => Self::over(stream).await,
            Stream::Https(stream) => Self::over(Box::new(stream)).await,
        }
    }

    async fn over(stream: impl Read + Write + Unpin + Send + 'static) -> hyper::Result<Self> {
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
///
/// One task closes expired connections. It runs exactly while the map has entries, and only it removes them.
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

    fn keep(self: &Arc<Self>, address: WorkerAddress, connection: Connection) {
        let mut by_worker = self.lock();
        if by_worker.is_empty() {
            let idle = Arc::downgrade(self);
            tokio::spawn(supervise("idle connections", move || {
                Self::expire(Weak::clone(&idle))
            }));
        }
        by_worker
            .entry(address)
            .or_default()
            .push((connection, Instant::now()));
    }

    /// Closes expired connections until none is left.
    async fn expire(idle: Weak<Self>) {
        loop {
            sleep(EXPIRE_PAUSE).await;
            let Some(idle) = idle.upgrade() else { return };
            // Declared first, so that the connections are closed after the lock is released.
            let mut old = Vec::new();
            let mut by_worker = idle.lock();
            by_worker.retain(|_, all| {
                old.extend(all.extract_if(.., |(_, since)| since.elapsed() >= POOL_IDLE));
                // Each new pod has a new address, so empty lists would accumulate (I9).
                !all.is_empty()
            });
            if by_worker.is_empty() {
                return;
            }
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
    /// The waker of the connection.
    wakeup: Arc<Wakeup>,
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
            wakeup: Wakeup::new(),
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
        // hyper passes each frame through a channel whose ends wake each other. Both are in this task, which would run
        // twice for each token, and wake another thread to do so. Frames arrive only while the connection is driven,
        // so the receiving end needs no waker.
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
        frame.map_ok(|frame| frame.map_data(detached))
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

/// Copies small data out of the connection's buffer. While any of it is in use, hyper allocates a new buffer to read.
fn detached(data: Bytes) -> Bytes {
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
            Connection::over(TokioIo::new(own))
                .await
                .expect("a connection"),
            worker,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn old_addresses_are_removed_and_an_empty_pool_has_no_task() {
        let idle = Arc::new(Idle::default());
        let address = |nth| (None, format!("10.0.0.{nth}").parse().ok());
        // An expiry task holds two weak references: its own, and its supervisor's.
        let expiry_tasks = || Arc::weak_count(&idle).div_ceil(2);

        for _ in 0..2 {
            for nth in 0..10 {
                idle.keep(address(nth), connected().await.0);
            }
            sleep(POOL_IDLE / 2).await;
            assert_eq!((idle.lock().len(), expiry_tasks()), (10, 1));
            assert!(idle.take(&address(0)).is_some());
            sleep(POOL_IDLE).await;
            assert_eq!((idle.lock().len(), expiry_tasks()), (0, 0));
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
