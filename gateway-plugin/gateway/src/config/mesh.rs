//! Validates the `[mesh]` table, which connects this gateway to its peers.
//!
//! The mesh is enabled by a shared secret. *Seeds* are the peers that a gateway contacts first in order to join.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use covey::MeshSettings as Mesh;
use covey_crdt::id::GatewayName;
use covey_mesh::net_config::split_address;
use covey_mesh_net::{Advertise, NetConfig};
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
    /// The `HOST` or `HOST:PORT` that peers use to reach this gateway. Default: found automatically.
    pub advertise: Option<String>,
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
        .find(|seed| !matches!(split_address(seed), Ok((_, Some(_)))))
    {
        return Err(ConfigError::new(
            "mesh.seeds",
            format!("{seed:?} is not an address; expected HOST:PORT"),
        ));
    }

    let is_advertised_remotely = settings
        .advertise
        .as_deref()
        .map_or(!settings.listen.ip().is_loopback(), is_remote);
    let has_remote_peers =
        is_advertised_remotely || settings.seeds.iter().any(|seed| is_remote(seed));

    let mut net = NetConfig::new(settings.listen, settings.seeds.clone(), keys.secret);
    net.advertise = settings.advertise.as_deref().map(advertise).transpose()?;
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

fn advertise(text: &str) -> Result<Advertise, ConfigError> {
    text.parse()
        .map_err(|error| ConfigError::new("mesh.advertise", format!("{text:?}: {error}")))
}

/// Returns whether an address is valid and does not refer to the loopback interface.
pub(crate) fn is_remote(address: &str) -> bool {
    split_address(address).is_ok_and(|(host, _)| match host.parse::<IpAddr>() {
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
