//! [`Outbox`]: bounds the memory and the time of the responses that an HTTP/2 client does not take (I9, I14).
//!
//! With flow control, a client can stop each of its streams while its connection stays healthy. hyper forgets a stream
//! when it has queued the last frame, and nothing could reset it afterwards. So a [`Delivery`] holds back the end of a
//! body until its data is written. HTTP/1.1 needs none of this: it has one response at a time, and the socket has a
//! timeout.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use axum::BoxError;
use axum::http::Response;
use bytes::{Buf, Bytes};
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};

use super::budget::{Budget, Share};
use super::fault::Fault;
use super::supervisor::{self, Supervised};
use crate::telemetry::counters::Counters;

/// Memory of a stream and its task, without the response.
const STREAM_BYTES: usize = 4 << 10;
/// Responses up to this sum are part of the cost of a connection. So a client that reads is served also while others
/// have used up the budget.
const CONNECTION_BYTES: usize = 64 << 10;

/// The kind of a response, which determines the limits that the outbox applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The gateway has made it in one piece. It counts in the budget, and has the timeout.
    Own,
    /// Replies to Envoy, whose request counts against the limits. They have the timeout.
    Replies,
    /// It comes from a worker. Its relay counts the memory, and applies the timeout.
    Relayed,
}

/// The unwritten responses of one connection.
pub(crate) struct Outbox {
    /// Each connection has a share of it, because these responses need no API key.
    budget: Budget,
    connection: u64,
    bytes: AtomicUsize,
    counters: Arc<Counters>,
}

impl Outbox {
    pub(crate) fn new(budget: Budget, connection: u64, counters: Arc<Counters>) -> Arc<Self> {
        Arc::new(Self {
            budget,
            connection,
            bytes: AtomicUsize::new(0),
            counters,
        })
    }

    /// Starts to send a response in the task of its stream. The stream is reset if there is no memory for it, or if
    /// the client takes nothing for `timeout`.
    pub(crate) fn send<B: Body>(
        self: &Arc<Self>,
        response: Response<B>,
        kind: Kind,
        timeout: Duration,
    ) -> Response<Delivery<B>> {
        let unwritten = Arc::new(Mutex::new(Unwritten {
            outbox: Arc::clone(self),
            chunks: 0,
            progress_at: Instant::now(),
            timeout,
            timer: None,
            ending: None,
            bytes: 0,
            memory: None,
        }));
        if kind != Kind::Relayed {
            supervisor::watch(&unwritten);
        }
        let headers = response.headers().values();
        let is_counted = kind == Kind::Own || response.body().is_end_stream();
        let head_bytes = is_counted.then(|| headers.map(|value| value.len()).sum());
        response.map(|body| Delivery {
            stage: if body.is_end_stream() {
                Stage::Empty
            } else {
                Stage::Data
            },
            body,
            unwritten: Some(unwritten),
            head_bytes,
        })
    }
}

/// A response body on its way through an [`Outbox`].
pub(crate) struct Delivery<B> {
    body: B,
    stage: Stage,
    unwritten: Option<Arc<Mutex<Unwritten>>>,
    /// Present until the memory of the response is counted.
    head_bytes: Option<usize>,
}

enum Stage {
    /// The response has no body.
    Empty,
    Data,
    /// The end, with its trailers, waits for the data.
    Ending(Option<Frame<Bytes>>),
    Ended,
}

impl<B> Delivery<B> {
    /// Returns a body that bypasses the outbox.
    pub(crate) const fn direct(body: B) -> Self {
        Self {
            body,
            stage: Stage::Data,
            unwritten: None,
            head_bytes: None,
        }
    }

    fn chunk(&mut self, frame: Frame<Bytes>) -> Result<Frame<Chunk>, BoxError> {
        if let (Some(unwritten), Some(data)) = (&self.unwritten, frame.data_ref()) {
            let mut unwritten = unwritten.lock();
            if let Some(head_bytes) = self.head_bytes.take()
                && !unwritten.reserve(STREAM_BYTES + head_bytes + data.len())
            {
                unwritten
                    .outbox
                    .counters
                    .errors
                    .inc(Fault::SlowClient.name());
                return Err(Fault::SlowClient.name().into());
            }
            if unwritten.chunks == 0 {
                unwritten.progress_at = Instant::now();
            }
            unwritten.chunks += 1;
        }
        Ok(frame.map_data(|bytes| Chunk {
            bytes,
            unwritten: self.unwritten.clone(),
        }))
    }
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin> Body for Delivery<B> {
    type Data = Chunk;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, BoxError>>> {
        let this = self.get_mut();
        let last = loop {
            match &mut this.stage {
                // An empty frame follows the head, which counts as unwritten for as long as that frame.
                Stage::Empty => break Some(Frame::data(Bytes::new())),
                Stage::Data => match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                    Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                    Some(Ok(frame)) if frame.is_data() => {
                        return Poll::Ready(Some(this.chunk(frame)));
                    }
                    trailers => this.stage = Stage::Ending(trailers.and_then(Result::ok)),
                },
                Stage::Ending(trailers) => {
                    if let Some(unwritten) = &this.unwritten {
                        ready!(unwritten.lock().poll_written(cx));
                    }
                    break trailers.take();
                }
                Stage::Ended => break None,
            }
        };
        this.stage = Stage::Ended;
        Poll::Ready(last.map(|frame| this.chunk(frame)))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.stage, Stage::Ended)
            || (self.unwritten.is_none() && self.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match self.stage {
            // A response to HEAD, or with status 204, must not get the length 0.
            Stage::Empty => SizeHint::default(),
            Stage::Data | Stage::Ending(_) | Stage::Ended => self.body.size_hint(),
        }
    }
}

/// A part of a body. The server drops it when it is written.
pub(crate) struct Chunk {
    bytes: Bytes,
    unwritten: Option<Arc<Mutex<Unwritten>>>,
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let Some(unwritten) = &self.unwritten else {
            return;
        };
        let mut unwritten = unwritten.lock();
        unwritten.chunks -= 1;
        if unwritten.chunks > 0 {
            unwritten.progress_at = Instant::now();
        } else if let Some(ending) = unwritten.ending.take() {
            drop(unwritten);
            ending.wake();
        }
    }
}

/// The chunks of one response that the server has taken and not written.
struct Unwritten {
    outbox: Arc<Outbox>,
    chunks: usize,
    progress_at: Instant,
    timeout: Duration,
    timer: Option<Pin<Box<Sleep>>>,
    /// The task that waits for the last chunk.
    ending: Option<Waker>,
    /// Its part of the outbox's bytes.
    bytes: usize,
    memory: Option<Share>,
}

impl Unwritten {
    fn reserve(&mut self, bytes: usize) -> bool {
        let outbox = &self.outbox;
        self.bytes = bytes;
        outbox.bytes.fetch_add(bytes, Ordering::Relaxed) < CONNECTION_BYTES
            || self
                .memory
                .insert(outbox.budget.share(outbox.connection))
                .resize(bytes)
    }

    fn poll_written(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.chunks == 0 {
            return Poll::Ready(());
        }
        self.ending = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Supervised for Unwritten {
    fn poll_unread(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.chunks == 0 {
            return Poll::Pending;
        }
        let deadline = self.progress_at + self.timeout;
        let timer = self
            .timer
            .get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        timer.as_mut().reset(deadline);
        ready!(timer.as_mut().poll(cx));
        self.outbox.counters.errors.inc(Fault::SlowClient.name());
        Poll::Ready(())
    }
}

impl Drop for Unwritten {
    fn drop(&mut self) {
        self.outbox.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
