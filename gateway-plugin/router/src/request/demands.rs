//! [`Demands`]: the numbers of requests that wait for a cold start, by which an autoscaler starts workers.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::ModelName;
use covey_prompt::Tenant;
use parking_lot::Mutex;

use crate::tenants::{Limit, Shares};

/// Number of unknown models for which requests can wait. Clients choose these names, and they become metric labels.
const UNKNOWN_MODELS_MAX: u64 = 64;

/// The demand at one router.
#[derive(Debug, Default)]
pub(crate) struct Demands(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    /// Requests that wait for a cold start. Entries are never 0.
    demand: BTreeMap<ModelName, usize>,
    /// The unknown models among them, each with the client that has asked for it first.
    unknown: BTreeMap<ModelName, u64>,
    unknown_shares: Shares,
}

/// Counts a request as demand for a model without workers, until it is dropped.
#[derive(Debug)]
pub(crate) struct Demand {
    list: Arc<Demands>,
    model: ModelName,
}

impl Demands {
    /// Counts a request for a model, unless the model is unknown and its client waits for too many others.
    pub(crate) fn add(
        self: &Arc<Self>,
        model: ModelName,
        is_known: bool,
        tenant: Tenant,
    ) -> Option<Demand> {
        let entries = &mut *self.0.lock();
        if !is_known && !entries.demand.contains_key(&model) {
            let (amount, is_shared) = (UNKNOWN_MODELS_MAX, !tenant.is_single_tenant);
            if !entries.unknown_shares.take(
                tenant.id,
                1,
                Limit {
                    amount,
                    is_multi_tenant: is_shared,
                },
            ) {
                return None;
            }
            entries.unknown.insert(model.clone(), tenant.id);
        }
        *entries.demand.entry(model.clone()).or_default() += 1;
        Some(Demand {
            list: Arc::clone(self),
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
        let entries = &mut *self.list.0.lock();
        match entries.demand.get_mut(&self.model) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => {
                entries.demand.remove(&self.model);
                if let Some(tenant) = entries.unknown.remove(&self.model) {
                    entries.unknown_shares.release(tenant, 1);
                }
            }
        }
    }
}
