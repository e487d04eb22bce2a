//! [`Frontend`]: the components that the proxy and the picker need to handle requests.

use std::sync::Arc;

use covey::Tenant;
use covey_router::Router;

use super::in_flight::InFlight;
use super::readers::ParserPool;
use super::upstream::Upstream;
use crate::config::SharedConfig;
use crate::http::budgets::Budgets;
use crate::http::keys::{KeyGuard, Keys};
use crate::lifecycle::Lifecycle;
use crate::telemetry::record::Telemetry;

/// The state that all requests share.
pub(crate) struct Frontend {
    pub(crate) config: SharedConfig,
    pub(crate) router: Arc<Router>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) budgets: Arc<Budgets>,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) parsers: ParserPool,
}

impl Frontend {
    /// Counts a request as in flight. Returns `None` if its tenant has used up its fair share of `limits.requests`,
    /// and no heavier tenant has a queued request to give up.
    pub(super) fn enter(&self, tenant: Tenant, key: Option<KeyGuard>) -> Option<Arc<InFlight>> {
        let budget = &self.budgets.requests;
        let allocation = match budget.take_one(tenant.id) {
            Some(allocation) => allocation,
            None if self.router.push_out_for(budget.held_by(tenant.id)) => {
                budget.take_over(tenant.id)?
            }
            None => return None,
        };

        let gauge = self.telemetry.counters.in_flight.clone();
        Some(Arc::new(InFlight::new(tenant, key, allocation, gauge)))
    }
}
