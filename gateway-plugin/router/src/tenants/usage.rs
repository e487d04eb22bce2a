//! [`TenantUsage`] and [`Rates`]: amounts of usage, and the token bucket arithmetic that applies to them.

use std::num::NonZeroU64;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::seconds;

/// The time in which an empty bucket refills, in seconds.
pub(crate) const WINDOW_S: f64 = 60.0;
/// The time constant with which past work decays exponentially, in seconds. A tenant that starts flooding can keep its
/// place in the fair queue for about this long.
pub(crate) const WORK_DECAY_S: f64 = 30.0;
/// An amount that a bucket refills within this time is not worth tracking.
const NEGLIGIBLE_TIME: Duration = Duration::from_millis(1);
/// The largest amount that a peer may report. Sums and products of such amounts cannot overflow.
const AMOUNT_MAX: f64 = 1e100;

/// An amount of usage. Negative values refund an overestimate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct TenantUsage {
    pub(crate) requests: f64,
    /// Prompt and output tokens.
    pub(crate) tokens: f64,
    /// The cost for fair queueing: uncached prompt tokens plus output tokens, divided by the tenant's weight.
    pub(crate) work: f64,
}

impl TenantUsage {
    /// Combines two amounts field by field.
    pub(super) fn zip(self, other: Self, combine: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            requests: combine(self.requests, other.requests),
            tokens: combine(self.tokens, other.tokens),
            work: combine(self.work, other.work),
        }
    }

    /// Returns this level after the buckets have refilled and the work has decayed for `elapsed`.
    pub(super) fn advanced_by(self, elapsed: Duration, rates: Rates) -> Self {
        Self {
            requests: refill(self.requests, rates.requests, elapsed),
            tokens: refill(self.tokens, rates.tokens, elapsed),
            work: self.work * (-seconds(elapsed) / WORK_DECAY_S).exp(),
        }
    }

    /// Returns this level after the limits change from `old` to `new`.
    pub(super) fn resized(self, old: Rates, new: Rates) -> Self {
        Self {
            requests: resize(self.requests, old.requests, new.requests),
            tokens: resize(self.tokens, old.tokens, new.tokens),
            work: self.work,
        }
    }

    /// Returns whether an amount from a peer is safe to calculate with.
    pub(super) fn is_valid(self) -> bool {
        self.work >= 0.0 && self.requests.abs() + self.tokens.abs() + self.work <= AMOUNT_MAX
    }

    pub(super) fn affects_buckets(self) -> bool {
        self.requests != 0.0 || self.tokens != 0.0
    }

    pub(super) fn is_negligible(self, rates: Rates) -> bool {
        refill(self.requests.abs(), rates.requests, NEGLIGIBLE_TIME) == 0.0
            && refill(self.tokens.abs(), rates.tokens, NEGLIGIBLE_TIME) == 0.0
            && self.work < 1.0
    }
}

/// Returns a bucket's level after some time. A bucket without a limit is always full.
fn refill(level: f64, limit: Option<NonZeroU64>, elapsed: Duration) -> f64 {
    match limit {
        Some(limit) => (level - limit.get() as f64 * seconds(elapsed) / WINDOW_S).max(0.0),
        None => 0.0,
    }
}

/// Returns a bucket's level after its limit changes from `old` to `new`.
///
/// A higher limit keeps the level. A lower one must not lock the tenant out: usage that the old limit allowed does not
/// become a debt, and an existing debt takes no longer to repay.
fn resize(level: f64, old: Option<NonZeroU64>, new: Option<NonZeroU64>) -> f64 {
    let (Some(old), Some(new)) = (old, new) else {
        return 0.0;
    };

    let buckets_used = level / old.get() as f64;
    level.min(new.get() as f64 * buckets_used.max(1.0))
}

/// A tenant's limits per minute. Each is both the size of a bucket and its refill rate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rates {
    pub(crate) requests: Option<NonZeroU64>,
    pub(crate) tokens: Option<NonZeroU64>,
}

impl Rates {
    /// Replaces each configured limit with the account's current one, which a reload or a peer may have changed.
    pub(crate) fn updated_to(self, current: Self) -> Self {
        Self {
            requests: self
                .requests
                .map(|configured| current.requests.unwrap_or(configured)),
            tokens: self
                .tokens
                .map(|configured| current.tokens.unwrap_or(configured)),
        }
    }

    /// Returns the higher of each limit. A missing limit loses, because the gateway that has one needs the bucket.
    pub(super) fn highest(self, other: Self) -> Self {
        Self {
            requests: self.requests.max(other.requests),
            tokens: self.tokens.max(other.tokens),
        }
    }
}

/// A change that this gateway makes to an account.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Charge {
    pub(crate) used: TenantUsage,
    pub(crate) in_flight: i32,
    /// The limits for an account that has none yet. A long request must not bring back the limits from its start.
    pub(crate) rates: Rates,
}
