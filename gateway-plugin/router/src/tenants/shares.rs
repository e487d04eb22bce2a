//! [`Shares`] divides a bounded resource, such as connections or memory, fairly among tenants.
//!
//! It uses the dynamic threshold algorithm that network switches use for their buffers ([Choudhury and Hahne,
//! 1998](https://doi.org/10.1109/90.664262), with α = 1): a tenant may hold only as much as remains free. One greedy
//! tenant therefore gets half of the resource, `n` greedy tenants get `1 / (n + 1)` each, and some capacity remains for
//! a tenant that needs little. The tenants need not be known in advance.
//!
//! Upholds I14: no tenant can take more than its fair share of a gateway.

use covey_crdt::table::Table;

/// The capacity of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// The total for all tenants, in the resource's unit.
    pub amount: u64,
    /// Whether the gateway is multi-tenant. A single tenant may use the entire resource.
    pub is_multi_tenant: bool,
}

impl Limit {
    /// Returns whether a tenant may hold the amount `held`, if all tenants together then hold `total`.
    #[must_use]
    pub const fn allows(self, held: u64, total: u64) -> bool {
        let Some(free) = self.amount.checked_sub(total) else {
            return false;
        };

        // Allow one extra unit, so that a resource with a capacity of 1 is usable.
        !self.is_multi_tenant || held.saturating_sub(1) <= free
    }
}

/// Tracks how much of one resource each tenant holds.
#[derive(Debug, Default)]
pub struct Shares {
    /// The amount held per tenant ID. Entries are removed when they reach 0.
    by_tenant: Table<u64, u64>,
    total: u64,
}

impl Shares {
    /// Returns the amount that all tenants hold together.
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.total
    }

    /// Acquires `amount` for a tenant. Returns `false` and changes nothing if that would exceed the tenant's fair
    /// share.
    #[must_use]
    pub fn take(&mut self, tenant: u64, amount: u64, limit: Limit) -> bool {
        if amount == 0 {
            return true;
        }

        let held = self.held_by(tenant).saturating_add(amount);
        let is_allowed = limit.allows(held, self.total.saturating_add(amount));
        if is_allowed {
            self.add(tenant, amount);
        }
        is_allowed
    }

    /// Acquires a positive `amount` for a tenant, regardless of any limit.
    pub fn add(&mut self, tenant: u64, amount: u64) {
        *self.by_tenant.entry(tenant).or_default() += amount;
        self.total += amount;
    }

    /// Returns the amount that a tenant holds.
    #[must_use]
    pub fn held_by(&self, tenant: u64) -> u64 {
        self.by_tenant.get(&tenant).copied().unwrap_or_default()
    }

    /// Releases an amount that the tenant acquired with [`Self::take`].
    ///
    /// # Panics
    /// If the tenant holds less than `amount`.
    pub fn release(&mut self, tenant: u64, amount: u64) {
        if amount == 0 {
            return;
        }

        let held = self
            .by_tenant
            .get_mut(&tenant)
            .expect("a tenant should acquire before it releases");
        *held = held
            .checked_sub(amount)
            .expect("a tenant should not release more than it acquired");
        if *held == 0 {
            self.by_tenant.remove(&tenant);
        }
        self.total -= amount;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(shares: &mut Shares, tenant: u64, limit: Limit) -> usize {
        std::iter::from_fn(|| shares.take(tenant, 1, limit).then_some(())).count()
    }

    #[test]
    fn greedy_clients_leave_room_for_others_and_an_only_client_gets_everything() {
        let limit = |is_shared| Limit {
            amount: 64,
            is_multi_tenant: is_shared,
        };
        assert_eq!(fill(&mut Shares::default(), 1, limit(false)), 64);
        let mut shares = Shares::default();
        assert!(!shares.take(1, 33, limit(true)) && !shares.take(1, u64::MAX, limit(true)));
        let taken = [1, 2, 3].map(|tenant| fill(&mut shares, tenant, limit(true)));
        assert_eq!((taken, shares.total()), ([32, 16, 8], 56));
        shares.release(1, 32);
        assert_eq!(fill(&mut shares, 2, limit(true)), 12);
        assert!(!shares.by_tenant.contains_key(&1));
    }
}
