//! The address of a worker in the form that Envoy needs.

use std::net::{IpAddr, SocketAddr};

use url::{Host, Url};

/// Returns the address of a worker, or `None` if its URL has a host name or a path: Envoy needs an address.
pub(crate) fn endpoint(url: &str) -> Option<SocketAddr> {
    // Each request calls this for several workers, and parsing a URL allocates.
    if let Some(address) = url
        .strip_prefix("http://")
        .and_then(|address| address.parse().ok())
    {
        return Some(address);
    }
    let url = Url::parse(url).ok().filter(|url| url.path() == "/")?;
    let ip = match url.host()? {
        Host::Ipv4(ip) => IpAddr::V4(ip),
        Host::Ipv6(ip) => IpAddr::V6(ip),
        Host::Domain(_) => return None,
    };
    Some(SocketAddr::new(ip, url.port_or_known_default()?))
}
