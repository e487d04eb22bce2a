//! [`Streams`]: the executor that runs the streams of an HTTP/2 connection, and provides its idle timeout.

use std::time::Duration;

use hyper::rt::Executor;
use tokio::sync::watch;
use tokio::time::timeout;

use super::supervisor::supervised;

/// Spawns a task per HTTP/2 stream and counts the open ones. The count is needed because hyper has no idle timeout for
/// HTTP/2 or for protocol detection.
#[derive(Clone, Default)]
pub(crate) struct Streams(watch::Sender<usize>);

impl Streams {
    /// Completes once no stream has been open for `time`.
    pub(crate) async fn idle_for(&self, time: Duration) {
        let mut open = self.0.subscribe();
        loop {
            // The channel cannot close, because `self` is a sender.
            let _ = open.wait_for(|open| *open == 0).await;
            if timeout(time, open.changed()).await.is_err() {
                return;
            }
        }
    }

    /// Marks the connection as permanently busy. Used for HTTP/1.1, where hyper enforces the idle timeout itself.
    pub(crate) fn disable_timeout(&self) {
        self.0
            .send_if_modified(|open| std::mem::replace(open, 1) == 0);
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        self.0.send_modify(|open| *open += 1);
        let guard = OpenStream(self.clone());

        // Box the future, because each async function that takes it by value would store another copy.
        let stream = Box::pin(stream);
        tokio::spawn(async move {
            let _guard = guard;
            supervised(stream).await;
        });
    }
}

/// Counts a stream until its response has ended or the client has reset it.
struct OpenStream(Streams);

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.0.send_modify(|open| *open -= 1);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    const IDLE: Duration = Duration::from_secs(90);

    #[tokio::test(start_paused = true)]
    async fn the_idle_time_starts_at_the_end_of_the_last_stream() {
        let (streams, start) = (Streams::default(), Instant::now());
        let late = async {
            sleep(IDLE / 2).await;
            streams.execute(sleep(IDLE * 10));
            streams.execute(sleep(IDLE));
        };
        tokio::join!(streams.idle_for(IDLE), late);
        assert_eq!(start.elapsed(), IDLE / 2 + IDLE * 11);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_http1_response_is_not_idle() {
        let streams = Streams::default();
        let idle = timeout(IDLE * 100, streams.idle_for(IDLE));
        let (idle, ()) = tokio::join!(biased; idle, async { streams.disable_timeout() });
        assert!(idle.is_err());
    }
}
