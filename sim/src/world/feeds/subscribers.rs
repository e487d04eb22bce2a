//! Drives the KV event subscribers: delivers their inputs, executes their outputs, and runs their timers.
//!
//! A *subscriber* is a state machine without I/O that receives one worker's KV events on one gateway. It is addressed
//! by the gateway's index (`node`) and the worker's index. A [`Signal`] is a scheduled input for it.

use covey_events::subscriber::{Input as SubscriberInput, Output as SubscriberOutput};
use covey_mesh::input::{Input, Local};
use covey_mesh::subscriber::FeedReport;

use super::super::World;
use super::super::event::Event;
use super::{Signal, SimSubscriber, SubscriberSignal};
use crate::check::coverage_counters;

/// The interval between a subscriber's progress reports.
const REPORT_US: u64 = 500_000;
/// The minimum delay before a subscriber reconnects.
const RETRY_US_MIN: u64 = 100_000;
/// The maximum delay before a subscriber reconnects.
const RETRY_US_MAX: u64 = 600_000;
/// How long a signal is postponed if its gateway is suspended.
const PAUSED_US: u64 = 20_000;

impl World {
    /// Schedules a signal for a subscriber, if it exists. The signal is tagged with the current process and connection,
    /// so that it can be discarded if either changes.
    pub(super) fn signal_subscriber(
        &mut self,
        at_us: u64,
        node: usize,
        worker: usize,
        signal: Signal,
    ) {
        let start = self.slots[node].mono_zero_us;
        let Some(subscriber) = self.subscriber_mut(node, worker) else {
            return;
        };

        let event = SubscriberSignal {
            node,
            start,
            worker,
            connection: subscriber.connection,
            signal,
        };
        self.schedule_at(at_us, Event::Subscriber(Box::new(event)));
    }

    /// Returns a gateway's subscriber for a worker, if it has one.
    pub(super) fn subscriber_mut(
        &mut self,
        node: usize,
        worker: usize,
    ) -> Option<&mut SimSubscriber> {
        self.feeds.as_mut()?.subscriber(node, worker)
    }

    /// Delivers a signal to its subscriber, and executes the resulting outputs.
    pub(in crate::world) fn subscriber_event(&mut self, event: SubscriberSignal) {
        // Discard signals that were meant for an earlier gateway process.
        if self.slots[event.node].mono_zero_us != event.start {
            return;
        }
        if self.slots[event.node].is_paused() {
            return self.schedule_after(PAUSED_US, Event::Subscriber(Box::new(event)));
        }

        let SubscriberSignal {
            node,
            worker,
            connection,
            signal,
            ..
        } = event;
        let mono = self.mono_time(node);
        let now_us = self.now_us;
        let is_cut_off = self.is_cut_off(node, worker);
        let Some(subscriber) = self.subscriber_mut(node, worker) else {
            return;
        };

        // Only timers and reports outlive a connection.
        if subscriber.connection != connection && !matches!(signal, Signal::Timer | Signal::Report)
        {
            return;
        }

        match signal {
            // No packets cross a cut between zones.
            Signal::Connected if is_cut_off => self.reconnect(node, worker),
            Signal::Message(_) | Signal::Replayed { .. } | Signal::ReplayEnded { .. }
                if is_cut_off => {}
            Signal::Connected => {
                subscriber.is_connected = true;
                subscriber.last_us = 0;
                subscriber.inner.handle(mono, SubscriberInput::Connected);
            }
            Signal::Message(batch) => subscriber
                .inner
                .handle(mono, SubscriberInput::Message(batch)),
            Signal::Replayed {
                ask: request_id,
                batch,
            } => {
                subscriber
                    .inner
                    .handle(mono, SubscriberInput::Replayed { request_id, batch });
            }
            Signal::ReplayEnded {
                ask: request_id,
                how: outcome,
            } => subscriber.inner.handle(
                mono,
                SubscriberInput::ReplayEnded {
                    request_id,
                    outcome,
                },
            ),
            Signal::ConnectionLost => {
                subscriber.inner.handle(mono, SubscriberInput::Disconnected);
                self.reconnect(node, worker);
            }
            Signal::Timer => {
                // Ignore a timer event that was superseded.
                if subscriber.timer_us.is_none_or(|timer| timer > now_us) {
                    return;
                }
                subscriber.timer_us = None;
                subscriber.inner.handle(mono, SubscriberInput::Elapsed);
            }
            Signal::Report => {
                self.report_progress(node, worker);
                self.signal_subscriber(now_us + REPORT_US, node, worker, Signal::Report);
            }
        }

        self.take_subscriber_outputs(node, worker);
    }

    /// Drops a subscriber's connection, and schedules a new one after a random delay.
    fn reconnect(&mut self, node: usize, worker: usize) {
        let round_trip_us = 2 * self.zone_delay_us(node, worker);
        let Some(feeds) = &mut self.feeds else { return };
        feeds.connections += 1;
        let connection = feeds.connections;
        let wait_us = feeds.delivery.between(RETRY_US_MIN, RETRY_US_MAX) + round_trip_us;

        if let Some(subscriber) = feeds.subscriber(node, worker) {
            subscriber.connection = connection;
            subscriber.is_connected = false;
            self.signal_subscriber(self.now_us + wait_us, node, worker, Signal::Connected);
        }
    }

    /// Reports a subscriber's health and position in the event stream to its mesh node.
    fn report_progress(&mut self, node: usize, worker: usize) {
        let now = self.mono_time(node);
        let Some(subscriber) = self.subscriber_mut(node, worker) else {
            return;
        };

        let state = subscriber.inner.state();
        let report = FeedReport {
            health: state.health,
            since_ms: now.since_ms(state.since),
            silence_ms: None,
            lag_ms: None,
            position: subscriber.inner.key().map_or(0, |key| key.position),
        };

        let worker = self.worker_ids.get(worker);
        self.handle(node, Input::Local(Local::FeedReport { worker, report }));
    }

    /// Drains and executes a subscriber's outputs, then updates its timer.
    pub(super) fn take_subscriber_outputs(&mut self, node: usize, worker: usize) {
        loop {
            let Some(subscriber) = self.subscriber_mut(node, worker) else {
                return;
            };
            let Some(output) = subscriber.inner.poll_output() else {
                break;
            };

            let id = self.worker_ids.get(worker);
            match output {
                SubscriberOutput::RequestReplay { request_id, from } => {
                    self.replay(node, worker, request_id, from)
                }
                SubscriberOutput::RequestHandOff => {
                    self.handle(node, Input::Local(Local::RequestHandOff { worker: id }))
                }
                SubscriberOutput::Reconnect => self.reconnect(node, worker),
                SubscriberOutput::Publish(op) => {
                    self.handle(node, Input::Local(Local::FeedOp(Box::new(op))))
                }
                SubscriberOutput::Reset => {
                    self.handle(node, Input::Local(Local::Reset { worker: id }))
                }
                SubscriberOutput::Probe => self.probe_one(node, worker),
                SubscriberOutput::State(_) => self.report_progress(node, worker),
                SubscriberOutput::SubscriberEvent(event) => {
                    self.increment_counter(coverage_counters::for_subscriber_event(&event))
                }
            }
        }

        self.set_subscriber_timer(node, worker);
    }

    /// Schedules a timer for a subscriber's next deadline, unless an earlier one is already pending.
    fn set_subscriber_timer(&mut self, node: usize, worker: usize) {
        let now_us = self.now_us;
        let subscriber = self.subscriber_mut(node, worker);
        let Some(deadline) = subscriber.and_then(|subscriber| subscriber.inner.next_deadline())
        else {
            return;
        };

        let due_us = self.slots[node].due_us(deadline).max(now_us + 1);
        let Some(subscriber) = self.subscriber_mut(node, worker) else {
            return;
        };
        if subscriber.timer_us.is_none_or(|timer_us| timer_us > due_us) {
            subscriber.timer_us = Some(due_us);
            self.signal_subscriber(due_us, node, worker, Signal::Timer);
        }
    }

    /// Removes a stopped gateway's subscribers and their queued tasks.
    pub(in crate::world) fn drop_subscribers(&mut self, node: usize) {
        let Some(feeds) = &mut self.feeds else { return };
        for subscribers in feeds.subscribers.values_mut() {
            subscribers.remove(&node);
        }
        feeds.tasks.retain(|(owner, _)| *owner != node);
    }

    /// Starts the periodic reports of a new subscriber.
    pub(super) fn start_reports(&mut self, node: usize, worker: usize) {
        self.signal_subscriber(self.now_us + REPORT_US, node, worker, Signal::Report);
    }
}
