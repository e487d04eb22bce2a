//! [`Accounts`] tracks each tenant's recent usage across all gateways, for rate limiting and fair queueing.
//!
//! A charge takes effect locally at once. Its report is encoded later, when the mesh collects the registers, so that
//! many charges share one report. The gateways can jointly exceed a limit while a report is in transit. The excess stays
//! in the account and delays later requests. Unused accounts are removed, to keep memory bounded (I9).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::account::{Account, Writer};
use super::report::{ProcessId, RelayReport, UsageReport};
use super::usage::{Charge, Rates};
use crate::clock::{Instant, Now};
use crate::registers::{Registers, Topic, encode};

/// The interval between scans for accounts whose review is due.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between sweeps for unused accounts.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// How long a [`Topic::UsageRequest`] stays published.
const REQUEST_LIFETIME: Duration = Duration::from_secs(5);

/// The accounts that were used recently.
#[derive(Debug)]
pub(crate) struct Accounts {
    registers: Arc<Registers>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    by_id: BTreeMap<u64, Account>,
    /// The accounts that have something to publish.
    due: BTreeSet<u64>,
    /// Derived from this gateway's first replica ID. `None` until the mesh starts.
    process: Option<ProcessId>,
    /// The last version that was offered to an account.
    version: u64,
    reachable: BTreeSet<ReplicaId>,
    /// Whether the next scan repeats all reports.
    is_repeat_wanted: bool,
    /// Until when this gateway asks its peers to repeat their reports.
    request_until: Instant,
    next_scan_at: Instant,
    next_sweep_at: Instant,
}

impl State {
    /// Changes an account as of `now`, creating it if necessary.
    fn update<T>(&mut self, id: u64, now: Instant, change: impl FnOnce(&mut Account) -> T) -> T {
        let account = self.by_id.entry(id).or_default();
        account.advance(now);

        let result = change(account);
        if account.is_due(now) {
            self.due.insert(id);
        }
        result
    }

    /// Finds the accounts whose review is due, and publishes or withdraws the request for the peers' reports.
    fn scan(&mut self, registers: &Registers, now: Instant) {
        self.next_scan_at = now + SCAN_INTERVAL;

        let is_repeat_wanted = std::mem::take(&mut self.is_repeat_wanted);
        for (id, account) in &mut self.by_id {
            if is_repeat_wanted {
                account.repeat_reports();
            }
            if account.is_due(now) {
                self.due.insert(*id);
            }
        }

        // The value serves only to distinguish one request from the next.
        let is_requesting = now < self.request_until && !self.by_id.is_empty();
        registers.set(
            Topic::UsageRequest,
            is_requesting.then(|| encode(&self.request_until.as_micros())),
        );
    }

    fn publish(&mut self, id: u64, registers: &Registers, now: Instant) {
        let Some(account) = self.by_id.get_mut(&id) else {
            return;
        };

        self.version += 1;
        account.advance(now);
        account.publish(Writer {
            registers,
            account_id: id,
            process: self.process.unwrap_or_default(),
            version: self.version,
        });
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
    pub(crate) fn inspect<T>(&self, id: u64, now: Instant, read: impl FnOnce(&Account) -> T) -> T {
        let mut state = self.state.lock();
        let Some(account) = state.by_id.get_mut(&id) else {
            return read(&Account::default());
        };

        account.advance(now);
        read(account)
    }

    /// Sets an account's limits from this gateway's settings.
    pub(crate) fn set_rates(&self, id: u64, rates: Rates, now: Now) {
        self.state
            .lock()
            .update(id, now.instant, |account| account.configure(rates));
    }

    /// Applies a charge, unless `check` rejects it. The check and the update are atomic.
    pub(crate) fn try_add<E>(
        &self,
        id: u64,
        charge: Charge,
        now: Now,
        check: impl FnOnce(&Account) -> Result<(), E>,
    ) -> Result<(), E> {
        self.state.lock().update(id, now.instant, |account| {
            check(account)?;
            account.charge(charge);
            Ok(())
        })
    }

    /// Applies a charge, even if it puts the account into debt.
    pub(crate) fn add(&self, id: u64, charge: Charge, now: Now) {
        let Ok(()) = self.try_add::<Infallible>(id, charge, now, |_| Ok(()));
    }

    /// Handles a change to a peer's [`Topic::Account`]. An empty or invalid value withdraws the report.
    pub(crate) fn receive_usage(&self, id: u64, peer: ReplicaId, register: &[u8], now: Instant) {
        let report = UsageReport::decode(register);

        self.state.lock().update(id, now, |account| match report {
            Some(report) => account.receive_usage(peer, report),
            None => account.withdraw_usage(peer),
        });
    }

    /// Handles a change to a peer's [`Topic::RelayedUsage`]. An empty or invalid value withdraws the report.
    pub(crate) fn receive_relays(&self, id: u64, peer: ReplicaId, register: &[u8], now: Instant) {
        let report = RelayReport::decode(register);

        let mut state = self.state.lock();
        let local = state.process.unwrap_or_default();
        state.update(id, now, |account| match &report {
            Some(report) => account.receive_relays(peer, report, local),
            None => account.withdraw_relays(peer),
        });
    }

    /// Handles a change to a peer's [`Topic::UsageRequest`].
    pub(crate) fn receive_request(&self, register: &[u8]) {
        if !register.is_empty() {
            self.state.lock().is_repeat_wanted = true;
        }
    }

    /// Records which peers are reachable. Returns whether they changed, in which case the mesh thread should be woken.
    pub(crate) fn set_reachable(&self, reachable: BTreeSet<ReplicaId>, now: Instant) -> bool {
        let state = &mut *self.state.lock();
        if reachable == state.reachable {
            return false;
        }

        // A new link delivers reports of unknown age, so both ends repeat theirs. The peer has to be asked, because it
        // may not have noticed an outage that affected only one direction.
        if !reachable.is_subset(&state.reachable) {
            state.is_repeat_wanted = true;
            state.request_until = now + REQUEST_LIFETIME;
        }

        for account in state.by_id.values_mut() {
            account.set_reachable(&reachable);
        }
        state.reachable = reachable;
        state.next_scan_at = Instant::ZERO;
        true
    }

    /// Call this when a mesh node starts or restarts. The node has no peers yet, so their reports are dropped.
    pub(crate) fn start_mesh(&self, replica_id: ReplicaId) {
        let state = &mut *self.state.lock();
        state
            .process
            .get_or_insert(ProcessId(xxh3_64(&replica_id.0.to_le_bytes())));

        state.reachable.clear();
        for account in state.by_id.values_mut() {
            account.forget_peers();
        }

        // Reports from before the first start do not name their owner yet.
        state.is_repeat_wanted = true;
        state.next_scan_at = Instant::ZERO;
    }

    /// Writes the reports that are due to the registers.
    pub(crate) fn publish(&self, now: Instant) {
        let mut state = self.state.lock();
        if state.next_scan_at <= now {
            state.scan(&self.registers, now);
        }
        let due = std::mem::take(&mut state.due);
        drop(state);

        // Lock once per account, so that requests do not wait for the whole batch.
        for id in due {
            self.state.lock().publish(id, &self.registers, now);
        }
    }

    /// Publishes the reports that are due, and occasionally removes unused accounts. Call this at least once per
    /// second. Returns whether it looked for unused accounts.
    pub(crate) fn sweep(&self, now: Instant) -> bool {
        self.publish(now);

        let mut state = self.state.lock();
        if now < state.next_sweep_at {
            return false;
        }

        state.next_sweep_at = now + SWEEP_INTERVAL;
        state.by_id.retain(|_, account| !account.is_unused());
        true
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().by_id.is_empty()
    }
}
