//! [`Routers`] does the background work that a real gateway does for its router: periodic ticks, reports and probes.
//!
//! Gateways share the probing work: a worker's *owners* probe it on behalf of the whole mesh. `worker` is the simulator's index,
//! while `entry` is the router's record of a worker.

use covey_crdt::id::{BootId, ReplicaId};
use covey_mesh::input::{Local, counted_restarts};
use covey_router::probes::{Action, PING_TIMEOUT, Ping, Probe, ProbeRequest, Reply};
use covey_router::workers::{Check, Worker};
use covey_router::{Clock, Instant, REGISTERS_SETTLE, Router, TICK, micros};

use super::discovery::Discovery;
use super::mesh::Mesh;
use crate::check::invariants::i16_restarts::{self, Scrape, Witness};
use crate::scenario::PathFault;
use crate::world::hosts::{HostedRouter, ProbeTask, Probing, SentProbe};
use crate::world::signal::Signal;
use crate::world::timeline::{Purpose, Timeline};
use crate::world::traffic::Service;
use crate::world::workers::{Fleet, endpoints};

/// The interval between ticks.
pub(crate) const TICK_US: u64 = TICK.as_micros() as u64;
/// The number of ticks between peer status updates.
const PEERS_TICKS: u64 = 12;
/// The number of ticks between routing statistics reports, which are sent once per second.
const STATS_TICKS: u64 = 1_000_000 / TICK_US;

/// Creates the router of a gateway that has just started.
pub(crate) fn create(
    timeline: &Timeline,
    fleet: &Fleet,
    service: &Service,
    gateway: usize,
    replica_id: ReplicaId,
) -> HostedRouter {
    let mut config = service.config.clone();
    config.models = vec![fleet.model(0)];
    config.mesh.zone = fleet.zones.gateway_setting(gateway);

    let serving = timeline.plan.serving.as_ref();
    let has_local_clock = serving.is_some_and(|serving| serving.has_local_clocks);
    let started_us = if has_local_clock { timeline.now_us } else { 0 };
    let true_time_us = timeline.clock();
    let clock = Clock::new(move || Instant::from_micros(true_time_us() - started_us));

    let infers_restarts = (0..fleet.len()).any(|worker| fleet.omits_start_time(worker));
    let needs_http =
        timeline.purpose == Purpose::ProtocolTest || infers_restarts || service.has_imperfect_paths;
    let probing = if needs_http {
        Probing::Http(Default::default())
    } else {
        Probing::Instant(Default::default())
    };

    // The low bits of a replica ID are random.
    let seed = replica_id.0 as u64 ^ serving.map_or(0, |serving| serving.router_seed);
    let router =
        Router::new(config, seed, clock).expect("the router configuration should be valid");
    let hosted = HostedRouter::new(router, replica_id, probing);
    if timeline.is_checked() {
        hosted.router.enable_invariant_checks();
    }
    hosted
}

/// Handles the routers' periodic work, and their probes.
pub(crate) struct Routers<'a> {
    pub(crate) timeline: &'a mut Timeline,
    pub(crate) fleet: &'a mut Fleet,
    pub(crate) mesh: &'a mut Mesh,
    pub(crate) service: &'a mut Service,
}

impl Routers<'_> {
    /// Runs one gateway's periodic work: peer status, statistics, the router's tick and worker probes.
    pub(crate) fn tick(&mut self, gateway: usize) {
        let now_us = self.timeline.now_us;
        let is_due = |ticks: u64| (now_us / TICK_US).is_multiple_of(ticks);
        let host = &mut self.mesh.hosts[gateway];
        let Some(router) = host.active_router() else {
            // A gateway restored from a snapshot has no router, but convergence still needs its boot ID probes.
            if self.timeline.is_recovering() && is_due(STATS_TICKS) {
                self.discovery().probe_all(gateway);
            }
            return;
        };

        host.refresh_router(self.fleet);
        let now = host.mono_time(now_us);
        if let (Some(hosted), Some(node)) = (&mut host.router, &host.node) {
            hosted.report_peers(node, now, self.service.method, is_due(PEERS_TICKS));
        }
        if is_due(STATS_TICKS) {
            let in_flight = self.service.ids_at(gateway).len() as u64;
            let stats = Box::new(self.hosted(gateway).stats.report(&router, in_flight));
            self.mesh
                .submit(self.timeline, gateway, Local::RoutingStats(stats));
        }

        self.hosted(gateway).tick(now_us);
        self.send_probes(gateway, &router);
        self.poll_pings(gateway, &router);
        self.mesh.flush_router(self.timeline, gateway);
    }

    /// Continues a gateway's probes between two ticks, because one of them has crossed between zones.
    pub(crate) fn advance_probes(&mut self, gateway: usize) {
        if let Some(router) = self.mesh.hosts[gateway].active_router() {
            self.send_probes(gateway, &router);
            self.mesh.flush_router(self.timeline, gateway);
        }
    }

    /// Lets a router detect external load on a worker. `requests` is the count that the worker reported in a scrape, and
    /// `accounted` is the count that the gateways knew about at that time.
    pub(crate) fn record_total(
        &mut self,
        gateway: usize,
        worker: usize,
        requests: u32,
        accounted: u32,
    ) {
        let host = &mut self.mesh.hosts[gateway];
        if let Some(router) = host.active_router()
            && let Some(entry) = router.worker(&self.fleet.ids.get(worker))
        {
            host.refresh_router(self.fleet);
            router.probes().record_total(&entry, requests, accounted);
        }
    }

    /// Starts a gateway's due probes, and completes those whose responses have arrived.
    fn send_probes(&mut self, gateway: usize, router: &Router) {
        let Probing::Http(tasks) = &mut self.hosted(gateway).probing else {
            return self.probe_instantly(gateway, router);
        };

        let mut tasks = std::mem::take(tasks);
        for task in tasks.iter_mut() {
            self.run_probe_task(gateway, task, router.clock().now());
        }
        self.hosted(gateway).probing = Probing::Http(tasks);
    }

    fn run_probe_task(&mut self, gateway: usize, task: &mut ProbeTask, now: Instant) {
        for sent in std::mem::take(&mut task.in_flight) {
            self.advance_probe(gateway, task, sent);
        }

        while let Some(action) = task.poll(now) {
            let worker = self.fleet.ids.number(task.worker.id());
            match (action, worker) {
                (Action::Send(request), _) => {
                    if request.probe == Probe::Metrics {
                        task.truth_at_scrape = worker.map(|worker| self.restart_truth(worker));
                        self.timeline.count("metrics-read");
                    } else {
                        self.timeline.count("worker-probed");
                    }

                    let sent = SentProbe {
                        request,
                        timeout_us: self.timeline.now_us + micros(request.timeout()),
                        arrives_us: self.transmit_probe(gateway, worker),
                        response: None,
                    };
                    self.advance_probe(gateway, task, sent);
                }
                // The boot ID takes the same path as in plans without routers, which can delay it or reach another engine.
                (Action::Publish(process), Some(worker)) if self.fleet.omits_start_time(worker) => {
                    self.check_restart_count(worker, &mut task.witness, &process.boot_id);
                    self.discovery().probe(gateway, worker, Some(process));
                }
                (Action::Publish(_), Some(worker)) => self.discovery().probe(gateway, worker, None),
                (Action::Publish(_), None) | (Action::Wait { .. }, _) => {}
            }
        }
    }

    /// Sends a probe or its response between a gateway and a worker, and returns when it arrives.
    fn transmit_probe(&mut self, node: usize, worker: Option<usize>) -> u64 {
        let zone_delay_us = self.zone_delay_us(node, worker);
        let arrives_us = self.timeline.now_us + self.service.draw_delay_us() + zone_delay_us;
        if zone_delay_us > 0 {
            self.timeline.at(arrives_us, Signal::ProbeArrival { node });
        }
        arrives_us
    }

    /// Moves a probe along its round trip. Passes the result to its task, or leaves the probe in flight.
    fn advance_probe(&mut self, gateway: usize, task: &mut ProbeTask, mut sent: SentProbe) {
        let now_us = self.timeline.now_us;
        let worker = self.fleet.ids.number(task.worker.id());
        if self.path_fault(gateway, worker) == Some(PathFault::Dropped) {
            if now_us < sent.timeout_us {
                return task.in_flight.push(sent);
            }
            self.timeline.count("probe-timeout");
            return task.on_reply(sent.request, Reply::TimedOut);
        }

        if sent.response.is_none() && sent.arrives_us <= now_us {
            if let Some(worker) = self.connect(gateway, &task.worker) {
                sent.response = Some(self.answer_probe(gateway, worker, sent.request));
            } else {
                task.witness.has_found_engine_stopped |=
                    worker.is_some_and(|worker| self.fleet[worker].is_down);

                // Only a refusal from another zone takes time.
                if self.zone_delay_us(gateway, worker) == 0 {
                    return task.on_reply(sent.request, Reply::ConnectionFailed);
                }
                sent.response = Some(Reply::ConnectionFailed);
            }
            sent.arrives_us = self.transmit_probe(gateway, worker);
        }

        match sent.response {
            Some(response) if sent.arrives_us <= now_us => task.on_reply(sent.request, response),
            Some(_) | None => task.in_flight.push(sent),
        }
    }

    /// Returns a worker's index, or `None` if it refuses a gateway's connections or was replaced by a deployment.
    fn connect(&self, gateway: usize, entry: &Worker) -> Option<usize> {
        let worker = self.fleet.ids.number(entry.id());
        let fault = self.path_fault(gateway, worker);
        let is_refused = matches!(fault, Some(PathFault::Refused | PathFault::Reset));
        worker.filter(|worker| !is_refused && !self.fleet[*worker].is_down)
    }

    fn answer_probe(&self, gateway: usize, worker: usize, request: ProbeRequest) -> Reply {
        if self.path_fault(gateway, Some(worker)) == Some(PathFault::Forbidden) {
            return Reply::new(403, "");
        }

        let group = self.fleet.group(worker);
        match request.probe {
            Probe::Health => Reply::new(200, ""),
            Probe::Models => endpoints::models(group),
            Probe::ServerInfo => endpoints::server_info(group, request.path),
            Probe::Metrics => {
                let engines = &self.service.engines;
                let report = engines.metrics(self.timeline.now_us, self.fleet, worker);
                report.map_or(Reply::ConnectionFailed, |report| {
                    endpoints::metrics(&report)
                })
            }
        }
    }

    /// Runs a gateway's due probes, and reports the results to its router immediately.
    fn probe_instantly(&mut self, gateway: usize, router: &Router) {
        let probes = router.probes();
        let now = router.clock().now();

        while let Probing::Instant(prober) = &self.hosted(gateway).probing
            && let Some((entry, probe)) = prober.next(router, now)
        {
            match (probe, self.connect(gateway, &entry)) {
                (Probe::Health, Some(_)) => probes.record_check(&entry, Check::Passed),
                (Probe::Health, None) => probes.record_check(&entry, Check::Failed),
                (Probe::Models, Some(worker)) => {
                    let description = self.fleet.group(worker).description();
                    probes.record_description(&entry, description.unwrap_or_default());
                    probes.record_probe_end(&entry, now);
                }
                (Probe::Metrics, Some(worker)) => {
                    self.read_metrics(gateway, worker, router, &entry)
                }
                (Probe::Models | Probe::Metrics, None) | (Probe::ServerInfo, _) => {}
            }
        }
    }

    /// Passes a worker's metrics to the router directly.
    fn read_metrics(&mut self, gateway: usize, worker: usize, router: &Router, entry: &Worker) {
        let engines = &self.service.engines;
        let Some(report) = engines.metrics(self.timeline.now_us, self.fleet, worker) else {
            return;
        };
        let link = router.link();
        router
            .probes()
            .record_report(entry, &report, &link.incarnation(entry.id()));

        // Compare the request counts later, once the peers' load reports have had time to arrive.
        let total = Signal::Total {
            node: gateway,
            worker,
            requests: report.requests.unwrap_or_default().all(),
            accounted: link.mesh_load(entry).requests,
        };
        self.timeline.after(micros(REGISTERS_SETTLE), total);

        // Also send the boot ID through the simulated probe path, which can delay it or reach a different engine.
        self.discovery().probe(gateway, worker, None);
    }

    /// Reports the results of a gateway's pings to its router.
    fn poll_pings(&mut self, gateway: usize, router: &Router) {
        let now_us = self.timeline.now_us;
        let mut pings = std::mem::take(&mut self.hosted(gateway).pings);
        pings.retain(|(entry, timeout_us)| {
            let worker = self.fleet.ids.number(entry.id());
            if now_us < timeout_us - micros(PING_TIMEOUT) + 2 * self.zone_delay_us(gateway, worker)
            {
                return true;
            }

            let result = match self.path_fault(gateway, worker) {
                Some(PathFault::Dropped) if now_us < *timeout_us => return true,
                Some(PathFault::Dropped | PathFault::Reset) => Ping::Unanswered,
                _ => Ping::Answered,
            };
            router.probes().record_ping(entry, result);
            false
        });
        self.hosted(gateway).pings = pings;
    }

    fn restart_truth(&self, worker: usize) -> i16_restarts::Truth {
        let server = &self.service.engines[worker];
        let stats = server.stats().or(server.past_stats.last().copied());
        i16_restarts::Truth {
            restarts: self.fleet[worker].boots.len() as u64 - 1,
            prompt_tokens: stats.map_or(0, |stats| stats.prompt_tokens),
        }
    }

    /// Has the restart count that a gateway publishes checked (I16).
    fn check_restart_count(&mut self, worker: usize, witness: &mut Witness, boot_id: &BootId) {
        let seen = std::mem::take(witness);
        let scrape = Scrape {
            counted: counted_restarts(boot_id.as_str())
                .expect("an engine without a start time should have a restart count"),
            at_start: seen.at_start.unwrap_or_default(),
            at_end: self.restart_truth(worker),
        };

        let history = &mut self.mesh.checkers.history;
        self.timeline
            .report(history.check_restart_count(worker, scrape, &seen));
        witness.previous = Some(scrape);
    }

    /// Returns the fault on the way to a worker. A worker that a deployment has replaced has no index, and no fault.
    fn path_fault(&self, gateway: usize, worker: Option<usize>) -> Option<PathFault> {
        self.fleet
            .path_fault(self.timeline.now_us, gateway, worker?)
    }

    fn zone_delay_us(&self, gateway: usize, worker: Option<usize>) -> u64 {
        worker.map_or(0, |worker| self.fleet.zones.path(gateway, worker).delay_us)
    }

    fn hosted(&mut self, gateway: usize) -> &mut HostedRouter {
        let router = self.mesh.hosts[gateway].router.as_mut();
        router.expect("the gateway should have a router")
    }

    const fn discovery(&mut self) -> Discovery<'_> {
        Discovery::new(self.timeline, self.fleet, self.mesh)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::scenario::file::{Overrides, START_MS, Scenario};
    use crate::world::{RunOptions, World};

    #[test]
    fn a_clock_fault_in_a_scenario_file_does_not_change_the_routers_time() {
        let text = "warmup = '0s'\nfault = [{ clock = 'gw-1', by = '2m', at = '0s' }]";
        let scenario = Scenario::parse(text, Path::new("test"), Overrides::default())
            .expect("a valid scenario");
        let mut world = World::new(scenario.plan, RunOptions::default());
        while world.now_us() < (START_MS + 500) * 1_000 {
            assert!(world.step());
        }

        let hosts = &world.mesh.hosts;
        let wall_ms = |node: usize| hosts[node].clock.wall(world.now_us()).0;
        assert_eq!(wall_ms(1) - wall_ms(0), 120_000);
        let mesh_ms = |node: usize| {
            hosts[node]
                .active_router()
                .expect("a router")
                .clock()
                .mesh_time()
                .0
        };
        assert!(mesh_ms(1).abs_diff(mesh_ms(0)) <= 2);
    }
}
