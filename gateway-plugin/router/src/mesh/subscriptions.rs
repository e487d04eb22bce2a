//! [`Subscriptions`] passes the node's commands and replicated state to the component that reads KV events.
//!
//! The methods are called on the mesh thread and must not block.

use covey_crdt::change::{FeedView, WorkerView};
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::output::FeedCommand;

/// The component that subscribes to the engines' KV events for this gateway.
pub trait Subscriptions: Send + Sync {
    /// Called when a new node starts with an empty replica. Commands from earlier nodes are no longer valid.
    fn started(&self, replica_id: ReplicaId);

    /// Called when the node takes a new replica ID. Its earlier commands stay valid.
    fn replica_id_changed(&self, replica_id: ReplicaId);

    /// Executes a command from the node.
    fn command(&self, command: FeedCommand);

    /// Called when a worker's replicated feed changes. `feed` is `None` if the current incarnation has none.
    fn feed(&self, worker: &WorkerId, feed: Option<&FeedView>);

    /// Called when a worker's replicated record changes.
    fn record(&self, view: &WorkerView);
}
