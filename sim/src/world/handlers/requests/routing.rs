//! How a request gets a worker: load balancing, selection, failover and hedging.
//!
//! Workers are selected either by a real Covey router, through an [`Exchange`], or by a baseline that is being benchmarked.

use std::task::Poll;
use std::time::Duration;

use covey_router::{Failure, Rejection};
use covey_status::own::RequestOutcome;

use super::path::{AttemptOutcome, RequestPath};
use crate::scenario::{Method, Process};
use crate::world::checkers::RequestCheckers;
use crate::world::signal::Signal;
use crate::world::traffic::{Exchange, InFlight, Race};

/// The maximum number of workers that a baseline tries per request. Matches HAProxy's default of three retries.
const BASELINE_ATTEMPTS_MAX: usize = 4;

/// How long a gateway may keep announcing a prompt after its client disconnects.
const PENDING_AFTER_ABORT_US: u64 = 30_000_000;

const OVERLOADED: AttemptOutcome = AttemptOutcome::Unserved(RequestOutcome::Shed("overloaded"));
/// Uses the same error label as a real gateway.
const NO_WORKER: AttemptOutcome = AttemptOutcome::Unserved(RequestOutcome::Broken("no_worker"));

/// Sends a session's next request to a gateway. After the traffic has ended, only retries are sent.
pub(crate) fn send_next(path: &mut RequestPath, session: usize) {
    let now_us = path.timeline.now_us;
    let service = &mut *path.service;
    if !service.clients.has_arrivals(path.timeline) && !service.clients.is_retrying(session) {
        return;
    }
    let Some(sent) = service.clients.send(session, now_us) else {
        // The session is over, which may free a closed-loop client to start another.
        return service.clients.schedule_sessions(path.timeline, 0);
    };

    // If no gateway is available, the request fails below, and is recorded under the first one.
    let picked = service.pick_gateway(path.fleet, &mut path.mesh.hosts, &sent);
    let gateway = picked.unwrap_or(0);
    service.clients.served[sent.served].gateway = gateway;
    service.last_request_id += 1;
    let id = service.last_request_id;

    let clients = &service.clients;
    let timeout_ms = clients.plan(&sent).timeout_ms;
    let mut job = sent.request.job(sent.served as u64, clients.block_tokens);
    if clients.plan(&sent).bypasses_cache {
        job = job.bypassing_cache();
    }

    let has_tokenizer = path.timeline.plan.feeds.is_some();
    let router = picked.and_then(|gateway| path.mesh.hosts[gateway].active_router());
    let submitted = router
        .map(|router| Exchange::new(&router, id, &sent, clients, has_tokenizer, &service.woken));
    let is_rate_limited = matches!(submitted, Some(Err(_)));
    let exchange = submitted.and_then(Result::ok);
    if exchange.is_some() {
        path.check(|checkers, scene| checkers.on_accepted(scene, gateway, &sent));
    }

    let mut request = InFlight::new(sent, gateway, job, now_us);
    request.exchange = exchange;
    path.service.in_flight.insert(id, request);
    if is_rate_limited {
        path.timeline.count("request-rate-limited");
        return path.end(id, AttemptOutcome::Unserved(RequestOutcome::RateLimited));
    }

    if let Some(timeout_ms) = timeout_ms {
        path.timeline
            .after(timeout_ms * 1_000, Signal::Timeout { request_id: id });
    }
    match picked {
        None => path.end(id, NO_WORKER),
        Some(_) => route(path, id),
    }
}

/// Handles a client timeout by abandoning the request, unless it has finished or started streaming.
pub(crate) fn time_out(path: &mut RequestPath, id: usize) {
    if path.service.in_flight.contains_key(&id) && !path.service.has_output(id) {
        path.timeline.count("request-abandoned");
        let checker = &mut path.mesh.checkers.processes[path.service[id].gateway];
        checker.keeps_pending_until_us = path.timeline.now_us + PENDING_AFTER_ABORT_US;
        path.end(id, AttemptOutcome::Unserved(RequestOutcome::Disconnected));
    }
}

/// Polls the waiting requests that their routers woke, until none are left.
pub(crate) fn route_woken(path: &mut RequestPath) {
    loop {
        let woken = std::mem::take(&mut *path.service.woken.lock());
        if woken.is_empty() {
            return;
        }
        for id in woken {
            route(path, id);
        }
    }
}

/// Selects a worker and sends the request to it. Repeats after a failure, until a worker accepts the request, the request has to
/// wait, or it is rejected.
fn route(path: &mut RequestPath, id: usize) {
    let now_us = path.timeline.now_us;
    let fleet = path.fleet;
    while let Some(request) = path.service.in_flight.get(&id) {
        let gateway = request.gateway;
        let published = path.observe(|_, scene| RequestCheckers::published(scene, id));

        let worker = match &mut path.service[id].exchange {
            Some(exchange) if !exchange.is_waiting() => return,
            Some(exchange) => match exchange.select() {
                Poll::Pending => {
                    path.timeline.count("request-waited");
                    return path.check(|checkers, scene| checkers.on_wait(scene, id));
                }
                Poll::Ready(Err(rejection)) => return reject(path, id, &rejection),
                // A worker that was replaced by a deployment has no index, and counts as unreachable below.
                Poll::Ready(Ok(worker)) => fleet.ids.number(&worker),
            },
            None => match path.service.select_by_baseline(now_us, fleet, id, false) {
                None => return path.end(id, NO_WORKER),
                worker => worker,
            },
        };

        path.service[id].granted_us = now_us;
        let sent = worker.ok_or(Failure::Unreachable).and_then(|worker| {
            path.check(|checkers, scene| checkers.on_grant(scene, id, worker));
            path.start_attempt(id, worker)
        });
        let Err(failure) = sent else {
            return path.flush(gateway);
        };
        if path.lose_race(id, failure) {
            return;
        }

        let should_retry = may_retry(path, id, failure);
        path.check(|_, scene| RequestCheckers::on_refusal(scene, id, published));
        path.flush(gateway);
        if !should_retry {
            return path.end(id, NO_WORKER);
        }
    }
}

fn reject(path: &mut RequestPath, id: usize, rejection: &Rejection) {
    path.check(|checkers, scene| checkers.on_rejection(scene, id, rejection));
    if matches!(rejection, Rejection::NoWorker(_)) {
        path.end(id, NO_WORKER);
    } else {
        path.end(id, OVERLOADED);
    }
}

/// Reports a failure that occurred before any output. Returns whether the request should fail over.
fn may_retry(path: &mut RequestPath, id: usize, failure: Failure) -> bool {
    path.checkers.audit.end(id);
    let method = path.service.method;
    let request = &mut path.service[id];
    match &mut request.exchange {
        Some(exchange) => exchange.retry(failure),
        None if method == Method::LeastConnections => failure == Failure::Unreachable,
        None => request.tried.len() < BASELINE_ATTEMPTS_MAX,
    }
}

/// Handles a worker failure by failing over if possible, or else by failing the request.
pub(super) fn retry_or_end(path: &mut RequestPath, id: usize, worker: usize, failure: Failure) {
    if path.lose_race(id, failure) {
        return;
    }

    if !path.service.has_output(id) && may_retry(path, id, failure) {
        path.timeline.count("request-repeated");
        route(path, id);
    } else {
        path.end(id, AttemptOutcome::Broken(Process::Worker(worker)));
    }
}

/// Starts a hedge if the attempt has no output yet, and its router grants one.
pub(super) fn try_hedge(path: &mut RequestPath, original_id: usize) -> Option<()> {
    let connection = path.service.in_flight.get(&original_id)?.connection?;
    let router = path.router(original_id)?;
    let service = &mut *path.service;
    if service.has_output(original_id) {
        return None;
    }

    let hedge_id = service.last_request_id + 1;
    let original = service.in_flight.get_mut(&original_id)?;
    let waited = Duration::from_micros(path.timeline.now_us - connection.opened_us);
    let exchange = original
        .exchange
        .as_mut()?
        .hedge(hedge_id, router.clock().now() - waited)?;

    let sent = original.sent.clone();
    let job = original.job.clone();
    let served = service.clients.served[sent.served];
    let mut hedge = InFlight::new(sent, original.gateway, job, original.arrived_us);
    hedge.exchange = Some(exchange);
    hedge.race = Some(Race::Hedge {
        original_id,
        served,
    });
    original.race = Some(Race::Original { hedge_id });
    service.last_request_id = hedge_id;
    service.in_flight.insert(hedge_id, hedge);

    path.timeline.count("request-hedged");
    route(path, hedge_id);
    Some(())
}
