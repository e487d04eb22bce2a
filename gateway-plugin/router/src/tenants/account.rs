//! [`Account`] merges the reports about one tenant, and decides what this gateway publishes in turn.
//!
//! Three rules make all connected gateways agree, whatever they have missed (I19):
//!
//! 1. **Reports are repeated.** Gateways with different information divide the refill differently, so a report is
//!    repeated every second until its buckets have refilled. Work decays identically everywhere, so other reports are
//!    repeated only once, and when gateways connect.
//! 2. **Orphans are relayed.** A gateway publishes the balances that no reachable peer publishes. If several gateways
//!    relay the same balance, all but the one with the lowest ID stop.
//! 3. **Outdated orphans are corrected**, by their owner or by any gateway with a newer copy.
//!
//! Gateways do not reload at the same moment. While their limits differ, all use the highest recently applied one.
//! Otherwise, a gateway with an old, low limit would count the traffic at the others as a debt.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;

use super::ledger::Ledger;
use super::peers::PeerReports;
use super::report::{Balance, ProcessId, RELAYS_MAX, Relay, RelayReason, RelayReport, UsageReport};
use super::usage::{Charge, Rates, TenantUsage};
use crate::clock::Instant;
use crate::registers::{Registers, Topic, encode};

/// The interval between reviews of an active account. A *review* applies the rules above.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between reviews of an account whose work is only decaying.
const IDLE_REVIEW_INTERVAL: Duration = Duration::from_secs(10);
/// The time from a report's last change to its repetition. It outlasts network outages that are too
/// short for the mesh to notice.
const REPEAT_DELAY: Duration = Duration::from_secs(5);
/// How long a gateway keeps relaying a balance for a peer that had an outdated copy.
const CORRECTION_LIFETIME: Duration = Duration::from_secs(10);
/// Relayed work is outdated if it exceeds the local copy by this factor, which corresponds to a delay of 0.3 s.
const OUTDATED_WORK_RATIO: f64 = 1.01;
/// How long an empty balance is remembered, so that a late report cannot bring back an older version.
const TOMBSTONE_LIFETIME: Duration = Duration::from_secs(30);
/// How long limits count after they were last applied. An idle gateway may have missed a change.
const CONFIGURED_LIFETIME: Duration = Duration::from_secs(60);

/// One tenant's usage, or that tenant's work in one pool.
#[derive(Debug, Default)]
pub(crate) struct Account {
    ledger: Ledger,
    peers: PeerReports,
    /// The requests in flight at this gateway.
    in_flight: u32,
    /// The limits in this gateway's settings, until `configured_until`.
    configured: Option<Rates>,
    configured_until: Instant,
    /// The balances that a peer had an outdated copy of, with the time at which to stop relaying each.
    corrections: BTreeMap<ProcessId, Instant>,

    /// Whether peers need a new version of this gateway's usage report.
    is_changed: bool,
    published_usage: Option<UsageReport>,
    published_relays: Option<RelayReport>,
    /// When to send both reports once more.
    repeat_at: Option<Instant>,
    review_at: Instant,
}

/// What an account needs to write its registers.
#[derive(Clone, Copy)]
pub(super) struct Writer<'a> {
    pub(super) registers: &'a Registers,
    pub(super) account_id: u64,
    pub(super) process: ProcessId,
    /// Higher than any version that this process has published, even for an account that was removed since.
    pub(super) version: u64,
}

impl Account {
    /// Returns the usage at all gateways that has not been refilled or decayed yet.
    pub(crate) const fn level(&self) -> TenantUsage {
        self.ledger.level()
    }

    /// Returns the limits in effect.
    pub(super) const fn rates(&self) -> Rates {
        self.ledger.rates()
    }

    /// Returns the requests in flight at this gateway and at the peers for which `is_current` returns `true`.
    pub(crate) fn in_flight(&self, is_current: impl Fn(ReplicaId) -> bool) -> u64 {
        let at_peers: u64 = self
            .peers
            .usage
            .iter()
            .filter(|(peer, report)| report.in_flight > 0 && is_current(**peer))
            .map(|(_, report)| u64::from(report.in_flight))
            .sum();
        at_peers + u64::from(self.in_flight)
    }

    /// Sets the time for all following calls.
    pub(super) fn advance(&mut self, now: Instant) {
        self.ledger.advance(now);
    }

    /// Returns whether [`Self::publish`] has anything to do.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.is_changed || self.review_at <= now
    }

    /// Returns whether the account can be removed without losing anything.
    pub(super) fn is_unused(&self) -> bool {
        self.ledger.is_empty()
            && self.peers.is_empty()
            && self.configured.is_none()
            && !self.is_published()
            && !self.is_changed
    }

    const fn is_published(&self) -> bool {
        self.published_usage.is_some() || self.published_relays.is_some()
    }

    /// Applies the limits in this gateway's settings.
    pub(super) fn configure(&mut self, rates: Rates) {
        self.configured_until = self.ledger.now() + CONFIGURED_LIFETIME;

        if self.configured.replace(rates) != Some(rates) {
            self.update_rates();
            self.review_within(Duration::ZERO);
        }
    }

    /// Applies a charge to this gateway's balance.
    pub(super) fn charge(&mut self, charge: Charge) {
        if charge.used == TenantUsage::default() && charge.in_flight == 0 {
            return;
        }

        // A long request can outlive its account, so the account may be new.
        let has_rates = self.configured.is_some() || self.rates() != Rates::default();
        if !has_rates && charge.rates != Rates::default() {
            self.ledger.set_rates(charge.rates);
        }

        self.ledger.charge(charge.used);
        self.in_flight = self.in_flight.saturating_add_signed(charge.in_flight);
        self.is_changed = true;
    }

    /// Merges a peer's report of its own usage.
    pub(super) fn receive_usage(&mut self, peer: ReplicaId, report: UsageReport) {
        let previous = self.peers.usage.insert(peer, report);
        let has_resized = previous.is_some_and(|previous| previous.rates != report.rates);
        self.review_within(REVIEW_INTERVAL);

        // Lowering a limit scales the balances down, which must happen exactly once to each of them.
        if report.rates == self.rates() {
            self.ledger.merge(report.balance);
            if has_resized
                || previous.is_none_or(|previous| previous.configured != report.configured)
            {
                self.update_rates();
            }
        } else {
            self.update_rates();
            // If the peer has heard of a new limit first, wait for its next report.
            if report.rates == self.rates() || !has_resized {
                self.ledger.merge(report.balance);
            }
        }
    }

    /// Drops a peer's usage report. Its requests in flight no longer count, but its balance does.
    pub(super) fn withdraw_usage(&mut self, peer: ReplicaId) {
        let Some(report) = self.peers.usage.remove(&peer) else {
            return;
        };
        self.review_within(Duration::ZERO);

        if mutant::is_active("usage-not-reconciled") {
            // The last balance from before a partition is never replaced.
            self.ledger.merge(Balance {
                version: u64::MAX,
                ..report.balance
            });
        }
    }

    /// Merges the balances that a peer relays. `local` identifies this gateway.
    pub(super) fn receive_relays(
        &mut self,
        peer: ReplicaId,
        report: &RelayReport,
        local: ProcessId,
    ) {
        if mutant::is_active("usage-not-reconciled") {
            return;
        }

        self.peers.relays.insert(peer, report.clone());
        self.update_rates();
        self.review_within(REVIEW_INTERVAL);

        for relay in &report.relays {
            let mut balance = relay.balance;
            if balance.owner == local {
                // Answer even if nothing is left of the balance, because the peer may have missed a refund.
                self.is_changed |= !balance.amount.is_negligible(report.rates);
                continue;
            }

            if let Some(known) = self.ledger.copy_of(balance.owner) {
                if relay.reason == RelayReason::Orphan && is_outdated(balance, known) {
                    self.corrections
                        .insert(balance.owner, self.ledger.now() + CORRECTION_LIFETIME);
                }

                // Two relayers must not keep swapping their extrapolations, so the lower ID wins.
                if balance.version == known.version
                    && local < report.writer
                    && self.is_relaying(balance.owner)
                {
                    balance.amount = TenantUsage {
                        work: balance.amount.work,
                        ..known.amount
                    };
                }
            }
            self.ledger.merge(balance);
        }
    }

    /// Drops a peer's relay report. This gateway may have to relay the balances instead.
    pub(super) fn withdraw_relays(&mut self, peer: ReplicaId) {
        if self.peers.relays.remove(&peer).is_some() {
            self.review_within(Duration::ZERO);
        }
    }

    /// Drops all peers' reports, but keeps their balances.
    pub(super) fn forget_peers(&mut self) {
        self.peers = PeerReports::default();
        self.review_within(REVIEW_INTERVAL);
    }

    /// Records which peers are reachable. The balances of the others become orphans.
    pub(super) fn set_reachable(&mut self, reachable: &BTreeSet<ReplicaId>) {
        self.peers.set_reachable(reachable);
        self.review_within(Duration::ZERO);
    }

    /// Makes the next call to [`Self::publish`] repeat this gateway's reports.
    pub(super) fn repeat_reports(&mut self) {
        if self.is_published() {
            self.repeat_at = Some(Instant::ZERO);
            self.review_within(Duration::ZERO);
        }
    }

    /// Brings this gateway's registers up to date.
    pub(super) fn publish(&mut self, writer: Writer<'_>) {
        if self.review_at <= self.ledger.now() {
            self.review(writer);
        } else if self.is_changed {
            self.write_usage(writer);
        }
    }

    fn review_within(&mut self, delay: Duration) {
        self.review_at = self.review_at.min(self.ledger.now() + delay);
    }

    fn schedule_repeat(&mut self) {
        self.repeat_at = Some(self.ledger.now() + REPEAT_DELAY);
        self.review_within(REVIEW_INTERVAL);
    }

    /// Recomputes the limits in effect. If no gateway has applied its settings recently, the published limits stay, so
    /// that the buckets keep refilling.
    fn update_rates(&mut self) {
        let configured = self.peers.configured_rates().chain(self.configured);
        let published = self
            .peers
            .rates()
            .chain(self.is_published().then_some(self.rates()));
        let highest = configured
            .reduce(Rates::highest)
            .or_else(|| published.reduce(Rates::highest));

        if let Some(rates) = highest
            && rates != self.rates()
        {
            self.ledger.set_rates(rates);
            self.review_within(Duration::ZERO);
        }
    }

    /// Drops what has expired, and then writes, repeats or withdraws each register.
    fn review(&mut self, writer: Writer<'_>) {
        let now = self.ledger.now();
        self.corrections.retain(|_, until| now < *until);
        if self.configured_until <= now {
            self.configured = None;
        }
        self.update_rates();

        let is_repeat_due = self
            .repeat_at
            .take_if(|repeat_at| *repeat_at <= now)
            .is_some();
        self.review_usage(writer, is_repeat_due);
        self.review_relays(writer, is_repeat_due);

        let is_active = self.rates() != Rates::default()
            || self.repeat_at.is_some()
            || !self.corrections.is_empty();
        let interval = if is_active {
            REVIEW_INTERVAL
        } else {
            IDLE_REVIEW_INTERVAL
        };
        self.review_at = now + interval;
    }

    fn review_usage(&mut self, writer: Writer<'_>, is_repeat_due: bool) {
        let rates = self.rates();
        let has_balance = !self.ledger.own().is_negligible(rates);
        if !has_balance {
            self.ledger.clear_own();
        }

        // Peers must refill at the same rate, even if this gateway has not served the tenant itself.
        let peers_need_rates = self.configured.is_some()
            && (!self.level().is_negligible(rates)
                || self.peers.rates().any(|theirs| theirs != rates));
        let is_needed = has_balance || self.in_flight > 0 || peers_need_rates;

        self.is_changed |= match self.published_usage {
            Some(report) => {
                // Publish a zero before withdrawing the report, so that peers do not take the balance for an orphan.
                let is_cleared = !has_balance && report.balance.amount != TenantUsage::default();
                is_cleared
                    || report.balance.amount.affects_buckets()
                    || report.rates != rates
                    || report.configured != self.configured
            }
            None => is_needed,
        };

        if self.is_changed || (is_needed && is_repeat_due) {
            self.write_usage(writer);
        } else if !is_needed && self.repeat_at.is_none() && self.published_usage.take().is_some() {
            writer
                .registers
                .set(Topic::Account(writer.account_id), None);
        }
    }

    fn write_usage(&mut self, writer: Writer<'_>) {
        let version = match self.published_usage {
            Some(report) if !self.is_changed => report.balance.version,
            Some(_) | None => writer.version,
        };
        let report = UsageReport {
            balance: Balance {
                owner: writer.process,
                version,
                amount: self.ledger.own(),
            },
            in_flight: self.in_flight,
            rates: self.rates(),
            configured: self.configured,
        };

        writer
            .registers
            .set(Topic::Account(writer.account_id), Some(encode(&report)));
        self.published_usage = Some(report);
        if std::mem::take(&mut self.is_changed) {
            self.schedule_repeat();
        }
    }

    fn review_relays(&mut self, writer: Writer<'_>, is_repeat_due: bool) {
        let topic = Topic::RelayedUsage(writer.account_id);
        let relays = self.review_copies(writer.process);
        if relays.is_empty() {
            if self.published_relays.take().is_some() {
                writer.registers.set(topic, None);
            }
            return;
        }

        let report = RelayReport {
            writer: writer.process,
            rates: self.rates(),
            relays,
        };
        let is_changed = self
            .published_relays
            .as_ref()
            .is_none_or(|published| published.affects_buckets() || !report.is_repeat_of(published));

        if is_changed {
            self.schedule_repeat();
        }
        if is_changed || is_repeat_due {
            writer.registers.set(topic, Some(encode(&report)));
            self.published_relays = Some(report);
        }
    }

    /// Removes the copies that no longer matter, and returns those that this gateway must relay.
    fn review_copies(&mut self, local: ProcessId) -> Vec<Relay> {
        let reporting_owners = self.peers.reporting_owners();
        let mut relays = Vec::new();

        for copy in self.ledger.copies() {
            let balance = copy.balance;
            if self.corrections.contains_key(&balance.owner) {
                relays.push(Relay {
                    balance,
                    reason: RelayReason::Correction,
                });
                continue;
            }
            if reporting_owners.contains(&balance.owner) || self.is_left_to_peer(balance, local) {
                continue;
            }

            if !balance.amount.is_negligible(self.rates()) {
                relays.push(Relay {
                    balance,
                    reason: RelayReason::Orphan,
                });
            } else if copy.received_at + TOMBSTONE_LIFETIME <= self.ledger.now() {
                self.ledger.remove(balance.owner);
            }
        }

        relays.truncate(RELAYS_MAX);
        relays
    }

    /// Returns whether a peer relays the balance, and either was first or has a lower ID than this gateway.
    fn is_left_to_peer(&self, balance: Balance, local: ProcessId) -> bool {
        let is_relaying = self.is_relaying(balance.owner);
        self.peers
            .relayers(balance)
            .any(|relayer| !is_relaying || relayer < local)
    }

    fn is_relaying(&self, owner: ProcessId) -> bool {
        self.published_relays
            .as_ref()
            .is_some_and(|report| report.version_of(owner).is_some())
    }
}

/// Returns whether the gateway that relayed a balance would learn something from the `known` copy.
fn is_outdated(relayed: Balance, known: Balance) -> bool {
    if relayed.version == known.version {
        relayed.amount.work > known.amount.work * OUTDATED_WORK_RATIO
    } else {
        relayed.version < known.version
    }
}
