//! [`Subscriptions`] drives the KV event subscribers, which run the real gateway code.
//!
//! A *subscriber* is a state machine without I/O that receives one worker's KV events on one gateway, and publishes them to the
//! mesh as that worker's *feed*. The mesh assigns each gateway a role per worker, which decides whether it subscribes. When
//! roles move, the old subscriber hands off its state to the new one.

use bytes::Bytes;
use covey_crdt::change::FeedView;
use covey_crdt::hash::HashKey;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_events::subscriber::{Input, Output, Subscriber, SubscriberConfig};
use covey_mesh::input::Local;
use covey_mesh::output::FeedCommand;
use covey_mesh::subscriber::{FeedReport, Role};

use super::discovery::Discovery;
use super::mesh::{FeedTask, Mesh};
use crate::check::coverage_counters;
use crate::world::event::Event;
use crate::world::hosts::Subscription;
use crate::world::signal::{FeedSignal, SubscriberSignal};
use crate::world::timeline::Timeline;
use crate::world::workers::{Feeds, Fleet, KvBatch, Published};

/// The minimum time to establish a subscription.
const CONNECT_US_MIN: u64 = 2_000;
/// The maximum time to establish a subscription.
const CONNECT_US_MAX: u64 = 400_000;

/// The interval between a subscriber's progress reports.
const REPORT_US: u64 = 500_000;
/// The minimum delay before a subscriber reconnects.
const RETRY_US_MIN: u64 = 100_000;
/// The maximum delay before a subscriber reconnects.
const RETRY_US_MAX: u64 = 600_000;
/// How long a signal is postponed if its gateway is suspended.
const PAUSED_US: u64 = 20_000;

/// Handles everything that happens between the engines' publishers, the subscribers and their nodes.
pub(crate) struct Subscriptions<'a> {
    pub(crate) timeline: &'a mut Timeline,
    pub(crate) fleet: &'a mut Fleet,
    pub(crate) mesh: &'a mut Mesh,
    pub(crate) feeds: &'a mut Feeds,
}

impl Subscriptions<'_> {
    /// Publishes a batch of random cache activity and schedules the next one. Only used in plans without clients, and stops when
    /// the fault phase ends.
    pub(crate) fn generate(&mut self, worker: usize) {
        if !self.timeline.is_recovering() {
            let (batch, gap_us) = self.feeds.generate(&self.fleet.ids.get(worker));
            self.publish(worker, batch);
            self.timeline.after(gap_us, Event::Engine { worker });
        }
    }

    /// Publishes the events of an engine that serves clients.
    pub(crate) fn publish_events(&mut self, worker: usize, batch: KvBatch) {
        let published = self.feeds.record(&self.fleet.ids.get(worker), batch);
        self.publish(worker, published);
    }

    /// Sends a batch to a worker's connected subscribers, with random loss, duplication and delay. Messages keep their order.
    fn publish(&mut self, worker: usize, (seq, events): Published) {
        let id = self.fleet.ids.get(worker);
        let now_us = self.timeline.now_us;
        for host in &mut self.mesh.hosts {
            let subscription = host.subscriptions.get_mut(&worker);
            let Some(subscription) = subscription.filter(|current| current.is_connected) else {
                continue;
            };

            let sent_us = now_us + self.fleet.zones.path(host.index, worker).delay_us;
            let mut delays_us = self.feeds.draw_delays_us();
            for delay_us in &mut delays_us {
                subscription.last_us = (sent_us + *delay_us).max(subscription.last_us + 1);
                *delay_us = subscription.last_us - now_us;
            }

            for delay_us in delays_us {
                let message = FeedSignal::Message(self.feeds.batch(&id, seq, &events));
                host.signal(self.timeline, worker, delay_us, message);
            }
        }
    }

    /// Delivers a signal to its subscriber, and executes the resulting outputs.
    pub(crate) fn deliver(&mut self, event: Box<SubscriberSignal>) {
        let gateway = event.node;
        let worker = event.worker;
        let now_us = self.timeline.now_us;
        let host = &mut self.mesh.hosts[gateway];

        // Discard signals that were meant for an earlier gateway process.
        if host.mono_zero_us != event.start {
            return;
        }
        if host.is_paused() {
            return self.timeline.after(PAUSED_US, Event::Subscriber(event));
        }

        // Only timers and reports outlive a connection.
        let outlives = matches!(event.signal, FeedSignal::Timer | FeedSignal::Report);
        let subscription = host.subscriptions.get_mut(&worker);
        let Some(subscription) =
            subscription.filter(|current| outlives || current.connection == event.connection)
        else {
            return;
        };

        let is_cut_off = self.fleet.zones.path(gateway, worker).is_cut();
        match event.signal {
            // No packets cross a cut between zones.
            FeedSignal::Connected if is_cut_off => self.reconnect(gateway, worker),
            FeedSignal::Message(_)
            | FeedSignal::Replayed { .. }
            | FeedSignal::ReplayEnded { .. }
                if is_cut_off => {}
            FeedSignal::Connected => {
                subscription.is_connected = true;
                subscription.last_us = 0;
                self.input(gateway, worker, Input::Connected);
            }
            FeedSignal::Message(batch) => self.input(gateway, worker, Input::Message(batch)),
            FeedSignal::Replayed { ask, batch } => {
                let request_id = ask;
                self.input(gateway, worker, Input::Replayed { request_id, batch });
            }
            FeedSignal::ReplayEnded { ask, how } => {
                let ended = Input::ReplayEnded {
                    request_id: ask,
                    outcome: how,
                };
                self.input(gateway, worker, ended);
            }
            FeedSignal::ConnectionLost => {
                self.input(gateway, worker, Input::Disconnected);
                self.reconnect(gateway, worker);
            }
            FeedSignal::Timer => {
                // Ignore a timer event that was superseded.
                if subscription.timer_us.is_none_or(|at_us| at_us > now_us) {
                    return;
                }
                subscription.timer_us = None;
                self.input(gateway, worker, Input::Elapsed);
            }
            FeedSignal::Report => {
                self.report_progress(gateway, worker);
                self.signal(gateway, worker, REPORT_US, FeedSignal::Report);
            }
        }

        self.execute_outputs(gateway, worker);
    }

    /// Runs the tasks that the nodes have queued, including any that these queue in turn.
    pub(crate) fn run_tasks(&mut self) {
        while let Some((gateway, task)) = self.mesh.feed_tasks.pop_front() {
            match task {
                FeedTask::Command(FeedCommand::Role { worker, role }) => {
                    self.set_role(gateway, &worker, role)
                }
                FeedTask::Command(FeedCommand::Export { to, worker }) => {
                    self.export(gateway, to, worker)
                }
                FeedTask::Command(FeedCommand::HandedOff { worker, state }) => {
                    self.notify(gateway, &worker, Input::HandedOff(state))
                }
                FeedTask::Command(FeedCommand::OpenGeneration { worker }) => {
                    self.notify(gateway, &worker, Input::StartGeneration)
                }
                FeedTask::Notify(worker, input) => self.notify(gateway, &worker, input),
            }
        }
    }

    /// Recreates the subscribers of a node that was restored from a snapshot, based on the roles it already has.
    pub(crate) fn restore(&mut self, gateway: usize) {
        for worker in 0..self.fleet.len() {
            let id = self.fleet.ids.get(worker);
            if let Some(node) = &self.mesh.hosts[gateway].node {
                self.set_role(gateway, &id, node.feed_role(&id));
            }
        }
    }

    /// Passes a node's input to the subscriber of a worker, if there is one.
    fn notify(&mut self, gateway: usize, id: &WorkerId, input: Input) {
        if let Some(worker) = self.fleet.ids.number(id) {
            self.input(gateway, worker, input);
            self.execute_outputs(gateway, worker);
        }
    }

    /// Hands off a subscriber's state to the peer `to`. The handoff is empty if there is no state to export.
    fn export(&mut self, gateway: usize, to: ReplicaId, worker: WorkerId) {
        let Some(index) = self.fleet.ids.number(&worker) else {
            return;
        };

        let subscriber = self.subscriber(gateway, index);
        let state = subscriber.and_then(|subscriber| subscriber.export());
        let state = state.map(Bytes::from);
        self.timeline.count_if(state.is_some(), "hand-off");
        self.submit(gateway, Local::HandOff { to, worker, state });
    }

    /// Applies a gateway's new role for a worker by stopping, updating or creating its subscriber.
    fn set_role(&mut self, gateway: usize, id: &WorkerId, role: Role) {
        let host = &mut self.mesh.hosts[gateway];
        let (Some(worker), Some(node)) = (self.fleet.ids.number(id), &host.node) else {
            return;
        };
        if !role.is_subscribed() {
            host.subscriptions.remove(&worker);
            return;
        }
        if host.subscriptions.contains_key(&worker) {
            return self.notify(gateway, id, Input::Role(role));
        }

        // Create a subscriber, and initialize it with what the replica already knows about the worker.
        let now = host.mono_time(self.timeline.now_us);
        let mut subscriber = Subscriber::new(SubscriberConfig {
            worker: id.clone(),
            model: self.fleet.model(worker),
            key: HashKey::ZERO,
            replica_id: node.replica_id(),
            rank: None,
            has_replay: true,
        });
        subscriber.handle(now, Input::Role(role));
        if let Some(record) = node.replica().record(id) {
            subscriber.handle(now, Input::Incarnation(record.incarnation.clone()));
        }
        subscriber.handle(now, Input::Feed(node.replica().feed(id).map(FeedView::new)));

        let subscription = Subscription {
            subscriber,
            connection: 0,
            is_connected: false,
            timer_us: None,
            last_us: 0,
        };
        host.subscriptions.insert(worker, subscription);
        self.connect(gateway, worker, CONNECT_US_MIN, CONNECT_US_MAX);
        self.signal(gateway, worker, REPORT_US, FeedSignal::Report);
        self.execute_outputs(gateway, worker);
    }

    fn reconnect(&mut self, gateway: usize, worker: usize) {
        self.connect(gateway, worker, RETRY_US_MIN, RETRY_US_MAX);
    }

    /// Drops a subscriber's connection, and schedules a new one after a random wait and a round trip.
    fn connect(&mut self, gateway: usize, worker: usize, wait_us_min: u64, wait_us_max: u64) {
        if let Some(subscription) = self.mesh.hosts[gateway].subscriptions.get_mut(&worker) {
            subscription.connection = self.feeds.next_connection();
            subscription.is_connected = false;
        }

        let wait_us = self.feeds.delivery_random.between(wait_us_min, wait_us_max);
        let delay_us = wait_us + 2 * self.fleet.zones.path(gateway, worker).delay_us;
        self.signal(gateway, worker, delay_us, FeedSignal::Connected);
    }

    /// Serves a subscriber's request for the batches from sequence number `from`. During the fault phase, the answer may be lost.
    fn replay(&mut self, gateway: usize, worker: usize, ask: u64, from: u64) {
        let id = self.fleet.ids.get(worker);
        let round_trip_us = 2 * self.fleet.zones.path(gateway, worker).delay_us;
        let is_reliable = self.timeline.is_recovering();
        for (delay_us, signal) in self.feeds.replay(&id, ask, from, is_reliable) {
            self.signal(gateway, worker, round_trip_us + delay_us, signal);
        }
    }

    /// Reports a subscriber's health and position in the event stream to its node.
    fn report_progress(&mut self, gateway: usize, worker: usize) {
        let now = self.mesh.hosts[gateway].mono_time(self.timeline.now_us);
        let Some(subscriber) = self.subscriber(gateway, worker) else {
            return;
        };

        let state = subscriber.state();
        let report = FeedReport {
            health: state.health,
            since_ms: now.since_ms(state.since),
            silence_ms: None,
            lag_ms: None,
            position: subscriber.key().map_or(0, |key| key.position),
        };
        let worker = self.fleet.ids.get(worker);
        self.submit(gateway, Local::FeedReport { worker, report });
    }

    /// Drains and executes a subscriber's outputs, then updates its timer.
    fn execute_outputs(&mut self, gateway: usize, worker: usize) {
        while let Some(output) = self
            .subscriber(gateway, worker)
            .and_then(Subscriber::poll_output)
        {
            let id = self.fleet.ids.get(worker);
            match output {
                Output::RequestReplay { request_id, from } => {
                    self.replay(gateway, worker, request_id, from)
                }
                Output::RequestHandOff => {
                    self.submit(gateway, Local::RequestHandOff { worker: id })
                }
                Output::Reconnect => self.reconnect(gateway, worker),
                Output::Publish(op) => self.submit(gateway, Local::FeedOp(Box::new(op))),
                Output::Reset => self.submit(gateway, Local::Reset { worker: id }),
                Output::Probe => Discovery::new(self.timeline, self.fleet, self.mesh)
                    .probe(gateway, worker, None),
                Output::State(_) => self.report_progress(gateway, worker),
                Output::SubscriberEvent(event) => self
                    .timeline
                    .count(coverage_counters::for_subscriber_event(&event)),
            }
        }
        self.set_timer(gateway, worker);
    }

    /// Schedules a timer for a subscriber's next deadline, unless an earlier one is already pending.
    fn set_timer(&mut self, gateway: usize, worker: usize) -> Option<()> {
        let now_us = self.timeline.now_us;
        let deadline = self.subscriber(gateway, worker)?.next_deadline()?;
        let host = &mut self.mesh.hosts[gateway];
        let due_us = host.due_us(now_us, deadline);

        let timer_us = &mut host.subscriptions.get_mut(&worker)?.timer_us;
        if timer_us.is_none_or(|timer_us| timer_us > due_us) {
            *timer_us = Some(due_us);
            self.signal(gateway, worker, due_us - now_us, FeedSignal::Timer);
        }
        Some(())
    }

    fn subscriber(&mut self, gateway: usize, worker: usize) -> Option<&mut Subscriber> {
        let subscription = self.mesh.hosts[gateway].subscriptions.get_mut(&worker)?;
        Some(&mut subscription.subscriber)
    }

    fn input(&mut self, gateway: usize, worker: usize, input: Input) {
        let now = self.mesh.hosts[gateway].mono_time(self.timeline.now_us);
        if let Some(subscriber) = self.subscriber(gateway, worker) {
            subscriber.handle(now, input);
        }
    }

    fn signal(&mut self, gateway: usize, worker: usize, delay_us: u64, signal: FeedSignal) {
        self.mesh.hosts[gateway].signal(self.timeline, worker, delay_us, signal);
    }

    fn submit(&mut self, gateway: usize, local: Local) {
        self.mesh.submit(self.timeline, gateway, local);
    }
}
