//! What a real gateway does for its router besides requests: ticks, and samples of the load.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use covey_crdt::id::{ModelName, ReplicaId, WorkerId};
use covey_mesh::input::{Input, Local};
use covey_mesh::status::Phase;

use covey_router::{Clock, Role, Router, TICK, WorkerSpec};

use super::super::{Checks, World};
use super::{Gateway, Signal};
use crate::compare::Method;
use crate::scenario::{WorkerGroup, WorkerRole};

/// Ticks between two updates of the state of the peers.
const PEERS_TICKS: u64 = 12;
/// Ticks between two reports of the results of routing.
const STATS_TICKS: u64 = 1_000_000 / TICK_US;
const TICK_US: u64 = TICK.as_micros() as u64;
/// Time after the last arrival at which a run that only measures ends, although requests are in flight.
const DRAIN_US_MAX: u64 = 300_000_000;

impl World {
    /// Starts the router of a gateway, unless the plan has no requests or the method is that of a rival.
    pub(in crate::world) fn start_router(&mut self, node: usize, replica_id: ReplicaId) {
        let Some(service) = &self.service else { return };
        if service.rival.is_some() {
            return;
        }
        let mut config = service.config.clone();
        config.models = vec![self.model_of(0)];
        let time = Arc::clone(&service.clock);
        let clock = Clock::new(move || time.load(Ordering::Relaxed));
        // The low bits of a replica ID are random.
        let seed = replica_id.0 as u64;
        self.slots[node].gateway = Some(Gateway::new(config, seed, clock, replica_id));
    }

    /// Returns the router of a gateway that runs at present.
    pub(super) fn router(&self, node: usize) -> Option<Arc<Router>> {
        let slot = &self.slots[node];
        let gateway = slot.gateway.as_ref().filter(|_| !slot.is_paused())?;
        Some(Arc::clone(&gateway.router))
    }

    /// Makes the changes of a node visible to its router.
    pub(super) fn refresh_router(&mut self, node: usize) {
        let slot = &mut self.slots[node];
        if let (Some(gateway), Some(node), Some(service)) =
            (&mut slot.gateway, &slot.node, &self.service)
        {
            // A suspended gateway can still list a worker that was replaced.
            let group = |id: &WorkerId| service.group(self.worker_ids.number(id).unwrap_or(0));
            gateway.refresh(node.phase() == Phase::Joining, |id| spec(id, group(id)));
        }
    }

    /// Passes the ops of a router to its node, and schedules a sample if its load has changed.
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

    pub(super) fn sample_load(&mut self, node: usize) {
        let is_paused = self.slots[node].is_paused();
        let Some(gateway) = &mut self.slots[node].gateway else {
            return;
        };
        if is_paused {
            return gateway.skip_sample();
        }
        for local in gateway.sample() {
            self.role_changes += u64::from(matches!(local, Local::Register(_)));
            if let Local::Load { worker, load } = &local
                && self.watch.checks > Checks::Off
            {
                self.slots[node].own_loads.insert(worker.clone(), *load);
            }
            if let Local::Pending(sets) = &local
                && self.watch.checks > Checks::Off
            {
                self.record_routed(node, sets);
            }
            self.handle(node, Input::Local(local));
        }
    }

    pub(super) fn tick_routers(&mut self) {
        let now_us = self.now_us;
        self.signal_at(now_us + TICK_US, Signal::Tick);
        for node in 0..self.slots.len() {
            let Some(router) = self.router(node) else {
                // A gateway that continues from a copy has no router. The mesh converges only if it still reports boot IDs.
                if self.is_recovering && (now_us / TICK_US).is_multiple_of(STATS_TICKS) {
                    (0..self.plan.workers).for_each(|worker| self.probe_one(node, worker));
                }
                continue;
            };
            self.refresh_router(node);
            if let Some(mesh) = &self.slots[node].node
                && (now_us / TICK_US).is_multiple_of(PEERS_TICKS)
            {
                let mut status = mesh.status(self.mono(node));
                // A gateway that reaches none of its seeds uses the fallback.
                status.has_met_no_peer |= self.service().method == Method::Hash;
                router.probes().record_peers(&status);
            }
            if (now_us / TICK_US).is_multiple_of(STATS_TICKS)
                && let Some(stats) = self.routing_stats(node)
            {
                self.handle(node, Input::Local(Local::RoutingStats(Box::new(stats))));
            }
            self.slots[node]
                .gateway
                .iter_mut()
                .for_each(|it| it.tick(now_us));
            self.send_probes(node, &router);
            self.flush_router(node);
        }
        self.check_health();
        for (nth, reply) in std::mem::take(&mut self.service().postponed) {
            self.reply(nth, reply);
        }
        if self.has_arrivals() {
            self.start_sessions(TICK_US);
        } else if self.watch.checks == Checks::Off {
            self.is_done =
                self.service().is_idle() || now_us > self.plan.faults_ms * 1_000 + DRAIN_US_MAX;
        }
        let service = self.service();
        // Each request holds its router.
        service
            .departed
            .retain(|router| Arc::strong_count(router) > 1);
        service.departed.iter().for_each(|router| _ = router.tick());
        if let Some(rival) = self.service.as_mut().and_then(|it| it.rival.as_mut()) {
            rival.synchronize(|from, to| self.network.passes_both(from, to));
        }
    }
}

fn spec(id: &WorkerId, group: &WorkerGroup) -> WorkerSpec {
    let mut spec = WorkerSpec::new(id.clone());
    // Workers with equal URLs would be the ranks of one engine.
    spec.url = format!("http://{id}");
    spec.models = vec![ModelName::new(&group.model).expect("the plan is checked")];
    spec.role = match group.role {
        WorkerRole::Both => Role::Both,
        WorkerRole::Prefill => Role::Prefill,
        WorkerRole::Decode => Role::Decode,
    };
    spec
}
