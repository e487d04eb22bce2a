//! [`OwnAddress`]: the address that this gateway advertises, and the addresses that it recognizes as its own.
//!
//! A gateway that listens on a wildcard advertises the local address of its route to a seed. If the seeds reveal none,
//! it uses the route to the first peer that connects. A loopback address is advertised only until a remote host is
//! involved. This matters on Debian, for example, where a host's own name resolves to 127.0.1.1.

use std::net::SocketAddr;

use covey_mesh::net_config::Advertise;
use parking_lot::Mutex;
use tracing::info;

use crate::platform::Platform;

/// The gateway's own addresses. They outlive its replica IDs.
#[derive(Debug)]
pub(crate) struct OwnAddress {
    pub(crate) bound: SocketAddr,
    /// The `host:port` to resolve and advertise, if a host name is configured.
    pub(crate) host_name: Option<String>,
    /// The configured address, or the one that [`Self::host_name`] last resolved to.
    configured: Mutex<Option<SocketAddr>>,
    /// The local address from which this gateway reaches its peers.
    routed: Mutex<Option<SocketAddr>>,
}

impl OwnAddress {
    pub(crate) fn new(bound: SocketAddr, advertise: Option<&Advertise>) -> Self {
        let mut host_name = None;
        let mut configured = None;
        if let Some(advertise) = advertise {
            let port = advertise.port().unwrap_or(bound.port());
            match advertise.ip() {
                Some(ip) => configured = Some(SocketAddr::new(ip.to_canonical(), port)),
                None => host_name = Some(format!("{}:{port}", advertise.host())),
            }
        }

        let is_wildcard = bound.ip().is_unspecified();
        Self {
            bound,
            host_name,
            configured: Mutex::new(configured),
            routed: Mutex::new((!is_wildcard).then_some(bound)),
        }
    }

    /// Returns the address that peers should dial, or `None` until a lookup or a connection has revealed it.
    pub(crate) fn advertised(&self) -> Option<SocketAddr> {
        let configured = *self.configured.lock();
        let routed = *self.routed.lock();
        let candidates = configured.into_iter().chain(routed);
        candidates.min_by_key(|address| address.ip().is_loopback())
    }

    /// Records what [`Self::host_name`] resolves to. Among several addresses, one of this host's own is preferred.
    pub(crate) fn on_host_name_resolved(&self, platform: &dyn Platform, addresses: &[SocketAddr]) {
        let usable = addresses.iter().filter(|address| self.can_reach(**address));
        let best = usable.min_by_key(|address| {
            let ip = address.ip();
            (ip.is_loopback(), !platform.is_local(ip), ip)
        });

        if let Some(best) = best {
            *self.configured.lock() = Some(*best);
        }
    }

    /// Learns the local address from the route to one of `peers`. The first routable address is kept for as long as the
    /// host has it.
    pub(crate) fn learn_route(&self, platform: &dyn Platform, peers: &[SocketAddr]) {
        if !self.bound.ip().is_unspecified() {
            return;
        }
        let mut routed = self.routed.lock();
        if routed.is_some_and(|known| !known.ip().is_loopback() && platform.is_local(known.ip())) {
            return;
        }

        // If the seeds list one of this host's addresses, peers already dial that one.
        let usable = peers.iter().filter(|peer| self.can_reach(**peer));
        let listed = usable
            .clone()
            .map(SocketAddr::ip)
            .filter(|ip| platform.is_local(*ip));
        let sources = usable.filter_map(|peer| platform.source_address(*peer));
        let Some(ip) = listed.chain(sources).min_by_key(|ip| ip.is_loopback()) else {
            return;
        };

        let address = SocketAddr::new(ip, self.bound.port());
        if routed.replace(address) != Some(address) {
            info!(%address, "found this gateway's local address");
        }
    }

    /// Returns whether `address` certainly belongs to this gateway, so that dialling it is pointless.
    pub(crate) fn is_own(&self, platform: &dyn Platform, address: SocketAddr) -> bool {
        if address == self.bound {
            return true;
        }

        // A name such as `localhost` also resolves to this host's address in the other IP version.
        let includes_all_local = self.bound.ip().is_unspecified() || !self.can_reach(address);
        includes_all_local && address.port() == self.bound.port() && platform.is_local(address.ip())
    }

    /// Returns whether the socket supports the IP version of `address`. The IPv6 wildcard supports both.
    fn can_reach(&self, address: SocketAddr) -> bool {
        let is_dual_stack = self.bound.is_ipv6() && self.bound.ip().is_unspecified();
        is_dual_stack || self.bound.is_ipv4() == address.is_ipv4()
    }
}
