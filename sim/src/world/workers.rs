//! Workers and their gateways: requests, probes, load registers, deployments.

use std::ops::Range;

use covey_crdt::id::{Incarnation, ModelName, WorkerId};
use covey_mesh::input::{Input, Local};
use covey_mesh::limits::UNLISTED_MS;

use super::World;
use super::event::{Event, FollowUp, ProbeReply};
use crate::workload::MODEL;

/// Workers that a gateway probes in one round, unless there are very many.
const PROBES: usize = 12;
/// A gateway probes all workers within this number of rounds.
const PROBE_ROUNDS: usize = 40;
/// Probability that a worker rejects a request.
const REFUSAL_CHANCE: f64 = 0.03;
/// All gateways learn that a worker was removed within this time, in microseconds.
const REMOVAL_US: u64 = 2_000_000;

/// The engine at a worker's address.
#[derive(Clone, Debug)]
pub(super) struct Engine {
    /// Numbers of the boot IDs of all processes. The last one is the present boot ID.
    pub(super) boot_ids: Vec<u64>,
    pub(super) capacity_tokens: u64,
    /// Whether two engines answer at present.
    pub(super) flaps: bool,
    /// Whether its process was killed and has not started again.
    pub(super) is_down: bool,
    /// Whether discovery does not list it at present.
    pub(super) is_removed: bool,
    /// Whether two engines have answered, or it was removed. Its incarnation is then not checked.
    pub(super) is_disturbed: bool,
    /// Number of times that an operator raised its incarnation.
    pub(super) raised: usize,
    /// The gateways that list it, as bits.
    pub(super) listed_by: u64,
}

impl Engine {
    pub(super) fn new(boot_id: u64, capacity_tokens: u64) -> Self {
        let boot_ids = vec![boot_id];
        Self {
            boot_ids,
            capacity_tokens,
            flaps: false,
            is_down: false,
            is_removed: false,
            is_disturbed: false,
            raised: 0,
            listed_by: u64::MAX,
        }
    }

    pub(super) const fn is_listed_by(&self, slot: usize) -> bool {
        crate::scenario::has_node(self.listed_by, slot)
    }

    pub(super) fn boot_id(&self) -> u64 {
        *self.boot_ids.last().expect("an engine has a boot ID")
    }

    /// Returns the number of incarnations that gateways can have seen.
    pub(super) const fn incarnations(&self) -> usize {
        self.boot_ids.len() + self.raised
    }
}

impl World {
    pub(super) fn request(&mut self) {
        if self.is_recovering {
            return;
        }
        let gap = self.random_ops.gap_us();
        self.after(gap, Event::Request);
        let mut placement = self.random_ops.placement();
        if let Some(feeds) = self
            .feeds
            .as_mut()
            .filter(|_| placement.chain.len().is_multiple_of(3))
        {
            (placement.keyspace, placement.chain) =
                (crate::world::caches::keyspace(), feeds.any_chain().into());
        }
        let slot = placement.node;
        if self.slots[slot].is_paused() {
            return;
        }
        let Some(node) = &self.slots[slot].node else {
            return;
        };
        let worker = self.worker_ids.get(placement.worker);
        let Some(record) = node
            .replica()
            .record(&worker)
            .filter(|record| !record.incarnation.is_removed())
        else {
            return;
        };
        let incarnation = record.incarnation.clone();
        // The cache of a worker that rejects the request does not contain its blocks (I6).
        if self.random.refusals.chance(REFUSAL_CHANCE) {
            return;
        }
        self.oracle.accept(&worker, &incarnation, &placement.chain);
        let place = Local::Place {
            worker,
            keyspace: placement.keyspace,
            incarnation,
            chain: placement.chain,
            prompt_blocks: 0,
        };
        self.handle(slot, Input::Local(place));
    }

    pub(super) fn probe(&mut self, slot: usize) {
        let again = self.random.probes.between(300_000, 1_200_000);
        self.after(again, Event::Probe { node: slot });
        let workers = self.engines.len();
        let count = PROBES.max(workers.div_ceil(PROBE_ROUNDS)).min(workers);
        let first = if workers > PROBES {
            self.random.probes.index(workers)
        } else {
            0
        };
        for nth in 0..count {
            self.probe_one(slot, (first + nth) % workers);
        }
    }

    /// Reports whether the configuration of a gateway contains a worker.
    pub(super) fn list(&mut self, slot: usize, worker: WorkerId, is_listed: bool) {
        if let Some(gateway) = &mut self.slots[slot].gateway {
            gateway.list(&worker, is_listed);
        }
        self.handle(slot, Input::Local(Local::Listed { worker, is_listed }));
    }

    /// Reports all workers of the configuration to a gateway that has started.
    pub(super) fn list_all(&mut self, slot: usize) {
        for worker in 0..self.engines.len() {
            self.report_listing(slot, worker);
        }
    }

    /// Reports to a gateway whether it lists a worker, unless discovery has removed the worker.
    pub(super) fn report_listing(&mut self, slot: usize, worker: usize) {
        let engine = &self.engines[worker];
        if !engine.is_removed {
            self.list(slot, self.worker_ids.get(worker), engine.is_listed_by(slot));
        }
    }

    /// Changes the gateways that list a worker and have its event endpoint.
    pub(super) fn change_lists(&mut self, worker: usize, nodes: u64) {
        self.engines[worker].listed_by = nodes;
        self.increment_counter("partial-list");
        for slot in 0..self.slots.len() {
            self.report_listing(slot, worker);
            if self.feeds.is_some() {
                self.register_feed(slot, worker);
            }
        }
    }

    /// Accepts that a gateway has removed a running worker, if it had no stable link with any gateway that lists it
    /// (R5).
    pub(super) fn removed_as_unlisted(&mut self, slot: usize, worker: &WorkerId) {
        let Some(worker) = self.worker_ids.number(worker) else {
            return;
        };
        let is_stable = |other: usize| {
            let up_us = self.now_us - self.network.connected_us(slot, other);
            self.network.is_up(slot, other) && up_us >= UNLISTED_MS * 1_000
        };
        let mut listing =
            (0..self.slots.len()).filter(|nth| self.engines[worker].is_listed_by(*nth));
        if !listing.any(|other| other == slot || is_stable(other)) {
            self.engines[worker].is_disturbed = true;
        }
    }

    pub(super) fn probe_all(&mut self, slot: usize) {
        for worker in 0..self.engines.len() {
            self.probe_one(slot, worker);
        }
    }

    pub(super) fn probe_one(&mut self, slot: usize, worker: usize) {
        let Some(replica_id) = self.replica_ids[slot].filter(|_| !self.slots[slot].is_paused())
        else {
            return;
        };
        let engine = &self.engines[worker];
        if engine.is_down || engine.is_removed || !engine.is_listed_by(slot) {
            return;
        }
        let mut boot_id = engine.boot_id();
        if engine.flaps && self.random.probes.chance(0.5) {
            boot_id = boot_id.wrapping_add(1_000);
        }
        // As for real engines, placements are cut to the size of the larger tier.
        let host_tokens = self.service.as_ref().map_or(0, |it| it.host_tokens(worker));
        let assumed = self
            .plan
            .serving
            .as_ref()
            .and_then(|it| it.assumed_cache_tokens);
        let capacity_tokens = assumed.unwrap_or(engine.capacity_tokens.max(host_tokens));
        let boot_id = self.worker_ids.boot_id(worker, boot_id);
        let Some(node) = &self.slots[slot].node else {
            return;
        };
        let record = node.replica().record(&self.worker_ids.get(worker));
        let started_at =
            record.map_or_else(Incarnation::unknown, |record| record.incarnation.clone());
        let delay_ms = if self.is_recovering {
            0
        } else {
            self.plan.probe_delay_ms
        };
        // Replies to probes of the fault phase arrive before its end.
        let left_us = (self.plan.faults_ms * 1_000).saturating_sub(self.now_us);
        let additional_us = self.random.probes.below(delay_ms * 1_000 + 1).min(left_us);
        let us = self
            .random
            .probes
            .between(1_000, 400_000)
            .max(additional_us);
        let worker = self.worker_ids.get(worker);
        let reply = ProbeReply {
            node: slot,
            replica_id,
            worker,
            started_at,
            boot_id,
            capacity_tokens,
        };
        self.after(us, Event::ProbeReply(Box::new(reply)));
    }

    pub(super) fn probe_reply(&mut self, reply: ProbeReply) {
        // A gateway cancels the probes of a worker that it no longer lists.
        let worker = self.worker_ids.number(&reply.worker);
        let is_cancelled =
            worker.is_some_and(|worker| !self.engines[worker].is_listed_by(reply.node));
        if is_cancelled || self.replica_ids[reply.node] != Some(reply.replica_id) {
            return;
        }
        let ProbeReply {
            node,
            worker,
            started_at,
            boot_id,
            capacity_tokens,
            ..
        } = reply;
        let capacity_tokens = Some(capacity_tokens);
        self.handle(
            node,
            Input::Local(Local::Probed {
                worker,
                started_at,
                boot_id,
                capacity_tokens,
            }),
        );
    }

    pub(super) fn change_load(&mut self, slot: usize) {
        if self.is_recovering {
            return;
        }
        let again = self.random.loads.between(20_000, 1_500_000);
        self.after(again, Event::Load { node: slot });
        if self.slots[slot].is_paused() || self.replica_ids[slot].is_none() {
            return;
        }
        let (worker, load) = self.random_ops.load();
        let worker = self.worker_ids.get(worker);
        self.slots[slot].own_loads.insert(worker.clone(), load);
        self.change_pending(slot, worker.clone());
        self.handle(slot, Input::Local(Local::Load { worker, load }));
    }

    /// Starts a new process of an engine, which has a new boot ID.
    pub(super) fn restart_worker(&mut self, worker: usize) {
        let boot_ids = &mut self.engines[worker].boot_ids;
        let new = boot_ids.iter().max().map_or(0, |most| most + 1);
        boot_ids.push(new);
        self.restart_engine(worker);
    }

    pub(super) fn kill_workers(&mut self, workers: Range<usize>, for_ms: u64) {
        for worker in workers.clone() {
            self.increment_counter("worker-killed");
            self.engines[worker].is_down = true;
            self.follow_up(for_ms * 1_000, FollowUp::WorkerUp { worker });
        }
        self.stop_servers(workers);
    }

    /// Returns the size of a new cache of a worker.
    pub(super) fn planned_capacity_tokens(&self, worker: usize) -> u64 {
        self.service
            .as_ref()
            .map_or(self.plan.capacity_tokens, |it| {
                it.group(worker).cache_tokens
            })
    }

    /// Returns the model of a worker's events.
    pub(super) fn model_of(&self, worker: usize) -> ModelName {
        let name = self
            .service
            .as_ref()
            .map_or(MODEL, |it| &it.group(worker).model);
        ModelName::new(name).expect("the plan is checked")
    }

    /// Keeps a worker out of the fleet until it is added.
    pub(super) fn withhold_worker(&mut self, worker: usize) {
        let engine = &mut self.engines[worker];
        (engine.is_down, engine.is_removed) = (true, true);
        self.stop_servers(worker..worker + 1);
    }

    /// Starts an engine again if it was killed.
    pub(super) fn revive_worker(&mut self, worker: usize) {
        if self.engines[worker].is_down {
            self.restart_worker(worker);
        }
    }

    pub(super) fn remove_worker(&mut self, worker: usize, for_ms: u64) {
        let engine = &mut self.engines[worker];
        (engine.is_removed, engine.is_disturbed) = (true, true);
        self.report_removal(worker);
        self.follow_up(for_ms * 1_000, FollowUp::Returned { worker });
    }

    fn report_removal(&mut self, worker: usize) {
        for node in 0..self.slots.len() {
            let us = self.random.faults.below(REMOVAL_US);
            let worker = self.worker_ids.get(worker);
            self.follow_up(us, FollowUp::Removed { node, worker });
        }
    }

    /// Replaces workers by new ones with new addresses.
    pub(super) fn deploy(&mut self, first: usize, count: usize, is_reported: bool) {
        for worker in first..first + count {
            self.increment_counter("worker-replaced");
            if is_reported {
                self.report_removal(worker);
            }
            let old = self.worker_ids.replace(worker);
            let (boot_id, capacity_tokens) = (
                self.engines[worker].boot_id() + 1,
                self.planned_capacity_tokens(worker),
            );
            self.engines[worker] = Engine::new(boot_id, capacity_tokens);
            self.replace_engine(worker, &old);
            for slot in 0..self.slots.len() {
                self.list(slot, old.clone(), false);
                self.list(slot, self.worker_ids.get(worker), true);
            }
        }
        for slot in 0..self.slots.len() {
            (first..first + count).for_each(|worker| self.probe_one(slot, worker));
        }
    }
}
