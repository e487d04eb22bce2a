//! Tracks whether a gateway is starting, serving or shutting down, for readiness probes and graceful shutdown.
//!
//! A gateway becomes ready once it has joined the mesh, which gives it a replica of the shared coverage, and has
//! health-checked its workers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use covey::Covey;
use covey::internal::NOT_ALLOWED;
use covey_mesh::status::Phase;
use covey_router::Router;
use covey_router::workers::{Ineligible, Worker};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::clock::unix_ms;

/// How long a WebSocket session gets to finish its current frame and close when the gateway ends it.
pub(crate) const SESSION_END_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether clients can use this gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The gateway can serve requests.
    Ready,
    /// The replica has not been in sync yet, so its view of the workers' caches is empty or partial.
    Joining(Phase),
    /// This many workers are still waiting for their first health check.
    Checking(usize),
    /// Every worker is down or drained, or none was found, and requests do not wait for a cold start.
    NoWorker,
    /// The gateway is shutting down.
    Draining,
}

impl Readiness {
    /// Describes the state in one line.
    #[must_use]
    pub fn reason(self) -> String {
        match self {
            Self::Ready => "ready".to_owned(),
            Self::Joining(phase) => {
                let phase = covey_status::sync_state(phase);
                format!(
                    "the replica is {phase}: waiting until it is in sync with the mesh, or is alone"
                )
            }
            Self::Checking(workers) => format!("{workers} workers have not been checked yet"),
            Self::NoWorker => "no worker can be used".to_owned(),
            Self::Draining => "shutting down: draining in-flight requests".to_owned(),
        }
    }
}

/// The start, readiness and shutdown of a gateway.
pub(crate) struct Lifecycle {
    covey: Arc<Covey>,
    draining: AtomicBool,
    /// Tells WebSocket sessions to close. Each open session holds a receiver.
    pub(crate) sessions: watch::Sender<()>,
    was_ready: AtomicBool,
    started: Instant,
    /// The start time in Unix seconds.
    pub(crate) started_unix: u64,
}

impl Lifecycle {
    pub(crate) fn new(covey: Arc<Covey>) -> Self {
        Self {
            covey,
            draining: AtomicBool::new(false),
            sessions: watch::Sender::new(()),
            was_ready: AtomicBool::new(false),
            started: Instant::now(),
            started_unix: unix_ms() / 1_000,
        }
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Marks the gateway as shutting down, so that clients move to another one.
    pub(crate) fn drain(&self) {
        self.draining.store(true, Ordering::Release);
    }

    /// Tells all WebSocket sessions to close, and waits up to [`SESSION_END_TIMEOUT`] for them.
    pub(crate) async fn end_sessions(&self) {
        self.sessions.send_replace(());
        let _ = timeout(SESSION_END_TIMEOUT, self.sessions.closed()).await;
    }

    /// Returns whether the gateway is shutting down.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// Returns the readiness and the body of `/readyz`: the reason, followed by one line per warning.
    pub(crate) fn readiness_text(&self) -> (Readiness, String) {
        let readiness = self.readiness();
        let warnings =
            covey_status::own::warnings(self.covey.router(), &self.covey.mesh().status());
        let warnings = warnings.into_iter().chain(self.refused_workers());
        let lines: String = warnings.map(|text| format!("warning: {text}\n")).collect();
        (readiness, format!("{}\n{lines}", readiness.reason()))
    }

    /// Returns a warning for each worker that was added through the mesh but is not allowed on this gateway.
    pub(crate) fn refused_workers(&self) -> impl Iterator<Item = String> {
        let refused = self.covey.refused_workers().into_iter();
        refused.map(|spec| {
            format!(
                "the added worker {} at {} is not used: {NOT_ALLOWED}",
                spec.id, spec.url
            )
        })
    }

    /// Returns whether clients can use this gateway. Once the gateway has joined the mesh, falling out of sync does not
    /// make it unready.
    pub(crate) fn readiness(&self) -> Readiness {
        if self.is_draining() {
            return Readiness::Draining;
        }
        if !self.covey.has_joined() {
            return Readiness::Joining(self.covey.mesh().basic_status().phase);
        }

        // Only the initial health checks delay readiness. Later workers are checked while the others serve.
        let unchecked = self.covey.router().unchecked_workers();
        if unchecked > 0 && !self.was_ready.load(Ordering::Relaxed) {
            return Readiness::Checking(unchecked);
        }
        if !accepts_requests(self.covey.router()) {
            return Readiness::NoWorker;
        }

        self.was_ready.store(true, Ordering::Relaxed);
        Readiness::Ready
    }
}

/// Returns whether a worker can serve a request now, or a request could make a worker available.
fn accepts_requests(router: &Router) -> bool {
    // Ejected and sleeping workers count, because only a request brings them back, and an unready gateway receives
    // none. Stalled workers count because they are stalled for every other gateway, too.
    let is_usable = |worker: &Arc<Worker>| {
        matches!(
            router.eligibility(worker),
            Ok(()) | Err(Ineligible::Ejected | Ineligible::Asleep | Ineligible::Stalled)
        )
    };

    // With cold starts enabled, waiting requests are what triggers the autoscaler.
    !router.config().cold_start_timeout.is_zero()
        || router.fleet_snapshot().workers().any(is_usable)
}
