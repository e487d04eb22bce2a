//! [`InFlight`]: an RAII guard that counts a request against the gateway's and the tenant's concurrency limits.

use std::sync::Arc;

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
