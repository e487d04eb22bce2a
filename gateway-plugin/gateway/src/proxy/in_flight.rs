//! [`InFlight`]: counts a request against the limits of the gateway and of its key.

use std::sync::Arc;

use covey::Client;
use prometheus_client::metrics::gauge::Gauge;

use crate::config::ApiKey;
use crate::http::budget::Share;
use crate::http::keys::KeyGuard;

/// A request in flight. Dropping it ends the count.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) client: Client,
    pub(super) key: Option<KeyGuard>,
    gauge: Gauge,
    _share: Share,
}

impl InFlight {
    pub(super) fn new(client: Client, key: Option<KeyGuard>, share: Share, gauge: Gauge) -> Self {
        gauge.inc();
        Self {
            client,
            key,
            gauge,
            _share: share,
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
