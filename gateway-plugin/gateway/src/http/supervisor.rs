//! Ends a task whose client does not read its response.
//!
//! The server does not poll a body while its client does not read, so a body cannot apply a timeout by itself.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use parking_lot::Mutex;

/// The state of a response that is being sent.
pub(crate) trait Supervised: Send + 'static {
    /// Completes if the client is too slow. It is called after each poll of the task.
    fn poll_unread(&mut self, cx: &mut Context<'_>) -> Poll<()>;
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
        sending.map_or(Poll::Pending, |state| state.lock().poll_unread(cx))
    });
    SENDING.scope(RefCell::default(), supervisor).await;
}

/// Records that the current task sends this response from now on.
pub(crate) fn watch(response: &Arc<Mutex<impl Supervised>>) {
    let response = Arc::downgrade(response);
    SENDING.with(|sending| sending.replace(Some(response)));
}
