//! [`Engines`] runs the inference engine model on each worker, in plans with clients.
//!
//! An engine works in *steps*, each one iteration of continuous batching. An event is scheduled for the end of each step.

use std::collections::{HashMap, VecDeque};
use std::ops::{Index, IndexMut};

use covey_crdt::hash::BlockHash;
use covey_engine::{
    BlockKey, Engine, Event, ExternalStore, Job, Reject, RequestId, Stats, payload,
};
use covey_mesh::input::MonoTime;
use covey_router::Failure;
use covey_router::engine::{Hits, Report, Requests, UNTRACKED};

use super::fleet::Fleet;
use crate::caches::{self, LaneBlock};
use crate::scenario::WorkerGroup;
use crate::world::signal::Signal;
use crate::world::timeline::Timeline;

/// A period in which engines crash if they run more than `running_max` requests.
#[derive(Clone, Copy, Debug, Default)]
struct MemoryShortage {
    running_max: usize,
    until_us: u64,
}

/// A worker's machine, which outlives engine restarts.
#[derive(Debug, Default)]
pub(crate) struct Server {
    /// `None` while no process runs.
    pub(crate) engine: Option<Engine>,
    /// When the grace period ends, if the worker is being drained.
    pub(crate) drained_us: Option<u64>,
    /// When the engine last started or stopped.
    pub(crate) changed_us: u64,
    /// The metrics that the engine keeps reporting, and until when.
    pub(crate) frozen_metrics: Option<(Report, u64)>,
    /// The final statistics of earlier engine processes.
    pub(crate) past_stats: Vec<Stats>,
    slowdown_percent: i64,
    /// When the next step event is scheduled.
    step_us: Option<u64>,
    /// The cache contents after each unpublished KV event batch. Empty if checks are disabled.
    states: VecDeque<Vec<LaneBlock>>,
}

impl Server {
    pub(crate) fn stats(&self) -> Option<Stats> {
        self.engine.as_ref().map(Engine::stats)
    }

    /// Adds `percent` to the machine's slowdown. A negative value undoes an earlier slowdown.
    pub(crate) fn slow_down(&mut self, percent: i64) {
        self.slowdown_percent += percent;
        if let Some(engine) = &mut self.engine {
            engine.slow_down(self.slowdown_percent.max(0) as u64);
        }
    }

    /// Kills the engine, if one is running.
    pub(crate) fn stop(&mut self, now_us: u64) {
        self.changed_us = now_us;
        self.past_stats.extend(self.stats());
        self.engine = None;
        self.step_us = None;
        self.frozen_metrics = None;
        self.drained_us = None;
        self.states.clear();
    }
}

/// A batch of KV events, with the resulting cache contents.
pub(crate) struct KvBatch {
    pub(crate) events: Vec<covey_events::Event>,
    pub(crate) blocks: Vec<LaneBlock>,
}

/// What an engine has produced since its previous step event.
#[derive(Default)]
pub(crate) struct StepOutput {
    pub(crate) batches: Vec<KvBatch>,
    /// The progress of its requests.
    pub(crate) events: Vec<Event>,
}

/// All workers' machines.
pub(crate) struct Engines {
    /// Maps each engine block key to the hash that gateways use. Never iterated, so hash order cannot affect a run.
    pub(crate) mesh_hashes: HashMap<BlockKey, BlockHash>,
    servers: Vec<Server>,
    /// Each worker group's external KV store.
    external_stores: Vec<Option<ExternalStore>>,
    /// The current or most recent memory shortage.
    memory_shortage: MemoryShortage,
}

impl Engines {
    /// Creates the machines. Their engines are started later.
    pub(crate) fn new(fleet: &Fleet) -> Self {
        Self {
            mesh_hashes: HashMap::new(),
            servers: (0..fleet.len()).map(|_| Server::default()).collect(),
            external_stores: external_stores(&fleet.groups, fleet.block_tokens),
            memory_shortage: MemoryShortage::default(),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter()
    }

    /// Starts an engine with an empty cache on a stopped machine.
    pub(crate) fn start(&mut self, fleet: &Fleet, worker: usize, has_events: bool) {
        let hash_seed = (worker as u64 + 1) << 32 | fleet[worker].boots.len() as u64;
        let plan = &fleet.group(worker).engine;
        let mut config = plan.config(fleet[worker].capacity_tokens, fleet.block_tokens, hash_seed);
        config.has_events = has_events;
        config.external_store = self.external_stores[fleet.group_of[worker]].clone();
        self[worker].engine = Some(Engine::new(config));

        // Apply the machine's existing slowdown to the new engine.
        self[worker].slow_down(0);
    }

    /// Queues a job's `sequences`. Fails if no engine is running, or with the HTTP status of its rejection.
    pub(crate) fn submit(
        &mut self,
        timeline: &mut Timeline,
        worker: usize,
        sequences: &[RequestId],
        job: &Job,
    ) -> Result<(), Failure> {
        let mut submitted = Ok(());
        for (index, id) in sequences.iter().enumerate() {
            let (engine, now) = self.advance(timeline, worker).ok_or(Failure::Unreachable)?;
            submitted = engine.submit(now, *id, job.clone());
            if submitted.is_err() {
                if index > 0 {
                    self.cancel(timeline, worker, sequences);
                }
                break;
            }
        }

        // Advancing the engine may have completed a step. Handle its results in a separate event.
        self.schedule_step(timeline, worker, timeline.now_us);

        submitted.map_err(|reject| match reject {
            Reject::TooLong { .. } => Failure::Status(400),
            Reject::Busy { .. } => Failure::Status(503),
        })
    }

    /// Cancels a job's `sequences`, if the engine is still running.
    pub(crate) fn cancel(
        &mut self,
        timeline: &mut Timeline,
        worker: usize,
        sequences: &[RequestId],
    ) {
        for id in sequences {
            // Cancelling can complete a step, whose cache contents must be recorded first.
            let Some((engine, now)) = self.advance(timeline, worker) else {
                return;
            };
            engine.cancel(now, *id);
        }
        self.schedule_step(timeline, worker, timeline.now_us);
    }

    /// Advances a worker's engine to the current time, and returns both. If checks are enabled, records the cache contents
    /// after each KV event batch.
    pub(crate) fn advance(
        &mut self,
        timeline: &Timeline,
        worker: usize,
    ) -> Option<(&mut Engine, MonoTime)> {
        let now = MonoTime {
            us: timeline.now_us,
        };
        let Server { engine, states, .. } = &mut self.servers[worker];
        let engine = engine.as_mut()?;

        engine.step_observed(now, |engine| {
            if timeline.is_checked() {
                states.push_back(caches::blocks_of(engine, &self.mesh_hashes));
            }
        });
        Some((engine, now))
    }

    /// Schedules a step event, unless one is already due by `at_us`.
    fn schedule_step(&mut self, timeline: &mut Timeline, worker: usize, at_us: u64) {
        let step_us = &mut self[worker].step_us;
        if step_us.is_none_or(|step_us| step_us > at_us) {
            *step_us = Some(at_us);
            timeline.at(at_us, Signal::Step { worker });
        }
    }

    /// Handles a step event, and schedules the next one. Returns `None` if the event was superseded.
    pub(crate) fn step(
        &mut self,
        timeline: &mut Timeline,
        fleet: &Fleet,
        worker: usize,
    ) -> Option<StepOutput> {
        self.advance(timeline, worker);
        let server = &mut self[worker];
        server.step_us.take_if(|at_us| *at_us == timeline.now_us)?;
        let engine = server.engine.as_mut()?;

        let deadline = engine.next_deadline();
        let mut output = StepOutput::default();
        while let Some(batch) = engine.poll_kv() {
            // Round-trip the events through vLLM's wire format, as in a real deployment.
            let events =
                covey_events::decode(&payload::vllm(fleet.block_tokens, &batch.events)).events;
            let blocks = server.states.pop_front().unwrap_or_default();
            output.batches.push(KvBatch { events, blocks });
        }
        output.events = std::iter::from_fn(|| engine.poll_event()).collect();

        if let Some(deadline) = deadline {
            self.schedule_step(timeline, worker, deadline.us);
        }
        Some(output)
    }

    /// Makes engines crash above `running_max` running requests.
    pub(crate) const fn start_memory_shortage(&mut self, running_max: usize, until_us: u64) {
        self.memory_shortage = MemoryShortage {
            running_max,
            until_us,
        };
    }

    pub(crate) fn is_out_of_memory(&self, now_us: u64, worker: usize) -> bool {
        let shortage = self.memory_shortage;
        let is_over_limit = |stats: Stats| stats.running > shortage.running_max;
        now_us < shortage.until_us && self[worker].stats().is_some_and(is_over_limit)
    }

    /// Returns a worker's current metrics, or `None` if its engine is not running.
    pub(crate) fn metrics(&self, now_us: u64, fleet: &Fleet, worker: usize) -> Option<Report> {
        if let Some((report, until_us)) = &self[worker].frozen_metrics
            && now_us < *until_us
        {
            return Some(report.clone());
        }

        let stats = self[worker].stats()?;
        let boot_id = if fleet.omits_start_time(worker) {
            UNTRACKED.to_owned()
        } else {
            fleet.boot_id(worker).as_str().to_owned()
        };
        let requests = Requests {
            running: stats.running as u32,
            waiting: stats.waiting as u32,
            deferred: Default::default(),
        };
        Some(Report {
            boot_id,
            capacity_tokens: fleet.believed_capacity_tokens(worker),
            block_tokens: Some(fleet.block_tokens),
            requests: Some(requests),
            generated_tokens: stats.generated_tokens,
            prompt_tokens: stats.prompt_tokens,
            kv_usage_ppm: Some((stats.kv_usage() * 1e6).ceil() as u32),
            queried_tokens: Some(stats.queried_tokens),
            preemptions: stats.preempted,
            hits: Hits {
                device_tokens: stats.hit_tokens,
                loaded_tokens: stats.external_hit_tokens,
            },
            progress: Some(stats.prefilled_tokens + stats.generated_tokens),
            ..Report::default()
        })
    }

    /// Returns the state of each worker group.
    pub(crate) fn gauges(&self, fleet: &Fleet) -> Vec<GroupGauges> {
        let mut groups = vec![GroupGauges::default(); fleet.groups.len()];
        for (server, group) in self.servers.iter().zip(&fleet.group_of) {
            let gauges = &mut groups[*group];
            for stats in &server.past_stats {
                gauges.add_counters(stats);
            }

            if let Some(stats) = server.stats() {
                gauges.running += 1;
                gauges.add_counters(&stats);
                gauges.kv_usage_sum += stats.kv_usage();
                gauges.computed_tokens += stats.prefilled_tokens + stats.generated_tokens;
            }
        }
        groups
    }
}

impl Index<usize> for Engines {
    type Output = Server;

    fn index(&self, worker: usize) -> &Server {
        &self.servers[worker]
    }
}

impl IndexMut<usize> for Engines {
    fn index_mut(&mut self, worker: usize) -> &mut Server {
        &mut self.servers[worker]
    }
}

/// The state of a group of workers at one point in time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GroupGauges {
    /// The number of running engines.
    pub(crate) running: usize,
    /// Sum of [`covey_engine::Stats::work_us`] over all engines so far.
    pub(crate) work_us: u64,
    /// Tokens that the running engines have computed.
    pub(crate) computed_tokens: u64,
    /// Sum of the running engines' KV cache usage fractions.
    pub(crate) kv_usage_sum: f64,
    /// Prompt tokens that were looked up in a GPU cache.
    pub(crate) queried_tokens: u64,
    /// Prompt tokens that were found in a GPU cache.
    pub(crate) hit_tokens: u64,
    /// Prompt tokens that were looked up in host memory or an external KV store.
    pub(crate) external_queried_tokens: u64,
    /// Prompt tokens that were loaded from host memory or an external KV store.
    pub(crate) external_hit_tokens: u64,
    pub(crate) preemptions: u64,
}

impl GroupGauges {
    /// Adds the counters that keep counting after their engine has stopped.
    const fn add_counters(&mut self, stats: &covey_engine::Stats) {
        self.work_us += stats.work_us;
        self.queried_tokens += stats.queried_tokens;
        self.hit_tokens += stats.hit_tokens;
        self.external_queried_tokens += stats.external_queried_tokens;
        self.external_hit_tokens += stats.external_hit_tokens;
        self.preemptions += stats.preempted;
    }
}

/// Creates the external KV stores, and returns the one that each worker group uses.
fn external_stores(groups: &[WorkerGroup], block_tokens: u32) -> Vec<Option<ExternalStore>> {
    let mut stores: Vec<Option<ExternalStore>> = Vec::new();
    for (index, group) in groups.iter().enumerate() {
        let tokens = group.engine.external_store_tokens.unwrap_or(0);
        let sharing_group = groups[..index]
            .iter()
            .position(|earlier| earlier.shares_store_with(group));

        stores.push(match sharing_group {
            Some(earlier) => stores[earlier].clone(),
            None => ExternalStore::with_capacity(tokens, block_tokens),
        });
    }
    stores
}
