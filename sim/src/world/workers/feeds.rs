//! [`Feeds`]: the engines' side of KV events.
//!
//! Engines publish cache changes in numbered batches. A subscriber that detects a gap asks the engine to replay the
//! missing batches from a bounded buffer. Sockets are replaced by random delays and losses.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::WorkerId;
use covey_events::Event as KvEvent;
use covey_events::subscriber::{Batch, ReplayEnd};

use super::engines::KvBatch;
use super::fleet::Fleet;
use crate::caches::Cache;
use crate::check::invariants::EngineStates;
use crate::kernel::Random;
use crate::scenario::{CachePlan, FeedPlan, Plan};
use crate::world::signal::FeedSignal;

/// The interval between the messages of a replay.
const REPLAY_GAP_US: u64 = 50;

/// A batch's sequence number and events.
pub(crate) type Published = (u64, Arc<Vec<KvEvent>>);

/// All publishers of KV events.
pub(crate) struct Feeds {
    /// Drives the engines in a plan without clients.
    pub(crate) activity_random: Random,
    /// Decides the fate of connections and messages.
    pub(crate) delivery_random: Random,
    plan: FeedPlan,
    /// The cache history of each worker's engine processes, oldest first. Includes replaced workers.
    processes: BTreeMap<WorkerId, Vec<Cache>>,
    connections: u64,
}

impl Feeds {
    pub(crate) fn new(seed: u64, plan: FeedPlan) -> Self {
        Self {
            activity_random: Random::new(seed, "engine steps"),
            delivery_random: Random::new(seed, "event delivery"),
            plan,
            processes: BTreeMap::new(),
            connections: 0,
        }
    }

    /// Starts the cache history of a worker's new process.
    pub(crate) fn start_process(&mut self, plan: &Plan, fleet: &Fleet, worker: usize) {
        let processes = self.processes.entry(fleet.ids.get(worker)).or_default();
        let replay_batches = self.plan.retained_batches as usize;
        if plan.serving.is_some() {
            // Client requests drive this cache, so its history only needs recording.
            let groups = &fleet.group(worker).engine.cache.groups;
            return processes.push(Cache::recording(groups, replay_batches));
        }

        // Give each process a distinct hash seed, and rotate through the plan's cache layouts.
        let seed = (worker as u64 + 1) << 32 | fleet[worker].boot() << 16 | processes.len() as u64;
        let layout = match (worker + processes.len()).checked_rem(plan.caches.len()) {
            Some(index) => plan.caches[index].clone(),
            None => CachePlan::default(),
        };
        let copies = self.plan.copies as usize;
        processes.push(Cache::new(seed, &layout, copies, replay_batches));
    }

    /// Returns the cache history of a worker's current process.
    pub(crate) fn cache(&self, worker: &WorkerId) -> &Cache {
        let processes = &self.processes[worker];
        &processes[processes.len() - 1]
    }

    /// Returns the cache histories of all processes.
    pub(crate) fn histories(&self) -> EngineStates<'_> {
        let workers = self.processes.iter();
        EngineStates::new(workers.map(|(worker, caches)| (worker.clone(), &caches[..])))
    }

    /// Generates a batch of random cache activity, and returns it with the time until the next one.
    pub(crate) fn generate(&mut self, worker: &WorkerId) -> (Published, u64) {
        let mean_gap_us = self.plan.batch_ms * 1_000;
        let gap_us = mean_gap_us / 2 + self.activity_random.below(mean_gap_us + 1);

        let cache = current(&mut self.processes, worker);
        (cache.step(&mut self.activity_random), gap_us)
    }

    /// Records the events of an engine that serves clients.
    pub(crate) fn record(&mut self, worker: &WorkerId, batch: KvBatch) -> Published {
        current(&mut self.processes, worker).push(batch.events, batch.blocks)
    }

    /// Builds a batch with a fingerprint that depends on its sequence number and on the engine process.
    pub(crate) fn batch(&self, worker: &WorkerId, seq: u64, events: &[KvEvent]) -> Box<Batch> {
        let process = self.processes[worker].len() as u64;
        Box::new(Batch {
            seq,
            fingerprint: xxhash_rust::xxh3::xxh3_64_with_seed(&seq.to_le_bytes(), process),
            events: events.to_vec(),
            bytes: 100,
            ..Batch::default()
        })
    }

    /// Returns the number of a new connection.
    pub(crate) const fn next_connection(&mut self) -> u64 {
        self.connections += 1;
        self.connections
    }

    /// Draws the delay of each copy of a message that reaches a subscriber: none if it is lost, and two if it is duplicated.
    pub(crate) fn draw_delays_us(&mut self) -> Vec<u64> {
        let random = &mut self.delivery_random;
        if random.chance(self.plan.loss) {
            return Vec::new();
        }

        let copies = 1 + u64::from(random.chance(self.plan.duplicate));
        let delay_us = self.plan.delay_ms * 1_000 + 100;
        (0..copies)
            .map(|_| delay_us + random.below(self.plan.jitter_ms * 1_000 + 1))
            .collect()
    }

    /// Answers replay request `ask` with the buffered batches from sequence number `from`, each with its delay. Unless
    /// `is_reliable` is set, the answer may be lost or truncated.
    pub(crate) fn replay(
        &mut self,
        worker: &WorkerId,
        ask: u64,
        from: u64,
        is_reliable: bool,
    ) -> Vec<(u64, FeedSignal)> {
        if !is_reliable && self.delivery_random.chance(self.plan.replay_lost) {
            return Vec::new();
        }

        let mut signals = Vec::new();
        for (seq, events) in self.cache(worker).replay(from) {
            let batch = self.batch(worker, *seq, events);
            signals.push(FeedSignal::Replayed { ask, batch });
        }

        // A truncated replay never sends its end marker.
        if !is_reliable && self.delivery_random.chance(self.plan.replay_cut) {
            signals.truncate(self.delivery_random.index(signals.len() + 1));
        } else {
            let how = ReplayEnd::Complete;
            signals.push(FeedSignal::ReplayEnded { ask, how });
        }

        let first_us = 1_000 + self.delivery_random.below(100_000);
        let delays_us = (1..).map(|nth| first_us + nth * REPLAY_GAP_US);
        delays_us.zip(signals).collect()
    }
}

fn current<'a>(
    processes: &'a mut BTreeMap<WorkerId, Vec<Cache>>,
    worker: &WorkerId,
) -> &'a mut Cache {
    let cache = processes.get_mut(worker).and_then(|all| all.last_mut());
    cache.expect("every worker should have an engine")
}
