//! [`Accounts`]: what each API key has recently used at all gateways, for its limits and its fair share.
//!
//! Each gateway has a whole copy of each account. It adds its own use at once, and that of a peer when the totals in the
//! peer's register grow. So no request waits for a peer (I11), and it does not matter where requests arrive (I16).
//! Gateways can exceed a limit together while a register travels. The excess stays in the account, and delays later requests.
//!
//! A limit per minute is a [token bucket](https://en.wikipedia.org/wiki/Token_bucket). An account's *level* is the
//! number of requests and tokens that have been taken out and not yet refilled. A level above the limit is a debt.
//!
//! Each register names its writer's limits, so a gateway need not know a key to count it. Gateways do not reload at the
//! same moment. While their limits differ, each uses the highest one that it has recently heard of. Otherwise, a
//! gateway with an old, low limit would count the traffic at the others as a debt.
//!
//! A register also has the level of its account. A gateway that starts, or returns from a partition, continues the highest one.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::clock::Now;
use crate::registers::{Registers, Topic, encode};

/// The time in which an empty bucket refills, in seconds.
pub(crate) const WINDOW_S: f64 = 60.0;
/// Time in which past work falls to 1/e, in seconds. A key that starts to flood can be preferred for about that long.
pub(crate) const WORK_DECAY_S: f64 = 30.0;
/// Age of a register up to which no other one includes its use yet, in milliseconds. It covers the error of clocks.
const NEW_MS_MAX: u64 = 1_000;
/// A register is written again when its level is too high by this share of the bucket.
const OUTDATED_SHARE: f64 = 0.1;
/// A peer's limits count for this long after its last register, in microseconds. An idle peer may have missed a change.
const PEER_RATES_US_MAX: u64 = 60_000_000;
/// Pause between two searches for unused accounts, in microseconds.
const SWEEP_US: u64 = 10_000_000;

/// Amounts of use. They are negative if they correct an estimate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Use {
    pub(crate) requests: f64,
    /// Prompt and output tokens.
    pub(crate) tokens: f64,
    /// Uncached and output tokens, divided by the key's weight.
    pub(crate) work: f64,
}

impl Use {
    fn zip(self, other: Self, join: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            requests: join(self.requests, other.requests),
            tokens: join(self.tokens, other.tokens),
            work: join(self.work, other.work),
        }
    }

    /// Returns what is left of a level after some time.
    fn after(self, seconds: f64, rates: Rates) -> Self {
        Self {
            requests: refill(self.requests, rates.requests, seconds),
            tokens: refill(self.tokens, rates.tokens, seconds),
            work: self.work * (-seconds / WORK_DECAY_S).exp(),
        }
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

/// Returns a bucket's level after its limit has changed.
///
/// A higher limit keeps the level. A lower one must not lock the tenant out: what the old limit allowed does not become
/// a debt, and an existing debt takes no longer to repay.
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
    /// Replaces each of these limits by the one that the account uses now, which a reload or a peer may have changed.
    pub(crate) fn in_effect(self, account: &Account) -> Self {
        Self {
            requests: self
                .requests
                .map(|own| account.rates.requests.unwrap_or(own)),
            tokens: self.tokens.map(|own| account.rates.tokens.unwrap_or(own)),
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
    pub(crate) used: Use,
    pub(crate) in_flight: i32,
    /// The limits for an account that has none yet. A long request must not bring back the limits from its start.
    pub(crate) rates: Rates,
}

/// The register of one gateway for one account. Times are milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Statement {
    opened_ms: u64,
    written_ms: u64,
    in_flight: u32,
    /// The use at this gateway since it has opened the register.
    total: Use,
    /// The level of the account, with the use at all gateways.
    level: Use,
    /// Grows when the gateway repeats the level for a writer that has gone.
    repeats: u32,
    /// The writer's limits.
    rates: Rates,
    /// When the register arrived, on the receiver's monotonic clock.
    #[serde(skip)]
    received_us: u64,
}

impl Statement {
    fn level_at(&self, now: Now, rates: Rates) -> Use {
        let age_ms = now.unix_ms.saturating_sub(self.written_ms);
        self.level.after(age_ms as f64 / 1e3, rates)
    }
}

/// The use by one key, or its work in one pool.
#[derive(Debug, Default)]
pub(crate) struct Account {
    level: Use,
    level_us: u64,
    /// The limits in this gateway's settings, if it has seen them.
    own_rates: Option<Rates>,
    /// The limits in effect: the highest ones of this gateway and of the peers that use the account.
    rates: Rates,
    own: Option<Statement>,
    peers: BTreeMap<ReplicaId, Statement>,
    /// The peer whose register has the newest level; `None` for this gateway.
    last_writer: Option<ReplicaId>,
}

impl Account {
    pub(crate) const fn level(&self) -> Use {
        self.level
    }

    /// Returns the requests in flight at this gateway, and at the peers that count.
    pub(crate) fn in_flight(&self, counts: impl Fn(ReplicaId) -> bool) -> u64 {
        let peers = self
            .peers
            .iter()
            .filter(|(peer, it)| it.in_flight > 0 && counts(**peer));
        peers
            .map(|(_, it)| it)
            .chain(&self.own)
            .map(|it| u64::from(it.in_flight))
            .sum()
    }

    fn advance(&mut self, now_us: u64) {
        let elapsed_us = now_us.saturating_sub(self.level_us);
        self.level = self.level.after(elapsed_us as f64 / 1e6, self.rates);
        self.level_us = self.level_us.max(now_us);
    }

    /// Determines the limits in effect. If no gateway names any, the last ones stay, so that the buckets still refill.
    fn update_rates(&mut self) {
        let highest = self
            .peers
            .values()
            .filter(|peer| self.level_us <= peer.received_us + PEER_RATES_US_MAX)
            .map(|peer| peer.rates)
            .chain(self.own_rates)
            .reduce(Rates::highest);
        let Some(rates) = highest else {
            return;
        };

        self.level.requests = resize(self.level.requests, self.rates.requests, rates.requests);
        self.level.tokens = resize(self.level.tokens, self.rates.tokens, rates.tokens);
        self.rates = rates;
    }

    /// Returns whether this gateway's register has a much higher level than the account, as after a peer's refund.
    fn is_register_outdated(&self, now: Now) -> bool {
        let (Some(own), Some(limit)) = (self.own, self.rates.tokens) else {
            return false;
        };

        let excess = own.level_at(now, self.rates).tokens - self.level.tokens;
        excess > OUTDATED_SHARE * limit.get() as f64
    }

    fn add(&mut self, used: Use) {
        self.level = self.level.zip(used, |level, used| (level + used).max(0.0));
    }

    /// Changes the statement of this gateway, and returns its register.
    fn write(&mut self, now: Now, change: impl FnOnce(&mut Statement)) -> Arc<[u8]> {
        let own = self.own.get_or_insert(Statement {
            opened_ms: now.unix_ms,
            ..Statement::default()
        });
        (own.written_ms, own.level, self.last_writer) = (now.unix_ms, self.level, None);
        own.rates = self.own_rates.unwrap_or(self.rates);
        change(own);
        encode(own)
    }

    fn read(&mut self, peer: ReplicaId, mut new: Statement, now: Now) {
        new.received_us = now.us;

        // Otherwise, gateways that get the first requests of a key at the same time would each count only their own.
        let is_concurrent =
            !self.level.is_negligible() && now.unix_ms.abs_diff(new.opened_ms) <= NEW_MS_MAX;
        let old = self
            .peers
            .insert(peer, new)
            .filter(|old| old.opened_ms == new.opened_ms);
        if new.rates != self.rates {
            self.update_rates();
        }

        let old = old.or(is_concurrent.then(Statement::default));
        if let Some(old) = old {
            self.add(new.total.zip(old.total, |new, old| new - old));
        }

        let before = self.level;
        if old.is_none_or(|old| old.repeats != new.repeats) {
            self.level = before.zip(new.level_at(now, self.rates), f64::max);
        }
        if old.is_some() || self.level != before {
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
    sweep_us: u64,
}

impl State {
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

    /// Records the limits that this gateway's settings have for an account.
    pub(crate) fn set_rates(&self, id: u64, rates: Rates, now: Now) {
        let mut state = self.state.lock();
        let account = state.account(id, now.us);

        let rates_before = account.rates;
        account.own_rates = Some(rates);
        if rates != rates_before {
            account.update_rates();
        }

        // Peers must refill at the same rate, even if this gateway has not served the tenant itself.
        let is_news = match account.own {
            Some(published) => published.rates != rates,
            None => account.rates != rates_before && !account.level.is_negligible(),
        };
        if is_news {
            self.registers
                .set(Topic::Account(id), Some(account.write(now, |_| {})));
        }
    }

    /// Applies a charge, unless `check` returns an error.
    pub(crate) fn try_add<E>(
        &self,
        id: u64,
        charge: Charge,
        now: Now,
        check: impl FnOnce(&Account) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut state = self.state.lock();
        let account = state.account(id, now.us);
        if account.own_rates.is_none() {
            account.own_rates = Some(charge.rates);
            account.update_rates();
        }

        check(account)?;

        if charge.used != Use::default() || charge.in_flight != 0 {
            account.add(charge.used);
            let register = account.write(now, |own| {
                own.total = own.total.zip(charge.used, |total, used| total + used);
                own.in_flight = own.in_flight.saturating_add_signed(charge.in_flight);
            });
            self.registers.set(Topic::Account(id), Some(register));
        }
        Ok(())
    }

    /// Applies a charge, even if it puts the account into debt.
    pub(crate) fn add(&self, id: u64, charge: Charge, now: Now) {
        let Ok(()) = self.try_add::<Infallible>(id, charge, now, |_| Ok(()));
    }

    /// Applies the register of a peer. If it is withdrawn, its requests no longer count, but its past use does.
    pub(crate) fn receive(&self, id: u64, peer: ReplicaId, register: &[u8], now: Now) {
        let is_finite = |it: Use| (it.requests + it.tokens + it.work).is_finite();
        let statement = rmp_serde::from_slice::<Statement>(register).ok();
        let mut state = self.state.lock();
        let account = state.account(id, now.us);
        if let Some(new) = statement.filter(|it| is_finite(it.total) && is_finite(it.level)) {
            account.read(peer, new, now);
            // After a peer has returned an estimate, a new gateway must not continue the old level.
            if account.is_register_outdated(now) {
                self.registers
                    .set(Topic::Account(id), Some(account.write(now, |_| {})));
            }
        } else if account.peers.remove(&peer).is_some() && account.last_writer == Some(peer) {
            self.repeat(id, account, now);
        }
    }

    /// Publishes the levels that only these peers have published, so that their successors learn them.
    pub(crate) fn repeat_for(&self, is_gone: impl Fn(ReplicaId) -> bool, now: Now) {
        for (id, account) in &mut self.state.lock().by_id {
            if account.last_writer.is_some_and(&is_gone) {
                self.repeat(*id, account, now);
            }
        }
    }

    fn repeat(&self, id: u64, account: &mut Account, now: Now) {
        account.advance(now.us);
        if !account.level.is_negligible() {
            let register = account.write(now, |own| own.repeats = own.repeats.wrapping_add(1));
            self.registers.set(Topic::Account(id), Some(register));
        }
    }

    /// Forgets the registers of all peers, because a new node has none.
    pub(crate) fn forget_peers(&self) {
        self.state
            .lock()
            .by_id
            .values_mut()
            .for_each(|account| account.peers.clear());
    }

    /// Removes the accounts without use, and their registers (I9). Returns `false` if that is not due yet.
    pub(crate) fn sweep(&self, now_us: u64) -> bool {
        let state = &mut *self.state.lock();
        if now_us < state.sweep_us {
            return false;
        }
        state.sweep_us = now_us + SWEEP_US;
        state.by_id.retain(|id, account| {
            account.advance(now_us);
            let is_unused = account.level.is_negligible();
            if account
                .own
                .take_if(|own| is_unused && own.in_flight == 0)
                .is_some()
            {
                self.registers.set(Topic::Account(*id), None);
            }
            !is_unused || account.own.is_some() || !account.peers.is_empty()
        });
        true
    }
}
