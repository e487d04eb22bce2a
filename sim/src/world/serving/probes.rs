//! Simulates the workers' responses to probes, and checks that each restart is counted once (invariant I16).
//!
//! Gateways share the probing work: a worker's *owners* probe it on behalf of the whole mesh. `node` and `worker` are
//! simulator indexes, while `worker_entry` is the router's record of a worker.

use std::ops::Range;

use covey_mesh::input::{UNTRACKED, counted_restarts};
use covey_router::engine::{Hits, Report, Requests, is_understated};
use covey_router::probes::{Action, EngineProcess, Probe, ProbeRequest, Reply};
use covey_router::workers::{Check, Worker};
use covey_router::{Instant, REGISTERS_SETTLE, Router, micros};

use super::super::World;
use super::Signal;
use super::endpoints;
use super::engines::Disruption;
use super::gateway::Probing;
use super::prober::{ProbeTask, SentProbe};
use crate::check::invariants::i16_restarts::{self, Scrape, Witness};
use crate::scenario::PathFault;

impl World {
    /// Starts a gateway's due probes, and completes those whose responses have arrived.
    pub(super) fn send_probes(&mut self, node: usize, router: &Router) {
        let Some(Probing::Http(tasks)) = self.probing(node) else {
            return self.probe_instantly(node, router);
        };

        let mut tasks = std::mem::take(tasks);
        for task in tasks.iter_mut() {
            self.run_probe_task(node, task, router.clock().now());
        }
        if let Some(probing) = self.probing(node) {
            *probing = Probing::Http(tasks);
        }
    }

    /// Continues a gateway's probes between two ticks, because one of them has crossed between zones.
    pub(super) fn advance_probes(&mut self, node: usize) {
        if let Some(router) = self.router(node) {
            self.send_probes(node, &router);
            self.flush_router(node);
        }
    }

    /// Sends a probe or its response between a gateway and a worker, and returns when it arrives.
    fn transmit_probe(&mut self, node: usize, worker: Option<usize>) -> u64 {
        let zone_delay_us = worker.map_or(0, |worker| self.zone_delay_us(node, worker));
        let arrives_us = self.now_us + self.draw_worker_delay_us() + zone_delay_us;
        if zone_delay_us > 0 {
            self.signal_at(arrives_us, Signal::ProbeArrival { node });
        }
        arrives_us
    }

    fn probing(&mut self, node: usize) -> Option<&mut Probing> {
        Some(&mut self.slots[node].gateway.as_mut()?.probing)
    }

    fn run_probe_task(&mut self, node: usize, task: &mut ProbeTask, now: Instant) {
        for sent in std::mem::take(&mut task.in_flight) {
            self.advance_probe(node, task, sent);
        }

        while let Some(action) = task.poll(now) {
            match action {
                Action::Send(request) => {
                    let worker = self.worker_ids.number(task.worker.id());
                    if request.probe == Probe::Metrics {
                        task.truth_at_scrape = worker.map(|worker| self.restart_truth(worker));
                    }

                    self.increment_counter(if request.probe == Probe::Metrics {
                        "metrics-read"
                    } else {
                        "worker-probed"
                    });
                    let sent = SentProbe {
                        request,
                        timeout_us: self.now_us + micros(request.timeout()),
                        arrives_us: self.transmit_probe(node, worker),
                        response: None,
                    };
                    self.advance_probe(node, task, sent);
                }
                // The boot ID takes the same path as in plans without routers, which can delay it or reach another engine.
                Action::Publish(process) => match self.worker_ids.number(task.worker.id()) {
                    Some(worker) if self.omits_start_time(worker) => {
                        self.check_restart_count(worker, &mut task.witness, &process);
                        self.send_probe_result(node, worker, Some(process));
                    }
                    Some(worker) => self.probe_one(node, worker),
                    None => {}
                },
                Action::Wait { .. } => {}
            }
        }
    }

    fn restart_truth(&self, worker: usize) -> i16_restarts::Truth {
        let server = &self.serving().servers[worker];
        let stats = server.engine.as_ref().map(covey_engine::Engine::stats);
        i16_restarts::Truth {
            restarts: self.engines[worker].boot_ids.len() as u64 - 1,
            prompt_tokens: stats
                .as_ref()
                .or(server.past_stats.last())
                .map_or(0, |stats| stats.prompt_tokens),
        }
    }

    /// Compares the restart count that a gateway publishes with the engine's real restarts (I16).
    fn check_restart_count(
        &mut self,
        worker: usize,
        witness: &mut Witness,
        process: &EngineProcess,
    ) {
        let seen = std::mem::take(witness);
        let scrape = Scrape {
            counted: counted_restarts(process.boot_id.as_str())
                .expect("an engine without a start time should have a restart count"),
            at_start: seen.at_start.unwrap_or_default(),
            at_end: self.restart_truth(worker),
        };

        let highest = &mut self.engines[worker].highest_count;
        self.outcome
            .violations
            .extend(scrape.check_justified(*highest));
        if scrape.counted > highest.counted {
            *highest = scrape;
            self.increment_counter("restart-counted");
        }

        if let Some(previous) = seen.previous
            && seen.has_found_engine_stopped
        {
            self.outcome
                .violations
                .extend(scrape.check_detected(previous));
        }
        witness.previous = Some(scrape);
    }

    /// Moves a probe along its round trip. Passes the result to its task, or leaves the probe in flight.
    fn advance_probe(&mut self, node: usize, task: &mut ProbeTask, mut sent: SentProbe) {
        let worker = self.worker_ids.number(task.worker.id());
        if worker.is_some_and(|worker| self.path_fault(node, worker) == Some(PathFault::Dropped)) {
            if self.now_us < sent.timeout_us {
                return task.in_flight.push(sent);
            }
            self.increment_counter("probe-timeout");
            return task.on_reply(sent.request, Reply::TimedOut);
        }

        if sent.response.is_none() && sent.arrives_us <= self.now_us {
            if let Some(worker) = self.connect(node, &task.worker) {
                sent.response = Some(self.answer_probe(node, worker, sent.request));
            } else {
                task.witness.has_found_engine_stopped |=
                    worker.is_some_and(|worker| self.engines[worker].is_down);

                // Only a refusal from another zone takes time.
                if worker.is_none_or(|worker| self.zone_delay_us(node, worker) == 0) {
                    return task.on_reply(sent.request, Reply::ConnectionFailed);
                }
                sent.response = Some(Reply::ConnectionFailed);
            }
            sent.arrives_us = self.transmit_probe(node, worker);
        }

        match sent.response {
            Some(response) if sent.arrives_us <= self.now_us => {
                task.on_reply(sent.request, response)
            }
            Some(_) | None => task.in_flight.push(sent),
        }
    }

    /// Returns a worker's index, or `None` if it refuses a gateway's connections or was replaced by a deployment.
    pub(super) fn connect(&self, node: usize, worker_entry: &Worker) -> Option<usize> {
        let worker = self.worker_ids.number(worker_entry.id())?;
        let is_refused = matches!(
            self.path_fault(node, worker),
            Some(PathFault::Refused | PathFault::Reset)
        );
        (!is_refused && !self.engines[worker].is_down).then_some(worker)
    }

    fn answer_probe(&self, node: usize, worker: usize, request: ProbeRequest) -> Reply {
        if self.path_fault(node, worker) == Some(PathFault::Forbidden) {
            return Reply::new(403, "");
        }

        let group = self.serving().group(worker);
        match request.probe {
            Probe::Health => Reply::new(200, ""),
            Probe::Models => endpoints::models(group),
            Probe::ServerInfo => endpoints::server_info(group, request.path),
            Probe::Metrics => self
                .metrics_of(worker)
                .as_ref()
                .map_or(Reply::ConnectionFailed, endpoints::metrics),
        }
    }

    /// Runs a gateway's due probes, and reports the results to its router immediately.
    fn probe_instantly(&mut self, node: usize, router: &Router) {
        let probes = router.probes();
        let now = router.clock().now();

        while let Some(Probing::Instant(prober)) = self.probing(node)
            && let Some((worker_entry, probe)) = prober.next(router, now)
        {
            match (probe, self.connect(node, &worker_entry)) {
                (Probe::Health, Some(_)) => probes.record_check(&worker_entry, Check::Passed),
                (Probe::Health, None) => probes.record_check(&worker_entry, Check::Failed),
                (Probe::Models, Some(worker)) => {
                    let description = self.serving().group(worker).description();
                    probes.record_description(&worker_entry, description.unwrap_or_default());
                    probes.record_probe_end(&worker_entry, now);
                }
                (Probe::Metrics, Some(worker)) => {
                    self.read_metrics(node, worker, router, &worker_entry)
                }
                (Probe::Models | Probe::Metrics, None) | (Probe::ServerInfo, _) => {}
            }
        }
    }

    /// Returns up to two gateways that probe a worker on behalf of the mesh.
    pub(in crate::world) fn owners_of(&self, worker: usize) -> Vec<usize> {
        let is_owner = |node: &usize| {
            self.router(*node)
                .and_then(|router| router.worker(&self.worker_ids.get(worker)))
                .is_some_and(|worker_entry| worker_entry.is_probe_owner())
        };
        (0..self.slots.len()).filter(is_owner).take(2).collect()
    }

    /// Prevents a worker's first owner from connecting to it for `for_ms`.
    pub(in crate::world) fn block_owner(&mut self, worker: usize, for_ms: u64) {
        if let Some(&node) = self.owners_of(worker).first() {
            self.increment_counter("owner-blocked");
            let until_us = self.now_us + for_ms * 1_000;
            self.service().servers[worker].disruptions.insert(
                node,
                Disruption {
                    effect: PathFault::Refused,
                    until_us,
                },
            );
        }
    }

    /// Returns the GPU cache size in a worker's metrics, which can differ from the actual size.
    pub(in crate::world) fn reported_capacity_tokens(&self, worker: usize) -> u64 {
        self.service
            .as_ref()
            .and_then(|service| service.group(worker).engine.reported_cache_tokens)
            .unwrap_or(self.engines[worker].capacity_tokens)
    }

    /// Returns the reported cache size, unless gateways reject it as far below the context length. By default, the context
    /// length is the real cache size, as it is in `covey-sim worker`.
    pub(in crate::world) fn believed_capacity_tokens(&self, worker: usize) -> Option<u64> {
        let reported_tokens = self.reported_capacity_tokens(worker);
        let context_tokens = self
            .service
            .as_ref()
            .and_then(|service| service.group(worker).context_tokens())
            .unwrap_or(self.engines[worker].capacity_tokens);
        (!is_understated(reported_tokens, context_tokens)).then_some(reported_tokens)
    }

    /// Makes the given workers repeat their current metrics for `for_ms`, although their engines go on computing.
    pub(in crate::world) fn freeze_metrics(&mut self, workers: Range<usize>, for_ms: u64) {
        if self.service.is_none() {
            return;
        }

        let until_us = self.fault_end_us(for_ms);
        for worker in workers {
            let frozen = self.metrics_of(worker).map(|report| (report, until_us));
            self.service().servers[worker].frozen_metrics = frozen;
        }
        self.increment_counter("metrics-frozen");
    }

    /// Returns a worker's current metrics, or `None` if its engine is not running.
    fn metrics_of(&self, worker: usize) -> Option<Report> {
        if let Some((report, until_us)) = &self.serving().servers[worker].frozen_metrics
            && self.now_us < *until_us
        {
            return Some(report.clone());
        }

        let boot_id = self
            .worker_ids
            .boot_id(worker, self.engines[worker].boot_id());
        let boot_id = if self.omits_start_time(worker) {
            UNTRACKED
        } else {
            boot_id.as_str()
        };
        let service = self.serving();
        let stats = service.servers[worker].engine.as_ref()?.stats();

        let requests = Requests {
            running: stats.running as u32,
            waiting: stats.waiting as u32,
            deferred: Default::default(),
        };
        Some(Report {
            boot_id: boot_id.to_owned(),
            capacity_tokens: self.believed_capacity_tokens(worker),
            block_tokens: Some(service.clients.block_tokens),
            requests: Some(requests),
            is_asleep: false,
            is_prefix_caching_off: false,
            engine_ranks: None,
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
        })
    }

    /// Passes a worker's metrics to the router directly.
    fn read_metrics(&mut self, node: usize, worker: usize, router: &Router, worker_entry: &Worker) {
        let Some(report) = self.metrics_of(worker) else {
            return;
        };
        let link = router.link();
        router
            .probes()
            .record_report(worker_entry, &report, &link.incarnation(worker_entry.id()));

        // Compare the request counts later, once the peers' load reports have had time to arrive.
        let total = Signal::Total {
            node,
            worker,
            requests: report.requests.unwrap_or_default().all(),
            accounted: link.mesh_load(worker_entry).requests,
        };
        self.signal_at(self.now_us + micros(REGISTERS_SETTLE), total);

        // Also send the boot ID through the simulated probe path, which can delay it or reach a different engine.
        self.probe_one(node, worker);
    }

    /// Lets a router detect external load on a worker. `requests` is the count that the worker reported in a scrape,
    /// and `mesh_requests` is the count that the gateways knew about at that time.
    pub(super) fn record_total(
        &mut self,
        node: usize,
        worker: usize,
        requests: u32,
        mesh_requests: u32,
    ) {
        let Some(router) = self.router(node) else {
            return;
        };
        if let Some(worker_entry) = router.worker(&self.worker_ids.get(worker)) {
            self.refresh_router(node);
            router
                .probes()
                .record_total(&worker_entry, requests, mesh_requests);
        }
    }
}
