//! Whether a gateway starts, serves or shuts down.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use covey::Covey;
use covey::internal::NOT_ALLOWED;
use covey_mesh::status::Phase;
use covey_router::Router;
use covey_router::fleet::{Ineligible, Worker};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::clock::unix_ms;

/// Time in which a WebSocket session that the gateway ends can complete its frame and close.
pub(crate) const SESSION_END_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether clients can use this gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// Clients can use it.
    Ready,
    /// The replica has not been clean yet: its view of the mesh is empty or partial.
    Joining(Phase),
    /// This many workers have not been checked for the first time.
    Checking(usize),
    /// Every worker is down or drained, or none was found, and requests do not wait for a cold start.
    NoWorker,
    /// The gateway is shutting down.
    Draining,
}

impl Readiness {
    /// Returns the reason in one line.
    #[must_use]
    pub fn reason(self) -> String {
        match self {
            Self::Ready => "ready".to_owned(),
            Self::Joining(phase) => {
                let phase = covey_status::sync_state(phase);
                format!(
                    "the replica is {phase}: waiting until it has all coverage of the mesh, or is alone"
                )
            }
            Self::Checking(workers) => format!("{workers} workers have not been checked yet"),
            Self::NoWorker => "no worker can be used".to_owned(),
            Self::Draining => "shutting down: requests in flight are completed".to_owned(),
        }
    }
}

/// The start, readiness and shutdown of a gateway.
pub(crate) struct Lifecycle {
    covey: Arc<Covey>,
    draining: AtomicBool,
    /// Each WebSocket session has a receiver.
    pub(crate) sessions: watch::Sender<()>,
    was_ready: AtomicBool,
    started: Instant,
    /// In seconds since 1970.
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

    /// Starts the shutdown: clients should use another gateway.
    pub(crate) fn drain(&self) {
        self.draining.store(true, Ordering::Release);
    }

    /// Closes the WebSocket sessions.
    pub(crate) async fn end_sessions(&self) {
        self.sessions.send_replace(());
        let _ = timeout(SESSION_END_TIMEOUT, self.sessions.closed()).await;
    }

    /// Returns whether the gateway is shutting down.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// Returns the readiness and the text of `/readyz`: the reason, and the warnings of the mesh.
    pub(crate) fn readiness_text(&self) -> (Readiness, String) {
        let readiness = self.readiness();
        let warnings =
            covey_status::own::warnings(self.covey.router(), &self.covey.mesh().status());
        let warnings = warnings.into_iter().chain(self.refused_workers());
        let lines: String = warnings.map(|text| format!("warning: {text}\n")).collect();
        (readiness, format!("{}\n{lines}", readiness.reason()))
    }

    /// Returns a warning for each worker that another gateway has added and that this one must not use.
    pub(crate) fn refused_workers(&self) -> impl Iterator<Item = String> {
        let refused = self.covey.refused_workers().into_iter();
        refused.map(|spec| {
            format!(
                "the added worker {} at {} is not used: {NOT_ALLOWED}",
                spec.id, spec.url
            )
        })
    }

    /// Returns whether clients can use this gateway. After the replica was clean once, its temporary gaps do not matter
    /// here: they are reported for each request.
    pub(crate) fn readiness(&self) -> Readiness {
        if self.is_draining() {
            return Readiness::Draining;
        }
        if !self.covey.has_joined() {
            return Readiness::Joining(self.covey.mesh().condition().phase);
        }
        match self.covey.router().unchecked_workers() {
            // Workers that are found later are checked while the others are used.
            unchecked if unchecked > 0 && !self.was_ready.load(Ordering::Relaxed) => {
                Readiness::Checking(unchecked)
            }
            _ if !accepts_requests(self.covey.router()) => Readiness::NoWorker,
            _ => {
                self.was_ready.store(true, Ordering::Relaxed);
                Readiness::Ready
            }
        }
    }
}

/// Returns whether a request can be served now, or can lead to a worker that serves it.
fn accepts_requests(router: &Router) -> bool {
    // Only requests end an ejection or wake an engine, and an unready gateway gets none. A stalled
    // engine is stalled for all gateways, so another one could do no better.
    let is_usable = |worker: &Arc<Worker>| {
        matches!(
            router.eligibility(worker),
            Ok(()) | Err(Ineligible::Ejected | Ineligible::Asleep | Ineligible::Stalled)
        )
    };
    // Requests that wait for a cold start are the signal for the autoscaler.
    !router.config().cold_start_timeout.is_zero() || router.roster().workers().any(is_usable)
}
