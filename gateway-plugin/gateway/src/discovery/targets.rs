//! [`Targets`] holds the hosts behind a DNS name, and decides which of them get requests.
//!
//! As [RFC 2782](https://www.rfc-editor.org/rfc/rfc2782) requires, a target with a higher priority number is a backup, which
//! is used only while all targets with lower numbers are unreachable. Weights are ignored, because routing already
//! balances the load among the workers in use.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use crate::config::{AddressState, Addresses};

/// The target of an SRV record, or a plain host name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    /// Lower numbers are preferred. This field comes first, so that targets are sorted by it.
    pub(super) priority: u16,
    pub(super) host: String,
    pub(super) port: u16,
}

/// The last known IP addresses of each target.
#[derive(Clone, Debug, Default)]
pub(super) struct Targets(pub(super) BTreeMap<Target, Vec<IpAddr>>);

impl Targets {
    pub(super) fn has_addresses(&self) -> bool {
        self.by_priority().next().is_some()
    }

    pub(super) fn has_backups(&self) -> bool {
        let mut priorities = self.by_priority().map(|(priority, _)| priority);
        let best = priorities.next();
        priorities.any(|priority| Some(priority) != best)
    }

    /// Returns all addresses. Those of backups that are not needed are not ready, so they only get health checks.
    pub(super) fn addresses(&self, is_down: impl Fn(SocketAddr) -> bool) -> Addresses {
        let first_reachable = self.by_priority().find(|(_, address)| !is_down(*address));
        let priority_max = first_reachable.map_or(u16::MAX, |(priority, _)| priority);

        let mut addresses = Addresses::new();
        for (priority, address) in self.by_priority() {
            addresses.entry(address).or_insert(AddressState {
                is_ready: priority <= priority_max,
                rank: None,
            });
        }
        addresses
    }

    fn by_priority(&self) -> impl Iterator<Item = (u16, SocketAddr)> {
        self.0.iter().flat_map(|(target, ips)| {
            ips.iter()
                .map(|ip| (target.priority, SocketAddr::new(*ip, target.port)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_backup_is_ready_only_while_all_better_targets_are_down() {
        let target = |(priority, port)| {
            let host = String::new();
            (
                Target {
                    priority,
                    host,
                    port,
                },
                vec![IpAddr::from([127, 0, 0, 1])],
            )
        };
        let targets = Targets(
            [(5, 1), (5, 2), (10, 3), (20, 4), (20, 1)]
                .map(target)
                .into(),
        );
        assert!(
            targets.has_backups() && !Targets([(5, 1), (5, 2)].map(target).into()).has_backups()
        );

        for (down, expected) in [
            (&[][..], &[1, 2][..]),
            (&[1, 3], &[1, 2]),
            (&[1, 2], &[1, 2, 3]),
            (&[1, 2, 3], &[1, 2, 3, 4]),
            (&[1, 2, 3, 4], &[1, 2, 3, 4]),
        ] {
            let addresses = targets.addresses(|address| down.contains(&address.port()));
            let ready = addresses.iter().filter(|(_, state)| state.is_ready);
            assert_eq!(
                Vec::from_iter(ready.map(|(address, _)| address.port())),
                expected
            );
        }
    }
}
