//! Converts worker URLs into the socket addresses that Envoy routes to.

use std::net::{IpAddr, SocketAddr};

use url::{Host, Url};

/// Returns the socket address in a worker URL, or `None` if the URL has a host name or a path.
pub(crate) fn endpoint(url: &str) -> Option<SocketAddr> {
    // Fast path: this runs for several workers per request, and full URL parsing allocates.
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
