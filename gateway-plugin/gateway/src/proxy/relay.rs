//! [`Relay`]: the body of a worker's response on its way to the client: passed on piece by piece, unchanged, and observed.
//!
//! While the worker is silent, the relay inserts keep-alives between complete events.
//!
//! Dropping it (the client disconnected) closes the connection to the worker, and the engine stops generating.
//!
//! The server does not poll a body while its client does not read. Engines continue anyway, so the request would count
//! as load after its end. Therefore, the [`supervisor`] drives the relay in that time, and ends it after a timeout
//! (I14).

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::connection::ResponseBody;
use super::keep_alive::{KeepAlive, KeepAliveTimer};
use super::observer::Observer;
use super::silence::SilenceTimeout;
use crate::http::budget::Share;
use crate::http::fault::Fault;
use crate::http::supervisor::{self, Supervised};

/// Unit in which a response is buffered and its memory is counted. The first one is part of the cost of a request.
pub(super) const SEGMENT_BYTES: usize = 16 << 10;
/// Bytes that are read ahead before other tasks get the thread.
const TURN_BYTES_MAX: usize = 64 << 10;
/// Time for which a stream can stay behind its worker without memory for the difference.
const LAG_MAX: Duration = Duration::from_secs(5);

/// The body of a worker's response.
pub(crate) struct Relay(Arc<Mutex<State>>);

struct State {
    incoming: ResponseBody,
    observer: Observer,
    silence: SilenceTimeout,
    /// `limits.inter_token_timeout`, and its timer.
    token_timeout: Option<(Duration, Pin<Box<Sleep>>)>,
    /// `None` if this response gets no keep-alives.
    keep_alive: Option<KeepAliveTimer>,
    source: Source,
    /// The part that was read and observed, and that the client has not taken yet.
    ahead: VecDeque<Vec<u8>>,
    /// The sum of its capacities.
    ahead_bytes: usize,
    memory: Share,
    /// Whether the server waits for the next frame. Otherwise, it waits for its client.
    is_awaited: bool,
    /// Since when the client has taken nothing.
    unread_since: Option<Instant>,
    /// Since when data of the worker is not read, because there is no memory for it.
    lagging_since: Option<Instant>,
    timer: Option<Pin<Box<Sleep>>>,
}

/// State of the worker's side.
enum Source {
    Open,
    /// With the trailers that the client has not taken yet.
    Ended(Option<Frame<Bytes>>),
    Broken {
        fault: Fault,
        has_paused: bool,
    },
}

impl Relay {
    /// Creates the body of a response whose `first` part was observed already.
    pub(super) fn new(
        first: Vec<u8>,
        incoming: ResponseBody,
        mut observer: Observer,
        silence: SilenceTimeout,
        keep_alive: Option<KeepAlive>,
    ) -> Self {
        let source = if incoming.is_end_stream() {
            observer.end();
            Source::Ended(None)
        } else {
            Source::Open
        };
        let state = Arc::new(Mutex::new(State {
            memory: observer.memory(),
            token_timeout: (observer.inter_token_timeout()).map(|it| (it, Box::pin(sleep(it)))),
            keep_alive: keep_alive
                .and_then(|form| KeepAliveTimer::start(form, observer.keep_alive_interval())),
            incoming,
            observer,
            silence,
            source,
            ahead_bytes: first.capacity(),
            ahead: Some(first)
                .filter(|first| !first.is_empty())
                .into_iter()
                .collect(),
            is_awaited: false,
            unread_since: None,
            lagging_since: None,
            timer: None,
        }));
        Self(state)
    }

    /// Records that the current task sends this body from now on. The response of a failed attempt is kept, but not
    /// sent.
    pub(crate) fn start_sending(&self) {
        supervisor::watch(&self.0);
    }

    pub(crate) fn poll_frame(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let mut state = self.0.lock();
        let frame = state.poll_frame(cx);
        (state.is_awaited, state.unread_since) = (frame.is_pending(), None);
        frame
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        let state = self.0.lock();
        state.ahead.is_empty() && matches!(state.source, Source::Ended(None))
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        let state = self.0.lock();
        let with_ahead = |rest| rest + state.ahead.iter().map(Vec::len).sum::<usize>() as u64;
        let exact = state.incoming.size_hint().exact().map(with_ahead);
        exact.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl State {
    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        if let Some(segment) = self.ahead.pop_front() {
            self.ahead_bytes -= segment.capacity();
            self.count_memory();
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
            if !self.count_memory() {
                self.observer.give_up_output();
            }
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        match &mut self.source {
            Source::Open => Poll::Ready(None),
            Source::Ended(trailers) => Poll::Ready(trailers.take().map(Ok)),
            // An error closes the connection to the client immediately, or resets the HTTP/2 stream. It is returned by
            // the next poll, so that the server can first write the data that the worker has sent.
            Source::Broken {
                has_paused: has_paused @ false,
                ..
            } => {
                *has_paused = true;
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
            self.ahead.is_empty(),
            "the client has all that the meter has read"
        );
        let (Some(timer), Some(meter)) = (&mut self.keep_alive, self.observer.meter()) else {
            return Poll::Pending;
        };

        loop {
            let form = ready!(timer.poll_due(cx));

            // If the worker is down or stalled, the client's own timeout should be allowed to end the request.
            let health = self.observer.worker().health();
            if health.is_down() || health.is_stalled() || !meter.is_between_events() {
                continue;
            }

            if meter.has_event_ids() {
                return Poll::Ready(form.bytes_after_event_id());
            }
            return Poll::Ready(form.bytes());
        }
    }

    /// Returns the next data of the worker, after it was observed; `None` if the source is not open any more.
    fn poll_worker(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if !matches!(self.source, Source::Open) {
            return Poll::Ready(None);
        }
        let (fault, detail) = match Pin::new(&mut self.incoming).poll_frame(cx) {
            Poll::Ready(Some(Err(error))) => (Fault::Broken, error.to_string()),
            Poll::Ready(Some(Ok(frame))) if frame.is_data() => {
                let (data, is_last) = (
                    frame.into_data().unwrap_or_default(),
                    self.incoming.is_end_stream(),
                );
                self.observer.data(&data, is_last);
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
                let (fault, detail) = ready!(self.poll_timeouts(cx));
                (fault, detail.to_owned())
            }
        };
        self.observer.failed(fault, &detail);
        self.source = Source::Broken {
            fault,
            has_paused: false,
        };
        Poll::Ready(None)
    }

    /// Completes if the worker has been silent for too long.
    fn poll_timeouts(&mut self, cx: &mut Context<'_>) -> Poll<(Fault, &'static str)> {
        if let Some((timeout, timer)) = &mut self.token_timeout
            && let Some(deadline) = self.observer.token_deadline(*timeout)
        {
            timer.as_mut().reset(deadline.into());
            if timer.as_mut().poll(cx).is_ready() {
                let detail = "it sent no token within limits.inter_token_timeout";
                return Poll::Ready((Fault::InterTokenTimeout, detail));
            }
        }
        ready!(self.silence.poll_expired(cx));
        Poll::Ready((Fault::Silent, "it sent nothing and answered no probe"))
    }

    /// Buffers all data that the worker has sent, as far as there is memory.
    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        let pause_at = self.ahead_bytes + TURN_BYTES_MAX;
        while matches!(self.source, Source::Open) {
            if self.ahead_bytes >= pause_at {
                return cx.waker().wake_by_ref();
            }
            if !self.count_memory() {
                self.lagging_since.get_or_insert_with(Instant::now);
                return;
            }
            let Poll::Ready(Some(data)) = self.poll_worker(cx) else {
                break;
            };
            // The pieces of a stream are small, and each would keep a whole buffer of the connection.
            match self.ahead.back_mut() {
                Some(last) if last.capacity() - last.len() >= data.len() => {
                    last.extend_from_slice(&data)
                }
                Some(_) | None => {
                    let mut segment = Vec::with_capacity(data.len().max(SEGMENT_BYTES));
                    segment.extend_from_slice(&data);
                    self.ahead_bytes += segment.capacity();
                    self.ahead.push_back(segment);
                }
            }
        }
        self.lagging_since = None;
    }

    /// Returns whether the share of the client has room for the memory that the response uses.
    fn count_memory(&mut self) -> bool {
        let bytes = self.ahead_bytes + self.observer.output_bytes();
        self.memory.resize(bytes / SEGMENT_BYTES * SEGMENT_BYTES)
    }
}

impl Supervised for State {
    /// Continues the request if the server waits for the client. Completes if the client is too slow.
    fn poll_unread(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_awaited {
            return Poll::Pending;
        }
        if self.incoming.size_hint().exact().is_some() {
            // The engine knows the length, so it has finished. The rest can wait in the connection.
            self.observer.release();
        } else {
            self.read_ahead(cx);
        }
        let unread =
            *self.unread_since.get_or_insert_with(Instant::now) + self.observer.send_timeout();
        let deadline = self
            .lagging_since
            .map_or(unread, |since| unread.min(since + LAG_MAX));
        let timer = self
            .timer
            .get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        timer.as_mut().reset(deadline);
        ready!(timer.as_mut().poll(cx));
        self.observer.abandoned_by_client();
        Poll::Ready(())
    }
}
