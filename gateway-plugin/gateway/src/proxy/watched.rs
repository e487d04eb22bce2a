//! [`Watched`]: an attempt without output, whose worker is pinged while it is silent. The router decides when, in
//! [`check_silence`](covey_router::Probes::check_silence).

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Request;
use axum::http::header::AUTHORIZATION;
use covey::internal::lenient_timeout;
use covey_router::probes::{PING_PATH, PING_TIMEOUT, Ping, SILENCE_CHECK_DELAY, Silence};
use covey_router::workers::Worker;
use covey_router::{Instant, Router};
use tokio::time::sleep;

use super::frontend::Frontend;
use super::upstream::Upstream;
use super::worker_body::WorkerBody;
use crate::http::fault::Fault;
use crate::telemetry::attempt::Attempt;

/// An attempt that is waiting for its worker.
#[derive(Clone)]
pub(super) struct Watched {
    pub(super) worker: Arc<Worker>,
    /// When the attempt started, on the router's clock.
    pub(super) sent_at: Instant,
    pub(super) attempt: Arc<Attempt>,
}

impl Watched {
    pub(super) fn has_ended(&self) -> bool {
        self.attempt.result.get().is_some()
    }

    /// Pings the worker if that is due, and returns the time until the next check.
    pub(super) fn check(&self, frontend: &Frontend) -> Duration {
        let router = &frontend.router;
        loop {
            match router.probes().check_silence(&self.worker, self.sent_at) {
                Silence::Ping => self.spawn_ping(frontend),
                Silence::Wait { until } => return until - router.clock().now(),
            }
        }
    }

    /// Completes once nobody needs the attempt's result, and its worker seems stalled or unreachable.
    pub(super) async fn stuck_and_unneeded(
        &self,
        frontend: &Frontend,
        is_needed: impl Fn() -> bool,
    ) {
        let probes = frontend.router.probes();
        let mut pause = SILENCE_CHECK_DELAY;
        loop {
            sleep(pause).await;
            pause = self.check(frontend);

            let seems_stuck = self.worker.health().is_stalled()
                || probes.is_unreachable(&self.worker, self.sent_at);
            if seems_stuck && !is_needed() {
                return;
            }
        }
    }

    /// Pings the worker in a separate task, because other requests need the result even if this one is cancelled.
    fn spawn_ping(&self, frontend: &Frontend) {
        let router = Arc::clone(&frontend.router);
        let upstream = Arc::clone(&frontend.upstream);
        let worker = Arc::clone(&self.worker);
        tokio::spawn(async move {
            let result = ping(&upstream, &worker, &router).await;
            router.probes().record_ping(&worker, result);
        });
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
        Some(Err(error)) if error.connect_error == Some(ErrorKind::ConnectionRefused) => {
            Ping::Answered
        }
        Some(Err(_)) => Ping::Unanswered,
    }
}
