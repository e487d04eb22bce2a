//! [`SilenceTimeout`]: ends a request whose worker is dead.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::Request;
use covey_router::Router;
use covey_router::workers::Worker;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::upstream::Upstream;
use super::worker_body::WorkerBody;

/// A worker that sends nothing and responds to no probe for this long is considered dead.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Interval between liveness checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Expires when a request's worker shows no sign of life at all.
///
/// A plain read timeout would not work: a healthy worker can leave a request silent for minutes, during a long prefill
/// or while it withholds a tool call.
pub(crate) struct SilenceTimeout {
    router: Arc<Router>,
    upstream: Arc<Upstream>,
    worker: Arc<Worker>,
    since: Instant,
    next_check: Pin<Box<Sleep>>,
}

impl SilenceTimeout {
    pub(crate) fn new(
        router: &Arc<Router>,
        upstream: &Arc<Upstream>,
        worker: &Arc<Worker>,
    ) -> Self {
        Self {
            router: Arc::clone(router),
            upstream: Arc::clone(upstream),
            worker: Arc::clone(worker),
            since: Instant::now(),
            next_check: Box::pin(sleep(CHECK_INTERVAL)),
        }
    }

    /// Completes once the worker is considered dead. Probes it during the last two intervals before that.
    pub(super) fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.next_check.as_mut().poll(cx));

            let silence = (self.router.last_seen(&self.worker)).min(self.since.elapsed());
            if silence >= SILENCE_MAX {
                return Poll::Ready(());
            } else if silence >= SILENCE_MAX - 2 * CHECK_INTERVAL {
                self.probe();
            }
            self.next_check
                .as_mut()
                .reset(Instant::now() + CHECK_INTERVAL);
        }
    }

    /// Probes the worker in the background. Regular health checks are not enough, because a worker that is shutting
    /// down still finishes its requests after it has failed them or is no longer checked.
    fn probe(&self) {
        // A busy engine may respond to a metrics scrape sooner than to a health check.
        self.worker
            .request_probe(covey_router::probes::Probe::Metrics);

        let router = Arc::clone(&self.router);
        let upstream = Arc::clone(&self.upstream);
        let worker = Arc::clone(&self.worker);
        tokio::spawn(async move {
            let mut request = Request::new(WorkerBody::whole([]));
            *request.uri_mut() = worker.spec().uri("/health").ok()?;
            let result = timeout(CHECK_INTERVAL, upstream.send(request)).await.ok()?;

            // A refused connection also counts as alive, because a server closes its port first when it shuts down. Had
            // it crashed, its host would have reset the request's connection.
            let is_alive = result.err().is_none_or(|error| error.is_refused);
            is_alive.then(|| router.probes().record_seen(&worker))
        });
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
    use covey_router::workers::Check;

    use super::*;

    /// Returns a router whose worker accepts connections as long as the listener exists, and never responds.
    fn router() -> (Arc<Router>, Arc<Worker>, std::net::TcpListener) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let (spec, start) = (WorkerSpec::parse(&url).expect("a spec"), Instant::now());
        let clock = Clock::new(move || start.elapsed().as_micros() as u64);
        let router = Router::new(Config::new(vec![spec.clone()]), 1, clock).expect("a router");
        let worker = router.worker(&spec.id).expect("a worker");
        (router, worker, listener)
    }

    fn upstream() -> Arc<Upstream> {
        Arc::new(Upstream::new(Duration::from_secs(2)))
    }

    /// A long tool call, or the prefill of a long prompt.
    #[tokio::test(start_paused = true)]
    async fn a_silent_response_is_not_cut_off_while_its_worker_is_alive() {
        let (router, worker, _listener) = router();
        let mut silence = SilenceTimeout::new(&router, &upstream(), &worker);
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
        let (router, worker, _listener) = router();
        sleep(Duration::from_secs(100)).await;
        let start = Instant::now();
        SilenceTimeout::new(&router, &upstream(), &worker)
            .expired()
            .await;
        assert!(start.elapsed() >= SILENCE_MAX);
    }
}
