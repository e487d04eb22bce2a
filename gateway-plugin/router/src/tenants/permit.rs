//! [`Permit`]: a request that is within its tenant's rate limits. The token buckets are in [`crate::tenants::ledger`].
//!
//! A request's tokens are charged in three steps:
//!
//! 1. An estimate is reserved before the request starts. Only this step can refuse the request.
//! 2. While the response streams, the charge grows with the output. The tenant can go into debt.
//! 3. When the response ends, the charge is corrected up or down, by the engine's usage report if there is one.
//!
//! Named tenants draw on their key's buckets. As in [`Shares`](super::Shares), each must leave as much of a limit free as
//! it holds. A flooding tenant can thus use the whole refill rate, but is refused long before the others are.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use covey_prompt::{Request, Tenant, Work};
use parking_lot::Mutex;

use super::account::Account;
use super::accounts::Accounts;
use super::usage::{Charge, Rates, TenantUsage, WINDOW_S};
use crate::clock::{Clock, Now};
use crate::mesh::MeshLink;

/// The tolerance for rounding errors in a bucket's level, in requests or tokens.
const ROUNDING: f64 = 1e-6;
/// A stream's charge grows by at least this many tokens at a time, because every charge is sent to all gateways.
const STREAM_STEP_TOKENS: u64 = 32;
/// One request costs at most this many minutes of the quota, so that an absurd usage report cannot block a tenant for good.
const CHARGE_MINUTES_MAX: u64 = 60;
/// The work that a named tenant is charged for a whole bucket. This makes requests and tokens comparable.
const BUCKET_WORK: f64 = 1e9;

/// The limits of an API key, for all connected gateways together. `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateLimits {
    /// Requests in flight, including those that wait.
    pub requests_max: Option<NonZeroU64>,
    /// Requests in a minute.
    pub requests_per_minute: Option<NonZeroU64>,
    /// Prompt and output tokens in a minute. Cached tokens count, too.
    pub tokens_per_minute: Option<NonZeroU64>,
}

/// A limit that a request would exceed. Fault: the client. The request has not been counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("The API key has reached its limit of {limit} {unit}. Retry in {} s.", self.retry_after_s())]
pub struct LimitReached {
    limit: NonZeroU64,
    unit: &'static str,
    wait: Duration,
}

impl LimitReached {
    /// Returns the seconds after which the request can fit, at least 1.
    #[must_use]
    pub fn retry_after_s(&self) -> u64 {
        self.wait.as_secs().saturating_add(1)
    }
}

/// The state of a token bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// The limit per minute, which is also the size of the bucket.
    pub limit: NonZeroU64,
    /// The amount that the tenant can use right now.
    pub remaining: u64,
    /// The time until the bucket is full again.
    pub reset: Duration,
}

impl Allowance {
    fn new(limit: NonZeroU64, used: f64) -> Self {
        Self {
            limit,
            remaining: (limit.get() as f64 + ROUNDING - used) as u64,
            reset: refill_time(limit, used),
        }
    }
}

impl RateLimits {
    const fn rates(&self) -> Rates {
        Rates {
            requests: self.requests_per_minute,
            tokens: self.tokens_per_minute,
        }
    }

    /// Returns the charge for a request that has just arrived. Only what has a limit is counted.
    fn arrival_charge(&self) -> Charge {
        Charge {
            used: TenantUsage {
                requests: self.requests_per_minute.is_some().into(),
                ..TenantUsage::default()
            },
            in_flight: self.requests_max.is_some().into(),
            rates: self.rates(),
        }
    }

    /// Returns a charge for tokens, or a refund if `tokens` is negative.
    fn token_charge(&self, tokens: f64) -> Charge {
        Charge {
            used: TenantUsage {
                tokens,
                ..TenantUsage::default()
            },
            in_flight: 0,
            rates: self.rates(),
        }
    }

    fn check_arrival(
        &self,
        limiter: &RateLimiter,
        account: &Account,
        held: Held,
    ) -> Result<(), LimitReached> {
        let rate = self.rates().updated_to(account.rates()).requests;
        let margin = held.margin(account);
        check_bucket(
            rate,
            "requests per minute",
            margin * account.level().requests + 1.0,
            margin,
        )?;

        let Some(limit) = self.requests_max else {
            return Ok(());
        };

        if limiter.in_flight(account) + held.in_flight < limit.get() {
            return Ok(());
        }

        Err(LimitReached {
            limit,
            unit: "requests in flight",
            wait: Duration::ZERO,
        })
    }
}

/// The part of a key's usage that one named tenant accounts for. Zero for any other tenant.
#[derive(Clone, Copy, Default)]
struct Held {
    in_flight: u64,
    work: f64,
}

impl Held {
    fn by(tenant: Tenant, limiter: &RateLimiter, now: Now) -> Self {
        let Some(named) = tenant.named_id else {
            return Self::default();
        };

        limiter
            .accounts
            .inspect(named, now.instant, |account| Self {
                in_flight: limiter.in_flight(account),
                work: account.level().work,
            })
    }

    /// Returns by which factor this tenant's margin inflates the levels of the key's buckets, from 1 to 2.
    fn margin(self, key: &Account) -> f64 {
        1.0 + (self.work / key.level().work.max(1.0)).min(1.0)
    }
}

/// Enforces the [`RateLimits`] of all tenants at one gateway.
pub struct RateLimiter {
    pub(crate) clock: Clock,
    pub(crate) link: Arc<MeshLink>,
    pub(crate) accounts: Arc<Accounts>,
}

impl RateLimiter {
    /// Counts a request whose body has not been read yet.
    ///
    /// # Errors
    /// [`LimitReached`] for the first limit that is used up.
    pub fn permit(
        self: &Arc<Self>,
        tenant: Tenant,
        limits: RateLimits,
    ) -> Result<Permit, LimitReached> {
        let now = Now::from_clock(&self.clock);
        self.accounts.set_rates(tenant.id, limits.rates(), now);

        let held = Held::by(tenant, self, now);
        let charge = limits.arrival_charge();
        self.accounts.try_add(tenant.id, charge, now, |account| {
            limits.check_arrival(self, account, held)
        })?;

        let permit = Permit {
            limiter: Arc::clone(self),
            tenant,
            limits,
            tokens: Mutex::default(),
        };
        permit.on_charged(charge, now);
        Ok(permit)
    }

    /// Returns the state of the tenant's request bucket and of its token bucket. Each is `None` without such a limit.
    #[must_use]
    pub fn allowances(&self, tenant: Tenant, limits: RateLimits) -> [Option<Allowance>; 2] {
        if limits.rates() == Rates::default() {
            return [None, None];
        }

        self.accounts
            .inspect(tenant.id, self.clock.now(), |account| {
                let rates = limits.rates().updated_to(account.rates());
                let level = account.level();
                [
                    rates
                        .requests
                        .map(|limit| Allowance::new(limit, level.requests)),
                    rates
                        .tokens
                        .map(|limit| Allowance::new(limit, level.tokens)),
                ]
            })
    }

    /// Applies changed limits to the tenant's buckets now. Otherwise, they take effect with the tenant's next request.
    pub fn apply(&self, tenant: Tenant, limits: RateLimits) {
        self.accounts
            .set_rates(tenant.id, limits.rates(), Now::from_clock(&self.clock));
        self.link.load_changed();
    }

    /// Returns an account's requests in flight at all connected gateways.
    fn in_flight(&self, account: &Account) -> u64 {
        // Requests that may have ended long ago must not cause a rejection (I11).
        let link = &self.link;
        account.in_flight(|peer| !link.is_stalled() && link.registers.is_current(peer))
    }
}

/// Counts a request against its tenant's limits until it is dropped.
pub struct Permit {
    limiter: Arc<RateLimiter>,
    tenant: Tenant,
    limits: RateLimits,
    tokens: Mutex<Tokens>,
}

#[derive(Default)]
struct Tokens {
    /// What the account has been charged for this request so far.
    charged: u64,
    /// The cost of the most expensive attempt that has ended.
    used: u64,
}

impl Permit {
    /// Charges the request's estimated tokens. [`Dispatch::with_permit`](crate::Dispatch::with_permit) corrects them.
    ///
    /// # Errors
    /// [`LimitReached`] if the tokens do not fit. A request that exceeds the whole limit fits if the bucket is full.
    pub fn reserve(&self, request: &Request) -> Result<(), LimitReached> {
        let Some(limit) = self.limits.tokens_per_minute else {
            return Ok(());
        };
        if !matches!(request.work, Work::Generation | Work::Computation) {
            return Ok(());
        }

        let estimate = request.expected_prompt_tokens() + request.expected_output_tokens();
        let tokens = estimate.min(limit.get());
        let charge = self.limits.token_charge(tokens as f64);
        let now = Now::from_clock(&self.limiter.clock);
        let held = Held::by(self.tenant, &self.limiter, now);
        let result = self
            .limiter
            .accounts
            .try_add(self.tenant.id, charge, now, |account| {
                let rate = charge.rates.updated_to(account.rates()).tokens;
                let margin = held.margin(account);
                check_bucket(
                    rate,
                    "tokens per minute",
                    margin * account.level().tokens + charge.used.tokens,
                    margin,
                )
            });

        if result.is_ok() {
            self.tokens.lock().charged += tokens;
            self.on_charged(charge, now);
        } else {
            // A refused request does not count against the request rate either.
            let arrival = self.limits.arrival_charge();
            let refund = TenantUsage {
                requests: -arrival.used.requests,
                ..TenantUsage::default()
            };
            self.add(Charge {
                used: refund,
                in_flight: 0,
                ..arrival
            });
        }
        result
    }

    /// Raises the charge to the tokens that a running request has used so far.
    pub(crate) fn record_progress(&self, used: u64) {
        let mut tokens = self.tokens.lock();
        if used.saturating_sub(tokens.charged) >= STREAM_STEP_TOKENS {
            self.set_charge(&mut tokens.charged, used);
        }
    }

    /// Records the tokens of an attempt that has ended. A request pays for one attempt, however many it has needed.
    pub(crate) fn record_used(&self, used: u64) {
        let tokens = &mut *self.tokens.lock();
        tokens.used = tokens.used.max(used);
        self.set_charge(&mut tokens.charged, tokens.used);
    }

    /// Charges or refunds the difference between `charged` and `total`.
    fn set_charge(&self, charged: &mut u64, total: u64) {
        if total == *charged {
            return;
        }
        let Some(limit) = self.current_token_limit() else {
            return;
        };

        let total_max = limit.get().saturating_mul(CHARGE_MINUTES_MAX).max(*charged);
        let total = total.min(total_max);
        self.add(self.limits.token_charge(total as f64 - *charged as f64));
        *charged = total;
    }

    /// Returns the tenant's token limit, which a reload may have changed since the request arrived.
    fn current_token_limit(&self) -> Option<NonZeroU64> {
        self.limits.tokens_per_minute?;

        let now = self.limiter.clock.now();
        self.limiter
            .accounts
            .inspect(self.tenant.id, now, |account| {
                self.limits.rates().updated_to(account.rates()).tokens
            })
    }

    fn add(&self, charge: Charge) {
        let now = Now::from_clock(&self.limiter.clock);
        self.limiter.accounts.add(self.tenant.id, charge, now);
        self.on_charged(charge, now);
    }

    /// Attributes a charge on the key to the named tenant, if there is one, and has the accounts published.
    fn on_charged(&self, charge: Charge, now: Now) {
        if let Some(named) = self.tenant.named_id {
            let buckets = |used: f64, limit: Option<NonZeroU64>| {
                limit.map_or(0.0, |limit| used / limit.get() as f64)
            };
            let mut part = Charge::default();
            part.used.work = BUCKET_WORK
                * (buckets(charge.used.requests, charge.rates.requests)
                    + buckets(charge.used.tokens, charge.rates.tokens));
            self.limiter.accounts.add(self.tenant.id, part, now);

            part.in_flight = charge.in_flight;
            self.limiter.accounts.add(named, part, now);
        }
        self.limiter.link.load_changed();
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        // This refunds the reservation of a request that no worker has served.
        self.record_used(0);

        if self.limits.requests_max.is_some() {
            self.add(Charge {
                used: TenantUsage::default(),
                in_flight: -1,
                rates: self.limits.rates(),
            });
        }
    }
}

impl std::fmt::Debug for Permit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Permit").field(&self.limits).finish()
    }
}

/// Checks that taking `used` requests or tokens out of a full bucket does not overdraw it. A level that was inflated
/// by a `margin` also falls that much faster.
fn check_bucket(
    limit: Option<NonZeroU64>,
    unit: &'static str,
    used: f64,
    margin: f64,
) -> Result<(), LimitReached> {
    let Some(limit) = limit else {
        return Ok(());
    };

    let excess = used - limit.get() as f64;
    if excess <= ROUNDING {
        return Ok(());
    }

    Err(LimitReached {
        limit,
        unit,
        wait: refill_time(limit, excess / margin),
    })
}

/// Returns the time in which a limit per minute restores an amount.
fn refill_time(limit: NonZeroU64, amount: f64) -> Duration {
    let seconds = WINDOW_S * amount / limit.get() as f64;
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}
