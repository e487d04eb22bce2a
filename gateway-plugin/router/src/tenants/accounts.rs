//! [`Accounts`] tracks each tenant's recent usage across all gateways, for rate limiting and fair queueing.
//!
//! Every gateway keeps a full copy of each account. It adds local usage immediately, and publishes a usage report in a
//! *register*, a small value that the mesh replicates to all peers. When the totals in a peer's report grow, the
//! gateway adds the difference. As a result, no request waits for a peer (I11), and limits do not depend on where
//! requests arrive (I16). The gateways can jointly exceed a limit while a report is in transit. The excess stays in the
//! account and delays later requests.
//!
//! Each per-minute limit is a [token bucket](https://en.wikipedia.org/wiki/Token_bucket). An account's *level* is the
//! number of requests and tokens that were taken out and not yet refilled. A level above the limit is a debt. Reports
//! include the level, so a gateway that starts or returns from a partition can adopt the highest one.
//!
//! Reports also include their writer's limits, so a gateway can track a tenant that it has no settings for. Gateways do
//! not reload at the same moment, and while their limits differ, each uses the highest recently reported one.
//! Otherwise, a gateway with an old, low limit would count the traffic at the others as a debt.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::clock::Now;
use crate::mesh::{Registers, Topic, encode};

/// The time in which an empty bucket refills, in seconds.
pub(crate) const WINDOW_S: f64 = 60.0;
/// The time constant with which past work decays exponentially, in seconds. A tenant that starts flooding can keep its
/// place in the fair queue for about this long.
pub(crate) const WORK_DECAY_S: f64 = 30.0;
/// For this many milliseconds after a peer opens a report, its usage is assumed not to be included in any other report
/// yet. The value allows for clock skew.
const NEW_REPORT_MS_MAX: u64 = 1_000;
/// A report is republished when its level is too high by this fraction of the bucket size.
const OUTDATED_FRACTION: f64 = 0.1;
/// How long a peer's limits remain valid after its last report, in microseconds. An idle peer may have missed a change.
const PEER_RATES_US_MAX: u64 = 60_000_000;
/// The interval between sweeps for unused accounts, in microseconds.
const SWEEP_INTERVAL_US: u64 = 10_000_000;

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
    fn zip(self, other: Self, combine: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            requests: combine(self.requests, other.requests),
            tokens: combine(self.tokens, other.tokens),
            work: combine(self.work, other.work),
        }
    }

    /// Returns this level after `seconds` of bucket refill and work decay.
    fn advanced_by(self, seconds: f64, rates: Rates) -> Self {
        Self {
            requests: refill(self.requests, rates.requests, seconds),
            tokens: refill(self.tokens, rates.tokens, seconds),
            work: self.work * (-seconds / WORK_DECAY_S).exp(),
        }
    }

    fn is_finite(self) -> bool {
        (self.requests + self.tokens + self.work).is_finite()
    }

    fn is_negligible(self) -> bool {
        self.requests + self.tokens == 0.0 && self.work < 1.0
    }
}

/// Returns a bucket's level after some time. A bucket without a limit is always full.
fn refill(level: f64, limit: Option<NonZeroU64>, seconds: f64) -> f64 {
    match limit {
        Some(limit) => (level - limit.get() as f64 * seconds / WINDOW_S).max(0.0),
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
    pub(crate) fn effective_for(self, account: &Account) -> Self {
        Self {
            requests: self
                .requests
                .map(|configured| account.rates.requests.unwrap_or(configured)),
            tokens: self
                .tokens
                .map(|configured| account.rates.tokens.unwrap_or(configured)),
        }
    }

    /// Returns the higher of each limit. A missing limit loses, because the gateway that has one needs the bucket.
    fn highest(self, other: Self) -> Self {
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

/// The usage report that one gateway publishes for one account.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct UsageReport {
    /// When the writer started counting `total`, in Unix milliseconds.
    opened_ms: u64,
    /// When `level` was recorded, in Unix milliseconds.
    written_ms: u64,
    in_flight: u32,
    /// The cumulative usage at the writer since `opened_ms`.
    total: TenantUsage,
    /// The account's level, which includes the usage at all gateways.
    level: TenantUsage,
    /// Incremented when the writer republishes the level on behalf of a gateway that left.
    repeats: u32,
    /// The writer's limits.
    rates: Rates,
    /// When the report arrived, on the receiver's monotonic clock.
    #[serde(skip)]
    received_us: u64,
}

impl UsageReport {
    /// Returns the reported level, adjusted for the time since it was written.
    fn level_at(&self, now: Now, rates: Rates) -> TenantUsage {
        let age_ms = now.unix_ms.saturating_sub(self.written_ms);
        self.level.advanced_by(age_ms as f64 / 1e3, rates)
    }
}

/// One tenant's usage, or that tenant's work in one pool.
#[derive(Debug, Default)]
pub(crate) struct Account {
    level: TenantUsage,
    /// The time up to which refill and decay were applied to `level`.
    level_us: u64,
    /// The limits in this gateway's settings, once they are known.
    local_rates: Option<Rates>,
    /// The limits in effect: the highest among this gateway and the peers that use the account.
    rates: Rates,
    /// The report that this gateway currently publishes.
    local_report: Option<UsageReport>,
    peers: BTreeMap<ReplicaId, UsageReport>,
    /// The peer whose report has the newest level, or `None` for this gateway.
    last_writer: Option<ReplicaId>,
}

impl Account {
    pub(crate) const fn level(&self) -> TenantUsage {
        self.level
    }

    /// Returns the requests in flight at this gateway and at the peers for which `is_current` returns `true`.
    pub(crate) fn in_flight(&self, is_current: impl Fn(ReplicaId) -> bool) -> u64 {
        self.peers
            .iter()
            .filter(|(peer, report)| report.in_flight > 0 && is_current(**peer))
            .map(|(_, report)| report)
            .chain(&self.local_report)
            .map(|report| u64::from(report.in_flight))
            .sum()
    }

    /// Refills the buckets and decays the work up to `now_us`.
    fn advance(&mut self, now_us: u64) {
        let elapsed_us = now_us.saturating_sub(self.level_us);
        self.level = self.level.advanced_by(elapsed_us as f64 / 1e6, self.rates);
        self.level_us = self.level_us.max(now_us);
    }

    /// Recomputes the limits in effect, and resizes the buckets. If no gateway reports limits, the previous ones stay,
    /// so that the buckets keep refilling.
    fn update_rates(&mut self) {
        let highest = self
            .peers
            .values()
            .filter(|peer| self.level_us <= peer.received_us + PEER_RATES_US_MAX)
            .map(|peer| peer.rates)
            .chain(self.local_rates)
            .reduce(Rates::highest);
        let Some(rates) = highest else {
            return;
        };

        self.level.requests = resize(self.level.requests, self.rates.requests, rates.requests);
        self.level.tokens = resize(self.level.tokens, self.rates.tokens, rates.tokens);
        self.rates = rates;
    }

    /// Returns whether the published level is much higher than the current one, as happens after a peer's refund.
    fn is_report_outdated(&self, now: Now) -> bool {
        let (Some(report), Some(limit)) = (self.local_report, self.rates.tokens) else {
            return false;
        };

        let excess = report.level_at(now, self.rates).tokens - self.level.tokens;
        excess > OUTDATED_FRACTION * limit.get() as f64
    }

    fn add(&mut self, used: TenantUsage) {
        self.level = self.level.zip(used, |level, used| (level + used).max(0.0));
    }

    /// Refreshes this gateway's report, applies `change` to it, and returns the encoded register value.
    fn update_report(&mut self, now: Now, change: impl FnOnce(&mut UsageReport)) -> Arc<[u8]> {
        let report = self.local_report.get_or_insert(UsageReport {
            opened_ms: now.unix_ms,
            ..UsageReport::default()
        });

        report.written_ms = now.unix_ms;
        report.level = self.level;
        report.rates = self.local_rates.unwrap_or(self.rates);
        change(report);

        self.last_writer = None;
        encode(report)
    }

    /// Merges a peer's usage report into the account.
    ///
    /// If the peer's previous report is known, adds the growth of its totals. Otherwise, the two levels may already
    /// include the same usage, so the higher one is adopted.
    fn merge_report(&mut self, peer: ReplicaId, mut report: UsageReport, now: Now) {
        report.received_us = now.us;

        let is_concurrent = !self.level.is_negligible()
            && now.unix_ms.abs_diff(report.opened_ms) <= NEW_REPORT_MS_MAX;
        let baseline = match self.peers.insert(peer, report) {
            Some(previous) if previous.opened_ms == report.opened_ms => Some(previous),
            // The peer only just started counting, so all of its usage is new. Without this case, gateways that get a
            // tenant's first requests simultaneously would each count only their local ones.
            Some(_) | None if is_concurrent => Some(UsageReport::default()),
            Some(_) | None => None,
        };

        if report.rates != self.rates {
            self.update_rates();
        }
        if let Some(baseline) = baseline {
            self.add(report.total.zip(baseline.total, |new, old| new - old));
        }

        // A republished level is adopted too, because it carries usage from a gateway that left.
        let level_before = self.level;
        if baseline.is_none_or(|baseline| baseline.repeats != report.repeats) {
            self.level = level_before.zip(report.level_at(now, self.rates), f64::max);
        }

        if baseline.is_some() || self.level != level_before {
            self.last_writer = Some(peer);
        }
    }
}

/// The accounts that were used recently.
#[derive(Debug)]
pub(crate) struct Accounts {
    registers: Arc<Registers>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    by_id: BTreeMap<u64, Account>,
    next_sweep_us: u64,
}

impl State {
    /// Returns the account as of `now_us`, creating it if necessary.
    fn account(&mut self, id: u64, now_us: u64) -> &mut Account {
        let account = self.by_id.entry(id).or_default();
        account.advance(now_us);
        account
    }
}

impl Accounts {
    pub(crate) fn new(registers: &Arc<Registers>) -> Self {
        Self {
            registers: Arc::clone(registers),
            state: Mutex::default(),
        }
    }

    /// Reads the current state of an account.
    pub(crate) fn inspect<T>(&self, id: u64, now_us: u64, read: impl FnOnce(&Account) -> T) -> T {
        read(self.state.lock().account(id, now_us))
    }

    /// Sets an account's limits from this gateway's settings, and tells the peers if they need to know.
    pub(crate) fn set_rates(&self, id: u64, rates: Rates, now: Now) {
        let mut state = self.state.lock();
        let account = state.account(id, now.us);

        let rates_before = account.rates;
        account.local_rates = Some(rates);
        if rates != rates_before {
            account.update_rates();
        }

        // Peers must refill at the same rate, even if this gateway has not served the tenant itself.
        let must_publish = match account.local_report {
            Some(published) => published.rates != rates,
            None => account.rates != rates_before && !account.level.is_negligible(),
        };
        if must_publish {
            self.registers
                .set(Topic::Account(id), Some(account.update_report(now, |_| {})));
        }
    }

    /// Applies a charge and publishes the new totals, unless `check` rejects it. The check and the update are atomic.
    pub(crate) fn try_add<E>(
        &self,
        id: u64,
        charge: Charge,
        now: Now,
        check: impl FnOnce(&Account) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut state = self.state.lock();
        let account = state.account(id, now.us);
        if account.local_rates.is_none() {
            account.local_rates = Some(charge.rates);
            account.update_rates();
        }

        check(account)?;

        if charge.used != TenantUsage::default() || charge.in_flight != 0 {
            account.add(charge.used);
            let register = account.update_report(now, |report| {
                report.total = report.total.zip(charge.used, |total, used| total + used);
                report.in_flight = report.in_flight.saturating_add_signed(charge.in_flight);
            });
            self.registers.set(Topic::Account(id), Some(register));
        }
        Ok(())
    }

    /// Applies a charge, even if it puts the account into debt.
    pub(crate) fn add(&self, id: u64, charge: Charge, now: Now) {
        let Ok(()) = self.try_add::<Infallible>(id, charge, now, |_| Ok(()));
    }

    /// Handles a change to a peer's register. An empty or invalid value withdraws the peer's report: its requests in
    /// flight no longer count, but its past usage does.
    pub(crate) fn receive(&self, id: u64, peer: ReplicaId, register: &[u8], now: Now) {
        let report = rmp_serde::from_slice::<UsageReport>(register)
            .ok()
            .filter(|report| report.total.is_finite() && report.level.is_finite());

        let mut state = self.state.lock();
        let account = state.account(id, now.us);

        if let Some(report) = report {
            account.merge_report(peer, report, now);

            // If the peer refunded an overestimate, republish, so that a new gateway does not adopt the old level.
            if account.is_report_outdated(now) {
                self.registers
                    .set(Topic::Account(id), Some(account.update_report(now, |_| {})));
            }
        } else if account.peers.remove(&peer).is_some() && account.last_writer == Some(peer) {
            self.republish(id, account, now);
        }
    }

    /// Republishes the levels that were last written by departed peers, so that their replacements can learn them.
    pub(crate) fn republish_for(&self, is_gone: impl Fn(ReplicaId) -> bool, now: Now) {
        for (id, account) in &mut self.state.lock().by_id {
            if account.last_writer.is_some_and(&is_gone) {
                self.republish(*id, account, now);
            }
        }
    }

    /// Publishes the account's current level for all peers to adopt, unless it is negligible.
    fn republish(&self, id: u64, account: &mut Account, now: Now) {
        account.advance(now.us);
        if !account.level.is_negligible() {
            let register = account.update_report(now, |report| {
                report.repeats = report.repeats.wrapping_add(1)
            });
            self.registers.set(Topic::Account(id), Some(register));
        }
    }

    /// Forgets all peers' reports. Call this when the mesh node restarts, because it starts without peers.
    pub(crate) fn forget_peers(&self) {
        for account in self.state.lock().by_id.values_mut() {
            account.peers.clear();
        }
    }

    /// Removes idle accounts and withdraws their reports, to keep memory bounded (I9). Returns `false` if the next
    /// sweep is not due yet.
    pub(crate) fn sweep(&self, now_us: u64) -> bool {
        let state = &mut *self.state.lock();
        if now_us < state.next_sweep_us {
            return false;
        }
        state.next_sweep_us = now_us + SWEEP_INTERVAL_US;

        state.by_id.retain(|id, account| {
            account.advance(now_us);
            let is_unused = account.level.is_negligible();

            if is_unused
                && account
                    .local_report
                    .is_some_and(|report| report.in_flight == 0)
            {
                account.local_report = None;
                self.registers.set(Topic::Account(*id), None);
            }

            !is_unused || account.local_report.is_some() || !account.peers.is_empty()
        });
        true
    }
}
