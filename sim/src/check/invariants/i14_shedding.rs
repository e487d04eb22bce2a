//! I14 and I19 for load shedding: one tenant's impatient clients never get another tenant's requests shed, and all
//! gateways stop shedding after the clients have stopped leaving.

use std::collections::BTreeMap;

use super::Violation;

/// How long shedding may outlast twice the clients' timeout. It ends after 20 s, but a paused gateway notices late that
/// its clients have left.
const LINGER_US_MAX: u64 = 180_000_000;

/// The time until which each tenant's requests may be shed.
#[derive(Debug, Default)]
pub(crate) struct Timeouts(BTreeMap<u64, u64>);

impl Timeouts {
    /// Records that a client has given up after `waited_us`.
    pub(crate) fn record(&mut self, tenant: u64, waited_us: u64, now_us: u64) {
        let until_us = self.0.entry(tenant).or_default();
        *until_us = (*until_us).max(now_us + 2 * waited_us + LINGER_US_MAX);
    }

    /// Checks a request that gateway `name` has shed.
    pub(crate) fn check_shed(&self, name: &str, tenant: u64, arrived_us: u64) -> Option<Violation> {
        let (invariant, reason) = match self.0.get(&tenant) {
            None => ("I14", "have never given up"),
            Some(until_us) if arrived_us > *until_us => ("I19", "stopped giving up long ago"),
            Some(_) => return None,
        };

        let message = format!("{name} shed a request of tenant {tenant}, whose clients {reason}");
        Some(Violation::new(invariant, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tenant_with_recent_timeouts_may_be_shed() {
        let mut timeouts = Timeouts::default();
        timeouts.record(1, 5, 100);

        assert_eq!(timeouts.check_shed("gw-0", 1, 200), None);
        assert!(timeouts.check_shed("gw-0", 2, 200).is_some());
        assert!(
            timeouts
                .check_shed("gw-0", 1, 200 + LINGER_US_MAX)
                .is_some()
        );
    }
}
