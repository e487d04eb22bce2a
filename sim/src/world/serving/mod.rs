//! Requests in the simulated world: clients send them to gateways, whose real routers select engines.
//!
//! A load balancer sends each request to a random gateway that is ready. It learns of faults without delay. Messages
//! between clients, gateways and engines take no time, and partitions affect only the mesh. A gateway that shuts down
//! gracefully completes its requests, but no longer publishes them.
//!
//! | question | module |
//! |---|---|
//! | When do requests arrive? | `clients` |
//! | What happens to one? | `requests`; its calls of the router are in `exchange` |
//! | How does a router learn about the mesh and the workers? | `routers`, `gateway`; `prober`, `probes` |
//! | What do the engines do? | `engines` |
//! | What do the checks know about it? | `audit` |

mod audit;
mod clients;
mod engines;
mod exchange;
mod gateway;
mod origins;
mod prober;
mod probes;
mod requests;
mod routers;
pub(super) mod signal;
mod stats;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use audit::Audit;
use clients::Clients;
use covey_router::{Config, Router};
use engines::Server;
use exchange::Woken;

use super::event::Event;
use super::{GroupGauges, Served, WorkloadGauges, World};
use crate::compare::{Method, Rival};
use crate::kernel::Random;
use crate::scenario::{Plan, Serving, WorkerGroup};
use crate::workload::Source;
pub(super) use gateway::Gateway;
use requests::{InFlight, Reply};
use signal::Signal;

/// The clients, the engines and the requests between them. The routers are in the slots of their gateways.
pub(super) struct Service {
    method: Method,
    /// The settings of each gateway, without its workers.
    config: Config,
    groups: Vec<WorkerGroup>,
    clients: Clients,
    servers: Vec<Server>,
    /// Number of attempts that clients have sent.
    sent: usize,
    /// Attempts by their numbers.
    in_flight: BTreeMap<usize, InFlight>,
    woken: Woken,
    /// Replies that wait for a suspended gateway.
    postponed: Vec<(usize, Reply)>,
    /// Routers of gateways that have left and still complete requests.
    departed: Vec<Arc<Router>>,
    /// Selects the workers if the method is not Covey's.
    rival: Option<Rival>,
    /// Time of all routers in microseconds.
    clock: Arc<AtomicU64>,
    balancer: Random,
    audit: Audit,
    origins: Option<origins::Origins>,
}

impl Service {
    pub(super) fn new(plan: &Plan, serving: &Serving) -> Self {
        let (clients, groups) = (Clients::new(plan.traffic(), plan.seed), plan.groups());
        let block_tokens = clients.block_tokens;
        let mut config = Config::new(Vec::new());
        config.policy = serving.method.policy().unwrap_or_default();
        config.waiting_max = serving.gateway_waiting_max.unwrap_or(config.waiting_max);
        config.worker_capacity_tokens = serving.assumed_cache_tokens;
        config.slo = serving.slo.unwrap_or_default();
        config.tuning = serving.tuning.unwrap_or_default();
        if !matches!(serving.method, Method::Mesh | Method::MeshEvents) {
            let any = covey_router::ANY_MODEL;
            config.admission.insert(
                covey_crdt::id::ModelName::new(any).expect("a valid name"),
                false,
            );
        }
        if matches!(serving.workload, Source::Short { .. }) {
            // The prompts of the swarm are shorter than the defaults.
            config.mesh.block_bytes = 4 * block_tokens;
            config.prefill_tokens_min = 3 * u64::from(block_tokens);
        }
        let servers = groups
            .iter()
            .enumerate()
            .flat_map(|(nth, group)| (0..group.workers).map(move |_| Server::new(nth)));
        Self {
            method: serving.method,
            config,
            clients,
            servers: servers.collect(),
            groups,
            sent: 0,
            in_flight: BTreeMap::new(),
            woken: Woken::default(),
            postponed: Vec::new(),
            departed: Vec::new(),
            rival: Rival::of(plan, serving, block_tokens),
            clock: Arc::default(),
            balancer: Random::new(plan.seed, "load balancer"),
            origins: None,
            audit: Audit::default(),
        }
    }

    /// Sets the time of the routers.
    pub(super) fn set_time(&self, now_us: u64) {
        self.clock.store(now_us, Ordering::Relaxed);
    }

    pub(super) fn served(&self) -> &[Served] {
        &self.clients.served
    }

    /// Returns whether no client waits for a response.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && !self.clients.is_waiting()
    }

    pub(super) fn group(&self, worker: usize) -> &WorkerGroup {
        &self.groups[self.servers[worker].group]
    }

    /// Returns the number of tokens that an engine caches in host memory.
    pub(super) fn host_tokens(&self, worker: usize) -> u64 {
        self.group(worker).engine.cache.host_blocks * u64::from(self.clients.block_tokens)
    }

    pub(super) fn end_warmup(&mut self) {
        self.clients.end_warmup();
    }
}

impl World {
    /// Records the origin of each prompt from now on. It needs memory for every block of the run.
    pub fn record_origins(&mut self) {
        let service = self.service();
        service.origins = Some(origins::Origins::new(service.clients.block_tokens));
    }

    /// Returns the state of each workload.
    pub(crate) fn workload_gauges(&self) -> Vec<WorkloadGauges> {
        self.service
            .as_ref()
            .map(|it| it.clients.gauges())
            .unwrap_or_default()
    }

    /// Returns the state of each group of workers.
    pub(crate) fn group_gauges(&self) -> Vec<GroupGauges> {
        let Some(service) = &self.service else {
            return Vec::new();
        };
        let mut all = vec![GroupGauges::default(); service.groups.len()];
        for server in &service.servers {
            server.add_to(&mut all[server.group]);
        }
        all
    }

    pub(super) fn surge(&mut self, percent: i64) {
        if let Some(service) = &mut self.service {
            service.clients.surge_percent += percent;
        }
    }

    /// Returns the service of a plan that has one.
    fn service(&mut self) -> &mut Service {
        self.service
            .as_mut()
            .expect("only plans with requests have such events")
    }

    fn signal_at(&mut self, at_us: u64, signal: Signal) {
        self.at(at_us, Event::Serving(signal));
    }

    /// Schedules the periodic work.
    pub(super) fn start_service(&mut self) {
        self.signal_at(0, Signal::Tick);
    }

    pub(super) fn serve(&mut self, signal: Signal) {
        match signal {
            Signal::Send { session } => self.arrive(session),
            Signal::Timeout { nth } => self.time_out(nth),
            Signal::Transferred { nth } => self.reply(nth, Reply::Transferred),
            Signal::Step { worker } => self.step_engine(worker),
            Signal::Tick => self.tick_routers(),
            Signal::Sample { node } => self.sample_load(node),
            Signal::Total {
                node,
                worker,
                requests,
                accounted,
            } => self.record_total(node, worker, requests, accounted),
        }
        self.continue_woken();
    }
}
