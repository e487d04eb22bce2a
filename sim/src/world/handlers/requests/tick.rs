//! What happens to requests as time passes: connections time out, stuck attempts are hedged, and new sessions begin.

use std::time::Duration;

use covey_router::probes::{PING_TIMEOUT, SILENCE_CHECK_DELAY, Silence};
use covey_router::{Failure, micros};

use super::path::RequestPath;
use super::replies::{advance_connection, receive};
use super::routing::{route_woken, try_hedge};
use crate::scenario::PathFault;
use crate::world::checkers::RequestCheckers;
use crate::world::timeline::{Phase, Purpose};
use crate::world::traffic::{Connection, Reply};

/// The time after which a gateway's TCP keep-alives close a connection whose packets are dropped.
const KEEPALIVE_TIMEOUT_US: u64 = 40_000_000;

/// How long a benchmark waits for requests in flight after the traffic ends.
const DRAIN_US_MAX: u64 = 300_000_000;
/// The interval between the periodic checks of the routers.
const CHECK_US: u64 = 100_000;

/// Advances the requests and the clients by one tick, which lasts `tick_us`.
pub(crate) fn tick(path: &mut RequestPath, tick_us: u64) {
    let now_us = path.timeline.now_us;
    if path.service.has_imperfect_paths {
        for id in path.service.connected_ids() {
            poll_connection(path, id);
        }
    }

    // Hedge the attempts whose workers seem stuck. The proxy checks just as often.
    if now_us.is_multiple_of(micros(SILENCE_CHECK_DELAY)) {
        for id in path.service.connected_ids() {
            try_hedge(path, id);
        }
    }

    // Retry the replies that were held for suspended gateways or lost in the network.
    for (id, reply) in std::mem::take(&mut path.service.postponed) {
        receive(path, id, reply);
    }

    let timeline = &mut *path.timeline;
    if path.service.clients.has_arrivals(timeline) {
        path.service.clients.schedule_sessions(timeline, tick_us);
    } else if timeline.purpose == Purpose::Benchmark
        && timeline.phase == Phase::Faults
        && (path.service.is_idle() || now_us > timeline.faults_end_us() + DRAIN_US_MAX)
    {
        timeline.phase = Phase::Drained;
    }

    // A baseline's replicas share state wherever the network is not partitioned.
    if let Some(baseline) = &mut path.service.baseline {
        baseline.synchronize(|from, to| path.mesh.links.network.are_mutually_reachable(from, to));
    }
}

/// Shows the checkers every tick, and runs their periodic checks when those are due.
pub(crate) fn check_routers(path: &mut RequestPath) {
    if !path.timeline.is_checked() {
        return;
    }
    path.observe(|checkers, scene| checkers.stability.on_tick(scene));

    if path.timeline.now_us.is_multiple_of(CHECK_US) {
        route_woken(path);
        path.check(RequestCheckers::check_routers);
    }
}

/// Delivers what has arrived on a request's connection, or fails the attempt if the connection is lost.
fn poll_connection(path: &mut RequestPath, id: usize) {
    // An earlier request in this tick may have won its race against this one.
    let request = path.service.in_flight.get(&id);
    let Some(connection) = request.and_then(|request| request.connection) else {
        return;
    };

    if let Some(failure) = connection_failure(path, id, connection) {
        // Discard the replies that are on their way.
        path.service.postponed.retain(|(other, _)| *other != id);
        path.service[id].replies_in_transit.clear();
        path.cancel(id, connection.worker);
        receive(path, id, Reply::Failed(connection.worker, failure));
    } else {
        check_silence(path, id, connection);
        advance_connection(path, id);
    }
}

/// Returns why a gateway stops waiting for a worker's response now, if it does.
fn connection_failure(
    path: &mut RequestPath,
    id: usize,
    connection: Connection,
) -> Option<Failure> {
    let now_us = path.timeline.now_us;
    let router = path.router(id)?;
    let fault = path.fault(id, connection.worker);
    let has_arrived = connection.arrives_us.is_none();
    if fault == Some(PathFault::Reset) && has_arrived {
        return Some(Failure::Broken);
    }

    let waited_us = now_us - connection.opened_us;
    if connection.is_new && !has_arrived && waited_us >= micros(router.config().connect_timeout) {
        path.timeline.count("connect-timeout");
        return Some(Failure::Unreachable);
    }

    // Keep-alives are sent only while no request is waiting to be acknowledged.
    if fault != Some(PathFault::Dropped) || !has_arrived {
        path.service[id].connection.as_mut()?.acknowledged_us = now_us;
    } else if now_us >= connection.acknowledged_us + KEEPALIVE_TIMEOUT_US {
        path.timeline.count("connection-dead");
        return Some(Failure::Broken);
    }
    None
}

/// Pings the silent worker of an attempt without output, and hedges the attempt if the worker seems unreachable.
fn check_silence(path: &mut RequestPath, id: usize, connection: Connection) -> Option<()> {
    let now_us = path.timeline.now_us;
    let waited = Duration::from_micros(now_us - connection.opened_us);
    if waited < SILENCE_CHECK_DELAY || path.service.has_output(id) {
        return None;
    }

    let gateway = path.service[id].gateway;
    let router = path.router(id)?;
    let worker = router.worker(&path.fleet.ids.get(connection.worker))?;
    let sent_at = router.clock().now() - waited;
    if router.probes().is_unreachable(&worker, sent_at) {
        path.timeline.count("request-unanswered");
        try_hedge(path, id);
    }

    if router.probes().check_silence(&worker, sent_at) == Silence::Ping {
        let hosted = path.mesh.hosts[gateway].router.as_mut()?;
        hosted.pings.push((worker, now_us + micros(PING_TIMEOUT)));
    }
    Some(())
}
