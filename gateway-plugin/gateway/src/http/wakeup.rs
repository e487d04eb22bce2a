//! [`Wakeup`] gives a sub-future a separate waker, so that it is only polled when it can make progress.
//!
//! A streaming response's task runs once per token. With many streams, its memory is no longer in the CPU cache by
//! then, so even a poll that finds nothing to do is expensive.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// Records whether a sub-future was woken, and forwards the wakeup to its task if that is waiting.
pub(crate) struct Wakeup {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wakeup {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            // Start as woken, so that the first poll registers this waker with the sub-future.
            is_woken: AtomicBool::new(true),
            task: AtomicWaker::new(),
        })
    }

    /// Calls `poll` only if the sub-future has been woken since it was last polled.
    pub(crate) fn poll<T>(self: &Arc<Self>, poll: impl FnOnce(&mut Context<'_>) -> T) -> Option<T> {
        let is_woken = self.is_woken.swap(false, Ordering::AcqRel);
        is_woken.then(|| poll(&mut Context::from_waker(&Waker::from(Arc::clone(self)))))
    }

    /// Passes the next wakeup on to the task. Later ones are only recorded, until the next call.
    pub(crate) fn wait(&self, cx: &Context<'_>) {
        self.task.register(cx.waker());
        // A wakeup between the poll and the registration has not reached the task.
        if self.is_woken.load(Ordering::Acquire) {
            self.task.wake();
        }
    }
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake();
    }
}

/// Runs a future that rarely makes progress, in a task that runs often.
pub(crate) fn when_woken<F: Future>(mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
    let wakeup = Wakeup::new();
    poll_fn(move |cx| {
        if let Some(Poll::Ready(output)) = wakeup.poll(|cx| future.as_mut().poll(cx)) {
            return Poll::Ready(output);
        }
        wakeup.wait(cx);
        Poll::Pending
    })
}
