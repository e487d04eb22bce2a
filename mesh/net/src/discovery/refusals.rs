//! Remembers recently refused connections, so that status reports can point out misconfigured peers.
//!
//! A refusal counts only if an authenticated peer dialled this gateway, or if this gateway dialled an address at which it
//! expects a peer. It is kept until the next dial is overdue. The list is capped (I9: memory is bounded).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use covey_mesh::input::MonoTime;
use parking_lot::Mutex;

use crate::authentication::wire_versions::WireVersions;
use crate::discovery::dial_plan::BACKOFF_MAX;
use crate::statistics::link_failure::LinkFailure;
use crate::statistics::link_snapshot::LinkSnapshot;

/// How long a refusal is remembered: the maximum dial backoff with jitter, plus time for a handshake.
const REFUSAL_TTL: Duration = Duration::from_millis(BACKOFF_MAX.as_millis() as u64 * 5 / 4 + 2_500);
/// A connection counts as accepted at this age. A peer from another cluster is only refused after it has connected.
const ACCEPTED_AFTER: Duration = Duration::from_secs(1);
const REFUSALS_MAX: usize = 128;

/// Why two gateways refuse to connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RefusalCause {
    /// Their mesh secrets differ.
    Secret,
    /// Their hash keys differ.
    HashKey,
    /// The peer only supports these wire versions, none of which this gateway supports.
    Version(WireVersions),
    /// The peer belongs to a different cluster, with this name.
    Cluster(String),
}

impl RefusalCause {
    /// Completes the sentence "The gateways refuse each other, because …".
    pub(crate) const fn reason(&self) -> &'static str {
        match self {
            Self::Secret => "their mesh secrets differ",
            Self::HashKey => "their hash keys differ",
            Self::Version(_) => "they have no wire version in common",
            Self::Cluster(_) => "their cluster names differ",
        }
    }

    /// Returns the misconfiguration that a failed handshake reveals, if any.
    pub(crate) const fn from_failure(failure: LinkFailure) -> Option<Self> {
        match failure {
            LinkFailure::Secret => Some(Self::Secret),
            // A port scanner also causes a mismatch. Real mismatches are recorded once the peer is authenticated.
            LinkFailure::Mismatch
            | LinkFailure::Resolve
            | LinkFailure::Unreachable
            | LinkFailure::TimedOut
            | LinkFailure::OwnAddress
            | LinkFailure::Duplicate
            | LinkFailure::Closed
            | LinkFailure::Protocol
            | LinkFailure::AddressReused
            | LinkFailure::Overloaded
            | LinkFailure::ReplicaIdTaken => None,
        }
    }
}

/// The time and cause of the last refusal for each peer address.
#[derive(Debug, Default)]
pub(crate) struct Refusals(Mutex<BTreeMap<SocketAddr, (MonoTime, RefusalCause)>>);

impl Refusals {
    pub(crate) fn record(&self, address: SocketAddr, cause: RefusalCause, now: MonoTime) {
        let mut refusals = self.0.lock();
        refusals.retain(|_, (at, _)| now.since(*at) < REFUSAL_TTL);
        if refusals.len() < REFUSALS_MAX || refusals.contains_key(&address) {
            refusals.insert(address, (now, cause));
        }
    }

    /// Returns the recent refusals, after forgetting those whose peer has since connected successfully.
    pub(crate) fn current(
        &self,
        links: &[LinkSnapshot],
        now: MonoTime,
    ) -> Vec<(SocketAddr, RefusalCause)> {
        let mut refusals = self.0.lock();
        refusals.retain(|address, (refused_at, _)| {
            let age = now.since(*refused_at);
            let has_reconnected = links
                .iter()
                .any(|link| link.address == *address && (ACCEPTED_AFTER..age).contains(&link.age));
            age < REFUSAL_TTL && !has_reconnected
        });

        refusals
            .iter()
            .map(|(address, (_, cause))| (*address, cause.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonoTime {
        MonoTime { us: ms * 1_000 }
    }

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    #[test]
    fn a_refusal_lasts_until_the_next_dial_and_ends_with_an_accepted_link() {
        let refusals = Refusals::default();
        let link = |age| LinkSnapshot {
            name: "two".to_owned(),
            replica_id: String::new(),
            address: address(1),
            rtt: Duration::ZERO,
            queued_bytes: 0,
            age,
        };
        let count = |links: &[LinkSnapshot], ms| refusals.current(links, at(ms)).len();
        refusals.record(address(1), RefusalCause::Secret, at(0));
        assert_eq!(
            count(&[link(Duration::from_secs(60))], 2_000),
            1,
            "an earlier process"
        );
        assert_eq!(
            count(&[link(Duration::from_millis(5))], 3_000),
            1,
            "it can still be refused"
        );
        assert_eq!(
            count(&[], BACKOFF_MAX.as_millis() as u64 * 5 / 4 + 1_000),
            1
        );
        assert_eq!(count(&[], REFUSAL_TTL.as_millis() as u64), 0);
        refusals.record(address(1), RefusalCause::Secret, at(10_000));
        assert_eq!(count(&[link(ACCEPTED_AFTER)], 12_000), 0);
    }

    #[test]
    fn scanners_are_no_refusals_and_strangers_cause_a_bounded_number() {
        assert_eq!(RefusalCause::from_failure(LinkFailure::Protocol), None);
        assert_eq!(RefusalCause::from_failure(LinkFailure::Mismatch), None);
        let refusals = Refusals::default();
        for port in 0..1_000 {
            refusals.record(address(port), RefusalCause::Secret, at(0));
        }
        assert_eq!(refusals.current(&[], at(1)).len(), REFUSALS_MAX);
    }
}
