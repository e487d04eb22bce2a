//! [`PeerReports`] holds the registers that peers currently publish for one account.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::ReplicaId;

use super::report::{Balance, ProcessId, RelayReport, UsageReport};
use super::usage::Rates;

/// The latest reports of each live peer, as they arrived.
#[derive(Debug, Default)]
pub(super) struct PeerReports {
    pub(super) usage: BTreeMap<ReplicaId, UsageReport>,
    pub(super) relays: BTreeMap<ReplicaId, RelayReport>,
    /// Peers that became unreachable, but whose registers the mesh has not withdrawn yet.
    silent: BTreeSet<ReplicaId>,
}

impl PeerReports {
    pub(super) fn is_empty(&self) -> bool {
        self.usage.is_empty() && self.relays.is_empty()
    }

    /// Records which peers are reachable.
    pub(super) fn set_reachable(&mut self, reachable: &BTreeSet<ReplicaId>) {
        let writers = self.usage.keys().chain(self.relays.keys());
        self.silent = writers
            .filter(|peer| !reachable.contains(peer))
            .copied()
            .collect();
    }

    /// Returns the limits in the settings of the peers that have applied them recently.
    pub(super) fn configured_rates(&self) -> impl Iterator<Item = Rates> {
        self.usage.values().filter_map(|report| report.configured)
    }

    /// Returns the limits in effect at the peers.
    pub(super) fn rates(&self) -> impl Iterator<Item = Rates> {
        let relayed = self.relays.values().map(|report| report.rates);
        self.usage
            .values()
            .map(|report| report.rates)
            .chain(relayed)
    }

    /// Returns the reachable gateways that publish their own balance.
    pub(super) fn reporting_owners(&self) -> BTreeSet<ProcessId> {
        self.usage
            .iter()
            .filter(|(peer, _)| !self.silent.contains(peer))
            .map(|(_, report)| report.balance.owner)
            .collect()
    }

    /// Returns the reachable gateways that relay this version of a balance, or a newer one.
    pub(super) fn relayers(&self, balance: Balance) -> impl Iterator<Item = ProcessId> {
        self.relays
            .iter()
            .filter(|(peer, _)| !self.silent.contains(peer))
            .filter(move |(_, report)| report.version_of(balance.owner) >= Some(balance.version))
            .map(|(_, report)| report.writer)
    }
}
