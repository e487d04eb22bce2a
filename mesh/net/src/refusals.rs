//! [`Refusals`]: the gateways that have recently refused this one, or were refused by it.
//!
//! Both sides record each refused attempt, and keep it until the next one is overdue. Upholds I9: strangers cannot make
//! the list grow.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use covey_mesh::input::MonoTime;
use parking_lot::Mutex;

use crate::dial_plan::BACKOFF_MS_MAX;
use crate::metrics::{LinkFailure, LinkSnapshot};
use crate::wire_versions::WireVersions;

/// Time for which a refusal is kept: the longest pause between two dials with its jitter, and time for a handshake.
const KEPT_MS: u64 = BACKOFF_MS_MAX * 5 / 4 + 2_500;
/// Age at which a link counts as accepted. A gateway of another cluster is refused one round trip after its link is up.
const ACCEPTED_MS: u64 = 1_000;
const REFUSALS_MAX: usize = 128;

/// The reason for which two gateways refuse each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RefusalCause {
    /// Their mesh secrets differ.
    Secret,
    /// A certificate is expired or not valid yet, so one of their dates is wrong.
    Clock,
    /// Their hash keys differ.
    HashKey,
    /// The peer has these wire versions, and this gateway has none of them.
    Version(WireVersions),
    /// The peer has this other cluster name.
    Cluster(String),
}

impl RefusalCause {
    /// Returns the cause that a failed handshake shows, if any. The causes of a mismatch need the peer's certificate.
    pub(crate) const fn of(why: LinkFailure) -> Option<Self> {
        match why {
            LinkFailure::Secret => Some(Self::Secret),
            LinkFailure::Clock => Some(Self::Clock),
            // The QUIC client of a port scanner also has no protocol in common with a gateway.
            LinkFailure::Mismatch
            | LinkFailure::Resolve
            | LinkFailure::Unreachable
            | LinkFailure::TimedOut
            | LinkFailure::OwnAddress
            | LinkFailure::Duplicate
            | LinkFailure::Closed
            | LinkFailure::Protocol
            | LinkFailure::Overloaded
            | LinkFailure::ReplicaIdTaken => None,
        }
    }
}

/// The time and cause of the last refusal, by the address of the peer.
#[derive(Debug, Default)]
pub(crate) struct Refusals(Mutex<BTreeMap<SocketAddr, (MonoTime, RefusalCause)>>);

impl Refusals {
    pub(crate) fn record(&self, address: SocketAddr, cause: RefusalCause, now: MonoTime) {
        let mut all = self.0.lock();
        all.retain(|_, (at, _)| now.since_ms(*at) < KEPT_MS);
        if all.len() < REFUSALS_MAX || all.contains_key(&address) {
            all.insert(address, (now, cause));
        }
    }

    /// Returns the recent refusals, without those of peers that were accepted afterwards.
    pub(crate) fn current(
        &self,
        links: &[LinkSnapshot],
        now: MonoTime,
    ) -> Vec<(SocketAddr, RefusalCause)> {
        let mut all = self.0.lock();
        all.retain(|address, (at, _)| {
            let age_ms = now.since_ms(*at);
            let is_later = |link: &LinkSnapshot| {
                link.address == *address && (ACCEPTED_MS..age_ms).contains(&link.up_ms)
            };
            age_ms < KEPT_MS && !links.iter().any(is_later)
        });
        all.iter()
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
        let link = |up_ms| LinkSnapshot {
            name: "two".to_owned(),
            replica_id: String::new(),
            address: address(1),
            rtt_us: 0,
            packets_lost: 0,
            congestion_window_bytes: 0,
            queued_bytes: 0,
            up_ms,
        };
        let count = |links: &[LinkSnapshot], ms| refusals.current(links, at(ms)).len();
        refusals.record(address(1), RefusalCause::Secret, at(0));
        assert_eq!(count(&[link(60_000)], 2_000), 1, "an earlier process");
        assert_eq!(count(&[link(5)], 3_000), 1, "it can still be refused");
        assert_eq!(count(&[], BACKOFF_MS_MAX * 5 / 4 + 1_000), 1);
        assert_eq!(count(&[], KEPT_MS), 0);
        refusals.record(address(1), RefusalCause::Secret, at(10_000));
        assert_eq!(count(&[link(ACCEPTED_MS)], 12_000), 0);
    }

    #[test]
    fn scanners_are_no_refusals_and_strangers_cause_a_bounded_number() {
        assert_eq!(RefusalCause::of(LinkFailure::Protocol), None);
        assert_eq!(RefusalCause::of(LinkFailure::Mismatch), None);
        let refusals = Refusals::default();
        for port in 0..1_000 {
            refusals.record(address(port), RefusalCause::Secret, at(0));
        }
        assert_eq!(refusals.current(&[], at(1)).len(), REFUSALS_MAX);
    }
}
