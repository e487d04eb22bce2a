//! I14 and I16 for service: backlogged tenants get their weighted shares, wherever their requests arrive.
//!
//! As in [Virtual Token Counter](https://arxiv.org/abs/2401.00588), [`FairShares`] compares two tenants only by what
//! they were served since both became backlogged. *Service* is a request's uncached prompt tokens plus its output tokens,
//! divided by the tenant's weight. It decays exponentially.
//!
//! A request's cost is unknown until it ends, so a tenant can get ahead by accident. The violation is that it then keeps
//! starting requests.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;

/// The time constant with which service decays. Two tenants are compared once both have been backlogged for this long,
/// so that a newcomer's head start of some seconds does not count as unfair.
const DECAY_US: u64 = 30_000_000;
/// The fraction of a rival's service that a tenant must get.
const SHARE_MIN: f64 = 0.5;
/// How many requests the rival may start while the tenant stays below that fraction.
const OVERTAKEN_MAX: u32 = 8;

/// An attempt that a worker has served, in whole or in part.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub(crate) tenant: u64,
    /// The service if the attempt completes.
    pub(crate) service: f64,
    pub(crate) started_us: u64,
    pub(crate) is_completed: bool,
}

/// The service of the tenants that compete for one model with the same priority.
#[derive(Debug, Default)]
pub(crate) struct FairShares {
    /// Every ordered pair of backlogged tenants, by the IDs of the tenant and its rival.
    contests: BTreeMap<(u64, u64), Contest>,
    /// The earlier service that each tenant may still have to make up for: its largest request, and all that it got
    /// during faults.
    debts: BTreeMap<u64, Decaying>,
    /// Whether a fault or a full cache keeps the queue from deciding the shares.
    is_suspended: bool,
}

/// What a tenant and its rival were served since both became backlogged. Any doubt counts in the gateways' favour.
#[derive(Debug)]
struct Contest {
    since_us: u64,
    /// The tenant's debt, and all its attempts that have ended since.
    own: Decaying,
    /// The rival's attempts that have started and completed since.
    rival: Decaying,
    overtaken: u32,
}

impl FairShares {
    /// Stops comparing tenants until the next call to [`Self::set_backlogged`].
    pub(crate) fn suspend(&mut self) {
        self.is_suspended = true;
        self.contests.clear();
    }

    /// Records which tenants have requests waiting that any worker could serve.
    pub(crate) fn set_backlogged(&mut self, tenants: &BTreeSet<u64>, now_us: u64) {
        self.is_suspended = false;
        self.contests
            .retain(|(tenant, rival), _| tenants.contains(tenant) && tenants.contains(rival));

        for &tenant in tenants {
            for &rival in tenants.iter().filter(|rival| **rival != tenant) {
                self.contests
                    .entry((tenant, rival))
                    .or_insert_with(|| Contest {
                        since_us: now_us,
                        own: self.debts.get(&tenant).copied().unwrap_or_default(),
                        rival: Decaying::default(),
                        overtaken: 0,
                    });
            }
        }
    }

    /// Returns whether any two tenants are being compared.
    pub(crate) fn is_active(&self, now_us: u64) -> bool {
        self.contests.values().any(|contest| contest.is_due(now_us))
    }

    /// Records an attempt that has ended.
    pub(crate) fn record(&mut self, attempt: Attempt, now_us: u64) {
        let debt = self.debts.entry(attempt.tenant).or_default();
        if self.is_suspended {
            debt.add(attempt.service, now_us);
        } else {
            debt.add((attempt.service - debt.at(now_us)).max(0.0), now_us);
        }

        for (&(tenant, rival), contest) in &mut self.contests {
            if tenant == attempt.tenant {
                contest.own.add(attempt.service, now_us);
            }
            if rival == attempt.tenant
                && attempt.is_completed
                && attempt.started_us >= contest.since_us
            {
                contest.rival.add(attempt.service, now_us);
            }
        }
    }

    /// Checks that the tenant `starter` may start a request. `running` returns the service of a tenant's running
    /// attempts.
    pub(crate) fn check_start(
        &mut self,
        starter: u64,
        running: impl Fn(u64) -> f64,
        now_us: u64,
    ) -> Option<Shortfall> {
        for (&(tenant, rival), contest) in &mut self.contests {
            if rival != starter || !contest.is_due(now_us) {
                continue;
            }

            let share = (contest.own.at(now_us) + running(tenant)) / contest.rival.at(now_us);
            if share < SHARE_MIN {
                contest.overtaken += 1;
            } else {
                contest.overtaken = 0;
            }

            if contest.overtaken > OVERTAKEN_MAX {
                return Some(Shortfall {
                    tenant,
                    share,
                    backlogged_us: now_us - contest.since_us,
                });
            }
        }
        None
    }
}

/// A tenant that a rival keeps overtaking, although it has got too small a `share` of that rival's service.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shortfall {
    pub(crate) tenant: u64,
    share: f64,
    backlogged_us: u64,
}

impl Shortfall {
    pub(crate) fn to_violation(self, tenant: &str, rival: &str) -> Violation {
        let message = format!(
            "{tenant} got {:.0} % as much weighted service as {rival}, although both have been backlogged for {} s",
            self.share * 100.0,
            self.backlogged_us / 1_000_000
        );
        Violation::new("I16", message)
    }
}

impl Contest {
    const fn is_due(&self, now_us: u64) -> bool {
        self.since_us + DECAY_US <= now_us
    }
}

/// A sum that decays with [`DECAY_US`].
#[derive(Clone, Copy, Debug, Default)]
struct Decaying {
    value: f64,
    updated_us: u64,
}

impl Decaying {
    fn at(self, now_us: u64) -> f64 {
        let age = (now_us - self.updated_us) as f64 / DECAY_US as f64;
        self.value * (-age).exp()
    }

    fn add(&mut self, amount: f64, now_us: u64) {
        self.value = self.at(now_us) + amount;
        self.updated_us = now_us;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves one request per second, of the tenant that `tenant_at` returns. Tenants 0 and 1 are both backlogged after
    /// a fault of `fault_s`. Returns whether there was a violation.
    fn is_unfair(fault_s: u64, tenant_at: impl Fn(u64) -> u64) -> bool {
        let mut shares = FairShares::default();
        shares.suspend();

        (0..200).any(|second| {
            let now_us = second * 1_000_000;
            if second >= fault_s {
                shares.set_backlogged(&BTreeSet::from([0, 1]), now_us);
            }

            let attempt = Attempt {
                tenant: tenant_at(second),
                service: 100.0,
                started_us: now_us,
                is_completed: true,
            };
            let shortfall = shares.check_start(attempt.tenant, |_| 0.0, now_us);
            shares.record(attempt, now_us);
            shortfall.is_some()
        })
    }

    #[test]
    fn a_tenant_must_get_half_as_much_as_its_rival() {
        assert!(!is_unfair(0, |second| second % 2));
        assert!(!is_unfair(0, |second| u64::from(second % 5 < 3)));
        assert!(is_unfair(0, |second| u64::from(second % 4 < 3)));
    }

    #[test]
    fn a_long_head_start_is_only_fair_after_a_fault_that_favoured_the_other_tenant() {
        let head_start = |until_s| move |second| if second < until_s { 1 } else { second % 2 };
        assert!(!is_unfair(0, head_start(8)));
        assert!(is_unfair(0, head_start(32)));

        let repaid = |second| match second {
            0..60 => 0,
            60..82 => 1,
            _ => second % 2,
        };
        assert!(!is_unfair(60, repaid));
    }
}
