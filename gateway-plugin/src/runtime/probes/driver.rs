//! Drives one engine's [`Prober`] with real HTTP requests and timers.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use covey_router::Router;
use covey_router::probes::{Action, BODY_BYTES_MAX, EngineProcess, ProbeRequest, Prober, Reply};
use covey_router::workers::Worker;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::header::AUTHORIZATION;
use reqwest::RequestBuilder;
use tokio::sync::Semaphore;
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::runtime::client::{TIMEOUT_STEP, is_local_resource_error, lenient_timeout};
use crate::runtime::registry::Registry;

/// How many probes can start concurrently. A probe counts for at most one [`TIMEOUT_STEP`], so that hung engines cannot
/// hold up the others.
pub(in crate::runtime) const STARTS_MAX: usize = 64;

/// Resources shared by the probes of all engines.
pub(in crate::runtime) struct Context {
    pub(in crate::runtime) router: Arc<Router>,
    pub(in crate::runtime) client: reqwest::Client,
    pub(in crate::runtime) registry: Arc<Registry>,
    pub(in crate::runtime) starts: Semaphore,
}

/// Probes the engine at `url`, whose data-parallel workers are `ranks`, until the task is aborted.
pub(super) async fn run(context: Arc<Context>, url: String, ranks: Vec<Arc<Worker>>) {
    let mut prober = Prober::new(
        Arc::clone(context.router.probes()),
        url.clone(),
        ranks.clone(),
    );
    let mut in_flight = FuturesUnordered::new();
    let mut timer = pin!(sleep(Duration::ZERO));
    let mut timer_deadline = covey_router::Instant::ZERO;

    poll_fn(|cx| -> Poll<()> {
        loop {
            match prober.poll(cx) {
                Action::Send(request) => {
                    let http_request = context.get(&url, request.path, &ranks);
                    in_flight.push(context.send(request, http_request));
                }
                Action::Publish(process) => context.publish(process),
                Action::Wait { until } => {
                    if let Poll::Ready(Some((request, reply))) = in_flight.poll_next_unpin(cx) {
                        prober.on_reply(request, reply);
                        continue;
                    }

                    let Some(until) = until else {
                        return Poll::Pending;
                    };
                    if until != timer_deadline || timer.is_elapsed() {
                        timer_deadline = until;
                        context.set_timer(timer.as_mut(), until);
                    }
                    ready!(timer.as_mut().poll(cx));
                }
            }
        }
    })
    .await;
}

impl Context {
    fn set_timer(&self, timer: Pin<&mut Sleep>, until: covey_router::Instant) {
        let pause = until - self.router.clock().now();
        timer.reset(Instant::now() + pause);
    }

    /// Builds a GET request with the worker's API key, or with the default key if it has none.
    fn get(&self, url: &str, path: &str, ranks: &[Arc<Worker>]) -> RequestBuilder {
        let request = self.client.get(format!("{url}{path}"));

        // If a worker has just moved, its new key must not be sent to the old URL.
        let worker_key = ranks
            .iter()
            .map(|worker| worker.spec())
            .filter(|spec| spec.url == url)
            .find_map(|spec| spec.authorization.clone());
        match worker_key.or_else(|| self.router.config().worker_authorization.clone()) {
            Some(key) => request.header(AUTHORIZATION, key),
            None => request,
        }
    }

    /// Sends a request, subject to [`STARTS_MAX`] and the request's timeout.
    async fn send(
        &self,
        request: ProbeRequest,
        http_request: RequestBuilder,
    ) -> (ProbeRequest, Reply) {
        let mut exchange = pin!(lenient_timeout(
            request.timeout(),
            fetch(request, http_request)
        ));

        let permit = self.starts.acquire().await;
        let first_step = timeout(TIMEOUT_STEP, &mut exchange).await;
        drop(permit);
        let result = match first_step {
            Ok(result) => result,
            Err(_) => exchange.await,
        };

        let reply = match result {
            Some(Ok(reply)) => reply,
            Some(Err(error)) if is_local_resource_error(&error) => Reply::NotSent,
            Some(Err(_)) => Reply::ConnectionFailed,
            None => Reply::TimedOut,
        };
        (request, reply)
    }

    fn publish(&self, process: EngineProcess) {
        // Publishing a boot ID would bring back a worker that an operator removed.
        if process.started_at.is_removed() && !self.registry.may_restore(process.worker.id()) {
            return;
        }

        self.router.probes().publish_boot_id(
            &process.worker,
            process.started_at,
            process.boot_id,
            process.capacity_tokens,
        );
    }
}

async fn fetch(request: ProbeRequest, http_request: RequestBuilder) -> reqwest::Result<Reply> {
    let mut response = http_request.send().await?;
    let status = response.status().as_u16();

    let mut body = Vec::new();
    if request.needs_body(status) {
        while let Some(chunk) = response.chunk().await? {
            if body.len() + chunk.len() > BODY_BYTES_MAX {
                return Ok(Reply::TooLarge);
            }
            body.extend_from_slice(&chunk);
        }
    }

    let headers = std::mem::take(response.headers_mut());
    Ok(Reply::Response {
        status,
        headers,
        body,
    })
}
