//! Subscribers: their connections, signals, timers and reports.

use covey_events::subscriber::{Input as In, Output as Out};
use covey_mesh::feed::FeedReport;
use covey_mesh::input::{Input, Local};

use super::super::World;
use super::super::event::Event;
use super::{Signal, SubscriberSignal};
use crate::check::coverage_counters;

/// Period of reports in microseconds.
const REPORT_US: u64 = 500_000;
/// Time until a broken or rejected subscription is tried again, in microseconds.
const RETRY_US: (u64, u64) = (100_000, 600_000);
/// Time after which a suspended gateway reads a message again, in microseconds.
const PAUSED_US: u64 = 20_000;

impl World {
    /// Schedules a signal for a subscriber.
    pub(super) fn signal(&mut self, at_us: u64, node: usize, worker: usize, signal: Signal) {
        let start = self.slots[node].mono_zero_us;
        let Some(subscriber) = self
            .feeds
            .as_mut()
            .and_then(|feeds| feeds.subscriber(node, worker))
        else {
            return;
        };
        let event = SubscriberSignal {
            node,
            start,
            worker,
            connection: subscriber.connection,
            signal,
        };
        self.at(at_us, Event::Subscriber(Box::new(event)));
    }

    pub(in crate::world) fn subscriber_event(&mut self, event: SubscriberSignal) {
        if self.slots[event.node].mono_zero_us != event.start {
            return;
        }
        if self.slots[event.node].is_paused() {
            return self.after(PAUSED_US, Event::Subscriber(Box::new(event)));
        }
        let SubscriberSignal {
            node,
            worker,
            connection,
            signal,
            ..
        } = event;
        let (mono, now_us) = (self.mono(node), self.now_us);
        let Some(subscriber) = self
            .feeds
            .as_mut()
            .and_then(|feeds| feeds.subscriber(node, worker))
        else {
            return;
        };
        if subscriber.connection != connection && !matches!(signal, Signal::Timer | Signal::Report)
        {
            return;
        }
        match signal {
            Signal::Connected => {
                subscriber.is_connected = true;
                subscriber.last_us = 0;
                subscriber.inner.handle(mono, In::Connected);
            }
            Signal::Message(batch) => subscriber.inner.handle(mono, In::Message(batch)),
            Signal::Replayed { ask, batch } => {
                subscriber.inner.handle(mono, In::Replayed { ask, batch });
            }
            Signal::ReplayEnded { ask, how } => {
                subscriber.inner.handle(mono, In::ReplayEnded { ask, how })
            }
            Signal::ConnectionLost => {
                subscriber.inner.handle(mono, In::Lost);
                self.reconnect(node, worker);
            }
            Signal::Timer => {
                if subscriber.timer_us.is_none_or(|timer| timer > now_us) {
                    return;
                }
                subscriber.timer_us = None;
                subscriber.inner.handle(mono, In::Elapsed);
            }
            Signal::Report => {
                self.report_progress(node, worker);
                self.signal(now_us + REPORT_US, node, worker, Signal::Report);
            }
        }
        self.take_subscriber_outputs(node, worker);
    }

    fn reconnect(&mut self, node: usize, worker: usize) {
        let Some(feeds) = &mut self.feeds else { return };
        feeds.connections += 1;
        let connection = feeds.connections;
        let wait_us = feeds.delivery.between(RETRY_US.0, RETRY_US.1);
        if let Some(subscriber) = feeds.subscriber(node, worker) {
            (subscriber.connection, subscriber.is_connected) = (connection, false);
            self.signal(self.now_us + wait_us, node, worker, Signal::Connected);
        }
    }

    fn report_progress(&mut self, node: usize, worker: usize) {
        let now = self.mono(node);
        let Some(subscriber) = self
            .feeds
            .as_mut()
            .and_then(|feeds| feeds.subscriber(node, worker))
        else {
            return;
        };
        let state = subscriber.inner.state();
        let report = FeedReport {
            health: state.health,
            since_ms: now.since_ms(state.since),
            proven_ms: None,
            lag_ms: None,
            position: subscriber.inner.key().map_or(0, |key| key.position),
        };
        let worker = self.worker_ids.get(worker);
        self.handle(node, Input::Local(Local::FeedReport { worker, report }));
    }

    /// Executes the outputs of a subscriber and schedules its timer.
    pub(super) fn take_subscriber_outputs(&mut self, node: usize, worker: usize) {
        loop {
            let Some(subscriber) = self
                .feeds
                .as_mut()
                .and_then(|feeds| feeds.subscriber(node, worker))
            else {
                return;
            };
            let Some(output) = subscriber.inner.poll_output() else {
                break;
            };
            let id = self.worker_ids.get(worker);
            match output {
                Out::Ask { ask, from } => self.replay(node, worker, ask, from),
                Out::AskHandOff => {
                    self.handle(node, Input::Local(Local::RequestHandOff { worker: id }))
                }
                Out::Reconnect => self.reconnect(node, worker),
                Out::Publish(op) => self.handle(node, Input::Local(Local::FeedOp(Box::new(op)))),
                Out::Reset => self.handle(node, Input::Local(Local::Reset { worker: id })),
                Out::Probe => self.probe_one(node, worker),
                Out::State(_) => self.report_progress(node, worker),
                Out::SubscriberEvent(event) => {
                    self.increment_counter(coverage_counters::of_subscriber(&event))
                }
            }
        }
        let (now_us, zero_us) = (self.now_us, self.slots[node].mono_zero_us);
        let Some(subscriber) = self
            .feeds
            .as_mut()
            .and_then(|feeds| feeds.subscriber(node, worker))
        else {
            return;
        };
        let due = subscriber
            .inner
            .next_deadline()
            .map(|due| (zero_us + due.us).max(now_us + 1));
        if let Some(due) = due.filter(|due| subscriber.timer_us.is_none_or(|timer| timer > *due)) {
            subscriber.timer_us = Some(due);
            self.signal(due, node, worker, Signal::Timer);
        }
    }

    /// Removes the subscribers of a gateway that has stopped.
    pub(in crate::world) fn drop_subscribers(&mut self, node: usize) {
        if let Some(feeds) = &mut self.feeds {
            feeds
                .subscribers
                .values_mut()
                .for_each(|subscribers| _ = subscribers.remove(&node));
            feeds.tasks.retain(|(of, _)| *of != node);
        }
    }

    /// Starts the periodic reports of a new subscriber.
    pub(super) fn start_reports(&mut self, node: usize, worker: usize) {
        self.signal(self.now_us + REPORT_US, node, worker, Signal::Report);
    }
}
