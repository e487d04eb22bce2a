//! The true course of requests and caches, recorded for the checks of I6, I7, I8, I11 and I14.
//!
//! A run that only measures records nothing. The checks themselves are in [`crate::check::invariants`].

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{Incarnation, WorkerId};
use covey_engine::BlockKey;
use covey_router::fleet::Worker;
use covey_router::{Rejection, Router};

use super::super::{Checks, World};
use super::exchange::{Exchange, token_key};
use crate::check::invariants::{Places, Published, Query, Unrouted, check_unrouted};
use crate::scenario::{Fault, WorkerRole};
use crate::workload::MODEL;

/// Number of recent requests whose chains the checks look up.
const QUERIES: usize = 4;
/// If requests are in flight although no engine has had one for this time, they are lost. In microseconds.
const LOST_US: u64 = 30_000_000;

/// The records of a run.
#[derive(Default)]
pub(super) struct Audit {
    /// The requests that wait or that a worker has, by their numbers.
    requests: BTreeMap<usize, Course>,
    /// Mesh hash of each block that an engine has received. It is never iterated.
    pub(super) names: HashMap<BlockKey, BlockHash>,
    recent: VecDeque<Query>,
    /// Last time after the faults at which an engine had a request.
    busy_us: u64,
}

impl Audit {
    /// Forgets the state of a request.
    pub(super) fn end(&mut self, nth: usize) {
        self.requests.remove(&nth);
    }
}

/// The state of a request.
enum Course {
    /// It has got a place at this gateway.
    Waiting { node: usize, kind: Wait },
    /// A worker has it. Its gateway knew this incarnation then.
    Sent {
        worker: WorkerId,
        incarnation: Incarnation,
        chain: Arc<[BlockHash]>,
        prompt_blocks: usize,
    },
}

/// A kind of waiting places.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    /// The queue for full engines. A request leaves it when it is admitted.
    Queue,
    /// The list of requests that have no worker to wait for.
    Workers,
}

impl World {
    /// Returns the number and the router of a gateway whose requests are checked.
    fn audited(&self, node: Option<usize>) -> Option<(usize, &Router)> {
        let node = node.filter(|_| self.watch.checks > Checks::Off)?;
        Some((node, &self.slots[node].gateway.as_ref()?.router))
    }

    fn requested_model(&self, nth: usize) -> &str {
        let service = self.service.as_ref().expect("a service");
        &service.clients.plan(&service.in_flight[&nth].sent).model
    }

    /// Returns what the router of a gateway has published; `None` if it is not checked.
    pub(super) fn published(&self, node: Option<usize>) -> Option<Published> {
        let (_, router) = self.audited(node)?;
        Some(Published {
            placements: router.link().placements(),
            pending: router.pending_prompts().current,
        })
    }

    /// Checks a request that has to wait at its gateway.
    pub(super) fn audit_waiting(&mut self, nth: usize, node: Option<usize>) {
        let Some((node, router)) = self.audited(node) else {
            return;
        };
        let roster = router.roster();
        let model = roster.models().find(Some(self.requested_model(nth)));
        let queued = model.map_or(0, |it| it.pool().waiting());
        let needs_room = model.is_some_and(|it| it.pool().waiting_for_room() > 0);
        let [queue, workers] = self.places(nth, node, router, false);
        let (kind, places) = if queued > queue.taken {
            (Wait::Queue, queue)
        } else {
            self.check_first_attempt(nth, node, Unrouted::Delayed);
            (Wait::Workers, workers)
        };
        // A request keeps its place also if another pool appears, and the shares shrink.
        if matches!(self.service().audit.requests.get(&nth), Some(Course::Waiting { kind: had, .. }) if *had == kind)
        {
            return;
        }
        let found = places.check_granted(self.slots[node].name.as_str());
        self.outcome.violations.extend(found);
        if kind == Wait::Queue {
            self.increment_counter("request-queued");
            if needs_room {
                self.increment_counter("room-awaited");
            }
            if places.own == 0 && 2 * places.taken >= places.limit {
                self.increment_counter("key-passed-flood");
            }
        }
        let requests = &mut self.service().audit.requests;
        requests.insert(nth, Course::Waiting { node, kind });
    }

    /// Checks a request to which its router gives no worker.
    pub(super) fn audit_unrouted(&mut self, nth: usize, node: Option<usize>, why: &Rejection) {
        let Some((node, router)) = self.audited(node) else {
            return;
        };
        if *why == Rejection::QueueFull {
            // A request that waits for a cold start keeps its place when it is woken, until its turn in this instant.
            let places = self.places(nth, node, router, true);
            let found = Places::check_refused(&places, self.slots[node].name.as_str());
            self.outcome.violations.extend(found);
            self.increment_counter("queue-full");
        }
        self.check_first_attempt(nth, node, Unrouted::Rejected(why));
    }

    /// Checks a request that a worker has not taken. `before` is the state of its router before the selection.
    pub(super) fn audit_rejected(
        &mut self,
        nth: usize,
        node: Option<usize>,
        before: Option<Published>,
    ) {
        if let (Some(slot), Some(before), Some(after)) = (node, before, self.published(node)) {
            let found = before.check_rejected(after, self.slots[slot].name.as_str());
            self.outcome.violations.extend(found);
            self.increment_counter("request-rejected");
            self.service().audit.end(nth);
        }
    }

    /// Records that an engine has taken a request.
    pub(super) fn audit_sent(&mut self, nth: usize, node: Option<usize>, worker: usize) {
        if self.watch.checks == Checks::Off {
            return;
        }
        self.count_kind(nth);
        let role = self.service().group(worker).role;
        let worker = self.worker_ids.get(worker);
        let router = self.audited(node).map(|(_, router)| router);
        let incarnation = router.map(|router| router.link().incarnation(&worker));
        let has_events = self.feeds.is_some();
        let service = self.service();
        let (request, audit) = (&service.in_flight[&nth], &mut service.audit);
        let Some(exchange) = &request.exchange else {
            return;
        };
        if has_events {
            let (model, block_tokens) = (
                &service.clients.plan(&request.sent).model,
                service.clients.block_tokens,
            );
            let key = token_key(model, block_tokens, &request.job.token_ids());
            let blocks = request.job.chain(block_tokens);
            let keys = blocks.iter().map(|block| block.key);
            audit.names.extend(keys.zip(key.chain().iter().copied()));
        }
        let key = exchange.key();
        audit
            .recent
            .push_front((Arc::clone(key.keyspace()), exchange.chain().to_vec()));
        audit.recent.truncate(QUERIES);
        // A prefill worker does not compute the response, and a decode worker is never a holder.
        let chain = match role {
            WorkerRole::Both => exchange.chain(),
            WorkerRole::Prefill => Arc::clone(key.chain()),
            WorkerRole::Decode => return audit.end(nth),
        };
        // A gateway that has left publishes nothing.
        if let Some(incarnation) = incarnation {
            let course = Course::Sent {
                worker,
                incarnation,
                chain,
                prompt_blocks: key.chain().len(),
            };
            audit.requests.insert(nth, course);
        }
    }

    fn count_kind(&mut self, nth: usize) {
        let service = self.service();
        let sent = &service.in_flight[&nth].sent;
        let plan = service.clients.plan(sent);
        let counters = [
            plan.bytes_per_token.map(|_| "request-text"),
            (!sent.is_stream).then_some("request-non-streaming"),
            (plan.model != MODEL).then_some("request-second-pool"),
        ];
        counters
            .into_iter()
            .flatten()
            .for_each(|counter| self.increment_counter(counter));
    }

    /// Records that an engine has computed the prompt of a request, or also its response. Only these blocks may be
    /// placed (I6).
    pub(super) fn audit_computed(&mut self, nth: usize, has_response: bool) {
        let Some(service) = &self.service else { return };
        if let Some(Course::Sent {
            worker,
            incarnation,
            chain,
            prompt_blocks,
        }) = service.audit.requests.get(&nth)
        {
            let prompt = &chain[..*prompt_blocks];
            let computed = if has_response { &chain[..] } else { prompt };
            self.oracle.accept(worker, incarnation, computed);
        }
    }

    /// Returns the places of both kinds at a gateway, without the request that asks for one.
    fn places(&self, nth: usize, node: usize, router: &Router, with_woken: bool) -> [Places; 2] {
        let (service, config) = (self.service.as_ref().expect("a service"), router.config());
        // With several pools, each has half of the places.
        let parts = router.roster().models().pools().len().clamp(1, 2);
        let mut places = [Places {
            limit: config.waiting_max.div_ceil(parts),
            is_shared: service.clients.has_several_keys,
            taken: 0,
            own: 0,
        }; 2];
        let key = |nth: usize| service.in_flight[&nth].sent.request.client;
        for (&other, course) in &service.audit.requests {
            let Course::Waiting { node: at, kind } = *course else {
                continue;
            };
            let request = &service.in_flight[&other];
            let is_woken = request.exchange.as_ref().is_some_and(Exchange::is_woken);
            // After a graceful restart, the request waits at the previous router.
            let is_here = at == node && request.node == Some(node);
            let is_in_same_queue = (with_woken || !is_woken)
                && self.requested_model(other) == self.requested_model(nth);
            if other != nth && is_here && (kind == Wait::Workers || is_in_same_queue) {
                places[kind as usize].taken += 1;
                places[kind as usize].own += usize::from(key(other) == key(nth));
            }
        }
        places
    }

    /// Checks I11, unless a worker has failed the request before.
    fn check_first_attempt(&mut self, nth: usize, node: usize, answer: Unrouted<'_>) {
        let (Some(service), Some((_, router))) = (&self.service, self.audited(Some(node))) else {
            return;
        };
        if !service.in_flight[&nth]
            .exchange
            .as_ref()
            .is_some_and(Exchange::is_first_attempt)
        {
            return;
        }
        let usable = router
            .roster()
            .workers()
            .filter(|it| {
                it.spec().role.generates()
                    && it.spec().models[0].as_str() == self.requested_model(nth)
            })
            .filter(|it| self.is_usable(it))
            .count();
        let found = check_unrouted(self.slots[node].name.as_str(), answer, usable);
        self.outcome.violations.extend(found);
    }

    /// Returns whether no operator has removed, replaced or drained a worker so far. A gateway may learn late that this
    /// has ended.
    fn is_usable(&self, worker: &Worker) -> bool {
        let Some(number) = self.worker_ids.number(worker.id()) else {
            return false;
        };
        let mut events = self.plan.events.iter();
        let was_drained = events.any(|event| {
            matches!(event.fault, Fault::Label { worker, is_set: true, .. } | Fault::Drain { worker, .. } if worker == number)
                && event.at_ms * 1_000 <= self.now_us
        });
        !was_drained && !self.engines[number].is_disturbed
    }

    /// Returns the chains of recent requests.
    pub(in crate::world) fn recent_queries(&self) -> Vec<Query> {
        let Some(service) = &self.service else {
            return Vec::new();
        };
        service.audit.recent.iter().cloned().collect()
    }

    /// Returns whether requests are still in flight after the faults, and checks that they make progress.
    pub(in crate::world) fn is_draining(&mut self) -> bool {
        let Some(service) = self.service.as_mut().filter(|it| !it.is_idle()) else {
            return false;
        };
        let mut engines = service.servers.iter().filter_map(|it| it.engine.as_ref());
        if service.audit.busy_us == 0 || engines.any(|it| it.backlog().requests > 0) {
            service.audit.busy_us = self.now_us;
        }
        if self.now_us - service.audit.busy_us > LOST_US {
            let what = format!("{} requests wait for idle engines", service.in_flight.len());
            self.violation("I11", what);
        }
        true
    }
}
