//! Interface to the component that reads engine events: commands of the node, and the replicated state that it needs.
//!
//! The methods are called on the mesh thread and must not block.

use covey_crdt::change::{FeedView, WorkerView};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::output::FeedCommand;

/// The component that reads engine events for a plugin.
pub trait Subscriptions: Send + Sync {
    /// A new node has started with an empty replica. Commands of earlier nodes are no longer valid.
    fn started(&self, replica_id: ReplicaId);
    /// The node took a new replica ID. Its commands stay valid.
    fn replica_id_changed(&self, replica_id: ReplicaId);
    /// Executes a command of the node.
    fn command(&self, command: FeedCommand);
    /// The replicated feed of a worker changed. `None`: there is none in the current incarnation.
    fn feed(&self, worker: &WorkerId, feed: Option<&FeedView>);
    /// The record of a worker changed.
    fn record(&self, view: &WorkerView);
}
