//! Enforces the send timeout by ending a task whose client stops reading its response.
//!
//! hyper does not poll a response body while the client is not reading, so a body cannot time out by itself. Instead,
//! it registers with [`watch`], and [`supervised`] checks on it whenever the task is polled.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use parking_lot::Mutex;

/// The state of a response that is being sent.
pub(crate) trait Supervised: Send + 'static {
    /// Completes if the client is too slow, which ends the task. Called after every poll of the task.
    fn poll_slow_client(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

tokio::task_local! {
    static SENDING: RefCell<Option<Weak<Mutex<dyn Supervised>>>>;
}

/// Runs a task that sends one response at a time: an HTTP/1.1 connection or an HTTP/2 stream.
pub(crate) async fn supervised(task: impl Future<Output = ()>) {
    let mut task = pin!(task);
    let supervisor = poll_fn(|cx| {
        if task.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        let sending = SENDING.with(|sending| sending.borrow().as_ref()?.upgrade());
        sending.map_or(Poll::Pending, |state| state.lock().poll_slow_client(cx))
    });
    SENDING.scope(RefCell::default(), supervisor).await;
}

/// Registers the response that the current task is now sending. Must be called within [`supervised`].
pub(crate) fn watch(response: &Arc<Mutex<impl Supervised>>) {
    let response = Arc::downgrade(response);
    SENDING.with(|sending| sending.replace(Some(response)));
}
