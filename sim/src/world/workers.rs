//! The worker lifecycle as gateways see it: service discovery, probes, restarts and deployments. Also drives the random
//! requests and loads in plans without routers.
//!
//! A gateway *lists* a worker if the worker is in its configuration. A probe returns the engine's *boot ID*, which
//! identifies its process. A new boot ID starts a new *incarnation*, one lifetime of the worker's cache. A `slot` is a
//! gateway's index.

use std::ops::Range;

use covey_crdt::id::{BootId, Incarnation, ModelName, WorkerId};
use covey_mesh::input::{Input, Local, UNTRACKED};
use covey_router::probes::EngineProcess;

use super::World;
use super::event::{Event, FollowUp, ProbeReply};
use crate::check::invariants::i16_restarts::Scrape;
use crate::scenario::has_node;
use crate::workload::MODEL;

/// The number of workers that a gateway probes per round, unless the fleet is very large.
const PROBES: usize = 12;
/// In a large fleet, each round probes one in this many workers.
const PROBE_ROUNDS: usize = 40;
/// Probability that a worker rejects a request.
const REFUSAL_CHANCE: f64 = 0.03;
/// The maximum time for a gateway to learn that a worker was removed.
const REMOVAL_US: u64 = 2_000_000;

/// The engine at a worker's address.
#[derive(Clone, Debug)]
pub(super) struct Engine {
    /// The boot number of each process so far, ending with the current one. Boot IDs are derived from these.
    pub(super) boot_ids: Vec<u64>,
    pub(super) capacity_tokens: u64,
    /// Whether two different engines are currently responding at this address.
    pub(super) flaps: bool,
    /// Whether the process was killed and has not restarted yet.
    pub(super) is_down: bool,
    /// Whether the worker is currently missing from service discovery.
    pub(super) is_removed: bool,
    /// Whether a gateway has ever been told to remove the worker.
    pub(super) is_removal_ordered: bool,
    /// Whether an operator has ever given a command that can leave the worker without labels.
    pub(super) is_undrain_ordered: bool,
    /// Whether a gateway has ever been told to forget the worker's placements.
    pub(super) is_reset_ordered: bool,
    /// Whether the worker has ever flapped or been removed, which exempts it from incarnation checks.
    pub(super) is_disturbed: bool,
    /// How many times an operator forced a new incarnation.
    pub(super) forced_incarnations: usize,
    /// A bitmask of the gateways to which service discovery reports this worker.
    pub(super) listed_by: u64,
    /// The first scrape with the highest restart count, if the engine reports no start time.
    pub(super) highest_count: Scrape,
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
            is_removal_ordered: false,
            is_undrain_ordered: false,
            is_reset_ordered: false,
            is_disturbed: false,
            forced_incarnations: 0,
            listed_by: u64::MAX,
            highest_count: Scrape::default(),
        }
    }

    pub(super) fn boot_id(&self) -> u64 {
        *self
            .boot_ids
            .last()
            .expect("an engine should have at least one boot ID")
    }

    /// Returns an upper bound on the number of incarnations that gateways have seen.
    pub(super) const fn incarnations(&self) -> usize {
        self.boot_ids.len() + self.forced_incarnations
    }
}

impl World {
    /// Simulates a request without a router, and schedules the next one. A random gateway writes a *placement*, which
    /// records that a worker accepted a chain of prompt blocks.
    pub(super) fn place_random_request(&mut self) {
        if self.is_recovering {
            return;
        }

        let gap_us = self.random_ops.gap_us();
        self.schedule_after(gap_us, Event::Request);
        let mut placement = self.random_ops.placement();

        // With KV events, about a third of the placements use chains that the engines also report.
        if let Some(feeds) = &mut self.feeds
            && placement.chain.len().is_multiple_of(3)
        {
            placement.keyspace = crate::caches::keyspace();
            placement.chain = feeds.random_chain().into();
        }

        let slot = placement.node;
        let Some(node) = self.slots[slot].active_node() else {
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

        // A worker does not cache a request that it rejects, so nothing may be placed (invariant I6).
        if self.random.refusals.chance(REFUSAL_CHANCE) {
            return;
        }

        self.oracle.accept(&worker, &incarnation, &placement.chain);
        let place = Local::Placement {
            worker,
            keyspace: placement.keyspace,
            incarnation,
            chain: placement.chain,
            prompt_blocks: 0,
        };
        self.handle(slot, Input::Local(place));
    }

    /// Probes a range of workers and schedules the gateway's next round. In a large fleet, the range starts at a random
    /// worker.
    pub(super) fn probe(&mut self, slot: usize) {
        let interval_us = self.random.probes.between(300_000, 1_200_000);
        self.schedule_after(interval_us, Event::Probe { node: slot });

        let workers = self.engines.len();
        let count = PROBES.max(workers.div_ceil(PROBE_ROUNDS)).min(workers);
        let first = if workers > PROBES {
            self.random.probes.index(workers)
        } else {
            0
        };

        for offset in 0..count {
            self.probe_one(slot, (first + offset) % workers);
        }
    }

    /// Returns whether a worker belongs in a gateway's configuration.
    pub(super) fn lists(&self, slot: usize, worker: usize) -> bool {
        has_node(self.engines[worker].listed_by, slot) && self.is_zone_listed(slot, worker)
    }

    /// Tells a gateway's router and mesh node whether a worker is in its configuration.
    pub(super) fn set_listed(&mut self, slot: usize, worker: WorkerId, is_listed: bool) {
        if let Some(gateway) = &mut self.slots[slot].gateway {
            gateway.list(&worker, is_listed);
        }
        self.handle(slot, Input::Local(Local::Listed { worker, is_listed }));
    }

    /// Sends a gateway its complete worker list.
    pub(super) fn send_worker_list(&mut self, slot: usize) {
        for worker in 0..self.engines.len() {
            self.report_listing(slot, worker);
        }
    }

    /// Reports to a gateway whether it lists a worker, unless discovery has removed the worker.
    pub(super) fn report_listing(&mut self, slot: usize, worker: usize) {
        if !self.engines[worker].is_removed {
            self.set_listed(slot, self.worker_ids.get(worker), self.lists(slot, worker));
        }
    }

    /// Makes only the gateways in the bitmask `nodes` list a worker and have access to its KV events.
    pub(super) fn set_listing_gateways(&mut self, worker: usize, nodes: u64) {
        self.engines[worker].listed_by = nodes;
        self.increment_counter("partial-list");

        for slot in 0..self.slots.len() {
            self.report_listing(slot, worker);
            if self.feeds.is_some() {
                self.register_feed(slot, worker);
            }
        }
    }

    pub(super) fn probe_all(&mut self, slot: usize) {
        for worker in 0..self.engines.len() {
            self.probe_one(slot, worker);
        }
    }

    /// Probes a worker for its boot ID and cache size. The values are read now but delivered after a delay, so they can
    /// be stale on arrival.
    pub(super) fn probe_one(&mut self, slot: usize, worker: usize) {
        self.send_probe_result(slot, worker, None);
    }

    /// Returns whether gateways have to infer a worker's restarts from its counters.
    pub(super) fn omits_start_time(&self, worker: usize) -> bool {
        self.service
            .as_ref()
            .is_some_and(|service| service.group(worker).engine.omits_start_time)
    }

    /// Like [`Self::probe_one`]. `inferred` is what a router has concluded about an engine without a start time.
    pub(super) fn send_probe_result(
        &mut self,
        slot: usize,
        worker: usize,
        inferred: Option<EngineProcess>,
    ) {
        let Some(replica_id) = self.replica_ids[slot] else {
            return;
        };
        if self.slots[slot].is_paused() {
            return;
        }
        let engine = &self.engines[worker];
        if engine.is_down || engine.is_removed || !self.lists(slot, worker) {
            return;
        }
        if inferred.is_none() && self.is_cut_off(slot, worker) {
            return;
        }

        // While the address flaps, half of the probes reach a second engine with a different boot ID.
        let mut boot_id = engine.boot_id();
        if engine.flaps && self.random.probes.chance(0.5) {
            boot_id = boot_id.wrapping_add(1_000);
        }

        // As with real engines, the capacity is that of the larger tier: device or host memory.
        let host_tokens = self
            .service
            .as_ref()
            .map_or(0, |service| service.host_tokens(worker));
        let assumed_tokens = self
            .plan
            .serving
            .as_ref()
            .and_then(|serving| serving.assumed_cache_tokens);
        let device_tokens = self.believed_capacity_tokens(worker);
        let capacity_tokens =
            assumed_tokens.or(device_tokens.map(|tokens| tokens.max(host_tokens)));
        let boot_id = self.worker_ids.boot_id(worker, boot_id);

        let Some(node) = &self.slots[slot].node else {
            return;
        };
        let record = node.replica().record(&self.worker_ids.get(worker));
        let started_at =
            record.map_or_else(Incarnation::unknown, |record| record.incarnation.clone());

        let (started_at, boot_id) = match inferred {
            Some(process) => (process.started_at, process.boot_id),
            None if self.omits_start_time(worker) => (
                started_at,
                BootId::new(UNTRACKED).expect("the boot ID should be valid"),
            ),
            None => (started_at, boot_id),
        };

        let delay_us = self.draw_probe_delay_us();
        let worker = self.worker_ids.get(worker);
        let reply = ProbeReply {
            node: slot,
            replica_id,
            worker,
            started_at,
            boot_id,
            capacity_tokens,
        };
        self.schedule_after(delay_us, Event::ProbeReply(Box::new(reply)));
    }

    /// Draws a probe's response time. The plan can inject a longer delay, which never outlasts the fault phase.
    fn draw_probe_delay_us(&mut self) -> u64 {
        let injected_ms_max = if self.is_recovering {
            0
        } else {
            self.plan.probe_delay_ms
        };
        let until_recovery_us = (self.plan.faults_ms * 1_000).saturating_sub(self.now_us);

        let injected_us = self.random.probes.below(injected_ms_max * 1_000 + 1);
        let normal_us = self.random.probes.between(1_000, 400_000);
        normal_us.max(injected_us.min(until_recovery_us))
    }

    /// Delivers a probe reply, unless the probe was cancelled or the gateway's replica ID has changed since.
    pub(super) fn probe_reply(&mut self, reply: ProbeReply) {
        // A gateway cancels the probes of a worker that it no longer lists.
        let worker = self.worker_ids.number(&reply.worker);
        let is_cancelled = worker.is_none_or(|worker| !self.lists(reply.node, worker));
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

    /// Makes a gateway announce a random load and random in-flight prompts for one worker, and schedules the next
    /// change.
    pub(super) fn change_load(&mut self, slot: usize) {
        if self.is_recovering {
            return;
        }

        let interval_us = self.random.loads.between(20_000, 1_500_000);
        self.schedule_after(interval_us, Event::Load { node: slot });
        if self.slots[slot].is_paused() || self.replica_ids[slot].is_none() {
            return;
        }

        let (worker, load) = self.random_ops.load();
        let worker = self.worker_ids.get(worker);
        self.slots[slot].local_loads.insert(worker.clone(), load);
        self.change_pending(slot, worker.clone());
        self.handle(slot, Input::Local(Local::Load { worker, load }));
    }

    /// Restarts a worker's engine with a new boot ID.
    pub(super) fn restart_worker(&mut self, worker: usize) {
        if self.is_scaled_in(worker) {
            return;
        }

        let boot_ids = &mut self.engines[worker].boot_ids;
        let new = boot_ids.iter().max().map_or(0, |highest| highest + 1);
        boot_ids.push(new);
        self.restart_engine(worker);
    }

    /// Kills the given workers' engines, and schedules their restart after `for_ms`.
    pub(super) fn kill_workers(&mut self, workers: Range<usize>, for_ms: u64) {
        for worker in workers.clone() {
            self.increment_counter("worker-killed");
            self.engines[worker].is_down = true;
            self.follow_up(for_ms * 1_000, FollowUp::WorkerUp { worker });
        }
        self.stop_servers(workers);
    }

    /// Returns a worker's initial cache size.
    pub(super) fn planned_capacity_tokens(&self, worker: usize) -> u64 {
        self.service
            .as_ref()
            .map_or(self.plan.capacity_tokens, |service| {
                service.group(worker).cache_tokens
            })
    }

    /// Returns the model that a worker serves.
    pub(super) fn model_of(&self, worker: usize) -> ModelName {
        let name = self
            .service
            .as_ref()
            .map_or(MODEL, |service| &service.group(worker).model);
        ModelName::new(name).expect("model names should have been validated with the plan")
    }

    /// Keeps a worker out of the fleet until it is added.
    pub(super) fn withhold_worker(&mut self, worker: usize) {
        let engine = &mut self.engines[worker];
        engine.is_down = true;
        engine.is_removed = true;
        self.stop_servers(worker..worker + 1);
    }

    /// Stops a worker, and removes it from service discovery for good.
    pub(super) fn retire_worker(&mut self, worker: usize) {
        self.engines[worker].is_disturbed = true;
        self.withhold_worker(worker);
        self.report_removal(worker);
    }

    /// Starts an engine again if it was killed.
    pub(super) fn revive_worker(&mut self, worker: usize) {
        if self.engines[worker].is_down {
            self.restart_worker(worker);
        }
    }

    /// Removes a worker from service discovery for `for_ms`. Its engine keeps running.
    pub(super) fn remove_worker(&mut self, worker: usize, for_ms: u64) {
        let engine = &mut self.engines[worker];
        engine.is_removed = true;
        engine.is_disturbed = true;

        self.report_removal(worker);
        self.follow_up(for_ms * 1_000, FollowUp::Returned { worker });
    }

    /// Notifies each gateway of a worker's removal after a random delay.
    fn report_removal(&mut self, worker: usize) {
        for node in 0..self.slots.len() {
            let delay_us = self.random.faults.below(REMOVAL_US);
            let worker = self.worker_ids.get(worker);
            self.follow_up(delay_us, FollowUp::Removed { node, worker });
        }
    }

    /// Replaces `count` workers, starting at index `first`, with new workers at new addresses. Unless `is_reported` is
    /// set, the old workers vanish from the worker lists without an explicit removal notice.
    pub(super) fn deploy(&mut self, first: usize, count: usize, is_reported: bool) {
        for worker in first..first + count {
            self.increment_counter("worker-replaced");
            if is_reported {
                self.report_removal(worker);
            }

            let old = self.worker_ids.replace(worker);
            let boot_id = self.engines[worker].boot_id() + 1;
            let capacity_tokens = self.planned_capacity_tokens(worker);
            self.engines[worker] = Engine::new(boot_id, capacity_tokens);
            self.replace_engine(worker, &old);

            for slot in 0..self.slots.len() {
                self.set_listed(slot, old.clone(), false);
                self.report_listing(slot, worker);
            }
        }

        for slot in 0..self.slots.len() {
            for worker in first..first + count {
                self.probe_one(slot, worker);
            }
        }
    }
}
