//! Tracks whether a gateway is starting, serving or shutting down, for readiness probes and graceful shutdown.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use covey::Covey;
use covey::internal::NOT_ALLOWED;
pub use covey_status::Readiness;
use covey_status::ReadinessCheck;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::client_gate::ClientGate;
use crate::clock::unix_ms;

/// How long a WebSocket session gets to finish its current frame and close when the gateway ends it.
pub(crate) const SESSION_END_TIMEOUT: Duration = Duration::from_secs(1);

/// The start, readiness and shutdown of a gateway.
pub(crate) struct Lifecycle {
    covey: Arc<Covey>,
    pub(crate) gate: Arc<ClientGate>,
    draining: AtomicBool,
    /// Tells WebSocket sessions to close. Each open session holds a receiver.
    pub(crate) sessions: watch::Sender<()>,
    readiness: ReadinessCheck,
    started: Instant,
    /// The start time in Unix seconds.
    pub(crate) started_unix: u64,
}

impl Lifecycle {
    pub(crate) fn new(covey: Arc<Covey>, gate: Arc<ClientGate>) -> Self {
        Self {
            covey,
            gate,
            draining: AtomicBool::new(false),
            sessions: watch::Sender::new(()),
            readiness: ReadinessCheck::default(),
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

        // Missing keys are reported even while joining, because only the operator can end that state.
        let shut_gate = self.gate.unready();
        if !self.covey.has_joined() && shut_gate != Some(Readiness::KeysMissing) {
            return Readiness::Joining(self.covey.mesh().basic_status().phase);
        }

        shut_gate.unwrap_or_else(|| self.readiness.check(self.covey.router()))
    }
}
