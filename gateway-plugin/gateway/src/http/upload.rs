//! Receives request bodies.
//!
//! A body is kept in memory, so that its prompt can be read and the request can be sent to another worker. All bodies share
//! one budget of memory. If it is used up, a body is sent to a worker while it arrives, and its prompt is not read.
//!
//! Upholds I9: memory for request bodies is bounded.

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
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::fault::Fault;

/// Time without a byte after which an upload counts as abandoned.
const STALLED: Duration = Duration::from_secs(60);
/// Maximum ratio of a buffer to the bytes that have arrived. With it, most bodies are copied only once.
const GROWTH_MAX: u64 = 8;
/// Bytes per permit of the budget.
const UNIT: usize = 1_024;

/// A request body.
pub(crate) enum Upload {
    /// The whole body, and its share of the budget.
    Whole {
        bytes: Bytes,
        _memory: Option<OwnedSemaphorePermit>,
    },
    /// A body that is still arriving.
    Streamed(Streamed),
}

/// Memory for request bodies.
#[derive(Clone, Debug)]
pub(crate) struct Budget(Arc<Semaphore>);

impl Budget {
    /// Creates a budget of this many bytes.
    pub(crate) fn new(bytes: u64) -> Self {
        let units = usize::try_from(bytes).unwrap_or(usize::MAX) / UNIT;
        Self(Arc::new(Semaphore::new(
            units.clamp(1, Semaphore::MAX_PERMITS),
        )))
    }

    pub(crate) fn take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let units = u32::try_from(bytes.div_ceil(UNIT)).ok()?;
        Arc::clone(&self.0).try_acquire_many_owned(units).ok()
    }
}

/// Receives a body.
///
/// # Errors
/// [`Fault::BodyIncomplete`] if the client disconnects or sends nothing for a minute.
pub(crate) async fn receive(budget: &Budget, mut incoming: Incoming) -> Result<Upload, Fault> {
    let mut buffer = Vec::new();
    let mut memory: Option<OwnedSemaphorePermit> = None;
    while !incoming.is_end_stream() {
        let frame = timeout(STALLED, incoming.frame())
            .await
            .map_err(|_| Fault::BodyIncomplete)?;
        let Some(frame) = frame else { break };
        let Ok(piece) = frame.map_err(|_| Fault::BodyIncomplete)?.into_data() else {
            continue;
        };
        let received = buffer.len() + piece.len();
        if received > buffer.capacity() {
            let capacity = capacity_for(received, incoming.size_hint().exact());
            match (&mut memory, budget.take(capacity - buffer.capacity())) {
                (_, None) => {
                    let pieces = [buffer.into(), piece].into();
                    return Ok(Upload::Streamed(Streamed::new(pieces, incoming)));
                }
                (Some(memory), Some(more)) => memory.merge(more),
                (None, more) => memory = more,
            }
            if buffer.is_empty() && incoming.is_end_stream() {
                return Ok(Upload::Whole {
                    bytes: piece,
                    _memory: memory,
                });
            }
            buffer.reserve_exact(capacity - buffer.len());
        }
        // If a piece is copied at once, it is still in the processor's cache, and the connection reuses its buffer.
        buffer.extend_from_slice(&piece);
    }
    Ok(Upload::Whole {
        bytes: buffer.into(),
        _memory: memory,
    })
}

/// Returns the size of the buffer for a body of which `received` bytes have arrived, and `announced` bytes follow.
fn capacity_for(received: usize, announced: Option<u64>) -> usize {
    match announced {
        // A client must send bytes to get memory.
        Some(rest) => received + rest.min(received as u64 * (GROWTH_MAX - 1)) as usize,
        None => received + received / 2,
    }
}

/// A request body that is sent to a worker while it arrives. Clones share the body: as long as no byte was taken, the request
/// can be sent to another worker.
#[derive(Clone)]
pub(crate) struct Streamed(Arc<Mutex<Rest>>);

struct Rest {
    pieces: VecDeque<Bytes>,
    incoming: Incoming,
    stalled: Pin<Box<Sleep>>,
    is_taken: bool,
    is_abandoned: bool,
}

impl Streamed {
    fn new(pieces: VecDeque<Bytes>, incoming: Incoming) -> Self {
        Self(Arc::new(Mutex::new(Rest {
            pieces,
            incoming,
            stalled: Box::pin(sleep(STALLED)),
            is_taken: false,
            is_abandoned: false,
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

    /// Returns whether the client has stopped sending the body before its end.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.0.lock().is_abandoned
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
        if let Poll::Ready(frame) = Pin::new(&mut rest.incoming).poll_frame(cx) {
            rest.stalled.as_mut().reset(Instant::now() + STALLED);
            rest.is_abandoned = match &frame {
                Some(frame) => frame.is_err(),
                // hyper reports an HTTP/2 reset with the code NO_ERROR as the end of the body.
                None => rest.incoming.size_hint().lower() > 0,
            };
            return Poll::Ready(frame.map(|frame| frame.map_err(io::Error::other)));
        }
        ready!(rest.stalled.as_mut().poll(cx));
        rest.is_abandoned = true;
        Poll::Ready(Some(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the client stopped sending the body",
        ))))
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
