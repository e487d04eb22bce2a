//! [`Budget`]: a bounded resource, such as connections or memory, that is divided fairly among tenants.
//!
//! With several tenants, each must leave as much free as it holds (the dynamic threshold rule in [`Shares`]). This
//! upholds I14: no tenant can monopolize a gateway.

use std::sync::Arc;

use covey_router::{Limit, QueueLengths, Shares};
use parking_lot::Mutex;

/// A limited number of requests, connections or bytes. Clones refer to the same budget.
#[derive(Clone, Debug)]
pub(crate) struct Budget(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    usage: Shares,
    limit: Limit,
}

/// The amount that one request or connection holds. Dropping it returns the amount to the budget.
#[derive(Debug)]
pub(crate) struct Allocation {
    budget: Budget,
    tenant_id: u64,
    amount: u64,
}

impl Budget {
    pub(crate) fn new(limit: Limit) -> Self {
        let usage = Shares::default();
        Self(Arc::new(Mutex::new(State { usage, limit })))
    }

    /// Replaces the limit. Existing allocations remain valid, even if they exceed it.
    pub(crate) fn set_limit(&self, limit: Limit) {
        self.0.lock().limit = limit;
    }

    pub(crate) fn limit(&self) -> Limit {
        self.0.lock().limit
    }

    /// Returns the total amount allocated.
    pub(crate) fn used(&self) -> u64 {
        self.0.lock().usage.total()
    }

    /// Creates an allocation of size zero, to be grown with [`Allocation::resize`].
    pub(crate) fn empty_allocation(&self, tenant_id: u64) -> Allocation {
        Allocation {
            budget: self.clone(),
            tenant_id,
            amount: 0,
        }
    }

    /// Allocates one unit, or returns `None` if the tenant has used up its fair share.
    pub(crate) fn take_one(&self, tenant_id: u64) -> Option<Allocation> {
        let mut allocation = self.empty_allocation(tenant_id);
        allocation.resize(1).then_some(allocation)
    }

    /// Like [`Self::take_one`], but disregards the units that `queued` requests hold. This can exceed the limit.
    pub(crate) fn take_one_beside(
        &self,
        queued: QueueLengths,
        tenant_id: u64,
    ) -> Option<Allocation> {
        let State { usage, limit } = &mut *self.0.lock();
        let held = usage
            .held_by(tenant_id)
            .saturating_sub(queued.of_tenant as u64);
        let used = usage.total().saturating_sub(queued.total as u64);
        if !limit.allows(held + 1, used + 1) {
            return None;
        }

        usage.add(tenant_id, 1);
        Some(Allocation {
            budget: self.clone(),
            tenant_id,
            amount: 1,
        })
    }

    /// Returns whether more is allocated than the limit allows.
    pub(crate) fn is_exceeded(&self) -> bool {
        let state = self.0.lock();
        state.usage.total() > state.limit.amount
    }
}

impl Allocation {
    /// Grows or shrinks the allocation. Returns `false`, and changes nothing, if the tenant would exceed its fair
    /// share.
    pub(crate) fn resize(&mut self, amount: usize) -> bool {
        let amount = amount as u64;
        if amount == self.amount {
            return true;
        }

        let State { usage, limit } = &mut *self.budget.0.lock();
        if amount < self.amount {
            usage.release(self.tenant_id, self.amount - amount);
        } else if !usage.take(self.tenant_id, amount - self.amount, *limit) {
            return false;
        }
        self.amount = amount;
        true
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
