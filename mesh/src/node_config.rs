//! The identity and protocol settings that a node is created with.

use std::time::Duration;

use covey_crdt::id::{GatewayName, ZoneName};
use covey_crdt::keyspace::HashKeyId;

/// A node's configuration.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The gateway's name.
    pub name: GatewayName,
    /// The cluster name. Gateways refuse peers from other clusters.
    pub cluster: String,
    /// The gateway's zone. A node prefers to bootstrap from a peer in its own zone.
    pub zone: Option<ZoneName>,
    /// Identifies the key used to hash blocks.
    pub key_id: HashKeyId,
    /// Block size for text prompts, in bytes. Gateways with different block sizes cannot use each other's text
    /// coverage.
    pub block_bytes: u32,
    /// How long a placement lasts without being reused.
    pub placement_ttl: Duration,
    /// Whether the node should wait for peers at startup. If not, it is ready immediately.
    pub expect_peers: bool,
}

impl NodeConfig {
    /// Returns the configuration for a standalone node, with 256-byte blocks and a placement TTL of one hour.
    #[must_use]
    pub fn new(name: GatewayName) -> Self {
        Self {
            name,
            cluster: "covey".to_owned(),
            zone: None,
            key_id: HashKeyId(0),
            block_bytes: 256,
            placement_ttl: Duration::from_hours(1),
            expect_peers: false,
        }
    }
}
