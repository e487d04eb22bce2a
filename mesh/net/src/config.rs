//! Configuration of a mesh member.

use std::time::Duration;

use covey_mesh::host::MakeHost;
use covey_mesh::node::NodeConfig;
pub use covey_mesh::settings::{NetConfig, StateConfig};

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
