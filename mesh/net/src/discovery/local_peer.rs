//! [`LocalPeer`]: what this gateway tells its peers about itself, in its certificate, its hello and its gossip.

use std::sync::Arc;

use covey_crdt::keyspace::HashKeyId;

use crate::authentication::identity::Identity;
use crate::discovery::own_address::OwnAddress;

/// This gateway as its peers see it.
#[derive(Clone, Debug)]
pub(crate) struct LocalPeer {
    pub(crate) identity: Identity,
    pub(crate) address: Arc<OwnAddress>,
    /// A hash of the cluster name.
    pub(crate) cluster: u64,
    /// Identifies the key that is used to hash prompts. Peers must use the same key.
    pub(crate) key_id: HashKeyId,
}
