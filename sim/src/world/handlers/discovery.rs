//! [`Discovery`] tells the gateways about the workers: which ones they list, and which process answers at each address.

use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_mesh::input::{Local, UNTRACKED};
use covey_router::probes::EngineProcess;

use super::mesh::Mesh;
use crate::world::event::{Event, FollowUp, ProbeReply};
use crate::world::timeline::Timeline;
use crate::world::workers::Fleet;

/// The number of workers that a gateway probes per round, unless the fleet is very large.
const PROBES: usize = 12;
/// In a large fleet, each round probes one in this many workers.
const PROBE_ROUNDS: usize = 40;
/// The maximum time for a gateway to learn that a worker was removed.
const REMOVAL_US: u64 = 2_000_000;

/// Handles service discovery, and the probes for boot IDs.
pub(crate) struct Discovery<'a> {
    timeline: &'a mut Timeline,
    fleet: &'a mut Fleet,
    mesh: &'a mut Mesh,
}

impl<'a> Discovery<'a> {
    pub(crate) const fn new(
        timeline: &'a mut Timeline,
        fleet: &'a mut Fleet,
        mesh: &'a mut Mesh,
    ) -> Self {
        Self {
            timeline,
            fleet,
            mesh,
        }
    }

    /// Sends a gateway its complete worker list, and tells it whose KV events it can subscribe to.
    pub(crate) fn send_worker_list(&mut self, gateway: usize) {
        for worker in 0..self.fleet.len() {
            self.report_listing(gateway, worker);
        }
        for worker in 0..self.fleet.len() {
            self.report_feed(gateway, worker);
        }
    }

    /// Reports to a gateway whether it lists a worker, unless discovery has removed the worker.
    pub(crate) fn report_listing(&mut self, gateway: usize, worker: usize) {
        if !self.fleet[worker].is_removed {
            let is_listed = self.fleet.lists(gateway, worker);
            self.set_listed(gateway, self.fleet.ids.get(worker), is_listed);
        }
    }

    /// Tells a gateway's router and node whether a worker is in its configuration.
    pub(crate) fn set_listed(&mut self, gateway: usize, worker: WorkerId, is_listed: bool) {
        if let Some(router) = &mut self.mesh.hosts[gateway].router {
            router.list(&worker, is_listed);
        }
        self.mesh
            .submit(self.timeline, gateway, Local::Listed { worker, is_listed });
    }

    /// Tells a node whether it can subscribe to a worker, which requires the worker to be in its configuration.
    pub(crate) fn report_feed(&mut self, gateway: usize, worker: usize) {
        let can_read = self.fleet.lists(gateway, worker);
        self.set_readable(gateway, self.fleet.ids.get(worker), can_read);
    }

    /// Tells a node whether it can read a worker's KV events, if the plan has any.
    pub(crate) fn set_readable(&mut self, gateway: usize, worker: WorkerId, can_read: bool) {
        if self.timeline.plan.feeds.is_some() {
            let local = Local::CanReadEvents { worker, can_read };
            self.mesh.submit(self.timeline, gateway, local);
        }
    }

    /// Makes only the gateways in the bitmask `gateways` list a worker and have access to its KV events.
    pub(crate) fn restrict(&mut self, worker: usize, gateways: u64) {
        self.fleet[worker].listed_by = gateways;
        self.timeline.count("partial-list");

        for gateway in 0..self.mesh.hosts.len() {
            self.report_listing(gateway, worker);
            self.report_feed(gateway, worker);
        }
    }

    /// Removes a worker from service discovery.
    pub(crate) fn remove(&mut self, worker: usize) {
        self.fleet[worker].is_removed = true;
        self.mesh.checkers.history.workers[worker].is_disturbed = true;

        // Each gateway learns of it after a random delay.
        for node in 0..self.mesh.hosts.len() {
            let delay_us = self.timeline.fault_random.below(REMOVAL_US);
            let worker = self.fleet.ids.get(worker);
            self.timeline
                .after(delay_us, FollowUp::Removed { node, worker });
        }
    }

    /// Tells a gateway that a worker was removed.
    pub(crate) fn report_removal(&mut self, gateway: usize, worker: WorkerId) {
        self.timeline.count("worker-removed");
        self.set_listed(gateway, worker.clone(), false);
        self.mesh
            .submit(self.timeline, gateway, Local::Removed { worker });
    }

    /// Puts a worker back into service discovery.
    pub(crate) fn restore(&mut self, worker: usize) {
        self.fleet[worker].is_removed = false;
        self.timeline.count("worker-returned");
        for gateway in 0..self.mesh.hosts.len() {
            self.report_listing(gateway, worker);
        }
    }

    /// Probes a range of workers in a plan without routers, and schedules the gateway's next round. In a large fleet, the range
    /// starts at a random worker.
    pub(crate) fn probe_round(&mut self, gateway: usize) {
        let workers = self.fleet.len();
        let random = &mut self.fleet.probe_random;
        let interval_us = random.between(300_000, 1_200_000);
        self.timeline
            .after(interval_us, Event::Probe { node: gateway });

        let count = PROBES.max(workers.div_ceil(PROBE_ROUNDS)).min(workers);
        let first = if workers > PROBES {
            random.index(workers)
        } else {
            0
        };
        for offset in 0..count {
            self.probe(gateway, (first + offset) % workers, None);
        }
    }

    pub(crate) fn probe_all(&mut self, gateway: usize) {
        for worker in 0..self.fleet.len() {
            self.probe(gateway, worker, None);
        }
    }

    /// Probes a worker for its boot ID and cache size. The values are read now but delivered after a delay, so they can be stale
    /// on arrival. `inferred` is what a router has concluded about an engine without a start time.
    pub(crate) fn probe(&mut self, gateway: usize, worker: usize, inferred: Option<EngineProcess>) {
        let fleet = &mut *self.fleet;
        let is_there = !fleet[worker].is_down && !fleet[worker].is_removed;
        let is_cut_off = inferred.is_none() && fleet.zones.path(gateway, worker).is_cut();
        let is_answered = is_there && !is_cut_off && fleet.lists(gateway, worker);
        let node = self.mesh.hosts[gateway].active_node();
        let Some(node) = node.filter(|_| is_answered) else {
            return;
        };

        // While the address flaps, half of the probes reach a second engine with a different boot ID.
        let mut boot = fleet[worker].boot();
        if fleet[worker].flaps && fleet.probe_random.chance(0.5) {
            boot = boot.wrapping_add(1_000);
        }

        let id = fleet.ids.get(worker);
        let record = node.replica().record(&id);
        let known = record.map_or_else(Incarnation::unknown, |record| record.incarnation.clone());
        let (started_at, boot_id) = match inferred {
            Some(process) => (process.started_at, process.boot_id),
            None if fleet.omits_start_time(worker) => (
                known,
                BootId::new(UNTRACKED).expect("the boot ID should be valid"),
            ),
            None => (known, fleet.ids.boot_id(worker, boot)),
        };

        // As with real engines, the capacity is that of the larger tier: device or host memory.
        let serving = self.timeline.plan.serving.as_ref();
        let assumed_tokens = serving.and_then(|serving| serving.assumed_cache_tokens);
        let device_tokens = fleet.believed_capacity_tokens(worker);
        let largest_tokens = device_tokens.map(|tokens| tokens.max(fleet.host_tokens(worker)));

        let reply = Box::new(ProbeReply {
            node: gateway,
            replica_id: node.replica_id(),
            worker: id,
            started_at,
            boot_id,
            capacity_tokens: assumed_tokens.or(largest_tokens),
        });
        let delay_us = self.draw_probe_delay_us();
        self.timeline.after(delay_us, Event::ProbeReply(reply));
    }

    /// Draws a probe's response time. The plan can inject a longer delay, which never outlasts the fault phase.
    fn draw_probe_delay_us(&mut self) -> u64 {
        let timeline = &self.timeline;
        let until_recovery_us = timeline.faults_end_us().saturating_sub(timeline.now_us);

        let random = &mut self.fleet.probe_random;
        let injected_us = random.below(timeline.plan.probe_delay_ms * 1_000 + 1);
        random
            .between(1_000, 400_000)
            .max(injected_us.min(until_recovery_us))
    }

    /// Delivers a probe reply, unless the gateway's replica ID has changed since, or it no longer lists the worker.
    pub(crate) fn deliver(&mut self, reply: ProbeReply) {
        let worker = self.fleet.ids.number(&reply.worker);
        let is_listed = worker.is_some_and(|worker| self.fleet.lists(reply.node, worker));

        if is_listed && self.mesh.hosts[reply.node].replica_id() == Some(reply.replica_id) {
            let probed = Local::Probed {
                worker: reply.worker,
                started_at: reply.started_at,
                boot_id: reply.boot_id,
                capacity_tokens: reply.capacity_tokens,
            };
            self.mesh.submit(self.timeline, reply.node, probed);
        }
    }
}
