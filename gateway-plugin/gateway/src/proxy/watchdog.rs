//! [`Watchdog`] looks after an attempt until its first output. If the worker seems stalled or unreachable, it asks the
//! router for a [hedge](Dispatch::hedge) and pauses the client's keep-alives. It never ends the attempt (I20).

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;

use covey::Dispatch;
use covey_router::probes::SILENCE_CHECK_DELAY;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::context::RequestContext;
use super::watched::Watched;

/// Passes a hedge from inside an attempt, which has borrowed the request's dispatch, to the code that runs the attempt.
#[derive(Default)]
pub(super) struct Watchdog {
    hedge: Mutex<Option<Box<Dispatch>>>,
}

impl Watchdog {
    /// Watches the workers of one attempt, with any prefill worker first. `is_replayable` says whether the request body
    /// can be sent again.
    pub(super) async fn watch(
        &self,
        context: &RequestContext,
        dispatch: &mut Dispatch,
        watched: &[Option<Watched>],
        is_replayable: bool,
    ) -> Infallible {
        let _waiting = Counted::new(&context.in_flight.waiting_attempts);
        let mut _stuck = None;
        let mut pause = SILENCE_CHECK_DELAY;

        loop {
            sleep(pause).await;
            pause = SILENCE_CHECK_DELAY;
            _stuck = None;

            for part in watched.iter().flatten().filter(|part| !part.has_ended()) {
                pause = pause.min(part.check(&context.frontend));
                if dispatch.lacks_progress(&part.worker, part.sent_at) {
                    _stuck = Some(Counted::new(&context.in_flight.stuck_attempts));
                }
                if is_replayable && let Some(hedge) = dispatch.hedge(&part.worker, part.sent_at) {
                    *self.hedge.lock() = Some(Box::new(hedge));
                }
            }
        }
    }

    /// Completes with the hedge. This future registers no waker, so poll it after the watched attempt, in the same task.
    pub(super) async fn hedge(&self) -> Box<Dispatch> {
        poll_fn(|_| self.hedge.lock().take().map_or(Poll::Pending, Poll::Ready)).await
    }
}

/// Adds one to a counter until it is dropped.
struct Counted<'a>(&'a AtomicU32);

impl<'a> Counted<'a> {
    fn new(counter: &'a AtomicU32) -> Self {
        counter.fetch_add(1, Ordering::Relaxed);
        Self(counter)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
