//! Reads the KV events of workers: runs a subscriber for each worker that the mesh node assigns to this gateway.
//!
//! ```text
//! node ──commands──▶ Feeds ──starts──▶ subscriber (one task for each worker) ──ops──▶ Outbox ──▶ node
//! ```
//! Not here: sockets and the meaning of events (`kv_events`), the assignment of workers to gateways (`covey-mesh`).

mod board;
mod orders;
mod outbox;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::change::FeedView;
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_mesh::feed::Role;
use covey_mesh::input::Local;
use covey_mesh::output::FeedCommand;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::timeout;
use tracing::info;

pub(crate) use self::board::FeedBoard;
pub use self::board::FeedShown;
use self::orders::Order;
pub(crate) use self::orders::{Ordered, Orders};
use self::outbox::{Outbox, submit_all};
use crate::kv_events::subscriber::SubscriberConfig;
use crate::router::FeedState;
use crate::runtime::covey::Covey;
use crate::runtime::runner::{RunnerHandle, Sink};

/// Time limit for exporting the state of a subscriber to another gateway.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The subscribers of this gateway.
struct Feeds {
    covey: Arc<Covey>,
    outbox: Arc<Outbox>,
    replica_id: ReplicaId,
    subscribers: BTreeMap<WorkerId, RunnerHandle>,
    incarnations: BTreeMap<WorkerId, Incarnation>,
    views: BTreeMap<WorkerId, FeedView>,
}

/// Runs the subscribers until the task is aborted.
pub(crate) async fn run(covey: Arc<Covey>, mut ordered: Ordered) {
    let (inputs, submitted) = unbounded_channel();
    let submitting = submit_all(covey.mesh().clone(), submitted);
    let outbox = Arc::new(Outbox {
        covey: Arc::clone(&covey),
        inputs,
    });
    let (subscribers, incarnations, views) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    let mut feeds = Feeds {
        covey,
        outbox,
        replica_id: ReplicaId(0),
        subscribers,
        incarnations,
        views,
    };
    let executing = async {
        while let Some(order) = ordered.0.recv().await {
            feeds.handle(order).await;
        }
    };
    tokio::join!(submitting, executing);
}

impl Feeds {
    async fn handle(&mut self, order: Order) {
        match order {
            Order::Started(replica_id) => self.start(replica_id),
            Order::ReplicaIdChanged(replica_id) => {
                self.replica_id = replica_id;
                for subscriber in self.subscribers.values() {
                    subscriber.replica_id(replica_id).await;
                }
            }
            Order::Command(command) => self.execute(command).await,
            Order::Feed(worker, feed) => {
                self.covey.learn_block_size(&worker, feed.as_ref());
                if let Some(subscriber) = self.subscribers.get(&worker) {
                    subscriber.feed(feed.clone()).await;
                }
                match feed {
                    Some(feed) => drop(self.views.insert(worker, feed)),
                    None => drop(self.views.remove(&worker)),
                }
            }
            Order::Incarnation(worker, incarnation) => {
                if let Some(subscriber) = self.subscribers.get(&worker) {
                    subscriber.incarnation(incarnation.clone()).await;
                }
                self.incarnations.insert(worker, incarnation);
            }
            Order::Source(worker) => self.source_changed(worker),
        }
    }

    /// Applies a changed event endpoint: stops the subscriber of the worker and, if there still is an endpoint, lets the mesh node assign the
    /// feed again.
    fn source_changed(&mut self, worker: WorkerId) {
        self.subscribers.remove(&worker);
        self.covey.feeds().set_role(&worker, Role::Off);
        self.outbox.submit(Local::CanReadEvents {
            worker: worker.clone(),
            can: false,
        });
        if self
            .covey
            .config()
            .events
            .iter()
            .any(|(with, _)| *with == worker)
        {
            // Changes are received only for workers with an endpoint.
            let plugin = self.covey.plugin();
            self.incarnations
                .insert(worker.clone(), plugin.incarnation(&worker));
            self.views
                .extend(plugin.stored(&worker).map(|feed| (worker.clone(), feed)));
            self.outbox
                .submit(Local::CanReadEvents { worker, can: true });
        }
    }

    /// Stops all subscribers and reports the readable feeds, because a new node has no assignments.
    fn start(&mut self, replica_id: ReplicaId) {
        self.replica_id = replica_id;
        self.subscribers.clear();
        self.incarnations.clear();
        self.views.clear();
        for (worker, _) in &self.covey.config().events {
            self.covey.feeds().set_role(worker, Role::Off);
            self.outbox.submit(Local::CanReadEvents {
                worker: worker.clone(),
                can: true,
            });
        }
    }

    async fn execute(&mut self, command: FeedCommand) {
        match command {
            FeedCommand::Role { worker, role } => self.take_role(worker, role).await,
            FeedCommand::Export { to, worker } => {
                let state = match self.subscribers.get(&worker).map(RunnerHandle::export) {
                    Some(export) => timeout(EXPORT_TIMEOUT, export).await.ok().flatten(),
                    None => None,
                };
                self.outbox.submit(Local::HandOff { to, worker, state });
            }
            FeedCommand::HandedOff { worker, state } => {
                if let Some(subscriber) = self.subscribers.get(&worker) {
                    subscriber.handed_off(state).await;
                }
            }
            FeedCommand::OpenGeneration { worker } => {
                if let Some(subscriber) = self.subscribers.get(&worker) {
                    subscriber.open_generation().await;
                }
            }
        }
    }

    async fn take_role(&mut self, worker: WorkerId, role: Role) {
        self.covey.feeds().set_role(&worker, role);
        if !role.ingests() {
            self.subscribers.remove(&worker);
            info!(%worker, "another gateway reads this worker's events");
            return self.covey.feed_changed(&worker, FeedState::None, None);
        }
        if let Some(subscriber) = self.subscribers.get(&worker) {
            return subscriber.role(role).await;
        }
        let config = self.covey.config();
        let source = config
            .events
            .iter()
            .find(|(with, _)| *with == worker)
            .map(|(_, source)| source.clone());
        let (Some(source), Some(model)) = (source, config.models.first()) else {
            return;
        };
        info!(%worker, events = %source.events, role = role.name(), "reading this worker's events");
        let subscriber = SubscriberConfig {
            worker: worker.clone(),
            model: model.clone(),
            key: config.mesh.hash_key,
            replica_id: self.replica_id,
            rank: self
                .covey
                .workers()
                .find(&worker)
                .and_then(|worker| worker.rank)
                .map(u32::from),
            has_replay: source.replay.is_some(),
        };
        let subscriber = RunnerHandle::start(
            subscriber,
            source,
            Arc::clone(&self.outbox) as Arc<dyn Sink>,
        );
        if let Some(incarnation) = self.incarnations.get(&worker) {
            subscriber.incarnation(incarnation.clone()).await;
        }
        subscriber.role(role).await;
        subscriber.feed(self.views.get(&worker).cloned()).await;
        self.subscribers.insert(worker, subscriber);
    }
}
