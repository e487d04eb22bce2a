//! The course of a request: its arrival at a gateway, the selection of a worker, retries, and the response.

use std::task::Poll;

use covey_engine::Job;
use covey_router::Failure;

use super::super::World;
use super::Signal;
use super::exchange::Exchange;

/// A request that has arrived and has not ended.
pub(super) struct InFlight {
    /// Its index among the served requests.
    served: usize,
    /// Its gateway; `None` if that has left and only completes its requests.
    pub(super) node: Option<usize>,
    pub(super) job: Job,
    /// The worker whose engine has it.
    worker: Option<usize>,
    /// `None` with the method of a rival.
    pub(super) exchange: Option<Exchange>,
}

/// What a gateway receives from a worker.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reply {
    FirstToken,
    Completed,
    /// The connection has broken.
    Broken,
}

impl World {
    pub(super) fn schedule_opener(&mut self) {
        let service = self.service();
        if let Some((at_us, nth)) = service.clients.next_opener() {
            let at_us = service.from_us + at_us;
            self.signal_at(at_us, Signal::Open { nth });
        }
    }

    /// Returns a random gateway that is ready, or else one that runs.
    fn balance(&mut self) -> Option<usize> {
        let nodes = self.slots.len();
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

    pub(super) fn arrive(&mut self, nth: usize) {
        if self.now_us > self.plan.faults_ms * 1_000 {
            return;
        }
        let node = self.balance();
        let service = self.service.as_mut().expect("a plan with requests");
        let served = service.clients.arrive(nth, node.unwrap_or(0), self.now_us);
        let request = service.clients.request(nth);
        let job = request.job(nth as u64, service.clients.block_tokens());
        let gateway = node.and_then(|node| self.slots[node].gateway.as_ref());
        let exchange = gateway.map(|gateway| {
            let (router, keyspace) = (&gateway.router, &service.keyspace);
            Exchange::new(
                router,
                keyspace,
                nth,
                &service.clients,
                &job,
                &service.woken,
            )
        });
        let in_flight = InFlight {
            served,
            node,
            job,
            worker: None,
            exchange,
        };
        service.in_flight.insert(nth, in_flight);
        match node {
            None => self.end_request(nth, Reply::Broken),
            Some(node) if service.rival.is_some() => self.route_by_rival(nth, node),
            Some(_) => self.route(nth),
        }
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
            let node = self.service().in_flight.get(&nth).and_then(|it| it.node);
            let published = self.published(node);
            let service = self.service.as_mut().expect("a plan with requests");
            let Some(request) = service.in_flight.get_mut(&nth) else {
                return;
            };
            let Some(exchange) = request.exchange.as_mut().filter(|it| it.is_waiting()) else {
                return;
            };
            let job = request.job.clone();
            let id = match exchange.select() {
                Poll::Pending => return self.audit_waiting(nth, node),
                Poll::Ready(Err(why)) => {
                    self.audit_unrouted(nth, node, &why);
                    return self.end_request(nth, Reply::Broken);
                }
                Poll::Ready(Ok(id)) => id,
            };
            // A worker that a deployment has replaced has no number.
            let worker = self.worker_ids.number(&id).ok_or(Failure::Unreachable);
            let failure = worker
                .and_then(|worker| self.send_request(nth, worker, job))
                .err();
            let in_flight = self.service().in_flight.get_mut(&nth);
            let exchange = in_flight.and_then(|request| request.exchange.as_mut());
            let is_retried = failure.zip(exchange).map(|(failure, it)| it.retry(failure));
            if is_retried.is_some() {
                self.audit_rejected(nth, node, published);
            }
            node.into_iter().for_each(|node| self.flush_router(node));
            match is_retried {
                None => return,
                Some(false) => return self.end_request(nth, Reply::Broken),
                Some(true) => {}
            }
        }
    }

    fn route_by_rival(&mut self, nth: usize, node: usize) {
        let service = self.service();
        let job = service.in_flight[&nth].job.clone();
        let engines = service.servers.iter().enumerate();
        let engines =
            engines.filter_map(|(worker, server)| Some((worker, server.engine.as_ref()?)));
        let rival = service.rival.as_mut().expect("the method of a rival");
        let worker = rival.select(node, service.clients.request(nth), &job, engines);
        if worker.is_none_or(|worker| self.send_request(nth, worker, job).is_err()) {
            self.end_request(nth, Reply::Broken);
        }
    }

    fn send_request(&mut self, nth: usize, worker: usize, job: Job) -> Result<(), Failure> {
        self.submit_job(nth, worker, job)?;
        let service = self.service.as_mut().expect("a plan with requests");
        let request = service.in_flight.get_mut(&nth).expect("it was just sent");
        request.worker = Some(worker);
        service.clients.served[request.served].worker = Some(worker);
        if let Some(rival) = &mut service.rival {
            rival.record_start(worker, service.clients.request(nth));
        }
        let node = request.node;
        self.audit_sent(nth, node, worker);
        Ok(())
    }

    /// Records the tokens that the engine of a request has found in its cache.
    pub(super) fn record_cached(&mut self, nth: usize, cached_tokens: u32) {
        let service = self.service();
        if let Some(request) = service.in_flight.get(&nth) {
            service.clients.served[request.served].cached_tokens = cached_tokens;
        }
    }

    /// Passes a reply to the gateway of a request, and from there to the client.
    pub(super) fn reply(&mut self, nth: usize, reply: Reply) {
        let service = self.service.as_mut().expect("a plan with requests");
        let Some(request) = service.in_flight.get_mut(&nth) else {
            return;
        };
        let node = request.node;
        if node.is_some_and(|node| self.slots[node].is_paused()) {
            return service.postponed.push((nth, reply));
        }
        match reply {
            Reply::FirstToken => {
                let served = &mut service.clients.served[request.served];
                served.first_token_us = Some(self.now_us - served.arrived_us);
                request.exchange.iter_mut().for_each(Exchange::first_token);
                node.into_iter().for_each(|node| self.flush_router(node));
            }
            Reply::Broken
                if request
                    .exchange
                    .as_mut()
                    .is_some_and(Exchange::retry_broken) =>
            {
                service.audit.end(nth);
                self.increment_counter("request-repeated");
                node.into_iter().for_each(|node| self.flush_router(node));
                self.route(nth);
            }
            Reply::Completed | Reply::Broken => self.end_request(nth, reply),
        }
    }

    /// Ends a request. Its session continues also after an error.
    fn end_request(&mut self, nth: usize, reply: Reply) {
        let now_us = self.now_us;
        let service = self.service.as_mut().expect("a plan with requests");
        let Some(request) = service.in_flight.remove(&nth) else {
            return;
        };
        service.audit.end(nth);
        if let Some((rival, worker)) = service.rival.as_mut().zip(request.worker) {
            rival.record_end(worker, service.clients.request(nth));
        }
        let served = &mut service.clients.served[request.served];
        served.has_failed = !matches!(reply, Reply::Completed);
        served.completed_us = (!served.has_failed).then(|| now_us - served.arrived_us);
        let gateway = request
            .node
            .and_then(|node| self.slots[node].gateway.as_mut());
        let decision = request.exchange.as_ref().and_then(Exchange::decision);
        if let Some(gateway) = gateway {
            gateway.stats.count(&gateway.router, decision, served);
        }
        match request.exchange {
            Some(exchange) if served.has_failed => exchange.fail(),
            Some(exchange) => exchange.complete(served.cached_tokens),
            None => {}
        }
        for (pause_us, nth) in service.clients.take_followers(nth) {
            self.signal_at(now_us + pause_us, Signal::Follow { nth });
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
        for nth in self.requests_where(|request| request.worker == Some(worker)) {
            let request = self.service().in_flight.get_mut(&nth);
            // A paused gateway gets the reply later. It must not get a second one, which would break the next attempt.
            request
                .into_iter()
                .filter(|it| it.exchange.is_some())
                .for_each(|it| it.worker = None);
            self.reply(nth, Reply::Broken);
        }
    }

    /// Ends the router of a gateway that is killed. Its requests fail, and their engines cancel them.
    pub(in crate::world) fn kill_router(&mut self, node: usize) {
        self.slots[node].gateway = None;
        for nth in self.requests_where(|request| request.node == Some(node)) {
            let worker = self.service().in_flight[&nth].worker;
            self.end_request(nth, Reply::Broken);
            worker
                .into_iter()
                .for_each(|worker| self.cancel_job(nth, worker));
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
            .extend(gateway.map(|gateway| gateway.router));
        for request in service.in_flight.values_mut() {
            request.node.take_if(|of| *of == node);
        }
    }
}
