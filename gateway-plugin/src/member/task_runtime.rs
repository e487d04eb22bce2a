//! [`TaskRuntime`] lets hosts without a tokio runtime embed Covey.

use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// The runtime for a member's background tasks.
pub(super) struct TaskRuntime {
    pub(super) handle: Handle,
    /// Dropping this ends the runtime's thread, if it has its own.
    _stop: Option<oneshot::Sender<()>>,
}

impl TaskRuntime {
    pub(super) fn current_or_new() -> io::Result<Self> {
        if let Ok(handle) = Handle::try_current() {
            return Ok(Self {
                handle,
                _stop: None,
            });
        }

        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        thread::Builder::new()
            .name("covey-tasks".to_owned())
            .spawn(move || runtime.block_on(stopped))?;

        Ok(Self {
            handle,
            _stop: Some(stop),
        })
    }
}
