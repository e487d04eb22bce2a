//! State and HTTP helpers shared by the probes of one inference engine.
//!
//! A *probe* is a periodic request for the engine's health, models or metrics. The router treats each data-parallel
//! *rank* as a separate worker, but ranks share one server and URL, so they are probed together.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use covey_router::Router;
use covey_router::engine::EngineKind;
use covey_router::probes::{OptionalProbe, Probe};
use covey_router::workers::{Check, Worker};
use http::header::AUTHORIZATION;
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::runtime::registry::Registry;

/// Maximum size of a response.
const BODY_BYTES_MAX: usize = 16 << 20;
/// How many probes can start concurrently. A probe only counts for one [`STEP`], so hung engines cannot block others.
pub(in crate::runtime) const STARTS_MAX: usize = 64;
/// Timeouts count steps of this length instead of elapsed time. If the gateway is paused or CPU-starved, it loses only
/// one step, and still gets to read the responses that arrived in the meantime.
const STEP: Duration = Duration::from_millis(100);

/// Resources shared by the probes of all engines.
pub(in crate::runtime) struct Context {
    pub(in crate::runtime) router: Arc<Router>,
    pub(in crate::runtime) client: reqwest::Client,
    pub(in crate::runtime) registry: Arc<Registry>,
    /// Changes after each [`Router::tick`].
    pub(in crate::runtime) ticks: watch::Receiver<()>,
    pub(in crate::runtime) starts: Semaphore,
}

/// Why a probe failed. The error never includes the response body, which could contain API keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FetchError {
    /// The endpoint does not exist, or this gateway may not use it. Retrying will not help.
    #[error("status {0}")]
    Refused(StatusCode),
    /// The body exceeds the size limit. Retrying will not help.
    #[error("the response exceeds {BODY_BYTES_MAX} bytes")]
    TooLarge,
    /// The body has an unexpected format. Retrying will not help.
    #[error("unexpected content")]
    Malformed,
    /// The engine has failed or is overloaded.
    #[error("status {0}")]
    Failed(StatusCode),
    /// The connection failed, or the engine did not respond in time.
    #[error("no response")]
    NoResponse,
}

impl FetchError {
    /// Returns whether a retry can succeed.
    pub(super) const fn is_transient(self) -> bool {
        matches!(self, Self::Failed(_) | Self::NoResponse)
    }

    /// Returns whether the status code means that the endpoint does not exist.
    pub(super) const fn is_absent(self) -> bool {
        matches!(self, Self::Refused(status) if matches!(status.as_u16(), 404 | 405 | 501))
    }

    fn from_status(status: StatusCode) -> Self {
        match status.as_u16() {
            // Some servers respond to unknown paths with "Not Implemented".
            501 => Self::Refused(status),
            408 | 429 | 500.. => Self::Failed(status),
            _ => Self::Refused(status),
        }
    }
}

/// The server at one URL.
pub(super) struct Engine {
    pub(super) context: Arc<Context>,
    pub(super) url: String,
    ranks: Vec<Arc<Worker>>,
    /// Result of the last health check.
    pub(super) last_check: Mutex<Option<Check>>,
    /// Whether the last health check got a response, with any status.
    pub(super) has_responded: AtomicBool,
    pub(super) server_info_wanted: Notify,
}

impl Engine {
    pub(super) fn new(context: Arc<Context>, url: String, ranks: Vec<Arc<Worker>>) -> Self {
        Self {
            context,
            url,
            ranks,
            last_check: Mutex::default(),
            has_responded: AtomicBool::new(false),
            server_info_wanted: Notify::new(),
        }
    }

    pub(super) fn router(&self) -> &Router {
        &self.context.router
    }

    /// Returns the engine's workers, one per data-parallel rank.
    pub(super) fn ranks(&self) -> impl Iterator<Item = &Arc<Worker>> {
        // Skip workers whose URL has changed, since this task is only replaced after the next router tick.
        self.ranks
            .iter()
            .filter(|worker| worker.spec().url == self.url)
    }

    pub(super) fn is_down(&self) -> bool {
        self.ranks().any(|worker| worker.health().is_down())
    }

    pub(super) fn is_up(&self) -> bool {
        self.ranks()
            .all(|worker| worker.health().is_up() == Some(true))
    }

    /// Returns whether the last health check got any HTTP response, even an error.
    pub(super) fn is_responding(&self) -> bool {
        self.has_responded.load(Ordering::Relaxed)
    }

    /// Returns whether the last health check timed out, which may only mean that the engine is busy.
    pub(super) fn is_slow(&self) -> bool {
        matches!(*self.last_check.lock(), Some(Check::TimedOut { .. }))
    }

    /// Returns whether the last health check passed.
    pub(super) fn is_healthy(&self) -> bool {
        *self.last_check.lock() == Some(Check::Passed)
    }

    /// Records the result of an optional probe for all ranks.
    pub(super) fn record_result(&self, probe: OptionalProbe, error: Option<FetchError>) {
        // Failures of the whole engine are left to the health check.
        if error.is_some() && !self.is_healthy() {
            return;
        }

        let probes = self.router().probes();
        let error = error.map(|error| error.to_string());
        for worker in self.ranks() {
            probes.record_result(worker, probe, error.as_deref());
        }
    }

    /// Waits until the router says that a probe is due for any rank, and then marks it as started for all ranks.
    pub(super) async fn wait_until_due(&self, probe: Probe) {
        const NEVER: u64 = u64::MAX;

        let probes = self.router().probes();
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut timer_us = 0;
        poll_fn(|cx| {
            loop {
                let now_us = self.router().clock().now_us();
                // `due_us` also registers our waker, so this runs again whenever the schedule changes.
                let earliest_us = self
                    .ranks()
                    .map(|worker| probes.due_us(worker, probe, now_us, cx))
                    .min();

                match earliest_us {
                    None | Some(NEVER) => return Poll::Pending,
                    Some(due_us) if due_us <= now_us => return Poll::Ready(()),
                    // The timer is already set for this deadline.
                    Some(due_us) if due_us == timer_us && !timer.is_elapsed() => {}
                    Some(due_us) => {
                        timer_us = due_us;
                        timer
                            .as_mut()
                            .reset(Instant::now() + Duration::from_micros(due_us - now_us));
                    }
                }
                std::task::ready!(timer.as_mut().poll(cx));
            }
        })
        .await;

        for worker in self.ranks() {
            probes.record_start(worker, probe);
        }
    }

    /// Runs a request, subject to [`STARTS_MAX`]. Returns `None` if it does not finish within `limit`.
    pub(super) async fn run_with_timeout<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let mut permit = self.context.starts.acquire().await.ok();
        let mut request = pin!(request);

        for _ in 0..limit.as_millis() / STEP.as_millis() {
            match timeout(STEP, &mut request).await {
                Ok(result) => return Some(result),
                // Release the permit after the first step, so that a slow engine does not hold up other probes.
                Err(_) => drop(permit.take()),
            }
        }
        None
    }

    /// Returns whether this gateway probes the engine on behalf of the whole mesh.
    pub(super) fn is_owned(&self) -> bool {
        self.ranks().any(|worker| worker.is_probe_owner())
    }

    pub(super) fn kind(&self) -> &'static EngineKind {
        self.ranks()
            .next()
            .map(|worker| worker.description().engine)
            .unwrap_or_default()
    }

    /// Waits until the router has applied all previously recorded model changes to its worker pools.
    pub(super) async fn pools_updated(&self) {
        let mut ticks = self.context.ticks.clone();
        ticks.mark_unchanged();
        // Wait for two ticks, because the first may have started before this call.
        for _ in 0..2 {
            self.router().want_tick();
            // Fails if the gateway is stopping.
            let _ = ticks.changed().await;
        }
    }

    /// Builds a GET request with the worker's API key, or with the default key if it has none.
    pub(super) fn get(&self, path: &str) -> reqwest::RequestBuilder {
        let request = self.context.client.get(format!("{}{path}", self.url));
        let worker_key = self
            .ranks()
            .find_map(|worker| worker.spec().authorization.clone());
        match worker_key.or_else(|| self.router().config().worker_authorization.clone()) {
            Some(key) => request.header(AUTHORIZATION, key),
            None => request,
        }
    }

    /// Fetches `path` within the time `limit`, and returns the headers and body of a successful response.
    pub(super) async fn fetch(
        &self,
        path: &str,
        limit: Duration,
    ) -> Result<(HeaderMap, Vec<u8>), FetchError> {
        let request = self.get(path);
        let read_response = async {
            let mut response = request.send().await.map_err(|_| FetchError::NoResponse)?;
            if !response.status().is_success() {
                return Err(FetchError::from_status(response.status()));
            }

            let mut body = Vec::new();
            while let Some(chunk) = response.chunk().await.map_err(|_| FetchError::NoResponse)? {
                if body.len() + chunk.len() > BODY_BYTES_MAX {
                    return Err(FetchError::TooLarge);
                }
                body.extend_from_slice(&chunk);
            }
            Ok((std::mem::take(response.headers_mut()), body))
        };

        self.run_with_timeout(limit, read_response)
            .await
            .unwrap_or(Err(FetchError::NoResponse))
    }

    /// Adds ±10 % of jitter to a pause, so that gateways do not probe in lockstep.
    pub(super) fn jittered(&self, pause: Duration) -> Duration {
        jittered(pause, &self.url, self.router().clock().now_us())
    }
}

fn jittered(pause: Duration, url: &str, seed: u64) -> Duration {
    let random = xxh3_64_with_seed(url.as_bytes(), seed ^ (u64::from(std::process::id()) << 32));
    // The top 53 bits of the hash give a uniform `f64` in [0, 1).
    pause.mul_f64(0.9 + 0.2 * (random >> 11) as f64 / (1_u64 << 53) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_vary_by_ten_percent() {
        let pause_ms = |seed| jittered(Duration::from_secs(1), "http://h:1", seed).as_millis();
        let pauses: Vec<_> = (0..50).map(pause_ms).collect();
        assert!(
            pauses.iter().all(|ms| (900..=1100).contains(ms)),
            "{pauses:?}"
        );
        assert!(
            pauses.iter().any(|ms| *ms < 980) && pauses.iter().any(|ms| *ms > 1020),
            "{pauses:?}"
        );
    }
}
