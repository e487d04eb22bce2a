//! The course of a request: its arrival at a gateway, the selection of a worker, retries, and the response.

use std::task::Poll;
use std::time::Duration;

use covey_engine::Job;
use covey_router::{Failure, Rejection};
use covey_status::own::{Ended, Fate};

use super::super::{Process, World};
use super::Signal;
use super::clients::Sent;
use super::exchange::Exchange;
use crate::compare::Candidate;
use crate::scenario::WorkerRole;

/// Most workers that a rival tries for a request. HAProxy's default is three retries.
const RIVAL_ATTEMPTS: usize = 4;

/// Time in which an automatic warm-up reaches the full load, in microseconds. With empty caches, that load can start a
/// collapse that a running fleet would never have.
const WARMUP_RAMP_US: f64 = 30e6;
/// Time for which a prompt stays pending after its client has left, in microseconds.
const PENDING_AFTER_ABORT_US: u64 = 30_000_000;

/// An attempt of a client that has arrived and has not ended.
pub(super) struct InFlight {
    pub(super) sent: Sent,
    /// Its gateway; `None` if that has left and only completes its requests.
    pub(super) node: Option<usize>,
    pub(super) job: Job,
    arrived_us: u64,
    /// The worker whose engine has it.
    worker: Option<usize>,
    stage: Stage,
    /// The workers that have failed it.
    tried: Vec<usize>,
    /// `None` with the method of a rival.
    pub(super) exchange: Option<Exchange>,
}

/// The part of a request that is being computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// One worker computes the prompt and the response.
    Whole,
    /// A prefill worker computes the prompt for this worker, or the KV blocks are on their way.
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
    /// The connection to this worker has broken.
    Broken(usize),
}

/// The end of an attempt of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Completed,
    /// It has found no worker, or its client has given up.
    Unserved(Fate<'static>),
    Broken(Process),
}

/// The error has the name that a real gateway has for it.
const NO_WORKER: Ending = Ending::Unserved(Fate::Broken("no_worker"));

impl World {
    /// Returns whether clients still send new requests.
    pub(super) fn has_arrivals(&self) -> bool {
        let runs_to_end = self.plan.serving.as_ref().is_some_and(|it| it.runs_to_end);
        self.is_warming_up
            || self.now_us <= self.plan.faults_ms * 1_000
            || (runs_to_end
                && self
                    .service
                    .as_ref()
                    .is_some_and(|it| !it.clients.is_done()))
    }

    /// Starts the sessions of the next `for_us` microseconds.
    pub(super) fn start_sessions(&mut self, for_us: u64) {
        let origin_us = self
            .plan
            .serving
            .as_ref()
            .map_or(0, |it| it.from_ms * 1_000);
        let from_us = self.now_us.max(origin_us);
        let Some(for_us) = (self.now_us + for_us).checked_sub(from_us) else {
            return;
        };
        let (at_ms, ramp) = match (self.is_warming_up, from_us - origin_us) {
            (true, since_us) => (0, (since_us as f64 / WARMUP_RAMP_US).min(1.0)),
            (false, since_us) => (since_us / 1_000, 1.0),
        };
        for (after_us, session) in self.service().clients.start(at_ms, ramp, for_us) {
            self.signal_at(from_us + after_us, Signal::Send { session });
        }
    }

    fn in_flight(&mut self, nth: usize) -> &mut InFlight {
        self.service()
            .in_flight
            .get_mut(&nth)
            .expect("the request has not ended")
    }

    /// Returns a random gateway that is ready, or else one that runs.
    fn balance(&mut self, sent: &Sent) -> Option<usize> {
        let nodes = self.slots.len().min(
            self.service()
                .clients
                .plan(sent)
                .gateways
                .unwrap_or(usize::MAX),
        );
        let has_routers = self.service().rival.is_none();
        let mut running: Vec<usize> = (0..nodes)
            .filter(|node| {
                let slot = &self.slots[*node];
                slot.node.is_some() && !slot.is_paused() && slot.gateway.is_some() == has_routers
            })
            .collect();
        let mut fallback = None;
        while !running.is_empty() {
            let node = running.swap_remove(self.service().balancer.index(running.len()));
            self.refresh_router(node);
            let gateway = self.slots[node].gateway.as_ref();
            if gateway.is_none_or(|gateway| !gateway.router.link().is_stale()) {
                return Some(node);
            }
            fallback = Some(node);
        }
        fallback
    }

    pub(super) fn arrive(&mut self, session: usize) {
        let now_us = self.now_us;
        if !self.has_arrivals() && !self.service().clients.is_retrying(session) {
            return;
        }
        let Some(sent) = self.service().clients.send(session, now_us) else {
            return self.start_sessions(0);
        };
        let node = self.balance(&sent);
        let service = self.service.as_mut().expect("a plan with requests");
        service.sent += 1;
        service.clients.served[sent.served].gateway = node.unwrap_or(0);
        let (nth, clients) = (service.sent, &service.clients);
        let gateway = node.and_then(|node| self.slots[node].gateway.as_ref());
        let timeout_ms = clients.plan(&sent).timeout_ms;
        let in_flight = InFlight {
            exchange: gateway.map(|it| {
                Exchange::new(
                    &it.router,
                    nth,
                    &sent,
                    clients,
                    self.feeds.is_some(),
                    &service.woken,
                )
            }),
            job: sent.request.job(sent.served as u64, clients.block_tokens),
            sent,
            node,
            arrived_us: now_us,
            worker: None,
            stage: Stage::Whole,
            tried: Vec::new(),
        };
        service.in_flight.insert(nth, in_flight);
        if let Some(timeout_ms) = timeout_ms {
            self.signal_at(now_us + timeout_ms * 1_000, Signal::Timeout { nth });
        }
        match node {
            None => self.end_request(nth, NO_WORKER),
            Some(_) => self.route(nth),
        }
    }

    /// Ends a request whose client has received nothing so far.
    pub(super) fn time_out(&mut self, nth: usize) {
        if self.service().in_flight.contains_key(&nth) && !self.has_output(nth) {
            self.increment_counter("request-abandoned");
            let node = self.in_flight(nth).node;
            if let Some(gateway) = node.and_then(|node| self.slots[node].gateway.as_mut()) {
                gateway.keeps_pending_until_us = self.now_us + PENDING_AFTER_ABORT_US;
            }
            self.end_request(nth, Ending::Unserved(Fate::Left));
        }
    }

    /// Returns whether a request has passed its commit point.
    fn has_output(&mut self, nth: usize) -> bool {
        let service = self.service();
        let sent = &service.in_flight[&nth].sent;
        sent.is_stream && service.clients.served[sent.served].first_token_us.is_some()
    }

    /// Continues the requests that their routers have admitted.
    pub(super) fn continue_woken(&mut self) {
        loop {
            let woken = std::mem::take(&mut *self.service().woken.lock());
            if woken.is_empty() {
                return;
            }
            woken.into_iter().for_each(|nth| self.route(nth));
        }
    }

    /// Sends a request to the workers that its router selects, until one takes it or the request has to wait.
    fn route(&mut self, nth: usize) {
        loop {
            let Some(node) = self.service().in_flight.get(&nth).map(|it| it.node) else {
                return;
            };
            let published = self.published(node);
            let worker = match self.in_flight(nth).exchange.as_mut() {
                Some(exchange) if !exchange.is_waiting() => return,
                Some(exchange) => match exchange.select() {
                    Poll::Pending => return self.audit_waiting(nth, node),
                    Poll::Ready(Err(why)) => {
                        self.audit_unrouted(nth, node, &why);
                        let is_overload = !matches!(why, Rejection::NoWorker(_));
                        return self.end_request(
                            nth,
                            if is_overload {
                                Ending::Unserved(Fate::Shed("overloaded"))
                            } else {
                                NO_WORKER
                            },
                        );
                    }
                    // A worker that a deployment has replaced has no number.
                    Poll::Ready(Ok(id)) => self.worker_ids.number(&id),
                },
                None => match self.select_by_rival(nth, false) {
                    None => return self.end_request(nth, NO_WORKER),
                    worker => worker,
                },
            };
            let sent = worker
                .ok_or(Failure::Unreachable)
                .and_then(|worker| self.start_attempt(nth, worker));
            let is_retried = sent.err().map(|failure| self.may_retry(nth, failure));
            if is_retried.is_some() {
                self.audit_rejected(nth, node, published);
            }
            node.into_iter().for_each(|node| self.flush_router(node));
            match is_retried {
                None => return,
                Some(false) => return self.end_request(nth, NO_WORKER),
                Some(true) => {}
            }
        }
    }

    /// Reports a failure before the commit point. Returns whether the request goes to another worker.
    fn may_retry(&mut self, nth: usize, failure: Failure) -> bool {
        self.service().audit.end(nth);
        let request = self.in_flight(nth);
        match &mut request.exchange {
            Some(exchange) => exchange.retry(failure),
            None => request.tried.len() < RIVAL_ATTEMPTS,
        }
    }

    /// Lets the rival select a prefill worker, or one that generates.
    fn select_by_rival(&mut self, nth: usize, is_prefill: bool) -> Option<usize> {
        let now_us = self.now_us;
        let service = self.service();
        let InFlight {
            sent, job, tried, ..
        } = &service.in_flight[&nth];
        if is_prefill && u64::from(job.prompt_tokens()) < service.config.prefill_tokens_min {
            return None;
        }
        let model = &service.clients.plan(sent).model;
        let candidates = service
            .servers
            .iter()
            .enumerate()
            .filter_map(|(worker, server)| {
                let group = &service.groups[server.group];
                let is_usable = group.model == *model
                    && (group.role == WorkerRole::Prefill) == is_prefill
                    && server.drained_us.is_none_or(|until_us| now_us < until_us)
                    && !tried.contains(&worker);
                let engine = server.engine.as_ref().filter(|_| is_usable)?;
                Some(Candidate {
                    worker,
                    group,
                    engine,
                    is_in_grace: server.drained_us.is_some(),
                })
            });
        let gateway = service.clients.served[sent.served].gateway;
        service
            .rival
            .as_mut()?
            .select(gateway, &sent.request, job, candidates.collect())
    }

    /// Sends a request to its selected worker, or first to a prefill worker.
    fn start_attempt(&mut self, nth: usize, worker: usize) -> Result<(), Failure> {
        while self.service().group(worker).role == WorkerRole::Decode {
            let selected = match self.in_flight(nth).exchange.as_mut() {
                Some(exchange) => exchange
                    .select_prefill()
                    .map(|id| self.worker_ids.number(&id)),
                None => self.select_by_rival(nth, true).map(Some),
            };
            let Some(prefill) = selected else { break };
            let stage = Stage::Prefill { decode: worker };
            match prefill
                .ok_or(Failure::Unreachable)
                .and_then(|prefill| self.send_request(nth, prefill, stage))
            {
                Ok(()) => return Ok(()),
                // A request can always continue after a refusal.
                Err(failure) => _ = self.fail_prefill(nth, failure),
            }
        }
        self.send_request(nth, worker, Stage::Whole)
    }

    /// Reports a failure of the prefill worker. Returns whether the request can continue.
    fn fail_prefill(&mut self, nth: usize, failure: Failure) -> bool {
        self.increment_counter("prefill-failed");
        self.service().audit.end(nth);
        self.in_flight(nth)
            .exchange
            .as_mut()
            .is_none_or(|it| it.fail_prefill(failure))
    }

    fn send_request(&mut self, nth: usize, worker: usize, stage: Stage) -> Result<(), Failure> {
        let job = self.in_flight(nth).job.clone();
        let job = match stage {
            Stage::Whole => job,
            Stage::Prefill { .. } => job.prompt_only(),
            Stage::Decode => job.received(),
        };
        self.submit_job(nth, worker, job)
            .inspect_err(|_| self.in_flight(nth).tried.push(worker))?;
        let service = self.service.as_mut().expect("a plan with requests");
        let request = service.in_flight.get_mut(&nth).expect("it was just sent");
        (request.worker, request.stage) = (Some(worker), stage);
        let served = &mut service.clients.served[request.sent.served];
        (served.worker, served.first_token_us) = (Some(worker), None);
        if let Some(rival) = &mut service.rival {
            rival.record_start(worker, &request.sent.request);
        }
        if let Some(origins) = service.origins.as_ref().filter(|_| stage != Stage::Decode) {
            let usable = service
                .servers
                .iter()
                .enumerate()
                .filter(|(other, it)| *other != worker && it.drained_us.is_none());
            let elsewhere = usable
                .filter_map(|(_, it)| Some(it.engine.as_ref()?.hit(&request.job).tokens()))
                .max();
            let is_drained = |worker: usize| service.servers[worker].drained_us.is_some();
            served.origin = origins.of(&request.sent.request, elsewhere.unwrap_or(0), is_drained);
        }
        let node = request.node;
        self.audit_sent(nth, node, worker);
        Ok(())
    }

    /// Records that no engine has the request any more. Returns the worker that had it.
    fn leave_worker(&mut self, nth: usize) -> Option<usize> {
        let service = self.service();
        let request = service.in_flight.get_mut(&nth)?;
        let worker = request.worker.take()?;
        if let Some(rival) = &mut service.rival {
            rival.record_end(worker, &request.sent.request);
        }
        Some(worker)
    }

    /// Records the tokens that the engine of a request has found in its cache. Received tokens do not count.
    pub(super) fn record_cached(&mut self, nth: usize, cached_tokens: u32) {
        let service = self.service();
        if let Some(request) = service
            .in_flight
            .get(&nth)
            .filter(|it| it.stage != Stage::Decode)
        {
            service.clients.served[request.sent.served].cached_tokens = cached_tokens;
        }
    }

    /// Passes a reply to the gateway of a request, and from there to the client.
    pub(super) fn reply(&mut self, nth: usize, reply: Reply) {
        // A paused gateway gets the reply later. It must not get a second one, which would break the next attempt.
        if matches!(reply, Reply::Completed | Reply::Broken(_)) {
            self.leave_worker(nth);
        }
        let service = self.service.as_mut().expect("a plan with requests");
        let Some(request) = service.in_flight.get_mut(&nth) else {
            return;
        };
        let node = request.node;
        // After a pause, the replies to a request stay in order.
        if node.is_some_and(|node| self.slots[node].is_paused())
            || service.postponed.iter().any(|(other, _)| *other == nth)
        {
            return service.postponed.push((nth, reply));
        }
        let served = &mut service.clients.served[request.sent.served];
        if let Some((origins, worker)) = service
            .origins
            .as_mut()
            .zip(served.worker)
            .filter(|_| matches!(reply, Reply::FirstToken))
        {
            origins.record(&request.sent.request, worker);
        }
        match (reply, request.stage) {
            (Reply::FirstToken, Stage::Prefill { .. }) => {}
            (Reply::FirstToken, _) => {
                served.first_token_us = Some(self.now_us - served.arrived_us);
                if request.sent.is_stream {
                    request.exchange.iter_mut().for_each(Exchange::first_token);
                }
            }
            (Reply::Completed, Stage::Prefill { decode }) => {
                request
                    .exchange
                    .iter_mut()
                    .for_each(|it| it.complete_prefill(served));
                self.start_transfer(nth, decode);
            }
            (Reply::Completed, _) => self.end_request(nth, Ending::Completed),
            (Reply::Transferred, Stage::Prefill { decode }) => {
                self.increment_counter("request-transferred");
                if let Err(failure) = self.send_request(nth, decode, Stage::Decode) {
                    self.retry_or_end(nth, decode, failure);
                }
            }
            (Reply::Transferred, _) => unreachable!("a transfer follows a prefill"),
            (Reply::Broken(prefill), Stage::Prefill { decode }) => {
                if !self.fail_prefill(nth, Failure::Broken) {
                    self.end_request(nth, Ending::Broken(Process::Worker(prefill)));
                } else if let Err(failure) = self.start_attempt(nth, decode) {
                    self.retry_or_end(nth, decode, failure);
                }
            }
            (Reply::Broken(worker), _) => self.retry_or_end(nth, worker, Failure::Broken),
        }
        node.into_iter().for_each(|node| self.flush_router(node));
    }

    /// Sends a decode worker the KV blocks that it lacks.
    fn start_transfer(&mut self, nth: usize, decode: usize) {
        let service = self.service();
        let (job, engine) = (
            &service.in_flight[&nth].job,
            service.servers[decode].engine.as_ref(),
        );
        let tokens = job.prompt_tokens() - engine.map_or(0, |it| it.hit(job).device_tokens);
        let us = u64::from(tokens) * 1_000_000 / service.group(decode).engine.transfer_tokens_per_s;
        self.signal_at(self.now_us + us, Signal::Transferred { nth });
    }

    fn retry_or_end(&mut self, nth: usize, worker: usize, failure: Failure) {
        if !self.has_output(nth) && self.may_retry(nth, failure) {
            self.increment_counter("request-repeated");
            self.route(nth);
        } else {
            self.end_request(nth, Ending::Broken(Process::Worker(worker)));
        }
    }

    /// Adds a request that ends to the results of its gateway.
    fn count_request(&mut self, nth: usize, ending: Ending) -> Option<()> {
        let service = self.service.as_ref()?;
        let (request, clients) = (service.in_flight.get(&nth)?, &service.clients);
        let (gateway, exchange) = (
            self.slots[request.node?].gateway.as_mut()?,
            request.exchange.as_ref()?,
        );
        let (served, key) = (
            &clients.served[request.sent.served],
            format!("key-{}", request.sent.request.client),
        );
        let since = |us: u64| Duration::from_micros(us.saturating_sub(request.arrived_us));
        // Only a complete response has a usage.
        let reported = |tokens: u32| (ending == Ending::Completed).then_some(u64::from(tokens));
        let has_stream = request.sent.is_stream && !exchange.is_waiting();
        let ended = Ended {
            decision: exchange.prefill_decision.as_deref().or(exchange.decision()),
            key: clients.has_several_keys.then_some(&key),
            fate: match ending {
                Ending::Completed => Fate::Completed,
                Ending::Unserved(fate) => fate,
                Ending::Broken(_) => Fate::Broken("broken"),
            },
            waited: exchange
                .decision()
                .map_or(since(self.now_us), |it| it.waited),
            first_token: served
                .first_token_us
                .filter(|_| has_stream)
                .map(|us| since(served.arrived_us + us)),
            duration: since(self.now_us),
            prompt_tokens: reported(served.prompt_tokens),
            cached_tokens: reported(served.cached_tokens),
            output_tokens: reported(served.output_tokens),
            ..Ended::default()
        };
        let worker = exchange.decision().map(|it| &it.chosen.worker);
        gateway.stats.count(
            &gateway.router,
            &clients.plan(&request.sent).model,
            worker,
            ended,
        );
        Some(())
    }

    fn end_request(&mut self, nth: usize, ending: Ending) {
        self.count_request(nth, ending);
        if let Some(worker) = self.leave_worker(nth) {
            self.cancel_job(nth, worker);
        }
        let now_us = self.now_us;
        let service = self.service.as_mut().expect("a plan with requests");
        let Some(request) = service.in_flight.remove(&nth) else {
            return;
        };
        service.audit.end(nth);
        let served = &mut service.clients.served[request.sent.served];
        match ending {
            Ending::Completed => served.completed_us = Some(now_us - served.arrived_us),
            Ending::Unserved(_) => served.failed_at_us = Some(now_us),
            Ending::Broken(process) => {
                (served.failed_at_us, served.broken_by) = (Some(now_us), Some(process))
            }
        }
        if let Some(exchange) = request.exchange {
            match (ending, request.stage) {
                (Ending::Completed, _) => exchange.complete(served),
                // The selected worker is not at fault.
                (Ending::Unserved(_), _) | (_, Stage::Prefill { .. }) => drop(exchange),
                (Ending::Broken(_), _) => exchange.fail(),
            }
        }
        if let Some(pause_us) = service.clients.receive(&request.sent, now_us) {
            let session = request.sent.session;
            self.signal_at(now_us + pause_us, Signal::Send { session });
        }
        request
            .node
            .into_iter()
            .for_each(|node| self.flush_router(node));
    }

    /// Returns the indexes of the requests in flight for which a condition holds.
    fn requests_where(&mut self, holds: impl Fn(&InFlight) -> bool) -> Vec<usize> {
        let all = self.service.iter().flat_map(|service| &service.in_flight);
        all.filter(|(_, request)| holds(request))
            .map(|(nth, _)| *nth)
            .collect()
    }

    /// Returns the number of requests in flight at a gateway.
    pub(super) fn requests_at(&self, node: usize) -> usize {
        let all = self
            .service
            .iter()
            .flat_map(|service| service.in_flight.values());
        all.filter(|request| request.node == Some(node)).count()
    }

    /// Breaks the connections to an engine that has stopped.
    pub(super) fn break_requests_at(&mut self, worker: usize) {
        self.service()
            .origins
            .iter_mut()
            .for_each(|it| it.lose(worker));
        for nth in self.requests_where(|request| request.worker == Some(worker)) {
            self.reply(nth, Reply::Broken(worker));
        }
    }

    /// Ends the router of a gateway that is killed. Its requests fail, and their engines cancel them.
    pub(in crate::world) fn kill_router(&mut self, node: usize) {
        self.slots[node].gateway = None;
        for nth in self.requests_where(|request| request.node == Some(node)) {
            self.end_request(nth, Ending::Broken(Process::Gateway(node)));
        }
        if let Some(rival) = self.service.as_mut().and_then(|it| it.rival.as_mut()) {
            rival.forget(node);
        }
    }

    /// Lets the router of a gateway that shuts down gracefully complete its requests.
    pub(in crate::world) fn dismiss_router(&mut self, node: usize) {
        let Some(service) = &mut self.service else {
            return;
        };
        let gateway = self.slots[node].gateway.take();
        service
            .departed
            .extend(gateway.map(super::Gateway::into_router));
        for request in service.in_flight.values_mut() {
            request.node.take_if(|of| *of == node);
        }
    }
}
