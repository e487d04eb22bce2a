//! Limits log lines about a connection problem to one per minute, address and reason.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use covey_mesh::input::MonoTime;
use parking_lot::Mutex;

use crate::metrics::LinkFailure;

const INTERVAL_MS: u64 = 60_000;
/// Maximum number of log lines in one interval. Strangers can have many addresses.
const RECORDS_MAX: usize = 64;

/// Times of the last log line per address and reason.
#[derive(Debug, Default)]
pub(crate) struct Throttle(Mutex<BTreeMap<(SocketAddr, LinkFailure), MonoTime>>);

impl Throttle {
    /// Returns whether to write a log line now, and records it.
    pub(crate) fn allows(&self, address: SocketAddr, why: LinkFailure, now: MonoTime) -> bool {
        let mut logged = self.0.lock();
        if logged
            .get(&(address, why))
            .is_some_and(|last| now.since_ms(*last) < INTERVAL_MS)
        {
            return false;
        }
        if logged.len() >= RECORDS_MAX {
            logged.retain(|_, last| now.since_ms(*last) < INTERVAL_MS);
        }
        if logged.len() >= RECORDS_MAX {
            return false;
        }
        logged.insert((address, why), now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_persistent_problem_does_not_fill_the_log() {
        let throttle = Throttle::default();
        let address = "10.0.0.1:1".parse().expect("an address");
        assert!(throttle.allows(address, LinkFailure::Secret, MonoTime::from_ms(5)));
        assert!(!throttle.allows(address, LinkFailure::Secret, MonoTime::from_ms(59_999)));
        assert!(throttle.allows(address, LinkFailure::Clock, MonoTime::from_ms(59_999)));
        assert!(throttle.allows(address, LinkFailure::Secret, MonoTime::from_ms(60_005)));
    }

    #[test]
    fn many_addresses_do_not_fill_the_log() {
        let throttle = Throttle::default();
        for now in [5, 60_005].map(MonoTime::from_ms) {
            let addresses = (0..5_000_u32).map(|ip| SocketAddr::from((ip.to_be_bytes(), 0)));
            let logged =
                addresses.filter(|address| throttle.allows(*address, LinkFailure::Secret, now));
            assert_eq!(logged.count(), RECORDS_MAX);
        }
    }
}
