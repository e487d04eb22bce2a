//! The network between gateways and workers: its faults, and requests that are on their way or unanswered.
//!
//! A *path* leads from one gateway (`node`) to one worker. Dropped packets are retransmitted, so a request or reply
//! arrives when the fault ends, unless TCP keep-alives have closed the connection by then. Between zones, requests and replies also take the
//! zones' delay.

use std::ops::Range;
use std::time::Duration;

use covey_router::probes::{PING_TIMEOUT, Ping, SILENCE_CHECK_DELAY, Silence};
use covey_router::{Failure, Router, micros};

use super::super::World;
use super::Signal;
use super::engines::Disruption;
use super::requests::{Connection, Reply};
use crate::scenario::{PathFault, has_node};

/// The time after which a gateway's TCP keep-alives close a connection whose packets are dropped.
const KEEPALIVE_TIMEOUT_US: u64 = 40_000_000;

impl World {
    /// Starts a fault on the paths from the gateways in the bitmask `nodes` to `workers`. It replaces any earlier fault
    /// on those paths.
    pub(in crate::world) fn disrupt_paths(
        &mut self,
        nodes: u64,
        workers: Range<usize>,
        effect: PathFault,
        for_ms: u64,
    ) {
        let until_us = self.fault_end_us(for_ms);
        let Some(service) = &mut self.service else {
            return;
        };
        for server in &mut service.servers[workers] {
            for node in (0..self.slots.len()).filter(|node| has_node(nodes, *node)) {
                server
                    .disruptions
                    .insert(node, Disruption { effect, until_us });
            }
        }

        self.increment_counter(match effect {
            PathFault::Refused => "path-refused",
            PathFault::Reset => "path-reset",
            PathFault::Dropped => "path-dropped",
            PathFault::Forbidden => "path-forbidden",
            PathFault::Status(_) => "worker-failing",
        });
        if for_ms >= 60_000 {
            self.increment_counter("path-fault-long");
        }
    }

    /// Returns the current fault between a gateway and a worker.
    pub(super) fn path_fault(&self, node: usize, worker: usize) -> Option<PathFault> {
        if self.is_cut_off(node, worker) {
            return Some(PathFault::Dropped);
        }
        self.service.as_ref()?.servers[worker].path_fault(node, self.now_us)
    }

    /// Draws the time that a message needs between a gateway and a worker. Half of all messages take no time, so they
    /// overtake others.
    pub(super) fn draw_worker_delay_us(&mut self) -> u64 {
        let service = self.service();
        if service.worker_delay_us == 0 || service.delays.chance(0.5) {
            return 0;
        }
        service.delays.below(service.worker_delay_us)
    }

    /// Delivers the requests and replies that have arrived, and fails those whose connection is lost.
    pub(super) fn poll_connections(&mut self) {
        if !self.service().has_imperfect_paths {
            return;
        }

        for request_id in self.requests_where(|request| request.connection.is_some()) {
            // An earlier request in this list may have won its race against this one.
            let request = self.serving().in_flight.get(&request_id);
            let Some(connection) = request.and_then(|request| request.connection) else {
                continue;
            };
            let worker = connection.worker;

            if let Some(failure) = self.connection_failure(request_id, connection) {
                self.close_connection(request_id, worker, failure);
            } else {
                self.check_silence(request_id, connection);
                self.advance_connection(request_id);
            }
        }
    }

    /// Cancels a request's attempt at `worker`, discards the replies that are on their way, and reports the failure.
    fn close_connection(&mut self, request_id: usize, worker: usize, failure: Failure) {
        self.service()
            .postponed
            .retain(|(other, _)| *other != request_id);
        self.in_flight(request_id).replies_in_transit.clear();
        self.cancel_job(request_id, worker);
        self.reply(request_id, Reply::Failed(worker, failure));
    }

    /// Delivers what is due on a request's connection, in either direction, unless its packets are being dropped.
    pub(super) fn advance_connection(&mut self, request_id: usize) {
        while let Some(request) = self.serving().in_flight.get(&request_id)
            && let Some(connection) = request.connection
            && self.path_fault(request.node, connection.worker) != Some(PathFault::Dropped)
        {
            let now_us = self.now_us;
            if connection.arrives_us.is_some_and(|at_us| at_us <= now_us) {
                return self.deliver_request(request_id, connection);
            }

            let replies = &mut self.in_flight(request_id).replies_in_transit;
            let Some((_, reply)) = replies.pop_front_if(|(at_us, _)| *at_us <= now_us) else {
                return;
            };
            self.reply(request_id, reply);
        }
    }

    /// Sends a worker's reply to the request's gateway. Within a zone, it arrives at once.
    pub(super) fn send_reply(&mut self, request_id: usize, worker: usize, reply: Reply) {
        let Some(request) = self.serving().in_flight.get(&request_id) else {
            return;
        };
        let path = self
            .serving()
            .zones
            .path(self.serving().in_flight[&request_id].node, worker);
        let previous_us = request.replies_in_transit.back().map(|(at_us, _)| *at_us);
        if path.delay_us == 0 && !path.is_cut() && previous_us.is_none() {
            return self.reply(request_id, reply);
        }

        // The worker is done with the request, although the gateway does not know that yet.
        if matches!(reply, Reply::Completed | Reply::Failed(..)) {
            self.detach_from_worker(request_id);
            if let Some(connection) = &mut self.in_flight(request_id).connection {
                connection.arrives_us = None;
            }
        }

        let at_us = (self.now_us + path.delay_us).max(previous_us.unwrap_or(0));
        let replies = &mut self.in_flight(request_id).replies_in_transit;
        replies.push_back((at_us, reply));
        self.signal_at(at_us, Signal::Arrival { request_id });
    }

    /// Returns why a gateway stops waiting for a worker's response now, if it does.
    fn connection_failure(&mut self, request_id: usize, connection: Connection) -> Option<Failure> {
        let node = self.in_flight(request_id).node;
        let router = self.router(node)?;
        let fault = self.path_fault(node, connection.worker);
        let has_arrived = connection.arrives_us.is_none();
        if fault == Some(PathFault::Reset) && has_arrived {
            return Some(Failure::Broken);
        }

        let waited_us = self.now_us - connection.opened_us;
        if connection.is_new && !has_arrived && waited_us >= micros(router.config().connect_timeout)
        {
            self.increment_counter("connect-timeout");
            return Some(Failure::Unreachable);
        }

        // Keep-alives are sent only while no request is waiting to be acknowledged.
        if fault != Some(PathFault::Dropped) || !has_arrived {
            let now_us = self.now_us;
            self.in_flight(request_id)
                .connection
                .as_mut()?
                .acknowledged_us = now_us;
        } else if self.now_us >= connection.acknowledged_us + KEEPALIVE_TIMEOUT_US {
            self.increment_counter("connection-dead");
            return Some(Failure::Broken);
        }
        None
    }

    /// Pings the silent worker of an attempt without output, and hedges the attempt if the worker seems unreachable.
    fn check_silence(&mut self, request_id: usize, connection: Connection) -> Option<()> {
        let waited = Duration::from_micros(self.now_us - connection.opened_us);
        if waited < SILENCE_CHECK_DELAY || self.has_output(request_id) {
            return None;
        }

        let node = self.in_flight(request_id).node;
        let router = self.router(node)?;
        let worker = router.worker(&self.worker_ids.get(connection.worker))?;
        let sent_at = router.clock().now() - waited;
        if router.probes().is_unreachable(&worker, sent_at) {
            self.increment_counter("request-unanswered");
            self.try_hedge(request_id);
        }

        if router.probes().check_silence(&worker, sent_at) == Silence::Ping {
            let timeout_us = self.now_us + micros(PING_TIMEOUT);
            let gateway = self.slots[node].gateway.as_mut()?;
            gateway.pings.push((worker, timeout_us));
        }
        Some(())
    }

    /// Reports the results of a gateway's pings to its router.
    pub(super) fn poll_pings(&mut self, node: usize, router: &Router) {
        let Some(gateway) = &mut self.slots[node].gateway else {
            return;
        };

        let mut pings = std::mem::take(&mut gateway.pings);
        pings.retain(|(worker_entry, timeout_us)| {
            let worker = self.worker_ids.number(worker_entry.id());
            let round_trip_us = worker.map_or(0, |worker| 2 * self.zone_delay_us(node, worker));
            if self.now_us < timeout_us - micros(PING_TIMEOUT) + round_trip_us {
                return true;
            }

            let result = match worker.and_then(|worker| self.path_fault(node, worker)) {
                Some(PathFault::Dropped) if self.now_us < *timeout_us => return true,
                Some(PathFault::Dropped | PathFault::Reset) => Ping::Unanswered,
                _ => Ping::Answered,
            };
            router.probes().record_ping(worker_entry, result);
            false
        });

        if let Some(gateway) = &mut self.slots[node].gateway {
            gateway.pings = pings;
        }
    }

    /// Hands a request that was in transit to its engine.
    fn deliver_request(&mut self, request_id: usize, connection: Connection) {
        let request = self.in_flight(request_id);
        request.connection = Some(Connection {
            arrives_us: None,
            ..connection
        });

        let job = request.job_for(request.stage);
        if let Err(failure) = self.submit_job(request_id, connection.worker, job) {
            self.in_flight(request_id).tried.push(connection.worker);
            let reply = Reply::Failed(connection.worker, failure);
            self.send_reply(request_id, connection.worker, reply);
        }
    }
}
