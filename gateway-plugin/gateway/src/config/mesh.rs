//! Validates the `[mesh]` table, which connects this gateway to its peers.
//!
//! The mesh is enabled by a shared secret. *Seeds* are the peers that a gateway contacts first in order to join.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use covey::MeshSettings as Mesh;
use covey_crdt::id::GatewayName;
use covey_mesh_net::NetConfig;
use covey_router::is_localhost;
use serde::Deserialize;

use super::error::ConfigError;
use super::secret_files::SecretFiles;

/// The `[mesh]` table.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MeshSettings {
    /// Name of this gateway, unique in the mesh. Default: the host's name.
    pub name: Option<String>,
    /// UDP address for the other gateways.
    pub listen: SocketAddr,
    /// The address that peers use to reach this gateway. Default: `listen`.
    pub advertise: Option<SocketAddr>,
    /// Addresses of other gateways.
    pub seeds: Vec<String>,
    /// File with the secret that all gateways of the mesh share.
    pub secret_file: Option<PathBuf>,
    /// Files with secrets that other gateways can present instead, during a rotation.
    pub accepted_secret_files: Vec<PathBuf>,
    /// Name of the mesh.
    pub cluster: String,
    /// File with the key for hashing prompt blocks. Default: derived from the secret.
    pub hash_key_file: Option<PathBuf>,
}

impl Default for MeshSettings {
    fn default() -> Self {
        Self {
            name: None,
            listen: SocketAddr::from(([127, 0, 0, 1], 7080)),
            advertise: None,
            seeds: Vec::new(),
            secret_file: None,
            accepted_secret_files: Vec::new(),
            cluster: "covey".to_owned(),
            hash_key_file: None,
        }
    }
}

/// Validates the mesh settings and loads the secrets. Also returns whether any peer may be on another host.
///
/// # Errors
/// [`ConfigError`] if a setting is wrong, or a file cannot be used.
pub(super) fn parse(settings: &MeshSettings) -> Result<(Mesh, bool), ConfigError> {
    let mut mesh = Mesh::default();
    mesh.name = name(settings)?;
    mesh.cluster.clone_from(&settings.cluster);

    let Some(files) = secret_files(settings) else {
        if !settings.seeds.is_empty() {
            let problem = "a mesh needs a secret that all gateways share; copy mesh.secret from another gateway, or create a new mesh with `covey init DIR`";
            return Err(ConfigError::new("mesh.secret_file", problem));
        }
        return Ok((mesh, false));
    };

    GatewayName::new(&mesh.cluster).map_err(|error| ConfigError::new("mesh.cluster", error))?;
    let keys = files.read()?;
    if let Some(seed) = settings
        .seeds
        .iter()
        .find(|seed| split_seed(seed).is_none())
    {
        return Err(ConfigError::new(
            "mesh.seeds",
            format!("{seed:?} is not an address; expected HOST:PORT"),
        ));
    }

    let advertised = advertised(settings)?;
    let has_remote_peers =
        !advertised.ip().is_loopback() || settings.seeds.iter().any(|seed| is_remote(seed));

    let mut net = NetConfig::new(settings.listen, settings.seeds.clone(), keys.secret);
    net.advertise = settings.advertise;
    net.accepted_secrets = keys.accepted;
    mesh.hash_key = keys.hash_key;
    mesh.net = Some(net);
    Ok((mesh, has_remote_peers))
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

/// Returns the address advertised to peers, after checking that they could dial it.
fn advertised(settings: &MeshSettings) -> Result<SocketAddr, ConfigError> {
    let address = settings.advertise.unwrap_or(settings.listen);
    let lacks_port =
        settings.advertise.is_some() && address.port() == 0 && settings.listen.port() != 0;

    if address.ip().is_unspecified() || lacks_port {
        let problem = format!(
            "other gateways cannot connect to {address}; set the address that they use to reach this host"
        );
        return Err(ConfigError::new("mesh.advertise", problem));
    }
    Ok(address)
}

/// Splits `HOST:PORT` or `[IPV6]:PORT` into the unbracketed host and the port. Returns `None` if the seed is invalid.
pub(crate) fn split_seed(seed: &str) -> Option<(&str, u16)> {
    let (host, port) = seed.rsplit_once(':')?;
    let port = port.parse().ok().filter(|port| *port != 0)?;

    let ipv6 = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    let is_valid = match ipv6 {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && !host.contains([':', '/', '[', ']', '@', ' ']),
    };
    is_valid.then_some((ipv6.unwrap_or(host), port))
}

/// Returns whether a seed is valid and not a loopback address.
pub(crate) fn is_remote(seed: &str) -> bool {
    split_seed(seed).is_some_and(|(host, _)| match host.parse::<IpAddr>() {
        Ok(ip) => !ip.is_loopback(),
        Err(_) => !is_localhost(host),
    })
}

/// Returns the paths of the secret files, or `None` if the mesh is off.
pub(super) fn secret_files(settings: &MeshSettings) -> Option<SecretFiles> {
    Some(SecretFiles {
        secret: settings.secret_file.clone()?,
        accepted: settings.accepted_secret_files.clone(),
        hash_key: settings.hash_key_file.clone(),
    })
}
