//! Receives request bodies.
//!
//! A body is kept in memory, so that its prompt can be read and the request can be sent to another worker. If the
//! client's share of the memory is used up, a body is sent to a worker while it arrives, and its prompt is not read.
//!
//! Upholds I9 and I14: memory for request bodies is bounded, and counts as long as any part of a body exists.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::budget::Share;
use super::budgets::Budgets;
use super::fault::Fault;

/// Time without a byte after which an upload counts as abandoned.
const STALLED: Duration = Duration::from_secs(60);
/// Time for which the rest of a rejected body is discarded.
const LINGER: Duration = Duration::from_secs(5);
/// Factor by which the buffer for a body of known length grows. With it, most bodies are copied only once.
const GROWTH: usize = 8;
/// Room after a body for the fields that the gateway adds.
const EDIT_BYTES: usize = 128;

/// A request body.
pub(crate) enum Upload<B = Bytes> {
    /// The whole body.
    Whole(B),
    /// A body that is still arriving.
    Streamed(Streamed),
}

/// The received part of a body, and its share of the memory.
#[derive(Debug)]
pub(crate) struct Buffer {
    pub(crate) bytes: Vec<u8>,
    memory: Share,
}

impl Buffer {
    pub(crate) const fn new(memory: Share) -> Self {
        Self {
            bytes: Vec::new(),
            memory,
        }
    }

    /// Appends a piece of a body whose length may be known. Returns `false` if there is no memory for it.
    pub(crate) fn push(&mut self, piece: &[u8], body_bytes: Option<u64>) -> bool {
        let received = self.bytes.len() + piece.len();
        if received > self.bytes.capacity() {
            let capacity = capacity_for(received, body_bytes);
            if !self.memory.resize(capacity) {
                return false;
            }
            self.bytes.reserve_exact(capacity - self.bytes.len());
        }
        // If a piece is copied at once, it is still in the processor's cache, and the connection reuses its buffer.
        self.bytes.extend_from_slice(piece);
        true
    }

    /// Returns the bytes. The memory counts until their last slice is dropped.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns the size of the buffer for a body of which `received` bytes have arrived.
fn capacity_for(received: usize, body_bytes: Option<u64>) -> usize {
    let whole = body_bytes.and_then(|bytes| usize::try_from(bytes).ok()?.checked_add(EDIT_BYTES));
    // A client must send bytes to get memory. The sizes end with that of the body, so the last copy is small.
    let sizes = std::iter::successors(whole, |size| Some(size / GROWTH));
    let fitting = sizes.take_while(|size| *size >= received).last();
    fitting.unwrap_or(2 * received)
}

/// Receives a body of at most `bytes_max` bytes.
///
/// # Errors
/// [`Fault::BodyIncomplete`] if the client disconnects or sends nothing for a minute, [`Fault::BodyTooLarge`], or
/// [`Fault::Overloaded`] if the body can be neither kept nor forwarded.
pub(crate) async fn receive(
    budgets: &Budgets,
    client: u64,
    bytes_max: u64,
    mut incoming: Incoming,
) -> Result<Upload<Buffer>, (Fault, Incoming)> {
    let (mut buffer, body_bytes) = (
        Buffer::new(budgets.memory.share(client)),
        incoming.size_hint().exact(),
    );
    if body_bytes > Some(bytes_max) {
        return Err((Fault::BodyTooLarge, incoming));
    }
    while !incoming.is_end_stream() {
        let piece = match timeout(STALLED, incoming.frame()).await {
            Ok(None) => break,
            Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
            Ok(Some(Err(_))) | Err(_) => return Err((Fault::BodyIncomplete, incoming)),
        };
        let Some(bytes_left) = bytes_max.checked_sub((buffer.bytes.len() + piece.len()) as u64)
        else {
            return Err((Fault::BodyTooLarge, incoming));
        };
        if !buffer.push(&piece, body_bytes) {
            let Some(place) = budgets.unread_bodies.take_one(client) else {
                return Err((Fault::Overloaded, incoming));
            };
            let pieces = [buffer.freeze(), piece].into();
            return Ok(Upload::Streamed(Streamed::new(
                pieces, incoming, bytes_left, place,
            )));
        }
    }
    Ok(Upload::Whole(buffer))
}

/// Discards the rest of a rejected body for some seconds. `request` is dropped afterwards.
///
/// Otherwise, hyper would close an HTTP/1.1 connection without saying so. Many clients read the response only after
/// they have sent the whole request, or send their next request on that connection.
pub(crate) fn discard(mut body: impl Body + Unpin + Send + 'static, request: impl Send + 'static) {
    if !body.is_end_stream() {
        tokio::spawn(timeout(LINGER, async move {
            let _request = request;
            while body.frame().await.is_some_and(|frame| frame.is_ok()) {}
        }));
    }
}

/// A request body that is sent to a worker while it arrives. Clones share the body: as long as no byte was taken, the
/// request can be sent to another worker.
#[derive(Clone)]
pub(crate) struct Streamed(Arc<Mutex<Rest>>);

struct Rest {
    pieces: VecDeque<Bytes>,
    incoming: Incoming,
    stalled: Pin<Box<Sleep>>,
    is_taken: bool,
    /// Bytes that the client may still send.
    bytes_left: u64,
    fault: Option<Fault>,
    _place: Share,
}

impl Streamed {
    fn new(pieces: VecDeque<Bytes>, incoming: Incoming, bytes_left: u64, place: Share) -> Self {
        Self(Arc::new(Mutex::new(Rest {
            pieces,
            incoming,
            stalled: Box::pin(sleep(STALLED)),
            is_taken: false,
            bytes_left,
            fault: None,
            _place: place,
        })))
    }

    /// Returns the start of the body, which often names the model.
    pub(crate) fn start(&self) -> Bytes {
        /// The copy is outside the budget.
        const BYTES_MAX: usize = 64 << 10;
        let rest = self.0.lock();
        rest.pieces
            .iter()
            .flatten()
            .take(BYTES_MAX)
            .copied()
            .collect()
    }

    /// Returns whether a part of the body was given to a connection.
    pub(crate) fn is_taken(&self) -> bool {
        self.0.lock().is_taken
    }

    /// Returns why the body has ended early, if it has.
    pub(crate) fn fault(&self) -> Option<Fault> {
        self.0.lock().fault
    }

    pub(crate) fn poll_frame(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let mut rest = self.0.lock();
        let rest = &mut *rest;
        rest.is_taken = true;
        if let Some(piece) = rest.pieces.pop_front() {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        let fault = match Pin::new(&mut rest.incoming).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                rest.stalled.as_mut().reset(Instant::now() + STALLED);
                let bytes = frame.data_ref().map_or(0, Bytes::len) as u64;
                if bytes <= rest.bytes_left {
                    rest.bytes_left -= bytes;
                    return Poll::Ready(Some(Ok(frame)));
                }
                Fault::BodyTooLarge
            }
            // hyper reports an HTTP/2 reset with the code NO_ERROR as the end of the body.
            Poll::Ready(None) if rest.incoming.size_hint().lower() == 0 => {
                return Poll::Ready(None);
            }
            Poll::Ready(None | Some(Err(_))) => Fault::BodyIncomplete,
            Poll::Pending => {
                ready!(rest.stalled.as_mut().poll(cx));
                Fault::BodyIncomplete
            }
        };
        rest.fault = Some(fault);
        Poll::Ready(Some(Err(io::Error::other(fault.name()))))
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        let rest = self.0.lock();
        let kept: usize = rest.pieces.iter().map(Bytes::len).sum();
        let hint = rest.incoming.size_hint();
        hint.exact().map_or_else(SizeHint::default, |more| {
            SizeHint::with_exact(more + kept as u64)
        })
    }
}
