//! [`SilenceTimeout`] ends an attempt whose worker has become unreachable or is stalled. The router makes these
//! decisions in [`check_silence`](covey_router::Probes::check_silence) and [`Dispatch::poll_stall`], and this module
//! supplies the timer and sends the pings.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use axum::http::Request;
use axum::http::header::AUTHORIZATION;
use covey::internal::lenient_timeout;
use covey_router::probes::{PING_PATH, PING_TIMEOUT, Patience, Ping, SILENCE_CHECK_DELAY, Silence};
use covey_router::workers::Worker;
use covey_router::{Dispatch, Router, Stall};
use tokio::time::Instant;

use super::in_flight::InFlight;
use super::upstream::Upstream;
use super::worker_body::WorkerBody;
use crate::http::fault::Fault;
use crate::http::timer::Timer;

/// The log message for an attempt whose worker shows no sign of life.
pub(super) const UNREACHABLE: &str = "the worker sent nothing and did not respond to probes";

/// Expires when a request's worker shows no sign of life at all.
pub(crate) struct SilenceTimeout {
    router: Arc<Router>,
    upstream: Arc<Upstream>,
    worker: Arc<Worker>,
    /// When the attempt started, on the router's clock.
    sent_at: covey_router::Instant,
    next_check: Instant,
    timer: Timer,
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
            sent_at: router.clock().now(),
            next_check: Instant::now() + SILENCE_CHECK_DELAY,
            timer: Timer::default(),
        }
    }

    /// Completes once the worker is considered dead. Use this after the commit point, when no retry is possible.
    pub(crate) async fn expired(&mut self) {
        poll_fn(|cx| self.poll_expired(cx)).await;
    }

    /// The polling form of [`Self::expired`].
    pub(super) fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_with(cx, |_| Patience::UntilDead)
    }

    /// Completes once the worker has been silent for as long as `patience` allows.
    pub(super) async fn expired_with(&mut self, patience: Patience) {
        poll_fn(|cx| self.poll_with(cx, |_| patience)).await;
    }

    /// Completes with a log message once an attempt without output should be abandoned, because its worker is
    /// unreachable, or is stalled and `dispatch` has reserved another one.
    pub(super) async fn abandoned(
        &mut self,
        dispatch: &mut Dispatch,
        in_flight: &InFlight,
        is_replayable: bool,
    ) -> &'static str {
        let is_stuck = ClearOnDrop(&in_flight.is_stuck);
        poll_fn(|cx| {
            // The patience is consulted at every check, because the workers that could take over come and go.
            let expired = self.poll_with(cx, |worker| dispatch.patience(worker));
            if expired.is_ready() {
                return Poll::Ready(UNREACHABLE);
            }

            // The timer above wakes this task at least every `SILENCE_CHECK_DELAY`.
            let stall = dispatch.poll_stall(&self.worker, is_replayable, cx);
            is_stuck.0.store(stall == Stall::NoRetry, Ordering::Relaxed);
            match stall {
                Stall::Retry => Poll::Ready("the worker is stalled, so another one takes over"),
                Stall::Wait | Stall::NoRetry => Poll::Pending,
            }
        })
        .await
    }

    fn poll_with(
        &mut self,
        cx: &mut Context<'_>,
        patience: impl Fn(&Worker) -> Patience,
    ) -> Poll<()> {
        loop {
            ready!(self.timer.poll_until(self.next_check, cx));

            let probes = self.router.probes();
            match probes.check_silence(&self.worker, self.sent_at, patience(&self.worker)) {
                Silence::GiveUp => return Poll::Ready(()),
                Silence::Ping => self.spawn_ping(),
                Silence::Wait { until } => {
                    let pause = until - self.router.clock().now();
                    self.next_check = Instant::now() + pause;
                }
            }
        }
    }

    /// Pings the worker in a separate task, because other requests need the result even if this one is cancelled.
    fn spawn_ping(&self) {
        let router = Arc::clone(&self.router);
        let upstream = Arc::clone(&self.upstream);
        let worker = Arc::clone(&self.worker);
        tokio::spawn(async move {
            let result = ping(&upstream, &worker, &router).await;
            router.probes().record_ping(&worker, result);
        });
    }
}

/// Clears a flag however the attempt ends.
struct ClearOnDrop<'a>(&'a AtomicBool);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

async fn ping(upstream: &Upstream, worker: &Worker, router: &Router) -> Ping {
    let spec = worker.spec();
    let Ok(uri) = spec.uri(PING_PATH) else {
        return Ping::NotSent;
    };
    let mut request = Request::new(WorkerBody::whole([]));
    *request.uri_mut() = uri;

    // Without the API key, a proxy in front of a frozen engine could answer in its place.
    let config = router.config();
    if let Some(key) = spec
        .authorization
        .as_ref()
        .or(config.worker_authorization.as_ref())
    {
        request.headers_mut().insert(AUTHORIZATION, key.clone());
    }

    match lenient_timeout(PING_TIMEOUT, upstream.send(request)).await {
        None => Ping::Unanswered,
        Some(Ok(_)) => Ping::Answered,
        Some(Err(error)) if error.fault == Fault::Resources => Ping::NotSent,
        Some(Err(error)) => match error.connect_error {
            Some(ErrorKind::ConnectionRefused) => Ping::Refused,
            Some(
                ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable,
            ) => Ping::Unanswered,
            _ => Ping::Reset,
        },
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use covey::{Config, WorkerSpec};
    use covey_router::Clock;
    use covey_router::workers::Check;
    use tokio::time::{sleep, timeout};

    use super::*;

    /// Returns a router whose worker accepts connections as long as the listener exists, and never responds.
    fn router() -> (Arc<Router>, Arc<Worker>, std::net::TcpListener) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let spec = WorkerSpec::parse(&url).expect("a spec");
        let start = Instant::now();
        let clock = Clock::new(move || covey_router::Instant::ZERO + start.elapsed());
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
        assert!(start.elapsed() >= Duration::from_secs(30));
    }
}
