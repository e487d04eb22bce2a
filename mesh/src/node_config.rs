//! Configuration of a node.

use covey_crdt::id::GatewayName;
use covey_crdt::keyspace::HashKeyId;

/// Configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Name of the gateway.
    pub name: GatewayName,
    /// Name of the cluster. Gateways of different clusters do not communicate.
    pub cluster: String,
    /// Id of the hash key.
    pub key_id: HashKeyId,
    /// Bytes per block for text. If gateways differ, their coverage of text does not match.
    pub block_bytes: u32,
    /// Time after which an untouched placement expires, in milliseconds.
    pub placement_ttl_ms: u64,
    /// Whether peers are expected. If not, the node is ready at once.
    pub expect_peers: bool,
}

impl NodeConfig {
    /// Returns the configuration of a node without peers, with blocks of 256 bytes and placements that last an hour.
    #[must_use]
    pub fn new(name: GatewayName) -> Self {
        Self {
            name,
            cluster: "covey".to_owned(),
            key_id: HashKeyId(0),
            block_bytes: 256,
            placement_ttl_ms: 3_600_000,
            expect_peers: false,
        }
    }
}
