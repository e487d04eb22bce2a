//! [`Demands`] counts the requests that are waiting for a cold start, so that an autoscaler can scale up from zero.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::ModelName;
use covey_prompt::Tenant;
use parking_lot::Mutex;

use crate::tenants::{Limit, Shares};

/// The most unknown models that requests can wait for. Tenants choose these names, and they become metric labels.
const UNKNOWN_MODELS_MAX: u64 = 64;

/// The requests at this gateway that are waiting for a model's first worker.
#[derive(Debug, Default)]
pub(crate) struct Demands(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    /// The number of waiting requests per model. No entry is 0.
    demand: BTreeMap<ModelName, usize>,
    /// The unknown models in `demand`, each with the tenant that asked for it first.
    unknown: BTreeMap<ModelName, u64>,
    /// Divides [`UNKNOWN_MODELS_MAX`] among the tenants.
    unknown_shares: Shares,
}

/// Counts a request as demand for a model without workers, until it is dropped.
#[derive(Debug)]
pub(crate) struct Demand {
    demands: Arc<Demands>,
    model: ModelName,
}

impl Demands {
    /// Counts a request as waiting for `model`. Returns `None` if that would exceed the tenant's share of unknown
    /// models.
    pub(crate) fn add(
        self: &Arc<Self>,
        model: ModelName,
        is_known: bool,
        tenant: Tenant,
    ) -> Option<Demand> {
        let entries = &mut *self.0.lock();
        if !is_known && !entries.demand.contains_key(&model) {
            let limit = Limit {
                amount: UNKNOWN_MODELS_MAX,
                is_multi_tenant: !tenant.is_single_tenant,
            };
            if !entries.unknown_shares.take(tenant.id, 1, limit) {
                return None;
            }
            entries.unknown.insert(model.clone(), tenant.id);
        }

        *entries.demand.entry(model.clone()).or_default() += 1;
        Some(Demand {
            demands: Arc::clone(self),
            model,
        })
    }

    /// Returns the number of requests that wait for a cold start, by model.
    pub(crate) fn by_model(&self) -> BTreeMap<ModelName, usize> {
        self.0.lock().demand.clone()
    }
}

impl Drop for Demand {
    fn drop(&mut self) {
        let entries = &mut *self.demands.0.lock();
        if let Some(count) = entries.demand.get_mut(&self.model)
            && *count > 1
        {
            *count -= 1;
            return;
        }

        // This was the last request for the model.
        entries.demand.remove(&self.model);
        if let Some(tenant) = entries.unknown.remove(&self.model) {
            entries.unknown_shares.release(tenant, 1);
        }
    }
}
