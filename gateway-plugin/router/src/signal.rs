//! [`Signal`]: lets the router ask a task for something without depending on a runtime.

use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;

/// A flag for which one task can wait. Requests that arrive before the task takes the flag count as one.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    is_raised: AtomicBool,
    waker: AtomicWaker,
}

impl Signal {
    /// Raises the flag.
    pub(crate) fn raise(&self) {
        // Most calls find it raised, and then write nothing.
        if !self.is_raised.load(Ordering::Acquire) {
            self.is_raised.store(true, Ordering::Release);
            self.waker.wake();
        }
    }

    /// Lowers the flag if it is raised. Otherwise, the task is woken when it is raised.
    pub(crate) fn poll_take(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.waker.register(cx.waker());
        if self.is_raised.swap(false, Ordering::AcqRel) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}
