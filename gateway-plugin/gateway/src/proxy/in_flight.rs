//! [`InFlight`]: an RAII guard that counts a request against the gateway's and the tenant's concurrency limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use covey::Tenant;
use prometheus_client::metrics::gauge::Gauge;

use crate::config::ApiKey;
use crate::http::budget::Allocation;
use crate::http::keys::KeyGuard;

/// Counts a request as in flight until dropped.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) tenant: Tenant,
    pub(super) key: Option<KeyGuard>,
    /// Whether the gateway was full when the request arrived.
    pub(super) exceeds_limit: bool,
    /// Whether the request is in a queue to which `limits.queue_timeout` applies.
    pub(super) is_queued: AtomicBool,
    /// The request's attempts that are waiting for output.
    pub(super) waiting_attempts: AtomicU32,
    /// How many of the waiting attempts seem to make no progress.
    pub(super) stuck_attempts: AtomicU32,
    gauge: Gauge,
    _allocation: Allocation,
}

impl InFlight {
    pub(super) fn new(
        tenant: Tenant,
        key: Option<KeyGuard>,
        allocation: Allocation,
        gauge: Gauge,
    ) -> Self {
        gauge.inc();
        Self {
            tenant,
            key,
            exceeds_limit: false,
            is_queued: AtomicBool::new(false),
            waiting_attempts: AtomicU32::new(0),
            stuck_attempts: AtomicU32::new(0),
            gauge,
            _allocation: allocation,
        }
    }

    /// Returns whether the request has attempts, and none makes progress. It then gets no keep-alives, so that the
    /// client's own timeout can end it.
    pub(super) fn is_stuck(&self) -> bool {
        let stuck = self.stuck_attempts.load(Ordering::Relaxed);
        stuck > 0 && stuck == self.waiting_attempts.load(Ordering::Relaxed)
    }

    pub(super) fn key(&self) -> Option<&Arc<ApiKey>> {
        self.key.as_ref().map(KeyGuard::settings)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}
