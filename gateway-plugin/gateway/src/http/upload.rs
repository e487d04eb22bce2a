//! Receives request bodies.
//!
//! A body is normally buffered, so that the gateway can parse its prompt and retry it on another worker. If the
//! tenant's memory budget is exhausted, the body is instead streamed to a worker as it arrives, without parsing the
//! prompt.
//!
//! A buffer counts against the budget for as long as any slice of it exists. This upholds I9 (memory is bounded) and
//! I14 (no tenant can monopolize a gateway).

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

use super::budget::Allocation;
use super::budgets::Budgets;
use super::fault::Fault;

/// An upload that sends nothing for this long is considered abandoned.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the gateway keeps reading and discarding a rejected body.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
/// Buffer growth factor for bodies of known length. Large enough that most bodies are copied only once.
const GROWTH_FACTOR: usize = 8;
/// Spare capacity for the fields that the gateway adds to a body.
const EDIT_BYTES: usize = 128;

/// A request body.
pub(crate) enum Upload<B = Bytes> {
    /// The whole body.
    Whole(B),
    /// A body that is still arriving.
    Streamed(Streamed),
}

/// The bytes received so far, and the memory budget that they hold.
#[derive(Debug)]
pub(crate) struct Buffer {
    pub(crate) bytes: Vec<u8>,
    memory: Allocation,
}

impl Buffer {
    pub(crate) const fn new(memory: Allocation) -> Self {
        Self {
            bytes: Vec::new(),
            memory,
        }
    }

    /// Appends a chunk, or returns `false` if the memory budget is exhausted. `body_bytes` is the total length, if
    /// known.
    pub(crate) fn push(&mut self, chunk: &[u8], body_bytes: Option<u64>) -> bool {
        let received = self.bytes.len() + chunk.len();
        if received > self.bytes.capacity() {
            let capacity = capacity_for(received, body_bytes);
            if !self.memory.resize(capacity) {
                return false;
            }
            self.bytes.reserve_exact(capacity - self.bytes.len());
        }

        // Copy immediately, while the chunk is still in the CPU cache. This also lets the connection reuse its buffer.
        self.bytes.extend_from_slice(chunk);
        true
    }

    /// Converts the buffer into [`Bytes`]. Its memory stays charged until the last slice is dropped.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns the buffer capacity to use once `received` bytes have arrived.
fn capacity_for(received: usize, body_bytes: Option<u64>) -> usize {
    let total = body_bytes.and_then(|bytes| usize::try_from(bytes).ok()?.checked_add(EDIT_BYTES));
    // Pick the smallest of total, total / 8, total / 64, ... that fits. A client then has to send data to get memory,
    // and the last reallocation copies little. If the length is unknown, double the buffer.
    let sizes = std::iter::successors(total, |size| Some(size / GROWTH_FACTOR));
    let smallest_sufficient = sizes.take_while(|size| *size >= received).last();
    smallest_sufficient.unwrap_or(2 * received)
}

/// Receives a body of at most `bytes_max` bytes.
///
/// # Errors
/// [`Fault::BodyIncomplete`] if the client disconnects or sends nothing for a minute, [`Fault::BodyTooLarge`], or
/// [`Fault::Overloaded`] if the body can be neither buffered nor streamed. The error includes the unread remainder.
pub(crate) async fn receive(
    budgets: &Budgets,
    tenant_id: u64,
    bytes_max: u64,
    mut incoming: Incoming,
) -> Result<Upload<Buffer>, (Fault, Incoming)> {
    let mut buffer = Buffer::new(budgets.memory.empty_allocation(tenant_id));
    let body_bytes = incoming.size_hint().exact();
    if body_bytes.is_some_and(|bytes| bytes > bytes_max) {
        return Err((Fault::BodyTooLarge, incoming));
    }

    while !incoming.is_end_stream() {
        let chunk = match timeout(STALL_TIMEOUT, incoming.frame()).await {
            Ok(None) => break,
            Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
            Ok(Some(Err(_))) | Err(_) => return Err((Fault::BodyIncomplete, incoming)),
        };
        let Some(bytes_left) = bytes_max.checked_sub((buffer.bytes.len() + chunk.len()) as u64)
        else {
            return Err((Fault::BodyTooLarge, incoming));
        };

        // Fall back to streaming if the memory budget is exhausted.
        if !buffer.push(&chunk, body_bytes) {
            let Some(permit) = budgets.streamed_bodies.take_one(tenant_id) else {
                return Err((Fault::Overloaded, incoming));
            };
            let chunks = [buffer.freeze(), chunk].into();
            return Ok(Upload::Streamed(Streamed::new(
                chunks, incoming, bytes_left, permit,
            )));
        }
    }
    Ok(Upload::Whole(buffer))
}

/// Drains a rejected body in the background for a few seconds (lingering close), holding `guard` until done.
///
/// Without this, hyper would close an HTTP/1.1 connection unannounced. Many clients only read the response after
/// sending the whole request, or reuse the connection for their next one.
pub(crate) fn discard(mut body: impl Body + Unpin + Send + 'static, guard: impl Send + 'static) {
    if !body.is_end_stream() {
        tokio::spawn(timeout(LINGER_TIMEOUT, async move {
            let _guard = guard;
            while body.frame().await.is_some_and(|frame| frame.is_ok()) {}
        }));
    }
}

/// A request body that is streamed to a worker as it arrives. Clones share one body, so the request can be retried only
/// until a worker connection starts consuming it.
#[derive(Clone)]
pub(crate) struct Streamed(Arc<Mutex<StreamState>>);

struct StreamState {
    /// Chunks that arrived before the gateway fell back to streaming.
    chunks: VecDeque<Bytes>,
    incoming: Incoming,
    stall_timer: Pin<Box<Sleep>>,
    is_taken: bool,
    /// Bytes that the client may still send.
    bytes_left: u64,
    fault: Option<Fault>,
    _permit: Allocation,
}

impl Streamed {
    fn new(
        chunks: VecDeque<Bytes>,
        incoming: Incoming,
        bytes_left: u64,
        permit: Allocation,
    ) -> Self {
        Self(Arc::new(Mutex::new(StreamState {
            chunks,
            incoming,
            stall_timer: Box::pin(sleep(STALL_TIMEOUT)),
            is_taken: false,
            bytes_left,
            fault: None,
            _permit: permit,
        })))
    }

    /// Returns a copy of the body's first bytes, which often contain the model name.
    pub(crate) fn prefix(&self) -> Bytes {
        /// Kept small, because the copy is not charged to the memory budget.
        const BYTES_MAX: usize = 64 << 10;

        let state = self.0.lock();
        state
            .chunks
            .iter()
            .flatten()
            .take(BYTES_MAX)
            .copied()
            .collect()
    }

    /// Returns whether a worker connection has started consuming the body.
    pub(crate) fn is_taken(&self) -> bool {
        self.0.lock().is_taken
    }

    /// Returns why the upload failed, if it did.
    pub(crate) fn fault(&self) -> Option<Fault> {
        self.0.lock().fault
    }

    /// Yields the buffered chunks and then the rest of the upload, enforcing the size limit and the stall timeout.
    pub(crate) fn poll_frame(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let mut state = self.0.lock();
        let state = &mut *state;
        state.is_taken = true;
        if let Some(chunk) = state.chunks.pop_front() {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }

        let fault = match Pin::new(&mut state.incoming).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                state
                    .stall_timer
                    .as_mut()
                    .reset(Instant::now() + STALL_TIMEOUT);
                let bytes = frame.data_ref().map_or(0, Bytes::len) as u64;
                if bytes <= state.bytes_left {
                    state.bytes_left -= bytes;
                    return Poll::Ready(Some(Ok(frame)));
                }
                Fault::BodyTooLarge
            }
            // hyper also reports an HTTP/2 reset with NO_ERROR as the end, so check that no bytes are missing.
            Poll::Ready(None) if state.incoming.size_hint().lower() == 0 => {
                return Poll::Ready(None);
            }
            Poll::Ready(None | Some(Err(_))) => Fault::BodyIncomplete,
            Poll::Pending => {
                ready!(state.stall_timer.as_mut().poll(cx));
                Fault::BodyIncomplete
            }
        };

        state.fault = Some(fault);
        Poll::Ready(Some(Err(io::Error::other(fault.name()))))
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        let state = self.0.lock();
        let buffered: usize = state.chunks.iter().map(Bytes::len).sum();
        let hint = state.incoming.size_hint();
        hint.exact().map_or_else(SizeHint::default, |remaining| {
            SizeHint::with_exact(remaining + buffered as u64)
        })
    }
}
