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
//! | How does a router learn about the mesh and the workers? | `routers`, `gateway` |
//! | What do the engines do? | `engines` |
//! | What do the checks know about it? | `audit` |

mod audit;
mod clients;
mod engines;
mod exchange;
mod gateway;
mod requests;
mod routers;
pub(super) mod signal;
mod stats;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use audit::Audit;
use clients::Clients;
use covey_crdt::hash::HashKey;
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_router::Router;
use engines::Server;
use exchange::Woken;

use super::event::Event;
use super::{Served, World, caches};
use crate::compare::{Method, Rival};
use crate::kernel::Random;
use crate::scenario::{EnginePlan, Plan, Serving};
pub(super) use gateway::Gateway;
use requests::{InFlight, Reply};
use signal::Signal;

/// The clients, the engines and the requests between them. The routers are in the slots of their gateways.
pub(super) struct Service {
    method: Method,
    engine: EnginePlan,
    /// Virtual time at which the workload starts.
    from_us: u64,
    keyspace: Arc<Keyspace>,
    clients: Clients,
    servers: Vec<Server>,
    /// Requests by their index in the workload.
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
    checks: Random,
    audit: Audit,
}

impl Service {
    pub(super) fn new(plan: &Plan, serving: &Serving) -> Self {
        let for_ms = plan.faults_ms.saturating_sub(serving.from_ms);
        let clients = Clients::new(serving.workload.requests(plan.seed, for_ms));
        let block_tokens = clients.block_tokens();
        let model = caches::keyspace().model.clone();
        let keyspace = Keyspace::new(model, Unit::Tokens, block_tokens, HashKey::ZERO.id());
        Self {
            method: serving.method,
            engine: serving.engine.clone(),
            from_us: serving.from_ms * 1_000,
            keyspace: Arc::new(keyspace.expect("a workload has a valid block size")),
            clients,
            servers: (0..plan.workers).map(|_| Server::default()).collect(),
            in_flight: BTreeMap::new(),
            woken: Woken::default(),
            postponed: Vec::new(),
            departed: Vec::new(),
            rival: Rival::of(plan, serving, block_tokens),
            clock: Arc::default(),
            balancer: Random::new(plan.seed, "load balancer"),
            checks: Random::new(plan.seed, "health checks"),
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

    /// Returns whether no request is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Returns the number of tokens that an engine caches in host memory.
    pub(super) fn host_tokens(&self) -> u64 {
        self.engine.cache.host_blocks * u64::from(self.clients.block_tokens())
    }
}

impl World {
    /// Returns the service of a plan that has one.
    fn service(&mut self) -> &mut Service {
        self.service
            .as_mut()
            .expect("only plans with requests have such events")
    }

    fn signal_at(&mut self, at_us: u64, signal: Signal) {
        self.at(at_us, Event::Serving(signal));
    }

    /// Schedules the first request and the periodic work.
    pub(super) fn start_service(&mut self) {
        self.schedule_opener();
        self.signal_at(0, Signal::Tick);
        self.schedule_checks();
    }

    pub(super) fn serve(&mut self, signal: Signal) {
        match signal {
            Signal::Open { nth } => {
                self.schedule_opener();
                self.arrive(nth);
            }
            Signal::Follow { nth } => self.arrive(nth),
            Signal::Step { worker } => self.step_engine(worker),
            Signal::Tick => self.tick_routers(),
            Signal::Sample { node } => self.sample_load(node),
            Signal::Check { node, worker } => self.check_worker(node, worker),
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
