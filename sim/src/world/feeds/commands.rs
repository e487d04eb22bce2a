//! Outputs of nodes that concern subscribers: roles, transfers of state, changes of feeds and incarnations.

use bytes::Bytes;
use covey_crdt::change::{Change, FeedView};
use covey_crdt::hash::HashKey;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_events::subscriber::{Input as In, Subscriber, SubscriberConfig};
use covey_mesh::feed::Role;
use covey_mesh::input::{Input, Local};
use covey_mesh::output::FeedCommand;

use super::super::World;
use super::{Signal, SimSubscriber, Task};

/// Time between a subscription request and the subscription in microseconds.
const CONNECT_US: (u64, u64) = (2_000, 400_000);

impl World {
    /// Reports to a node that it can read the events of the workers that it lists.
    pub(in crate::world) fn register_feeds(&mut self, node: usize) {
        if self.feeds.is_some() {
            (0..self.engines.len()).for_each(|worker| self.register_feed(node, worker));
        }
    }

    pub(in crate::world) fn register_feed(&mut self, node: usize, worker: usize) {
        let can = self.engines[worker].is_listed_by(node);
        let worker = self.worker_ids.get(worker);
        self.handle(node, Input::Local(Local::CanReadEvents { worker, can }));
    }

    /// Starts the subscribers of a copied node. It has their roles already.
    pub(in crate::world) fn start_subscribers(&mut self, node: usize) {
        for number in 0..self.engines.len() {
            let worker = self.worker_ids.get(number);
            let role = self.slots[node]
                .node
                .as_ref()
                .map_or(Role::Off, |node| node.feed_role(&worker));
            if role.ingests() {
                self.set_role(node, &worker, role);
            }
        }
    }

    /// Reports the new replica ID of a gateway to its subscribers.
    pub(in crate::world) fn change_subscriber_replica_id(
        &mut self,
        node: usize,
        replica_id: ReplicaId,
    ) {
        let mono = self.mono(node);
        let Some(feeds) = &mut self.feeds else { return };
        let subscribers = feeds
            .subscribers
            .values_mut()
            .filter_map(|subscribers| subscribers.get_mut(&node));
        subscribers.for_each(|subscriber| subscriber.inner.handle(mono, In::ReplicaId(replica_id)));
    }

    pub(in crate::world) fn feed_change(&mut self, node: usize, change: &Change) {
        let Some(feeds) = &mut self.feeds else { return };
        if let (
            Change::Feed {
                worker,
                feed: Some(feed),
            },
            Some(tracer),
        ) = (change, &mut self.watch.tracer)
            && let Some(published_us) = feeds.published_us(worker, feed.key.position)
        {
            tracer.feed_op((self.now_us - published_us) / 1_000);
        }
        if let Change::Feed { worker, feed } = change {
            feed.iter()
                .for_each(|feed| self.oracle.record_feed(worker, &feed.key.incarnation));
            feeds
                .tasks
                .push_back((node, Task::Feed(worker.clone(), feed.as_deref().cloned())));
        } else if let Change::Worker(view) = change {
            feeds.tasks.push_back((
                node,
                Task::Incarnation(view.worker.clone(), view.incarnation.clone()),
            ));
        }
    }

    pub(in crate::world) fn feed_command(&mut self, node: usize, command: FeedCommand) {
        self.role_changes += 1;
        if let Some(feeds) = &mut self.feeds {
            feeds.tasks.push_back((node, Task::Command(command)));
        }
    }

    /// Executes the outputs of nodes that were stored during the present event.
    pub(in crate::world) fn run_feed_tasks(&mut self) {
        while let Some((node, task)) = self
            .feeds
            .as_mut()
            .and_then(|feeds| feeds.tasks.pop_front())
        {
            self.run_feed_task(node, task);
        }
    }

    fn run_feed_task(&mut self, node: usize, task: Task) {
        let (worker, input) = match task {
            Task::Command(FeedCommand::Role { worker, role }) => {
                return self.set_role(node, &worker, role);
            }
            Task::Command(FeedCommand::Export { to, worker }) => {
                return self.export(node, to, worker);
            }
            Task::Command(FeedCommand::HandedOff { worker, state }) => {
                (worker, In::HandedOff(state))
            }
            Task::Command(FeedCommand::OpenGeneration { worker }) => (worker, In::Restart),
            Task::Feed(worker, feed) => (worker, In::Feed(feed)),
            Task::Incarnation(worker, incarnation) => (worker, In::Incarnation(incarnation)),
        };
        let mono = self.mono(node);
        let Some(number) = self.worker_ids.number(&worker) else {
            return;
        };
        if let Some(subscriber) = self
            .feeds
            .as_mut()
            .and_then(|feeds| feeds.subscriber(node, number))
        {
            subscriber.inner.handle(mono, input);
            self.take_subscriber_outputs(node, number);
        }
    }

    fn export(&mut self, node: usize, to: ReplicaId, worker: WorkerId) {
        let Some(number) = self.worker_ids.number(&worker) else {
            return;
        };
        let subscriber = self
            .feeds
            .as_mut()
            .and_then(|feeds| feeds.subscriber(node, number));
        let state = subscriber
            .and_then(|subscriber| subscriber.inner.export())
            .map(Bytes::from);
        if state.is_some() {
            self.increment_counter("hand-off");
        }
        self.handle(node, Input::Local(Local::HandOff { to, worker, state }));
    }

    /// Starts or stops reading the events of a worker.
    fn set_role(&mut self, node: usize, worker: &WorkerId, role: Role) {
        let (Some(number), Some(replica_id)) =
            (self.worker_ids.number(worker), self.replica_ids[node])
        else {
            return;
        };
        let mono = self.mono(node);
        let model = self.model_of(number);
        let Some(feeds) = &mut self.feeds else { return };
        if !role.ingests() {
            feeds.subscribers.entry(number).or_default().remove(&node);
            return;
        }
        if let Some(subscriber) = feeds.subscriber(node, number) {
            subscriber.inner.handle(mono, In::Role(role));
            return self.take_subscriber_outputs(node, number);
        }
        let mut inner = Subscriber::new(SubscriberConfig {
            worker: worker.clone(),
            model,
            key: HashKey::ZERO,
            replica_id,
            rank: None,
            has_replay: true,
        });
        inner.handle(mono, In::Role(role));
        let replica = self.slots[node]
            .node
            .as_ref()
            .map(covey_mesh::node::Node::replica);
        if let Some(record) = replica.and_then(|replica| replica.record(worker)) {
            inner.handle(mono, In::Incarnation(record.incarnation.clone()));
        }
        inner.handle(
            mono,
            In::Feed(
                replica
                    .and_then(|replica| replica.feed(worker))
                    .map(FeedView::of),
            ),
        );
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
            .entry(number)
            .or_default()
            .insert(node, subscriber);
        let wait_us = feeds.delivery.between(CONNECT_US.0, CONNECT_US.1);
        self.signal(self.now_us + wait_us, node, number, Signal::Connected);
        self.start_reports(node, number);
        self.take_subscriber_outputs(node, number);
    }
}
