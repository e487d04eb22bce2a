//! [`Fleet`]: the truth about each worker's address, and about the paths from the gateways to it.
//!
//! A gateway *lists* a worker if the worker is in its configuration. An engine's *boot ID* identifies its process. A new
//! boot ID starts a new *incarnation*, one lifetime of the worker's cache.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use covey_crdt::id::{BootId, ModelName, WorkerId};
use covey_router::engine::is_understated;
use covey_router::{Role, WorkerSpec};

use super::worker_ids::WorkerIds;
use super::zones::Zones;
use crate::kernel::Random;
use crate::scenario::{PathFault, Plan, WorkerGroup, WorkerRole, has_node};
use crate::workload::MODEL;

/// A worker's address, and the processes that have answered there. A deployment replaces all of it.
#[derive(Clone, Debug)]
pub(crate) struct Worker {
    /// The boot number of each process so far, ending with the current one. Boot IDs are derived from these.
    pub(crate) boots: Vec<u64>,
    pub(crate) capacity_tokens: u64,
    /// Whether two different engines are currently responding at this address.
    pub(crate) flaps: bool,
    /// Whether the process was killed and has not restarted yet.
    pub(crate) is_down: bool,
    /// Whether the worker is currently missing from service discovery.
    pub(crate) is_removed: bool,
    /// A bitmask of the gateways to which service discovery reports this worker.
    pub(crate) listed_by: u64,
}

impl Worker {
    fn new(boot: u64, capacity_tokens: u64) -> Self {
        Self {
            boots: vec![boot],
            capacity_tokens,
            flaps: false,
            is_down: false,
            is_removed: false,
            listed_by: u64::MAX,
        }
    }

    /// Returns the current process's boot number.
    pub(crate) fn boot(&self) -> u64 {
        *self.boots.last().expect("a worker should have booted")
    }
}

/// A fault between one gateway and a worker.
#[derive(Clone, Copy, Debug)]
struct Disruption {
    effect: PathFault,
    until_us: u64,
}

/// All workers, by their index in the plan.
pub(crate) struct Fleet {
    pub(crate) ids: WorkerIds,
    pub(crate) zones: Zones,
    /// Empty in a plan without clients.
    pub(crate) groups: Vec<WorkerGroup>,
    /// The index of each worker's group.
    pub(crate) group_of: Vec<usize>,
    pub(crate) block_tokens: u32,
    /// Whether each worker lacks a pod, so that only the autoscaler can start it.
    pub(crate) is_scaled_in: Vec<bool>,
    /// Decides when boot IDs are probed, and how long the replies take.
    pub(crate) probe_random: Random,
    workers: Vec<Worker>,
    planned_tokens: Vec<u64>,
    /// The current or most recent fault between each gateway and each worker.
    disruptions: BTreeMap<(usize, usize), Disruption>,
}

impl Fleet {
    pub(crate) fn new(plan: &Plan) -> Self {
        let groups = plan.groups();
        let mut group_of = Vec::new();
        let mut planned_tokens = Vec::new();
        for (index, group) in groups.iter().enumerate() {
            group_of.extend(vec![index; group.workers]);
            planned_tokens.extend(vec![group.cache_tokens; group.workers]);
        }
        planned_tokens.resize(plan.workers, plan.capacity_tokens);

        let autoscaler = plan.serving.as_ref().and_then(|serving| serving.autoscaler);
        let pods = autoscaler.map_or(plan.workers, |autoscaler| autoscaler.initial_workers);
        Self {
            ids: WorkerIds::new(plan.workers, plan.seed),
            zones: Zones::new(plan),
            groups,
            group_of,
            block_tokens: plan.block_tokens(),
            is_scaled_in: (0..plan.workers).map(|worker| worker >= pods).collect(),
            probe_random: Random::new(plan.seed, "probing"),
            workers: planned_tokens
                .iter()
                .map(|tokens| Worker::new(0, *tokens))
                .collect(),
            planned_tokens,
            disruptions: BTreeMap::new(),
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.workers.len()
    }

    /// Puts a new worker at a new address in the place of `worker`, and returns the old one's ID.
    pub(crate) fn replace(&mut self, worker: usize) -> WorkerId {
        self[worker] = Worker::new(self[worker].boot() + 1, self.planned_tokens[worker]);
        self.ids.replace(worker)
    }

    /// Returns a worker's group. Panics if the plan has no clients.
    pub(crate) fn group(&self, worker: usize) -> &WorkerGroup {
        &self.groups[self.group_of[worker]]
    }

    fn find_group(&self, worker: usize) -> Option<&WorkerGroup> {
        self.group_of.get(worker).map(|group| &self.groups[*group])
    }

    /// Returns the model that a worker serves.
    pub(crate) fn model(&self, worker: usize) -> ModelName {
        let name = self.find_group(worker).map_or(MODEL, |group| &group.model);
        ModelName::new(name).expect("model names should have been validated with the plan")
    }

    /// Returns the boot ID of a worker's current process.
    pub(crate) fn boot_id(&self, worker: usize) -> BootId {
        self.ids.boot_id(worker, self[worker].boot())
    }

    /// Returns whether gateways have to infer a worker's restarts from its counters.
    pub(crate) fn omits_start_time(&self, worker: usize) -> bool {
        self.find_group(worker)
            .is_some_and(|group| group.engine.omits_start_time)
    }

    /// Returns the GPU cache size in a worker's metrics, unless gateways reject it as far below the context length. By
    /// default, both are the real cache size, as they are in `covey-sim worker`.
    pub(crate) fn believed_capacity_tokens(&self, worker: usize) -> Option<u64> {
        let group = self.find_group(worker);
        let real_tokens = self[worker].capacity_tokens;
        let reported_tokens = group.and_then(|group| group.engine.reported_cache_tokens);
        let context_tokens = group.and_then(WorkerGroup::context_tokens);

        let tokens = reported_tokens.unwrap_or(real_tokens);
        (!is_understated(tokens, context_tokens.unwrap_or(real_tokens))).then_some(tokens)
    }

    /// Returns the number of tokens that an engine caches in host memory.
    pub(crate) fn host_tokens(&self, worker: usize) -> u64 {
        let group = self.find_group(worker);
        group.map_or(0, |group| group.engine.cache.host_blocks) * u64::from(self.block_tokens)
    }

    /// Returns whether a worker belongs in a gateway's configuration.
    pub(crate) fn lists(&self, gateway: usize, worker: usize) -> bool {
        has_node(self[worker].listed_by, gateway) && self.zones.lists(gateway, worker)
    }

    /// Builds a router's configuration for a worker.
    pub(crate) fn spec(&self, id: &WorkerId) -> WorkerSpec {
        // A suspended gateway can still list a worker that was replaced.
        let worker = self.ids.number(id).unwrap_or(0);
        let group = self.group(worker);

        let mut spec = WorkerSpec::new(id.clone());
        // Each worker needs a distinct URL, or the router would treat them as data-parallel ranks of one engine.
        spec.url = format!("http://{id}");
        if group.engine.description.is_none() {
            spec.models = vec![self.model(worker)];
        }
        spec.zone = self.zones.worker_setting(worker);
        spec.role = match group.role {
            WorkerRole::Both => Role::Both,
            WorkerRole::Prefill => Role::Prefill,
            WorkerRole::Decode => Role::Decode,
        };
        spec
    }

    /// Starts a fault between a gateway and a worker. It replaces any earlier fault on that path.
    pub(crate) fn disrupt(
        &mut self,
        gateway: usize,
        worker: usize,
        effect: PathFault,
        until_us: u64,
    ) {
        let disruption = Disruption { effect, until_us };
        self.disruptions.insert((gateway, worker), disruption);
    }

    /// Returns the current fault between a gateway and a worker.
    pub(crate) fn path_fault(
        &self,
        now_us: u64,
        gateway: usize,
        worker: usize,
    ) -> Option<PathFault> {
        if self.zones.path(gateway, worker).is_cut() {
            return Some(PathFault::Dropped);
        }
        let disruption = self.disruptions.get(&(gateway, worker))?;
        (now_us < disruption.until_us).then_some(disruption.effect)
    }

    /// Returns when the most recent fault between a gateway and a worker ends.
    pub(crate) fn disrupted_until_us(&self, gateway: usize, worker: usize) -> u64 {
        let disruption = self.disruptions.get(&(gateway, worker));
        let until_us = disruption.map_or(0, |disruption| disruption.until_us);
        until_us.max(self.zones.path(gateway, worker).cut_until_us)
    }
}

impl Index<usize> for Fleet {
    type Output = Worker;

    fn index(&self, worker: usize) -> &Worker {
        &self.workers[worker]
    }
}

impl IndexMut<usize> for Fleet {
    fn index_mut(&mut self, worker: usize) -> &mut Worker {
        &mut self.workers[worker]
    }
}
