//! [`Relay`] streams a worker's response body to the client unchanged, while an [`Observer`] parses it for the router.
//! When the worker is silent, the relay inserts keep-alives between complete events. If the engine cannot isolate the
//! tenant, a [`Redactor`] removes the cached tokens, after the observer has seen them.
//!
//! If the client disconnects, the relay is dropped. That closes the worker connection, and the engine stops generating.
//!
//! hyper stops polling a body while the client is not reading. The engine keeps generating regardless, so the request
//! would count as load long after it finished. The [`supervisor`] therefore makes the relay read ahead into a buffer,
//! and ends it after a timeout (I14: no tenant can monopolize a gateway).

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use covey_prompt::{Redactor, UsageFilter};
use http_body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::task::coop;
use tokio::time::Instant;

use super::connection::ResponseBody;
use super::keep_alive::{KeepAlive, KeepAliveTimer};
use super::observer::Observer;
use super::upstream::connection_fault;
use crate::http::budget::Allocation;
use crate::http::fault::Fault;
use crate::http::supervisor::{self, Supervised};
use crate::http::timer::Timer;

/// The granularity of response buffering and memory accounting. Usage is rounded down, so small responses are free.
pub(super) const SEGMENT_BYTES: usize = 16 << 10;
/// Parsing this many bytes costs one unit of tokio's cooperative scheduling budget. A task yields after 128 units.
const BYTES_PER_BUDGET_UNIT: usize = 64;
/// How long a slow client may stall the worker's stream once there is no memory left to buffer it.
const LAG_MAX: Duration = Duration::from_secs(5);

/// The body of a worker's response.
pub(crate) struct Relay(Arc<Mutex<State>>);

struct State {
    incoming: ResponseBody,
    observer: Observer,
    /// `limits.inter_token_timeout`, and its timer.
    token_timeout: Option<(Duration, Timer)>,
    /// `None` if this response gets no keep-alives.
    keep_alive: Option<KeepAliveTimer>,
    /// `None` if the body is relayed unchanged.
    usage_filter: Option<Box<UsageFilter>>,
    redactor: Option<Box<Redactor>>,
    source: Source,
    /// Segments that have been read and observed, but not yet sent to the client.
    buffered: VecDeque<Vec<u8>>,
    /// Total capacity of the buffered segments.
    buffered_bytes: usize,
    memory: Allocation,
    /// Whether hyper is waiting for the next frame, as opposed to waiting for the client to read.
    is_consumer_waiting: bool,
    /// When the client stopped reading.
    unread_since: Option<Instant>,
    /// When reading ahead stopped because the memory budget was exhausted.
    lagging_since: Option<Instant>,
    /// Fires at the slow-client deadline.
    timer: Timer,
}

/// State of the worker's side.
enum Source {
    Open,
    /// The body is complete. Holds any trailers that have not been sent yet.
    Ended(Option<Frame<Bytes>>),
    Broken {
        fault: Fault,
        has_yielded: bool,
    },
}

impl Relay {
    /// Creates a relay that starts with `first`, the bytes that were already read and observed.
    pub(super) fn new(
        first: Vec<u8>,
        incoming: ResponseBody,
        mut observer: Observer,
        keep_alive: Option<KeepAlive>,
    ) -> Self {
        let source = if incoming.is_end_stream() {
            observer.end();
            Source::Ended(None)
        } else {
            Source::Open
        };
        let token_timeout = observer
            .inter_token_timeout()
            .map(|timeout| (timeout, Timer::default()));
        let keep_alive =
            keep_alive.and_then(|form| KeepAliveTimer::start(form, observer.keep_alive_interval()));

        let buffered_bytes = first.capacity();
        let buffered = if first.is_empty() {
            VecDeque::new()
        } else {
            VecDeque::from([first])
        };

        let state = Arc::new(Mutex::new(State {
            memory: observer.memory(),
            token_timeout,
            keep_alive,
            incoming,
            observer,
            usage_filter: None,
            redactor: None,
            source,
            buffered_bytes,
            buffered,
            is_consumer_waiting: false,
            unread_since: None,
            lagging_since: None,
            timer: Timer::default(),
        }));
        Self(state)
    }

    /// Passes the whole body through `usage_filter`, and then through `redactor`.
    pub(super) fn edited(
        self,
        usage_filter: Option<Box<UsageFilter>>,
        redactor: Option<Box<Redactor>>,
    ) -> Self {
        let mut state = self.0.lock();
        state.usage_filter = usage_filter;
        state.redactor = redactor;
        drop(state);
        self
    }

    /// Registers this body with the current task's supervisor. This is separate from `new`, because a failed attempt's
    /// response may be kept without ever being sent.
    pub(crate) fn start_sending(&self) {
        supervisor::watch(&self.0);
    }

    pub(crate) fn poll_frame(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let mut state = self.0.lock();
        let mut frame = state.poll_frame(cx);
        if let Some(filter) = &mut state.usage_filter {
            filter_usage(filter, &mut frame);
        }
        if let Some(redactor) = &mut state.redactor
            && let Poll::Ready(Some(Ok(frame))) = &mut frame
            && let Some(data) = frame.data_mut()
        {
            *data = redactor.redact(data).into();
        }
        state.is_consumer_waiting = frame.is_pending();
        state.unread_since = None;
        frame
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        let state = self.0.lock();
        let is_holding = state
            .usage_filter
            .as_ref()
            .is_some_and(|filter| filter.is_holding());
        state.buffered.is_empty() && !is_holding && matches!(state.source, Source::Ended(None))
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        let state = self.0.lock();
        if state.redactor.is_some() || state.usage_filter.is_some() {
            return SizeHint::default();
        }
        let Some(remaining) = state.incoming.size_hint().exact() else {
            return SizeHint::default();
        };
        let buffered: usize = state.buffered.iter().map(Vec::len).sum();
        SizeHint::with_exact(remaining + buffered as u64)
    }
}

/// Filters the data in a `frame`. At the end of the body, inserts a frame with what the filter has held back.
fn filter_usage(
    filter: &mut UsageFilter,
    frame: &mut Poll<Option<Result<Frame<Bytes>, io::Error>>>,
) {
    match frame {
        Poll::Ready(Some(Ok(frame))) => {
            if let Some(data) = frame.data_mut() {
                *data = filter.filter(data).into();
            }
        }
        Poll::Ready(end @ None) if filter.is_holding() => {
            *end = Some(Ok(Frame::data(filter.finish().into())))
        }
        Poll::Ready(_) | Poll::Pending => {}
    }
}

impl State {
    /// Returns the next frame for the client: buffered data first, then new data or a keep-alive, and finally the
    /// trailers or the error that ended the response.
    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        if let Some(segment) = self.buffered.pop_front() {
            self.buffered_bytes -= segment.capacity();
            self.charge_memory();
            return Poll::Ready(Some(Ok(Frame::data(segment.into()))));
        }

        let Poll::Ready(data) = self.poll_worker(cx) else {
            let keep_alive = ready!(self.poll_keep_alive(cx));
            return Poll::Ready(Some(Ok(Frame::data(keep_alive))));
        };
        if let Some(data) = data {
            if let Some(timer) = &mut self.keep_alive {
                timer.restart();
            }
            if !self.charge_memory() {
                self.observer.stop_copying_output();
            }
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }

        match &mut self.source {
            Source::Open => Poll::Ready(None),
            Source::Ended(trailers) => Poll::Ready(trailers.take().map(Ok)),
            // An error immediately closes the client connection or resets the HTTP/2 stream. Yield once first, so that
            // hyper can flush the data that the worker did send. The flush needs scheduling budget.
            Source::Broken {
                has_yielded: has_yielded @ false,
                ..
            } => {
                ready!(poll_budget(cx));
                *has_yielded = true;
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            // The client must detect that the response is incomplete.
            Source::Broken { fault, .. } => {
                let error = io::Error::new(io::ErrorKind::ConnectionAborted, fault.name());
                Poll::Ready(Some(Err(error)))
            }
        }
    }

    /// Completes with a keep-alive when one is due. The observer never sees it, so it resets no timeout.
    fn poll_keep_alive(&mut self, cx: &mut Context<'_>) -> Poll<Bytes> {
        debug_assert!(
            self.buffered.is_empty(),
            "buffered output should be sent to the client before a keep-alive"
        );
        let (Some(timer), Some(output)) = (&mut self.keep_alive, self.observer.output()) else {
            return Poll::Pending;
        };

        loop {
            let form = ready!(timer.poll_due(cx));

            // If the worker is down or stalled, the client's own timeout should be allowed to end the request.
            let health = self.observer.worker().health();
            if health.is_down() || health.is_stalled() || !output.is_between_events() {
                continue;
            }

            if output.has_event_ids() {
                return Poll::Ready(form.bytes_after_event_id());
            }
            return Poll::Ready(form.bytes());
        }
    }

    /// Reads and observes the worker's next chunk. Returns `None` once the body has ended or failed, as `source` then
    /// records.
    fn poll_worker(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if !matches!(self.source, Source::Open) {
            return Poll::Ready(None);
        }

        // Without budget, the socket would look empty even if the worker is far ahead of the client.
        ready!(poll_budget(cx));

        let (fault, detail) = match Pin::new(&mut self.incoming).poll_frame(cx) {
            Poll::Ready(Some(Err(error))) => (connection_fault(&error), error.to_string()),
            Poll::Ready(Some(Ok(frame))) if frame.is_data() => {
                let data = frame.into_data().unwrap_or_default();
                let is_last = self.incoming.is_end_stream();
                self.observer.on_data(&data, is_last);
                consume_budget(cx, data.len());
                if is_last {
                    self.source = Source::Ended(None);
                }
                return Poll::Ready(Some(data));
            }
            Poll::Ready(trailers) => {
                self.observer.end();
                self.source = Source::Ended(trailers.and_then(Result::ok));
                return Poll::Ready(None);
            }
            Poll::Pending => {
                self.lagging_since = None;
                ready!(self.poll_token_timeout(cx));
                let detail = "the worker sent no token within limits.inter_token_timeout";
                (Fault::InterTokenTimeout, detail.to_owned())
            }
        };

        self.observer.failed(fault, &detail);
        self.source = Source::Broken {
            fault,
            has_yielded: false,
        };
        Poll::Ready(None)
    }

    /// Completes if the inter-token timeout expires.
    fn poll_token_timeout(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some((timeout, timer)) = &mut self.token_timeout
            && let Some(deadline) = self.observer.token_deadline(*timeout)
        {
            return timer.poll_until(deadline.into(), cx);
        }
        Poll::Pending
    }

    /// Buffers whatever the worker has sent, until the memory budget is exhausted.
    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        while matches!(self.source, Source::Open) {
            if !self.charge_memory() {
                self.lagging_since.get_or_insert_with(Instant::now);
                return;
            }
            let data = match self.poll_worker(cx) {
                Poll::Ready(Some(data)) => data,
                Poll::Ready(None) => break,
                Poll::Pending => return,
            };

            // Coalesce chunks into segments, because each small chunk could otherwise pin an entire read buffer.
            match self.buffered.back_mut() {
                Some(last) if last.capacity() - last.len() >= data.len() => {
                    last.extend_from_slice(&data)
                }
                Some(_) | None => {
                    let mut segment = Vec::with_capacity(data.len().max(SEGMENT_BYTES));
                    segment.extend_from_slice(&data);
                    self.buffered_bytes += segment.capacity();
                    self.buffered.push_back(segment);
                }
            }
        }
        self.lagging_since = None;
    }

    /// Charges the response's current memory use to the tenant's budget. Returns `false` if it does not fit.
    fn charge_memory(&mut self) -> bool {
        let bytes = self.buffered_bytes + self.observer.output_bytes();
        self.memory.resize(bytes / SEGMENT_BYTES * SEGMENT_BYTES)
    }
}

/// Completes if the current task has scheduling budget left, without using any.
fn poll_budget(cx: &mut Context<'_>) -> Poll<()> {
    coop::poll_proceed(cx).map(drop)
}

/// Charges the current task for parsing `bytes` bytes, so that a large response yields to other requests. tokio itself
/// only counts reads and writes, whatever their size.
fn consume_budget(cx: &mut Context<'_>, bytes: usize) {
    for _ in 0..bytes / BYTES_PER_BUDGET_UNIT {
        let Poll::Ready(unit) = coop::poll_proceed(cx) else {
            return;
        };
        unit.made_progress();
    }
}

impl Supervised for State {
    /// Keeps the request moving while hyper is blocked on the client. Completes if the client is too slow.
    fn poll_slow_client(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_consumer_waiting {
            return Poll::Pending;
        }

        // Without budget, hyper cannot write even to a fast client.
        ready!(poll_budget(cx));

        if self.incoming.size_hint().exact().is_some() {
            // A known length means that the engine has finished generating, so the rest can stay in the socket.
            self.observer.release();
        } else {
            self.read_ahead(cx);
        }

        let unread_since = *self.unread_since.get_or_insert_with(Instant::now);
        let mut deadline = unread_since + self.observer.send_timeout();
        if let Some(lagging_since) = self.lagging_since {
            deadline = deadline.min(lagging_since + LAG_MAX);
        }
        ready!(self.timer.poll_until(deadline, cx));

        self.observer.abandoned_by_client();
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[tokio::test]
    async fn a_task_yields_after_a_large_chunk_but_not_after_a_token() {
        let mut cx = Context::from_waker(Waker::noop());

        consume_budget(&mut cx, 300);
        assert!(coop::has_budget_remaining());

        consume_budget(&mut cx, 16 << 10);
        assert!(!coop::has_budget_remaining());
    }
}
