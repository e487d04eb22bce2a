//! I18: every attempt holds a reservation within its worker's concurrency limit, and a queued request that cannot use
//! its reservation keeps its place.
//!
//! One gateway never exceeds the limit, so a mesh never exceeds the limit times the number of gateways. A connected mesh
//! exceeds the limit only by attempts that the granting gateway has not heard of yet. A gateway with reason to doubt its
//! peers may always use its own share of the limit. Requests that fill a worker from outside the mesh raise the limit.

use super::Violation;

/// How long a queued request must survive without a worker. The scheduler's grace period is 9 to 10 s.
const GRACE_US_MIN: u64 = 8_500_000;
/// The attempts that the gateways may have on a worker, per request that fills it from outside the mesh.
const ATTEMPTS_PER_EXTERNAL: usize = 3;

/// The attempts on a worker at the moment when a gateway starts another one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant {
    /// The number of slots that the worker states.
    pub(crate) slots: usize,
    /// The granting gateway's attempts, including the new one.
    pub(crate) local: usize,
    /// The other gateways' attempts that the granting gateway must have heard of.
    pub(crate) announced: usize,
    /// The most sequences with which senders that the gateway does not know have recently filled the worker.
    pub(crate) external: usize,
    pub(crate) gateways: usize,
    /// Whether the gateway's view is stale, or the engine's metrics can contradict what the peers announce.
    pub(crate) may_doubt_peers: bool,
}

impl Grant {
    /// Checks that gateway `name` was allowed to start the attempt.
    pub(crate) fn check(self, name: &str, worker: usize) -> Option<Violation> {
        let normal_limit = self.slots + (self.slots / 2).max(2);
        let limit = normal_limit.max(self.external * ATTEMPTS_PER_EXTERNAL);

        let is_own_share = self.may_doubt_peers && self.local <= limit.div_ceil(self.gateways);
        if self.local + self.announced <= limit || is_own_share {
            return None;
        }

        let message = format!(
            "{name} has {} attempts on w{worker} and its peers have {}, but the concurrency limit is {limit}",
            self.local, self.announced
        );
        Some(Violation::new("I18", message))
    }
}

/// Checks that gateway `name` has neither leaked a reservation nor started an attempt without one.
pub(crate) fn check_held(
    name: &str,
    worker: usize,
    reservations: usize,
    attempts: usize,
) -> Option<Violation> {
    if reservations == attempts {
        return None;
    }

    let message =
        format!("{name} holds {reservations} reservations on w{worker} for {attempts} attempts");
    Some(Violation::new("I18", message))
}

/// Checks that gateway `name` was right to give up on a queued request whose last worker was lost `outage_us` ago.
pub(crate) fn check_dropped(name: &str, outage_us: u64) -> Option<Violation> {
    if outage_us >= GRACE_US_MIN {
        return None;
    }

    let message = format!(
        "{name} dropped a queued request only {} ms after it last had a worker",
        outage_us / 1_000
    );
    Some(Violation::new("I18", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gateways_own_share_can_exceed_the_limit() {
        let is_found = |local, announced, may_doubt_peers| {
            let grant = Grant {
                slots: 8,
                local,
                announced,
                external: 0,
                gateways: 3,
                may_doubt_peers,
            };
            grant.check("gw-0", 0).is_some()
        };

        assert!(!is_found(12, 0, false));
        assert!(is_found(13, 0, true));
        assert!(is_found(4, 9, false));
        assert!(!is_found(4, 12, true));
        assert!(is_found(5, 12, true));
    }
}
