//! The settings for starting a mesh member.
//!
//! Start at [`MeshConfig`]. [`start_error`] lists what can be wrong with the settings.

pub(crate) mod limits;
pub(crate) mod start_error;

use std::time::Duration;

use covey_mesh::host::MakeHost;
pub use covey_mesh::net_config::{Advertise, NetConfig, StateConfig};
use covey_mesh::node::NodeConfig;

/// Configuration of a mesh member.
#[derive(Clone)]
pub struct MeshConfig {
    /// Settings for the protocol state machine.
    pub node: NodeConfig,
    /// Network settings. With `None`, the gateway runs standalone and has no peers.
    pub net: Option<NetConfig>,
    /// Where to save the replica for warm restarts. `None` disables saving.
    pub state: Option<StateConfig>,
    /// Creates the host, which is the application code that consumes the node's outputs on the mesh thread.
    pub make_host: MakeHost,
    /// How long the mesh thread may go without finishing a loop iteration before the watchdog replaces it.
    pub stall_after: Duration,
}

impl MeshConfig {
    /// The default for [`Self::stall_after`].
    pub const STALL_AFTER: Duration = Duration::from_secs(2);

    /// Creates a configuration that uses the default stall timeout and does not save the replica.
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
