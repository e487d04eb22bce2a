//! The engines of the workers: their processes, steps, replies and KV events.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use covey_engine::payload;
use covey_engine::{Engine, Event, Job, Reject, RequestId};
use covey_events::decode;
use covey_mesh::input::MonoTime;
use covey_router::Failure;
use covey_router::fleet::Drain;

use super::super::caches::{self, LaneBlock};
use super::super::{Checks, GroupGauges, World};
use super::Signal;
use super::requests::Reply;

/// The machine of a worker.
#[derive(Debug, Default)]
pub(super) struct Server {
    /// Number of its group.
    pub(super) group: usize,
    /// End of the grace period if it is drained, in microseconds.
    pub(super) drained_us: Option<u64>,
    /// The last start or end of a process.
    pub(super) changed_us: u64,
    /// Times until which gateways cannot connect to it.
    pub(super) blocked_until_us: BTreeMap<usize, u64>,
    slowdown_percent: i64,
    /// Work of its earlier processes.
    past_work_us: u64,
    /// `None` while no process runs.
    pub(super) engine: Option<Engine>,
    /// Time of the scheduled end of its step.
    step_us: Option<u64>,
    /// The cached blocks after each batch of events that is not published yet. Empty if they are not checked.
    states: VecDeque<Vec<LaneBlock>>,
}

impl Server {
    pub(super) fn new(group: usize) -> Self {
        Self {
            group,
            ..Self::default()
        }
    }

    pub(super) fn add_to(&self, gauges: &mut GroupGauges) {
        gauges.work_us += self.past_work_us;
        if let Some(stats) = self.engine.as_ref().map(Engine::stats) {
            gauges.running += 1;
            gauges.work_us += stats.work_us;
            gauges.computed_tokens += stats.prefilled_tokens + stats.generated_tokens;
        }
    }

    fn stop(&mut self, now_us: u64) {
        self.changed_us = now_us;
        self.past_work_us += self.engine.take().map_or(0, |it| it.stats().work_us);
        (self.step_us, self.drained_us) = (None, None);
        self.states.clear();
    }
}

impl World {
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

    /// Drains a worker with a grace period, or ends its drain.
    pub(in crate::world) fn set_drain(&mut self, worker: usize, grace_ms: Option<u64>) {
        let Some(service) = &mut self.service else {
            return;
        };
        service.servers[worker].drained_us = grace_ms.map(|ms| self.now_us + ms * 1_000);
        // Without a mesh, the operator has to tell each gateway.
        for node in 0..self.slots.len() {
            let Some(router) = self.router(node) else {
                continue;
            };
            let drain = grace_ms.map(|ms| Drain::new(Duration::from_millis(ms), router.clock()));
            router.link().set_drain(&self.worker_ids.get(worker), drain);
            self.flush_router(node);
        }
    }

    /// Starts the engine of a worker with an empty cache, in place of the one that runs.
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
        service.servers[worker].engine = Some(Engine::new(config));
        self.slow_down(worker, 0);
    }

    /// Kills engines. The connections of their requests break, and no retry reaches one of them.
    pub(in crate::world) fn stop_servers(&mut self, workers: Range<usize>) {
        if let Some(service) = &mut self.service {
            service.servers[workers.clone()]
                .iter_mut()
                .for_each(|it| it.stop(self.now_us));
            workers.for_each(|worker| self.break_requests_at(worker));
        }
    }

    /// Sends a request to an engine.
    pub(super) fn submit_job(
        &mut self,
        nth: usize,
        worker: usize,
        job: Job,
    ) -> Result<(), Failure> {
        let (now, node) = (self.advance(worker), self.service().in_flight[&nth].node);
        let is_reachable = self.reaches(node, worker);
        let engine = self.service().servers[worker]
            .engine
            .as_mut()
            .filter(|_| is_reachable);
        let submitted = engine
            .ok_or(Failure::Unreachable)?
            .submit(now, RequestId(nth as u64), job);
        // The engine can have completed a step. Its replies are handled in an event of their own.
        self.schedule_step(worker, self.now_us);
        submitted.map_err(|reject| match reject {
            Reject::TooLong { .. } => Failure::Status(400),
            Reject::Busy { .. } => Failure::Status(503),
        })
    }

    pub(super) fn cancel_job(&mut self, nth: usize, worker: usize) {
        let now = self.advance(worker);
        if let Some(engine) = &mut self.service().servers[worker].engine {
            engine.cancel(now, RequestId(nth as u64));
            self.schedule_step(worker, self.now_us);
        }
    }

    /// Completes the steps of an engine that have ended. Returns the present time.
    fn advance(&mut self, worker: usize) -> MonoTime {
        let (now, is_checked) = (
            MonoTime { us: self.now_us },
            self.watch.checks > Checks::Off,
        );
        let service = self.service();
        let (server, names) = (&mut service.servers[worker], &service.audit.names);
        if let Some(engine) = &mut server.engine {
            engine.step_observed(now, |engine| {
                if is_checked {
                    server.states.push_back(caches::blocks_of(engine, names));
                }
            });
        }
        now
    }

    fn schedule_step(&mut self, worker: usize, at_us: u64) {
        let step_us = &mut self.service().servers[worker].step_us;
        if step_us.is_none_or(|step_us| step_us > at_us) {
            *step_us = Some(at_us);
            self.signal_at(at_us, Signal::Step { worker });
        }
    }

    /// Completes the steps of an engine that have ended, and passes on their results.
    pub(super) fn step_engine(&mut self, worker: usize) {
        let now_us = self.advance(worker).us;
        let service = self.service();
        let (block_tokens, server) = (service.clients.block_tokens, &mut service.servers[worker]);
        let is_due = server
            .step_us
            .take_if(|step_us| *step_us == now_us)
            .is_some();
        let Some(engine) = server.engine.as_mut().filter(|_| is_due) else {
            return;
        };
        let deadline = engine.next_deadline();
        let batches: Vec<_> = std::iter::from_fn(|| engine.poll_kv()).collect();
        let events: Vec<_> = std::iter::from_fn(|| engine.poll_event()).collect();
        if let Some(deadline) = deadline {
            self.schedule_step(worker, deadline.us);
        }
        for batch in batches {
            // As between real programs, the events pass through the engine's encoder and the gateway's decoder.
            let events = decode(&payload::vllm(block_tokens, &batch.events)).events;
            let blocks = self.service().servers[worker].states.pop_front();
            self.publish_events(worker, events, blocks.unwrap_or_default());
        }
        for event in events {
            match event {
                Event::Admitted { id, cached_tokens } => {
                    self.record_cached(id.0 as usize, cached_tokens)
                }
                Event::Token { id, emitted: 1 } => {
                    self.audit_computed(id.0 as usize, false);
                    self.reply(id.0 as usize, Reply::FirstToken);
                }
                Event::Finished { id } => {
                    self.audit_computed(id.0 as usize, true);
                    self.reply(id.0 as usize, Reply::Completed);
                }
                Event::Preempted { .. } => self.increment_counter("request-preempted"),
                Event::Token { .. } => {}
            }
        }
    }
}
