//! The background work that a real gateway does for its router: periodic ticks, load sampling, and moving state between
//! the router and the mesh node. `node` is a gateway's index.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use covey_crdt::id::{ModelName, ReplicaId, WorkerId, ZoneName};
use covey_mesh::input::{Input, Local};
use covey_mesh::status::Phase;

use covey_router::{Clock, Instant, Role, Router, TICK, WorkerSpec};

use super::super::{Checks, World};
use super::gateway::Probing;
use super::instant_prober::InstantProber;
use super::prober::ProbeTasks;
use super::{Gateway, Signal};
use crate::scenario::Method;
use crate::scenario::{WorkerGroup, WorkerRole};

/// The number of ticks between peer status updates.
const PEERS_TICKS: u64 = 12;
/// The number of ticks between routing statistics reports, which are sent once per second.
const STATS_TICKS: u64 = 1_000_000 / TICK_US;
const TICK_US: u64 = TICK.as_micros() as u64;
/// How long a benchmark run waits for in-flight requests after the traffic ends.
const DRAIN_US_MAX: u64 = 300_000_000;

impl World {
    /// Starts a gateway's router, unless the plan has no clients or a baseline does the routing.
    pub(in crate::world) fn start_router(&mut self, node: usize, replica_id: ReplicaId) {
        let Some(service) = &self.service else { return };
        if service.baseline.is_some() {
            return;
        }

        let mut config = service.config.clone();
        config.models = vec![self.model_of(0)];
        config.mesh.zone = self.zone_setting(node);
        let time = Arc::clone(&service.clock);
        let true_time_us = move || time.load(Ordering::Relaxed);

        let serving = self.plan.serving.as_ref();
        let has_local_clocks = serving.is_some_and(|serving| serving.has_local_clocks);
        let started_us = if has_local_clocks { self.now_us } else { 0 };
        let clock = Clock::new(move || Instant::from_micros(true_time_us() - started_us));

        let is_checked = self.options.checks > Checks::Off;
        let infers_restarts = (0..self.plan.workers).any(|worker| self.omits_start_time(worker));
        let probing = if !self.is_benchmark || infers_restarts || service.has_imperfect_paths {
            Probing::Http(ProbeTasks::default())
        } else {
            Probing::Instant(InstantProber::default())
        };

        // The low bits of a replica ID are random.
        let router_seed = self
            .plan
            .serving
            .as_ref()
            .map(|serving| serving.router_seed);
        let seed = replica_id.0 as u64 ^ router_seed.unwrap_or(0);
        let gateway = Gateway::new(config, seed, clock, replica_id, probing);
        if is_checked {
            gateway.router.enable_invariant_checks();
        }
        self.slots[node].gateway = Some(gateway);
        self.monitor_start(node);
    }

    /// Returns a gateway's router, unless the gateway is stopped or suspended.
    pub(super) fn router(&self, node: usize) -> Option<Arc<Router>> {
        let slot = &self.slots[node];
        if slot.is_paused() {
            return None;
        }
        let gateway = slot.gateway.as_ref()?;
        Some(Arc::clone(&gateway.router))
    }

    /// Publishes the latest mesh state and worker list to a gateway's router.
    pub(super) fn refresh_router(&mut self, node: usize) {
        let slot = &mut self.slots[node];
        if let (Some(gateway), Some(node), Some(service)) =
            (&mut slot.gateway, &slot.node, &self.service)
        {
            // A suspended gateway can still list a worker that was replaced.
            gateway.refresh(node.phase() == Phase::Joining, |id| {
                let worker = self.worker_ids.number(id).unwrap_or(0);
                spec(
                    id,
                    service.group(worker),
                    service.zones.worker_setting(worker),
                )
            });
        }
    }

    /// Passes a router's queued operations to its mesh node, and schedules a load sample if the load changed.
    pub(super) fn flush_router(&mut self, node: usize) {
        let Some(gateway) = &mut self.slots[node].gateway else {
            return;
        };
        let ops = gateway.take_ops();
        if let Some(at_us) = gateway.schedule_sample(self.now_us) {
            self.signal_at(at_us, Signal::Sample { node });
        }
        for op in ops {
            self.handle(node, Input::Local(op));
        }
    }

    /// Samples a router's load, in-flight prompts and shared registers, and passes the changes to its mesh node.
    pub(super) fn sample_load(&mut self, node: usize) {
        let is_paused = self.slots[node].is_paused();
        let Some(gateway) = &mut self.slots[node].gateway else {
            return;
        };
        if is_paused {
            return gateway.skip_sample();
        }

        for update in gateway.sample() {
            // Register updates count as activity, which postpones the idle traffic check.
            self.role_changes += u64::from(matches!(update, Local::Register(_)));

            // Remember what was announced, so that the checks can compare it with what the peers receive.
            if let Local::Load { worker, load } = &update {
                self.slots[node].local_loads.insert(worker.clone(), *load);
            }
            if let Local::Register(register) = &update {
                let registers = &mut self.slots[node].local_registers;
                registers.insert(register.name.to_string(), register.clone());
            }
            if let Local::Pending(sets) = &update
                && self.options.checks > Checks::Off
            {
                self.record_routed(node, sets);
            }

            self.handle(node, Input::Local(update));
        }
    }

    /// Runs one tick of periodic work for all routers and clients, and schedules the next tick.
    pub(super) fn tick_routers(&mut self) {
        let now_us = self.now_us;
        self.signal_at(now_us + TICK_US, Signal::Tick);

        self.autoscale();
        for node in 0..self.slots.len() {
            self.tick_router(node);
        }
        if !self.is_benchmark {
            self.check_scheduling();
        }
        self.poll_connections();
        self.poll_hedges();

        // Retry the replies that were held for suspended gateways or lost in the network.
        for (request_id, reply) in std::mem::take(&mut self.service().postponed) {
            self.reply(request_id, reply);
        }

        if self.has_arrivals() {
            self.start_sessions(TICK_US);
        } else if self.ends_with_requests {
            self.is_done =
                self.service().is_idle() || now_us > self.plan.faults_ms * 1_000 + DRAIN_US_MAX;
        }

        // A baseline's replicas share state wherever the network is not partitioned.
        if let Some(baseline) = self
            .service
            .as_mut()
            .and_then(|service| service.baseline.as_mut())
        {
            baseline.synchronize(|from, to| self.network.are_mutually_reachable(from, to));
        }
    }

    /// Runs one gateway's periodic work: peer status, statistics, the router's tick and worker probes.
    fn tick_router(&mut self, node: usize) {
        let tick = self.now_us / TICK_US;
        let Some(router) = self.router(node) else {
            // A gateway restored from a snapshot has no router, but convergence still needs its boot ID probes.
            if self.is_recovering && tick.is_multiple_of(STATS_TICKS) {
                for worker in 0..self.plan.workers {
                    self.probe_one(node, worker);
                }
            }
            return;
        };
        self.refresh_router(node);

        self.report_peers(node, tick.is_multiple_of(PEERS_TICKS));
        if tick.is_multiple_of(STATS_TICKS)
            && let Some(stats) = self.routing_stats(node)
        {
            self.handle(node, Input::Local(Local::RoutingStats(Box::new(stats))));
        }

        if let Some(gateway) = &mut self.slots[node].gateway {
            gateway.tick(self.now_us);
        }
        self.send_probes(node, &router);
        self.poll_pings(node, &router);
        self.flush_router(node);
    }

    /// Tells a router about its peers if an update is due. As in a real gateway, the router also gets an update when
    /// its replica is first in sync, before it counts as having joined.
    fn report_peers(&mut self, node: usize, is_due: bool) {
        let now = self.mono_time(node);
        let method = self.serving().method;
        let slot = &mut self.slots[node];
        let (Some(gateway), Some(mesh)) = (&mut slot.gateway, &slot.node) else {
            return;
        };

        let joins_now = !gateway.has_joined && gateway.router.link().is_synced(mesh.phase());
        if is_due || joins_now {
            let mut status = mesh.status(now);
            // The hash method is simulated by reporting that no peer was reached, which triggers the hashing fallback.
            status.has_met_no_peer |= method == Method::Hash;
            gateway.router.probes().record_peers(&status);
        }
        gateway.has_joined |= joins_now;
    }

    /// Returns whether a running gateway passes its readiness probe, leaving aside a shutdown. A gateway without a router
    /// has nothing to wait for.
    pub(in crate::world) fn is_ready(&self, node: usize) -> bool {
        let gateway = self.slots[node].gateway.as_ref();
        gateway.is_none_or(Gateway::is_ready)
    }
}

/// Builds the router's configuration for a worker.
fn spec(id: &WorkerId, group: &WorkerGroup, zone: Option<ZoneName>) -> WorkerSpec {
    let mut spec = WorkerSpec::new(id.clone());
    // Each worker needs a distinct URL, or the router would treat them as data-parallel ranks of one engine.
    spec.url = format!("http://{id}");
    if group.engine.description.is_none() {
        spec.models = vec![
            ModelName::new(&group.model)
                .expect("model names should have been validated with the plan"),
        ];
    }
    spec.zone = zone;
    spec.role = match group.role {
        WorkerRole::Both => Role::Both,
        WorkerRole::Prefill => Role::Prefill,
        WorkerRole::Decode => Role::Decode,
    };
    spec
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

        assert_eq!(world.wall_time(1).0 - world.wall_time(0).0, 120_000);
        let mesh_ms = |node| world.router(node).expect("a router").clock().mesh_time().0;
        assert!(mesh_ms(1).abs_diff(mesh_ms(0)) <= 2);
    }
}
