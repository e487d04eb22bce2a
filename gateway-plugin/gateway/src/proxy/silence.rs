//! [`SilenceTimeout`]: ends a request whose worker is dead.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use covey_router::Router;
use covey_router::fleet::Worker;
use tokio::time::{Instant, Sleep, sleep};

/// Time after which a worker that sends nothing and answers no probe counts as dead.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Pause between two checks of a silent worker.
const CHECK_PAUSE: Duration = Duration::from_secs(5);

/// Timeout of a request at a dead worker. A live worker can be silent for minutes, because engines withhold long tool
/// calls and need time for prefill. The timeout therefore expires only if the worker does not answer probes either.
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

    pub(super) fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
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

#[cfg(test)]
mod tests {
    use covey::{Config, WorkerSpec};
    use covey_router::Clock;
    use covey_router::fleet::Check;
    use tokio::time::timeout;

    use super::*;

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
