//! Validates the `[mesh]` table, which connects this gateway to its peers.
//!
//! A secret file enables mesh mode. *Seeds* are the peers that a gateway contacts first in order to join.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use covey::MeshSettings as Mesh;
use covey_crdt::id::GatewayName;
use covey_mesh::net_config::{MESH_PORT_DEFAULT, Seed};
use covey_mesh_net::{Advertise, SecretFile};
use covey_router::is_localhost;
use serde::Deserialize;

use super::error::ConfigError;

/// The `[mesh]` table.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MeshSettings {
    /// Name of this gateway, unique in the mesh. Default: the host's name.
    pub name: Option<String>,
    /// UDP address for the other gateways. Default: all interfaces if a peer is on another host, and loopback otherwise.
    pub listen: Option<SocketAddr>,
    /// The `HOST` or `HOST:PORT` that peers use to reach this gateway. Default: found automatically.
    pub advertise: Option<String>,
    /// Addresses of other gateways.
    pub seeds: Vec<String>,
    /// File with the secret and the hash key that all gateways of the mesh share.
    pub secret_file: Option<PathBuf>,
    /// Name of the mesh.
    pub cluster: String,
}

impl Default for MeshSettings {
    fn default() -> Self {
        Self {
            name: None,
            listen: None,
            advertise: None,
            seeds: Vec::new(),
            secret_file: None,
            cluster: "covey".to_owned(),
        }
    }
}

/// Validates the mesh settings and loads the secret file. Also returns whether any peer may be on another host.
///
/// # Errors
/// [`ConfigError`] if a setting is wrong, or a file cannot be used.
pub(super) fn parse(settings: &MeshSettings) -> Result<(Mesh, bool), ConfigError> {
    let mut mesh = Mesh::default();
    mesh.name = name(settings)?;
    mesh.cluster.clone_from(&settings.cluster);

    let seeds =
        Seed::parse_list(&settings.seeds).map_err(|error| ConfigError::new("mesh.seeds", error))?;
    let Some(path) = &settings.secret_file else {
        if !seeds.is_empty() {
            let problem = "mesh mode needs the secret file that all gateways share; copy mesh.secret from another gateway, or create a new mesh with `covey init`";
            return Err(ConfigError::new("mesh.secret_file", problem));
        }
        return Ok((mesh, false));
    };

    GatewayName::new(&mesh.cluster).map_err(|error| ConfigError::new("mesh.cluster", error))?;
    let secret_file = read_secret_file(path)?;
    let advertise = settings.advertise.as_deref().map(advertise).transpose()?;

    let has_remote_seed = seeds.iter().any(|seed| is_remote(seed.host()));
    let is_advertised_remotely = match &advertise {
        Some(advertise) => is_remote(advertise.host()),
        None => settings
            .listen
            .is_some_and(|listen| !listen.ip().is_loopback()),
    };
    let has_remote_peers = has_remote_seed || is_advertised_remotely;

    let default_ip = if has_remote_peers {
        wildcard(&seeds)
    } else {
        loopback(&seeds)
    };
    let listen = settings
        .listen
        .unwrap_or(SocketAddr::new(default_ip, MESH_PORT_DEFAULT));

    let mut net = secret_file.net_config(listen, seeds.iter().map(Seed::to_string).collect());
    net.advertise = advertise;
    mesh.hash_key = secret_file.hash_key();
    mesh.net = Some(net);
    Ok((mesh, has_remote_peers))
}

/// Reads the file that `mesh.secret_file` names.
pub(crate) fn read_secret_file(path: &Path) -> Result<SecretFile, ConfigError> {
    SecretFile::read(path).map_err(|error| ConfigError::new("mesh.secret_file", error))
}

/// Returns the gateway's name, which defaults to the host name.
fn name(settings: &MeshSettings) -> Result<GatewayName, ConfigError> {
    let name = settings.name.clone().unwrap_or_else(host_name);
    GatewayName::new(&name)
        .map_err(|error| ConfigError::new("mesh.name", format!("{name:?}: {error}")))
}

fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

fn advertise(text: &str) -> Result<Advertise, ConfigError> {
    text.parse()
        .map_err(|error| ConfigError::new("mesh.advertise", format!("{text:?}: {error}")))
}

/// Returns whether a host name or IP address does not refer to the loopback interface.
pub(crate) fn is_remote(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(ip) => !ip.is_loopback(),
        Err(_) => !is_localhost(host),
    }
}

/// Returns the wildcard on which a gateway can reach all the seeds. A name may resolve to either IP version, and the
/// IPv6 wildcard supports both.
pub(crate) fn wildcard(seeds: &[Seed]) -> IpAddr {
    let is_ipv4 = |seed: &Seed| seed.ip().is_some_and(|ip| ip.is_ipv4());
    if !seeds.is_empty() && seeds.iter().all(is_ipv4) {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    }
}

/// Returns the loopback address in the IP version of the first seed.
fn loopback(seeds: &[Seed]) -> IpAddr {
    match seeds.first().and_then(Seed::ip) {
        Some(IpAddr::V6(_)) => Ipv6Addr::LOCALHOST.into(),
        _ => Ipv4Addr::LOCALHOST.into(),
    }
}

/// Returns the line of `--check` that says whether mesh mode is on.
pub(super) fn summary(mesh: &Mesh) -> String {
    let Some(net) = &mesh.net else {
        return "  mesh mode: off".to_owned();
    };

    let seeds = match &net.seeds[..] {
        [] => "without seeds".to_owned(),
        seeds => format!("with the seeds {}", seeds.join(", ")),
    };
    format!(
        "  mesh mode: on, as {} on udp {}, {seeds}",
        mesh.name, net.listen
    )
}
