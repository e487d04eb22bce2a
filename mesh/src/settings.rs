//! Settings of the driver. They are plain values, so crates without I/O can hold them.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Addresses and secret of a mesh member.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetConfig {
    /// UDP address to bind. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Address that peers dial. The default is the bound address, which must not be a wildcard then. Port 0 stands for
    /// the bound port.
    pub advertise: Option<SocketAddr>,
    /// Peers to dial: `host:port` or `address:port`. Names are resolved again before each dial.
    pub seeds: Vec<String>,
    /// Shared secret of the mesh, at least `covey_mesh_net::SECRET_BYTES_MIN` random bytes. Every process
    /// that has it can join.
    pub secret: Arc<[u8]>,
    /// Secrets that peers can present instead of `secret`, during a rotation. `Mesh::set_secrets`
    /// replaces both while the mesh runs.
    pub accepted_secrets: Vec<Arc<[u8]>>,
}

impl NetConfig {
    /// Creates the settings of a member that peers reach at `listen`.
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
}
