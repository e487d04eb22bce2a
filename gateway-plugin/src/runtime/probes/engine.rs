//! [`Engine`]: the server at one URL, and what the loops that probe it share. Its data-parallel ranks
//! are one process, so they are probed together.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use covey_router::Router;
use covey_router::engine::EngineKind;
use covey_router::fleet::{Check, OptionalProbe, Probe, Worker};
use http::header::AUTHORIZATION;
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::runtime::registry::Registry;

/// Maximum size of a response.
const BODY_BYTES_MAX: usize = 16 << 20;
/// Probes that can be in their first [`STEP`] at the same time. After it, an engine that hangs delays no other one.
pub(in crate::runtime) const STARTS_MAX: usize = 64;
/// Timeouts are counted in steps of this length, however late each one ends. So a gateway that lacks CPU time, or was
/// paused, still reads the responses that have arrived.
const STEP: Duration = Duration::from_millis(100);

/// What the probes of all engines share.
pub(in crate::runtime) struct Context {
    pub(in crate::runtime) router: Arc<Router>,
    pub(in crate::runtime) client: reqwest::Client,
    pub(in crate::runtime) registry: Arc<Registry>,
    /// Changes after each [`Router::tick`].
    pub(in crate::runtime) ticks: watch::Receiver<()>,
    pub(in crate::runtime) starts: Semaphore,
}

/// Reason why a route returned no document. It never contains the body, which can contain keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FetchError {
    /// The engine does not offer the route to this gateway. A retry gets the same response.
    #[error("status {0}")]
    Refused(StatusCode),
    /// The body exceeds the limit. A retry gets the same response.
    #[error("the response has more than {BODY_BYTES_MAX} bytes")]
    TooLarge,
    /// The body is not the expected document. A retry gets the same response.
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

    /// Returns whether the engine states that it does not have the route.
    pub(super) const fn is_absent(self) -> bool {
        matches!(self, Self::Refused(status) if matches!(status.as_u16(), 404 | 405 | 501))
    }

    fn of(status: StatusCode) -> Self {
        match status.as_u16() {
            // Some servers answer unknown routes with "Not Implemented".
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

    /// Returns its workers.
    pub(super) fn ranks(&self) -> impl Iterator<Item = &Arc<Worker>> {
        // If a worker gets another URL, this task runs until the next tick.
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

    /// Returns whether its HTTP server works, even if it reports a failure.
    pub(super) fn is_responding(&self) -> bool {
        self.has_responded.load(Ordering::Relaxed)
    }

    /// Returns whether the last health check timed out. The engine can be busy and working.
    pub(super) fn is_slow(&self) -> bool {
        matches!(*self.last_check.lock(), Some(Check::TimedOut { .. }))
    }

    /// Returns whether the last health check has passed.
    pub(super) fn is_healthy(&self) -> bool {
        *self.last_check.lock() == Some(Check::Passed)
    }

    /// Records the result of an optional probe for all ranks.
    pub(super) fn record_result(&self, probe: OptionalProbe, error: Option<FetchError>) {
        // If the whole engine fails, its health says so.
        if error.is_some() && !self.is_healthy() {
            return;
        }
        let (probes, error) = (self.router().probes(), error.map(|error| error.to_string()));
        for worker in self.ranks() {
            probes.record_result(worker, probe, error.as_deref());
        }
    }

    /// Waits until a probe is due for any rank, and records its start for all.
    pub(super) async fn due(&self, probe: Probe) {
        let (probes, mut timer, mut timer_us) =
            (self.router().probes(), pin!(sleep(Duration::ZERO)), 0);
        poll_fn(|cx| {
            loop {
                let now_us = self.router().clock().now_us();
                match self
                    .ranks()
                    .map(|worker| probes.due_us(worker, probe, now_us, cx))
                    .min()
                {
                    None | Some(u64::MAX) => return Poll::Pending,
                    Some(due_us) if due_us <= now_us => return Poll::Ready(()),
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
        self.ranks()
            .for_each(|worker| probes.record_start(worker, probe));
    }

    /// Runs a request when it has its turn. Returns `None` if it has not ended within `limit`.
    pub(super) async fn within<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let (mut turn, mut request) = (self.context.starts.acquire().await.ok(), pin!(request));
        for _ in 0..limit.as_millis() / STEP.as_millis() {
            match timeout(STEP, &mut request).await {
                Ok(result) => return Some(result),
                Err(_) => drop(turn.take()),
            }
        }
        None
    }

    /// Returns whether this gateway probes the engine for all.
    pub(super) fn is_owned(&self) -> bool {
        self.ranks().any(|worker| worker.is_owned())
    }

    pub(super) fn kind(&self) -> &'static EngineKind {
        self.ranks()
            .next()
            .map(|it| it.description().engine)
            .unwrap_or_default()
    }

    /// Waits until the pools contain the descriptions that were recorded before this call.
    pub(super) async fn pools_updated(&self) {
        let mut ticks = self.context.ticks.clone();
        ticks.mark_unchanged();
        // The first tick can have begun before this call.
        for _ in 0..2 {
            self.router().want_tick();
            // Fails if the gateway is stopping.
            let _ = ticks.changed().await;
        }
    }

    /// Returns the request for a route, with the key of the worker.
    pub(super) fn get(&self, path: &str) -> reqwest::RequestBuilder {
        let request = self.context.client.get(format!("{}{path}", self.url));
        let own = self.ranks().find_map(|it| it.spec().authorization.clone());
        match own.or_else(|| self.router().config().worker_authorization.clone()) {
            Some(key) => request.header(AUTHORIZATION, key),
            None => request,
        }
    }

    /// Reads a route. Returns the headers and the body.
    pub(super) async fn fetch(
        &self,
        path: &str,
        limit: Duration,
    ) -> Result<(HeaderMap, Vec<u8>), FetchError> {
        let request = self.get(path);
        let reading = async {
            let mut response = request.send().await.map_err(|_| FetchError::NoResponse)?;
            if !response.status().is_success() {
                return Err(FetchError::of(response.status()));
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
        self.within(limit, reading)
            .await
            .unwrap_or(Err(FetchError::NoResponse))
    }

    /// Changes a pause by up to 10 %, so that gateways do not send their requests at the same time.
    pub(super) fn jittered(&self, pause: Duration) -> Duration {
        jittered(pause, &self.url, self.router().clock().now_us())
    }
}

fn jittered(pause: Duration, url: &str, seed: u64) -> Duration {
    let random = xxh3_64_with_seed(url.as_bytes(), seed ^ (u64::from(std::process::id()) << 32));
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
