//! [`Accounts`]: what each API key has recently used at all gateways, for its limits and its fair share.
//!
//! Each gateway has a whole copy of each account. It adds its own use at once, and that of a peer when the totals in the
//! peer's register grow. So no request waits for a peer (I11), and it does not matter where requests arrive (I16).
//! Gateways can exceed a limit together while a register travels. The excess stays in the account, and delays later requests.
//!
//! A limit per minute is a token bucket in the form of the [GCRA](https://en.wikipedia.org/wiki/Generic_cell_rate_algorithm):
//! use is measured in the seconds that the limit needs to restore it. A gateway therefore need not know a key to count it.
//!
//! A register also has the level of its account. A gateway that starts, or returns from a partition, continues the highest one.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::clock::Now;
use crate::registers::{Registers, Topic, encode};

/// Time in which past work falls to 1/e, in seconds. A key that starts to flood can be preferred for about that long.
pub(crate) const WORK_DECAY_S: f64 = 30.0;
/// Age of a register up to which no other one includes its use yet, in milliseconds. It covers the error of clocks.
const NEW_MS_MAX: u64 = 1_000;
/// Error from which the level in a register is written again, in seconds.
const OUTDATED_S: f64 = 6.0;
/// Pause between two searches for unused accounts, in microseconds.
const SWEEP_US: u64 = 10_000_000;

/// Amounts of use. They are negative if they correct an estimate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Use {
    /// Requests and tokens, each in the seconds that its limit needs to restore them.
    pub(crate) requests_s: f64,
    pub(crate) tokens_s: f64,
    /// Uncached and output tokens, divided by the key's weight.
    pub(crate) work: f64,
}

impl Use {
    fn zip(self, other: Self, join: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            requests_s: join(self.requests_s, other.requests_s),
            tokens_s: join(self.tokens_s, other.tokens_s),
            work: join(self.work, other.work),
        }
    }

    /// Returns what is left of a level after some time.
    fn after(self, seconds: f64) -> Self {
        Self {
            requests_s: (self.requests_s - seconds).max(0.0),
            tokens_s: (self.tokens_s - seconds).max(0.0),
            work: self.work * (-seconds / WORK_DECAY_S).exp(),
        }
    }

    fn is_negligible(self) -> bool {
        self.requests_s + self.tokens_s == 0.0 && self.work < 1.0
    }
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
}

impl Statement {
    fn level_at(&self, now: Now) -> Use {
        self.level
            .after(now.unix_ms.saturating_sub(self.written_ms) as f64 / 1e3)
    }
}

/// The use by one key, or its work in one pool.
#[derive(Debug, Default)]
pub(crate) struct Account {
    level: Use,
    level_us: u64,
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
        self.level = self
            .level
            .after(now_us.saturating_sub(self.level_us) as f64 / 1e6);
        self.level_us = self.level_us.max(now_us);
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
        change(own);
        encode(own)
    }

    fn read(&mut self, peer: ReplicaId, new: Statement, now: Now) {
        // Otherwise, gateways that get the first requests of a key at the same time would each count only their own.
        let is_concurrent =
            !self.level.is_negligible() && now.unix_ms.abs_diff(new.opened_ms) <= NEW_MS_MAX;
        let old = self
            .peers
            .insert(peer, new)
            .filter(|old| old.opened_ms == new.opened_ms);
        let old = old.or(is_concurrent.then(Statement::default));
        if let Some(old) = old {
            self.add(new.total.zip(old.total, |new, old| new - old));
        }

        let before = self.level;
        if old.is_none_or(|old| old.repeats != new.repeats) {
            self.level = before.zip(new.level_at(now), f64::max);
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

    pub(crate) fn level(&self, id: u64, now_us: u64) -> Use {
        self.state.lock().account(id, now_us).level
    }

    /// Adds use and requests in flight at this gateway, unless `refusal` returns a reason against that.
    pub(crate) fn try_add<E>(
        &self,
        id: u64,
        used: Use,
        in_flight: i32,
        now: Now,
        refusal: impl FnOnce(&Account) -> Option<E>,
    ) -> Result<(), E> {
        let mut state = self.state.lock();
        let account = state.account(id, now.us);
        refusal(account).map_or(Ok(()), Err)?;
        if used != Use::default() || in_flight != 0 {
            account.add(used);
            let register = account.write(now, |own| {
                own.total = own.total.zip(used, |total, used| total + used);
                own.in_flight = own.in_flight.saturating_add_signed(in_flight);
            });
            self.registers.set(Topic::Account(id), Some(register));
        }
        Ok(())
    }

    pub(crate) fn add(&self, id: u64, used: Use, in_flight: i32, now: Now) {
        let Ok(()) = self.try_add::<std::convert::Infallible>(id, used, in_flight, now, |_| None);
    }

    /// Applies the register of a peer. If it is withdrawn, its requests no longer count, but its past use does.
    pub(crate) fn receive(&self, id: u64, peer: ReplicaId, register: &[u8], now: Now) {
        let is_finite = |it: Use| (it.requests_s + it.tokens_s + it.work).is_finite();
        let statement = rmp_serde::from_slice::<Statement>(register).ok();
        let mut state = self.state.lock();
        let account = state.account(id, now.us);
        if let Some(new) = statement.filter(|it| is_finite(it.total) && is_finite(it.level)) {
            account.read(peer, new, now);
            // After a peer has returned an estimate, a new gateway must not continue the old level.
            if account
                .own
                .is_some_and(|own| own.level_at(now).tokens_s > account.level.tokens_s + OUTDATED_S)
            {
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
