//! Settings for the network driver. These are plain values, so crates that do no I/O can hold them.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// A mesh member's addresses and secrets.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetConfig {
    /// UDP address to bind. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The address that peers should dial. Defaults to the bound address, which in that case must not be a wildcard.
    /// Port 0 means the bound port.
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
