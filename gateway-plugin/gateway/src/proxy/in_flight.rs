//! [`InFlight`]: an RAII guard that counts a request against the gateway's and the tenant's concurrency limits.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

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
    /// Whether the request is at a stalled worker and cannot be retried, so that it must get no keep-alives.
    pub(super) is_stuck: AtomicBool,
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
            is_stuck: AtomicBool::new(false),
            gauge,
            _allocation: allocation,
        }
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
