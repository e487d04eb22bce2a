//! [`Ledger`] holds one balance per gateway for an account. The account's level is their sum.
//!
//! The refill is divided among the balances in proportion to their size, so that together they behave like one token
//! bucket. Every gateway applies this rule to its own balance and to its copies of the others. For a copy, the result is
//! only an extrapolation, which the owner's next report replaces.
//!
//! A refund can exceed what is left of its gateway's balance. The balance then becomes negative, which is called a
//! *credit*. Credits gradually cancel against the positive balances, without changing the sum.

use std::collections::BTreeMap;

use super::report::{Balance, ProcessId};
use super::usage::{Rates, TenantUsage};
use crate::clock::{Instant, seconds};

/// The time constant with which credits cancel, in seconds. It is far above the network latency, because each gateway
/// cancels its own part, starting when it hears of the credit.
const CREDIT_DECAY_S: f64 = 10.0;
/// The most copies per account (I9). This allows for the largest mesh and three restarts of each of its gateways.
const COPIES_MAX: usize = 1_024;

/// The balances of one account.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    rates: Rates,
    /// The level at `now`. It advances separately from the balances, so that reading it takes constant time.
    level: TenantUsage,
    now: Instant,
    /// The time up to which refill and decay were applied to the balances below.
    settled_at: Instant,
    own: TenantUsage,
    copies: BTreeMap<ProcessId, BalanceCopy>,
    /// The sum of the positive balances.
    debits: TenantUsage,
    /// The sum of the negative balances, as a positive amount.
    credits: TenantUsage,
}

/// What this gateway knows about another gateway's balance.
#[derive(Clone, Copy, Debug)]
pub(super) struct BalanceCopy {
    pub(super) balance: Balance,
    pub(super) received_at: Instant,
}

impl Ledger {
    pub(super) const fn level(&self) -> TenantUsage {
        self.level
    }

    pub(super) const fn rates(&self) -> Rates {
        self.rates
    }

    /// Returns the latest time that was passed to [`Self::advance`].
    pub(super) const fn now(&self) -> Instant {
        self.now
    }

    /// Refills the buckets and decays the work up to `now`.
    pub(super) fn advance(&mut self, now: Instant) {
        if now > self.now {
            self.level = self.level.advanced_by(now - self.now, self.rates);
            self.now = now;
        }
    }

    /// Changes the limits, and resizes the buckets.
    pub(super) fn set_rates(&mut self, rates: Rates) {
        self.level = self.level.resized(self.rates, rates);
        // Credits shrink with the bucket. Otherwise, a small error in a credit could exceed the new limit.
        let credits = self.remaining_credits().resized(self.rates, rates);

        self.rates = rates;
        self.scale_balances(credits);
    }

    /// Returns this gateway's balance.
    pub(super) fn own(&mut self) -> TenantUsage {
        self.settle();
        self.own
    }

    /// Adds to this gateway's balance. A refund cannot fill a bucket beyond its size.
    pub(super) fn charge(&mut self, used: TenantUsage) {
        let old = self.own();
        let refundable = TenantUsage {
            work: old.work,
            ..self.level
        };
        let change = used.zip(refundable, |used, refundable| used.max(-refundable));

        self.own = old.zip(change, |balance, change| balance + change);
        self.update_sums(old, self.own);
    }

    /// Sets this gateway's balance to zero.
    pub(super) fn clear_own(&mut self) {
        let old = self.own();
        self.own = TenantUsage::default();
        self.update_sums(old, self.own);
    }

    /// Returns the copy of another gateway's balance.
    pub(super) fn copy_of(&mut self, owner: ProcessId) -> Option<Balance> {
        self.settle();
        self.copies.get(&owner).map(|copy| copy.balance)
    }

    /// Returns all copies, sorted by owner.
    pub(super) fn copies(&mut self) -> Vec<BalanceCopy> {
        self.settle();
        self.copies.values().copied().collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.copies.is_empty() && self.own == TenantUsage::default()
    }

    /// Stores another gateway's balance, unless a newer version is known.
    pub(super) fn merge(&mut self, mut balance: Balance) {
        let known = self.copy_of(balance.owner).unwrap_or_default();
        if balance.version < known.version {
            return;
        }
        if balance.version == known.version {
            // Work decays at the same rate everywhere, so the lower value is the one that spent less time in transit.
            balance.amount.work = balance.amount.work.min(known.amount.work);
        }

        self.copies.insert(
            balance.owner,
            BalanceCopy {
                balance,
                received_at: self.now,
            },
        );
        self.update_sums(known.amount, balance.amount);

        if self.copies.len() > COPIES_MAX
            && let Some(oldest) = self.copies.values().min_by_key(|copy| copy.received_at)
        {
            self.remove(oldest.balance.owner);
        }
    }

    /// Forgets another gateway's balance.
    pub(super) fn remove(&mut self, owner: ProcessId) {
        self.settle();
        if let Some(copy) = self.copies.remove(&owner) {
            self.update_sums(copy.balance.amount, TenantUsage::default());
        }
    }

    /// Brings the balances up to date with the level.
    fn settle(&mut self) {
        if self.settled_at < self.now {
            self.scale_balances(self.remaining_credits());
        }
    }

    /// Returns the credits that have not cancelled yet. Credits beyond the debits are lost, because the bucket is full.
    fn remaining_credits(&self) -> TenantUsage {
        if !self.credits.affects_buckets() {
            return TenantUsage::default();
        }

        let elapsed = self.now - self.settled_at;
        let remaining = (-seconds(elapsed) / CREDIT_DECAY_S).exp();
        self.credits.zip(self.debits, |credits, debits| {
            credits.min(debits) * remaining
        })
    }

    /// Scales the balances so that the negative ones add up to `credits`, and all of them add up to the level.
    fn scale_balances(&mut self, credits: TenantUsage) {
        let ratio = |new: f64, old: f64| if old > 0.0 { (new / old).min(1.0) } else { 0.0 };
        let debits = self.level.zip(credits, |level, credits| level + credits);
        let debit_scale = debits.zip(self.debits, ratio);
        let credit_scale = credits.zip(self.credits, ratio);

        // Compute the sums afresh, so that rounding errors cannot accumulate.
        self.debits = TenantUsage::default();
        self.credits = TenantUsage::default();
        let copies = self
            .copies
            .values_mut()
            .map(|copy| &mut copy.balance.amount);
        for amount in copies.chain([&mut self.own]) {
            let debit = amount.zip(debit_scale, |amount, scale| amount.max(0.0) * scale);
            let credit = amount.zip(credit_scale, |amount, scale| (-amount).max(0.0) * scale);

            *amount = debit.zip(credit, |debit, credit| debit - credit);
            self.debits = self.debits.zip(debit, |sum, debit| sum + debit);
            self.credits = self.credits.zip(credit, |sum, credit| sum + credit);
        }
        self.settled_at = self.now;
    }

    /// Updates the sums and the level after one balance has changed from `old` to `new`.
    fn update_sums(&mut self, old: TenantUsage, new: TenantUsage) {
        let debit_change = new.zip(old, |new, old| new.max(0.0) - old.max(0.0));
        let credit_change = new.zip(old, |new, old| old.min(0.0) - new.min(0.0));

        self.debits = self
            .debits
            .zip(debit_change, |sum, change| (sum + change).max(0.0));
        self.credits = self
            .credits
            .zip(credit_change, |sum, change| (sum + change).max(0.0));
        self.level = self
            .debits
            .zip(self.credits, |debits, credits| (debits - credits).max(0.0));
    }
}
