//! [`Service`]: the clients, the engines, and the requests between them. Each router is stored with its host.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};
use std::time::Duration;

use covey_crdt::id::ModelName;
use covey_engine::RequestId;
use covey_router::{ANY_MODEL, Config, Failure};

use super::clients::{Clients, Sent};
use super::exchange::Woken;
use super::request::{Connection, InFlight, Race, Reply, Stage};
use super::served::Served;
use crate::baselines::{BaselineRouter, Candidate};
use crate::kernel::Random;
use crate::scenario::{Fault, Method, PathFault, Plan, Serving, WorkerRole};
use crate::workload::{ClientPlan, RequestForm, Sessions};
use crate::world::hosts::Host;
use crate::world::workers::{Engines, Fleet};

/// The state of the request path. Indexing it with a request ID gives that request, which must be in flight.
pub(crate) struct Service {
    pub(crate) method: Method,
    /// The router configuration for all gateways, excluding the worker list.
    pub(crate) config: Config,
    pub(crate) clients: Clients,
    pub(crate) engines: Engines,
    /// In-flight attempts by request ID. Each client retry and each hedge gets a new ID.
    pub(crate) in_flight: BTreeMap<usize, InFlight>,
    pub(crate) last_request_id: usize,
    pub(crate) woken: Woken,
    /// Worker replies that are held until a suspended gateway resumes, or until its packets get through.
    pub(crate) postponed: Vec<(usize, Reply)>,
    /// The baseline algorithm that replaces Covey's routers, if one is being benchmarked.
    pub(crate) baseline: Option<BaselineRouter>,
    /// Whether the plan delays or disrupts requests between gateways and workers.
    pub(crate) has_imperfect_paths: bool,
    /// Decides the fate of messages between gateways and workers.
    pub(crate) path_random: Random,
    /// The longest delay between a gateway and a worker in its zone.
    worker_delay_us: u64,
    balancer_random: Random,
}

impl Service {
    pub(crate) fn new(plan: &Plan, serving: &Serving, fleet: &Fleet) -> Self {
        let mut faults = plan.events.iter().map(|event| event.fault);
        let has_path_faults = faults.any(|fault| matches!(fault, Fault::WorkerPath { .. }));

        Self {
            method: serving.method,
            config: router_config(plan, serving),
            clients: Clients::new(plan),
            engines: Engines::new(fleet),
            in_flight: BTreeMap::new(),
            last_request_id: 0,
            woken: Woken::default(),
            postponed: Vec::new(),
            baseline: BaselineRouter::for_plan(plan, serving, fleet.block_tokens),
            has_imperfect_paths: serving.worker_delay_ms > 0
                || fleet.zones.has_workers()
                || has_path_faults,
            path_random: Random::new(plan.seed, "worker delays"),
            worker_delay_us: serving.worker_delay_ms * 1_000,
            balancer_random: Random::new(plan.seed, "load balancer"),
        }
    }

    /// Returns whether all requests have finished, including their retries.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && !self.clients.is_waiting()
    }

    /// Returns the settings of a request's client.
    pub(crate) fn client(&self, id: usize) -> &ClientPlan {
        self.clients.plan(&self[id].sent)
    }

    /// Returns the record in which an attempt notes its worker, cache hit and first token.
    pub(crate) fn served_mut(&mut self, id: usize) -> &mut Served {
        let request = self.in_flight.get_mut(&id).expect(IN_FLIGHT);
        match &mut request.race {
            Some(Race::Hedge { served, .. }) => served,
            Some(Race::Original { .. }) | None => &mut self.clients.served[request.sent.served],
        }
    }

    /// Returns whether the client has received streamed output, after which the request cannot be retried.
    pub(crate) fn has_output(&self, id: usize) -> bool {
        let sent = &self[id].sent;
        sent.is_stream && self.clients.served[sent.served].first_token_us.is_some()
    }

    /// Returns the IDs of the requests that match `predicate`.
    pub(crate) fn ids_where(&self, predicate: impl Fn(&InFlight) -> bool) -> Vec<usize> {
        let matching = self
            .in_flight
            .iter()
            .filter(|(_, request)| predicate(request));
        matching.map(|(id, _)| *id).collect()
    }

    /// Returns the IDs of the requests at a gateway, without their hedges.
    pub(crate) fn ids_at(&self, gateway: usize) -> Vec<usize> {
        self.ids_where(|request| request.gateway == gateway && !request.is_hedge())
    }

    /// Returns the IDs of the requests that have a connection to a worker.
    pub(crate) fn connected_ids(&self) -> Vec<usize> {
        self.ids_where(|request| request.connection.is_some())
    }

    /// Returns the engine's IDs for a request's sequences. The last one is the request's own ID, and only that sequence
    /// produces replies.
    pub(crate) fn sequences(&self, id: usize) -> Vec<RequestId> {
        let sequences = (0..u64::from(self.client(id).form.actual_sequences())).rev();
        sequences
            .map(|sequence| RequestId(sequence << 48 | id as u64))
            .collect()
    }

    /// Records that a request is on its way to a worker.
    pub(crate) fn attach(&mut self, id: usize, connection: Connection, stage: Stage) {
        let request = self.in_flight.get_mut(&id).expect(IN_FLIGHT);
        request.worker = Some(connection.worker);
        request.connection = Some(connection);
        request.stage = stage;
        if let Some(baseline) = &mut self.baseline {
            baseline.record_start(connection.worker, &request.sent.request);
        }
    }

    /// Detaches a request from the worker that was running it, and returns that worker.
    pub(crate) fn detach(&mut self, id: usize) -> Option<usize> {
        let request = self.in_flight.get_mut(&id)?;
        let worker = request.worker.take()?;
        if let Some(baseline) = &mut self.baseline {
            baseline.record_end(worker, &request.sent.request);
        }
        Some(worker)
    }

    /// Draws the time that a message needs between a gateway and a worker in its zone. Half of all messages take no time, so
    /// they overtake others.
    pub(crate) fn draw_delay_us(&mut self) -> u64 {
        if self.worker_delay_us == 0 || self.path_random.chance(0.5) {
            return 0;
        }
        self.path_random.below(self.worker_delay_us)
    }

    /// Acts as the load balancer, which learns of faults without delay. Picks a random gateway that is ready. If none is, it
    /// fails open like Envoy's panic mode, and picks any gateway that accepts connections. A client leaves its zone only if
    /// there is no such gateway. Returns `None` if all are down or draining.
    pub(crate) fn pick_gateway(
        &mut self,
        fleet: &Fleet,
        hosts: &mut [Host],
        sent: &Sent,
    ) -> Option<usize> {
        // A workload can be restricted to the first few gateways.
        let client = self.clients.plan(sent);
        let count = hosts.len().min(client.gateways.unwrap_or(usize::MAX));
        let has_routers = self.baseline.is_none();
        let mut open: Vec<usize> = hosts[..count]
            .iter()
            .filter(|host| host.accepts_requests() && host.router.is_some() == has_routers)
            .map(|host| host.index)
            .collect();
        if let Some(only) = client.only_gateway.filter(|only| open.contains(only)) {
            open = vec![only];
        }
        fleet.zones.prefer_local_gateways(client, &mut open);

        // Clients that stay with one gateway need the mesh less, so a replay keeps the recorded choices if it can.
        if let Some(recorded) = sent.request.gateway
            && usize::from(recorded.count) == count
            && open.contains(&recorded.index.into())
        {
            open = vec![recorded.index.into()];
        }

        let mut fallback = None;
        while !open.is_empty() {
            let gateway = open.swap_remove(self.balancer_random.index(open.len()));
            hosts[gateway].refresh_router(fleet);
            if hosts[gateway].is_ready() {
                return Some(gateway);
            }
            fallback = Some(gateway);
        }
        fallback
    }

    /// Asks the baseline to select a prefill worker if `is_prefill` is set, or else a worker that generates the response.
    /// Returns `None` if no worker is eligible, or if the prompt is too short for a separate prefill.
    pub(crate) fn select_by_baseline(
        &mut self,
        now_us: u64,
        fleet: &Fleet,
        id: usize,
        is_prefill: bool,
    ) -> Option<usize> {
        let InFlight {
            sent, job, tried, ..
        } = &self.in_flight[&id];
        if is_prefill && u64::from(job.prompt_tokens()) < self.config.prefill_tokens_min {
            return None;
        }

        let client = self.clients.plan(sent);
        let gateway = self.clients.served[sent.served].gateway;
        let mut candidates = Vec::with_capacity(fleet.len());
        for (worker, server) in self.engines.iter().enumerate() {
            let group = fleet.group(worker);
            let is_usable = group.has_model_of(client)
                && (group.role == WorkerRole::Prefill) == is_prefill
                && server.drained_us.is_none_or(|until_us| now_us < until_us)
                && fleet.zones.lists(gateway, worker)
                && !fleet.zones.path(gateway, worker).is_cut()
                && !tried.contains(&worker);

            if is_usable && let Some(engine) = &server.engine {
                candidates.push(Candidate {
                    worker,
                    group,
                    engine,
                    is_in_grace: server.drained_us.is_some(),
                });
            }
        }

        let baseline = self.baseline.as_mut()?;
        baseline.select(gateway, &sent.request, job, candidates)
    }

    /// Returns why a request of `tokens` tokens does not get as far as the queue of a worker's engine, if it does not.
    pub(crate) fn refusal(
        &self,
        now_us: u64,
        fleet: &Fleet,
        id: usize,
        worker: usize,
        tokens: u64,
    ) -> Option<Failure> {
        if fleet[worker].is_down {
            return Some(Failure::Unreachable);
        }

        let request = &self[id];
        let client = self.client(id);
        let group = fleet.group(worker);
        let status = match fleet.path_fault(now_us, request.gateway, worker) {
            Some(PathFault::Refused | PathFault::Reset | PathFault::Dropped) => {
                return Some(Failure::Unreachable);
            }
            // Gateways without a key of their own pass a 403 on to the client.
            Some(PathFault::Forbidden) => 403,
            Some(PathFault::Status(status)) => status,
            None if !group.has_model_of(client) => 404,
            None if group.context_tokens().is_some_and(|limit| tokens > limit) => 400,
            None if client.form == RequestForm::Failing => 500,
            None if let RequestForm::FailingRepeats(status) = client.form
                && (request.is_hedge() || request.broken_at.is_some()) =>
            {
                status
            }
            None => return None,
        };
        Some(Failure::Status(status))
    }
}

const IN_FLIGHT: &str = "the request should still be in flight";

impl Index<usize> for Service {
    type Output = InFlight;

    fn index(&self, id: usize) -> &InFlight {
        self.in_flight.get(&id).expect(IN_FLIGHT)
    }
}

impl IndexMut<usize> for Service {
    fn index_mut(&mut self, id: usize) -> &mut InFlight {
        self.in_flight.get_mut(&id).expect(IN_FLIGHT)
    }
}

fn router_config(plan: &Plan, serving: &Serving) -> Config {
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
    if serving.admission_control && matches!(serving.method, Method::Covey | Method::CoveyEvents) {
        let any_model = ModelName::new(ANY_MODEL).expect("the model name should be valid");
        config.admission_control.insert(any_model, true);
    }

    // The randomized tests use very short prompts, so scale these sizes down to match.
    let mut sessions = plan.traffic().into_iter().map(|workload| workload.sessions);
    if sessions.all(|sessions| matches!(sessions, Sessions::Short)) {
        config.mesh.block_bytes = 4 * plan.block_tokens();
        config.prefill_tokens_min = 3 * u64::from(plan.block_tokens());
    }
    config
}
