//! The read-only views through which checkers see a run.

use std::collections::VecDeque;

use covey_mesh::node::Node;
use covey_router::Router;

use super::history::WorkerHistory;
use crate::check::invariants::Query;
use crate::scenario::Fault;
use crate::world::hosts::{Host, running};
use crate::world::links::Links;
use crate::world::timeline::Timeline;
use crate::world::traffic::{Exchange, InFlight, Service};
use crate::world::workers::{Feeds, Fleet};

/// What the periodic checks of the mesh see.
#[derive(Clone, Copy)]
pub(crate) struct Scene<'a> {
    pub(crate) timeline: &'a Timeline,
    pub(crate) hosts: &'a [Host],
    pub(crate) links: &'a Links,
    pub(crate) fleet: &'a Fleet,
    pub(crate) feeds: Option<&'a Feeds>,
    /// The chains of the latest requests, which are worth looking up.
    pub(crate) recent_queries: &'a VecDeque<Query>,
}

impl<'a> Scene<'a> {
    /// Returns the running gateways that have no permanent defect.
    pub(crate) fn healthy(self) -> impl Iterator<Item = (&'a Host, &'a Node)> {
        running(self.hosts).filter(|(host, _)| self.timeline.is_healthy(host.index))
    }

    /// Returns the [healthy](Self::healthy) gateways whose replica ID differs from that of `node`.
    pub(crate) fn healthy_peers(self, node: &Node) -> impl Iterator<Item = (&'a Host, &'a Node)> {
        self.healthy()
            .filter(|(_, peer)| peer.replica_id() != node.replica_id())
    }
}

/// What the checks of the request path see.
#[derive(Clone, Copy)]
pub(crate) struct RequestScene<'a> {
    pub(crate) timeline: &'a Timeline,
    pub(crate) hosts: &'a [Host],
    pub(crate) links: &'a Links,
    pub(crate) fleet: &'a Fleet,
    pub(crate) history: &'a WorkerHistory,
    pub(crate) service: &'a Service,
}

impl<'a> RequestScene<'a> {
    /// Returns the name of a request's gateway.
    pub(crate) fn gateway_name(self, id: usize) -> &'a str {
        self.hosts[self.service[id].gateway].name.as_str()
    }

    /// Returns the router of a request's gateway, or `None` if it has no router or checks are disabled.
    pub(crate) fn audited_router(self, id: usize) -> Option<&'a Router> {
        let hosted = self.hosts[self.service[id].gateway].router.as_ref()?;
        self.timeline.is_checked().then_some(&hosted.router)
    }

    /// Returns when a worker's engine last started or stopped, or when a gateway's trouble with it ends if that is later.
    pub(crate) fn undisturbed_since_us(self, gateway: usize, worker: usize) -> u64 {
        let changed_us = self.service.engines[worker].changed_us;
        changed_us.max(self.fleet.disrupted_until_us(gateway, worker))
    }

    /// Returns whether a worker has never been removed, replaced or drained. A worker that has since returned does not
    /// count, because a gateway may not know about its return yet.
    pub(crate) fn is_in_service(self, index: usize) -> bool {
        let was_drained = self.timeline.plan.events.iter().any(|event| {
            matches!(event.fault, Fault::Label { worker, is_set: true, .. } | Fault::Drain { worker, .. } if worker == index)
                && event.at_ms * 1_000 <= self.timeline.now_us
        });
        !was_drained && !self.history.workers[index].is_disturbed
    }

    /// Returns the requests for which a gateway has selected a worker to generate the response.
    pub(crate) fn attempts_on(self, worker: usize) -> impl Iterator<Item = &'a InFlight> {
        let id = self.fleet.ids.get(worker);
        self.service.in_flight.values().filter(move |request| {
            let selected = request.exchange.as_ref().and_then(Exchange::worker);
            selected.is_some_and(|selected| *selected.id() == id)
        })
    }
}
