//! The engine side of KV event subscriptions: publishing batches, restarting, and serving replay requests.
//!
//! Engines publish cache changes in numbered batches. A subscriber that detects a gap asks the engine to replay the
//! missing batches from a bounded buffer. Gateways (`node`) and workers are identified by index.

use covey_crdt::id::WorkerId;
use covey_events::Event as KvEvent;
use covey_events::subscriber::{Batch, ReplayEnd};
use covey_mesh::input::{Input, Local};

use super::super::World;
use super::super::event::Event;
use super::Signal;
use crate::caches::{Cache, LaneBlock};
use crate::scenario::CachePlan;

/// The maximum time for a subscriber to notice that its engine restarted.
const DISCONNECT_US_MAX: u64 = 20_000;
/// How long TCP keepalive takes to close a dead subscription, with the settings of a real gateway.
const KEEPALIVE_TIMEOUT_US: u64 = 11_000_000;
/// The interval between the messages of a replay.
const REPLAY_GAP_US: u64 = 50;

/// Builds a batch with a fingerprint that depends on its sequence number and on the engine process.
fn batch(seq: u64, process: u64, events: &[KvEvent]) -> Box<Batch> {
    let fingerprint = xxhash_rust::xxh3::xxh3_64_with_seed(&seq.to_le_bytes(), process);
    Box::new(Batch {
        seq,
        fingerprint,
        events: events.to_vec(),
        bytes: 100,
        ..Batch::default()
    })
}

impl World {
    /// Publishes a batch of random cache activity and schedules the next one. Only used in plans without clients, and
    /// stops when the fault phase ends.
    pub(in crate::world) fn engine_step(&mut self, worker: usize) {
        if self.is_recovering {
            return;
        }
        let id = self.worker_ids.get(worker);
        let Some(feeds) = &mut self.feeds else { return };

        let mean_gap_us = feeds.plan.batch_ms * 1_000;
        let gap_us = mean_gap_us / 2 + feeds.engine_steps.below(mean_gap_us + 1);

        let cache = feeds
            .processes
            .get_mut(&id)
            .and_then(|processes| processes.last_mut());
        let (seq, events) = cache
            .expect("every worker should have an engine")
            .step(&mut feeds.engine_steps);
        self.send_batch(worker, seq, &events);
        self.schedule_after(gap_us, Event::Engine { worker });
    }

    /// Records and publishes a batch from an engine that serves clients. `blocks` is the resulting cache content.
    pub(in crate::world) fn publish_events(
        &mut self,
        worker: usize,
        events: Vec<KvEvent>,
        blocks: Vec<LaneBlock>,
    ) {
        let id = self.worker_ids.get(worker);
        let Some(feeds) = &mut self.feeds else { return };

        let cache = feeds
            .processes
            .get_mut(&id)
            .and_then(|processes| processes.last_mut());
        let (seq, events) = cache
            .expect("every worker should have an engine")
            .push(events, blocks);
        self.send_batch(worker, seq, &events);
    }

    /// Sends a batch to a worker's connected subscribers, with random loss, duplication and delay.
    fn send_batch(&mut self, worker: usize, seq: u64, events: &[KvEvent]) {
        let id = self.worker_ids.get(worker);
        let Some(feeds) = &self.feeds else { return };
        let process = feeds.processes[&id].len() as u64;

        let subscribers = feeds.subscribers.get(&worker).into_iter().flatten();
        let subscribers: Vec<usize> = subscribers
            .filter(|(_, subscriber)| subscriber.is_connected)
            .map(|(node, _)| *node)
            .collect();

        let mut deliveries = Vec::new();
        for node in subscribers {
            let zone_reached_us = self.now_us + self.zone_delay_us(node, worker);
            let Some(feeds) = &mut self.feeds else { return };
            if feeds.delivery.chance(feeds.plan.loss) {
                continue;
            }
            let copies = 1 + u64::from(feeds.delivery.chance(feeds.plan.duplicate));
            for _ in 0..copies {
                let at_us = feeds.arrival_us(zone_reached_us, node, worker);
                deliveries.push((node, at_us, Signal::Message(batch(seq, process, events))));
            }
        }

        for (node, at_us, signal) in deliveries {
            self.signal_subscriber(at_us, node, worker, signal);
        }
    }

    /// Starts an engine process with an empty cache. If KV events are enabled, also starts a new cache history.
    pub(in crate::world) fn start_engine(&mut self, worker: usize, boot_id: u64) {
        self.engines[worker].is_down = false;
        self.start_server(worker);

        let id = self.worker_ids.get(worker);
        let Some(feeds) = &mut self.feeds else { return };
        let processes = feeds.processes.entry(id).or_default();

        if let Some(service) = &self.service {
            // Client requests drive this cache, so its history only needs recording.
            let groups = &service.group(worker).engine.cache.groups;
            let replay_batches = feeds.plan.retained_batches as usize;
            return processes.push(Cache::recording(groups, replay_batches));
        }

        // Give each process a distinct hash seed, and rotate through the plan's cache layouts.
        let seed = (worker as u64 + 1) << 32 | boot_id << 16 | processes.len() as u64;
        let layout = match (worker + processes.len()).checked_rem(self.plan.caches.len()) {
            Some(index) => self.plan.caches[index].clone(),
            None => CachePlan::default(),
        };
        processes.push(Cache::new(
            seed,
            &layout,
            feeds.plan.copies as usize,
            feeds.plan.retained_batches as usize,
        ));
    }

    /// Restarts a worker's engine, which disconnects its subscribers.
    pub(in crate::world) fn restart_engine(&mut self, worker: usize) {
        self.start_engine(worker, self.engines[worker].boot_id());

        let Some(feeds) = &self.feeds else { return };
        let subscribers: Vec<usize> = feeds
            .subscribers
            .get(&worker)
            .into_iter()
            .flatten()
            .map(|(node, _)| *node)
            .collect();
        for node in subscribers {
            let delay_us = self.random.faults.below(DISCONNECT_US_MAX);
            self.signal_subscriber(self.now_us + delay_us, node, worker, Signal::ConnectionLost);
        }
    }

    /// Starts the engine of the worker that replaces `old`, and moves all gateways' subscriptions over to it.
    pub(in crate::world) fn replace_engine(&mut self, worker: usize, old: &WorkerId) {
        self.start_engine(worker, self.engines[worker].boot_id());

        let Some(feeds) = &mut self.feeds else { return };
        feeds.subscribers.remove(&worker);
        for node in 0..self.slots.len() {
            self.handle(
                node,
                Input::Local(Local::CanReadEvents {
                    worker: old.clone(),
                    can_read: false,
                }),
            );
            self.register_feed(node, worker);
        }
    }

    /// Breaks a gateway's subscription to a worker.
    pub(in crate::world) fn unsubscribe(&mut self, node: usize, worker: usize) {
        self.signal_subscriber(self.now_us + 1, node, worker, Signal::ConnectionLost);
    }

    /// Handles the start or end of a cut between a gateway and a worker. The cut loses messages, so the subscription breaks
    /// when TCP keepalive notices the cut, or else when it ends.
    pub(in crate::world) fn interrupt_subscription(&mut self, node: usize, worker: usize) {
        if self.is_cut_off(node, worker) {
            let at_us = self.now_us + KEEPALIVE_TIMEOUT_US;
            self.signal_subscriber(at_us, node, worker, Signal::ConnectionLost);
        } else {
            self.unsubscribe(node, worker);
        }
    }

    /// Serves replay request `request_id` by resending the buffered batches, starting at sequence number `from`.
    /// During the fault phase, the response may be lost or truncated.
    pub(super) fn replay(&mut self, node: usize, worker: usize, request_id: u64, from: u64) {
        let id = self.worker_ids.get(worker);
        let round_trip_us = 2 * self.zone_delay_us(node, worker);
        let Some(feeds) = &mut self.feeds else { return };
        if !self.is_recovering && feeds.delivery.chance(feeds.plan.replay_lost) {
            return;
        }

        let Some(processes) = feeds.processes.get(&id) else {
            return;
        };
        let process = processes.len() as u64;
        let cache = processes
            .last()
            .expect("a worker should have at least one process");
        let mut batches: Vec<_> = cache
            .replay(from)
            .map(|(seq, events)| batch(*seq, process, events))
            .collect();

        let is_truncated = !self.is_recovering && feeds.delivery.chance(feeds.plan.replay_cut);
        if is_truncated {
            let keep = feeds.delivery.index(batches.len() + 1);
            batches.truncate(keep);
        }

        let mut at_us = self.now_us + round_trip_us + 1_000 + feeds.delivery.below(100_000);
        for batch in batches {
            at_us += REPLAY_GAP_US;
            self.signal_subscriber(
                at_us,
                node,
                worker,
                Signal::Replayed {
                    ask: request_id,
                    batch,
                },
            );
        }

        // A truncated replay never sends its end marker.
        if !is_truncated {
            self.signal_subscriber(
                at_us + REPLAY_GAP_US,
                node,
                worker,
                Signal::ReplayEnded {
                    ask: request_id,
                    how: ReplayEnd::Complete,
                },
            );
        }
    }
}
