//! [`Frontend`]: the components that the proxy and the picker need to handle requests.

use std::sync::Arc;
use std::time::Instant;

use axum::http::HeaderMap;
use covey::Tenant;
use covey_router::Router;

use super::in_flight::InFlight;
use super::readers::ParserPool;
use super::upstream::Upstream;
use crate::config::SharedConfig;
use crate::http::budgets::Budgets;
use crate::http::keys::{Identity, Key, KeyGuard, Keys};
use crate::http::named_tenants::NamedTenants;
use crate::lifecycle::Lifecycle;
use crate::telemetry::record::Telemetry;

/// The state that all requests share.
pub(crate) struct Frontend {
    pub(crate) config: SharedConfig,
    pub(crate) router: Arc<Router>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) named_tenants: NamedTenants,
    pub(crate) budgets: Arc<Budgets>,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) parsers: ParserPool,
}

impl Frontend {
    /// Returns who sent a request. Without API keys, every client counts as a trusted proxy.
    pub(crate) fn identify(&self, key: Option<&Key>, headers: &HeaderMap) -> Identity {
        let identity = key.map_or(Identity::ANONYMOUS, Key::identity);

        match &self.config.load().tenant_header {
            Some(header) if key.is_none_or(Key::is_trusted_proxy) => {
                // If a proxy appends its value instead of replacing the client's, its value comes last.
                let claimed = headers.get_all(header).iter().next_back();
                self.name_tenant(identity, claimed.map_or(b"", |value| value.as_bytes()))
            }
            _ => identity,
        }
    }

    /// Narrows a key's identity to one of its named tenants.
    pub(crate) fn name_tenant(&self, key: Identity, claimed: &[u8]) -> Identity {
        let names_max = self.config.load().named_tenants_max;
        let name = self
            .named_tenants
            .resolve(key.tenant.id, claimed, names_max, Instant::now());

        Identity {
            tenant: key.tenant.named(&name),
            name: Some(match key.name {
                Some(key_name) => format!("{key_name}/{name}").into(),
                None => name,
            }),
            usage: key.usage,
        }
    }

    /// Counts a request as in flight. Returns `None` if its tenant has used up its fair share of `limits.requests`.
    ///
    /// Queued requests do not count against a share, because they can be pushed out. If they fill the gateway, the
    /// request enters on trial, and [`RequestContext::make_room`](super::context::RequestContext::make_room) decides.
    pub(super) fn enter(&self, tenant: Tenant, key: Option<KeyGuard>) -> Option<Arc<InFlight>> {
        let budget = &self.budgets.requests;
        let holder = tenant.share_id();
        let allocation = match budget.take_one(holder) {
            Some(allocation) => allocation,
            None => budget.take_one_beside(self.router.queue_lengths(tenant), holder)?,
        };

        let gauge = self.telemetry.counters.in_flight.clone();
        let mut in_flight = InFlight::new(tenant, key, allocation, gauge);
        in_flight.exceeds_limit = budget.is_exceeded();
        Some(Arc::new(in_flight))
    }
}
