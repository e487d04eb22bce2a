//! Messages from the mesh thread to the task that runs the subscribers. The mesh thread never waits.

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwap;
use covey_crdt::change::{FeedView, WorkerView};
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_mesh::output::FeedCommand;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::router::Subscriptions;
use crate::runtime::runner::Source;

/// Message from the mesh thread.
pub(super) enum Order {
    /// A new node has started with an empty replica.
    Started(ReplicaId),
    ReplicaIdChanged(ReplicaId),
    Command(FeedCommand),
    /// The replicated feed of a worker changed.
    Feed(WorkerId, Option<FeedView>),
    /// The incarnation of a worker changed.
    Incarnation(WorkerId, Incarnation),
    /// The endpoint of a worker's events was added, changed or removed.
    Source(WorkerId),
}

/// Sender of the messages.
pub(crate) struct Orders {
    sender: UnboundedSender<Order>,
    /// Workers with an event endpoint in the configuration.
    sources: ArcSwap<BTreeSet<WorkerId>>,
}

/// Receiver of the messages.
pub(crate) struct Ordered(pub(super) UnboundedReceiver<Order>);

impl Orders {
    /// Creates a channel. `sources` contains the workers with an event endpoint.
    pub(crate) fn new(sources: &[(WorkerId, Source)]) -> (Arc<Self>, Ordered) {
        let (sender, receiver) = unbounded_channel();
        let sources = ArcSwap::from_pointee(workers(sources));
        (Arc::new(Self { sender, sources }), Ordered(receiver))
    }

    /// Records that the endpoints in the configuration have been replaced.
    pub(crate) fn reconfigured(&self, old: &[(WorkerId, Source)], new: &[(WorkerId, Source)]) {
        self.sources.store(Arc::new(workers(new)));
        for (worker, _) in old.iter().filter(|source| !new.contains(source)) {
            self.send(Order::Source(worker.clone()));
        }
        for (worker, _) in new
            .iter()
            .filter(|(worker, _)| old.iter().all(|(other, _)| other != worker))
        {
            self.send(Order::Source(worker.clone()));
        }
    }

    fn is_source(&self, worker: &WorkerId) -> bool {
        self.sources.load().contains(worker)
    }

    fn send(&self, order: Order) {
        // Fails if the gateway is stopping.
        let _ = self.sender.send(order);
    }
}

impl Subscriptions for Orders {
    fn started(&self, replica_id: ReplicaId) {
        self.send(Order::Started(replica_id));
    }

    fn replica_id_changed(&self, replica_id: ReplicaId) {
        self.send(Order::ReplicaIdChanged(replica_id));
    }

    fn command(&self, command: FeedCommand) {
        self.send(Order::Command(command));
    }

    fn feed(&self, worker: &WorkerId, feed: Option<&FeedView>) {
        if self.is_source(worker) {
            self.send(Order::Feed(worker.clone(), feed.cloned()));
        }
    }

    fn record(&self, view: &WorkerView) {
        if self.is_source(&view.worker) {
            self.send(Order::Incarnation(
                view.worker.clone(),
                view.incarnation.clone(),
            ));
        }
    }
}

fn workers(sources: &[(WorkerId, Source)]) -> BTreeSet<WorkerId> {
    sources.iter().map(|(worker, _)| worker.clone()).collect()
}
