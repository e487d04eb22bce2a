//! [`Readiness`]: whether a load balancer should send requests to a gateway. The gateway's `/readyz` and the simulator's
//! load balancer both use this rule.
//!
//! A gateway becomes ready once it has joined the mesh, which gives it a replica of the shared coverage, and has
//! health-checked its workers. Falling out of sync later does not make it unready.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use covey_mesh::status::Phase;
use covey_router::Router;
use covey_router::workers::{Ineligible, Worker};

use crate::text::sync_state;

/// Whether clients can use this gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The gateway can serve requests.
    Ready,
    /// The replica has not been in sync yet, so its view of the workers' caches is empty or partial.
    Joining(Phase),
    /// The gateway has no API keys, and does not know yet whether its zone requires them.
    AwaitingKeyReports,
    /// The gateway has no API keys, but its zone requires them.
    KeysMissing,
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
                let phase = sync_state(phase);
                format!(
                    "the replica is {phase}: waiting until it is in sync with the mesh, or is alone"
                )
            }
            Self::AwaitingKeyReports => {
                "there are no API keys: waiting to hear whether the other gateways have any".to_owned()
            }
            Self::KeysMissing => "serving nobody, because this gateway lacks the API keys that its zone requires; \
                configure the same [[keys]] as on the others, or opt out with --allow-unauthenticated"
                .to_owned(),
            Self::Checking(workers) => format!("{workers} workers have not been checked yet"),
            Self::NoWorker => "no worker can be used".to_owned(),
            Self::Draining => "shutting down: draining in-flight requests".to_owned(),
        }
    }
}

/// Determines the readiness of a gateway that has joined the mesh and is not shutting down.
#[derive(Debug, Default)]
pub struct ReadinessCheck {
    was_ready: AtomicBool,
}

impl ReadinessCheck {
    /// Returns whether clients can use the gateway with this router.
    pub fn check(&self, router: &Router) -> Readiness {
        // Only the initial health checks delay readiness. Later workers are checked while the others serve.
        if !self.was_ready.load(Ordering::Relaxed) {
            let unchecked = router.unchecked_workers();
            if unchecked > 0 {
                return Readiness::Checking(unchecked);
            }
        }
        if !accepts_requests(router) {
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
