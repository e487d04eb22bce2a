//! Runs the inference engine model on each worker, and forwards its responses and KV events.
//!
//! An engine works in *steps*, each one iteration of continuous batching. The simulator schedules an event for the end
//! of each step. Gateways (`node`) and workers are identified by index.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use covey_engine::payload;
use covey_engine::{Engine, Event, ExternalStore, Job, Reject, RequestId, Stats};
use covey_events::decode;
use covey_mesh::input::MonoTime;
use covey_router::Failure;
use covey_router::engine::Report;
use covey_router::workers::Drain;

use super::super::{Checks, GroupGauges, World};
use super::Signal;
use super::requests::Reply;
use crate::caches::{self, LaneBlock};
use crate::scenario::{PathFault, WorkerGroup};
use crate::workload::RequestForm;

/// How long an engine takes to restart after a request or a memory shortage has crashed it.
const CRASH_RESTART_MS: u64 = 1_500;

/// A fault between one gateway and a worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct Disruption {
    pub(super) effect: PathFault,
    pub(super) until_us: u64,
}

/// A period in which engines crash if they run more than `running_max` requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemoryShortage {
    running_max: usize,
    until_us: u64,
}

/// A worker's machine, which outlives engine restarts.
#[derive(Debug, Default)]
pub(super) struct Server {
    /// The index of the worker's group.
    pub(super) group: usize,
    /// When the grace period ends, if the worker is being drained.
    pub(super) drained_us: Option<u64>,
    /// When the engine last started or stopped.
    pub(super) changed_us: u64,
    /// The current or most recent fault between each gateway and this worker.
    pub(super) disruptions: BTreeMap<usize, Disruption>,
    slowdown_percent: i64,
    /// When the engine's current or most recent pause ends.
    pub(super) paused_until_us: u64,
    /// The metrics that the engine keeps reporting, and until when.
    pub(super) frozen_metrics: Option<(Report, u64)>,
    /// The final statistics of earlier engine processes.
    pub(super) past_stats: Vec<Stats>,
    /// `None` while no process runs.
    pub(super) engine: Option<Engine>,
    /// When the next step event is scheduled.
    step_us: Option<u64>,
    /// The cache contents after each unpublished KV event batch. Empty if checks are disabled.
    states: VecDeque<Vec<LaneBlock>>,
}

impl Server {
    pub(super) fn new(group: usize) -> Self {
        Self {
            group,
            ..Self::default()
        }
    }

    /// Returns the current fault between a gateway and this worker.
    pub(super) fn path_fault(&self, node: usize, now_us: u64) -> Option<PathFault> {
        let disruption = self.disruptions.get(&node)?;
        (now_us < disruption.until_us).then_some(disruption.effect)
    }

    /// Returns when the engine last started or stopped, or when a gateway's trouble with it ends if that is later.
    pub(super) fn undisturbed_since_us(&self, node: usize) -> u64 {
        let until_us = self
            .disruptions
            .get(&node)
            .map_or(0, |disruption| disruption.until_us);
        self.changed_us.max(until_us)
    }

    /// Adds this worker's statistics to its group's totals.
    pub(super) fn add_to(&self, gauges: &mut GroupGauges) {
        for stats in &self.past_stats {
            gauges.add_counters(stats);
        }

        if let Some(stats) = self.engine.as_ref().map(Engine::stats) {
            gauges.running += 1;
            gauges.add_counters(&stats);
            gauges.kv_usage_sum += stats.kv_usage();
            gauges.computed_tokens += stats.prefilled_tokens + stats.generated_tokens;
        }
    }

    fn stop(&mut self, now_us: u64) {
        self.changed_us = now_us;
        if let Some(engine) = self.engine.take() {
            self.past_stats.push(engine.stats());
        }
        self.step_us = None;
        self.paused_until_us = self.paused_until_us.min(now_us);
        self.frozen_metrics = None;
        self.drained_us = None;
        self.states.clear();
    }
}

impl World {
    /// Adds `percent` to a worker's slowdown. A negative value undoes an earlier slowdown.
    pub(in crate::world) fn slow_down(&mut self, worker: usize, percent: i64) {
        let Some(service) = &mut self.service else {
            return;
        };
        let server = &mut service.servers[worker];
        server.slowdown_percent += percent;
        if let Some(engine) = &mut server.engine {
            engine.slow_down(server.slowdown_percent.max(0) as u64);
        }
    }

    /// Stops the given workers' engines from computing for `for_ms`. A restart ends an engine's pause.
    pub(in crate::world) fn pause_engines(&mut self, workers: Range<usize>, for_ms: u64) {
        let until = MonoTime {
            us: self.fault_end_us(for_ms),
        };
        let Some(service) = &mut self.service else {
            return;
        };

        for server in &mut service.servers[workers] {
            if let Some(engine) = &mut server.engine {
                engine.pause_until(until);
                server.paused_until_us = server.paused_until_us.max(until.us);
            }
        }
        self.increment_counter("workers-paused");
    }

    /// Makes engines crash above `running_max` running requests, for the next `for_ms`.
    pub(in crate::world) fn start_memory_shortage(&mut self, running_max: usize, for_ms: u64) {
        let until_us = self.fault_end_us(for_ms);
        if let Some(service) = &mut self.service {
            service.memory_shortage = Some(MemoryShortage {
                running_max,
                until_us,
            });
        }
    }

    fn is_out_of_memory(&self, worker: usize) -> bool {
        let service = self.serving();
        let (Some(shortage), Some(engine)) =
            (service.memory_shortage, &service.servers[worker].engine)
        else {
            return false;
        };
        self.now_us < shortage.until_us && engine.stats().running > shortage.running_max
    }

    /// Starts draining a worker with a grace period of `grace_ms`, or cancels the drain if that is `None`.
    pub(in crate::world) fn set_drain(&mut self, worker: usize, grace_ms: Option<u64>) {
        let Some(service) = &mut self.service else {
            return;
        };
        service.servers[worker].drained_us = grace_ms.map(|ms| self.now_us + ms * 1_000);

        // Tell every gateway directly, because some routing methods have no mesh to replicate the drain.
        for node in 0..self.slots.len() {
            let Some(router) = self.router(node) else {
                continue;
            };
            let drain = grace_ms.map(|ms| Drain::new(Duration::from_millis(ms), router.clock()));
            router.link().set_drain(&self.worker_ids.get(worker), drain);
            self.flush_router(node);
        }
    }

    /// Starts a worker's engine with an empty cache, killing any engine that is already running.
    pub(in crate::world) fn start_server(&mut self, worker: usize) {
        self.stop_servers(worker..worker + 1);
        let Some(service) = &mut self.service else {
            return;
        };

        let process = &self.engines[worker];
        let hash_seed = (worker as u64 + 1) << 32 | process.boot_ids.len() as u64;
        let block_tokens = service.clients.block_tokens;
        let mut config =
            service
                .group(worker)
                .engine
                .config(process.capacity_tokens, block_tokens, hash_seed);
        config.has_events = self.feeds.is_some();
        config
            .external_store
            .clone_from(&service.external_stores[service.servers[worker].group]);
        service.servers[worker].engine = Some(Engine::new(config));

        // Apply the machine's existing slowdown to the new engine.
        self.slow_down(worker, 0);
    }

    /// Kills the given workers' engines and breaks their requests.
    pub(in crate::world) fn stop_servers(&mut self, workers: Range<usize>) {
        let Some(service) = &mut self.service else {
            return;
        };

        // Stop all engines first, so that a broken request is not retried on one that is about to stop.
        for server in &mut service.servers[workers.clone()] {
            server.stop(self.now_us);
        }
        for worker in workers {
            self.break_requests_at(worker);
        }
    }

    /// Sends a request to an engine. Fails if the engine is unreachable, or with the HTTP status of its rejection.
    pub(super) fn submit_job(
        &mut self,
        request_id: usize,
        worker: usize,
        job: Job,
    ) -> Result<(), Failure> {
        let now = self.advance(worker);
        self.check_acceptable(request_id, worker, &job)?;
        if self.service().servers[worker].engine.is_none() {
            return Err(Failure::Unreachable);
        }

        self.audit_blocks(request_id);
        let mut submitted = Ok(());
        for (index, id) in self.sequence_ids(request_id).enumerate() {
            if index > 0 {
                self.advance(worker);
            }
            if let Some(engine) = &mut self.service().servers[worker].engine {
                submitted = engine.submit(now, id, job.clone());
            }
            if submitted.is_err() {
                if index > 0 {
                    self.cancel_sequences(request_id, worker);
                }
                break;
            }
        }

        // Advancing the engine may have completed a step. Handle its results in a separate event.
        self.schedule_step(worker, self.now_us);

        submitted.map_err(|reject| match reject {
            Reject::TooLong { .. } => Failure::Status(400),
            Reject::Busy { .. } => Failure::Status(503),
        })
    }

    /// Fails if a request does not get as far as the engine's queue.
    fn check_acceptable(&self, request_id: usize, worker: usize, job: &Job) -> Result<(), Failure> {
        let service = self.serving();
        let request = &service.in_flight[&request_id];
        if self.engines[worker].is_down {
            return Err(Failure::Unreachable);
        }

        let group = service.group(worker);
        let client = service.clients.plan(&request.sent);
        let tokens = u64::from(job.prompt_tokens() + job.output_tokens());
        match self.path_fault(request.node, worker) {
            Some(PathFault::Refused | PathFault::Reset | PathFault::Dropped) => {
                Err(Failure::Unreachable)
            }
            // Gateways without a key of their own pass a 403 on to the client.
            Some(PathFault::Forbidden) => Err(Failure::Status(403)),
            Some(PathFault::Status(status)) => Err(Failure::Status(status)),
            None if !group.has_model_of(client) => Err(Failure::Status(404)),
            None if group.context_tokens().is_some_and(|limit| tokens > limit) => {
                Err(Failure::Status(400))
            }
            None if client.form == RequestForm::Failing => Err(Failure::Status(500)),
            None if let RequestForm::FailingRepeats(status) = client.form
                && (request.is_hedge() || request.broken_at.is_some()) =>
            {
                Err(Failure::Status(status))
            }
            None => Ok(()),
        }
    }

    /// Returns the engine's IDs for a request's sequences. The last one is the request's own ID, and only that sequence
    /// produces replies.
    fn sequence_ids(&self, request_id: usize) -> impl Iterator<Item = RequestId> + use<> {
        let service = self.serving();
        let form = service
            .clients
            .plan(&service.in_flight[&request_id].sent)
            .form;
        (0..u64::from(form.actual_sequences()))
            .rev()
            .map(move |sequence| RequestId(sequence << 48 | request_id as u64))
    }

    fn cancel_sequences(&mut self, request_id: usize, worker: usize) {
        let now = MonoTime { us: self.now_us };
        for id in self.sequence_ids(request_id) {
            // Cancelling can complete a step, whose cache contents must be recorded first.
            self.advance(worker);
            if let Some(engine) = &mut self.service().servers[worker].engine {
                engine.cancel(now, id);
            }
        }
    }

    /// Cancels a request on its engine, if the engine is still running.
    pub(super) fn cancel_job(&mut self, request_id: usize, worker: usize) {
        if self.service().servers[worker].engine.is_some() {
            self.cancel_sequences(request_id, worker);
            self.schedule_step(worker, self.now_us);
        }
    }

    /// Returns whether a gateway is still waiting for an engine's replies to a sequence.
    fn is_awaited(&self, id: RequestId, worker: usize) -> bool {
        let request = self.serving().in_flight.get(&(id.0 as usize));
        request.is_some_and(|request| request.worker == Some(worker))
    }

    /// Returns whether computing a sequence crashes its engine. Like all faults, this ends when the recovery begins.
    fn crashes_engine(&self, id: RequestId, worker: usize) -> bool {
        let service = self.serving();
        let Some(request) = service.in_flight.get(&(id.0 as usize)) else {
            return false;
        };

        service.clients.plan(&request.sent).form == RequestForm::Crashing
            && request.worker == Some(worker)
            && !self.is_recovering
    }

    /// Advances an engine to the current time, which it returns. If checks are enabled, records the cache contents
    /// after each KV event batch.
    fn advance(&mut self, worker: usize) -> MonoTime {
        let now = MonoTime { us: self.now_us };
        let is_checked = self.options.checks > Checks::Off;
        let service = self.service();
        let server = &mut service.servers[worker];
        let mesh_hashes = &service.audit.mesh_hashes;

        if let Some(engine) = &mut server.engine {
            engine.step_observed(now, |engine| {
                if is_checked {
                    server
                        .states
                        .push_back(caches::blocks_of(engine, mesh_hashes));
                }
            });
        }
        now
    }

    /// Schedules a step event, unless one is already due by `at_us`.
    fn schedule_step(&mut self, worker: usize, at_us: u64) {
        let step_us = &mut self.service().servers[worker].step_us;
        if step_us.is_none_or(|step_us| step_us > at_us) {
            *step_us = Some(at_us);
            self.signal_at(at_us, Signal::Step { worker });
        }
    }

    /// Handles a step event: advances the engine, schedules its next step, and forwards its KV events and responses.
    pub(super) fn step_engine(&mut self, worker: usize) {
        let now_us = self.advance(worker).us;
        let service = self.service();
        let block_tokens = service.clients.block_tokens;
        let server = &mut service.servers[worker];

        // Ignore a step event that was superseded.
        if server.step_us != Some(now_us) {
            return;
        }
        server.step_us = None;
        let Some(engine) = &mut server.engine else {
            return;
        };

        let deadline = engine.next_deadline();
        let batches: Vec<_> = std::iter::from_fn(|| engine.poll_kv()).collect();
        let events: Vec<_> = std::iter::from_fn(|| engine.poll_event()).collect();
        if let Some(deadline) = deadline {
            self.schedule_step(worker, deadline.us);
        }

        for batch in batches {
            // Round-trip the events through vLLM's wire format, as in a real deployment.
            let events = decode(&payload::vllm(block_tokens, &batch.events)).events;
            let blocks = self.service().servers[worker].states.pop_front();
            self.publish_events(worker, events, blocks.unwrap_or_default());
        }

        for event in events {
            match event {
                Event::Token { id, .. } if self.crashes_engine(id, worker) => {
                    return self.kill_workers(worker..worker + 1, CRASH_RESTART_MS);
                }
                Event::Admitted { id, cached_tokens } => {
                    self.record_cached(id.0 as usize, cached_tokens)
                }
                Event::Token { id, emitted: 1 } if self.is_awaited(id, worker) => {
                    self.audit_computed(id.0 as usize, false);
                    self.send_reply(id.0 as usize, worker, Reply::FirstToken);
                }
                Event::Finished { id } if self.is_awaited(id, worker) => {
                    self.audit_computed(id.0 as usize, true);
                    self.send_reply(id.0 as usize, worker, Reply::Completed);
                }
                Event::Preempted { .. } => self.increment_counter("request-preempted"),
                Event::Token { .. } | Event::Finished { .. } => {}
            }
        }

        if self.is_out_of_memory(worker) {
            self.increment_counter("worker-out-of-memory");
            self.kill_workers(worker..worker + 1, CRASH_RESTART_MS);
        }
    }
}

/// Creates the external KV stores, and returns the one that each worker group uses.
pub(super) fn external_stores(
    groups: &[WorkerGroup],
    block_tokens: u32,
) -> Vec<Option<ExternalStore>> {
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
