//! The lifecycle of a request: load balancing, worker selection, failover and the response.
//!
//! Workers are selected either by a real Covey router, through an [`Exchange`], or by a baseline algorithm that is
//! being benchmarked. With prefill/decode (P/D) disaggregation, a prefill worker computes the prompt and its KV blocks
//! are then transferred to the decode worker. A request can fail over until its client has received output.
//!
//! Gateways (`node`) and workers are identified by index. *Flushing* a router passes its updates to the mesh, and the
//! *audit* records what happened for the invariant checks.

use std::collections::VecDeque;
use std::task::Poll;
use std::time::Duration;

use covey_engine::Job;
use covey_router::{Failure, Rejection};
use covey_status::own::{FinishedRequest, RequestOutcome};

use super::super::{Process, Served, World};
use super::Signal;
use super::clients::Sent;
use super::exchange::Exchange;
use crate::scenario::{PathFault, WorkerRole};
use crate::{baselines::Candidate, scenario::Method};

/// The maximum number of workers that a baseline tries per request. Matches HAProxy's default of three retries.
const BASELINE_ATTEMPTS_MAX: usize = 4;

/// How long an automatic warm-up takes to ramp up to full load. Full load on cold caches could trigger a congestion
/// collapse that a warm fleet would never see.
const WARMUP_RAMP_US: f64 = 30e6;
/// How long a gateway may keep announcing a prompt after its client disconnects.
const PENDING_AFTER_ABORT_US: u64 = 30_000_000;

/// A client's attempt that is still in progress.
pub(super) struct InFlight {
    pub(super) sent: Sent,
    /// The request's gateway.
    pub(super) node: usize,
    pub(super) job: Job,
    pub(super) arrived_us: u64,
    /// When the current worker was selected.
    pub(super) granted_us: u64,
    /// The worker that is currently running the request.
    pub(super) worker: Option<usize>,
    /// The connection on which the gateway is waiting for a response.
    pub(super) connection: Option<Connection>,
    /// The replies that are on their way from another zone, in order, each with its arrival time.
    pub(super) replies_in_transit: VecDeque<(u64, Reply)>,
    pub(super) stage: Stage,
    /// The workers that rejected the request or were unreachable.
    pub(super) tried: Vec<usize>,
    /// The worker whose connection broke most recently.
    pub(super) broken_at: Option<usize>,
    /// The request's state at its router. `None` when a baseline does the routing.
    pub(super) exchange: Option<Exchange>,
    /// Set while the request has two attempts.
    pub(super) race: Option<Race>,
}

impl InFlight {
    pub(super) const fn new(
        sent: Sent,
        node: usize,
        job: Job,
        arrived_us: u64,
        exchange: Option<Exchange>,
    ) -> Self {
        Self {
            sent,
            node,
            job,
            arrived_us,
            granted_us: arrived_us,
            worker: None,
            connection: None,
            replies_in_transit: VecDeque::new(),
            stage: Stage::PrefillAndDecode,
            tried: Vec::new(),
            broken_at: None,
            exchange,
            race: None,
        }
    }

    /// Returns the work that an engine does in one stage of the request.
    pub(super) fn job_for(&self, stage: Stage) -> Job {
        let job = self.job.clone();
        match stage {
            Stage::PrefillAndDecode => job,
            Stage::Prefill { .. } => job.prompt_only(),
            Stage::Decode => job.received(),
        }
    }

    /// Returns whether the request is waiting for the scheduler.
    pub(super) fn is_waiting(&self) -> bool {
        self.exchange.as_ref().is_some_and(Exchange::is_waiting)
    }

    /// Returns whether this is a hedge whose original attempt is still running.
    pub(super) const fn is_hedge(&self) -> bool {
        matches!(self.race, Some(Race::Hedge { .. }))
    }

    /// Returns whether the request is waiting for the scheduler, and has never had a worker.
    pub(super) fn awaits_first_attempt(&self) -> bool {
        self.exchange
            .as_ref()
            .is_some_and(|exchange| exchange.is_waiting() && exchange.is_first_attempt())
    }

    /// Returns the request's prompt and output tokens.
    pub(super) fn tokens(&self) -> u64 {
        u64::from(self.job.prompt_tokens() + self.job.output_tokens())
    }
}

/// The part that an entry plays while its request is hedged.
#[derive(Clone, Copy)]
pub(super) enum Race {
    Original {
        hedge_id: usize,
    },
    Hedge {
        original_id: usize,
        /// The request's record as it would be if the hedge won.
        served: Served,
    },
}

/// A request's connection from its gateway to a worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct Connection {
    pub(super) worker: usize,
    pub(super) opened_us: u64,
    /// When the request reaches the engine if no packets are dropped, or `None` once it has.
    pub(super) arrives_us: Option<u64>,
    /// Whether the connection needs a handshake, which can time out. A request on a pooled connection just hangs.
    pub(super) is_new: bool,
    /// When the connection's packets last got through.
    pub(super) acknowledged_us: u64,
}

/// The part of a request that is being computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// One worker computes the prompt and the response.
    PrefillAndDecode,
    /// A prefill worker is computing the prompt for the worker `decode`, or the KV blocks are being transferred.
    Prefill { decode: usize },
    /// The decode worker has received the prompt.
    Decode,
}

/// What a gateway receives from a worker.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reply {
    FirstToken,
    Completed,
    /// The decode worker has received the prompt.
    Transferred,
    /// This worker has rejected the request, or the connection to it has failed.
    Failed(usize, Failure),
}

/// How a client's attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttemptOutcome {
    Completed,
    /// No worker was available, or the client gave up.
    Unserved(RequestOutcome<'static>),
    Broken(Process),
}

/// Uses the same error label as a real gateway.
const NO_WORKER: AttemptOutcome = AttemptOutcome::Unserved(RequestOutcome::Broken("no_worker"));

impl World {
    /// Returns whether clients are still sending new requests.
    pub(super) fn has_arrivals(&self) -> bool {
        if self.is_warming_up || self.now_us <= self.plan.faults_ms * 1_000 {
            return true;
        }

        let runs_to_end = self
            .plan
            .serving
            .as_ref()
            .is_some_and(|serving| serving.runs_to_end);
        runs_to_end
            && self
                .service
                .as_ref()
                .is_some_and(|service| !service.clients.is_done())
    }

    /// Schedules the sessions that begin in the next `for_us` microseconds.
    pub(super) fn start_sessions(&mut self, for_us: u64) {
        // Skip any part of the window that lies before the start of the traffic.
        let traffic_start_us = self
            .plan
            .serving
            .as_ref()
            .map_or(0, |serving| serving.from_ms * 1_000);
        let from_us = self.now_us.max(traffic_start_us);
        let Some(for_us) = (self.now_us + for_us).checked_sub(from_us) else {
            return;
        };

        // During warm-up, scenario time stands still at 0 while the load ramps up.
        let elapsed_us = from_us - traffic_start_us;
        let (at_ms, ramp) = if self.is_warming_up {
            (0, (elapsed_us as f64 / WARMUP_RAMP_US).min(1.0))
        } else {
            (elapsed_us / 1_000, 1.0)
        };

        for (after_us, session) in self.service().clients.start(at_ms, ramp, for_us) {
            self.signal_at(from_us + after_us, Signal::Send { session });
        }
    }

    pub(super) fn in_flight(&mut self, request_id: usize) -> &mut InFlight {
        self.service()
            .in_flight
            .get_mut(&request_id)
            .expect("the request should still be in flight")
    }

    /// Acts as the load balancer. Picks a random gateway that is ready. If none is, it fails open like Envoy's panic
    /// mode, and picks any gateway that accepts connections. A client leaves its zone only if there is no such gateway.
    /// Returns `None` if all are down or draining.
    fn pick_gateway(&mut self, sent: &Sent) -> Option<usize> {
        // A workload can be restricted to the first few gateways.
        let gateways_max = self.service().clients.plan(sent).gateways;
        let nodes = self.slots.len().min(gateways_max.unwrap_or(usize::MAX));
        let has_routers = self.service().baseline.is_none();
        let mut running: Vec<usize> = (0..nodes)
            .filter(|node| {
                let slot = &self.slots[*node];
                slot.node.is_some() && !slot.is_paused() && slot.gateway.is_some() == has_routers
            })
            .filter(|node| !self.refuses_requests(*node))
            .collect();
        let service = self.serving();
        if let Some(only) = service.clients.plan(sent).only_gateway
            && running.contains(&only)
        {
            running = vec![only];
        }
        service
            .zones
            .prefer_local_gateways(service.clients.plan(sent), &mut running);

        // Clients that stay with one gateway need the mesh less, so a replay keeps the recorded choices if it can.
        if let Some(recorded) = sent.request.gateway
            && usize::from(recorded.count) == nodes
            && running.contains(&recorded.index.into())
        {
            running = vec![recorded.index.into()];
        }

        let mut fallback = None;
        while !running.is_empty() {
            let node = running.swap_remove(self.service().balancer.index(running.len()));
            self.refresh_router(node);
            if self.is_ready(node) {
                return Some(node);
            }
            fallback = Some(node);
        }
        fallback
    }

    /// Sends a session's next request to a gateway. After the traffic has ended, only retries are sent.
    pub(super) fn send_next_request(&mut self, session: usize) {
        let now_us = self.now_us;
        if !self.has_arrivals() && !self.service().clients.is_retrying(session) {
            return;
        }
        let Some(sent) = self.service().clients.send(session, now_us) else {
            // The session is over, which may free a closed-loop client to start another.
            return self.start_sessions(0);
        };

        // If no gateway is available, the request fails below, and is recorded under the first one.
        let picked = self.pick_gateway(&sent);
        let node = picked.unwrap_or(0);
        let service = self
            .service
            .as_mut()
            .expect("the plan should serve requests");
        service.sent += 1;
        service.clients.served[sent.served].gateway = node;
        let request_id = service.sent;
        let clients = &service.clients;

        let gateway = picked.and_then(|node| self.slots[node].gateway.as_ref());
        let timeout_ms = clients.plan(&sent).timeout_ms;
        let mut job = sent.request.job(sent.served as u64, clients.block_tokens);
        if clients.plan(&sent).bypasses_cache {
            job = job.bypassing_cache();
        }

        let has_tokenizer = self.feeds.is_some();
        let submitted = gateway.map(|gateway| {
            Exchange::new(
                &gateway.router,
                request_id,
                &sent,
                clients,
                has_tokenizer,
                &service.woken,
            )
        });
        let is_rate_limited = matches!(submitted, Some(Err(_)));
        let exchange = submitted.and_then(Result::ok);
        if exchange.is_some() {
            self.monitor_accepted(node, &sent);
        }

        let in_flight = InFlight::new(sent, node, job, now_us, exchange);
        self.service().in_flight.insert(request_id, in_flight);
        if is_rate_limited {
            self.increment_counter("request-rate-limited");
            return self.end_request(
                request_id,
                AttemptOutcome::Unserved(RequestOutcome::RateLimited),
            );
        }

        if let Some(timeout_ms) = timeout_ms {
            self.signal_at(now_us + timeout_ms * 1_000, Signal::Timeout { request_id });
        }
        match picked {
            None => self.end_request(request_id, NO_WORKER),
            Some(_) => self.route(request_id),
        }
    }

    /// Handles a client timeout by abandoning the request, unless it has finished or started streaming.
    pub(super) fn time_out(&mut self, request_id: usize) {
        if self.service().in_flight.contains_key(&request_id) && !self.has_output(request_id) {
            self.increment_counter("request-abandoned");

            let node = self.in_flight(request_id).node;
            if let Some(gateway) = &mut self.slots[node].gateway {
                gateway.keeps_pending_until_us = self.now_us + PENDING_AFTER_ABORT_US;
            }
            self.end_request(
                request_id,
                AttemptOutcome::Unserved(RequestOutcome::Disconnected),
            );
        }
    }

    /// Returns whether the client has received streamed output, after which the request cannot be retried.
    pub(super) fn has_output(&mut self, request_id: usize) -> bool {
        let service = self.service();
        let request = &service.in_flight[&request_id];
        let served = &service.clients.served[request.sent.served];
        request.sent.is_stream && served.first_token_us.is_some()
    }

    /// Polls the waiting requests that their routers woke, until none are left.
    pub(super) fn continue_woken(&mut self) {
        loop {
            let woken = std::mem::take(&mut *self.service().woken.lock());
            if woken.is_empty() {
                return;
            }
            for request_id in woken {
                self.route(request_id);
            }
        }
    }

    /// Selects a worker and sends the request to it. Repeats after a failure, until a worker accepts the request, the
    /// request has to wait, or it is rejected.
    pub(super) fn route(&mut self, request_id: usize) {
        loop {
            let Some(node) = self
                .service()
                .in_flight
                .get(&request_id)
                .map(|request| request.node)
            else {
                return;
            };
            let published = self.published(node);

            let worker = match self.in_flight(request_id).exchange.as_mut() {
                Some(exchange) if !exchange.is_waiting() => return,
                Some(exchange) => match exchange.select() {
                    Poll::Pending => {
                        self.increment_counter("request-waited");
                        self.note_wait(request_id);
                        return self.audit_waiting(request_id, node);
                    }
                    Poll::Ready(Err(rejection)) => {
                        self.note_rejection(request_id, &rejection);
                        self.audit_unrouted(request_id, node, &rejection);
                        let outcome = if matches!(rejection, Rejection::NoWorker(_)) {
                            NO_WORKER
                        } else {
                            AttemptOutcome::Unserved(RequestOutcome::Shed("overloaded"))
                        };
                        return self.end_request(request_id, outcome);
                    }
                    // A worker that was replaced by a deployment has no index, and counts as unreachable below.
                    Poll::Ready(Ok(id)) => self.worker_ids.number(&id),
                },
                None => match self.select_by_baseline(request_id, false) {
                    None => return self.end_request(request_id, NO_WORKER),
                    worker => worker,
                },
            };

            self.in_flight(request_id).granted_us = self.now_us;
            if let Some(worker) = worker {
                self.monitor_grant(request_id, worker);
            }

            let sent = worker
                .ok_or(Failure::Unreachable)
                .and_then(|worker| self.start_attempt(request_id, worker));
            let Err(failure) = sent else {
                return self.flush_router(node);
            };

            if self.lose_race(request_id, failure) {
                return;
            }

            let should_retry = self.may_retry(request_id, failure);
            self.audit_rejected(request_id, node, published);
            self.flush_router(node);
            if !should_retry {
                return self.end_request(request_id, NO_WORKER);
            }
        }
    }

    /// Reports a failure that occurred before any output. Returns whether the request should fail over.
    fn may_retry(&mut self, request_id: usize, failure: Failure) -> bool {
        self.service().audit.end(request_id);
        let method = self.service().method;
        let request = self.in_flight(request_id);
        match &mut request.exchange {
            Some(exchange) => exchange.retry(failure),
            None if method == Method::LeastConnections => failure == Failure::Unreachable,
            None => request.tried.len() < BASELINE_ATTEMPTS_MAX,
        }
    }

    /// Asks the baseline to select a prefill worker if `is_prefill` is set, or else a worker that generates the
    /// response. Returns `None` if no worker is eligible, or if the prompt is too short for a separate prefill.
    fn select_by_baseline(&mut self, request_id: usize, is_prefill: bool) -> Option<usize> {
        let now_us = self.now_us;
        let service = self.service();
        let InFlight {
            sent, job, tried, ..
        } = &service.in_flight[&request_id];
        if is_prefill && u64::from(job.prompt_tokens()) < service.config.prefill_tokens_min {
            return None;
        }

        let client = service.clients.plan(sent);
        let gateway = service.clients.served[sent.served].gateway;
        let candidates = service
            .servers
            .iter()
            .enumerate()
            .filter_map(|(worker, server)| {
                let group = &service.groups[server.group];
                let is_usable = group.has_model_of(client)
                    && (group.role == WorkerRole::Prefill) == is_prefill
                    && server.drained_us.is_none_or(|until_us| now_us < until_us)
                    && service.zones.lists(gateway, worker)
                    && !service.zones.path(gateway, worker).is_cut()
                    && !tried.contains(&worker);
                if !is_usable {
                    return None;
                }

                let engine = server.engine.as_ref()?;
                Some(Candidate {
                    worker,
                    group,
                    engine,
                    is_in_grace: server.drained_us.is_some(),
                })
            });

        service
            .baseline
            .as_mut()?
            .select(gateway, &sent.request, job, candidates.collect())
    }

    /// Starts a request on its selected worker. For a decode worker, first tries prefill workers until one accepts. If
    /// none does, the decode worker computes the whole request.
    fn start_attempt(&mut self, request_id: usize, worker: usize) -> Result<(), Failure> {
        while self.service().group(worker).role == WorkerRole::Decode {
            // `Some(None)` means that the selected prefill worker no longer exists.
            let selected = match self.in_flight(request_id).exchange.as_mut() {
                Some(exchange) => exchange
                    .select_prefill()
                    .map(|id| self.worker_ids.number(&id)),
                None => self.select_by_baseline(request_id, true).map(Some),
            };
            let Some(prefill) = selected else { break };

            let stage = Stage::Prefill { decode: worker };
            match prefill
                .ok_or(Failure::Unreachable)
                .and_then(|prefill| self.send_request(request_id, prefill, stage))
            {
                Ok(()) => return Ok(()),
                Err(failure) => match self.fail_prefill_abroad(request_id, failure) {
                    Some(failure) => return Err(failure),
                    // A refused prefill never ends the request, so try the next prefill worker.
                    None => _ = self.fail_prefill(request_id, failure),
                },
            }
        }

        self.send_request(request_id, worker, Stage::PrefillAndDecode)
    }

    /// Returns the failure of the whole attempt if its prefill worker has failed in another zone.
    fn fail_prefill_abroad(&mut self, request_id: usize, failure: Failure) -> Option<Failure> {
        let exchange = self.in_flight(request_id).exchange.as_mut()?;
        exchange.fail_prefill_abroad(failure)
    }

    /// Reports a failure of the prefill worker. Returns whether the request can continue.
    fn fail_prefill(&mut self, request_id: usize, failure: Failure) -> bool {
        self.increment_counter("prefill-failed");
        self.service().audit.end(request_id);
        self.in_flight(request_id)
            .exchange
            .as_mut()
            .is_none_or(|exchange| exchange.fail_prefill(failure))
    }

    /// Submits one stage of a request to a worker's engine and records the assignment. Fails if the worker is
    /// unreachable or rejects the request.
    fn send_request(
        &mut self,
        request_id: usize,
        worker: usize,
        stage: Stage,
    ) -> Result<(), Failure> {
        let node = self.in_flight(request_id).node;
        self.check_destination(request_id, worker, stage);

        let zone_delay_us = self.zone_delay_us(node, worker);
        let delay_us = self.draw_worker_delay_us() + zone_delay_us;
        let is_dropped = self.path_fault(node, worker) == Some(PathFault::Dropped);
        let connection = Connection {
            worker,
            opened_us: self.now_us,
            arrives_us: (delay_us > 0 || is_dropped).then_some(self.now_us + delay_us),
            acknowledged_us: self.now_us,
            is_new: is_dropped && self.service().delays.chance(0.3),
        };

        if zone_delay_us > 0 {
            self.signal_at(self.now_us + delay_us, Signal::Arrival { request_id });
        }
        if connection.arrives_us.is_none() {
            let job = self.in_flight(request_id).job_for(stage);
            if let Err(failure) = self.submit_job(request_id, worker, job) {
                self.in_flight(request_id).tried.push(worker);
                return Err(failure);
            }
        }

        let service = self
            .service
            .as_mut()
            .expect("the plan should serve requests");
        let request = service
            .in_flight
            .get_mut(&request_id)
            .expect("a request that was just sent should be in flight");
        request.worker = Some(worker);
        request.connection = Some(connection);
        request.stage = stage;
        let client = service.clients.plan(&request.sent);
        let is_remote = service.zones.is_abroad(client, node, worker);
        if let Some(baseline) = &mut service.baseline {
            baseline.record_start(worker, &request.sent.request);
        }

        // Record where else the prompt was cached, as ground truth for cache miss attribution.
        let mut origin = None;
        if let Some(origins) = &service.origins
            && stage != Stage::Decode
        {
            let other_servers = service
                .servers
                .iter()
                .enumerate()
                .filter(|(other, server)| *other != worker && server.drained_us.is_none());
            let best_hit_tokens = other_servers
                .filter_map(|(_, server)| Some(server.engine.as_ref()?.hit(&request.job).tokens()))
                .max();
            let is_drained = |worker: usize| service.servers[worker].drained_us.is_some();
            origin = Some(origins.lookup(
                &request.sent.request,
                best_hit_tokens.unwrap_or(0),
                is_drained,
            ));
        }

        let served = service.served_mut(request_id);
        served.worker = Some(worker);
        served.is_remote = is_remote;
        served.first_token_us = None;
        served.origin = origin.unwrap_or(served.origin);

        self.audit_sent(request_id, node, worker);
        Ok(())
    }

    /// Detaches a request from the worker that was running it, and returns that worker.
    pub(super) fn detach_from_worker(&mut self, request_id: usize) -> Option<usize> {
        let service = self.service();
        let request = service.in_flight.get_mut(&request_id)?;
        let worker = request.worker.take()?;
        if let Some(baseline) = &mut service.baseline {
            baseline.record_end(worker, &request.sent.request);
        }
        Some(worker)
    }

    /// Records a request's cache hit. The decode stage is ignored, because transferred tokens are not cache hits.
    pub(super) fn record_cached(&mut self, request_id: usize, cached_tokens: u32) {
        let service = self.service();
        let request = service.in_flight.get(&request_id);
        if request.is_some_and(|request| request.stage != Stage::Decode) {
            service.served_mut(request_id).cached_tokens = cached_tokens;
        }
    }

    /// Delivers a worker's reply to the request's gateway, and advances the request to its next stage. The reply is
    /// postponed if the gateway is suspended or its packets are dropped.
    pub(super) fn reply(&mut self, request_id: usize, reply: Reply) {
        // Detach from the worker even if the reply is postponed. Otherwise, a later crash of that worker would produce
        // a second final reply, which would break the request's next attempt.
        if matches!(reply, Reply::Completed | Reply::Failed(..)) {
            self.detach_from_worker(request_id);
        }
        if !self.service().in_flight.contains_key(&request_id) {
            return;
        }
        if let Reply::Failed(worker, failure) = reply {
            let request = self.in_flight(request_id);
            request.connection = None;
            if failure == Failure::Broken {
                request.broken_at = Some(worker);
            }
        }
        if self.must_postpone_reply(request_id) {
            return self.service().postponed.push((request_id, reply));
        }
        self.win_race_on_output(request_id, reply);

        let service = self
            .service
            .as_mut()
            .expect("the plan should serve requests");
        let Some(request) = service.in_flight.get_mut(&request_id) else {
            return;
        };
        let node = request.node;

        if matches!(reply, Reply::Completed) {
            request.connection = None;
        }

        let served = match &mut request.race {
            Some(Race::Hedge { served, .. }) => served,
            Some(Race::Original { .. }) | None => &mut service.clients.served[request.sent.served],
        };
        if matches!(reply, Reply::FirstToken)
            && let Some(origins) = &mut service.origins
            && let Some(worker) = served.worker
        {
            origins.record(&request.sent.request, worker);
        }

        let worker = served
            .worker
            .expect("a request with a reply should have been sent to a worker");
        let engine = &service.groups[service.servers[worker].group].engine;

        match (reply, request.stage) {
            // The client never sees the prefill worker's token.
            (Reply::FirstToken, Stage::Prefill { .. }) => {}
            (Reply::FirstToken, _) => {
                served.first_token_us = Some(self.now_us - served.arrived_us);
                if request.sent.is_stream
                    && let Some(exchange) = &mut request.exchange
                {
                    exchange.first_token();
                }
            }
            (Reply::Completed, Stage::Prefill { decode }) => {
                if let Some(exchange) = &mut request.exchange {
                    exchange.complete_prefill(served, engine);
                }
                self.start_transfer(request_id, decode);
            }
            (Reply::Completed, _) => {
                if let Some(exchange) = &mut request.exchange {
                    exchange.read_response(served, engine);
                }
                self.end_request(request_id, AttemptOutcome::Completed);
            }
            (Reply::Transferred, Stage::Prefill { decode }) => {
                self.increment_counter("request-transferred");
                if let Err(failure) = self.send_request(request_id, decode, Stage::Decode) {
                    self.retry_or_end(request_id, decode, failure);
                }
            }
            (Reply::Transferred, _) => unreachable!("a KV transfer should follow a prefill"),
            (Reply::Failed(prefill, failure), Stage::Prefill { decode }) => {
                if let Some(failure) = self.fail_prefill_abroad(request_id, failure) {
                    self.retry_or_end(request_id, prefill, failure);
                } else if !self.fail_prefill(request_id, failure) {
                    if !self.lose_race(request_id, failure) {
                        let outcome = AttemptOutcome::Broken(Process::Worker(prefill));
                        self.end_request(request_id, outcome);
                    }
                } else if let Err(failure) = self.start_attempt(request_id, decode) {
                    self.retry_or_end(request_id, decode, failure);
                }
            }
            (Reply::Failed(worker, failure), _) => self.retry_or_end(request_id, worker, failure),
        }

        self.flush_router(node);
    }

    /// Returns whether a request's gateway cannot receive a reply now.
    fn must_postpone_reply(&self, request_id: usize) -> bool {
        let service = self.serving();
        let request = &service.in_flight[&request_id];
        let fault = request
            .connection
            .and_then(|connection| self.path_fault(request.node, connection.worker));

        // A reply also queues behind earlier postponed ones, to keep a request's replies in order.
        fault == Some(PathFault::Dropped)
            || self.slots[request.node].is_paused()
            || service
                .postponed
                .iter()
                .any(|(other, _)| *other == request_id)
    }

    /// Starts transferring the KV blocks that the decode worker does not already have, and schedules their arrival.
    fn start_transfer(&mut self, request_id: usize, decode: usize) {
        let service = self.service();
        let job = &service.in_flight[&request_id].job;
        let engine = service.servers[decode].engine.as_ref();

        let missing_tokens =
            job.prompt_tokens() - engine.map_or(0, |engine| engine.hit(job).device_tokens);
        let transfer_us = u64::from(missing_tokens) * 1_000_000
            / service.group(decode).engine.transfer_tokens_per_s;
        self.signal_at(
            self.now_us + transfer_us,
            Signal::Transferred { request_id },
        );
    }

    /// Handles a worker failure by failing over if possible, or else by failing the request.
    fn retry_or_end(&mut self, request_id: usize, worker: usize, failure: Failure) {
        if self.lose_race(request_id, failure) {
            return;
        }

        if !self.has_output(request_id) && self.may_retry(request_id, failure) {
            self.increment_counter("request-repeated");
            self.route(request_id);
        } else {
            self.end_request(request_id, AttemptOutcome::Broken(Process::Worker(worker)));
        }
    }

    /// Adds a finished request to its gateway's dashboard statistics. Returns `None` if the request has no router that
    /// could count it.
    fn count_request(&mut self, request_id: usize, outcome: AttemptOutcome) -> Option<()> {
        let service = self.service.as_ref()?;
        let request = service.in_flight.get(&request_id)?;
        let gateway = self.slots[request.node].gateway.as_mut()?;
        let exchange = request.exchange.as_ref()?;
        let clients = &service.clients;
        let served = &clients.served[request.sent.served];
        let tenant = format!("key-{}", request.sent.request.tenant);

        let since_arrival =
            |at_us: u64| Duration::from_micros(at_us.saturating_sub(request.arrived_us));
        let tokens = exchange.observed_tokens();

        // A gateway can only observe the time to first token on a streaming response.
        let has_stream = request.sent.is_stream && !exchange.is_waiting();
        let first_token = match served.first_token_us {
            Some(ttft_us) if has_stream => Some(since_arrival(served.arrived_us + ttft_us)),
            _ => None,
        };

        let ended = FinishedRequest {
            decision: exchange.prefill_decision.as_deref().or(exchange.decision()),
            tenant: clients.is_multi_tenant.then_some(&tenant),
            outcome: match outcome {
                AttemptOutcome::Completed => RequestOutcome::Completed,
                AttemptOutcome::Unserved(request_outcome) => request_outcome,
                AttemptOutcome::Broken(_) => RequestOutcome::Broken("broken"),
            },
            queue_time: exchange
                .decision()
                .map_or(since_arrival(self.now_us), |decision| decision.waited),
            first_token,
            duration: since_arrival(self.now_us),
            prompt_tokens: tokens.prompt,
            cached_tokens: tokens.cached,
            output_tokens: tokens.output,
            ..FinishedRequest::default()
        };

        let worker = exchange.decision().map(|decision| &decision.chosen.worker);
        gateway.stats.count(
            &gateway.router,
            &clients.plan(&request.sent).model,
            worker,
            ended,
        );
        Some(())
    }

    /// Ends an attempt: cancels any remaining engine work, records the result, notifies the router, and schedules the
    /// client's retry or next turn.
    fn end_request(&mut self, request_id: usize, outcome: AttemptOutcome) {
        let request = self.serving().in_flight.get(&request_id);
        if let Some(Race::Original { hedge_id }) = request.and_then(|request| request.race) {
            self.discard(hedge_id);
        }

        self.count_request(request_id, outcome);
        if let Some(worker) = self.detach_from_worker(request_id) {
            self.cancel_job(request_id, worker);
        }

        let now_us = self.now_us;
        let service = self
            .service
            .as_mut()
            .expect("the plan should serve requests");
        let Some(request) = service.in_flight.remove(&request_id) else {
            return;
        };
        service.audit.end(request_id);

        // A client that uses another zone's gateway sees everything one round trip later.
        let gateway = service.clients.served[request.sent.served].gateway;
        let client = service.clients.plan(&request.sent);
        let round_trip_us = service.zones.client_round_trip_us(client, gateway);

        let served = &mut service.clients.served[request.sent.served];
        match outcome {
            AttemptOutcome::Completed => {
                served.first_token_us = served.first_token_us.map(|us| us + round_trip_us);
                served.completed_us = Some(now_us - served.arrived_us + round_trip_us);
            }
            AttemptOutcome::Unserved(_) => served.failed_at_us = Some(now_us),
            AttemptOutcome::Broken(process) => {
                served.failed_at_us = Some(now_us);
                served.broken_by = Some(process);
            }
        }

        if outcome == AttemptOutcome::Completed {
            self.monitor_completion(&request);
        }

        let is_retryable = request
            .exchange
            .as_ref()
            .is_none_or(Exchange::allows_client_retry);
        if let Some(exchange) = request.exchange {
            match (outcome, request.stage) {
                (AttemptOutcome::Completed, _) => exchange.complete(),
                // The selected worker is not at fault, so release it without reporting a failure.
                (AttemptOutcome::Unserved(_), _) | (_, Stage::Prefill { .. }) => drop(exchange),
                (AttemptOutcome::Broken(_), _) => exchange.fail(),
            }
        }

        let clients = &mut self.service().clients;
        for (pause_us, session) in clients.receive(&request.sent, is_retryable, now_us) {
            self.signal_at(now_us + round_trip_us + pause_us, Signal::Send { session });
        }
        self.flush_router(request.node);
    }

    /// Returns the IDs of the in-flight requests that match `predicate`.
    pub(super) fn requests_where(&mut self, predicate: impl Fn(&InFlight) -> bool) -> Vec<usize> {
        let requests = self.service.iter().flat_map(|service| &service.in_flight);
        requests
            .filter(|(_, request)| predicate(request))
            .map(|(request_id, _)| *request_id)
            .collect()
    }

    /// Returns the number of requests in flight at a gateway.
    pub(in crate::world) fn requests_at(&self, node: usize) -> usize {
        let all = self
            .service
            .iter()
            .flat_map(|service| service.in_flight.values());
        all.filter(|request| request.node == node && !request.is_hedge())
            .count()
    }

    /// Breaks the connections to an engine that has stopped.
    pub(super) fn break_requests_at(&mut self, worker: usize) {
        if let Some(origins) = &mut self.service().origins {
            origins.mark_lost(worker);
        }
        for request_id in self.requests_where(|request| request.worker == Some(worker)) {
            self.send_reply(request_id, worker, Reply::Failed(worker, Failure::Broken));
        }
    }

    /// Destroys a gateway's router. Its remaining requests fail and are cancelled on their engines.
    pub(in crate::world) fn kill_router(&mut self, node: usize) {
        self.slots[node].gateway = None;
        for request_id in self.requests_where(|request| request.node == node && !request.is_hedge())
        {
            self.end_request(request_id, AttemptOutcome::Broken(Process::Gateway(node)));
        }
        if let Some(baseline) = self
            .service
            .as_mut()
            .and_then(|service| service.baseline.as_mut())
        {
            baseline.forget(node);
        }
    }
}
