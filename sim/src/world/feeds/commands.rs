//! Applies mesh node outputs to the gateway's KV event subscribers.
//!
//! A *subscriber* receives one worker's KV events, and the replicated result is that worker's *feed*. The mesh assigns
//! each gateway a role per worker, which decides whether it subscribes. When roles move, the old subscriber hands off
//! its state to the new one. Outputs are queued as [`Task`]s and run at the end of the current simulation event. `node`
//! is a gateway's index.

use bytes::Bytes;
use covey_crdt::change::{Change, FeedView};
use covey_crdt::hash::HashKey;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_events::subscriber::{Input as SubscriberInput, Subscriber, SubscriberConfig};
use covey_mesh::input::{Input, Local};
use covey_mesh::output::FeedCommand;
use covey_mesh::subscriber::Role;

use super::super::World;
use super::{Signal, SimSubscriber, Task};

/// The minimum time to establish a subscription.
const CONNECT_US_MIN: u64 = 2_000;
/// The maximum time to establish a subscription.
const CONNECT_US_MAX: u64 = 400_000;

impl World {
    /// Tells a node which workers' KV events it can subscribe to.
    pub(in crate::world) fn register_feeds(&mut self, node: usize) {
        if self.feeds.is_some() {
            (0..self.engines.len()).for_each(|worker| self.register_feed(node, worker));
        }
    }

    /// Tells a node whether it can subscribe to a worker, which requires the worker to be in its configuration.
    pub(in crate::world) fn register_feed(&mut self, node: usize, worker: usize) {
        let is_listed = self.lists(node, worker);
        let worker = self.worker_ids.get(worker);
        self.handle(
            node,
            Input::Local(Local::CanReadEvents {
                worker,
                can_read: is_listed,
            }),
        );
    }

    /// Recreates the subscribers of a node that was restored from a snapshot, based on the roles it already has.
    pub(in crate::world) fn start_subscribers(&mut self, node: usize) {
        for worker_index in 0..self.engines.len() {
            let worker = self.worker_ids.get(worker_index);
            let role = self.slots[node]
                .node
                .as_ref()
                .map_or(Role::Off, |node| node.feed_role(&worker));
            if role.is_subscribed() {
                self.set_role(node, &worker, role);
            }
        }
    }

    /// Tells a gateway's subscribers about its new replica ID.
    pub(in crate::world) fn change_subscriber_replica_id(
        &mut self,
        node: usize,
        replica_id: ReplicaId,
    ) {
        let mono = self.mono_time(node);
        let Some(feeds) = &mut self.feeds else { return };

        for subscribers in feeds.subscribers.values_mut() {
            if let Some(subscriber) = subscribers.get_mut(&node) {
                subscriber
                    .inner
                    .handle(mono, SubscriberInput::ReplicaId(replica_id));
            }
        }
    }

    /// Queues a change to a feed or worker record for the gateway's subscriber. Feed updates are also recorded in the
    /// reference model, and their propagation delay is measured.
    pub(in crate::world) fn feed_change(&mut self, node: usize, change: &Change) {
        let Some(feeds) = &mut self.feeds else { return };

        if let Change::Feed { worker, feed } = change {
            if let Some(feed) = feed {
                if let (Some(propagation), Some(mesh)) =
                    (&mut self.propagation, &self.slots[node].node)
                {
                    propagation.observe_feed(node, mesh, worker, &feed.key, self.now_us);
                }
                self.outcome.replication.applied += 1;
                self.oracle.record_feed(worker, &feed.key.incarnation);
            }

            let task = Task::Feed(worker.clone(), feed.as_deref().cloned());
            feeds.tasks.push_back((node, task));
        } else if let Change::Worker(view) = change {
            let task = Task::Incarnation(view.worker.clone(), view.incarnation.clone());
            feeds.tasks.push_back((node, task));
        }
    }

    /// Queues a node's command for one of its subscribers.
    pub(in crate::world) fn feed_command(&mut self, node: usize, command: FeedCommand) {
        self.role_changes += 1;
        if let Some(feeds) = &mut self.feeds {
            feeds.tasks.push_back((node, Task::Command(command)));
        }
    }

    /// Runs all queued tasks, including any that they queue in turn.
    pub(in crate::world) fn run_feed_tasks(&mut self) {
        while let Some((node, task)) = self
            .feeds
            .as_mut()
            .and_then(|feeds| feeds.tasks.pop_front())
        {
            self.run_feed_task(node, task);
        }
    }

    /// Runs one task. Role changes and exports are handled here, and all other tasks become subscriber inputs.
    fn run_feed_task(&mut self, node: usize, task: Task) {
        let (worker, input) = match task {
            Task::Command(FeedCommand::Role { worker, role }) => {
                return self.set_role(node, &worker, role);
            }
            Task::Command(FeedCommand::Export { to, worker }) => {
                return self.export(node, to, worker);
            }
            Task::Command(FeedCommand::HandedOff { worker, state }) => {
                (worker, SubscriberInput::HandedOff(state))
            }
            Task::Command(FeedCommand::OpenGeneration { worker }) => {
                (worker, SubscriberInput::StartGeneration)
            }
            Task::Feed(worker, feed) => (worker, SubscriberInput::Feed(feed)),
            Task::Incarnation(worker, incarnation) => {
                (worker, SubscriberInput::Incarnation(incarnation))
            }
        };

        let mono = self.mono_time(node);
        let Some(worker_index) = self.worker_ids.number(&worker) else {
            return;
        };
        if let Some(subscriber) = self.subscriber_mut(node, worker_index) {
            subscriber.inner.handle(mono, input);
            self.take_subscriber_outputs(node, worker_index);
        }
    }

    /// Hands off a subscriber's state to the peer `to`. The handoff is empty if there is no state to export.
    fn export(&mut self, node: usize, to: ReplicaId, worker: WorkerId) {
        let Some(worker_index) = self.worker_ids.number(&worker) else {
            return;
        };

        let subscriber = self.subscriber_mut(node, worker_index);
        let state = subscriber
            .and_then(|subscriber| subscriber.inner.export())
            .map(Bytes::from);
        if state.is_some() {
            self.increment_counter("hand-off");
        }

        self.handle(node, Input::Local(Local::HandOff { to, worker, state }));
    }

    /// Applies a gateway's new role for a worker by stopping, updating or creating its subscriber.
    fn set_role(&mut self, node: usize, worker: &WorkerId, role: Role) {
        let Some(worker_index) = self.worker_ids.number(worker) else {
            return;
        };
        let Some(replica_id) = self.replica_ids[node] else {
            return;
        };
        let mono = self.mono_time(node);
        let model = self.model_of(worker_index);
        let Some(feeds) = &mut self.feeds else { return };

        if !role.is_subscribed() {
            feeds
                .subscribers
                .entry(worker_index)
                .or_default()
                .remove(&node);
            return;
        }
        if let Some(subscriber) = feeds.subscriber(node, worker_index) {
            subscriber.inner.handle(mono, SubscriberInput::Role(role));
            return self.take_subscriber_outputs(node, worker_index);
        }

        // Create a subscriber, and initialize it with what the replica already knows about the worker.
        let mut inner = Subscriber::new(SubscriberConfig {
            worker: worker.clone(),
            model,
            key: HashKey::ZERO,
            replica_id,
            rank: None,
            has_replay: true,
        });
        inner.handle(mono, SubscriberInput::Role(role));
        let replica = self.slots[node]
            .node
            .as_ref()
            .map(covey_mesh::node::Node::replica);
        if let Some(record) = replica.and_then(|replica| replica.record(worker)) {
            inner.handle(
                mono,
                SubscriberInput::Incarnation(record.incarnation.clone()),
            );
        }
        let feed = replica.and_then(|replica| replica.feed(worker));
        inner.handle(mono, SubscriberInput::Feed(feed.map(FeedView::new)));

        feeds.connections += 1;
        let subscriber = SimSubscriber {
            inner,
            connection: feeds.connections,
            is_connected: false,
            timer_us: None,
            last_us: 0,
        };
        feeds
            .subscribers
            .entry(worker_index)
            .or_default()
            .insert(node, subscriber);

        let wait_us = feeds.delivery.between(CONNECT_US_MIN, CONNECT_US_MAX)
            + 2 * self.zone_delay_us(node, worker_index);
        self.signal_subscriber(self.now_us + wait_us, node, worker_index, Signal::Connected);
        self.start_reports(node, worker_index);
        self.take_subscriber_outputs(node, worker_index);
    }
}
