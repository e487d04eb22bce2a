//! [`RequestPath`] begins and ends the attempts of requests, which are identified by `id`.
//!
//! A hedge races the original attempt, as in the proxy. The loser's entry is discarded, so each request ends once. To *flush* a
//! router is to pass its updates to the mesh.

use std::sync::Arc;
use std::time::Duration;

use covey_router::{End, Failure, Router};
use covey_status::own::{FinishedRequest, RequestOutcome};

use crate::scenario::{PathFault, Process, WorkerRole};
use crate::world::checkers::{RequestCheckers, RequestScene, check_destination};
use crate::world::findings::Findings;
use crate::world::handlers::mesh::Mesh;
use crate::world::signal::Signal;
use crate::world::timeline::Timeline;
use crate::world::traffic::{Connection, Exchange, InFlight, Race, Service, Stage, token_key};
use crate::world::workers::Fleet;

/// How a client's attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptOutcome {
    Completed,
    /// No worker was available, or the client gave up.
    Unserved(RequestOutcome<'static>),
    Broken(Process),
}

/// Handles the requests between the clients, the routers and the engines.
pub(crate) struct RequestPath<'a> {
    pub(crate) timeline: &'a mut Timeline,
    pub(crate) fleet: &'a Fleet,
    pub(crate) mesh: &'a mut Mesh,
    pub(crate) service: &'a mut Service,
    pub(crate) checkers: &'a mut RequestCheckers,
}

impl RequestPath<'_> {
    /// Shows the request path to the checkers, and returns their answer.
    pub(super) fn observe<T>(
        &mut self,
        hook: impl FnOnce(&mut RequestCheckers, RequestScene) -> T,
    ) -> T {
        let scene = RequestScene {
            timeline: self.timeline,
            hosts: &self.mesh.hosts,
            links: &self.mesh.links,
            fleet: self.fleet,
            history: &self.mesh.checkers.history,
            service: self.service,
        };
        hook(self.checkers, scene)
    }

    /// Shows the request path to the checkers, and reports what they find.
    pub(crate) fn check<T: Into<Findings>>(
        &mut self,
        hook: impl FnOnce(&mut RequestCheckers, RequestScene) -> T,
    ) {
        let found = self.observe(hook);
        self.timeline.report(found);
    }

    /// Returns the router of a request's gateway, unless that is suspended.
    pub(super) fn router(&self, id: usize) -> Option<Arc<Router>> {
        self.mesh.hosts[self.service[id].gateway].active_router()
    }

    /// Returns the current fault between a request's gateway and a worker.
    pub(super) fn fault(&self, id: usize, worker: usize) -> Option<PathFault> {
        self.fleet
            .path_fault(self.timeline.now_us, self.service[id].gateway, worker)
    }

    pub(super) fn flush(&mut self, gateway: usize) {
        self.mesh.flush_router(self.timeline, gateway);
    }

    /// Starts a request on its selected worker. For a decode worker, first tries prefill workers until one accepts. If
    /// none does, the decode worker computes the whole request.
    pub(super) fn start_attempt(&mut self, id: usize, worker: usize) -> Result<(), Failure> {
        let now_us = self.timeline.now_us;
        let fleet = self.fleet;
        while fleet.group(worker).role == WorkerRole::Decode {
            // `Some(None)` means that the selected prefill worker no longer exists.
            let selected = match &mut self.service[id].exchange {
                Some(exchange) => exchange.select_prefill().map(|id| fleet.ids.number(&id)),
                None => self
                    .service
                    .select_by_baseline(now_us, fleet, id, true)
                    .map(Some),
            };
            let Some(prefill) = selected else { break };

            let stage = Stage::Prefill { decode: worker };
            let prefill = prefill.ok_or(Failure::Unreachable);
            let Err(failure) = prefill.and_then(|prefill| self.send(id, prefill, stage)) else {
                return Ok(());
            };
            if let Some(failure) = self.fail_prefill_abroad(id, failure) {
                return Err(failure);
            }
            // A refused prefill never ends the request, so try the next prefill worker.
            self.fail_prefill(id, failure);
        }

        self.send(id, worker, Stage::PrefillAndDecode)
    }

    /// Returns the failure of the whole attempt if its prefill worker has failed in another zone.
    pub(super) fn fail_prefill_abroad(&mut self, id: usize, failure: Failure) -> Option<Failure> {
        let exchange = self.service[id].exchange.as_mut()?;
        exchange.fail_prefill_abroad(failure)
    }

    /// Reports a failure of the prefill worker. Returns whether the request can continue.
    pub(super) fn fail_prefill(&mut self, id: usize, failure: Failure) -> bool {
        self.timeline.count("prefill-failed");
        self.checkers.audit.end(id);
        let exchange = self.service[id].exchange.as_mut();
        exchange.is_none_or(|exchange| exchange.fail_prefill(failure))
    }

    /// Sends one stage of a request to a worker, and records the assignment. Fails if the worker is unreachable or rejects the
    /// request at once.
    pub(super) fn send(&mut self, id: usize, worker: usize, stage: Stage) -> Result<(), Failure> {
        self.check(|_, scene| check_destination(scene, id, worker, stage));

        let now_us = self.timeline.now_us;
        let gateway = self.service[id].gateway;
        let zones = &self.fleet.zones;
        let zone_delay_us = zones.path(gateway, worker).delay_us;
        let delay_us = self.service.draw_delay_us() + zone_delay_us;
        let is_dropped = self.fault(id, worker) == Some(PathFault::Dropped);
        let connection = Connection {
            worker,
            opened_us: now_us,
            arrives_us: (delay_us > 0 || is_dropped).then_some(now_us + delay_us),
            acknowledged_us: now_us,
            is_new: is_dropped && self.service.path_random.chance(0.3),
        };

        if zone_delay_us > 0 {
            self.timeline
                .after(delay_us, Signal::Arrival { request_id: id });
        }
        if connection.arrives_us.is_none() {
            self.submit(id, worker, stage)?;
        }

        let service = &mut *self.service;
        service.attach(id, connection, stage);
        let is_remote = zones.is_abroad(service.client(id), gateway, worker);
        let origins = self.checkers.origins.as_ref();
        let origins = origins.filter(|_| stage != Stage::Decode);
        let origin = origins.map(|origins| origins.lookup(&service[id], &service.engines, worker));

        let served = service.served_mut(id);
        served.worker = Some(worker);
        served.is_remote = is_remote;
        served.first_token_us = None;
        served.origin = origin.unwrap_or(served.origin);

        self.check(|checkers, scene| checkers.on_sent(scene, id, worker));
        Ok(())
    }

    /// Hands one stage of a request to a worker's engine. Fails if the engine is unreachable, or with the HTTP status of its
    /// rejection.
    pub(super) fn submit(&mut self, id: usize, worker: usize, stage: Stage) -> Result<(), Failure> {
        let service = &mut *self.service;
        service.engines.advance(self.timeline, worker);

        let job = service[id].job_for(stage);
        let tokens = u64::from(job.prompt_tokens() + job.output_tokens());
        let result = match service.refusal(self.timeline.now_us, self.fleet, id, worker, tokens) {
            Some(failure) => Err(failure),
            None => {
                // An engine can cache one sequence's blocks, and then refuse the next sequence, so this has to come first.
                if self.timeline.is_checked() && self.timeline.plan.feeds.is_some() {
                    remember_hashes(service, id, self.fleet.block_tokens);
                }
                service
                    .engines
                    .submit(self.timeline, worker, &service.sequences(id), &job)
            }
        };
        result.inspect_err(|_| service[id].tried.push(worker))
    }

    /// Cancels a request on a worker's engine.
    pub(super) fn cancel(&mut self, id: usize, worker: usize) {
        let sequences = self.service.sequences(id);
        self.service
            .engines
            .cancel(self.timeline, worker, &sequences);
    }

    /// Ends a race in favour of this attempt, because it has output for the client.
    pub(super) fn win_race(&mut self, id: usize) {
        match self.service[id].race {
            Some(Race::Original { hedge_id }) => self.discard(hedge_id),
            Some(Race::Hedge { original_id, .. }) => {
                self.promote(id);
                self.discard(original_id);
            }
            None => {}
        }
    }

    /// Leaves the request to its other attempt after a `failure`. Returns `false` if there is none.
    pub(super) fn lose_race(&mut self, id: usize, failure: Failure) -> bool {
        match self.service[id].race {
            Some(Race::Original { hedge_id }) => self.promote(hedge_id),
            Some(Race::Hedge { .. }) => self.timeline.count("hedge-failed"),
            None => return false,
        }

        let request = &mut self.service[id];
        if let Some(exchange) = &mut request.exchange {
            exchange.lose_race(failure, matches!(request.stage, Stage::Prefill { .. }));
        }
        self.discard(id);
        true
    }

    /// Makes a hedge the attempt whose result the client gets.
    fn promote(&mut self, request_id: usize) {
        self.timeline.count("hedge-won");
        let service = &mut *self.service;
        let served = *service.served_mut(request_id);
        service[request_id].race = None;
        *service.served_mut(request_id) = served;

        let hedge = &service[request_id];
        if let Some(exchange) = &hedge.exchange {
            exchange.promote_hedge();
        }

        // The client's timer was set for the original attempt.
        if let Some(timeout_ms) = service.client(request_id).timeout_ms {
            let at_us = (hedge.arrived_us + timeout_ms * 1_000).max(self.timeline.now_us);
            self.timeline.at(at_us, Signal::Timeout { request_id });
        }
    }

    /// Cancels an attempt's remaining engine work, and removes the attempt.
    fn remove(&mut self, id: usize) -> Option<InFlight> {
        if let Some(worker) = self.service.detach(id) {
            self.cancel(id, worker);
        }
        self.checkers.audit.end(id);
        self.service.in_flight.remove(&id)
    }

    /// Cancels one attempt of a hedged request, without telling the client.
    fn discard(&mut self, id: usize) {
        let Some(request) = self.remove(id) else {
            return;
        };
        if let Some(Race::Hedge { original_id, .. }) = request.race
            && let Some(original) = self.service.in_flight.get_mut(&original_id)
        {
            original.race = None;
            original.tried.extend(&request.tried);
        }

        let gateway = request.gateway;
        drop(request);
        self.flush(gateway);
    }

    /// Ends an attempt: records the result, notifies the router, and schedules the client's retry or next turn.
    pub(super) fn end(&mut self, id: usize, outcome: AttemptOutcome) {
        let request = self.service.in_flight.get(&id);
        if let Some(Race::Original { hedge_id }) = request.and_then(|request| request.race) {
            self.discard(hedge_id);
        }
        self.count_for_dashboard(id, outcome);
        let Some(request) = self.remove(id) else {
            return;
        };

        // A client that uses another zone's gateway sees everything one round trip later.
        let now_us = self.timeline.now_us;
        let clients = &mut self.service.clients;
        let client = clients.plan(&request.sent);
        let round_trip_us = self
            .fleet
            .zones
            .client_round_trip_us(client, request.gateway);

        let served = &mut clients.served[request.sent.served];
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

        if outcome == AttemptOutcome::Completed && self.timeline.is_checked() {
            self.checkers.scheduling.on_completion(clients, &request);
        }

        let exchange = request.exchange.as_ref();
        let is_retryable = exchange.is_none_or(Exchange::allows_client_retry);
        if let Some(exchange) = request.exchange {
            match (outcome, request.stage) {
                (AttemptOutcome::Completed, _) => exchange.finish(End::Completed),
                // The selected worker is not at fault, so release it without reporting a failure.
                (AttemptOutcome::Unserved(_), _) | (_, Stage::Prefill { .. }) => drop(exchange),
                (AttemptOutcome::Broken(_), _) => exchange.finish(End::Failed(Failure::Broken)),
            }
        }

        for (pause_us, session) in clients.receive(&request.sent, is_retryable, now_us) {
            self.timeline
                .after(round_trip_us + pause_us, Signal::Send { session });
        }
        self.flush(request.gateway);
    }

    /// Fails the requests of a gateway whose router is gone.
    pub(crate) fn end_requests_at(&mut self, gateway: usize) {
        for id in self.service.ids_at(gateway) {
            self.end(id, AttemptOutcome::Broken(Process::Gateway(gateway)));
        }
        if let Some(baseline) = &mut self.service.baseline {
            baseline.forget(gateway);
        }
    }

    /// Adds a finished request to its gateway's statistics. Returns `None` if the request has no router that could count it.
    fn count_for_dashboard(&mut self, id: usize, outcome: AttemptOutcome) -> Option<()> {
        let request = self.service.in_flight.get(&id)?;
        let hosted = self.mesh.hosts[request.gateway].router.as_mut()?;
        let exchange = request.exchange.as_ref()?;
        let clients = &self.service.clients;
        let served = &clients.served[request.sent.served];
        let tenant = format!("key-{}", request.sent.request.tenant);

        let since_arrival =
            |at_us: u64| Duration::from_micros(at_us.saturating_sub(request.arrived_us));
        let duration = since_arrival(self.timeline.now_us);
        let decision = exchange.decision();

        // A gateway can only observe the time to first token on a streaming response.
        let has_stream = request.sent.is_stream && !exchange.is_waiting();
        let first_token = match served.first_token_us {
            Some(ttft_us) if has_stream => Some(since_arrival(served.arrived_us + ttft_us)),
            _ => None,
        };

        let ended = FinishedRequest {
            decision: exchange.prefill_decision.as_deref().or(decision),
            tenant: clients.is_multi_tenant.then_some(&tenant),
            outcome: match outcome {
                AttemptOutcome::Completed => RequestOutcome::Completed,
                AttemptOutcome::Unserved(request_outcome) => request_outcome,
                AttemptOutcome::Broken(_) => RequestOutcome::Broken("broken"),
            },
            queue_time: decision.map_or(duration, |decision| decision.waited),
            first_token,
            duration,
            ..exchange.record_with_tokens()
        };

        let worker = decision.map(|decision| &decision.chosen.worker);
        let model = &clients.plan(&request.sent).model;
        hosted.stats.count(&hosted.router, model, worker, ended);
        Some(())
    }
}

/// Remembers how gateways hash a request's blocks, so that feeds can be compared with the engine's cache.
fn remember_hashes(service: &mut Service, id: usize, block_tokens: u32) {
    let job = &service.in_flight[&id].job;
    let key = token_key(&service.client(id).model, block_tokens, &job.token_ids());

    let blocks = job.chain(block_tokens);
    let keys = blocks.iter().map(|block| block.key);
    let hashes = keys.zip(key.chain().iter().copied());
    service.engines.mesh_hashes.extend(hashes);
}
