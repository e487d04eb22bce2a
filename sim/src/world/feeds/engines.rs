//! Engines: batches, restarts, replacements, replies to replay requests.

use covey_crdt::id::WorkerId;
use covey_events::Event as KvEvent;
use covey_events::subscriber::{Batch, ReplayEnd};
use covey_mesh::input::{Input, Local};

use super::super::World;
use super::super::event::Event;
use super::Signal;
use crate::kernel::Random;
use crate::scenario::CachePlan;
use crate::world::caches::{Cache, LaneBlock};

fn batch(seq: u64, process: u64, events: &[KvEvent]) -> Box<Batch> {
    let print = xxhash_rust::xxh3::xxh3_64_with_seed(&seq.to_le_bytes(), process);
    Box::new(Batch {
        seq,
        print,
        events: events.to_vec(),
        bytes: 100,
        ..Batch::default()
    })
}

impl World {
    /// An engine changes its cache and publishes a batch of events.
    pub(in crate::world) fn engine_step(&mut self, worker: usize) {
        let id = self.worker_ids.get(worker);
        let Some(feeds) = self.feeds.as_mut().filter(|_| !self.is_recovering) else {
            return;
        };
        let gap_us = feeds.plan.batch_ms * 1_000;
        let gap_us = gap_us / 2 + feeds.engine_steps.below(gap_us + 1);
        let cache = feeds.processes.get_mut(&id).and_then(|all| all.last_mut());
        let (seq, events) = cache
            .expect("every worker has an engine")
            .step(&mut feeds.engine_steps);
        self.send_batch(worker, seq, &events);
        self.after(gap_us, Event::Engine { worker });
    }

    /// An engine that serves requests publishes a batch of events, after which it has these blocks.
    pub(in crate::world) fn publish_events(
        &mut self,
        worker: usize,
        events: Vec<KvEvent>,
        blocks: Vec<LaneBlock>,
    ) {
        let id = self.worker_ids.get(worker);
        let Some(feeds) = &mut self.feeds else { return };
        let cache = feeds.processes.get_mut(&id).and_then(|all| all.last_mut());
        let (seq, events) = cache
            .expect("every worker has an engine")
            .push(events, blocks);
        self.send_batch(worker, seq, &events);
    }

    /// Sends a batch of the present process of an engine to its subscribers.
    fn send_batch(&mut self, worker: usize, seq: u64, events: &[KvEvent]) {
        let id = self.worker_ids.get(worker);
        let Some(feeds) = &mut self.feeds else { return };
        let process = feeds.processes[&id].len() as u64;
        feeds.batches_us.entry(id).or_default().push(self.now_us);
        let subscribers = feeds.subscribers.get(&worker).into_iter().flatten();
        let subscribers: Vec<usize> = subscribers
            .filter(|(_, subscriber)| subscriber.is_connected)
            .map(|(node, _)| *node)
            .collect();
        let mut deliveries = Vec::new();
        for node in subscribers {
            if feeds.delivery.chance(feeds.plan.loss) {
                continue;
            }
            let copies = 1 + u64::from(feeds.delivery.chance(feeds.plan.duplicate));
            for _ in 0..copies {
                let at_us = feeds.arrival_us(self.now_us, node, worker);
                deliveries.push((node, at_us, Signal::Message(batch(seq, process, events))));
            }
        }
        for (node, at_us, signal) in deliveries {
            self.signal(at_us, node, worker, signal);
        }
    }

    /// Starts an engine process with an empty cache.
    pub(in crate::world) fn start_engine(&mut self, worker: usize, boot_id: u64) {
        self.engines[worker].is_down = false;
        self.start_server(worker);
        let id = self.worker_ids.get(worker);
        let Some(feeds) = &mut self.feeds else { return };
        feeds.batches_us.remove(&id);
        let processes = feeds.processes.entry(id).or_default();
        if let Some(service) = &self.service {
            let (groups, kept) = (
                &service.group(worker).engine.cache.groups,
                feeds.plan.kept as usize,
            );
            return processes.push(Cache::recording(boot_id, groups, kept));
        }
        let seed = (worker as u64 + 1) << 32 | boot_id << 16 | processes.len() as u64;
        let kind = (worker + processes.len()).checked_rem(self.plan.caches.len());
        let kind = kind.map_or_else(CachePlan::default, |nth| self.plan.caches[nth].clone());
        processes.push(Cache::new(
            boot_id,
            seed,
            &kind,
            feeds.plan.copies as usize,
            feeds.plan.kept as usize,
        ));
    }

    /// Restarts the engine of a worker. Its subscriptions break.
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
            let us = self.random.faults.below(20_000);
            self.signal(self.now_us + us, node, worker, Signal::ConnectionLost);
        }
    }

    /// Starts the engine of a worker that has replaced `old`.
    pub(in crate::world) fn replace_engine(&mut self, worker: usize, old: &WorkerId) {
        self.start_engine(worker, self.engines[worker].boot_id());
        let Some(feeds) = &mut self.feeds else { return };
        feeds.subscribers.remove(&worker);
        for node in 0..self.slots.len() {
            self.handle(
                node,
                Input::Local(Local::CanReadEvents {
                    worker: old.clone(),
                    can: false,
                }),
            );
            self.register_feed(node, worker);
        }
    }

    /// Breaks the subscription of a gateway.
    pub(in crate::world) fn unsubscribe(&mut self, node: usize, worker: usize) {
        self.signal(self.now_us + 1, node, worker, Signal::ConnectionLost);
    }

    /// Replies to a replay request: completely, in part, or not at all.
    pub(super) fn replay(&mut self, node: usize, worker: usize, ask: u64, from: u64) {
        let (id, is_recovering) = (self.worker_ids.get(worker), self.is_recovering);
        let Some(feeds) = &mut self.feeds else { return };
        let fails = |chance: f64, random: &mut Random| !is_recovering && random.chance(chance);
        if fails(feeds.plan.replay_lost, &mut feeds.delivery) {
            return;
        }
        let Some(processes) = feeds.processes.get(&id) else {
            return;
        };
        let (process, cache) = (processes.len() as u64, processes.last().expect("a process"));
        let mut batches: Vec<_> = cache
            .replay(from)
            .map(|(seq, events)| batch(*seq, process, events))
            .collect();
        let is_cut = fails(feeds.plan.replay_cut, &mut feeds.delivery);
        if is_cut {
            let keep = feeds.delivery.index(batches.len() + 1);
            batches.truncate(keep);
        }
        let mut at_us = self.now_us + 1_000 + feeds.delivery.below(100_000);
        for batch in batches {
            at_us += 50;
            self.signal(at_us, node, worker, Signal::Replayed { ask, batch });
        }
        if !is_cut {
            self.signal(
                at_us + 50,
                node,
                worker,
                Signal::ReplayEnded {
                    ask,
                    how: ReplayEnd::Marked,
                },
            );
        }
    }
}
