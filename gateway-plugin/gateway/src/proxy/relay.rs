//! The body of a worker's response on its way to the client: passed on piece by piece, unchanged, and observed.
//!
//! Dropping it (the client disconnected) closes the connection to the worker, and the engine stops generating.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use covey::{Router, Worker};
use http_body::{Body as _, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep};

use super::connection::Received;
use super::observer::Observer;
use crate::http::fault::Fault;

/// Time after which a worker that sends nothing and answers no probe counts as dead.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Pause between two checks of a silent worker.
const CHECK_PAUSE: Duration = Duration::from_secs(5);

/// Timeout of a request at a dead worker. A live worker can be silent for minutes, because engines withhold long tool calls and need time
/// for prefill. The timeout therefore expires only if the worker does not answer probes either.
pub(crate) struct SilenceTimeout {
    router: Arc<Router>,
    worker: Arc<Worker>,
    since: Instant,
    next_check: Pin<Box<Sleep>>,
}

impl SilenceTimeout {
    pub(crate) fn new(router: &Arc<Router>, worker: &Arc<Worker>) -> Self {
        Self {
            router: Arc::clone(router),
            worker: Arc::clone(worker),
            since: Instant::now(),
            next_check: Box::pin(sleep(CHECK_PAUSE)),
        }
    }

    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.next_check.as_mut().poll(cx));
            if self
                .router
                .last_seen(&self.worker)
                .min(self.since.elapsed())
                >= SILENCE_MAX
            {
                return Poll::Ready(());
            }
            self.next_check.as_mut().reset(Instant::now() + CHECK_PAUSE);
        }
    }

    /// Completes when the worker counts as dead.
    pub(crate) async fn expired(&mut self) {
        std::future::poll_fn(|cx| self.poll_expired(cx)).await;
    }
}

/// The body of a worker's response.
pub(crate) struct Relay {
    /// The part that was read and observed before.
    first: Option<Bytes>,
    incoming: Received,
    observer: Observer,
    silence: SilenceTimeout,
    /// Reason for the end of an incomplete response.
    fault: Option<Fault>,
    has_ended: bool,
}

impl Relay {
    pub(crate) fn new(
        first: Bytes,
        incoming: Received,
        mut observer: Observer,
        silence: SilenceTimeout,
    ) -> Self {
        let first = Some(first).filter(|first| !first.is_empty());
        if incoming.is_end_stream() {
            observer.end();
        }
        Self {
            first,
            incoming,
            observer,
            silence,
            fault: None,
            has_ended: false,
        }
    }

    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if let Some(fault) = self.fault {
            self.has_ended = true;
            // The client must detect that the response is incomplete.
            return Poll::Ready(Some(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                fault.name(),
            ))));
        }
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(first))));
        }
        let (fault, detail) = match Pin::new(&mut self.incoming).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                match frame.data_ref() {
                    Some(data) => self.observer.data(data, self.incoming.is_end_stream()),
                    // After trailers, the server does not poll again.
                    None => self.observer.end(),
                }
                return Poll::Ready(Some(Ok(frame)));
            }
            Poll::Ready(None) => {
                self.observer.end();
                return Poll::Ready(None);
            }
            Poll::Ready(Some(Err(error))) => (Fault::Broken, error.to_string()),
            Poll::Pending => {
                ready!(self.silence.poll_expired(cx));
                (
                    Fault::Silent,
                    "it sent nothing and answered no probe".to_owned(),
                )
            }
        };
        self.observer.failed(fault, &detail);
        // An error closes the connection to the client immediately, or resets the HTTP/2 stream. It is returned by the next poll, so that
        // the server can first write the data that the worker has sent.
        self.fault = Some(fault);
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.has_ended || (self.first.is_none() && self.incoming.is_end_stream())
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        let (hint, first) = (
            self.incoming.size_hint(),
            self.first.as_ref().map_or(0, Bytes::len) as u64,
        );
        hint.exact()
            .map_or_else(SizeHint::default, |rest| SizeHint::with_exact(rest + first))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use covey::fleet::Check;
    use covey::{Clock, Config, WorkerSpec};

    fn router() -> (Arc<Router>, Arc<Worker>) {
        let (spec, start) = (
            WorkerSpec::parse("w=http://h:1").expect("a spec"),
            Instant::now(),
        );
        let clock = Clock::new(move || start.elapsed().as_micros() as u64);
        let router = Router::new(Config::new(vec![spec.clone()]), 1, clock).expect("a router");
        let worker = router.worker(&spec.id).expect("a worker");
        (router, worker)
    }

    /// A long tool call, or the prefill of a long prompt.
    #[tokio::test(start_paused = true)]
    async fn a_silent_response_is_not_cut_off_while_its_worker_is_alive() {
        let (router, worker) = router();
        let mut silence = SilenceTimeout::new(&router, &worker);
        for _ in 0..3_600 {
            assert!(
                timeout(Duration::from_secs(1), silence.expired())
                    .await
                    .is_err()
            );
            router.probes().record_check(&worker, Check::Passed);
        }
        let last = Instant::now();
        silence.expired().await;
        assert!(
            (30..=35).contains(&last.elapsed().as_secs()),
            "{:?}",
            last.elapsed()
        );
    }

    /// The last health check may be older than the request.
    #[tokio::test(start_paused = true)]
    async fn the_timeout_starts_with_the_request() {
        let (router, worker) = router();
        sleep(Duration::from_secs(100)).await;
        let start = Instant::now();
        SilenceTimeout::new(&router, &worker).expired().await;
        assert!(start.elapsed() >= SILENCE_MAX);
    }
}
