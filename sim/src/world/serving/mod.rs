//! The simulated request path: clients send requests to gateways, whose real routers select the engines.
//!
//! A load balancer sends each request to a random gateway that is ready. It learns of faults without delay. Messages
//! between clients, gateways and engines take no time unless the plan delays them or they cross zones. Partitions affect
//! only the mesh and the paths between zones.
//!
//! | question | module |
//! |---|---|
//! | When do requests arrive? | `clients` |
//! | How is a request handled? | `requests`, with the router calls in `exchange`; `hedging` |
//! | How does a router learn about the mesh and the workers? | `routers`, `gateway`; `probes`, `prober`, `endpoints` |
//! | What can go wrong between a gateway and a worker? | `connections` |
//! | Who is in which zone, and how far apart are the zones? | `zones` |
//! | What do the engines do? | `engines` |
//! | How many workers run? | `autoscaling` |
//! | What is recorded for the invariant checks? | `audit`, `locality`, `monitor`, `rejections` |

mod audit;
mod autoscaling;
mod clients;
mod connections;
mod endpoints;
mod engines;
mod exchange;
mod gateway;
mod hedging;
mod instant_prober;
mod locality;
mod monitor;
mod origins;
mod prober;
mod probes;
mod rejections;
mod requests;
mod response;
mod routers;
pub(super) mod signal;
mod stats;
mod zones;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use audit::Audit;
use autoscaling::Autoscaler;
use clients::Clients;
use covey_engine::ExternalStore;
use covey_router::Config;
use engines::{MemoryShortage, Server};
use exchange::Woken;
use monitor::Monitor;

use super::event::Event;
use super::{GroupGauges, Served, WorkloadGauges, World};
use crate::check::invariants::RejectedRequest;
use crate::kernel::Random;
use crate::scenario::{Fault, Plan, Serving, WorkerGroup};
use crate::workload::Sessions;
use crate::{baselines::BaselineRouter, scenario::Method};
pub(super) use gateway::Gateway;
use requests::{InFlight, Reply};
use signal::Signal;
use zones::Zones;

/// The clients, engines and in-flight requests. Each router is stored with its gateway.
pub(super) struct Service {
    method: Method,
    /// The router configuration for all gateways, excluding the worker list.
    config: Config,
    groups: Vec<WorkerGroup>,
    zones: Zones,
    clients: Clients,
    servers: Vec<Server>,
    autoscaler: Option<Autoscaler>,
    /// The current or most recent memory shortage.
    memory_shortage: Option<MemoryShortage>,
    /// Each worker group's external KV store.
    external_stores: Vec<Option<ExternalStore>>,
    /// The last request ID that was given to a client's attempt or to a hedge.
    sent: usize,
    /// In-flight attempts by request ID. Each client retry gets a new ID.
    in_flight: BTreeMap<usize, InFlight>,
    woken: Woken,
    /// Worker replies that are held until a suspended gateway resumes.
    postponed: Vec<(usize, Reply)>,
    /// The baseline algorithm that replaces Covey's routers, if one is being benchmarked.
    baseline: Option<BaselineRouter>,
    /// The virtual time that all routers read, in microseconds.
    clock: Arc<AtomicU64>,
    balancer: Random,
    /// The longest delay between a gateway and a worker.
    worker_delay_us: u64,
    /// Whether the plan delays or disrupts requests between gateways and workers.
    has_imperfect_paths: bool,
    delays: Random,
    audit: Audit,
    monitor: Monitor,
    origins: Option<origins::Origins>,
    /// The requests that routers have rejected, or `None` unless recording is enabled.
    rejections: Option<Vec<RejectedRequest>>,
}

impl Service {
    /// Creates the plan's clients, worker machines and router configuration. Engines and routers are started later.
    pub(super) fn new(plan: &Plan, serving: &Serving) -> Self {
        let traffic = plan.traffic();
        let has_short_prompts = traffic
            .iter()
            .all(|workload| matches!(workload.sessions, Sessions::Short));
        let block_tokens = plan.block_tokens();
        let clients = Clients::new(plan);
        let groups = plan.groups();
        let zones = Zones::new(plan);

        let mut config = Config::new(Vec::new());
        config.policy = serving.method.policy().unwrap_or_default();
        config.waiting_max = serving.gateway_waiting_max.unwrap_or(config.waiting_max);
        config.worker_capacity_tokens = serving.assumed_cache_tokens;
        config.slo = serving.slo.unwrap_or_default();
        config.tuning = serving.tuning.unwrap_or_default();
        if let Some(timeout_ms) = serving.queue_timeout_ms {
            config.queue_timeout = Duration::from_millis(timeout_ms);
        }

        // Only Covey's full routing methods use admission control.
        if serving.admission_control
            && matches!(serving.method, Method::Covey | Method::CoveyEvents)
        {
            let any_model = covey_router::ANY_MODEL;
            config.admission_control.insert(
                covey_crdt::id::ModelName::new(any_model).expect("the model name should be valid"),
                true,
            );
        }

        if has_short_prompts {
            // The randomized tests use very short prompts, so scale these sizes down to match.
            config.mesh.block_bytes = 4 * block_tokens;
            config.prefill_tokens_min = 3 * u64::from(block_tokens);
        }

        let servers = groups
            .iter()
            .enumerate()
            .flat_map(|(index, group)| (0..group.workers).map(move |_| Server::new(index)));
        Self {
            method: serving.method,
            config,
            clients,
            servers: servers.collect(),
            autoscaler: serving
                .autoscaler
                .map(|autoscaler| Autoscaler::new(autoscaler, plan.workers)),
            memory_shortage: None,
            external_stores: engines::external_stores(&groups, block_tokens),
            groups,
            sent: 0,
            in_flight: BTreeMap::new(),
            woken: Woken::default(),
            postponed: Vec::new(),
            baseline: BaselineRouter::for_plan(plan, serving, block_tokens),
            clock: Arc::default(),
            balancer: Random::new(plan.seed, "load balancer"),
            origins: None,
            rejections: None,
            worker_delay_us: serving.worker_delay_ms * 1_000,
            has_imperfect_paths: serving.worker_delay_ms > 0
                || zones.has_workers()
                || plan
                    .events
                    .iter()
                    .any(|event| matches!(event.fault, Fault::WorkerPath { .. })),
            delays: Random::new(plan.seed, "worker delays"),
            audit: Audit::default(),
            monitor: Monitor::new(plan),
            zones,
        }
    }

    /// Advances the routers' clock.
    pub(super) fn set_time(&self, now_us: u64) {
        self.clock.store(now_us, Ordering::Relaxed);
    }

    pub(super) fn served(&self) -> &[Served] {
        &self.clients.served
    }

    /// Returns whether all requests have finished, including their retries.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && !self.clients.is_waiting()
    }

    pub(super) fn group(&self, worker: usize) -> &WorkerGroup {
        &self.groups[self.servers[worker].group]
    }

    /// Returns when a worker's engine last started or stopped, or when a gateway's trouble with it ends if that is later.
    fn undisturbed_since_us(&self, node: usize, worker: usize) -> u64 {
        let cut_until_us = self.zones.path(node, worker).cut_until_us;
        cut_until_us.max(self.servers[worker].undisturbed_since_us(node))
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
    /// Starts recording where each prompt's prefix was cached. Memory use grows with every distinct block in the run.
    pub fn record_origins(&mut self) {
        let service = self.service();
        service.origins = Some(origins::Origins::new(service.clients.block_tokens));
    }

    /// Returns the state of each workload.
    pub(crate) fn workload_gauges(&self) -> Vec<WorkloadGauges> {
        self.service
            .as_ref()
            .map(|service| service.clients.gauges())
            .unwrap_or_default()
    }

    /// Returns the state of each worker group.
    pub(crate) fn group_gauges(&self) -> Vec<GroupGauges> {
        let Some(service) = &self.service else {
            return Vec::new();
        };
        let mut gauges = vec![GroupGauges::default(); service.groups.len()];
        for server in &service.servers {
            server.add_to(&mut gauges[server.group]);
        }
        gauges
    }

    /// Adds `percent` to the load of all workloads. A negative value reduces the load.
    pub(super) fn surge(&mut self, percent: i64) {
        if let Some(service) = &mut self.service {
            service.clients.surge_percent += percent;
        }
    }

    /// Returns the request path's state. Panics if the plan has no clients.
    fn service(&mut self) -> &mut Service {
        self.service
            .as_mut()
            .expect("serving events should only occur in plans that serve requests")
    }

    /// Like [`Self::service`], but read-only.
    fn serving(&self) -> &Service {
        self.service
            .as_ref()
            .expect("serving events should only occur in plans that serve requests")
    }

    /// Returns when a fault that starts now and lasts `for_ms` ends. No fault outlasts the fault phase.
    fn fault_end_us(&self, for_ms: u64) -> u64 {
        (self.now_us + for_ms * 1_000).min(self.plan.faults_ms * 1_000)
    }

    fn signal_at(&mut self, at_us: u64, signal: Signal) {
        self.schedule_at(at_us, Event::Serving(signal));
    }

    /// Schedules the periodic work.
    pub(super) fn start_service(&mut self) {
        self.update_zone_paths();
        self.signal_at(0, Signal::Tick);
    }

    /// Dispatches a request path event, then polls any waiting requests that it woke.
    pub(super) fn serve(&mut self, signal: Signal) {
        let is_tick = matches!(signal, Signal::Tick);
        match signal {
            Signal::Send { session } => self.send_next_request(session),
            Signal::Timeout { request_id } => self.time_out(request_id),
            Signal::Transferred { request_id } => self.reply(request_id, Reply::Transferred),
            Signal::Arrival { request_id } => self.advance_connection(request_id),
            Signal::ProbeArrival { node } => self.advance_probes(node),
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

        // These checks first poll the woken requests. Any earlier in the tick, that would change a benchmark's results.
        if is_tick && self.is_benchmark {
            self.check_scheduling();
        }
    }
}
