//! How a worker's reply reaches the gateway, and what follows from it.
//!
//! Dropped packets are retransmitted, so a request or a reply arrives when the fault ends. Between zones, both also take the
//! zones' delay.

use covey_engine::{Event, RequestId};
use covey_router::Failure;

use super::path::{AttemptOutcome, RequestPath};
use super::routing::retry_or_end;
use crate::scenario::{PathFault, Process};
use crate::workload::RequestForm;
use crate::world::handlers::action::Action;
use crate::world::signal::Signal;
use crate::world::traffic::{InFlight, Reply, Stage};

/// How long an engine takes to restart after a request or a memory shortage has crashed it.
const CRASH_RESTART_MS: u64 = 1_500;

/// Turns the events of an engine's step into replies. Returns an action if the engine has crashed.
pub(crate) fn forward_events(
    path: &mut RequestPath,
    worker: usize,
    events: Vec<Event>,
) -> Option<Action> {
    let crash = Action::KillWorkers(worker..worker + 1, CRASH_RESTART_MS);
    for event in events {
        match event {
            Event::Token { id, .. } if crashes_engine(path, id, worker) => return Some(crash),
            Event::Admitted { id, cached_tokens } => record_cached(path, id, cached_tokens),
            Event::Token { id, emitted: 1 } => send_progress(path, id, worker, Reply::FirstToken),
            Event::Finished { id } => send_progress(path, id, worker, Reply::Completed),
            Event::Preempted { .. } => path.timeline.count("request-preempted"),
            Event::Token { .. } => {}
        }
    }

    let now_us = path.timeline.now_us;
    if !path.service.engines.is_out_of_memory(now_us, worker) {
        return None;
    }
    path.timeline.count("worker-out-of-memory");
    Some(crash)
}

/// Returns a sequence's request, if its gateway is still waiting for this worker's replies.
fn awaited(path: &RequestPath, sequence: RequestId, worker: usize) -> Option<usize> {
    let id = sequence.0 as usize;
    (path.service.in_flight.get(&id)?.worker == Some(worker)).then_some(id)
}

/// Returns whether computing a sequence crashes its engine. Like all faults, this ends when the recovery begins.
fn crashes_engine(path: &RequestPath, sequence: RequestId, worker: usize) -> bool {
    let is_crashing = |id| path.service.client(id).form == RequestForm::Crashing;
    !path.timeline.is_recovering() && awaited(path, sequence, worker).is_some_and(is_crashing)
}

/// Records a request's cache hit. The decode stage is ignored, because transferred tokens are not cache hits.
fn record_cached(path: &mut RequestPath, sequence: RequestId, cached_tokens: u32) {
    let id = sequence.0 as usize;
    let request = path.service.in_flight.get(&id);
    if request.is_some_and(|request| request.stage != Stage::Decode) {
        path.service.served_mut(id).cached_tokens = cached_tokens;
    }
}

/// Tells the oracle what an engine has computed, and sends the reply.
fn send_progress(path: &mut RequestPath, sequence: RequestId, worker: usize, reply: Reply) {
    let Some(id) = awaited(path, sequence, worker) else {
        return;
    };

    let has_response = matches!(reply, Reply::Completed);
    if let Some((worker, incarnation, blocks)) = path.checkers.audit.computed(id, has_response) {
        let oracle = &mut path.mesh.checkers.oracle;
        oracle.accept(worker, incarnation, blocks);
    }
    send(path, id, worker, reply);
}

/// Breaks the connections to an engine that has stopped.
pub(crate) fn break_connections(path: &mut RequestPath, worker: usize) {
    if let Some(origins) = &mut path.checkers.origins {
        origins.mark_lost(worker);
    }
    let is_on_worker = |request: &InFlight| request.worker == Some(worker);
    for id in path.service.ids_where(is_on_worker) {
        send(path, id, worker, Reply::Failed(worker, Failure::Broken));
    }
}

/// Sends a worker's reply to the request's gateway. Within a zone, it arrives at once.
fn send(path: &mut RequestPath, id: usize, worker: usize, reply: Reply) {
    let Some(request) = path.service.in_flight.get_mut(&id) else {
        return;
    };
    let zone_path = path.fleet.zones.path(request.gateway, worker);
    let previous_us = request.replies_in_transit.back().map(|(at_us, _)| *at_us);
    if zone_path.delay_us == 0 && !zone_path.is_cut() && previous_us.is_none() {
        return receive(path, id, reply);
    }

    let at_us = (path.timeline.now_us + zone_path.delay_us).max(previous_us.unwrap_or(0));
    request.replies_in_transit.push_back((at_us, reply));
    path.timeline.at(at_us, Signal::Arrival { request_id: id });

    // The worker is done with the request, although the gateway does not know that yet.
    if reply.is_final() {
        if let Some(connection) = &mut request.connection {
            connection.arrives_us = None;
        }
        path.service.detach(id);
    }
}

/// Delivers what is due on a request's connection, in either direction, unless its packets are being dropped.
pub(crate) fn advance_connection(path: &mut RequestPath, id: usize) {
    let now_us = path.timeline.now_us;
    while let Some(request) = path.service.in_flight.get(&id)
        && let Some(mut connection) = request.connection
        && path.fault(id, connection.worker) != Some(PathFault::Dropped)
    {
        let request = &mut path.service[id];
        if connection.arrives_us.is_some_and(|at_us| at_us <= now_us) {
            connection.arrives_us = None;
            request.connection = Some(connection);

            let worker = connection.worker;
            let stage = request.stage;
            if let Err(failure) = path.submit(id, worker, stage) {
                send(path, id, worker, Reply::Failed(worker, failure));
            }
            return;
        }

        let replies = &mut request.replies_in_transit;
        let Some((_, reply)) = replies.pop_front_if(|(at_us, _)| *at_us <= now_us) else {
            return;
        };
        receive(path, id, reply);
    }
}

/// Delivers a reply to the request's gateway. The reply is postponed if the gateway is suspended or its packets are dropped.
pub(crate) fn receive(path: &mut RequestPath, id: usize, reply: Reply) {
    // Detach from the worker even if the reply is postponed. Otherwise, a later crash of that worker would produce a second
    // final reply, which would break the request's next attempt.
    if reply.is_final() {
        path.service.detach(id);
    }
    let Some(request) = path.service.in_flight.get_mut(&id) else {
        return;
    };
    if let Reply::Failed(worker, failure) = reply {
        request.connection = None;
        if failure == Failure::Broken {
            request.broken_at = Some(worker);
        }
    }

    let gateway = request.gateway;
    if must_postpone(path, id) {
        return path.service.postponed.push((id, reply));
    }
    advance_stage(path, id, reply);
    path.flush(gateway);
}

/// Returns whether a request's gateway cannot receive a reply now.
fn must_postpone(path: &RequestPath, id: usize) -> bool {
    let request = &path.service[id];
    let fault = request
        .connection
        .and_then(|connection| path.fault(id, connection.worker));

    // A reply also queues behind earlier postponed ones, to keep a request's replies in order.
    fault == Some(PathFault::Dropped)
        || path.mesh.hosts[request.gateway].is_paused()
        || path.service.postponed.iter().any(|(other, _)| *other == id)
}

/// Takes a request to the stage that follows a reply.
fn advance_stage(path: &mut RequestPath, id: usize, reply: Reply) {
    match (reply, path.service[id].stage) {
        (Reply::FirstToken, _) => on_first_token(path, id),
        (Reply::Completed, _) => on_completed(path, id),
        (Reply::Transferred, Stage::Prefill { decode }) => {
            path.timeline.count("request-transferred");
            if let Err(failure) = path.send(id, decode, Stage::Decode) {
                retry_or_end(path, id, decode, failure);
            }
        }
        (Reply::Transferred, _) => unreachable!("a KV transfer should follow a prefill"),
        (Reply::Failed(prefill, failure), Stage::Prefill { decode }) => {
            if let Some(failure) = path.fail_prefill_abroad(id, failure) {
                retry_or_end(path, id, prefill, failure);
            } else if !path.fail_prefill(id, failure) {
                if !path.lose_race(id, failure) {
                    path.end(id, AttemptOutcome::Broken(Process::Worker(prefill)));
                }
            } else if let Err(failure) = path.start_attempt(id, decode) {
                retry_or_end(path, id, decode, failure);
            }
        }
        (Reply::Failed(worker, failure), _) => retry_or_end(path, id, worker, failure),
    }
}

fn on_first_token(path: &mut RequestPath, id: usize) {
    if let Some(origins) = &mut path.checkers.origins
        && let Some(worker) = path.service.served_mut(id).worker
    {
        origins.record(&path.service[id].sent.request, worker);
    }

    // The client never sees the prefill worker's token.
    if matches!(path.service[id].stage, Stage::Prefill { .. }) {
        return;
    }
    if path.service[id].sent.is_stream {
        path.win_race(id);
        if let Some(exchange) = &mut path.service[id].exchange {
            exchange.first_token();
        }
    }

    let served = path.service.served_mut(id);
    served.first_token_us = Some(path.timeline.now_us - served.arrived_us);
}

fn on_completed(path: &mut RequestPath, id: usize) {
    let served = *path.service.served_mut(id);
    let worker = served
        .worker
        .expect("a request with a reply should have been sent to a worker");
    let engine = &path.fleet.group(worker).engine;
    let request = &mut path.service[id];
    request.connection = None;

    if let Stage::Prefill { decode } = request.stage {
        if let Some(exchange) = &mut request.exchange {
            exchange.complete_prefill(&served, engine);
        }
        return start_transfer(path, id, decode);
    }

    path.win_race(id);
    if let Some(exchange) = &mut path.service[id].exchange {
        exchange.read_response(&served, engine);
    }
    path.end(id, AttemptOutcome::Completed);
}

/// Starts transferring the KV blocks that the decode worker does not already have, and schedules their arrival.
fn start_transfer(path: &mut RequestPath, request_id: usize, decode: usize) {
    let job = &path.service[request_id].job;
    let engine = path.service.engines[decode].engine.as_ref();
    let cached_tokens = engine.map_or(0, |engine| engine.hit(job).device_tokens);

    let tokens_per_s = path.fleet.group(decode).engine.transfer_tokens_per_s;
    let transfer_us = u64::from(job.prompt_tokens() - cached_tokens) * 1_000_000 / tokens_per_s;
    path.timeline
        .after(transfer_us, Signal::Transferred { request_id });
}
