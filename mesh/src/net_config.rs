//! [`NetConfig`] and [`StateConfig`]: the settings of the driver in `covey-mesh-net`. The protocol never reads them.
//!
//! They are defined here so that the router's configuration can hold them without depending on tokio and quinn.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// The UDP port of a mesh member, unless another one is given.
pub const MESH_PORT_DEFAULT: u16 = 7080;

/// A mesh member's addresses and secrets.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetConfig {
    /// UDP address to bind. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The address that peers should dial. Defaults to the bound address or, if that is a wildcard, to the local
    /// address of the route to a seed.
    pub advertise: Option<Advertise>,
    /// Peers to dial, in the syntax of [`Seed::parse_list`]. Names are resolved again before each dial.
    pub seeds: Vec<String>,
    /// Shared secret of the mesh, at least `covey_mesh_net::SECRET_BYTES_MIN` random bytes. Every process
    /// that has it can join.
    pub secret: Arc<[u8]>,
    /// Secrets that peers can present instead of `secret`, during a rotation. `Mesh::set_secrets`
    /// replaces both while the mesh runs.
    pub accepted_secrets: Vec<Arc<[u8]>>,
}

impl NetConfig {
    /// Creates settings for a member that peers can reach at `listen`.
    #[must_use]
    pub const fn new(listen: SocketAddr, seeds: Vec<String>, secret: Arc<[u8]>) -> Self {
        Self {
            listen,
            advertise: None,
            seeds,
            secret,
            accepted_secrets: Vec::new(),
        }
    }
}

impl std::fmt::Debug for NetConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NetConfig")
            .field("listen", &self.listen)
            .field("advertise", &self.advertise)
            .field("seeds", &self.seeds)
            .finish_non_exhaustive()
    }
}

/// An address at which a gateway looks for the mesh. It is displayed as `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seed {
    host: String,
    port: u16,
}

impl Seed {
    /// Parses seeds without a DNS lookup. Each entry is a comma-separated list of `HOST` or `HOST:PORT`.
    ///
    /// The port defaults to [`MESH_PORT_DEFAULT`], and an IPv6 address needs brackets only before a port. White space
    /// around a seed is ignored, and so are empty and repeated seeds.
    ///
    /// # Errors
    /// [`InvalidSeed`] for the first seed that other gateways could not dial.
    pub fn parse_list(entries: &[impl AsRef<str>]) -> Result<Vec<Self>, InvalidSeed> {
        let texts = entries.iter().flat_map(|entry| entry.as_ref().split(','));

        let mut seeds = Vec::new();
        for text in texts.map(str::trim).filter(|text| !text.is_empty()) {
            let (host, port) = split_address(text).map_err(|problem| InvalidSeed {
                text: text.to_owned(),
                problem,
            })?;
            let seed = Self {
                host: host.to_owned(),
                port: port.unwrap_or(MESH_PORT_DEFAULT),
            };
            if !seeds.contains(&seed) {
                seeds.push(seed);
            }
        }
        Ok(seeds)
    }

    /// Returns the host, without the brackets of an IPv6 address.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the host's IP address, or `None` if the host is a name.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Returns the UDP port.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }
}

impl std::fmt::Display for Seed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.ip() {
            Some(ip) => write!(f, "{}", SocketAddr::new(ip, self.port)),
            None => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

/// A seed that cannot be dialled. The operator must correct it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid seed {text:?}: {problem}")]
pub struct InvalidSeed {
    text: String,
    problem: InvalidAddress,
}

/// An address to advertise, parsed from `HOST` or `HOST:PORT`. The host is a name or an IP address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advertise {
    host: String,
    port: Option<u16>,
}

impl Advertise {
    /// Returns the host, without the brackets of an IPv6 address.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the host's IP address, or `None` if the host is a name.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Returns the port, or `None` to advertise the bound port.
    #[must_use]
    pub const fn port(&self) -> Option<u16> {
        self.port
    }
}

impl FromStr for Advertise {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let (host, port) = split_address(text)?;
        Ok(Self {
            host: host.to_owned(),
            port,
        })
    }
}

/// Why other gateways could not dial an address. The operator must correct the setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidAddress {
    /// The text does not parse.
    #[error("expected HOST or HOST:PORT, such as covey.internal, 10.0.0.1:7080 or [fd00::1]:7080")]
    Malformed,
    /// The host is `0.0.0.0` or `::`.
    #[error(
        "gateways cannot connect to a wildcard address; use the name or address with which they reach this host"
    )]
    Wildcard,
}

/// Splits `HOST`, `HOST:PORT` or `[IPV6]:PORT` into the unbracketed host and the port, without a DNS lookup.
///
/// # Errors
/// [`InvalidAddress`] if the text has another form, the port is 0, or the host is a wildcard.
fn split_address(text: &str) -> Result<(&str, Option<u16>), InvalidAddress> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => {
            let port = port.parse().ok().filter(|port| *port != 0);
            (host, Some(port.ok_or(InvalidAddress::Malformed)?))
        }
        _ => (text, None),
    };

    let unbracketed = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let is_name_or_ipv4 = !host.is_empty() && host.bytes().all(is_name_byte);
    if !is_name_or_ipv4 && unbracketed.parse::<Ipv6Addr>().is_err() {
        return Err(InvalidAddress::Malformed);
    }
    if unbracketed
        .parse()
        .is_ok_and(|ip: IpAddr| ip.is_unspecified())
    {
        return Err(InvalidAddress::Wildcard);
    }
    Ok((unbracketed, port))
}

/// Where and how often a member saves its replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateConfig {
    /// The directory for the state file. Created if it does not exist.
    pub dir: PathBuf,
    /// Time from the start of one save to the start of the next.
    pub interval: Duration,
}

impl StateConfig {
    /// The default [`Self::interval`].
    pub const INTERVAL: Duration = Duration::from_secs(30);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_lists_of_hosts_with_a_default_port() {
        let entries = [
            "a, 10.0.0.1:1,",
            "fd00::1,[fd00::2],[fd00::3]:1",
            "",
            "a:7080",
        ];
        let seeds = Seed::parse_list(&entries).expect("valid");
        assert_eq!(
            Vec::from_iter(seeds.iter().map(Seed::to_string)),
            [
                "a:7080",
                "10.0.0.1:1",
                "[fd00::1]:7080",
                "[fd00::2]:7080",
                "[fd00::3]:1"
            ]
        );

        let error = Seed::parse_list(&["a,b c"]).expect_err("invalid");
        assert!(error.to_string().starts_with("invalid seed \"b c\""));
    }

    #[test]
    fn an_address_is_a_host_with_an_optional_port() {
        for (text, host, port) in [
            ("10.0.0.1:7946", "10.0.0.1", Some(7946)),
            ("10.0.0.1", "10.0.0.1", None),
            ("[::1]:7946", "::1", Some(7946)),
            ("[fd00::1]", "fd00::1", None),
            ("fd00::1", "fd00::1", None),
            ("covey.ns.svc:1", "covey.ns.svc", Some(1)),
            ("covey", "covey", None),
        ] {
            assert_eq!(split_address(text), Ok((host, port)));
        }
        for text in [
            "",
            "host:",
            ":1",
            "host:0",
            "http://h:1",
            "h:70000",
            "[h]:1",
            "a;b",
            "a\tb",
            "\"a\"",
        ] {
            assert_eq!(
                split_address(text),
                Err(InvalidAddress::Malformed),
                "{text}"
            );
        }
        for text in ["0.0.0.0", "0.0.0.0:1", "::", "[::]:1"] {
            assert_eq!(split_address(text), Err(InvalidAddress::Wildcard), "{text}");
        }
    }
}
