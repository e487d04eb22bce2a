//! [`Wakeup`]: a waker for one part of a task, so that this part is polled only if it can make progress.
//!
//! The task of a stream runs for each token. With many streams, its memory has left the CPU's caches by then, so even a
//! poll without any work is expensive.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// Records whether a part of a task was woken, and passes wakeups on to the task while it waits for that part.
pub(crate) struct Wakeup {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wakeup {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            // The first poll gives the part this waker.
            is_woken: AtomicBool::new(true),
            task: AtomicWaker::new(),
        })
    }

    /// Calls `poll` if the part was woken since the last such call.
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
