//! Configuration of a node.
//!
//! Not here: configuration of the network (`net::config`).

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
