//! I19: local faults stay local, and the gateways agree again after a fault.
//!
//! A gateway whose own path to a worker is sound must know what the worker serves and be willing to use it, whatever
//! its peers experience. That it really uses the worker's free slots is checked by [`IdleWorker`] and in
//! [`super::i16_queues`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use covey_router::workers::{Description, Ineligible};

use super::Violation;

/// The time after a fault within which the gateways must agree on workers and each tenant's usage.
pub(crate) const AGREEMENT_US: u64 = 10_000_000;
/// How long a worker can stay ejected after it failed a request: the longest ejection and the slow start after it.
pub(crate) const EJECTION_US_MAX: u64 = 90_000_000;
/// Updates in transit cause brief differences, so the gateways only need to agree once in this time.
const DISAGREEMENT_US_MAX: u64 = 2_000_000;
/// How long a gateway may leave a worker idle for peers that cannot reach it. This must be less than the 1.5 s after
/// which the queue skips a peer that leaves capacity unused, or that fallback would hide the loss.
const IDLE_US_MAX: u64 = 1_000_000;

/// Checks that gateway `name` does not avoid a worker that has given it no reason to.
pub(crate) fn check_eligibility(
    name: &str,
    worker: usize,
    eligibility: Result<(), Ineligible>,
) -> Option<Violation> {
    let Err(reason @ (Ineligible::Stalled | Ineligible::Ejected)) = eligibility else {
        return None;
    };

    let message = format!(
        "{name} treats w{worker} as {reason}, although the worker is healthy and reachable from there"
    );
    Some(Violation::new("I19", message))
}

/// Checks that gateway `name` knows a reachable worker's models and limits.
pub(crate) fn check_description(
    name: &str,
    worker: usize,
    believed: &Description,
    truth: &Description,
) -> Option<Violation> {
    if believed.models == truth.models
        && believed.context_tokens == truth.context_tokens
        && believed.slots == truth.slots
    {
        return None;
    }

    let models: Vec<_> = believed
        .models
        .iter()
        .map(|card| card.name.as_str())
        .collect();
    let message = format!(
        "{name} can reach w{worker}, but wrongly believes that it serves {models:?} with context {:?} and slots {:?}",
        believed.context_tokens, believed.slots
    );
    Some(Violation::new("I19", message))
}

/// An uninterrupted period in which a worker has no requests, although the one gateway that can use it has some queued.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IdleWorker {
    idle_us: u64,
}

impl IdleWorker {
    /// Records that gateway `name` has left the worker idle for another `elapsed_us`.
    pub(crate) fn record(
        &mut self,
        name: &str,
        worker: usize,
        elapsed_us: u64,
    ) -> Option<Violation> {
        self.idle_us += elapsed_us;
        if self.idle_us <= IDLE_US_MAX {
            return None;
        }

        let message = format!(
            "{name} has queued requests, but left w{worker} idle for {} ms for peers that cannot reach it",
            self.idle_us / 1_000
        );
        Some(Violation::new("I19", message))
    }
}

/// Tracks whether the gateways agree on one of a tenant's token buckets.
///
/// Under steady traffic, some update can be in transit at several checks in a row. So no gateway may stay ahead of the
/// same peer for [`DISAGREEMENT_US_MAX`], and all of them must agree at once within [`AGREEMENT_US`].
///
/// Between zones, an update can be in transit at every check. A gateway is therefore ahead only if it has been so for the
/// whole time that an update needs to reach the peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct UsageAgreement {
    /// The longest one-way delay between zones, or 0 without zones.
    zone_delay_us: u64,
    /// The time and each gateway's refill time at the latest checks, which go back at least `zone_delay_us`.
    recent: VecDeque<(u64, Vec<Duration>)>,
    checked_us: u64,
    /// The last check at which no gateway was too far ahead of any other.
    agreed_us: u64,
    /// For each gateway and each peer that it is too far ahead of, the last check at which it was not.
    ahead_since_us: BTreeMap<(usize, usize), u64>,
}

impl UsageAgreement {
    /// Starts tracking a bucket that the gateways last agreed on at the given time.
    pub(crate) const fn new(agreed_us: u64, zone_delay_us: u64) -> Self {
        Self {
            zone_delay_us,
            recent: VecDeque::new(),
            checked_us: agreed_us,
            agreed_us,
            ahead_since_us: BTreeMap::new(),
        }
    }

    /// Compares the time that the bucket needs to refill at each gateway. A difference of one second corresponds to one
    /// second's allowance. `connected_us` is how long the mesh has been free of faults.
    pub(crate) fn check(
        &mut self,
        tenant: u64,
        refill_times: &[Duration],
        connected_us: u64,
        now_us: u64,
    ) -> Option<Violation> {
        self.record(refill_times, now_us);

        let previous = std::mem::take(&mut self.ahead_since_us);
        for gateway in 0..refill_times.len() {
            for peer in 0..refill_times.len() {
                let pair = (gateway, peer);
                if self.is_ahead(gateway, peer) {
                    let since_us = previous.get(&pair).unwrap_or(&self.checked_us);
                    self.ahead_since_us.insert(pair, *since_us);
                }
            }
        }
        self.checked_us = now_us;

        let Some(ahead_since_us) = self.ahead_since_us.values().min() else {
            self.agreed_us = now_us;
            return None;
        };

        let is_lasting = now_us - ahead_since_us >= DISAGREEMENT_US_MAX
            || now_us - self.agreed_us >= AGREEMENT_US;
        if connected_us < AGREEMENT_US || !is_lasting {
            return None;
        }

        let message = format!(
            "the gateways have been connected for {} ms, but disagree on tenant {tenant}'s usage: its bucket refills in {refill_times:.1?}",
            connected_us / 1_000
        );
        Some(Violation::new("I19", message))
    }

    fn record(&mut self, refill_times: &[Duration], now_us: u64) {
        self.recent.push_back((now_us, refill_times.to_vec()));

        while let Some((second_us, _)) = self.recent.get(1)
            && second_us + self.zone_delay_us <= now_us
        {
            self.recent.pop_front();
        }
    }

    /// Returns whether each recent refill time of `gateway` is more than a second longer than each one of `peer`.
    fn is_ahead(&self, gateway: usize, peer: usize) -> bool {
        let times_of = |node: usize| {
            self.recent
                .iter()
                .filter_map(move |(_, times)| times.get(node).copied())
        };

        let shortest = times_of(gateway).min().unwrap_or_default();
        times_of(peer).all(|time| shortest > time + Duration::from_secs(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_must_agree_ten_seconds_after_a_heal() {
        let is_found = |refill_ms: [u64; 2], connected_us| {
            let refill_times = refill_ms.map(Duration::from_millis);
            UsageAgreement::default()
                .check(1, &refill_times, connected_us, 60_000_000)
                .is_some()
        };

        assert!(!is_found([5_000, 6_000], AGREEMENT_US));
        assert!(!is_found([5_000, 60_000], AGREEMENT_US - 1));
        assert!(is_found([5_000, 6_001], AGREEMENT_US));
    }

    #[test]
    fn a_gateway_may_not_stay_ahead_for_two_seconds() {
        let mut agreement = UsageAgreement::default();
        let mut is_found = |refill_s: [u64; 2], now_s: u64| {
            let refill_times = refill_s.map(Duration::from_secs);
            agreement
                .check(1, &refill_times, AGREEMENT_US, now_s * 1_000_000)
                .is_some()
        };

        assert!(!is_found([7, 5], 1));
        assert!(!is_found([7, 9], 2));
        assert!(is_found([20, 22], 3));
    }

    #[test]
    fn a_gateway_in_another_zone_may_lag_only_by_the_delay() {
        // The tenant uses two seconds' allowance between checks, which are 100 ms apart.
        let is_found = |lag_checks: u64| {
            let mut agreement = UsageAgreement::new(0, 100_000);
            (10..50).any(|check| {
                let refill_times = [check, check - lag_checks].map(|n| Duration::from_secs(2 * n));
                agreement
                    .check(1, &refill_times, AGREEMENT_US, check * 100_000)
                    .is_some()
            })
        };

        assert!(!is_found(1));
        assert!(is_found(2));
    }

    #[test]
    fn gateways_may_not_take_turns_at_being_ahead_for_ten_seconds() {
        let mut agreement = UsageAgreement::default();
        let mut refill_times = [5, 60].map(Duration::from_secs);

        let found_s = (1..60).find(|now_s| {
            refill_times.reverse();
            agreement
                .check(1, &refill_times, AGREEMENT_US, now_s * 1_000_000)
                .is_some()
        });

        assert_eq!(found_s, Some(10));
    }
}
