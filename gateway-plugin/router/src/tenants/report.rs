//! [`UsageReport`] and [`RelayReport`]: the two registers that a gateway can publish for an account.
//!
//! Reports deliberately have no timestamps, so that clock skew cannot affect usage. A reader takes each report as
//! current, and the writer repeats a report that may have been delayed.

use serde::{Deserialize, Serialize};

use super::usage::{Rates, TenantUsage};

/// The most balances in one [`RelayReport`], so that it fits in a register. Other gateways relay the rest.
pub(super) const RELAYS_MAX: usize = 256;

/// Identifies a gateway process. Unlike a replica ID, it stays the same when the process rejoins the mesh.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ProcessId(pub(super) u64);

/// The part of an account's level that one gateway has charged.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Balance {
    pub(super) owner: ProcessId,
    /// Only the owner assigns versions. A higher version replaces a lower one.
    pub(super) version: u64,
    pub(super) amount: TenantUsage,
}

/// A gateway's own usage of an account. Its size does not depend on the number of gateways.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct UsageReport {
    pub(super) balance: Balance,
    pub(super) in_flight: u32,
    /// The limits in effect at the writer, so that a reader can track a tenant that it has no settings for.
    pub(super) rates: Rates,
    /// The limits in the writer's settings, if it has applied them recently.
    pub(super) configured: Option<Rates>,
}

impl UsageReport {
    /// Returns `None` if the register is withdrawn or invalid.
    pub(super) fn decode(register: &[u8]) -> Option<Self> {
        let report: Self = rmp_serde::from_slice(register).ok()?;
        report.balance.amount.is_valid().then_some(report)
    }
}

/// Why a gateway publishes another gateway's balance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RelayReason {
    /// The writer no longer hears from the owner. The usage still counts, and new gateways must learn about it.
    Orphan,
    /// A peer relayed an outdated copy as an orphan, for example because only its own link to the owner is down.
    Correction,
}

/// A balance that is published on behalf of its owner.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Relay {
    pub(super) balance: Balance,
    pub(super) reason: RelayReason,
}

/// The balances that a gateway relays. They have a separate register, so that they are not sent with every charge.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RelayReport {
    pub(super) writer: ProcessId,
    /// The limits in effect at the writer.
    pub(super) rates: Rates,
    /// Sorted by owner.
    pub(super) relays: Vec<Relay>,
}

impl RelayReport {
    /// Returns `None` if the register is withdrawn or invalid.
    pub(super) fn decode(register: &[u8]) -> Option<Self> {
        let report: Self = rmp_serde::from_slice(register).ok()?;
        let is_valid = report.relays.is_sorted_by_key(|relay| relay.balance.owner)
            && report
                .relays
                .iter()
                .all(|relay| relay.balance.amount.is_valid());
        is_valid.then_some(report)
    }

    /// Returns the version of the owner's balance that this report contains, if any.
    pub(super) fn version_of(&self, owner: ProcessId) -> Option<u64> {
        let index = self
            .relays
            .binary_search_by_key(&owner, |relay| relay.balance.owner)
            .ok()?;
        Some(self.relays[index].balance.version)
    }

    /// Returns whether the reports differ only by refill and decay.
    pub(super) fn is_repeat_of(&self, other: &Self) -> bool {
        let identity = |relay: &Relay| (relay.balance.owner, relay.balance.version, relay.reason);
        self.rates == other.rates
            && self
                .relays
                .iter()
                .map(identity)
                .eq(other.relays.iter().map(identity))
    }

    pub(super) fn affects_buckets(&self) -> bool {
        self.relays
            .iter()
            .any(|relay| relay.balance.amount.affects_buckets())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registers::{VALUE_BYTES_MAX, encode};

    fn largest_report(tokens: f64) -> RelayReport {
        let balance = Balance {
            owner: ProcessId(u64::MAX),
            version: u64::MAX,
            amount: TenantUsage {
                tokens,
                ..TenantUsage::default()
            },
        };
        let relay = Relay {
            balance,
            reason: RelayReason::Correction,
        };
        RelayReport {
            writer: balance.owner,
            rates: Rates::default(),
            relays: vec![relay; RELAYS_MAX],
        }
    }

    #[test]
    fn the_largest_report_fits_in_a_register() {
        let register = encode(&largest_report(0.1));

        assert!(register.len() <= VALUE_BYTES_MAX);
        assert!(RelayReport::decode(&register).is_some());
    }

    #[test]
    fn amounts_that_would_poison_the_sum_are_rejected() {
        for tokens in [f64::NAN, f64::INFINITY, f64::MIN] {
            assert!(RelayReport::decode(&encode(&largest_report(tokens))).is_none());
        }
    }
}
