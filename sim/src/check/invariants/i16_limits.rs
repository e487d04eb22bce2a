//! I16 for rate limits: connected gateways enforce a tenant's limits as a single gateway would.
//!
//! The reference model is one token bucket that sees every request at once. The gateways may deviate from it by the
//! requests that they cannot have heard of yet, plus one second's allowance.

use std::collections::VecDeque;

use super::{PROPAGATION_US, Violation};
use crate::workload::TenantLimits;

/// The requests that all gateways have accepted from one tenant.
#[derive(Debug, Default)]
pub(crate) struct ReferenceBucket {
    /// The requests that were taken out of the bucket and not yet refilled.
    used: f64,
    refilled_us: u64,
    /// When the requests of the last [`PROPAGATION_US`] were accepted.
    recent_us: VecDeque<u64>,
}

impl ReferenceBucket {
    /// Counts a request that gateway `name` accepted, and checks that the limits allowed it. `in_flight` is the number
    /// of the tenant's other requests that the gateway must know about.
    pub(crate) fn accept(
        &mut self,
        name: &str,
        limits: TenantLimits,
        in_flight: u64,
        now_us: u64,
    ) -> Option<Violation> {
        if let Some(limit) = limits.requests_max
            && in_flight >= limit.get()
        {
            let message = format!(
                "{name} accepted a request from a tenant with {in_flight} in flight and a limit of {limit}"
            );
            return Some(Violation::new("I16", message));
        }

        let per_minute = limits.requests_per_minute?.get() as f64;
        let per_s = per_minute / 60.0;
        let elapsed_s = (now_us - self.refilled_us) as f64 / 1e6;
        self.used = (self.used - per_s * elapsed_s).max(0.0) + 1.0;
        self.refilled_us = now_us;

        self.recent_us
            .retain(|accepted_us| now_us < accepted_us + PROPAGATION_US);
        let tolerance = self.recent_us.len() as f64 + per_s;
        self.recent_us.push_back(now_us);
        let message = format_args!(
            "{name} let a tenant use {:.1} of its {per_minute} requests per minute",
            self.used
        );
        Violation::unless(self.used <= per_minute + tolerance, "I16", message)
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    #[test]
    fn requests_beyond_either_limit_are_found() {
        let limits = TenantLimits {
            requests_max: NonZeroU64::new(2),
            requests_per_minute: NonZeroU64::new(6),
            tokens_per_minute: None,
        };
        let first_excess = |interval_us: u64, in_flight| {
            let mut bucket = ReferenceBucket::default();
            (0..100).find(|index| {
                bucket
                    .accept("gw-0", limits, in_flight, index * interval_us)
                    .is_some()
            })
        };

        assert_eq!(first_excess(10_000_000, 1), None);
        assert_eq!(first_excess(10_000_000, 2), Some(0));
        assert_eq!(first_excess(1_000_000, 1), Some(6));
    }
}
