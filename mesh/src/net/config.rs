//! Configuration of a mesh member.
//!
//! Not here: checking it (`start`), configuration files (the gateway).

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::host::MakeHost;
use crate::node_config::NodeConfig;

/// Addresses and secret of a mesh member.
#[derive(Clone)]
pub struct NetConfig {
    /// UDP address to bind. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Address that peers dial. The default is the bound address, which must not be a wildcard then. Port 0 stands for
    /// the bound port.
    pub advertise: Option<SocketAddr>,
    /// Peers to dial: `host:port` or `address:port`. Names are resolved again before each dial.
    pub seeds: Vec<String>,
    /// Shared secret of the mesh, at least [`SECRET_BYTES_MIN`](super::SECRET_BYTES_MIN) random bytes. Every process
    /// that has it can join.
    pub secret: Arc<[u8]>,
    /// Secrets that peers can present instead of `secret`, during a rotation. [`Mesh::set_secrets`](super::Mesh::set_secrets)
    /// replaces both while the mesh runs.
    pub accepted_secrets: Vec<Arc<[u8]>>,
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

/// Where and how often a member saves its replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateConfig {
    /// Directory of the file. It is created if it is missing.
    pub dir: PathBuf,
    /// Time between the starts of two saves.
    pub interval: Duration,
}

impl StateConfig {
    /// Default of [`Self::interval`].
    pub const INTERVAL: Duration = Duration::from_secs(30);

    pub(super) fn interval_ms(&self) -> u64 {
        u32::try_from(self.interval.as_millis())
            .unwrap_or(u32::MAX)
            .into()
    }
}

/// Configuration of a mesh member.
#[derive(Clone)]
pub struct MeshConfig {
    /// Configuration of the node.
    pub node: NodeConfig,
    /// Configuration of the network. `None` turns the mesh off: the gateway is the only replica.
    pub net: Option<NetConfig>,
    /// Where the replica is saved for the next process. `None`: it is not saved.
    pub state: Option<StateConfig>,
    /// Creates the host.
    pub make_host: MakeHost,
    /// If the mesh thread does not finish a turn within this time, another thread replaces it.
    pub stall_after: Duration,
}

impl MeshConfig {
    /// Default of [`Self::stall_after`].
    pub const STALL_AFTER: Duration = Duration::from_secs(2);

    /// Creates a configuration with the default stall limit, and without a saved replica.
    #[must_use]
    pub fn new(node: NodeConfig, net: Option<NetConfig>, make_host: MakeHost) -> Self {
        Self {
            node,
            net,
            state: None,
            make_host,
            stall_after: Self::STALL_AFTER,
        }
    }
}
